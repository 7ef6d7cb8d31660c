//! The addresses under which Kubernetes exposes services.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use higuma_model::Key;
use higuma_model::spec::ClusterService;
use higuma_policy::services::ServiceId;
use imbl::{OrdMap, OrdSet};

use super::World;
use super::affected::Affected;
use super::refresh::StaleMeshes;

/// The ClusterServices of the zone.
#[derive(Debug, Clone, Default)]
pub(super) struct ClusterServices {
    by_name: OrdMap<Arc<str>, Arc<ClusterService>>,
    /// A service, one of its addresses or `None` if it is headless, and the ClusterService's name.
    addresses: OrdSet<(Arc<str>, Option<SocketAddr>, Arc<str>)>,
}

impl World {
    /// Replaces or removes a ClusterService.
    pub(super) fn set_cluster_service(
        &mut self,
        key: &Key,
        spec: Option<ClusterService>,
        stale: &mut StaleMeshes,
    ) {
        let (name, index) = (Arc::<str>::from(key.name()), &mut self.cluster_services);
        let (old, new) = (index.by_name.remove(&name), spec.map(Arc::new));
        index.by_name.extend(new.clone().map(|new| (name.clone(), new)));
        let versions = [(old, false), (new, true)].into_iter();
        for (spec, is_added) in versions.filter_map(|(spec, is_added)| Some((spec?, is_added))) {
            for port in &spec.ports {
                let id = ServiceId::of_port(&name, &self.zone, port.port);
                for service in [Arc::<str>::from(&*port.service), id.into()] {
                    let addresses = spec.addresses.iter().map(|ip| Some((*ip, port.port).into()));
                    for address in addresses.chain(spec.addresses.is_empty().then_some(None)) {
                        let entry = (service.clone(), address, name.clone());
                        match is_added {
                            true => index.addresses.insert(entry),
                            false => index.addresses.remove(&entry),
                        };
                    }
                    for (mesh_name, mesh) in &self.meshes {
                        if mesh.callers.contains_key(&service) {
                            stale.mesh(mesh_name).names.insert(service.clone());
                        }
                    }
                }
            }
        }
    }

    /// Returns the cluster IPs and ports of a service, and `None` for each headless Service.
    pub(crate) fn cluster_addresses<'a>(
        &'a self,
        service: &'a Arc<str>,
    ) -> impl Iterator<Item = Option<SocketAddr>> {
        let entries = self.cluster_services.addresses.range((service.clone(), None, "".into())..);
        entries.take_while(move |entry| entry.0 == *service).map(|entry| entry.1)
    }

    /// Recomputes the cluster IPs that proxies must not pass through, after services or their
    /// addresses have changed.
    pub(super) fn refresh_cluster_ips(&mut self, name: &str, affected: &mut Affected) {
        let Some(mesh) = self.meshes.get_mut(name) else { return };
        let is_meshed = |spec: &&Arc<ClusterService>| {
            let mut services = spec.ports.iter().map(|port| &*port.service);
            mesh.is_strict() && services.all(|service| mesh.callers.contains_key(service))
        };
        let specs = self.cluster_services.by_name.values().filter(is_meshed);
        let mut ips: Vec<IpAddr> = specs.flat_map(|spec| spec.addresses.clone()).collect();
        ips.sort_unstable();
        ips.dedup();
        if *ips != *mesh.cluster_ips {
            mesh.cluster_ips = ips.into();
            affected.proxies.extend(mesh.scopes.keys().cloned());
        }
    }
}
