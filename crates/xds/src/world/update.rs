//! Incremental updates of the `World`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use higuma_model::spec::{Dataplane, Mesh, MtlsProgress};
use higuma_model::spec::{Vip, ZONE_TAG, ZoneIngress, ZoneStatus};
use higuma_model::vip::is_mesh_name;
use higuma_model::{Delta, Key, Kind, KindSpec, Owner, Resource, SpecDecodeError};
use higuma_policy::NAMESPACE_LABEL;

use super::affected::{self, Affected};
use super::available::ingress_services;
use super::refresh::Stale;
use super::scope::bounded_callers;
use super::service::{Instance, MAX_PORTS, RemoteEndpoints, protocol_of};
use super::{Ingress, World};
use crate::proxy::Problem;

impl World {
    /// Applies a delta and returns the affected proxies.
    pub(super) fn apply(&mut self, delta: &Delta) -> Affected {
        let before = self.clone();
        let mut affected = self.index(delta);
        affected::add_resources(delta, &before, self, &mut affected);
        affected
    }

    /// Applies a delta and returns only the effects of service changes.
    pub(super) fn index(&mut self, delta: &Delta) -> Affected {
        let mut stale = Stale::default();
        stale.is_initial = self.meshes.is_empty();
        let removed = delta.removed.iter().map(|resource| (&resource.key, None));
        let upserts = delta.upserts.iter().map(|resource| (&resource.key, Some(resource)));
        // A new Dataplane finds its MeshServices in an index, but a new MeshService has to search.
        let (first, rest): (Vec<_>, Vec<_>) = upserts.partition(|(key, _)| key.kind().has_status());
        for (key, resource) in removed.chain(first).chain(rest) {
            higuma_meter::checkpoint();
            self.problems.remove(key);
            let result = match key.kind() {
                kind if kind.has_status() => self.set_service(key, resource, &mut stale),
                Kind::ClusterService => {
                    let spec = resource.map(|resource| decode(resource)).transpose();
                    self.set_cluster_service(key, spec.clone().ok().flatten(), &mut stale);
                    spec.map(drop)
                }
                Kind::ZoneEgress => self.set_egress(key, resource, &mut stale),
                Kind::ExternalService
                | Kind::Secret
                | Kind::MeshIdentity
                | Kind::MeshTrust
                | Kind::MeshOpenTelemetryBackend
                | Kind::VirtualOutbound => self.set_in_mesh(key, resource, &mut stale),
                Kind::HostnameGenerator => self.set_generator(key, resource, &mut stale),
                _ => {
                    self.remove(key, &mut stale);
                    resource.map_or(Ok(()), |resource| self.insert(resource, &mut stale))
                }
            };
            self.set_problems(key, result.err().into_iter().collect());
        }
        self.refresh(stale)
    }

    fn insert(&mut self, resource: &Arc<Resource>, stale: &mut Stale) -> Result<(), Problem> {
        let (key, mesh) = (resource.key.clone(), Arc::<str>::from(resource.key.mesh()));
        match key.kind() {
            Kind::Mesh => {
                let name = Arc::<str>::from(key.name());
                let spec = Arc::new(decode::<Mesh>(resource)?);
                let world = self.meshes.entry(name.clone()).or_default();
                world.spec = Some(spec);
                world.recompute();
                stale.meshes.insert(name);
            }
            Kind::MtlsProgress => {
                let progress = Arc::new(decode::<MtlsProgress>(resource)?);
                let world = self.meshes.entry(mesh.clone()).or_default();
                world.progress = Some(progress);
                world.recompute();
                stale.meshes.insert(mesh);
            }
            Kind::Dataplane if resource.owner == Owner::Zone(self.zone.clone()) => {
                self.insert_dataplane(resource, stale)?;
            }
            Kind::ZoneIngress => {
                let spec = decode::<ZoneIngress>(resource)?;
                let zone = if spec.zone.is_empty() { &*self.zone } else { &*spec.zone };
                let (zone, silent) = (Arc::<str>::from(zone), resource.is_silent());
                self.track_host(&key, &spec.networking.advertised_address);
                if zone == self.zone {
                    self.track_host(&key, &spec.networking.address);
                }
                let ingress = Arc::new(Ingress { zone, key: key.clone(), spec, silent });
                self.add_remote_endpoints(&ingress, stale);
                self.ingresses.insert(key, ingress);
            }
            Kind::ZoneStatus => self.set_zone_status(key.name(), decode(resource)?, stale),
            Kind::Vip => {
                let vip = Arc::new(decode::<Vip>(resource)?);
                stale.mark_names(key.name(), &vip);
                self.vips.insert(key.name().into(), vip);
                self.public_names.extend(Some(key.name()).filter(|name| !is_mesh_name(name)));
            }
            _ => {
                let ignored = |reason| Problem::skipped(&key, format!("ignored: {reason}"));
                let Some(policy) = resource.to_policy().map_err(ignored)? else { return Ok(()) };
                let (policy, world) =
                    (Arc::new(policy), self.meshes.entry(mesh.clone()).or_default());
                world.count_references(&policy, true);
                stale.mark_references(&mesh, &policy);
                if policy.reaches_zone(&self.zone)
                    && let Some(problem) = policy.problem()
                {
                    self.problems.insert(key.clone(), [Problem::skipped(&key, problem)].into());
                }
                world.policies.insert(key, policy);
            }
        }
        Ok(())
    }

    /// Indexes a Dataplane of this zone.
    fn insert_dataplane(
        &mut self,
        resource: &Arc<Resource>,
        stale: &mut Stale,
    ) -> Result<(), Problem> {
        let (key, mesh) = (resource.key.clone(), Arc::<str>::from(resource.key.mesh()));
        let mut dataplane = decode::<Dataplane>(resource)?;
        let address = &mut dataplane.networking.address;
        self.track_host(&key, address);
        self.track_host(&key, &dataplane.networking.advertised_address);
        // Envoy binds to the same resolved address that other proxies connect to.
        if let Ok(resolved) = self.resolve_address(address) {
            *address = resolved[0].to_string();
        }
        dataplane.networking.outbound = Vec::new();
        let dataplane = Arc::new(dataplane);
        let world = self.meshes.entry(mesh).or_default();
        for service in dataplane.services() {
            world.by_service.insert((service.into(), key.clone()));
        }
        world.labels.insert(key.clone(), resource.clone());
        world.dataplanes.insert(key.clone(), dataplane.clone());
        world.update_scope(&self.zone, &key);
        self.add_instances(resource, &dataplane, stale);
        Ok(())
    }

    /// Removes a resource from the index.
    fn remove(&mut self, key: &Key, stale: &mut Stale) {
        self.untrack_hosts(key);
        let mesh = Arc::<str>::from(key.mesh());
        match key.kind() {
            Kind::Mesh => {
                let name = Arc::<str>::from(key.name());
                if let Some(world) = self.meshes.get_mut(&name) {
                    world.spec = None;
                    world.recompute();
                    stale.meshes.insert(name);
                }
            }
            Kind::MtlsProgress => {
                if let Some(world) = self.meshes.get_mut(&mesh) {
                    world.progress = None;
                    world.recompute();
                    stale.meshes.insert(mesh.clone());
                }
            }
            Kind::Dataplane => {
                let Some(world) = self.meshes.get_mut(&mesh) else { return };
                let Some(dataplane) = world.dataplanes.get(key).cloned() else { return };
                for service in dataplane.services() {
                    world.by_service.remove(&(service.into(), key.clone()));
                }
                for (index, inbound) in dataplane.networking.inbound.iter().enumerate() {
                    let (service, id) = (Arc::<str>::from(inbound.service()), (key.clone(), index));
                    let ports = world.take_ports(&id);
                    for service in ports.into_iter().chain([service]) {
                        world.update_members(&service, |members| members.remove(&id));
                        stale.services.insert((mesh.clone(), service));
                    }
                }
                world.labels.remove(key);
                world.scopes.remove(key);
                world.dataplanes.remove(key);
            }
            Kind::ZoneIngress => {
                if let Some(ingress) = self.ingresses.remove(key) {
                    self.remove_remote_endpoints(&ingress, stale);
                }
            }
            Kind::ZoneStatus => self.set_zone_status(key.name(), ZoneStatus::default(), stale),
            Kind::Vip => {
                self.public_names.remove(key.name());
                self.vips.remove(key.name()).inspect(|vip| stale.mark_names(key.name(), vip));
            }
            _ => {
                if let Some(world) = self.meshes.get_mut(&mesh)
                    && let Some(policy) = world.policies.remove(key)
                {
                    world.count_references(&policy, false);
                    stale.mark_references(&mesh, &policy);
                }
            }
        }
    }

    /// Adds the inbounds of a Dataplane of this zone to their services.
    fn add_instances(&mut self, resource: &Resource, dataplane: &Dataplane, stale: &mut Stale) {
        let (key, silent, mut problems) = (&resource.key, resource.is_silent(), Vec::new());
        let mesh = Arc::<str>::from(key.mesh());
        for (index, inbound) in dataplane.networking.inbound.iter().enumerate() {
            let inbound_ip = inbound.address.parse::<IpAddr>();
            let text = match inbound_ip {
                _ if !dataplane.networking.advertised_address.is_empty() => {
                    &dataplane.networking.advertised_address
                }
                Ok(ip) if !ip.is_unspecified() => &inbound.address,
                _ => &dataplane.networking.address,
            };
            let address = match self.resolve_address(text) {
                Ok(resolved) => resolved[0],
                Err(reason) => {
                    let message =
                        format!("inbound {index} is excluded from endpoints: address {reason}");
                    problems.push(Problem::new(key, message));
                    continue;
                }
            };
            let mut tags = inbound.tags.clone();
            tags.entry(ZONE_TAG.to_owned()).or_insert_with(|| self.zone.to_string());
            // Other zones need the namespace too, for producer policies. Only the label is verified.
            match resource.labels.get(NAMESPACE_LABEL) {
                Some(namespace) => tags.insert(NAMESPACE_LABEL.to_owned(), namespace.clone()),
                None => tags.remove(NAMESPACE_LABEL),
            };
            let (dataplane, tags) = (key.clone(), Arc::new(tags));
            let (port, ready) = (inbound.port, inbound.is_ready());
            let service_port = inbound.application_port();
            let instance = Instance { dataplane, address, port, service_port, tags, ready, silent };
            let (world, id) = (self.meshes.entry(mesh.clone()).or_default(), (key.clone(), index));
            for port in world.ports_of(&id, &instance) {
                if let Err(error) = world.join_port(&port, &id, &instance) {
                    problems.push(Problem::skipped(key, error.to_string()));
                }
                stale.services.insert((mesh.clone(), port));
            }

            let service = Arc::from(inbound.service());
            world.update_members(&service, |all| all.insert(id, instance));
            stale.services.insert((mesh.clone(), service));
        }
        self.set_problems(key, problems);
    }

    /// Adds the services available through another zone's ingress.
    fn add_remote_endpoints(&mut self, ingress: &Ingress, stale: &mut Stale) {
        let zone = ingress.zone.clone();
        let (addresses, port) = match self.advertised_address(ingress) {
            Ok(resolved) => resolved,
            Err(problem) => return self.set_problems(&ingress.key, vec![problem]),
        };
        if zone == self.zone {
            return;
        }
        for ((mesh, service), offers) in ingress_services(ingress) {
            let ports: BTreeSet<_> = offers.iter().flat_map(|offer| &offer.ports).collect();
            let callers = offers.iter().flat_map(|offer| &offer.callers);

            let mut sets = Vec::new();
            for offer in &offers {
                let mut tags = offer.tags.clone();
                tags.entry(ZONE_TAG.to_owned()).or_insert_with(|| zone.to_string());
                sets.push((Arc::new(tags), offer.instances));
            }
            let most_basic = sets.iter().map(|(tags, _)| tags).min_by_key(|tags| protocol_of(tags));
            let total = offers.iter().fold(0, |total, offer| offer.instances.saturating_add(total));

            let remote = Arc::new(RemoteEndpoints {
                ingress: ingress.key.clone(),
                zone: zone.clone(),
                status: self.zone_statuses.get(&zone).copied().unwrap_or_default(),
                addresses: addresses.clone(),
                port,
                silent: ingress.silent,
                ports: ports.into_iter().take(MAX_PORTS).copied().collect(),
                callers: bounded_callers(callers.cloned().collect()),
                summary: (most_basic.cloned().unwrap_or_default(), total),
                other_identities: Vec::new(),
                sets,
            });
            self.meshes.entry(mesh.clone()).or_default().update_members(&service, |members| {
                members.remotes.insert(ingress.key.clone(), remote);
            });
            stale.services.insert((mesh, service));
        }
    }

    /// Records a zone's status and updates its remote endpoints.
    fn set_zone_status(&mut self, zone: &str, status: ZoneStatus, stale: &mut Stale) {
        self.zone_statuses.insert(zone.into(), status);
        let ingresses = self.ingresses.values().filter(|ingress| *ingress.zone == *zone);
        for ingress in ingresses.cloned().collect::<Vec<_>>() {
            self.add_remote_endpoints(&ingress, stale);
        }
    }

    fn remove_remote_endpoints(&mut self, ingress: &Ingress, stale: &mut Stale) {
        for (mesh, service) in ingress_services(ingress).into_keys() {
            if let Some(world) = self.meshes.get_mut(&mesh) {
                world.update_members(&service, |members| {
                    members.remotes.remove(&ingress.key);
                });
            }
            stale.services.insert((mesh, service));
        }
    }

    fn set_problems(&mut self, key: &Key, problems: Vec<Problem>) {
        if !problems.is_empty() {
            self.problems.insert(key.clone(), problems.into());
        }
    }
}

pub(super) fn ignored(error: SpecDecodeError) -> Problem {
    Problem::skipped(&error.key, format!("ignored: {}", error.reason))
}

pub(super) fn decode<T: KindSpec>(resource: &Resource) -> Result<T, Problem> {
    resource.decode().map_err(ignored)
}
