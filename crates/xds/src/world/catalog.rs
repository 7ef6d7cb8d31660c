//! The MeshServices and MeshMultiZoneServices of a mesh. Each of their ports is a service of the
//! `World`, next to those that tags define.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_model::spec::{SERVICE_TAG, Tags};
use higuma_model::{Backing, Key, Kind, Resource, ServiceResource, labels};
use higuma_policy::services::{
    DataplaneSelector, ServiceKind, ServiceMeta, ServicePort, ServiceRef,
};
use higuma_policy::{Inbound, Proxy};
use imbl::{OrdMap, OrdSet};

use super::MeshWorld;
use super::scope::{any_caller, bounded_callers};
use super::service::{Instance, InstanceId, Members, RemoteEndpoints, includes};

/// Maximum number of tag sets that are read for one port of a service in one other zone.
const MAX_REMOTE_SETS: usize = 32;
/// The same for pairs of a service tag and an ingress, of which one set is always read.
const MAX_REMOTES: usize = 256;

/// The local instances that a MeshMultiZoneService's port can have besides those of its largest MeshService:
/// an equal share of the first number, and at least the second.
const COPIED_INSTANCES_PER_MESH: usize = 128_000;
const MIN_COPIED_INSTANCES: usize = 512;

/// Each port keeps its own list of instances, and one owner can decide both numbers. An instance can always
/// belong to some ports, and the instances of a mesh share the further ones.
const MAX_EXTRA_PORTS: usize = 32_000;
/// Other namespaces can use up the further ports. The quotas of a namespace allow it only a hundred.
const GUARANTEED_PORTS_OF_POD: usize = 16;
/// A token can register tens of thousands of instances, and its mesh waits while they are indexed. So the inbounds of
/// a proxy on a VM share a number of ports, of which each gets at least the minimum.
const GUARANTEED_PORTS_OF_VM: usize = 32;
const MIN_GUARANTEED_PORTS: usize = 2;

/// An inbound that too many ports select.
#[derive(Debug, thiserror::Error)]
#[error(
    "some ports of MeshServices are rejected, because too many inbounds of the mesh are selected by more \
     than their guaranteed {MIN_GUARANTEED_PORTS} to {GUARANTEED_PORTS_OF_POD}: remove some, then restart the proxy"
)]
pub(super) struct TooManyPorts;

/// The ports that an instance belongs to.
#[derive(Debug, Clone)]
pub(super) struct JoinedPorts {
    ports: Vec<Arc<str>>,
    guaranteed: usize,
}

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

    /// Returns the ports of this zone's MeshServices that lead to an inbound, up to one more than `limit`.
    fn selecting(
        &self,
        proxy: &Proxy<'_>,
        inbound: &Inbound<'_>,
        limit: usize,
    ) -> BTreeSet<Arc<str>> {
        let pairs = inbound.tags.iter().chain(proxy.labels);
        let pairs = pairs.map(|(key, value)| Term::Selects(key.clone(), value.clone()));
        let names = [Some(proxy.name), proxy.name.rsplit_once('.').map(|(short, _)| short)];
        let names = names.into_iter().flatten().map(|name| Term::Dataplane(name.to_owned()));
        let candidates = pairs.chain(names).flat_map(|term| self.find(term));

        let mut ports = BTreeSet::new();
        for port in candidates.flat_map(|resource| targeting(resource, proxy, inbound)) {
            ports.insert(port.clone());
            if ports.len() > limit {
                break;
            }
        }
        ports
    }

    /// Returns the MeshServices that a MeshMultiZoneService with this selector consists of.
    pub(crate) fn parts(&self, labels: &Tags) -> impl Iterator<Item = &Arc<ServiceResource>> {
        let name = labels.get(labels::DISPLAY_NAME).map(String::as_str);
        self.named(name).filter(move |resource| is_part(&resource.meta, labels))
    }

    /// Returns the ports of the MeshMultiZoneServices that include a port of a MeshService.
    pub(super) fn including(&self, part: &ServicePort) -> Vec<Arc<str>> {
        let mut including = Vec::new();
        for resource in self.find(Term::MultiZone) {
            higuma_meter::checkpoint();
            let Backing::MultiZone(labels) = &resource.backing else { continue };
            for port in &resource.ports {
                if port.spec.port == part.spec.port && is_part(&part.meta, labels) {
                    including.push(port.id.clone());
                }
            }
        }
        including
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

/// An instance, and the ports of one MeshService that lead to it.
struct Selected<'a> {
    id: InstanceId,
    instance: Instance,
    ports: Vec<&'a Arc<str>>,
}

fn is_part(service: &ServiceMeta, labels: &Tags) -> bool {
    service.kind == ServiceKind::MeshService && !labels.is_empty() && service.has_labels(labels)
}

/// Returns whether a port's traffic goes to an inbound that its MeshService selects. A Kubernetes Service's new
/// `targetPort` reaches its MeshService and each of its pods at different times, so those also match by tag.
fn leads_to(port: &ServicePort, inbound: &Inbound<'_>) -> bool {
    if port.spec.targets(inbound) {
        return true;
    }

    let manager = port.meta.labels.get(labels::MANAGED_BY);
    let tag = inbound.tags.get(higuma_model::spec::SERVICE_PORT_TAG);
    manager.is_some_and(|manager| manager == labels::SERVICE_CONTROLLER)
        && tag.is_some_and(|number| number.parse() == Ok(port.spec.port))
}

/// Returns the ports of a resource that lead to an inbound of this zone.
fn targeting<'a>(
    resource: &'a ServiceResource,
    proxy: &Proxy<'_>,
    inbound: &Inbound<'_>,
) -> Vec<&'a Arc<str>> {
    match &resource.backing {
        Backing::Local(selector) if selector.selects(proxy, inbound) => {
            let ports = resource.ports.iter().filter(|port| leads_to(port, inbound));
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
        let limit = self.guaranteed_ports(&instance.dataplane) + MAX_EXTRA_PORTS - self.extra_ports;
        self.with_inbound((id, instance), |proxy, inbound| {
            self.catalog.selecting(proxy, inbound, limit)
        })
    }

    fn guaranteed_ports(&self, dataplane: &Key) -> usize {
        let stored = self.labels.get(dataplane);
        let is_pod = stored.is_some_and(|stored| stored.labels.contains_key(labels::POD_UID));
        if is_pod {
            return GUARANTEED_PORTS_OF_POD;
        }

        let inbounds =
            self.dataplanes.get(dataplane).map_or(0, |spec| spec.networking.inbound.len());
        (GUARANTEED_PORTS_OF_VM / inbounds.max(1))
            .clamp(MIN_GUARANTEED_PORTS, GUARANTEED_PORTS_OF_POD)
    }

    /// Adds an instance to a port of a MeshService.
    pub(super) fn join_port(
        &mut self,
        port: &Arc<str>,
        id: &InstanceId,
        instance: &Instance,
    ) -> Result<(), TooManyPorts> {
        higuma_meter::checkpoint();
        let guaranteed = self.guaranteed_ports(&instance.dataplane);
        let entry = self.ports_by_instance.entry(id.clone());
        let JoinedPorts { ports, guaranteed } =
            entry.or_insert_with(|| JoinedPorts { ports: Vec::new(), guaranteed });
        if ports.len() >= *guaranteed {
            if self.extra_ports == MAX_EXTRA_PORTS {
                return Err(TooManyPorts);
            }
            self.extra_ports += 1;
        }

        ports.push(port.clone());
        self.update_members(port, |members| members.insert(id.clone(), instance.clone()));
        Ok(())
    }

    /// Forgets and returns the ports that an instance has joined.
    pub(super) fn take_ports(&mut self, id: &InstanceId) -> Vec<Arc<str>> {
        let Some(joined) = self.ports_by_instance.remove(id) else { return Vec::new() };
        self.extra_ports -= joined.ports.len().saturating_sub(joined.guaranteed);
        joined.ports
    }

    /// Removes all members of a port.
    pub(super) fn clear_port(&mut self, port: &Arc<str>) {
        let Some(members) = self.members.remove(port) else { return };
        for id in members.instances.keys() {
            if let Some(JoinedPorts { ports, guaranteed }) = self.ports_by_instance.get_mut(id)
                && let Some(index) = ports.iter().position(|joined| joined == port)
            {
                ports.swap_remove(index);
                self.extra_ports -= usize::from(ports.len() >= *guaranteed);
            }
        }
    }

    /// Adds the existing instances to the ports of a MeshService of this zone.
    pub(super) fn select_instances(
        &mut self,
        resource: &ServiceResource,
    ) -> Result<(), TooManyPorts> {
        let Backing::Local(selector) = &resource.backing else { return Ok(()) };

        let mut result = Ok(());
        for key in &self.candidates(selector) {
            for Selected { id, instance, ports } in self.selected_instances(resource, key) {
                let joined = ports.iter().try_for_each(|port| self.join_port(port, &id, &instance));
                result = result.and(joined);
            }
        }
        result
    }

    /// Returns the Dataplanes that a selector may match. A namespace can select only its own, so the cost of its
    /// MeshServices does not grow with the rest of the mesh.
    fn candidates(&self, selector: &DataplaneSelector) -> Vec<Key> {
        let tags = selector.dataplane_tags.as_ref();
        let match_labels = selector.dataplane_labels.as_ref().map(|labels| &labels.match_labels);
        let Some(required) = tags.or(match_labels) else {
            let name = selector.dataplane_ref.as_ref().map(|dataplane| dataplane.name.as_str());
            let named = self.labels.values().filter(|stored| Some(stored.name_at_owner()) == name);
            return named.map(|stored| stored.key.clone()).collect();
        };

        if let Some(namespace) = required.get(labels::NAMESPACE) {
            return self.dataplanes_in(namespace).cloned().collect();
        }
        match tags.and_then(|tags| tags.get(SERVICE_TAG)) {
            Some(service) => self.dataplanes_for(service).cloned().collect(),
            None => self.dataplanes.keys().cloned().collect(),
        }
    }

    /// Returns the instances of one Dataplane that the ports of a MeshService lead to.
    fn selected_instances<'a>(
        &self,
        resource: &'a ServiceResource,
        key: &Key,
    ) -> Vec<Selected<'a>> {
        let Some(dataplane) = self.dataplanes.get(key) else { return Vec::new() };
        let proxy = self.proxy("", key, dataplane);

        let mut selected = Vec::new();
        for (index, (own, stored)) in
            proxy.inbounds.iter().zip(&dataplane.networking.inbound).enumerate()
        {
            // This rules out most inbounds without a lookup of their instances.
            if !resource.ports.iter().any(|port| leads_to(port, own)) {
                continue;
            }

            let id = (key.clone(), index);
            let members = self.members.get(stored.service());
            let Some(instance) = members.and_then(|members| members.instances.get(&id)) else {
                continue;
            };
            let ports = targeting(resource, &proxy, &Inbound { tags: &instance.tags, ..*own });
            if !ports.is_empty() {
                selected.push(Selected { id, instance: Instance::clone(instance), ports });
            }
        }
        selected
    }

    /// Recomputes the members of those `services` that have no Dataplanes of their own.
    pub(super) fn derive_members(&mut self, services: &BTreeSet<Arc<str>>) {
        let catalog = self.catalog.clone();
        let mut ports: Vec<_> = services.iter().filter_map(|id| catalog.ports.get(id)).collect();
        ports.sort_by_key(|(port, _)| port.meta.kind);
        // The ports of another zone's MeshService all have the same members.
        let mut by_resource = BTreeMap::<&str, Members>::new();

        for (port, resource) in ports {
            higuma_meter::poll();
            let members = match &resource.backing {
                Backing::Local(_) | Backing::External(_) => continue,
                Backing::Remote { tags, identities } => {
                    let derive = || self.remote_members(&resource.meta, identities, tags);
                    by_resource.entry(&resource.meta.stored_name).or_insert_with(derive).clone()
                }
                Backing::MultiZone(labels) => self.multi_zone_members(labels, port.spec.port),
            };
            self.update_members(&port.id, |previous| *previous = members);
        }
    }

    fn remote_members(&self, service: &ServiceMeta, identities: &[String], tags: &Tags) -> Members {
        let all = identities.iter().filter_map(|tag| self.members.get(tag.as_str()));
        let remotes = all.flat_map(|members| members.remotes.values());
        let own = remotes.filter(|remote| Some(&remote.zone) == service.zone.as_ref());
        Members { remotes: select_remotes(own, tags), ..Members::default() }
    }

    fn multi_zone_members(&self, labels: &Tags, port: u16) -> Members {
        let mut members = Members::default();
        let mut remotes_by_zone = BTreeMap::<&str, Vec<_>>::new();

        let ports = self.catalog.parts(labels).flat_map(|part| &part.ports);
        let ports = ports.filter(|part| part.spec.port == port);
        let parts = Vec::from_iter(ports.filter_map(|part| self.members.get(&part.id)));

        // The instances of the largest part are shared, and the others are copied.
        let mut by_size = parts.clone();
        by_size.sort_by_key(|part| part.instances.len());
        if let Some(largest) = by_size.pop() {
            members = Members { remotes: OrdMap::new(), ..largest.clone() };
        }
        if !by_size.is_empty() {
            let ports: usize =
                self.catalog.find(Term::MultiZone).map(|resource| resource.ports.len()).sum();
            let limit = MIN_COPIED_INSTANCES.max(COPIED_INSTANCES_PER_MESH / ports);
            for (id, instance) in
                by_size.into_iter().rev().flat_map(|part| &part.instances).take(limit)
            {
                members.insert(id.clone(), Instance::clone(instance));
            }
        }

        for part in parts {
            for remote in part.remotes.values() {
                remotes_by_zone.entry(&remote.zone).or_default().push(remote);
            }
        }

        for remotes in remotes_by_zone.into_values() {
            members.remotes.extend(select_remotes(remotes.into_iter(), &Tags::new()));
        }
        members
    }
}

/// Returns the instances that have `tags` behind the ingresses of one zone.
///
/// That zone decides both how many ports it has and how many tag sets each selects, so the second
/// factor is bounded here. The instances behind an ingress with too many sets count as one set.
fn select_remotes<'a>(
    remotes: impl Iterator<Item = &'a Arc<RemoteEndpoints>>,
    tags: &Tags,
) -> OrdMap<Key, Arc<RemoteEndpoints>> {
    let remotes = Vec::from_iter(remotes.take(MAX_REMOTES));
    let allowance = MAX_REMOTE_SETS.div_ceil(remotes.len().max(1));

    let mut selected = OrdMap::<Key, Arc<RemoteEndpoints>>::new();
    let is_large = remotes.len() > MAX_REMOTE_SETS;
    let mut identities = BTreeSet::new();
    for remote in remotes {
        let Some(part) = select_sets(remote, tags, allowance) else { continue };
        let sets = part.sets.iter().map(|(set, _)| set.clone());
        let new_identities =
            Vec::from_iter(sets.filter(|set| identities.insert(set.get(SERVICE_TAG).cloned())));
        let Some(known) = selected.get_mut(&remote.ingress) else {
            selected.insert(remote.ingress.clone(), part);
            continue;
        };

        let known = Arc::make_mut(known);
        known.other_identities.extend(new_identities.iter().cloned());
        if !is_large {
            merge(known, &part);
            continue;
        }

        // Clients need every ingress and every identity, but not every pair of them.
        known.callers = any_caller();
        known.sets.extend(new_identities.into_iter().map(|set| (set, 0)));
        let instances = part.sets.iter().fold(0, |sum, (_, count)| count.saturating_add(sum));
        if let Some((_, count)) = known.sets.first_mut() {
            *count = count.saturating_add(instances);
        }
    }
    selected
}

/// Returns the part of `remote` that has `tags`, if any, without reading more than `allowance` sets.
fn select_sets(
    remote: &Arc<RemoteEndpoints>,
    tags: &Tags,
    allowance: usize,
) -> Option<Arc<RemoteEndpoints>> {
    if remote.sets.len() > allowance {
        // The permissions of the other sets are unknown now, so any client may be allowed.
        let mut sets = vec![remote.summary.clone()];
        sets.extend(remote.other_identities.iter().map(|set| (set.clone(), 0)));
        return Some(Arc::new(remote.with_sets(sets, any_caller())));
    }

    let sets = remote.sets.iter().filter(|(set, _)| includes(set, tags));
    let sets = Vec::from_iter(sets.cloned());
    match sets.len() {
        0 => None,
        count if count == remote.sets.len() => Some(remote.clone()),
        _ => Some(Arc::new(remote.with_sets(sets, remote.callers.clone()))),
    }
}

/// Adds further instances behind the same ingress.
fn merge(known: &mut RemoteEndpoints, part: &RemoteEndpoints) {
    for set in &part.sets {
        if !known.sets.iter().any(|(tags, _)| Arc::ptr_eq(tags, &set.0)) {
            known.sets.push(set.clone());
        }
    }
    if !part.callers.is_subset(&known.callers) {
        known.callers = bounded_callers(&*known.callers | &*part.callers);
    }
}
