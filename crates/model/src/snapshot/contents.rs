//! Conversion between a snapshot and its persistent parts.

use std::sync::Arc;

use imbl::{OrdMap, Vector};

use super::{
    ClusterId, Encryption, Epoch, KeyedRequest, Requests, Resources, Snapshot, Tombstone,
    Tombstones, Upstream, Zones, staged,
};
use crate::resource::{Resource, Timestamp};
use crate::transaction::{Outcome, RequestId, SyncBatch};
use crate::{ClusterVersion, Key};

/// The persistent parts of a snapshot, without derived data such as version indexes and sizes.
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
    /// The sync position of each zone.
    pub cursors: Vec<(Arc<str>, Upstream)>,
    /// The replaced stores of each zone; see [`Snapshot::replaced`].
    pub replaced: Vec<(Arc<str>, Vec<ClusterId>)>,
    /// See [`Snapshot::staged_batches`].
    pub staged: Vec<SyncBatch>,
    pub results: Vec<(RequestId, Outcome)>,
    /// Applied requests by the digest of their idempotency key.
    pub keyed: Vec<(u128, KeyedRequest)>,
    pub results_horizon: Timestamp,
    pub encryption: Option<Encryption>,
}

impl Contents {
    /// Creates the contents of an empty store.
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
            staged: Vec::new(),
            results: Vec::new(),
            keyed: Vec::new(),
            results_horizon: Timestamp(i64::MIN),
            encryption: None,
        }
    }

    /// Extracts the contents of a snapshot. The conversion is lossless.
    pub fn from_snapshot(snapshot: &Snapshot) -> Self {
        Self {
            cluster: snapshot.cluster,
            cluster_version: snapshot.cluster_version,
            version: snapshot.version,
            resources: snapshot.iter().cloned().collect(),
            tombstones: snapshot
                .tombstones()
                .map(|(key, tombstone)| (key.clone(), tombstone.clone()))
                .collect(),
            horizon: snapshot.horizon(),
            epochs: snapshot.epochs().copied().collect(),
            predecessors: snapshot.predecessors().copied().collect(),
            upstream: snapshot.upstream,
            cursors: snapshot.cursors().map(|(zone, position)| (zone.clone(), *position)).collect(),
            replaced: snapshot
                .replaced()
                .map(|(zone, stores)| (zone.clone(), stores.iter().copied().collect()))
                .collect(),
            staged: snapshot.staged_batches(),
            results: snapshot.results().map(|(id, outcome)| (*id, outcome.clone())).collect(),
            keyed: snapshot
                .keyed_requests()
                .map(|(key, request)| (*key, request.clone()))
                .collect(),
            results_horizon: snapshot.results_horizon(),
            encryption: snapshot.encryption,
        }
    }
}

impl Snapshot {
    /// Iterates over all tombstones in key order.
    pub fn tombstones(&self) -> impl ExactSizeIterator<Item = (&Key, &Tombstone)> {
        self.tombstones.by_key().iter()
    }
}

impl From<Contents> for Snapshot {
    fn from(contents: Contents) -> Self {
        // Destructure exhaustively, so that a new field cannot be missed.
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
            staged,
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
            staged: staged::from_batches(staged),
            encryption,
        }
    }
}
