//! The MeshServices and MeshMultiZoneServices of a mesh. Each of their ports is a service of the
//! `World`, next to those that tags define.

use std::collections::BTreeSet;
use std::sync::Arc;

use higuma_model::spec::{SERVICE_TAG, Tags};
use higuma_model::{Backing, Key, Kind, Resource, ServiceResource, labels};
use higuma_policy::services::{ServiceKind, ServiceMeta, ServicePort, ServiceRef};
use higuma_policy::{Inbound, Proxy};
use imbl::{OrdMap, OrdSet};

use super::MeshWorld;
use super::service::{Instance, InstanceId, Members, RemoteEndpoints, includes};

/// The resources, indexed by what refers to them and by what they select.
#[derive(Debug, Clone, Default)]
pub(crate) struct Catalog {
    resources: OrdMap<Key, Arc<ServiceResource>>,
    index: OrdSet<(Term, Key)>,
    /// The ports by their service names.
    ports: OrdMap<Arc<str>, (Arc<ServicePort>, Arc<ServiceResource>)>,
    /// The MeshServices of this zone as they are stored, by name.
    pub(super) stored: OrdMap<Arc<str>, Arc<Resource>>,
}

/// A key of the index.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Term {
    /// The resource's name or display name.
    Name(String),
    /// One tag or label that its Dataplanes must have.
    Selects(String, String),
    /// The name of its Dataplane.
    Dataplane(String),
    /// A service tag of its instances in another zone.
    Identity(String),
    MultiZone,
    External,
}

fn terms(resource: &ServiceResource) -> Vec<Term> {
    let meta = &resource.meta;
    let mut terms = vec![Term::Name(meta.name.clone()), Term::Name(meta.display_name().to_owned())];
    match &resource.backing {
        Backing::Local(selector) => {
            let labels = selector.dataplane_labels.as_ref().map(|all| &all.match_labels);
            let pairs = selector.dataplane_tags.as_ref().or(labels).into_iter().flatten();
            // The service tag is the most selective, and not every Dataplane stores its display name.
            let pair = pairs.min_by_key(|(key, _)| *key != SERVICE_TAG);
            terms.extend(pair.map(|(key, value)| match key == labels::DISPLAY_NAME {
                true => Term::Dataplane(value.clone()),
                false => Term::Selects(key.clone(), value.clone()),
            }));
            terms.extend(selector.dataplane_ref.iter().map(|to| Term::Dataplane(to.name.clone())));
        }
        Backing::Remote { identities, .. } => {
            terms.extend(identities.iter().cloned().map(Term::Identity));
        }
        Backing::MultiZone(_) => terms.push(Term::MultiZone),
        Backing::External(_) => terms.push(Term::External),
    }
    terms
}

/// Returns the name under which a plan depends on the result of a lookup by `name`, or by labels.
pub(crate) fn lookup_key(name: Option<&str>) -> Arc<str> {
    format!("?{}", name.unwrap_or_default()).into()
}

impl Catalog {
    pub(super) fn is_empty(&self) -> bool {
        self.resources.is_empty() && self.stored.is_empty()
    }

    /// Returns true only if no resource differs in `other`.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.resources.ptr_eq(&other.resources)
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&Arc<ServiceResource>> {
        self.resources.get(key)
    }

    pub(crate) fn port(&self, service: &str) -> Option<&Arc<ServicePort>> {
        self.ports.get(service).map(|(port, _)| port)
    }

    pub(super) fn backing(&self, service: &str) -> Option<&Backing> {
        self.ports.get(service).map(|(_, resource)| &resource.backing)
    }

    /// Returns the service names of all ports.
    pub(super) fn services(&self) -> impl Iterator<Item = &Arc<str>> {
        self.ports.keys()
    }

    /// Returns the service names of the MeshExternalServices.
    pub(super) fn external_services(&self) -> impl Iterator<Item = &Arc<str>> {
        self.find(Term::External).flat_map(|resource| &resource.ports).map(|port| &port.id)
    }

    /// Returns the service names of the ports of the resource with this ID.
    pub(super) fn services_of(&self, resource: &str) -> Vec<Arc<str>> {
        let prefix = Arc::<str>::from(format!("{resource}:"));
        let all = self.ports.range(prefix.clone()..).map(|(service, _)| service);
        all.take_while(|service| service.starts_with(&*prefix)).cloned().collect()
    }

    /// Replaces a resource and returns the previous one.
    pub(super) fn set(
        &mut self,
        key: &Key,
        resource: Option<&Arc<ServiceResource>>,
    ) -> Option<Arc<ServiceResource>> {
        let previous = self.resources.remove(key);
        if let Some(old) = &previous {
            terms(old).into_iter().for_each(|term| drop(self.index.remove(&(term, key.clone()))));
            old.ports.iter().for_each(|port| drop(self.ports.remove(&port.id)));
        }
        if let Some(new) = resource {
            self.index.extend(terms(new).into_iter().map(|term| (term, key.clone())));
            let ports = new.ports.iter().map(|port| (port.id.clone(), (port.clone(), new.clone())));
            self.ports.extend(ports);
            self.resources.insert(key.clone(), new.clone());
        }
        previous
    }

    fn find(&self, term: Term) -> impl Iterator<Item = &Arc<ServiceResource>> {
        let entries = self.index.range((term.clone(), Key::new(Kind::ALL[0], "", ""))..);
        let keys = entries.take_while(move |(found, _)| *found == term).map(|(_, key)| key);
        keys.filter_map(|key| self.resources.get(key))
    }

    /// Returns the resources with this name or display name, or else all.
    fn named(&self, name: Option<&str>) -> impl Iterator<Item = &Arc<ServiceResource>> {
        let named = name.map(|name| self.find(Term::Name(name.to_owned())));
        let all = name.is_none().then(|| self.resources.values());
        named.into_iter().flatten().chain(all.into_iter().flatten())
    }

    /// Returns the best match: one of this zone, then the oldest.
    pub(crate) fn resolve(&self, reference: &ServiceRef) -> Option<&Arc<ServicePort>> {
        let ports = self.named(reference.required_name()).flat_map(|resource| {
            let is_remote = matches!(resource.backing, Backing::Remote { .. });
            resource.ports.iter().map(move |port| (is_remote, port))
        });
        let matches = ports.filter(|(_, port)| reference.matches(port));
        let best =
            matches.min_by_key(|&(is_remote, port)| (is_remote, port.meta.created, &port.id));
        best.map(|(_, port)| port)
    }

    /// Returns the ports of this zone's MeshServices that lead to an inbound.
    fn selecting(&self, proxy: &Proxy<'_>, inbound: &Inbound<'_>) -> BTreeSet<Arc<str>> {
        let pairs = inbound.tags.iter().chain(proxy.labels);
        let pairs = pairs.map(|(key, value)| Term::Selects(key.clone(), value.clone()));
        let names = [Some(proxy.name), proxy.name.rsplit_once('.').map(|(short, _)| short)];
        let names = names.into_iter().flatten().map(|name| Term::Dataplane(name.to_owned()));
        let candidates = pairs.chain(names).flat_map(|term| self.find(term));
        candidates.flat_map(|resource| targeting(resource, proxy, inbound)).cloned().collect()
    }

    /// Returns the MeshServices that a MeshMultiZoneService with this selector consists of.
    pub(crate) fn parts(&self, labels: &Tags) -> impl Iterator<Item = &Arc<ServiceResource>> {
        let name = labels.get(labels::DISPLAY_NAME).map(String::as_str);
        self.named(name).filter(move |resource| is_part(&resource.meta, labels))
    }

    /// Returns the ports of the MeshMultiZoneServices that include a port of a MeshService.
    pub(super) fn including(&self, part: &ServicePort) -> Vec<Arc<str>> {
        let all = self.find(Term::MultiZone).filter(|resource| {
            matches!(&resource.backing, Backing::MultiZone(labels) if is_part(&part.meta, labels))
        });
        let ports = all.flat_map(|resource| &resource.ports);
        ports.filter(|port| port.spec.port == part.spec.port).map(|port| port.id.clone()).collect()
    }

    /// Adds the services whose members are derived from those of `services`.
    pub(super) fn add_dependents(&self, services: &mut BTreeSet<Arc<str>>) {
        let remote = services.iter().flat_map(|tag| self.find(Term::Identity(tag.to_string())));
        let remote = remote.flat_map(|resource| &resource.ports).map(|port| port.id.clone());
        services.extend(Vec::from_iter(remote));
        let parts = services.iter().filter_map(|service| self.port(service));
        services.extend(Vec::from_iter(parts.flat_map(|part| self.including(part))));
    }
}

fn is_part(service: &ServiceMeta, labels: &Tags) -> bool {
    service.kind == ServiceKind::MeshService && !labels.is_empty() && service.has_labels(labels)
}

/// Returns the ports of a resource that lead to an inbound of this zone.
fn targeting<'a>(
    resource: &'a ServiceResource,
    proxy: &Proxy<'_>,
    inbound: &Inbound<'_>,
) -> Vec<&'a Arc<str>> {
    match &resource.backing {
        Backing::Local(selector) if selector.selects(proxy, inbound) => {
            let ports = resource.ports.iter().filter(|port| port.spec.targets(inbound));
            ports.map(|port| &port.id).collect()
        }
        _ => Vec::new(),
    }
}

impl MeshWorld {
    /// Calls `select` with an instance as selectors see it, which is with its verified namespace.
    fn with_inbound<T: Default>(
        &self,
        ((key, index), instance): (&InstanceId, &Instance),
        select: impl FnOnce(&Proxy<'_>, &Inbound<'_>) -> T,
    ) -> T {
        let Some(dataplane) = self.dataplanes.get(key) else { return T::default() };
        let proxy = self.proxy("", key, dataplane);
        let inbound =
            proxy.inbounds.get(*index).map(|own| Inbound { tags: &instance.tags, ..*own });
        inbound.map(|inbound| select(&proxy, &inbound)).unwrap_or_default()
    }

    /// Returns the MeshService ports that an instance belongs to.
    pub(super) fn ports_of(&self, id: &InstanceId, instance: &Instance) -> BTreeSet<Arc<str>> {
        if self.catalog.resources.is_empty() {
            return BTreeSet::new();
        }
        self.with_inbound((id, instance), |proxy, inbound| self.catalog.selecting(proxy, inbound))
    }

    /// Adds the existing instances to the ports of a MeshService of this zone.
    pub(super) fn select_instances(&mut self, resource: &ServiceResource) {
        let Backing::Local(selector) = &resource.backing else { return };
        let service = selector.dataplane_tags.as_ref().and_then(|tags| tags.get(SERVICE_TAG));
        let candidates: Vec<Members> = match service {
            Some(service) => self.members.get(service.as_str()).cloned().into_iter().collect(),
            None => {
                let by_tag =
                    self.members.iter().filter(|(name, _)| self.catalog.port(name).is_none());
                by_tag.map(|(_, members)| members.clone()).collect()
            }
        };
        for (id, instance) in candidates.iter().flat_map(|members| &members.instances) {
            let select = |proxy: &Proxy<'_>, at: &Inbound<'_>| targeting(resource, proxy, at);
            for port in self.with_inbound((id, instance), select) {
                self.update_members(port, |all| all.insert(id.clone(), Instance::clone(instance)));
            }
        }
    }

    /// Recomputes the members of those `services` that have no Dataplanes of their own.
    pub(super) fn derive_members(&mut self, services: &BTreeSet<Arc<str>>) {
        let catalog = self.catalog.clone();
        let mut ports: Vec<_> = services.iter().filter_map(|id| catalog.ports.get(id)).collect();
        ports.sort_by_key(|(port, _)| port.meta.kind);
        for (port, resource) in ports {
            let mut members = Members::default();
            match &resource.backing {
                Backing::Local(_) | Backing::External(_) => continue,
                Backing::Remote { tags, identities } => {
                    let all = identities.iter().filter_map(|tag| self.members.get(tag.as_str()));
                    let remotes = all.flat_map(|members| members.remotes.values());
                    let own =
                        remotes.filter(|remote| Some(&remote.zone) == port.meta.zone.as_ref());
                    own.for_each(|remote| add_remote(&mut members, remote, tags));
                }
                Backing::MultiZone(labels) => {
                    let parts = catalog.parts(labels).flat_map(|part| &part.ports);
                    let parts = parts.filter(|part| part.spec.port == port.spec.port);
                    for part in parts.filter_map(|part| self.members.get(&part.id)) {
                        for (id, instance) in &part.instances {
                            members.insert(id.clone(), Instance::clone(instance));
                        }
                        let remotes = part.remotes.values();
                        remotes.for_each(|remote| add_remote(&mut members, remote, &Tags::new()));
                    }
                }
            }
            self.update_members(&port.id, |previous| *previous = members);
        }
    }
}

/// Adds those instances behind an ingress that have `tags`.
fn add_remote(members: &mut Members, remote: &RemoteEndpoints, tags: &Tags) {
    let mut merged = remote.clone();
    merged.sets.retain(|(set, _)| includes(set, tags));
    if let Some(known) = members.remotes.get(&remote.ingress) {
        merged.sets.retain(|set| !known.sets.contains(set));
        merged.sets.extend(known.sets.iter().cloned());
        merged.callers.extend(known.callers.iter().cloned());
    }
    if !merged.sets.is_empty() {
        members.remotes.insert(remote.ingress.clone(), Arc::new(merged));
    }
}
