//! Adoption plans: the changes a zone must apply to sync from a global control plane with a
//! different history. An operator previews the plan, and the zone applies exactly that plan.
//!
//! Resources owned by the global are replaced by its list, including removals. The global is not
//! authoritative for resources owned by *other zones*, so the zone retains those and never
//! downgrades them. They carry a label until their owners resend them through that global, and
//! until then only an explicit removal, pruning or a [restriction](crate::restriction) deletes them.

use std::sync::Arc;

use higuma_model::{ClusterVersion, Key, Owner, Resource, Snapshot, labels};

use crate::batch::{Batch, Position, Verdict};
use crate::restriction::{Effect, Restrictions};
use crate::wire::Direction;

/// Size at which an adoption starts another part. It is small enough for a slow link between the
/// zone's replicas.
const PART_BYTES: usize = 256 << 10;

/// Upper estimate of what a change adds to a log entry besides its own size.
const CHANGE_OVERHEAD_BYTES: usize = 128;

/// Treatment of other zones' resources that the global lacks or has in an older version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForeignResources {
    Retain,
    /// Make them match the global.
    Prune,
}

/// Returns whether a zone keeps `resource` although the global did not have it at the adoption.
pub(crate) fn is_retained(resource: &Resource) -> bool {
    resource.owner != Owner::Global && resource.labels.contains_key(labels::RETAINED)
}

/// Returns the resources of other zones that `zone` keeps until their owners resend them.
pub fn retained_resources<'a>(zone: &Arc<str>, local: &'a Snapshot) -> Vec<&'a Resource> {
    let direction = Direction::ToZone(zone.clone());
    let mut retained = Vec::new();
    for kind in direction.kinds() {
        for resource in local.of_kind(*kind) {
            if direction.may_write(&resource.owner) && is_retained(resource) {
                retained.push(&**resource);
            }
        }
    }
    retained
}

/// Returns whether `received` is an older copy of another zone's resource than `existing`. The
/// version alone does not tell, because it restarts when the owner's store is replaced.
pub(crate) fn is_older_copy(received: &Resource, existing: &Resource) -> bool {
    received.owner != Owner::Global
        && received.owner == existing.owner
        && received.version < existing.version
        && received.modified <= existing.modified
}

/// A resource reference for display to operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResourceRef {
    pub key: Key,
    /// The name assigned by the owner. The key of a synced resource has a hashed name.
    pub display_name: String,
    pub owner: Owner,
}

impl ResourceRef {
    fn new(resource: &Resource) -> Self {
        Self {
            key: resource.key.clone(),
            display_name: resource.display_name().to_owned(),
            owner: resource.owner.clone(),
        }
    }
}

/// The diff between a zone's state and the global's view of that zone at one position.
#[derive(Debug, Clone, PartialEq)]
pub struct AdoptionPlan {
    /// The global's position. Together with `foreign`, it identifies this plan.
    pub position: Position,
    pub foreign: ForeignResources,
    /// The zone's current position, which adoption discards.
    pub replaces: Position,
    /// Resources that are missing from the zone.
    pub added: Vec<ResourceRef>,
    pub changed: Vec<ResourceRef>,
    pub removed: Vec<ResourceRef>,
    /// Resources of other zones that are missing or older at the global. The zone retains them.
    pub retained: Vec<ResourceRef>,
    /// Resources that the zone rejects. Their local copies are left unchanged.
    pub rejected: Vec<Verdict>,
    /// Resources to write: `added`, `changed`, newly `retained`, and those that differ only in
    /// version.
    upserts: Vec<Resource>,
    /// Whether a restriction removes or changes a resource that would otherwise be retained.
    is_restricted: bool,
}

impl AdoptionPlan {
    /// Builds a plan from a preview batch. Returns `None` if the zone has never synced, because it
    /// then accepts the first global automatically.
    pub(crate) fn new(
        batch: Batch,
        restrictions: &Restrictions,
        local: &Snapshot,
        foreign: ForeignResources,
    ) -> Option<Self> {
        let mut plan = Self {
            position: batch.position,
            foreign,
            replaces: local.resume_position()?,
            added: Vec::new(),
            changed: Vec::new(),
            removed: Vec::new(),
            retained: Vec::new(),
            rejected: batch.rejected,
            upserts: Vec::new(),
            is_restricted: false,
        };
        for resource in batch.upserts {
            plan.add_upsert(resource, restrictions, local);
        }
        for existing in batch.removed.iter().filter_map(|key| local.get(key)) {
            if foreign == ForeignResources::Retain && existing.owner != Owner::Global {
                plan.retain(existing, restrictions);
            } else {
                plan.removed.push(ResourceRef::new(existing));
            }
        }
        Some(plan)
    }

    fn retain(&mut self, existing: &Resource, restrictions: &Restrictions) {
        let effect = restrictions.effect_on(existing);
        self.is_restricted |= effect.is_some();

        let mut kept = match effect {
            Some(Effect::Remove) => {
                self.removed.push(ResourceRef::new(existing));
                return;
            }
            Some(Effect::Replace(filtered)) => {
                self.changed.push(ResourceRef::new(existing));
                *filtered
            }
            None => {
                self.retained.push(ResourceRef::new(existing));
                existing.clone()
            }
        };

        kept.labels.insert(labels::RETAINED.into(), "true".into());
        if kept != *existing {
            self.upserts.push(kept);
        }
    }

    fn add_upsert(&mut self, resource: Resource, restrictions: &Restrictions, local: &Snapshot) {
        let Some(existing) = local.get(&resource.key) else {
            self.added.push(ResourceRef::new(&resource));
            self.upserts.push(resource);
            return;
        };
        if self.foreign == ForeignResources::Retain && is_older_copy(&resource, existing) {
            self.retain(existing, restrictions);
            return;
        }
        if **existing == (Resource { modified_at: existing.modified_at, ..resource.clone() }) {
            return;
        }
        if existing.spec != resource.spec || existing.labels != resource.labels {
            self.changed.push(ResourceRef::new(&resource));
        }
        self.upserts.push(resource);
    }

    /// Returns whether the plan has no changes that are visible to proxies.
    pub fn is_empty(&self) -> bool {
        self.added.is_empty() && self.changed.is_empty() && self.removed.is_empty()
    }

    /// Returns whether the plan is older than the zone's position in the same cluster.
    pub(crate) fn moves_backward(&self) -> bool {
        self.position.cluster == self.replaces.cluster
            && self.position.version < self.replaces.version
    }

    /// Returns whether the plan rejects and restricts nothing, and changes only zone-owned resources.
    pub(crate) fn preserves_policies(&self) -> bool {
        let mut affected = self.added.iter().chain(&self.changed).chain(&self.removed);
        self.rejected.is_empty()
            && !self.is_restricted
            && affected.all(|resource| resource.owner != Owner::Global)
    }

    /// Returns the batches that apply the plan. The last one makes all changes visible at once.
    pub(crate) fn batches(&self, zone: &Arc<str>, cluster_version: ClusterVersion) -> Vec<Batch> {
        let can_stage = cluster_version >= ClusterVersion::STAGED_SYNC;
        let first = Batch {
            direction: Direction::ToZone(zone.clone()),
            position: self.position,
            from: None,
            replaces: Some(self.replaces),
            upserts: Vec::new(),
            removed: Vec::new(),
            rejected: Vec::new(),
            is_partial: false,
            adoption_part: can_stage.then_some(0),
        };

        let mut parts = Parts { full: Vec::new(), current: first, current_bytes: 0 };
        for resource in &self.upserts {
            parts.reserve(resource.size()).upserts.push(resource.clone());
        }
        for ResourceRef { key, .. } in &self.removed {
            parts.reserve(key.mesh().len() + key.name().len()).removed.push(key.clone());
        }

        let mut batches = parts.full;
        batches.push(Batch { rejected: self.rejected.clone(), ..parts.current });
        batches
    }
}

/// The batches of an adoption while they are being filled.
struct Parts {
    full: Vec<Batch>,
    current: Batch,
    current_bytes: usize,
}

impl Parts {
    /// Returns the part for a change of `size` bytes. There is only one if the zone cannot stage.
    fn reserve(&mut self, size: usize) -> &mut Batch {
        let size = size + CHANGE_OVERHEAD_BYTES;
        if let Some(number) = self.current.adoption_part
            && self.current_bytes > 0
            && self.current_bytes + size > PART_BYTES
        {
            let upserts = std::mem::take(&mut self.current.upserts);
            let removed = std::mem::take(&mut self.current.removed);
            self.full.push(Batch { upserts, removed, is_partial: true, ..self.current.clone() });
            self.current.adoption_part = Some(number + 1);
            self.current_bytes = 0;
        }

        self.current_bytes += size;
        &mut self.current
    }
}
