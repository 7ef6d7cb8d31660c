//! Process-level tests of Envoy supervision and the agent. They require the Envoy that `make setup`
//! installs.

mod envoy;
mod run;
mod support;

/// Subprocess entry point for the exec shim. Does nothing in a normal test run.
#[test]
fn exec_envoy_helper() {
    support::run_exec_shim();
}
