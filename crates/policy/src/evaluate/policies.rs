//! The policies of a mesh, indexed by the traffic that they configure.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use super::destinations::{DestinationIndex, ProducerIndex};
use super::select::{Builder, Selection, Selector};
use super::targets::TargetIndex;
use crate::policy::Policy;
use crate::role::PolicyRole;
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
    /// The outbound policies that are not those of producers.
    outbound: Arc<DestinationIndex>,
    producers: ProducerIndex,
}

impl<K: Ord + Clone> Default for Policies<K> {
    fn default() -> Self {
        Self {
            all: OrdMap::new(),
            inbound: TargetIndex::default(),
            external: OrdMap::new(),
            whole: OrdMap::new(),
            by_tags: OrdSet::new(),
            outbound: Arc::default(),
            producers: ProducerIndex::default(),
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
        match policy.role {
            _ if policy.to.is_empty() => {}
            PolicyRole::Producer => self.producers.insert(&policy),
            _ => Arc::make_mut(&mut self.outbound).insert(&policy),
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
        match policy.role {
            _ if policy.to.is_empty() => {}
            PolicyRole::Producer => self.producers.remove(&policy),
            _ => Arc::make_mut(&mut self.outbound).remove(&policy),
        }
        Some(policy)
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

    /// Returns the MeshTLS policies that do more than accept plaintext.
    pub fn requiring_mtls(&self) -> impl Iterator<Item = &Arc<Policy>> {
        let permissive = serde_json::json!({"mode": "Permissive"});
        self.whole.values().filter(move |policy| {
            policy.kind.name == "MeshTLS" && policy.whole.iter().any(|item| item.conf != permissive)
        })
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
            outbound: &self.outbound,
            producers: &self.producers,
        }
    }

    /// Like [`selector`](Self::selector), but cheaper, and only for outbounds.
    pub fn outbound_selector<'a>(&'a self, proxy: &'a Proxy<'a>) -> Selector<'a> {
        Selector {
            proxy,
            inbound: Vec::new(),
            any_service: self
                .outbound
                .any_service
                .iter()
                .filter(|policy| policy.selects(proxy))
                .collect(),
            outbound: &self.outbound,
            producers: &self.producers,
        }
    }
}
