//! End-to-end tests, with one module per topic. Slow tests belong in a submodule named `long`.

mod compose;
mod demo;
mod dev;
mod dns;
mod examples;
mod getting_started;
mod harness;
mod lab_command;
mod manifests;
mod multizone;
mod unauthenticated;
