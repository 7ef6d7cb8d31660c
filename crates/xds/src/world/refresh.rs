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
use super::external::{ExternalCache, add_egresses};
use super::service::{Service, ServiceDiff};
use super::update::{decode, ignored};
use super::{MeshWorld, World};
use crate::proxy::Problem;

/// What to rebuild after a change.
#[derive(Default)]
pub(super) struct Stale {
    /// Whether the `World` was empty, so that no proxy has a plan from it.
    pub(super) is_initial: bool,
    pub(super) services: BTreeSet<ServiceKey>,
    /// Meshes of which all services are stale.
    pub(super) meshes: BTreeSet<Arc<str>>,
    /// Meshes whose identities or collectors changed.
    settings: BTreeSet<Arc<str>>,
    /// Meshes of which the external services are stale.
    externals: BTreeSet<Arc<str>>,
    /// The inbound policies that were added or removed, by mesh.
    pub(super) permissions: Vec<(Arc<str>, Arc<Policy>)>,
    /// Services, or resources with all their ports, whose host names or labels changed.
    pub(super) names: BTreeSet<ServiceKey>,
    /// Host names whose VIP or holder changed.
    pub(super) hostnames: BTreeSet<Arc<str>>,
    /// References to resources that may resolve differently. See [`lookup_key`].
    lookups: BTreeSet<ServiceKey>,
    /// This zone's MeshServices that were written, by name.
    stored: BTreeSet<ServiceKey>,
}

impl Stale {
    pub(super) fn mark_names(&mut self, hostname: &str, vip: &Vip) {
        self.hostnames.insert(hostname.into());
        let owners = vip.services.iter();
        self.names
            .extend(owners.map(|(mesh, owner)| (mesh.as_str().into(), owner.as_str().into())));
    }

    /// Marks the services whose instance tags a policy refers to.
    pub(super) fn mark_references(&mut self, mesh: &Arc<str>, policy: &Arc<Policy>) {
        self.permissions.extend(policy.has_inbound().then(|| (mesh.clone(), policy.clone())));
        self.externals.extend(policy.has_inbound().then(|| mesh.clone()));
        let services = policy.subsets().iter().map(|subset| &subset.service);
        if !policy.omitted_hosts().is_empty()
            || services.clone().any(|service| **service == *ANY_SERVICE)
        {
            self.meshes.insert(mesh.clone());
        }
        self.services.extend(services.map(|service| (mesh.clone(), service.clone())));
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
        let (mesh_name, name) = (Arc::<str>::from(key.mesh()), Arc::<str>::from(key.name()));
        let mesh = self.meshes.entry(mesh_name.clone()).or_default();
        let in_mesh = |service: Arc<str>| (mesh_name.clone(), service);
        if key.kind() == Kind::MeshService {
            let is_own = new.as_ref().is_some_and(|new| matches!(new.backing, Backing::Local(_)));
            match resource.filter(|_| is_own) {
                Some(resource) => mesh.catalog.stored.insert(name.clone(), resource.clone()),
                None => mesh.catalog.stored.remove(&name),
            };
            stale.stored.insert(in_mesh(name));
        }
        if mesh.catalog.get(key) == new.as_ref() {
            return result;
        }
        let old = mesh.catalog.set(key, new.as_ref());
        let are_ports_same =
            old.as_ref().map(|old| &old.ports) == new.as_ref().map(|new| &new.ports);
        for resource in old.iter().chain(&new) {
            for port in &resource.ports {
                mesh.clear_port(&port.id);
                let services = mesh.catalog.including(port).into_iter().chain([port.id.clone()]);
                stale.services.extend(services.map(in_mesh));
            }
            let names = [None, Some(&*resource.meta.name), Some(resource.meta.display_name())];
            let lookups = names.into_iter().filter(|_| !are_ports_same).map(lookup_key);
            stale.lookups.extend(lookups.map(in_mesh));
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
        let name = Arc::<str>::from(key.mesh());
        let mesh = self.meshes.entry(name.clone()).or_default();
        match key.kind() {
            Kind::Secret => {
                let secret =
                    resource.filter(|_| !is_internal_secret(key)).and_then(|it| it.secret());
                let pem = secret.map(|secret| Pem(secret.bytes.clone()));
                mesh.secrets = mesh.secrets.alter(|_| pem, key.name().into());
                stale.externals.insert(name);
                Ok(())
            }
            Kind::ExternalService => {
                let service = |mesh: &MeshWorld| {
                    Some((name.clone(), mesh.externals.get(key)?.service().into()))
                };
                stale.services.extend(service(mesh));
                let result = set(&mut mesh.externals, key, resource, |_, spec| Arc::new(spec));
                stale.services.extend(service(mesh));
                result
            }
            Kind::MeshTrust => {
                set(&mut mesh.trusts, key, resource, |_, spec: MeshTrust| spec.into())
            }
            Kind::MeshIdentity => {
                stale.settings.insert(name.clone());
                stale.meshes.insert(name);
                let named = |resource: &Resource, spec| (resource.name_at_owner().to_owned(), spec);
                set(&mut mesh.stored_identities, key, resource, named)
            }
            Kind::VirtualOutbound => {
                stale.meshes.insert(name);
                set(&mut mesh.virtual_outbounds, key, resource, |_, spec| Arc::new(spec))
            }
            _ => {
                stale.settings.insert(name);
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
        stale: &mut Stale,
    ) -> Result<(), Problem> {
        let spec = resource.map(|resource| decode::<HostnameGenerator>(resource)).transpose();
        let name = resource.map(|resource| resource.name_at_owner().to_owned());
        self.generators.set(key, name.zip(spec.clone().ok().flatten()));
        for (name, mesh) in &self.meshes {
            stale.services.extend(mesh.catalog.services().map(|id| (name.clone(), id.clone())));
        }
        spec.map(drop)
    }

    /// Rebuilds the stale services and returns the effects.
    pub(super) fn refresh(&mut self, mut stale: Stale) -> Affected {
        for name in &stale.settings {
            if let Some(mesh) = self.meshes.get_mut(name) {
                mesh.recompute();
            }
        }

        let mut affected = Affected { services: stale.lookups.clone(), ..Affected::default() };
        let mut by_mesh = BTreeMap::<Arc<str>, BTreeSet<Arc<str>>>::new();
        for (mesh, service) in std::mem::take(&mut stale.services) {
            by_mesh.entry(mesh).or_default().insert(service);
        }
        for name in stale.meshes.union(&stale.externals) {
            let services = self.meshes.get(name).into_iter().flat_map(MeshWorld::external_services);
            by_mesh.entry(name.clone()).or_default().extend(services);
        }
        for name in &stale.meshes {
            let Some(mesh) = self.meshes.get_mut(name) else { continue };
            // The identities in effect may have changed.
            mesh.scopes.clone().keys().for_each(|key| mesh.update_scope(&self.zone, key));
            let all = mesh.members.keys().chain(mesh.catalog.services());
            by_mesh.entry(name.clone()).or_default().extend(all.cloned());
        }
        for (name, mut services) in by_mesh {
            let Some(mesh) = self.meshes.get_mut(&name) else { continue };
            mesh.catalog.add_dependents(&mut services);
            mesh.derive_members(&services);
            let mut cache = ExternalCache::default();
            for service in services {
                let key = (name.clone(), service);
                self.rebuild(&key, &mut cache, &mut stale, &mut affected);
                let own_name =
                    ServiceId::parse(&key.1).map_or_else(|| key.1.clone(), |id| id.name.into());
                stale.stored.insert((name.clone(), own_name));
                stale.services.insert(key);
            }
        }
        for (mesh, name) in &stale.stored {
            self.meshes.get_mut(mesh).into_iter().for_each(|mesh| mesh.refresh_update(name));
        }
        self.refresh_scopes(&stale, &mut affected);
        self.refresh_cluster_ips(&stale, &mut affected);
        let empty = self.meshes.iter().filter(|(_, mesh)| mesh.is_empty());
        for name in empty.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.meshes.remove(&name);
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
        higuma_meter::checkpoint();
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
        stale.names.extend((old != new).then(|| key.clone()));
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

    /// Returns `None` for a service that has no members and is not a port of a resource.
    fn build(
        &self,
        (mesh_name, name): &ServiceKey,
        mesh: &MeshWorld,
        cache: &mut ExternalCache,
    ) -> Option<Service> {
        let (settings, omitted) = (self.settings(mesh_name, mesh), mesh.omitted_hosts.clone());
        let externals = mesh.externals_of((mesh_name, &self.zone), name, cache);
        let mut members = mesh.members.get(name).cloned().unwrap_or_default();
        let egresses = settings.uses_egress.then(|| self.egresses.clone());
        add_egresses(&mut members, &externals, &egresses.clone().unwrap_or_default(), &self.zone);
        let mut service = match mesh.catalog.port(name) {
            Some(port) => Service::for_port(port, &settings, members, omitted),
            None if members.is_empty() && externals.is_empty() => return None,
            None => {
                let subsets = mesh.route_subsets_for(name, &members);
                Service::new(name, &settings, members, subsets, omitted)
            }
        };
        service.add_externals(externals);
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
