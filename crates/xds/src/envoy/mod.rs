//! Translation of plans into Envoy resources. No other module builds them.
//!
//! Each resource is a function of its plan alone, so proxies that share a plan share its encoding.
//! This module holds no defaults that a policy can change, only the protocol options that every
//! proxy needs.
//!
//! Changing a filter chain closes its connections, so policy settings are delivered through RDS,
//! CDS, EDS, SDS or ECDS. `chains` handles the exceptions.

mod access_log;
mod bootstrap;
pub(crate) mod chains;
mod cluster;
mod failures;
mod fallback;
mod filter;
mod forward_proxy;
mod handshake;
mod health;
mod http;
mod internal;
mod lifetime;
mod limits;
mod listener;
mod matcher;
mod message;
mod mutation;
mod passthrough;
mod permitted;
mod protocol;
mod rbac;
mod retries;
mod route;
mod timeouts;
mod tls;
mod tracing;

pub use access_log::unwritable_log;
pub use bootstrap::{BootstrapRequest, bootstrap};

pub(crate) use cluster::{DNS_CLUSTER_TYPE, finish_cluster, have_different_servers};
pub(crate) use listener::egress_chain_size;
pub(crate) use message::pack;
pub(crate) use timeouts::yield_to_patched_replies;

use std::sync::Arc;

use higuma_model::hostname::Hostname;

use crate::cache::Shared;
use crate::config::{Config, Encoded, NamedResource, References, ResourceType, ResourceUpdate};
use crate::plan::{
    BoundOutbound, ClusterPlan, Handler, HostnamePlan, ListenerPlan, ProxyPlan, RouteTable,
};
use crate::proxy::Identity;
use crate::world::Endpoints;

/// Builds the Envoy configuration for `plan`.
pub(crate) fn config(plan: &ProxyPlan, identities: &[(Arc<str>, Identity)]) -> Config {
    Config {
        secrets: identities.iter().flat_map(|(mesh, identity)| secrets(mesh, identity)).collect(),
        clusters: plan.clusters.iter().map(|plan| plan.encoded(cluster::encode)).collect(),
        endpoints: plan.endpoints.iter().map(|plan| endpoints(plan)).collect(),
        listeners: plan.listeners.iter().map(listener).collect(),
        routes: plan.routes.iter().map(|plan| plan.encoded(route::encode)).collect(),
        filters: plan.filters.iter().map(|plan| plan.encoded(filter::encode)).collect(),
        private_endpoint_bytes: plan
            .private_endpoints
            .iter()
            .map(|plan| endpoints(plan).1.size())
            .sum(),
        hostnames: plan.hostnames.iter().map(|plan| plan.encoded(hostname)).collect(),
    }
}

/// Encodes a proxy's certificate and the CAs that it trusts in `mesh`, as named SDS resources.
pub fn secrets(mesh: &str, identity: &Identity) -> Vec<NamedResource> {
    // Without a certificate, Envoy waits for the secrets and never falls back to plaintext.
    if identity.ca_pem.is_empty() {
        return Vec::new();
    }
    Vec::from_iter(tls::secrets(mesh, identity))
}

pub(crate) fn routes(plan: &Shared<RouteTable>) -> Arc<Encoded> {
    plan.encoded(route::encode).1
}

pub(crate) fn cluster(plan: &Shared<ClusterPlan>) -> Arc<Encoded> {
    plan.encoded(cluster::encode).1
}

/// Encodes the resources of one outbound.
pub(crate) fn outbound(bound: &BoundOutbound) -> Config {
    let mut config = Config::default();
    config.listeners.extend([listener(&bound.listener)]);
    config.routes.extend([bound.outbound.route.encoded(route::encode)]);
    if let Handler::Tcp { proxy, ecds: true, .. } = &bound.listener.handler {
        config.filters.extend([proxy.encoded(filter::encode)]);
    }
    for (_, cluster) in &bound.outbound.clusters {
        config.clusters.extend([cluster.encoded(cluster::encode)]);
    }
    config
}

fn hostname(HostnamePlan { name, address }: &HostnamePlan) -> NamedResource {
    (name.clone(), Encoded::new(Hostname { address: address.to_bits() }, References::default()))
}

pub(crate) fn endpoints(endpoints: &Endpoints) -> NamedResource {
    let encoded = endpoints.encoded.get_or_init(|| cluster::endpoints(endpoints));
    (endpoints.name.clone(), encoded.clone())
}

pub(crate) fn listener(plan: &Shared<ListenerPlan>) -> NamedResource {
    plan.encoded(listener::encode)
}

/// Returns whether a session can keep the first listener in place of the second.
pub(crate) fn is_same_listener(a: &Shared<ListenerPlan>, b: &Shared<ListenerPlan>) -> bool {
    let (a, b) = (listener(a).1, listener(b).1);
    // A placeholder carries its routes itself.
    a == b && !a.refs().is_placeholder
}

pub(crate) fn routes_and_filters(plan: &ProxyPlan) -> impl Iterator<Item = ResourceUpdate> {
    let routes = plan.routes.iter().map(|plan| (ResourceType::Route, plan.encoded(route::encode)));
    routes
        .chain(plan.filters.iter().map(|plan| (ResourceType::Filter, plan.encoded(filter::encode))))
}
