//! Services that lead to a port of the sidecar, on which the application then cannot listen.
//!
//! The injector rejects a pod that declares such a port, but a pod need not declare its ports.

use std::fmt;

use crate::api::port;
use crate::cluster::{Cluster, NamespaceWarning};
use crate::dataplane::{BUILTIN_DNS_PORT, DEFAULT_SIDECAR_PORTS, PROBE_PROXY_PORT};
use crate::objects::{Pod, Service};
use crate::placement::Placement;

/// A Service whose `targetPort` belongs to the sidecar.
pub(crate) struct PortConflict<'a> {
    pub(crate) service: &'a str,
    pub(crate) port: u16,
}

impl fmt::Display for PortConflict<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { service, port } = self;
        write!(
            formatter,
            "Service {service} cannot use the proxy's own port {port}: give the application another, \
             or move the proxy's with the pod annotation {PROBE_PROXY_PORT} or {BUILTIN_DNS_PORT}"
        )
    }
}

impl Cluster {
    /// Returns the namespaces with injection in which a Service has a conflict, or will once its pods have sidecars.
    pub fn namespaces_with_port_conflicts(&self, placement: &Placement) -> Vec<NamespaceWarning> {
        let mut warnings = Vec::new();
        for ((_, name), namespace) in &self.namespaces.items {
            if namespace.is_meshed
                && placement.is_tenant(name)
                && let Some(conflict) = self.first_conflict(name)
            {
                warnings
                    .push(NamespaceWarning { name: name.clone(), reason: conflict.to_string() });
            }
        }
        warnings
    }

    fn first_conflict<'a>(&'a self, namespace: &'a str) -> Option<PortConflict<'a>> {
        /// Each is compared with every pod of the namespace.
        const MAX_CANDIDATES: usize = 16;

        let is_candidate = |service: &Service| {
            target_ports(service).any(|port| DEFAULT_SIDECAR_PORTS.contains(&port))
        };
        let services = self.services.find(namespace, String::new());
        for (name, service) in services.filter(|(_, it)| is_candidate(it)).take(MAX_CANDIDATES) {
            for (_, pod) in self.pods.find(namespace, String::new()) {
                if (pod.has_proxy || pod.lacks_sidecar())
                    && let Some(port) = conflicting_port(service, pod)
                {
                    return Some(PortConflict { service: name, port });
                }
            }
        }
        None
    }
}

/// A named port is declared, so only numbers matter here.
fn target_ports(service: &Service) -> impl Iterator<Item = u16> {
    service.ports.iter().filter_map(|of| port(&of.target))
}

fn conflicting_port(service: &Service, pod: &Pod) -> Option<u16> {
    if !service.selects(pod) {
        return None;
    }
    let taken = pod.sidecar_ports();
    target_ports(service).find(|port| taken.contains(port))
}
