//! End-to-end tests, with one module per topic. Slow tests belong in a submodule named `long`.

mod access_control;
mod agent;
mod authentication;
mod changes;
mod cli;
mod cluster;
mod compose;
mod demo;
mod dev;
mod dns;
mod durability;
mod examples;
mod getting_started;
mod harness;
mod lab_command;
mod manifests;
mod mtls;
mod multizone;
mod outages;
mod recovery;
mod replicas;
mod secrets;
mod support;
mod transactions;
mod unauthenticated;
mod upgrade;
