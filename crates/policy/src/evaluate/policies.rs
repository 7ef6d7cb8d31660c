//! The policies of a mesh, indexed by the traffic that they configure.

use std::sync::Arc;

use imbl::OrdMap;

use super::select::Selector;
use crate::policy::Policy;
use crate::target::Proxy;

/// Policies by the name of a service or route that they refer to.
pub(super) type ByName = OrdMap<Arc<str>, Vec<Arc<Policy>>>;

/// The policies of a mesh, by a caller-defined key. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Policies<K: Ord + Clone> {
    all: OrdMap<K, Arc<Policy>>,
    inbound: OrdMap<K, Arc<Policy>>,
    /// Outbound policies that may apply to any service.
    any_service: OrdMap<K, Arc<Policy>>,
    by_service: ByName,
    by_route: ByName,
}

impl<K: Ord + Clone> Default for Policies<K> {
    fn default() -> Self {
        let (all, inbound, any_service, by_service, by_route) = Default::default();
        Self { all, inbound, any_service, by_service, by_route }
    }
}

impl<K: Ord + Clone> Policies<K> {
    pub fn get(&self, key: &K) -> Option<&Arc<Policy>> {
        self.all.get(key)
    }

    pub fn insert(&mut self, key: K, policy: Arc<Policy>) {
        self.remove(&key);
        if policy.has_inbound() {
            self.inbound.insert(key.clone(), policy.clone());
        }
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
        self.inbound.remove(key);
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

    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns the selector for a proxy's inbounds and outbounds.
    pub fn selector<'a>(&'a self, proxy: &'a Proxy<'a>) -> Selector<'a> {
        let selected = |policies: &'a OrdMap<K, Arc<Policy>>| {
            policies.values().filter(|policy| policy.selects(proxy)).collect()
        };
        Selector { inbound: selected(&self.inbound), ..self.outbound_selector(proxy) }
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
