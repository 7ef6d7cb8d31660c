//! The second half of an update: rebuilding the services that changed resources left stale.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_model::spec::{MeshTrust, Vip};
use higuma_model::{Backing, Key, Kind, KindSpec, Resource, is_internal_secret, labels};
use higuma_policy::kinds::OpenTelemetryBackend;
use higuma_policy::services::{HostnameGenerator, Pem, ServiceId};
use higuma_policy::{ANY_SERVICE, Policy};
use imbl::OrdMap;

use super::affected::{Affected, ServiceKey};
use super::catalog::lookup_key;
use super::cluster::ClusterPort;
use super::external::{ExternalCache, add_egresses};
use super::service::{Service, ServiceDiff};
use super::update::{decode, ignored};
use super::{MeshWorld, World};
use crate::proxy::Problem;

/// What to rebuild in one mesh after a change.
#[derive(Default)]
pub(super) struct Stale {
    /// Whether the `World` was empty, so that no proxy has a plan from it.
    pub(super) is_initial: bool,
    pub(super) services: BTreeSet<Arc<str>>,
    pub(super) all_services: bool,
    /// Whether its identities or collectors changed.
    settings: bool,
    external_services: bool,
    /// The inbound policies that were added or removed.
    pub(super) permissions: Vec<Arc<Policy>>,
    /// Services, or resources with all their ports, whose host names or labels changed.
    pub(super) names: BTreeSet<Arc<str>>,
    /// References to resources that may resolve differently. See [`lookup_key`].
    lookups: BTreeSet<Arc<str>>,
    /// This zone's MeshServices that were written, by name.
    stored: BTreeSet<Arc<str>>,
}

impl Stale {
    /// Marks the services whose instance tags a policy refers to.
    pub(super) fn mark_references(&mut self, policy: &Arc<Policy>) {
        if policy.has_inbound() {
            self.permissions.push(policy.clone());
            self.external_services = true;
        }

        self.all_services |= !policy.omitted_hosts().is_empty();
        for subset in policy.subsets() {
            self.all_services |= *subset.service == *ANY_SERVICE;
            self.services.insert(subset.service.clone());
        }
    }
}

/// What to rebuild after a change of resources that belong to no mesh.
#[derive(Default)]
pub(super) struct StaleMeshes {
    pub(super) by_name: BTreeMap<Arc<str>, Stale>,
    /// Host names whose VIP or holder changed.
    pub(super) hostnames: BTreeSet<Arc<str>>,
}

impl StaleMeshes {
    pub(super) fn mesh(&mut self, name: &Arc<str>) -> &mut Stale {
        self.by_name.entry(name.clone()).or_default()
    }

    pub(super) fn mark_names(&mut self, hostname: &str, vip: &Vip) {
        self.hostnames.insert(hostname.into());
        for (mesh, owner) in &vip.services {
            self.mesh(&mesh.as_str().into()).names.insert(owner.as_str().into());
        }
    }
}

impl World {
    /// Replaces or removes a MeshService or MeshMultiZoneService.
    pub(super) fn set_service(
        &mut self,
        key: &Key,
        resource: Option<&Arc<Resource>>,
        stale: &mut Stale,
    ) -> Result<(), Problem> {
        let parsed = resource.map(|resource| resource.to_service(&self.zone)).transpose();
        let (new, result) = match parsed {
            Ok(new) => (new.map(Arc::new), Ok(())),
            Err(error) => (None, Err(ignored(error))),
        };
        let name = Arc::<str>::from(key.name());
        let mesh = self.meshes.entry(key.mesh().into()).or_default();
        if key.kind() == Kind::MeshService {
            let is_own = new.as_ref().is_some_and(|new| matches!(new.backing, Backing::Local(_)));
            match resource.filter(|_| is_own) {
                Some(resource) => mesh.catalog.stored.insert(name.clone(), resource.clone()),
                None => mesh.catalog.stored.remove(&name),
            };
            stale.stored.insert(name);
        }
        if mesh.catalog.get(key) == new.as_ref() {
            return result;
        }
        let old = mesh.catalog.set(key, new.as_ref());
        let are_ports_same =
            old.as_ref().map(|old| &old.ports) == new.as_ref().map(|new| &new.ports);
        for resource in old.iter().chain(&new) {
            for port in &resource.ports {
                higuma_meter::poll();
                mesh.clear_port(&port.id);
                let services = mesh.catalog.including(port).into_iter().chain([port.id.clone()]);
                stale.services.extend(services);
            }
            let names = [None, Some(&*resource.meta.name), Some(resource.meta.display_name())];
            let lookups = names.into_iter().filter(|_| !are_ports_same).map(lookup_key);
            stale.lookups.extend(lookups);
        }
        if let Some(new) = new {
            mesh.select_instances(&new)
                .map_err(|error| Problem::skipped(key, error.to_string()))?;
        }
        result
    }

    /// Replaces or removes a resource that a mesh only keeps in a table.
    pub(super) fn set_in_mesh(
        &mut self,
        key: &Key,
        resource: Option<&Arc<Resource>>,
        stale: &mut Stale,
    ) -> Result<(), Problem> {
        let mesh = self.meshes.entry(key.mesh().into()).or_default();
        match key.kind() {
            Kind::Secret => {
                let secret =
                    resource.filter(|_| !is_internal_secret(key)).and_then(|it| it.secret());
                let pem = secret.map(|secret| Pem(secret.bytes.clone()));
                mesh.secrets = mesh.secrets.alter(|_| pem, key.name().into());
                stale.external_services = true;
                Ok(())
            }
            Kind::ExternalService => {
                let service =
                    |mesh: &MeshWorld| Some(Arc::<str>::from(mesh.externals.get(key)?.service()));
                stale.services.extend(service(mesh));
                let result = set(&mut mesh.externals, key, resource, |_, spec| Arc::new(spec));
                stale.services.extend(service(mesh));
                result
            }
            Kind::MeshTrust => {
                set(&mut mesh.trusts, key, resource, |_, spec: MeshTrust| spec.into())
            }
            Kind::MeshIdentity => {
                stale.settings = true;
                stale.all_services = true;
                let named = |resource: &Resource, spec| (resource.name_at_owner().to_owned(), spec);
                set(&mut mesh.stored_identities, key, resource, named)
            }
            Kind::VirtualOutbound => {
                stale.all_services = true;
                set(&mut mesh.virtual_outbounds, key, resource, |_, spec| Arc::new(spec))
            }
            _ => {
                stale.settings = true;
                set(&mut mesh.collectors, key, resource, |resource, spec: OpenTelemetryBackend| {
                    let mut labels = resource.labels.clone();
                    labels.insert(
                        labels::DISPLAY_NAME.to_owned(),
                        resource.name_at_owner().to_owned(),
                    );
                    (resource.created.0, (labels, spec.to_plan()))
                })
            }
        }
    }

    /// Replaces or removes a HostnameGenerator.
    pub(super) fn set_generator(
        &mut self,
        key: &Key,
        resource: Option<&Arc<Resource>>,
        stale: &mut StaleMeshes,
    ) -> Result<(), Problem> {
        let spec = resource.map(|resource| decode::<HostnameGenerator>(resource)).transpose();
        let name = resource.map(|resource| resource.name_at_owner().to_owned());
        self.generators.set(key, name.zip(spec.clone().ok().flatten()));
        for (name, mesh) in &self.meshes {
            stale.mesh(name).services.extend(mesh.catalog.services().cloned());
        }
        spec.map(drop)
    }

    /// Rebuilds the stale services of a mesh and returns the effects.
    pub(super) fn refresh(&mut self, name: &Arc<str>, mut stale: Stale) -> Affected {
        let mut affected = Affected::default();
        if stale.all_services {
            stale.services.extend(self.unmeshed_services(name));
        }

        let Some(mesh) = self.meshes.get_mut(name) else { return affected };
        for lookup in &stale.lookups {
            affected.services.insert((name.clone(), lookup.clone()));
        }
        if stale.settings {
            mesh.recompute();
        }

        let mut services = std::mem::take(&mut stale.services);
        if stale.all_services || stale.external_services {
            services.extend(mesh.external_services());
        }
        if stale.all_services {
            // The identities in effect may have changed.
            for key in mesh.scopes.clone().keys() {
                mesh.update_scope(&self.zone, key);
            }
            services.extend(mesh.members.keys().chain(mesh.catalog.services()).cloned());
        }
        mesh.catalog.add_dependents(&mut services);
        mesh.derive_members(&services);

        let mut cache = ExternalCache::default();
        for service in &services {
            self.rebuild(&(name.clone(), service.clone()), &mut cache, &mut stale, &mut affected);
            let own_name =
                ServiceId::parse(service).map_or_else(|| service.clone(), |id| id.name.into());
            stale.stored.insert(own_name);
        }
        stale.services = services;

        if let Some(mesh) = self.meshes.get_mut(name) {
            for stored in &stale.stored {
                higuma_meter::poll();
                mesh.refresh_update(stored);
            }
        }
        self.refresh_scopes(name, &stale, &mut affected);
        if stale.all_services || !stale.names.is_empty() {
            self.refresh_closed_ips(name, &mut affected);
        }

        if self.mesh(name).is_some_and(MeshWorld::is_empty) {
            self.meshes.remove(name);
        }
        affected
    }

    fn rebuild(
        &mut self,
        key: &ServiceKey,
        cache: &mut ExternalCache,
        stale: &mut Stale,
        affected: &mut Affected,
    ) {
        higuma_meter::poll();
        let (name, service) = key;
        let Some(mesh) = self.meshes.get(name) else { return };
        let before = mesh.services.get(service).cloned();
        let after = self.build(key, mesh, cache);
        let diff = ServiceDiff::between(before.as_deref(), after.as_ref());
        if diff == ServiceDiff::NONE {
            return;
        }
        let [old, new] = [before.as_deref(), after.as_ref()].map(|service| {
            service.map(|s| {
                (&s.ports, &s.hosts, &s.facts.port, &s.facts.externals, &s.facts.namespaces)
            })
        });
        let changes_interception = before.as_deref().map(Service::requires_interception)
            != after.as_ref().map(Service::requires_interception)
            && self.cluster_ports(service).iter().any(|port| port.port.unmeshed.is_some());
        if old != new || changes_interception {
            stale.names.insert(service.clone());
        }
        self.replace_host_claims(before.as_deref(), after.as_ref());
        affected.add_service(key.clone(), diff);
        let Some(mesh) = self.meshes.get_mut(name) else { return };
        mesh.extra_hosts -= before.as_deref().map_or(0, Service::extra_hosts);
        mesh.extra_hosts += after.as_ref().map_or(0, Service::extra_hosts);
        mesh.lacking_hosts.remove(service);
        if after.as_ref().is_some_and(|after| after.lacks_hosts) {
            mesh.lacking_hosts.insert(service.clone());
        }
        match after {
            Some(after) => mesh.services.insert(service.clone(), Arc::new(after)),
            None => mesh.services.remove(service),
        };
    }

    /// Returns `None` for a service that has no endpoints and is not a port of a resource.
    fn build(
        &self,
        (mesh_name, name): &ServiceKey,
        mesh: &MeshWorld,
        cache: &mut ExternalCache,
    ) -> Option<Service> {
        let (settings, omitted) = (self.settings(mesh_name, mesh), mesh.omitted_hosts.clone());
        let externals = mesh.externals_of((mesh_name, &self.zone), name, cache);
        let mut members = mesh.members.get(name).cloned().unwrap_or_default();
        let egresses = settings.uses_egress.then(|| self.published_egresses());
        add_egresses(&mut members, &externals, &egresses.clone().unwrap_or_default(), &self.zone);
        let cluster_ports = self.cluster_ports(name);
        let has_unmeshed = mesh.spec.is_some()
            && cluster_ports.iter().any(|ClusterPort { port, .. }| {
                *port.service == **name && port.unmeshed_in(mesh_name).is_some()
            });
        let mut service = match mesh.catalog.port(name) {
            Some(port) => Service::for_port(port, &settings, members, omitted),
            None if members.is_empty() && externals.is_empty() && !has_unmeshed => return None,
            None => {
                let subsets = mesh.route_subsets_for(name, &members);
                Service::new(name, &settings, members, subsets, omitted)
            }
        };
        service.add_externals(externals);
        service.add_cluster_ports(&cluster_ports);
        service.egresses = egresses.filter(|_| service.facts.is_remote);
        self.add_hosts(mesh, &mut service);
        Some(service)
    }
}

/// Replaces or removes the entry of a resource.
fn set<S: KindSpec, T: Clone>(
    table: &mut OrdMap<Key, T>,
    key: &Key,
    resource: Option<&Arc<Resource>>,
    convert: impl FnOnce(&Resource, S) -> T,
) -> Result<(), Problem> {
    table.remove(key);
    let Some(resource) = resource else { return Ok(()) };
    table.insert(key.clone(), convert(resource, decode(resource)?));
    Ok(())
}
