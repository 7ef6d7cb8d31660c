//! Sharing of plans between proxies, so that equal ones are computed and encoded once.

use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash, Hasher};
use std::ops::Deref;
use std::sync::{Arc, OnceLock, PoisonError, RwLock, Weak};

use crate::config::NamedResource;

/// Unused entries are swept once a set has doubled and grown by at least this many.
const MIN_SWEEP_GROWTH: usize = 1024;

/// Values that stay in the set for as long as something else refers to them.
pub(crate) struct WeakSet<T>(RwLock<Buckets<T>>);

struct Buckets<T> {
    by_hash: HashMap<u64, Vec<Weak<T>>>,
    live_at_last_sweep: usize,
}

impl<T> Buckets<T> {
    fn live(&self, hash: u64) -> impl Iterator<Item = Arc<T>> {
        self.by_hash.get(&hash).into_iter().flatten().filter_map(Weak::upgrade)
    }
}

fn hash(key: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key)
}

impl<T> WeakSet<T> {
    /// Returns the value for `key` that satisfies `is_match`.
    pub(crate) fn get(&self, key: impl Hash, is_match: impl Fn(&T) -> bool) -> Option<Arc<T>> {
        self.find(hash(key), is_match)
    }

    fn find(&self, hash: u64, is_match: impl Fn(&T) -> bool) -> Option<Arc<T>> {
        let buckets = self.0.read().unwrap_or_else(PoisonError::into_inner);
        buckets.live(hash).find(|value| is_match(value))
    }

    /// Returns the value for `key` that satisfies `is_match`, or else builds and adds one.
    pub(crate) fn get_or_insert_with(
        &self,
        key: impl Hash,
        is_match: impl Fn(&T) -> bool,
        build: impl FnOnce() -> T,
    ) -> Arc<T> {
        higuma_meter::checkpoint();
        let hash = hash(key);
        if let Some(found) = self.find(hash, &is_match) {
            return found;
        }
        let value = Arc::new(build());
        let mut buckets = self.0.write().unwrap_or_else(PoisonError::into_inner);
        // Another thread may have added it while the lock was released.
        if let Some(found) = buckets.live(hash).find(|value| is_match(value)) {
            return found;
        }
        let live = buckets.live_at_last_sweep;
        if buckets.by_hash.len() >= live + live.max(MIN_SWEEP_GROWTH) {
            buckets.by_hash.retain(|_, bucket| bucket.iter().any(|value| value.strong_count() > 0));
            buckets.live_at_last_sweep = buckets.by_hash.len();
        }
        let bucket = buckets.by_hash.entry(hash).or_default();
        bucket.retain(|value| value.strong_count() > 0);
        bucket.reserve_exact(1);
        bucket.push(Arc::downgrade(&value));
        value
    }
}

impl<T: Eq + Hash + Clone> WeakSet<Slot<T>> {
    /// Returns the shared instance of `plan`.
    pub(crate) fn intern(&self, plan: &T) -> Shared<T> {
        Shared(self.get_or_insert_with(plan, |slot| slot.plan == *plan, || Slot::new(plan.clone())))
    }
}

impl<T> Default for WeakSet<T> {
    fn default() -> Self {
        Self(RwLock::new(Buckets { by_hash: HashMap::new(), live_at_last_sweep: 0 }))
    }
}

impl<T> fmt::Debug for WeakSet<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WeakSet(..)")
    }
}

/// The plan of one xDS resource and, once encoded, the resource.
#[derive(Debug)]
pub(crate) struct Slot<T> {
    plan: T,
    encoded: OnceLock<NamedResource>,
}

impl<T> Slot<T> {
    fn new(plan: T) -> Self {
        higuma_meter::checkpoint();
        Self { plan, encoded: OnceLock::new() }
    }
}

/// A reference to a plan, compared and hashed by identity.
#[derive(Debug)]
pub(crate) struct Shared<T>(Arc<Slot<T>>);

impl<T> Shared<T> {
    /// Wraps a plan that no other proxy has.
    pub(crate) fn new(plan: T) -> Self {
        Self(Arc::new(Slot::new(plan)))
    }

    /// Returns the resource, which `encode` builds from nothing but the plan.
    pub(crate) fn encoded(&self, encode: fn(&T) -> NamedResource) -> NamedResource {
        self.0.encoded.get_or_init(|| encode(&self.0.plan)).clone()
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.plan
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> PartialEq for Shared<T> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl<T> Eq for Shared<T> {}

impl<T> Hash for Shared<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        Arc::as_ptr(&self.0).hash(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_unused_values() {
        let set = WeakSet::default();
        let retained: Vec<_> = (0..MIN_SWEEP_GROWTH).map(|i| set.intern(&i)).collect();
        for i in MIN_SWEEP_GROWTH..10 * MIN_SWEEP_GROWTH {
            drop(set.intern(&i));
        }
        assert!(set.0.read().unwrap().by_hash.len() <= 2 * MIN_SWEEP_GROWTH);
        assert!(retained.iter().enumerate().all(|(i, value)| *value == set.intern(&i)));
    }
}
