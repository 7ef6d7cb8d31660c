//! Read tracking for the planner, so that a proxy is replanned exactly when its inputs change.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_model::{
    Check, ClusterVersion, Key, Ledger, Operation, Owner, Principal, QuotaExceeded, Quotas,
    Resource, Snapshot,
};

/// The planner's only access to the store.
pub(crate) struct Input<'a> {
    state: &'a Snapshot,
    reads: RefCell<BTreeSet<Key>>,
    /// The totals of `state` and of the planned writes.
    ledger: RefCell<Ledger>,
}

impl<'a> Input<'a> {
    pub(super) fn new(state: &'a Snapshot) -> Self {
        Self { state, reads: RefCell::default(), ledger: RefCell::new(state.ledger().clone()) }
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&'a Arc<Resource>> {
        self.reads.borrow_mut().insert(key.clone());
        self.state.get(key)
    }

    /// Returns a snapshot of only these resources.
    pub(super) fn subset(&self, keys: &[&Key]) -> Snapshot {
        let mut subset = Snapshot::new(self.state.cluster());
        keys.iter().filter_map(|key| self.get(key)).for_each(|found| subset.put(found.clone()));
        subset
    }

    /// Charges the puts among `operations`, in addition to those that were charged before. Every write
    /// changes the totals, so this read is not recorded: retry a failure on a timer.
    pub(crate) fn charge(
        &self,
        quotas: &Quotas,
        owner: &Owner,
        operations: &[Operation],
    ) -> Result<(), QuotaExceeded> {
        let mut ledger = self.ledger.borrow_mut();
        for operation in operations {
            let Operation::Put(draft) = operation else { continue };
            let stored = self.state.get(&draft.key).map(AsRef::as_ref);
            ledger.charge(quotas, Principal::Proxy, stored, &draft.to_resource(owner.clone()))?;
        }
        Ok(())
    }

    pub(crate) fn cluster_version(&self) -> ClusterVersion {
        self.state.cluster_version()
    }

    /// Returns a check that fails if there was an election since this state.
    pub(crate) fn same_epoch(&self) -> Option<Check> {
        self.state.epochs().next_back().map(|epoch| Check::Epoch(epoch.nonce))
    }

    /// Returns the keys read since the last call, including absent ones.
    pub(super) fn take_reads(&self) -> BTreeSet<Key> {
        self.reads.take()
    }
}

/// The keys that each proxy's last plan read, indexed both ways.
#[derive(Debug, Default)]
pub(super) struct Dependencies {
    reads: BTreeMap<Key, Vec<Key>>,
    /// Resource and proxy. `None` only serves as the start of a range.
    readers: BTreeSet<(Key, Option<Key>)>,
}

impl Dependencies {
    pub(super) fn insert(&mut self, proxy: &Key, reads: BTreeSet<Key>) {
        self.remove(proxy);
        self.readers.extend(reads.iter().map(|read| (read.clone(), Some(proxy.clone()))));
        self.reads.insert(proxy.clone(), reads.into_iter().collect());
    }

    pub(super) fn remove(&mut self, proxy: &Key) {
        for read in self.reads.remove(proxy).unwrap_or_default() {
            self.readers.remove(&(read, Some(proxy.clone())));
        }
    }

    /// Returns the proxies whose plans read a resource.
    pub(super) fn readers(&self, key: &Key) -> impl Iterator<Item = Key> {
        let from = self.readers.range((key.clone(), None)..);
        from.take_while(move |(read, _)| read == key).filter_map(|(_, proxy)| proxy.clone())
    }
}
