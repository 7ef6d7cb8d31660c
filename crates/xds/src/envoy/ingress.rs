//! Envoy configuration for a zone ingress.

use std::sync::Arc;

use super::{cluster, listener};
use crate::config::{Config, Encoded, References};
use crate::plan::IngressPlan;
use crate::world::SniRoute;

/// The lazily encoded resources of an SNI route.
#[derive(Debug)]
pub(crate) struct SniResources {
    cluster: Arc<Encoded>,
    pub(super) endpoints: Arc<Encoded>,
}

pub(super) fn resources(route: &SniRoute) -> &SniResources {
    route.resources.get_or_init(|| SniResources {
        cluster: Encoded::new(cluster::for_ingress(&route.sni, &route.name), References::default()),
        endpoints: Encoded::new(
            cluster::assignment(&route.sni, &route.endpoints),
            References::default(),
        ),
    })
}

pub(super) fn config(plan: &IngressPlan) -> Config {
    let mut config = Config::default();
    for route in &plan.sni_routes {
        let resources = resources(route);
        config.clusters.insert(route.sni.clone(), resources.cluster.clone());
        config.endpoints.insert(route.sni.clone(), resources.endpoints.clone());
    }
    let listener = listener::by_sni(plan.bind_address);
    let refs =
        References::clusters(plan.sni_routes.iter().map(|route| route.sni.clone()).collect());
    config.listeners.insert(listener.name.as_str().into(), Encoded::new(listener, refs));
    config
}
