//! What a sidecar does with the parts of a Kubernetes Service that are outside the mesh.

use std::collections::BTreeSet;

use higuma_policy::plan::{Host, Passthrough, PassthroughMatch, PassthroughProtocol};

use super::passthrough::host_matches;
use super::{Direction, Sidecar, UnmeshedAccess};
use crate::world::{ClusterAddress, ServiceFacts};

impl Sidecar<'_> {
    /// Returns whether the proxy may call every destination outside the mesh.
    pub(super) fn passes_everything_through(&self) -> bool {
        match &self.whole.settings.passthrough {
            None => self.mesh.spec.as_ref().is_some_and(|mesh| mesh.allows_passthrough()),
            Some(Passthrough::All) => true,
            Some(Passthrough::Only(_)) => false,
        }
    }

    /// Returns whether the proxy could call a service's unmeshed endpoints if it had no others.
    pub(super) fn unmeshed_access(&self, facts: &ServiceFacts) -> UnmeshedAccess {
        let is_allowed = match &self.whole.settings.passthrough {
            Some(Passthrough::Only(matches)) => {
                higuma_meter::charge(facts.unmeshed.len() * matches.len());
                facts
                    .unmeshed
                    .iter()
                    .all(|address| matches.iter().any(|entry| allows(entry, address)))
            }
            _ => self.passes_everything_through(),
        };
        if is_allowed { UnmeshedAccess::Allowed } else { UnmeshedAccess::Denied }
    }

    /// Reports the settings of the proxy's own Services that do not work in the mesh. The inbounds must be planned.
    pub(super) fn check_kubernetes_services(&mut self) {
        let mut messages = BTreeSet::new();
        for inbound in &self.dataplane.networking.inbound {
            for port in self.world.cluster_ports(&inbound.service().into()) {
                let name = port.name;
                for field in &port.spec.ignored_fields {
                    messages.insert(format!(
                        "callers in the mesh ignore {field} of Service {name}: to keep it, add port {} to \
                         the pods' annotation traffic.kuma.io/exclude-inbound-ports",
                        inbound.port
                    ));
                }
                if port.spec.is_exposed && self.requires_mtls(inbound.port) {
                    messages.insert(format!(
                        "strict mTLS refuses calls to the node ports and external addresses of Service \
                         {name}: use a gateway, or a MeshTLS with mode Permissive"
                    ));
                }
            }
        }

        for message in messages {
            self.report(message);
        }
    }

    fn requires_mtls(&self, inbound_port: u16) -> bool {
        self.plan.listeners.iter().any(|listener| {
            let (_, port) = listener.address;
            listener.direction == Direction::Inbound
                && port == inbound_port
                && !listener.accepts_plaintext
        })
    }
}

/// Returns whether an entry of a MeshPassthrough covers a Service's port, by its cluster IP or its DNS name.
fn allows(entry: &PassthroughMatch, address: &ClusterAddress) -> bool {
    let allows_protocol = match entry.protocol {
        PassthroughProtocol::Tcp | PassthroughProtocol::Mysql => true,
        protocol => protocol.is_http() == address.protocol.is_http(),
    };
    if !allows_protocol || entry.port.is_some_and(|port| port != address.port) {
        return false;
    }

    match &entry.host {
        Host::Network(network) => address.ips.iter().any(|ip| network.contains(ip)),
        Host::Name(_) => ["svc", "svc.cluster.local"]
            .iter()
            .any(|domain| host_matches(&entry.host, &format!("{}.{domain}", address.name))),
    }
}
