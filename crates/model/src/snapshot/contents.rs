//! All that a snapshot consists of: what a file of it must hold, and how it comes back from one.

use std::sync::Arc;

use imbl::{OrdMap, Vector};

use super::{
    ClusterId, Encryption, Epoch, Keyed, Requests, Resources, Snapshot, Tombstone, Tombstones,
    Upstream, Zones,
};
use crate::resource::{Resource, Timestamp};
use crate::transaction::{Outcome, RequestId};
use crate::{ClusterVersion, Key};

/// A snapshot in parts. What is derived (the indexes by version, sizes) is not among them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contents {
    pub cluster: ClusterId,
    pub cluster_version: ClusterVersion,
    pub version: u64,
    pub resources: Vec<Arc<Resource>>,
    pub tombstones: Vec<(Key, Tombstone)>,
    pub horizon: u64,
    pub epochs: Vec<Epoch>,
    /// Oldest first; see [`Snapshot::predecessors`].
    pub predecessors: Vec<Upstream>,
    pub upstream: Option<Upstream>,
    /// By zone.
    pub cursors: Vec<(Arc<str>, Upstream)>,
    /// By zone; see [`Snapshot::replaced`].
    pub replaced: Vec<(Arc<str>, Vec<ClusterId>)>,
    pub results: Vec<(RequestId, Outcome)>,
    /// By the digest of the caller's key.
    pub keyed: Vec<(u128, Keyed)>,
    pub results_horizon: Timestamp,
    pub encryption: Option<Encryption>,
}

impl Contents {
    /// Of a store without any write.
    pub fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            cluster_version: ClusterVersion::FIRST,
            version: 0,
            resources: Vec::new(),
            tombstones: Vec::new(),
            horizon: 0,
            epochs: Vec::new(),
            predecessors: Vec::new(),
            upstream: None,
            cursors: Vec::new(),
            replaced: Vec::new(),
            results: Vec::new(),
            keyed: Vec::new(),
            results_horizon: Timestamp(i64::MIN),
            encryption: None,
        }
    }

    /// Of a snapshot: made into one again it is the same.
    pub fn of(snapshot: &Snapshot) -> Self {
        Self {
            cluster: snapshot.cluster,
            cluster_version: snapshot.cluster_version,
            version: snapshot.version,
            resources: snapshot.iter().cloned().collect(),
            tombstones: snapshot
                .tombstones()
                .map(|(key, gone)| (key.clone(), gone.clone()))
                .collect(),
            horizon: snapshot.horizon(),
            epochs: snapshot.epochs().copied().collect(),
            predecessors: snapshot.predecessors().copied().collect(),
            upstream: snapshot.upstream,
            cursors: snapshot.cursors().map(|(zone, at)| (zone.clone(), *at)).collect(),
            replaced: snapshot
                .replaced()
                .map(|(zone, stores)| (zone.clone(), stores.iter().copied().collect()))
                .collect(),
            results: snapshot.results().map(|(id, outcome)| (*id, outcome.clone())).collect(),
            keyed: snapshot.keyed_requests().map(|(key, first)| (*key, first.clone())).collect(),
            results_horizon: snapshot.results_horizon(),
            encryption: snapshot.encryption,
        }
    }
}

impl Snapshot {
    /// All tombstones, by key.
    pub fn tombstones(&self) -> impl ExactSizeIterator<Item = (&Key, &Tombstone)> {
        self.tombstones.by_key().iter()
    }
}

impl From<Contents> for Snapshot {
    fn from(contents: Contents) -> Self {
        // Named one by one: a part that is added must not be forgotten here.
        let Contents {
            cluster,
            cluster_version,
            version,
            resources,
            tombstones,
            horizon,
            epochs,
            predecessors,
            upstream,
            cursors,
            replaced,
            results,
            keyed,
            results_horizon,
            encryption,
        } = contents;
        let mut all = Resources::default();
        resources.into_iter().for_each(|resource| all.put(cluster, resource));
        let replaced = replaced.into_iter().map(|(zone, all)| (zone, Vector::from_iter(all)));
        Self {
            cluster,
            cluster_version,
            version,
            resources: all,
            tombstones: Tombstones::new(horizon, tombstones),
            requests: Requests::new(results_horizon, results, keyed),
            epochs: Vector::from_iter(epochs),
            predecessors: Vector::from_iter(predecessors),
            upstream,
            zones: Zones { cursors: OrdMap::from_iter(cursors), replaced: replaced.collect() },
            encryption,
        }
    }
}
