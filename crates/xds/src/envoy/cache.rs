//! Cache of encoded resources that proxies share.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use higuma_model::spec::Protocol;
use higuma_policy::TrafficPlan;

use super::cluster::ClusterTimeouts;
use super::http::NameAndWeight;
use crate::config::Encoded;
use crate::plan::Address;
use crate::world::MeshSettings;

/// The inputs of a resource. Equal keys share one resource, so it must not contain anything that
/// equality ignores, such as the policy that set a value.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum CacheKey {
    Cluster(Box<SubsetCluster>),
    Listener(Address, InternedOutbound),
    Route(InternedOutbound),
    Filter(InternedOutbound),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct SubsetCluster {
    pub(super) name: Arc<str>,
    pub(super) service: Arc<str>,
    pub(super) settings: MeshSettings,
    pub(super) sni: Option<String>,
    pub(super) timeouts: ClusterTimeouts,
}

/// The inputs of an outbound's listener and route, except the bind address.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Outbound {
    pub(super) service: Arc<str>,
    pub(super) default_cluster: Arc<str>,
    pub(super) protocol: Option<Protocol>,
    pub(super) traffic: TrafficPlan,
    pub(super) clusters: Arc<[NameAndWeight]>,
    pub(super) ecds: bool,
}

/// An outbound interned by `ResourceCache`, compared and hashed by pointer.
#[derive(Debug, Clone)]
pub(super) struct InternedOutbound(Arc<Outbound>);

impl Deref for InternedOutbound {
    type Target = Outbound;

    fn deref(&self) -> &Outbound {
        &self.0
    }
}

impl PartialEq for InternedOutbound {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for InternedOutbound {}

impl Hash for InternedOutbound {
    fn hash<H: Hasher>(&self, state: &mut H) {
        Arc::as_ptr(&self.0).hash(state);
    }
}

/// Weak references to the resources in use, keyed by their inputs.
#[derive(Default)]
pub(crate) struct ResourceCache(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    resources: HashMap<CacheKey, (Arc<str>, Weak<Encoded>)>,
    /// The interned outbounds that the keys refer to.
    outbounds: HashSet<Arc<Outbound>>,
    live_at_last_sweep: usize,
}

/// Unused entries are swept once the cache has doubled and grown by at least this many.
const MIN_SWEEP_GROWTH: usize = 1024;

impl ResourceCache {
    pub(super) fn intern(&self, outbound: Outbound) -> InternedOutbound {
        let mut inner = self.lock();
        if let Some(found) = inner.outbounds.get(&outbound) {
            return InternedOutbound(found.clone());
        }
        let new = Arc::new(outbound);
        inner.outbounds.insert(new.clone());
        InternedOutbound(new)
    }

    /// Returns the name and resource for `key`, building it on a cache miss.
    pub(super) fn get_or_insert_with(
        &self,
        key: CacheKey,
        build: impl FnOnce() -> (Arc<str>, Arc<Encoded>),
    ) -> (Arc<str>, Arc<Encoded>) {
        let find = |inner: &Inner| {
            let (name, resource) = inner.resources.get(&key)?;
            Some((name.clone(), resource.upgrade()?))
        };
        if let Some(found) = find(&self.lock()) {
            return found;
        }
        let entry = build();
        let mut inner = self.lock();
        // Another thread may have inserted it while the lock was released.
        if let Some(found) = find(&inner) {
            return found;
        }
        if inner.resources.len()
            >= inner.live_at_last_sweep + inner.live_at_last_sweep.max(MIN_SWEEP_GROWTH)
        {
            inner.resources.retain(|_, (_, resource)| resource.strong_count() > 0);
            inner.live_at_last_sweep = inner.resources.len();
            inner.outbounds.retain(|outbound| Arc::strong_count(outbound) > 1);
        }
        inner.resources.insert(key, (entry.0.clone(), Arc::downgrade(&entry.1)));
        entry
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for ResourceCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ResourceCache(..)")
    }
}

#[cfg(test)]
mod tests {
    use envoy_types::pb::envoy::config::cluster::v3::Cluster;

    use super::*;
    use crate::config::References;

    #[test]
    fn evicts_unused_resources() {
        let cache = ResourceCache::default();
        let get = |i: usize| {
            let name = Arc::<str>::from(i.to_string());
            let route = cache.intern(Outbound {
                service: name.clone(),
                default_cluster: name.clone(),
                protocol: None,
                traffic: TrafficPlan::outbound(true),
                clusters: Arc::new([]),
                ecds: true,
            });
            let build = || (name, Encoded::new(Cluster::default(), References::default()));
            cache.get_or_insert_with(CacheKey::Route(route), build).1
        };
        let retained: Vec<_> = (0..MIN_SWEEP_GROWTH).map(get).collect();
        for i in MIN_SWEEP_GROWTH..10 * MIN_SWEEP_GROWTH {
            drop(get(i));
        }
        assert!(cache.lock().resources.len() <= 2 * MIN_SWEEP_GROWTH);
        assert!(cache.lock().outbounds.len() <= 2 * MIN_SWEEP_GROWTH);
        assert!(retained.iter().enumerate().all(|(i, resource)| Arc::ptr_eq(resource, &get(i))));
    }
}
