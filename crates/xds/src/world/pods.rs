//! The pods that must be called with mTLS even at an address that has no listener of its own (ADR 0118).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use higuma_model::spec::{Dataplane, PodGroup};
use higuma_policy::ANY_SERVICE;

use super::World;
use super::affected::Affected;

/// Pod addresses, by the ports on which their sidecars accept mTLS.
pub(crate) type PodsByPorts = BTreeMap<BTreeSet<u16>, Vec<IpAddr>>;

/// Returns whether a proxy's application also calls the pods of Services that are not headless.
pub(super) fn has_direct_access(dataplane: &Dataplane) -> bool {
    dataplane.networking.gateway.is_some() || !direct_access_services(dataplane).is_empty()
}

fn direct_access_services(dataplane: &Dataplane) -> &[String] {
    dataplane.networking.transparent().map_or(&[], |settings| &settings.direct_access_services)
}

impl World {
    /// Returns the pods of a mesh whose addresses the application of `client` may call.
    pub(crate) fn pods_called_by(&self, mesh: &str, client: &Dataplane) -> PodsByPorts {
        let listed = BTreeSet::from_iter(direct_access_services(client).iter().map(String::as_str));
        let calls_all = client.networking.gateway.is_some() || listed.contains(ANY_SERVICE);

        let mut pods = PodsByPorts::new();
        for group in self.meshed_pods.values().flat_map(|pods| &pods.groups) {
            let calls_all_ports = calls_all || group.is_called_directly;
            if group.mesh != mesh || (!calls_all_ports && listed.is_empty()) {
                continue;
            }
            higuma_meter::charge(group.ports.len() + group.addresses.len());

            let mut ports = BTreeSet::new();
            for (service, port) in &group.ports {
                if calls_all_ports || listed.contains(service.as_str()) {
                    ports.insert(*port);
                }
            }
            if !ports.is_empty() {
                pods.entry(ports).or_default().extend(&group.addresses);
            }
        }
        pods
    }

    /// Adds the proxies that a change of a namespace's MeshedPods affects.
    pub(super) fn add_pod_callers(&self, namespace: &str, before: &Self, affected: &mut Affected) {
        let old = before.pod_groups(namespace);
        let new = self.pod_groups(namespace);
        let removed = old.iter().filter(|group| !new.contains(group));
        let added = new.iter().filter(|group| !old.contains(group));

        let mut affects_all_by_mesh = BTreeMap::<&str, bool>::new();
        for group in removed.chain(added) {
            *affects_all_by_mesh.entry(&group.mesh).or_default() |= group.is_called_directly;
        }

        for (name, affects_all) in affects_all_by_mesh {
            let Some(mesh) = self.mesh(name).filter(|mesh| mesh.mtls.sends_tls) else { continue };
            for (key, scope) in &mesh.scopes {
                if affects_all || scope.has_direct_access {
                    affected.proxies.insert(key.clone());
                }
            }
        }
    }

    fn pod_groups(&self, namespace: &str) -> &[PodGroup] {
        self.meshed_pods.get(namespace).map_or(&[], |pods| &pods.groups)
    }
}
