//! Incremental updates of the `World`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use higuma_meter::Limits;
use higuma_model::spec::{Dataplane, Mesh, MtlsProgress};
use higuma_model::spec::{Vip, ZONE_TAG, ZoneIngress, ZoneStatus};
use higuma_model::vip::is_mesh_name;
use higuma_model::{Delta, Key, Kind, KindSpec, Owner, Resource, SpecDecodeError, labels};
use higuma_policy::NAMESPACE_LABEL;

use super::address::rank;
use super::affected::{self, Affected, ServiceKey};
use super::available::ingress_services;
use super::refresh::{Stale, StaleMeshes};
use super::scope::bounded_callers;
use super::service::{Instance, MAX_PORTS, RemoteEndpoints, protocol_of};
use super::{Ingress, Presence, World};
use crate::proxy::Problem;

/// Bounds the services of an ingress times the addresses of its DNS name. Each service gets a sample of those.
const ENDPOINTS_PER_INGRESS: usize = 16_384;

/// The endpoints that one ingress offers, by mesh and service.
type OfferedEndpoints = BTreeMap<ServiceKey, Arc<RemoteEndpoints>>;

/// The part of an update that concerns one mesh.
#[derive(Default)]
struct MeshUpdate {
    delta: Delta,
    stale: Stale,
}

/// An update of which only the resources that belong to no mesh are indexed.
#[derive(Default)]
struct PartialUpdate {
    shared: Delta,
    meshes: BTreeMap<Arc<str>, MeshUpdate>,
}

impl PartialUpdate {
    fn delta_of(&mut self, key: &Key) -> &mut Delta {
        match key.owning_mesh() {
            Some(mesh) => &mut self.meshes.entry(mesh.into()).or_default().delta,
            None => &mut self.shared,
        }
    }
}

/// Returns each key with its new resource, if it has one, in the order of indexing.
fn changes(delta: &Delta) -> impl Iterator<Item = (&Key, Option<&Arc<Resource>>)> {
    let removed = delta.removed.iter().map(|resource| (&resource.key, None));
    let upserts = delta.upserts.iter().map(|resource| (&resource.key, Some(resource)));

    // A new Dataplane finds its MeshServices in an index, but a new MeshService has to search.
    let services = upserts.clone().filter(|(key, _)| key.kind().has_status());
    let others = upserts.filter(|(key, _)| !key.kind().has_status());
    removed.chain(services).chain(others)
}

impl World {
    /// Applies a delta and returns the affected proxies. A mesh that exceeds `limits` is detached.
    pub(super) fn apply(&mut self, delta: &Delta, limits: Option<Limits>) -> Affected {
        let before = self.clone();
        for name in before.detached_meshes() {
            self.meshes.remove(name);
        }

        let update = self.index_shared(delta);
        let mut affected = Affected::default();
        for (name, MeshUpdate { delta, stale }) in update.meshes {
            let index = || {
                let mut in_mesh = self.index_mesh(&name, &delta, stale);
                affected::add_resources(&delta, &before, self, &mut in_mesh);
                in_mesh
            };
            let result = match limits {
                Some(limits) => limits.run(index),
                None => Ok(index()),
            };
            match result {
                Ok(in_mesh) => affected.merge(in_mesh),
                Err(_) => self.detach(name),
            }
        }
        affected::add_resources(&update.shared, &before, self, &mut affected);

        for name in Vec::from_iter(self.detached_meshes().cloned()) {
            self.copy_mesh(&name, &before);
        }
        affected
    }

    /// Applies a delta before any proxy has been planned.
    pub(super) fn index(&mut self, delta: &Delta) {
        for (name, update) in self.index_shared(delta).meshes {
            self.index_mesh(&name, &update.delta, update.stale);
        }
    }

    /// Indexes the resources that belong to no mesh, and returns what is left to do for each mesh.
    fn index_shared(&mut self, delta: &Delta) -> PartialUpdate {
        let mut update = PartialUpdate::default();
        for resource in &delta.removed {
            update.delta_of(&resource.key).removed.push(resource.clone());
        }
        for resource in &delta.upserts {
            update.delta_of(&resource.key).upserts.push(resource.clone());
        }

        let is_initial = self.meshes.is_empty();
        let mut stale = StaleMeshes::default();
        for (key, resource) in changes(&update.shared) {
            higuma_meter::checkpoint();
            self.problems.remove(key);
            let result = self.set_shared(key, resource, &mut stale);
            self.set_problems(key, result.err().into_iter().collect());
        }
        if !stale.hostnames.is_empty() {
            for (mesh, service) in self.claimants(&stale.hostnames) {
                stale.mesh(&mesh).names.insert(service);
            }
        }

        for (name, stale) in stale.by_name {
            update.meshes.entry(name).or_default().stale = stale;
        }
        update.meshes.retain(|name, _| self.coverage.includes(name));
        for mesh in update.meshes.values_mut() {
            mesh.stale.is_initial = is_initial;
        }
        update
    }

    /// Replaces or removes a resource that belongs to no mesh.
    fn set_shared(
        &mut self,
        key: &Key,
        resource: Option<&Arc<Resource>>,
        stale: &mut StaleMeshes,
    ) -> Result<(), Problem> {
        match key.kind() {
            Kind::ClusterService => {
                let spec = resource.map(|resource| decode(resource)).transpose();
                self.set_cluster_service(key, spec.clone().ok().flatten(), stale);
                spec.map(drop)
            }
            Kind::MeshedPods => {
                self.meshed_pods.remove(key.name());
                if let Some(resource) = resource {
                    self.meshed_pods.insert(key.name().into(), Arc::new(decode(resource)?));
                }
                Ok(())
            }
            Kind::ZoneStatus => {
                let status = resource.map(|resource| decode(resource)).transpose();
                let usable = status.clone().ok().flatten();
                self.set_zone_status(key.name(), usable.unwrap_or_default(), stale);
                status.map(drop)
            }
            Kind::ZoneIngress => self.set_ingress(key, resource, stale),
            Kind::ZoneEgress => self.set_egress(key, resource, stale),
            Kind::HostnameGenerator => self.set_generator(key, resource, stale),
            Kind::Vip => self.set_vip(key.name(), resource, stale),
            _ => Ok(()),
        }
    }

    fn set_ingress(
        &mut self,
        key: &Key,
        resource: Option<&Arc<Resource>>,
        stale: &mut StaleMeshes,
    ) -> Result<(), Problem> {
        self.untrack_hosts(key);
        let previous = self.ingresses.remove(key);
        let result = resource.map(|resource| self.insert_ingress(resource)).transpose();

        let offered = match &result {
            Ok(Some(ingress)) => self.offered_endpoints(ingress),
            Ok(None) | Err(_) => OfferedEndpoints::new(),
        };
        if let Some(previous) = previous {
            self.remove_withdrawn_endpoints(&previous, &offered, stale);
        }
        self.set_remote_endpoints(offered, stale);
        result.map(drop)
    }

    fn insert_ingress(&mut self, resource: &Resource) -> Result<Arc<Ingress>, Problem> {
        let key = &resource.key;
        let spec = decode::<ZoneIngress>(resource)?;
        let zone = if spec.zone.is_empty() { self.zone.clone() } else { spec.zone.as_str().into() };
        self.track_host(key, &spec.networking.advertised_address);
        if zone == self.zone {
            self.track_host(key, &spec.networking.address);
        }

        let ingress = Ingress { zone, key: key.clone(), spec, presence: Presence::of(resource) };
        let ingress = Arc::new(ingress);
        self.ingresses.insert(key.clone(), ingress.clone());
        Ok(ingress)
    }

    fn set_vip(
        &mut self,
        hostname: &str,
        resource: Option<&Arc<Resource>>,
        stale: &mut StaleMeshes,
    ) -> Result<(), Problem> {
        self.public_names.remove(hostname);
        if let Some(previous) = self.vips.remove(hostname) {
            stale.mark_names(hostname, &previous);
        }
        let Some(resource) = resource else { return Ok(()) };

        let vip = decode::<Vip>(resource)?;
        stale.mark_names(hostname, &vip);
        self.vips.insert(hostname.into(), Arc::new(vip));
        if !is_mesh_name(hostname) {
            self.public_names.insert(hostname.into());
        }
        Ok(())
    }

    /// Applies the changes of one mesh, and returns only the effects of service changes.
    fn index_mesh(&mut self, name: &Arc<str>, delta: &Delta, mut stale: Stale) -> Affected {
        for (key, resource) in changes(delta) {
            higuma_meter::poll();
            self.problems.remove(key);
            let result = match key.kind() {
                kind if kind.has_status() => self.set_service(key, resource, &mut stale),
                Kind::ExternalService
                | Kind::Secret
                | Kind::MeshIdentity
                | Kind::MeshTrust
                | Kind::MeshOpenTelemetryBackend
                | Kind::VirtualOutbound => self.set_in_mesh(key, resource, &mut stale),
                _ => {
                    self.remove(key, &mut stale);
                    resource.map_or(Ok(()), |resource| self.insert(resource, &mut stale))
                }
            };
            self.set_problems(key, result.err().into_iter().collect());
        }
        self.refresh(name, stale)
    }

    fn insert(&mut self, resource: &Arc<Resource>, stale: &mut Stale) -> Result<(), Problem> {
        let (key, mesh) = (resource.key.clone(), Arc::<str>::from(resource.key.mesh()));
        match key.kind() {
            Kind::Mesh => {
                let name = Arc::<str>::from(key.name());
                let spec = Arc::new(decode::<Mesh>(resource)?);
                let world = self.meshes.entry(name).or_default();
                world.spec = Some(spec);
                world.recompute();
                stale.all_services = true;
            }
            Kind::MtlsProgress => {
                let progress = Arc::new(decode::<MtlsProgress>(resource)?);
                let world = self.meshes.entry(mesh).or_default();
                world.progress = Some(progress);
                world.recompute();
                stale.all_services = true;
            }
            Kind::Dataplane if resource.owner == Owner::Zone(self.zone.clone()) => {
                self.insert_dataplane(resource, stale)?;
            }
            _ => {
                let ignored = |reason| Problem::skipped(&key, format!("ignored: {reason}"));
                let Some(policy) = resource.to_policy().map_err(ignored)? else { return Ok(()) };
                let policy = Arc::new(policy);
                let world = self.meshes.entry(mesh).or_default();
                world.count_references(&policy, true);
                stale.mark_references(&policy);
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
        if let Some(namespace) = resource.labels.get(NAMESPACE_LABEL) {
            world.by_namespace.insert((namespace.as_str().into(), key.clone()));
        }
        world.labels.insert(key.clone(), resource.clone());
        world.dataplanes.insert(key.clone(), dataplane.clone());
        world.update_scope(&self.zone, &key);
        self.add_instances(resource, &dataplane, stale);
        Ok(())
    }

    /// Removes a resource of a mesh from the index.
    fn remove(&mut self, key: &Key, stale: &mut Stale) {
        self.untrack_hosts(key);
        let mesh = Arc::<str>::from(key.mesh());
        match key.kind() {
            Kind::Mesh => {
                let name = Arc::<str>::from(key.name());
                if let Some(world) = self.meshes.get_mut(&name) {
                    world.spec = None;
                    world.recompute();
                    stale.all_services = true;
                }
            }
            Kind::MtlsProgress => {
                if let Some(world) = self.meshes.get_mut(&mesh) {
                    world.progress = None;
                    world.recompute();
                    stale.all_services = true;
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
                        stale.services.insert(service);
                    }
                }
                if let Some(stored) = world.labels.remove(key)
                    && let Some(namespace) = stored.labels.get(NAMESPACE_LABEL)
                {
                    world.by_namespace.remove(&(namespace.as_str().into(), key.clone()));
                }
                world.scopes.remove(key);
                world.dataplanes.remove(key);
            }
            _ => {
                if let Some(world) = self.meshes.get_mut(&mesh)
                    && let Some(policy) = world.policies.remove(key)
                {
                    world.count_references(&policy, false);
                    stale.mark_references(&policy);
                }
            }
        }
    }

    /// Adds the inbounds of a Dataplane of this zone to their services.
    fn add_instances(&mut self, resource: &Resource, dataplane: &Dataplane, stale: &mut Stale) {
        let (key, silent, mut problems) = (&resource.key, resource.is_silent(), Vec::new());
        let mesh = Arc::<str>::from(key.mesh());
        for (index, inbound) in dataplane.networking.inbound.iter().enumerate() {
            let text = dataplane.networking.endpoint_of(inbound);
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
            let port = inbound.port;
            let ready = inbound.is_ready() && !resource.is_starting();
            let service_port = inbound.application_port();
            let terminating = !inbound.is_ready()
                && !inbound.is_unused()
                && resource
                    .labels
                    .get(labels::TERMINATING)
                    .is_some_and(|state| state == labels::SERVING);
            let instance = Instance {
                dataplane,
                address,
                port,
                service_port,
                tags,
                ready,
                silent,
                terminating,
                starting: resource.is_starting(),
            };
            let (world, id) = (self.meshes.entry(mesh.clone()).or_default(), (key.clone(), index));
            for port in world.ports_of(&id, &instance) {
                if let Err(error) = world.join_port(&port, &id, &instance) {
                    problems.push(Problem::skipped(key, error.to_string()));
                }
                stale.services.insert(port);
            }

            let service = Arc::from(inbound.service());
            world.update_members(&service, |all| all.insert(id, instance));
            stale.services.insert(service);
        }
        self.set_problems(key, problems);
    }

    /// Returns the services available through another zone's ingress, or records why it is unusable.
    fn offered_endpoints(&mut self, ingress: &Ingress) -> OfferedEndpoints {
        let mut offered = OfferedEndpoints::new();
        let zone = ingress.zone.clone();
        let (addresses, port) = match self.advertised_address(ingress) {
            Ok(resolved) => resolved,
            Err(problem) => {
                self.set_problems(&ingress.key, vec![problem]);
                return offered;
            }
        };
        if zone == self.zone {
            return offered;
        }

        let services = ingress_services(ingress);
        let max_addresses = (ENDPOINTS_PER_INGRESS / services.len().max(1)).max(1);
        for ((mesh, service), offers) in services {
            if !self.coverage.includes(&mesh) {
                continue;
            }

            let ports: BTreeSet<_> = offers.iter().flat_map(|offer| &offer.ports).collect();
            let callers = offers.iter().flat_map(|offer| &offer.callers);

            let mut sets = Vec::new();
            let mut sets_without_ports = BTreeSet::new();
            for offer in &offers {
                let mut tags = offer.tags.clone();
                tags.entry(ZONE_TAG.to_owned()).or_insert_with(|| zone.to_string());
                let tags = Arc::new(tags);
                if offer.ports.is_empty() {
                    sets_without_ports.insert(tags.clone());
                }
                sets.push((tags, offer.instances));
            }
            let most_basic = sets.iter().map(|(tags, _)| tags).min_by_key(|tags| protocol_of(tags));
            let total = offers.iter().fold(0, |total, offer| offer.instances.saturating_add(total));

            let remote = Arc::new(RemoteEndpoints {
                ingress: ingress.key.clone(),
                zone: zone.clone(),
                status: self.zone_statuses.get(&zone).copied().unwrap_or_default(),
                addresses: sample(&addresses, max_addresses, &service),
                port,
                presence: ingress.presence,
                ports: ports.into_iter().take(MAX_PORTS).copied().collect(),
                callers: bounded_callers(callers.cloned().collect()),
                summary: (most_basic.cloned().unwrap_or_default(), total),
                other_identities: Vec::new(),
                sets_without_ports,
                sets,
            });
            offered.insert((mesh, service), remote);
        }
        offered
    }

    /// Stores the endpoints that have changed. An ingress lists all services of its zone, and most changes concern one.
    fn set_remote_endpoints(&mut self, offered: OfferedEndpoints, stale: &mut StaleMeshes) {
        for ((mesh, service), remote) in offered {
            let members = self.meshes.get(&mesh).and_then(|world| world.members.get(&service));
            let stored = members.and_then(|members| members.remotes.get(&remote.ingress));
            if stored == Some(&remote) {
                continue;
            }

            self.meshes.entry(mesh.clone()).or_default().update_members(&service, |members| {
                members.remotes.insert(remote.ingress.clone(), remote);
            });
            stale.mesh(&mesh).services.insert(service);
        }
    }

    /// Records a zone's status and updates its remote endpoints.
    fn set_zone_status(&mut self, zone: &str, status: ZoneStatus, stale: &mut StaleMeshes) {
        self.zone_statuses.insert(zone.into(), status);
        let ingresses = self.ingresses.values().filter(|ingress| *ingress.zone == *zone);
        for ingress in ingresses.cloned().collect::<Vec<_>>() {
            let offered = self.offered_endpoints(&ingress);
            self.set_remote_endpoints(offered, stale);
        }
    }

    /// Removes the endpoints of the `previous` version of an ingress that are no longer `offered`.
    fn remove_withdrawn_endpoints(
        &mut self,
        previous: &Ingress,
        offered: &OfferedEndpoints,
        stale: &mut StaleMeshes,
    ) {
        if previous.zone == self.zone {
            return;
        }

        let services = ingress_services(previous).into_keys();
        for (mesh, service) in services.filter(|service| !offered.contains_key(service)) {
            if let Some(world) = self.meshes.get_mut(&mesh) {
                world.update_members(&service, |members| {
                    members.remotes.remove(&previous.key);
                });
            }
            stale.mesh(&mesh).services.insert(service);
        }
    }

    fn set_problems(&mut self, key: &Key, problems: Vec<Problem>) {
        if !problems.is_empty() {
            self.problems.insert(key.clone(), problems.into());
        }
    }
}

/// Returns up to `limit` of the addresses of an ingress.
fn sample(addresses: &[IpAddr], limit: usize, service: &str) -> Vec<IpAddr> {
    let mut ranked = addresses.to_vec();
    if ranked.len() <= limit {
        return ranked;
    }

    ranked.sort_by_cached_key(|address| rank(service, address));
    ranked[..limit].to_vec()
}

pub(super) fn ignored(error: SpecDecodeError) -> Problem {
    Problem::skipped(&error.key, format!("ignored: {}", error.reason))
}

pub(super) fn decode<T: KindSpec>(resource: &Resource) -> Result<T, Problem> {
    resource.decode().map_err(ignored)
}

#[cfg(test)]
mod tests {
    use higuma_model::Loopback;
    use higuma_model::testing::{snapshot, zone_ingress};

    use super::*;

    /// Returns another zone's ingress, with a service for each number of instances.
    fn ingress(instances: &[u32], version: u64) -> Resource {
        let mut ingress = zone_ingress("west-1").zone("west").advertised("192.0.2.1", 10001);
        for (number, count) in instances.iter().enumerate() {
            let service = format!("s{number}");
            ingress = ingress.available("default", &[("kuma.io/service", &service)], *count);
        }
        ingress.resource(Owner::zone("west"), version)
    }

    #[test]
    fn change_of_an_ingress_rebuilds_only_the_changed_services() {
        let before = snapshot([ingress(&[1, 1, 1, 1], 1)]);
        let mut world = World::new("east", Loopback::Denied, &before);

        let delta = Delta { upserts: vec![ingress(&[1, 2, 1], 2).into()], removed: Vec::new() };
        let update = world.index_shared(&delta);
        let stale = &update.meshes["default"].stale.services;
        assert_eq!(Vec::from_iter(stale.iter().map(|service| &**service)), ["s1", "s3"]);
    }
}
