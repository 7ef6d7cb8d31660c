//! Translation of plans into Envoy resources. No other module builds them.
//!
//! Resources that are identical across proxies are encoded once.
//!
//! Changing a filter chain closes its connections, so policy settings are delivered through RDS,
//! CDS, EDS, SDS or ECDS. `chains` handles the exceptions.

mod bootstrap;
mod cache;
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
mod sidecar;
mod tls;

pub use bootstrap::{BootstrapRequest, bootstrap};

pub(crate) use cache::ResourceCache;
pub(crate) use ingress::SniResources;
pub(crate) use message::pack;
pub(crate) use sidecar::services_by_listener;

use std::sync::Arc;

use crate::config::{Config, Encoded, Resources};
use crate::plan::ProxyPlan;
use crate::proxy::Identity;
use crate::world::{SniRoute, Subset};

/// Builds the Envoy configuration for `plan`, reusing resources from `cache`.
pub(crate) fn config(plan: &ProxyPlan, identity: &Identity, cache: &ResourceCache) -> Config {
    let config = match plan {
        ProxyPlan::Empty => Config::default(),
        ProxyPlan::Sidecar(plan) => sidecar::config(plan, identity, cache),
        ProxyPlan::Ingress(plan) => ingress::config(plan),
    };
    // The config lives as long as the stream. Bulk-built maps have full nodes and use half the
    // memory.
    let compact = |resources: Resources| resources.into_iter().collect();
    Config {
        secrets: compact(config.secrets),
        clusters: compact(config.clusters),
        endpoints: compact(config.endpoints),
        listeners: compact(config.listeners),
        routes: compact(config.routes),
        filters: compact(config.filters),
    }
}

/// Returns the cluster name and endpoints of a subset.
pub(crate) fn endpoints(subset: &Subset) -> (Arc<str>, Arc<Encoded>) {
    (subset.name.clone(), cluster::endpoints(subset))
}

/// Returns the cluster name and endpoints of an SNI route.
pub(crate) fn sni_route_endpoints(route: &SniRoute) -> (Arc<str>, Arc<Encoded>) {
    (route.sni.clone(), ingress::resources(route).endpoints.clone())
}
