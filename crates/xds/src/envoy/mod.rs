//! Plans in Envoy's words. Its messages are built here and nowhere else.
//!
//! What is equal for many proxies is encoded once.
//!
//! Changing a filter chain closes its connections, so whatever a policy sets travels by RDS, CDS, EDS, SDS or ECDS.
//! `chains` handles the exceptions.

mod bootstrap;
pub(crate) mod chains;
mod cluster;
mod failures;
mod http;
mod ingress;
mod listener;
mod matcher;
mod message;
mod permitted;
mod protocol;
mod rbac;
mod retries;
mod shared;
mod sidecar;
mod tls;

pub use bootstrap::{BootstrapRequest, bootstrap};

pub(crate) use ingress::DoorMessages;
pub(crate) use message::pack;
pub(crate) use shared::Shared;
pub(crate) use sidecar::services_by_listener;

use std::sync::Arc;

use crate::config::{Config, Encoded, Resources};
use crate::plan::ProxyPlan;
use crate::proxy::Identity;
use crate::world::{Door, Subset};

/// What an Envoy runs that follows a plan. It takes from `shared` what others have too.
pub(crate) fn config(plan: &ProxyPlan, identity: &Identity, shared: &Shared) -> Config {
    let config = match plan {
        ProxyPlan::Nothing => Config::default(),
        ProxyPlan::Sidecar(plan) => sidecar::config(plan, identity, shared),
        ProxyPlan::Ingress(plan) => ingress::config(plan),
    };
    // It is kept as long as the proxy's stream. Maps that are made at once have full nodes, and take half the room.
    let packed = |resources: Resources| resources.into_iter().collect();
    Config {
        secrets: packed(config.secrets),
        clusters: packed(config.clusters),
        endpoints: packed(config.endpoints),
        listeners: packed(config.listeners),
        routes: packed(config.routes),
        filters: packed(config.filters),
    }
}

/// The endpoints of a subset, by the name of its cluster.
pub(crate) fn endpoints(subset: &Subset) -> (Arc<str>, Arc<Encoded>) {
    (subset.name.clone(), cluster::endpoints(subset))
}

/// The endpoints behind a door, by the name of its cluster.
pub(crate) fn endpoints_of_door(door: &Door) -> (Arc<str>, Arc<Encoded>) {
    (door.sni.clone(), ingress::messages(door).endpoints.clone())
}
