//! The complete state at one version. Snapshots share structure and are cheap to clone.

mod contents;
mod encryption;
mod requests;
mod resources;
mod staged;
mod succession;
mod zones;

use std::ops::Bound;
use std::sync::Arc;

use imbl::Vector;

use crate::delta::Delta;
use crate::resource::{Owner, Resource};
use crate::{ClusterVersion, Key, Kind, Ledger};

pub use contents::Contents;
pub use encryption::{Encryption, ReencryptedSecret};
pub use requests::{KeyedRequest, MAX_RESULTS, RESULT_TTL_MS};
pub use succession::MAX_PREDECESSORS;
pub use zones::MAX_REPLACED_STORES;

use requests::Requests;
use resources::{Resources, Tombstones};
use staged::Staged;
use zones::Zones;

/// Maximum number of tombstones (about 6.5 MB). Beyond it, the oldest are dropped and the horizon
/// advances. A subscriber behind the horizon falls back to an inventory exchange.
pub const MAX_TOMBSTONES: usize = 65_536;

/// The ID of a cluster, generated randomly at bootstrap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u128);

impl std::fmt::Display for ClusterId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl std::fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

/// The range of versions written under one leader, from `since` to the start of the next epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Epoch {
    pub nonce: u64,
    pub since: u64,
}

/// The record of a deletion, kept until the horizon passes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tombstone {
    pub owner: Owner,
    pub version: u64,
}

/// A sync position in another store's history, written atomically with each batch from that store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Upstream {
    pub cluster: ClusterId,
    pub epoch: u64,
    pub version: u64,
}

/// The upserts and removals after a version.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    pub upserts: Vec<Arc<Resource>>,
    pub removed: Vec<(Key, Tombstone)>,
}

/// An error from `changes_since` for a version whose later tombstones have been dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("changes before version {horizon} have been compacted")]
pub struct BelowHorizon {
    pub horizon: u64,
}

/// The state at one version, which is the version of its last write.
#[derive(Clone, PartialEq, Eq)]
pub struct Snapshot {
    cluster: ClusterId,
    cluster_version: ClusterVersion,
    version: u64,
    resources: Resources,
    tombstones: Tombstones,
    requests: Requests,
    epochs: Vector<Epoch>,
    /// The clusters that this one was restored from, oldest first, each with its last inherited
    /// version.
    predecessors: Vector<Upstream>,
    upstream: Option<Upstream>,
    zones: Zones,
    staged: Staged,
    encryption: Option<Encryption>,
}

impl Snapshot {
    pub fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            cluster_version: ClusterVersion::FIRST,
            version: 0,
            resources: Resources::default(),
            tombstones: Tombstones::default(),
            requests: Requests::default(),
            epochs: Vector::new(),
            predecessors: Vector::new(),
            upstream: None,
            zones: Zones::default(),
            staged: Staged::new(),
            encryption: None,
        }
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the cluster version, which every member supports.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.cluster_version
    }

    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the lowest version from which [`changes_since`](Self::changes_since) is exact.
    pub fn horizon(&self) -> u64 {
        self.tombstones.horizon()
    }

    /// Returns the position in the global's history that this zone's resources reflect.
    pub fn upstream(&self) -> Option<Upstream> {
        self.upstream
    }

    pub fn epochs(&self) -> impl DoubleEndedIterator<Item = &Epoch> {
        self.epochs.iter()
    }

    /// Returns the epoch that contains `version`.
    pub fn epoch_at(&self, version: u64) -> Option<Epoch> {
        self.epochs.iter().rev().find(|epoch| epoch.since <= version).copied()
    }

    pub fn get(&self, key: &Key) -> Option<&Arc<Resource>> {
        self.resources.by_key().get(key)
    }

    pub fn len(&self) -> usize {
        self.resources.by_key().len()
    }

    pub fn is_empty(&self) -> bool {
        self.resources.by_key().is_empty()
    }

    /// Returns the total [`Resource::size`] of all resources.
    pub fn bytes(&self) -> u64 {
        self.ledger().bytes()
    }

    /// Returns what each mesh, zone and namespace uses.
    pub fn ledger(&self) -> &Ledger {
        self.resources.ledger()
    }

    /// Returns a hash of all resources. Nodes at the same version with different hashes have
    /// diverged.
    pub fn content_hash(&self) -> u128 {
        self.resources.content_hash()
    }

    pub fn tombstone(&self, key: &Key) -> Option<&Tombstone> {
        self.tombstones.by_key().get(key)
    }

    /// Returns the version of the latest deletion of a `kind`, among those that still have a tombstone.
    pub fn last_deletion(&self, kind: Kind) -> Option<u64> {
        self.tombstones.of_kind(kind).map(|tombstone| tombstone.version).max()
    }

    /// Iterates over all resources, ordered by kind, mesh and name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Resource>> {
        self.resources.by_key().values()
    }

    /// Iterates over the resources in key order, starting at `key`.
    pub fn iter_from(&self, key: &Key) -> impl Iterator<Item = &Arc<Resource>> {
        self.resources.by_key().range(key.clone()..).map(|(_, resource)| resource)
    }

    /// Iterates over the resources of a kind, ordered by mesh and name.
    pub fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &Arc<Resource>> {
        let from = Key::new(kind, "", "");
        let range = self.resources.by_key().range((Bound::Included(from), Bound::Unbounded));
        range.map(|(_, resource)| resource).take_while(move |r| r.key.kind() == kind)
    }

    /// Iterates over the resources of a kind in a mesh, ordered by name.
    pub fn in_mesh<'a>(
        &'a self,
        kind: Kind,
        mesh: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Resource>> {
        let from = Key::new(kind, mesh, "");
        let range = self.resources.by_key().range((Bound::Included(from), Bound::Unbounded));
        range
            .map(|(_, resource)| resource)
            .take_while(move |r| r.key.kind() == kind && r.key.mesh() == mesh)
    }

    /// Returns the delta from `old` to `self`. The cost is proportional to the size of the change.
    pub fn since(&self, old: &Self) -> Delta {
        Delta::between(old.resources.by_key(), self.resources.by_key())
    }

    /// Returns the net changes after `version`, ordered by version. The result is exact on any node
    /// with this history, even after a restart.
    pub fn changes_since(&self, version: u64) -> Result<Changes, BelowHorizon> {
        if version < self.horizon() {
            return Err(BelowHorizon { horizon: self.horizon() });
        }
        Ok(Changes {
            upserts: self.resources.after(version).cloned().collect(),
            removed: self.tombstones.after(version).collect(),
        })
    }
}

/// Mutations that the state machine applies before it publishes a snapshot.
impl Snapshot {
    /// Inserts or replaces a resource and advances the version to its `modified_at`.
    pub fn put(&mut self, resource: Arc<Resource>) {
        self.version = resource.modified_at;
        self.tombstones.remove(&resource.key);
        self.resources.put(self.cluster, resource);
    }

    /// Removes a resource and leaves a tombstone. Does nothing if the resource is absent.
    pub fn remove(&mut self, key: &Key, version: u64) -> Option<Arc<Resource>> {
        let removed = self.resources.remove(self.cluster, key)?;
        self.tombstones.add(key.clone(), Tombstone { owner: removed.owner.clone(), version });
        self.version = version;
        Some(removed)
    }

    /// Raises the cluster version if `to` is the next one.
    pub fn upgrade(&mut self, to: ClusterVersion) {
        if to == self.cluster_version.next() {
            self.cluster_version = to;
        }
    }

    /// Starts an epoch, whose first version must exceed all existing versions.
    pub fn begin_epoch(&mut self, epoch: Epoch) {
        self.epochs.push_back(epoch);
    }

    /// Records this zone's sync position in the global control plane's history.
    pub fn set_upstream(&mut self, upstream: Upstream, version: u64) {
        self.upstream = Some(upstream);
        self.version = version;
    }
}

impl std::fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Snapshot")
            .field("version", &self.version)
            .field("resources", &self.len())
            .finish_non_exhaustive()
    }
}
