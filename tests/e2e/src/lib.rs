//! Helpers for end-to-end tests; see `README.md`. Tests import everything with
//! `use higuma_e2e::*`, which includes the whole [`higuma_lab`] API.

mod browser;
mod checks;
mod dns;
mod http;
pub mod kubernetes;
mod kuma;
mod load;
pub mod manifest;
mod streams;

pub use anyhow::{Context as _, Result, bail, ensure};
pub use browser::Browser;
pub use checks::{LabExt, OutputExt, consistently, ticker};
pub use dns::{DnsResponse, dns_query};
pub use higuma_lab::*;
pub use http::{DEMO_ROUTES, curl, wait_for_ok, wait_for_routes};
pub use kuma::FakeKuma;
pub use load::{Load, LoadReport};
pub use serde_json::{Value, json};
pub use streams::Streams;

/// Returns [`Topology::demo`] with one global node, which keeps its quorum on a busy machine.
pub fn single_global_demo(west_replicas: u8) -> Topology {
    let mut topology = Topology::demo(west_replicas);
    topology.nodes.retain(|node| node.zone.is_some() || node.id() == Some(1));
    topology
}
