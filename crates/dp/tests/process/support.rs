//! Test support: a real Envoy, and helper subprocesses that re-execute this test binary.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clap::Parser;
use higuma_dp::envoy::{Binary, StartOptions};
use higuma_dp::{Envoy, ExecEnvoyArgs, Launcher, exec_envoy};
use higuma_testkit::poll_until;
use serde_json::{Value, json};

/// Generous timeout for steps that take a second on an idle machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// Prefix of the line on which a helper prints Envoy's PID.
pub(crate) const STARTED: &str = "started envoy ";

/// Returns the Envoy used for tests. Panics if it is missing, so that tests cannot pass vacuously.
pub(crate) async fn binary() -> Binary {
    let installed = concat!(env!("CARGO_MANIFEST_DIR"), "/../../.tools/envoy-1.40.0/envoy");
    let path = std::env::var_os("HIGUMA_ENVOY").map_or_else(|| installed.into(), PathBuf::from);
    Binary::find(Some(&path)).await.unwrap_or_else(|error| panic!("run `make setup`: {error}"))
}

/// Returns the arguments after `--`, if this process is a helper.
pub(crate) fn helper_args() -> Option<Vec<String>> {
    let mut args = std::env::args().skip_while(|arg| arg != "--");
    args.next().map(|_| args.collect())
}

/// Returns a command that runs the test `name` with `args`, which the harness treats as extra test
/// filters.
pub(crate) fn helper_command(name: &str, args: &[&str]) -> Command {
    let mut command = Command::new(std::env::current_exe().expect("current exe"));
    command.args([name, "--exact", "--nocapture", "--"]).args(args);
    command
}

/// Returns a launcher that calls [`exec_envoy`] through the `exec_envoy_helper` test.
pub(crate) fn launcher() -> Launcher {
    let exe = std::env::current_exe().expect("current exe");
    Launcher::new(exe, ["exec_envoy_helper", "--exact", "--nocapture"])
}

/// Implements `exec_envoy_helper`. Does nothing in a normal test run.
pub(crate) fn run_exec_shim() {
    #[derive(Parser)]
    struct Exec {
        #[command(flatten)]
        args: ExecEnvoyArgs,
    }
    if let Some(args) = helper_args() {
        let args = ["exec-envoy".to_owned(), "--".to_owned()].into_iter().chain(args);
        let error = exec_envoy(&Exec::parse_from(args).args);
        panic!("{error:?}");
    }
}

pub(crate) fn start(
    binary: &Binary,
    bootstrap: &Value,
    admin: SocketAddr,
    work_dir: Option<&Path>,
    drain_time: Duration,
) -> Envoy {
    let options = StartOptions {
        enforcement: higuma_api::enforcement::Enforcement::Handshake,
        binary,
        launcher: &launcher(),
        bootstrap,
        admin: &admin.into(),
        concurrency: 1,
        drain_time,
        log_level: "warning",
        work_dir,
        access_logs: std::io::pipe().expect("pipe").1,
    };
    Envoy::start(options).expect("started")
}

/// Returns a bootstrap with a listener that responds directly to every request.
pub(crate) fn static_bootstrap(admin: SocketAddr, listener: SocketAddr) -> Value {
    let address = |address: SocketAddr| json!({"socket_address": {"address": address.ip(), "port_value": address.port()}});
    let connection_manager = json!({
        "@type": "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "test",
        "http_filters": [{
            "name": "router",
            "typed_config": {"@type": "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router"},
        }],
        "route_config": {"virtual_hosts": [{
            "name": "all", "domains": ["*"],
            "routes": [{"match": {"prefix": "/"}, "direct_response": {"status": 200}}],
        }]},
    });
    json!({
        "node": {"id": "default.web-1", "cluster": "web"},
        "admin": {"address": address(admin)},
        "static_resources": {"listeners": [{
            "name": "test",
            "address": address(listener),
            "filter_chains": [{"filters": [{"name": "http", "typed_config": connection_manager}]}],
        }]},
    })
}

/// Returns whether the process is running. Zombies do not count.
pub(crate) fn is_alive(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").map(|(_, rest)| rest.starts_with(['Z', 'X']));
    state == Some(false)
}

pub(crate) async fn wait_until_exited(pid: u32) {
    let alive = || std::future::ready(is_alive(pid));
    poll_until(&format!("process {pid} to exit"), TIMEOUT, alive, |alive| !alive)
        .await
        .expect("exit");
}

pub(crate) async fn wait_until_ready(envoy: &Envoy) {
    let probe = || envoy.admin().ready(envoy.is_dynamic());
    let ready = poll_until("a ready Envoy", TIMEOUT, probe, Result::is_ok).await;
    assert_eq!(ready, Ok(Ok(())));
}

pub(crate) fn signal(pid: u32, name: &str) {
    let sent = Command::new("sh").args(["-c", &format!("kill -{name} {pid}")]).status();
    assert!(sent.expect("kill").success(), "no process {pid}");
}
