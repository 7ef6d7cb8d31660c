//! How the world follows a delta.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use higuma_model::spec::{
    Dataplane, Mesh, MtlsProgress, SERVICE_TAG, Tags, TrafficPermission, TrafficRoute,
};
use higuma_model::spec::{Vip, ZONE_TAG, ZoneIngress, ZoneStatus};
use higuma_model::{Delta, Key, Kind, KindSpec, Owner, Resource, UnreadableSpec};
use higuma_policy::legacy::Legacy;
use higuma_policy::narrowing;

use super::offers::reached_through;
use super::service::{Difference, Instance, Offer, Service};
use super::touch::{self, ServiceKey, Touched};
use super::{Ingress, MeshWorld, World};
use crate::proxy::Problem;

/// Services that a change may have made stale; a mesh stands for all of its services.
#[derive(Default)]
struct Stale {
    services: BTreeSet<ServiceKey>,
    meshes: BTreeSet<Arc<str>>,
}

impl World {
    /// Follows a change, and says whose configuration it may alter.
    pub(super) fn apply(&mut self, delta: &Delta) -> Touched {
        let before = self.clone();
        let mut touched = self.take_in(delta);
        for key in delta.keys() {
            touch::resource(key, &before, self, &mut touched);
        }
        touched
    }

    /// The same, as far as it is about services.
    pub(super) fn take_in(&mut self, delta: &Delta) -> Touched {
        let mut stale = Stale::default();
        for resource in &delta.removed {
            self.take(&resource.key, &mut stale);
        }
        for resource in &delta.upserts {
            self.take(&resource.key, &mut stale);
            if let Err(problem) = self.put(resource, &mut stale) {
                self.fault(&resource.key, vec![problem]);
            }
        }
        self.refresh(stale)
    }

    fn put(&mut self, resource: &Arc<Resource>, stale: &mut Stale) -> Result<(), Problem> {
        let (key, mesh) = (resource.key.clone(), Arc::<str>::from(resource.key.mesh()));
        match key.kind() {
            Kind::Mesh => {
                let name = Arc::<str>::from(key.name());
                let spec = Arc::new(decode::<Mesh>(resource)?);
                let world = self.meshes.entry(name.clone()).or_default();
                world.spec = Some(spec);
                world.settle();
                stale.meshes.insert(name);
            }
            Kind::MtlsProgress => {
                let progress = Arc::new(decode::<MtlsProgress>(resource)?);
                let world = self.meshes.entry(mesh.clone()).or_default();
                world.progress = Some(progress);
                world.settle();
                stale.meshes.insert(mesh);
            }
            Kind::TrafficPermission => {
                let policy = policy::<TrafficPermission>(resource)?;
                self.meshes.entry(mesh).or_default().permissions.insert(key, policy);
            }
            Kind::TrafficRoute => {
                let policy = policy::<TrafficRoute>(resource)?;
                let world = self.meshes.entry(mesh.clone()).or_default();
                for name in named(&policy.spec) {
                    *world.named.entry(name.clone()).or_default() += 1;
                    stale.named(&mesh, world, &name.0);
                }
                world.routes.insert(key, policy);
            }
            Kind::Dataplane if resource.owner == Owner::Zone(self.zone.clone()) => {
                self.put_dataplane(resource, stale)?;
            }
            Kind::ZoneIngress => {
                let spec = decode::<ZoneIngress>(resource)?;
                let zone = if spec.zone.is_empty() { &*self.zone } else { &*spec.zone };
                let (zone, silent) = (Arc::<str>::from(zone), resource.is_silent());
                self.note_host(&key, &spec.networking.advertised_address);
                if zone == self.zone {
                    self.note_host(&key, &spec.networking.address);
                }
                let ingress = Arc::new(Ingress { zone, key: key.clone(), spec, silent });
                self.offer(&ingress, stale);
                self.ingresses.insert(key, ingress);
            }
            Kind::ZoneStatus => self.treat(key.name(), decode(resource)?, stale),
            Kind::Vip => {
                let vip = Arc::new(decode::<Vip>(resource)?);
                self.vips.insert(key.name().into(), vip);
            }
            _ => {
                let ignored = |why| Problem::new(&key, format!("ignored: {why}"));
                if let Some(policy) = resource.to_policy().map_err(ignored)? {
                    let unknown = policy.unknown_fields().join(", ");
                    self.meshes.entry(mesh).or_default().policies.insert(key, policy);
                    if !unknown.is_empty() {
                        let message = format!("ignored unknown fields {unknown}: upgrade the zone");
                        return Err(Problem::new(&resource.key, message));
                    }
                }
            }
        }
        Ok(())
    }

    /// A proxy of this zone.
    fn put_dataplane(
        &mut self,
        resource: &Arc<Resource>,
        stale: &mut Stale,
    ) -> Result<(), Problem> {
        let (key, mesh) = (resource.key.clone(), Arc::<str>::from(resource.key.mesh()));
        let mut dataplane = decode::<Dataplane>(resource)?;
        let address = &mut dataplane.networking.address;
        self.note_host(&key, address);
        self.note_host(&key, &dataplane.networking.advertised_address);
        // Its own Envoy listens on the address that a name stands for, as others find it.
        if let Ok(found) = self.announced(address) {
            *address = found[0].to_string();
        }
        let dataplane = Arc::new(dataplane);
        self.join(&key, &dataplane, resource.is_silent(), stale);
        let world = self.meshes.entry(mesh).or_default();
        for service in dataplane.services() {
            world.stand_for.insert((service.into(), key.clone()));
        }
        world.labels.insert(key.clone(), resource.clone());
        world.dataplanes.insert(key, dataplane);
        Ok(())
    }

    /// Takes out what a key stood for.
    fn take(&mut self, key: &Key, stale: &mut Stale) {
        self.faults.remove(key);
        self.forget_hosts(key);
        let mesh = Arc::<str>::from(key.mesh());
        match key.kind() {
            Kind::Mesh => {
                let name = Arc::<str>::from(key.name());
                if let Some(world) = self.meshes.get_mut(&name) {
                    world.spec = None;
                    world.settle();
                    stale.meshes.insert(name);
                }
            }
            Kind::MtlsProgress => {
                if let Some(world) = self.meshes.get_mut(&mesh) {
                    world.progress = None;
                    world.settle();
                    stale.meshes.insert(mesh.clone());
                }
            }
            Kind::TrafficPermission => {
                if let Some(world) = self.meshes.get_mut(&mesh) {
                    world.permissions.remove(key);
                }
            }
            Kind::TrafficRoute => {
                let Some(world) = self.meshes.get_mut(&mesh) else { return };
                let Some(policy) = world.routes.remove(key) else { return };
                for name in named(&policy.spec) {
                    world.forget(&name);
                    stale.named(&mesh, world, &name.0);
                }
            }
            Kind::Dataplane => {
                let Some(world) = self.meshes.get_mut(&mesh) else { return };
                world.labels.remove(key);
                let Some(dataplane) = world.dataplanes.remove(key) else { return };
                for service in dataplane.services() {
                    world.stand_for.remove(&(service.into(), key.clone()));
                }
                for (at, inbound) in dataplane.networking.inbound.iter().enumerate() {
                    let service = Arc::<str>::from(inbound.service());
                    world.change(&service, |members| members.leave(&(key.clone(), at)));
                    stale.services.insert((mesh.clone(), service));
                }
            }
            Kind::ZoneIngress => {
                if let Some(ingress) = self.ingresses.remove(key) {
                    self.withdraw(&ingress, stale);
                }
            }
            Kind::ZoneStatus => self.treat(key.name(), ZoneStatus::default(), stale),
            Kind::Vip => {
                self.vips.remove(key.name());
            }
            kind => {
                if let Some(world) =
                    self.meshes.get_mut(&mesh).filter(|_| kind.info().policy.is_some())
                {
                    world.policies.remove(key);
                }
            }
        }
        if self.meshes.get(&mesh).is_some_and(MeshWorld::is_empty) {
            self.meshes.remove(&mesh);
        }
    }

    /// Adds the inbounds of a Dataplane of this zone to their services.
    fn join(&mut self, key: &Key, dataplane: &Dataplane, silent: bool, stale: &mut Stale) {
        let mut problems = Vec::new();
        let mesh = Arc::<str>::from(key.mesh());
        for (at, inbound) in dataplane.networking.inbound.iter().enumerate() {
            let own = inbound.address.parse::<IpAddr>();
            let text = match own {
                _ if !dataplane.networking.advertised_address.is_empty() => {
                    &dataplane.networking.advertised_address
                }
                Ok(ip) if !ip.is_unspecified() => &inbound.address,
                _ => &dataplane.networking.address,
            };
            let address = match self.announced(text) {
                Ok(found) => found[0],
                Err(why) => {
                    let message =
                        format!("inbound {at}: other proxies do not get it: its address {why}");
                    problems.push(Problem::new(key, message));
                    continue;
                }
            };
            let mut tags = inbound.tags.clone();
            tags.entry(ZONE_TAG.to_owned()).or_insert_with(|| self.zone.to_string());
            let (dataplane, tags) = (key.clone(), Arc::new(tags));
            let (port, ready) = (inbound.port, inbound.is_ready());
            let instance = Instance { dataplane, address, port, tags, ready, silent };
            let service = Arc::<str>::from(inbound.service());
            self.meshes.entry(mesh.clone()).or_default().change(&service, |members| {
                members.join((key.clone(), at), instance);
            });
            stale.services.insert((mesh.clone(), service));
        }
        self.fault(key, problems);
    }

    /// Adds what another zone offers through an ingress.
    fn offer(&mut self, ingress: &Ingress, stale: &mut Stale) {
        let zone = ingress.zone.clone();
        let (addresses, port) = match self.advertised(ingress) {
            Ok(found) => found,
            Err(problem) => return self.fault(&ingress.key, vec![problem]),
        };
        if zone == self.zone {
            return;
        }
        for (mesh, service) in reached_through(ingress) {
            let of = |tags: &Tags| tags.get(SERVICE_TAG).is_some_and(|name| **name == *service);
            let sets = ingress.spec.available_services.iter();
            let sets = sets.filter(|set| *set.mesh == *mesh && of(&set.tags));
            let with_zone = |tags: &Tags| {
                let mut tags = tags.clone();
                tags.entry(ZONE_TAG.to_owned()).or_insert_with(|| zone.to_string());
                tags
            };
            let offer = Arc::new(Offer {
                ingress: ingress.key.clone(),
                zone: zone.clone(),
                status: self.statuses.get(&zone).copied().unwrap_or_default(),
                addresses: addresses.clone(),
                port,
                silent: ingress.silent,
                sets: sets.map(|set| (with_zone(&set.tags), set.instances)).collect(),
            });
            self.meshes.entry(mesh.clone()).or_default().change(&service, |members| {
                members.offers.insert(ingress.key.clone(), offer);
            });
            stale.services.insert((mesh, service));
        }
    }

    /// Notes how a zone is to be treated, and with it what the zone offers.
    fn treat(&mut self, zone: &str, status: ZoneStatus, stale: &mut Stale) {
        self.statuses.insert(zone.into(), status);
        let its = self.ingresses.values().filter(|ingress| *ingress.zone == *zone);
        for ingress in its.cloned().collect::<Vec<_>>() {
            self.offer(&ingress, stale);
        }
    }

    fn withdraw(&mut self, ingress: &Ingress, stale: &mut Stale) {
        for (mesh, service) in reached_through(ingress) {
            if let Some(world) = self.meshes.get_mut(&mesh) {
                world.change(&service, |members| {
                    members.offers.remove(&ingress.key);
                });
            }
            stale.services.insert((mesh, service));
        }
    }

    fn fault(&mut self, key: &Key, problems: Vec<Problem>) {
        if !problems.is_empty() {
            self.faults.insert(key.clone(), problems.into());
        }
    }

    /// Replaces the services that changed, and says in what.
    fn refresh(&mut self, mut stale: Stale) -> Touched {
        let mut touched = Touched::default();
        for name in &stale.meshes {
            if let Some(world) = self.meshes.get(name) {
                let all = world.members.keys().map(|service| (name.clone(), service.clone()));
                stale.services.extend(all.collect::<Vec<_>>());
            }
        }
        for (name, service) in stale.services {
            let Some(terms) = self.meshes.get(&name).map(|mesh| self.terms(&name, mesh)) else {
                continue;
            };
            let Some(mesh) = self.meshes.get_mut(&name) else { continue };
            let before = mesh.services.get(&service).cloned();
            let members = mesh.members.get(&service).cloned();
            let after = members.map(|members| {
                let named = mesh.named_for(&service);
                Arc::new(Service::new(&service, &terms, members, named))
            });
            let differs = Difference::between(before.as_deref(), after.as_deref());
            if differs == Difference::NONE {
                continue;
            }
            touched.service((name, service.clone()), differs);
            match after {
                Some(after) => mesh.services.insert(service, after),
                None => mesh.services.remove(&service),
            };
        }
        let empty = self.meshes.iter().filter(|(_, mesh)| mesh.is_empty());
        for name in empty.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.meshes.remove(&name);
        }
        touched
    }
}

impl Stale {
    /// A route names a destination in another way: its service changes, or all of them.
    fn named(&mut self, mesh: &Arc<str>, world: &MeshWorld, service: &Arc<str>) {
        if **service == *"*" {
            self.meshes.insert(mesh.clone());
        } else if world.members.contains_key(service) {
            self.services.insert((mesh.clone(), service.clone()));
        }
    }
}

fn ignored(error: UnreadableSpec) -> Problem {
    Problem::new(&error.key, format!("ignored: {}", error.why))
}

fn decode<T: KindSpec>(resource: &Resource) -> Result<T, Problem> {
    resource.decode().map_err(ignored)
}

fn policy<T: KindSpec>(resource: &Resource) -> Result<Arc<Legacy<T>>, Problem> {
    resource.to_legacy().map(Arc::new).map_err(ignored)
}

/// The services (`*`: any) and tag sets that a route names, wildcards left out.
fn named(route: &TrafficRoute) -> BTreeSet<(Arc<str>, Tags)> {
    let split = route.conf.split.iter().map(|entry| &entry.destination);
    let all = split.chain(std::iter::once(&route.conf.destination));
    let named = all.filter_map(|destination| {
        let service = destination.get(SERVICE_TAG).map_or("*", String::as_str);
        let mut tags = narrowing(destination);
        tags.retain(|_, value| value != "*");
        (!tags.is_empty()).then(|| (Arc::from(service), tags))
    });
    named.collect()
}
