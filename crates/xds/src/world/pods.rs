//! The pods that must be called with mTLS even at an address that has no listener of its own (ADR 0118).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use higuma_model::spec::{Dataplane, PodGroup};
use higuma_policy::ANY_SERVICE;

use super::World;
use super::affected::Affected;

/// Pod addresses, by the ports on which their sidecars accept mTLS.
pub(crate) type PodsByPorts = BTreeMap<BTreeSet<u16>, Vec<IpAddr>>;

/// Returns whether a proxy's application finds the pods of every Service itself, and not only those of headless ones.
pub(super) fn calls_all_pods(dataplane: &Dataplane) -> bool {
    let direct = dataplane.networking.transparent().map(|it| &it.direct_access_services);
    dataplane.networking.gateway.is_some()
        || direct.is_some_and(|services| services.iter().any(|name| name == ANY_SERVICE))
}

impl World {
    /// Returns the pods of a mesh whose addresses the application of `client` may call.
    pub(crate) fn pods_called_by(&self, mesh: &str, client: &Dataplane) -> PodsByPorts {
        let includes_all = calls_all_pods(client);
        let mut pods = PodsByPorts::new();
        for group in self.meshed_pods.values().flat_map(|pods| &pods.groups) {
            if (group.is_headless || includes_all) && group.mesh == mesh {
                higuma_meter::charge(group.addresses.len());
                pods.entry(group.ports.clone()).or_default().extend(&group.addresses);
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

        let mut has_headless_by_mesh = BTreeMap::<&str, bool>::new();
        for group in removed.chain(added) {
            *has_headless_by_mesh.entry(&group.mesh).or_default() |= group.is_headless;
        }

        for (name, has_headless) in has_headless_by_mesh {
            let Some(mesh) = self.mesh(name).filter(|mesh| mesh.mtls.sends_tls) else { continue };
            for (key, scope) in &mesh.scopes {
                if has_headless || scope.calls_all_pods {
                    affected.proxies.insert(key.clone());
                }
            }
        }
    }

    fn pod_groups(&self, namespace: &str) -> &[PodGroup] {
        self.meshed_pods.get(namespace).map_or(&[], |pods| &pods.groups)
    }
}
