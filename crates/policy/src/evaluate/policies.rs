//! The policies of a mesh, indexed by the traffic that they configure.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use super::select::{Builder, Selection, Selector};
use super::targets::TargetIndex;
use crate::policy::Policy;
use crate::services::ServiceMeta;
use crate::target::Proxy;

/// Policies by the name of a service or route that they refer to.
pub(super) type ByName = OrdMap<Arc<str>, Vec<Arc<Policy>>>;

/// The policies of a mesh, by a caller-defined key. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Policies<K: Ord + Clone> {
    all: OrdMap<K, Arc<Policy>>,
    inbound: TargetIndex,
    /// The permissions of MeshExternalServices.
    external: OrdMap<K, Arc<Policy>>,
    whole: OrdMap<K, Arc<Policy>>,
    /// The policies for which clients must send their tags.
    by_tags: OrdSet<K>,
    /// Outbound policies that may apply to any service.
    any_service: OrdMap<K, Arc<Policy>>,
    by_service: ByName,
    by_route: ByName,
}

impl<K: Ord + Clone> Default for Policies<K> {
    fn default() -> Self {
        Self {
            all: OrdMap::new(),
            inbound: TargetIndex::default(),
            external: OrdMap::new(),
            whole: OrdMap::new(),
            by_tags: OrdSet::new(),
            any_service: OrdMap::new(),
            by_service: ByName::new(),
            by_route: ByName::new(),
        }
    }
}

impl<K: Ord + Clone> Policies<K> {
    pub fn get(&self, key: &K) -> Option<&Arc<Policy>> {
        self.all.get(key)
    }

    pub fn insert(&mut self, key: K, policy: Arc<Policy>) {
        self.remove(&key);
        if policy.has_inbound() && policy.selects_external() {
            self.external.insert(key.clone(), policy.clone());
        } else if policy.has_inbound() {
            self.inbound.insert(&policy);
        }
        if !policy.whole.is_empty() {
            self.whole.insert(key.clone(), policy.clone());
        }
        self.by_tags.extend(policy.needs_tags_header().then(|| key.clone()));
        match self.index_of(&policy) {
            Some((index, names)) => {
                for name in names {
                    let policies = index.entry(name.into()).or_default();
                    if policies.last().is_none_or(|last| !Arc::ptr_eq(last, &policy)) {
                        policies.push(policy.clone());
                    }
                }
            }
            None => drop(self.any_service.insert(key.clone(), policy.clone())),
        }
        self.all.insert(key, policy);
    }

    pub fn remove(&mut self, key: &K) -> Option<Arc<Policy>> {
        let policy = self.all.remove(key)?;
        if policy.has_inbound() {
            self.inbound.remove(&policy);
        }
        self.external.remove(key);
        self.whole.remove(key);
        self.by_tags.remove(key);
        self.any_service.remove(key);
        if let Some((index, names)) = self.index_of(&policy) {
            for name in names {
                let Some(policies) = index.get_mut(name) else { continue };
                policies.retain(|other| !Arc::ptr_eq(other, &policy));
                if policies.is_empty() {
                    index.remove(name);
                }
            }
        }
        Some(policy)
    }

    /// Returns the index for a policy's outbound items and its names there, if it belongs in one.
    fn index_of<'a>(&mut self, policy: &'a Policy) -> Option<(&mut ByName, Vec<&'a str>)> {
        if policy.to.is_empty() {
            return Some((&mut self.by_service, Vec::new()));
        }
        match (policy.route_names(), policy.destination_names()) {
            (Some(names), _) => Some((&mut self.by_route, names)),
            (None, names) => Some((&mut self.by_service, names?)),
        }
    }

    /// Returns true only if `other` is an unmodified clone.
    pub fn is_same(&self, other: &Self) -> bool {
        self.all.ptr_eq(&other.all)
    }

    /// Returns whether any policy [needs](Policy::needs_tags_header) the clients' tags.
    pub fn needs_tags_header(&self) -> bool {
        !self.by_tags.is_empty()
    }

    /// Selects the policies that configure a proxy as a whole.
    pub fn for_proxy(&self, proxy: &Proxy<'_>) -> Selection {
        let mut selection = Builder::default();
        for policy in self.whole.values().filter(|policy| policy.selects(proxy)) {
            match policy.is_legacy() {
                true => selection.add_legacy(policy, policy.source_rank(proxy)),
                false => selection.add(policy),
            }
        }
        selection.build()
    }

    /// Selects the permissions of a MeshExternalService in `zone`. Returns `None` if there are none.
    pub fn for_external(&self, service: &ServiceMeta, zone: &str) -> Option<Selection> {
        let mut selection = Builder::default();
        for policy in self.external.values() {
            if policy.reaches_zone(zone) && policy.top.selects_resource(service.named(), None) {
                selection.add(policy);
            }
        }
        Some(selection.build()).filter(|selection| !selection.0.is_empty())
    }

    pub fn values(&self) -> impl Iterator<Item = &Arc<Policy>> {
        self.all.values()
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns the selector for a proxy's inbounds and outbounds.
    pub fn selector<'a>(&'a self, proxy: &'a Proxy<'a>) -> Selector<'a> {
        Selector { inbound: self.inbound_selector(proxy).inbound, ..self.outbound_selector(proxy) }
    }

    /// Like [`selector`](Self::selector), but cheaper, and only for inbounds.
    pub fn inbound_selector<'a>(&'a self, proxy: &'a Proxy<'a>) -> Selector<'a> {
        Selector {
            proxy,
            inbound: self.inbound.selecting(proxy),
            any_service: Vec::new(),
            by_service: &self.by_service,
            by_route: &self.by_route,
        }
    }

    /// Like [`selector`](Self::selector), but cheaper, and only for outbounds.
    pub fn outbound_selector<'a>(&'a self, proxy: &'a Proxy<'a>) -> Selector<'a> {
        Selector {
            proxy,
            inbound: Vec::new(),
            any_service: self.any_service.values().filter(|policy| policy.selects(proxy)).collect(),
            by_service: &self.by_service,
            by_route: &self.by_route,
        }
    }
}
