//! The whole state at one version: immutable to readers, structurally shared, cheap to clone.

mod contents;
mod encryption;
mod requests;
mod resources;
mod succession;
mod zones;

use std::ops::Bound;
use std::sync::Arc;

use imbl::Vector;

use crate::delta::Delta;
use crate::resource::{Owner, Resource};
use crate::{ClusterVersion, Key, Kind};

pub use contents::Contents;
pub use encryption::{Encryption, Reencrypted};
pub use requests::{Keyed, MAX_RESULTS, RESULT_AGE_MS};
pub use succession::MAX_PREDECESSORS;
pub use zones::MAX_REPLACED;

use requests::Requests;
use resources::{Resources, Tombstones};
use zones::Zones;

/// Tombstones kept before the oldest are dropped and the horizon rises. At some 100 bytes each
/// they cost at most 6.5 MB; a subscriber that missed more gets an inventory exchange.
pub const MAX_TOMBSTONES: usize = 65_536;

/// The identity of a cluster, drawn once when it forms.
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

/// A stretch of history under one leader: all versions from `since` to the next epoch's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Epoch {
    pub nonce: u64,
    pub since: u64,
}

/// What remains of a deleted resource until the horizon passes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tombstone {
    pub owner: Owner,
    pub version: u64,
}

/// How far one store has followed another; written with each batch from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Upstream {
    pub cluster: ClusterId,
    pub epoch: u64,
    pub version: u64,
}

/// Changes after a version: what to put, what to remove.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    pub upserts: Vec<Arc<Resource>>,
    pub removed: Vec<(Key, Tombstone)>,
}

/// `changes_since` was asked below the horizon: deletions before it are no longer known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("changes before version {horizon} are no longer kept")]
pub struct BelowHorizon {
    pub horizon: u64,
}

/// The state at one version. `version` is the version of the last write in it.
#[derive(Clone, PartialEq, Eq)]
pub struct Snapshot {
    cluster: ClusterId,
    cluster_version: ClusterVersion,
    version: u64,
    resources: Resources,
    tombstones: Tombstones,
    requests: Requests,
    epochs: Vector<Epoch>,
    /// The clusters that this one goes on from, oldest first, each with the last version that came
    /// from there.
    predecessors: Vector<Upstream>,
    upstream: Option<Upstream>,
    zones: Zones,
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
            encryption: None,
        }
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// What every member of the cluster understands.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.cluster_version
    }

    pub fn version(&self) -> u64 {
        self.version
    }

    /// The lowest version from which [`changes_since`](Self::changes_since) is exact.
    pub fn horizon(&self) -> u64 {
        self.tombstones.horizon()
    }

    pub fn upstream(&self) -> Option<Upstream> {
        self.upstream
    }

    pub fn epochs(&self) -> impl DoubleEndedIterator<Item = &Epoch> {
        self.epochs.iter()
    }

    /// The epoch that a version of this history belongs to.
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

    /// What all resources take, in bytes, by [`Resource::size`].
    pub fn bytes(&self) -> u64 {
        self.resources.bytes()
    }

    /// A hash of what all resources say: equal on all nodes that are at one version, or something is
    /// wrong.
    pub fn content(&self) -> u128 {
        self.resources.content()
    }

    pub fn tombstone(&self, key: &Key) -> Option<&Tombstone> {
        self.tombstones.by_key().get(key)
    }

    /// All resources, by kind, mesh and name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Resource>> {
        self.resources.by_key().values()
    }

    /// All resources from a key on, by kind, mesh and name.
    pub fn from_key(&self, key: &Key) -> impl Iterator<Item = &Arc<Resource>> {
        self.resources.by_key().range(key.clone()..).map(|(_, resource)| resource)
    }

    /// All resources of a kind, by mesh and name.
    pub fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &Arc<Resource>> {
        let from = Key::new(kind, "", "");
        let range = self.resources.by_key().range((Bound::Included(from), Bound::Unbounded));
        range.map(|(_, resource)| resource).take_while(move |r| r.key.kind() == kind)
    }

    /// All resources of a kind in a mesh, by name.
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

    /// What turns `old` into `self`. Its cost follows the change, not the state.
    pub fn since(&self, old: &Self) -> Delta {
        Delta::between(old.resources.by_key(), self.resources.by_key())
    }

    /// Every net change after `version`, each list in the order of versions. Exact on any node that has
    /// this history, after any restart.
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

/// How the state machine changes a snapshot that nobody reads yet.
impl Snapshot {
    /// Puts a resource; its `modified_at` is the version of this change.
    pub fn put(&mut self, resource: Arc<Resource>) {
        self.version = resource.modified_at;
        self.tombstones.take(&resource.key);
        self.resources.put(self.cluster, resource);
    }

    /// Removes a resource at a version, leaving a tombstone. Absent ones are no change.
    pub fn remove(&mut self, key: &Key, version: u64) -> Option<Arc<Resource>> {
        let removed = self.resources.remove(self.cluster, key)?;
        self.tombstones.add(key.clone(), Tombstone { owner: removed.owner.clone(), version });
        self.version = version;
        Some(removed)
    }

    /// Raises the cluster's version, if `to` is the next one.
    pub fn upgrade(&mut self, to: ClusterVersion) {
        if to == self.cluster_version.next() {
            self.cluster_version = to;
        }
    }

    /// Starts an epoch; its first version is above every version so far.
    pub fn begin_epoch(&mut self, epoch: Epoch) {
        self.epochs.push_back(epoch);
    }

    /// Notes how far this zone has followed its global.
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
