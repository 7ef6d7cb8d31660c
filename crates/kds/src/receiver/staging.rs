//! Staging and validation of incoming batches.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use envoy_types::pb::envoy::service::discovery::v3::Resource as Entry;
use higuma_model::{
    Key, Kind, Principal, Quotas, Resource, SendingZone, Snapshot, digest, labels, message,
};
use prost::Message;

use super::ReceiveError;
use crate::adoption::{is_older_copy, is_retained, retained_resources};
use crate::batch::{MAX_BATCH_BYTES, MAX_REASON_CHARS, Verdict};
use crate::inbox::AdmissionContext;
use crate::messages::{self, Request, Response};
use crate::restriction::{Effect, Restrictions};
use crate::wire::{self, Direction, split_entry_name};

/// Maximum staged size before the stream is aborted: a full batch plus framing.
const MAX_STAGED_BYTES: usize = 2 * MAX_BATCH_BYTES;

/// Charged for each staged item, so that empty ones are not free. Half of what a sender charges.
const ITEM_BYTES: usize = 64;

/// Per-type responses that are waiting for their Commit.
#[derive(Debug, Default)]
pub(crate) struct StagedBatch {
    /// Entries stay encoded until the commit: decoded, they can be many times larger.
    by_type: BTreeMap<String, (Vec<Vec<u8>>, Vec<String>)>,
    bytes: usize,
}

/// The accepted changes and rejected resources of a batch.
#[derive(Debug, Default)]
pub(crate) struct ValidatedBatch {
    pub(crate) upserts: Vec<Resource>,
    pub(crate) removed: Vec<Key>,
    pub(crate) rejected: Vec<Verdict>,
}

/// Treatment of local resources that are missing from a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PruneMode {
    /// Keep them. Removals are explicit.
    Never,
    /// Remove them, unless the batch has no resources of that kind.
    UnlessEmpty,
    /// Remove them. Used for adoption previews.
    Always,
}

/// Builds subscriptions that list every synced resource with its owner's version and, if `digests`
/// is set, a digest of its spec.
pub(crate) fn inventory(direction: &Direction, local: &Snapshot, digests: bool) -> Vec<Request> {
    let kinds = direction.subscribed_kinds(local);
    kinds.map(|kind| inventory_of(direction, kind, local, digests)).collect()
}

/// Builds the inventory subscription for one kind.
pub(super) fn inventory_of(
    direction: &Direction,
    kind: Kind,
    local: &Snapshot,
    digests: bool,
) -> Request {
    // The sender would remove a retained resource if it were listed.
    let synced = local.of_kind(kind).filter(|r| direction.may_write(&r.owner) && !is_retained(r));
    let version_tag = |r: &Resource| match digests {
        true => format!("{}/{:016x}", r.version, digest(&r.spec)),
        false => r.version.to_string(),
    };
    let versions: HashMap<String, String> =
        synced.map(|r| (format!("{}.{}", r.key.name(), r.key.mesh()), version_tag(r))).collect();
    message!(Request {
        initial_resource_versions: versions,
        ..messages::subscription(direction, kind.name())
    })
}

impl StagedBatch {
    pub(crate) fn add(&mut self, response: Response) -> Result<(), ReceiveError> {
        let items = 1 + response.resources.len() + response.removed_resources.len();
        self.bytes += response.encoded_len() + items * ITEM_BYTES;
        if self.bytes > MAX_STAGED_BYTES {
            return Err(ReceiveError::TooLarge { limit: MAX_STAGED_BYTES });
        }
        let (entries, removed) = self.by_type.entry(response.type_url).or_default();
        entries.extend(response.resources.iter().map(Entry::encode_to_vec));
        removed.extend(response.removed_resources);
        Ok(())
    }

    pub(crate) fn entries(&self) -> u32 {
        let count: usize =
            self.by_type.values().map(|(upserts, removed)| upserts.len() + removed.len()).sum();
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    /// Decodes and validates every entry. A rejected resource keeps its last accepted value.
    /// Resources of other owners are never overwritten or removed.
    pub(crate) fn validate(
        mut self,
        direction: &Direction,
        local: &Snapshot,
        prune_mode: PruneMode,
        admission: &AdmissionContext,
    ) -> ValidatedBatch {
        let mut validated = ValidatedBatch::default();
        if prune_mode == PruneMode::Always {
            for kind in direction.kinds() {
                self.by_type.entry(kind.name().to_owned()).or_default();
            }
        }
        let zone_spec = local.zone(direction.zone());
        let now = admission.now;
        let sender = direction.sender().map(|name| SendingZone { name, spec: &zone_spec, now });

        for (type_url, (entries, names)) in self.by_type {
            let entries = entries.iter().map(|entry| Entry::decode(&entry[..]).unwrap_or_default());
            let kind = type_url.parse::<Kind>().ok().filter(|k| direction.kinds().contains(k));
            let Some(kind) = kind else {
                validated.reject_type(&type_url, entries);
                continue;
            };
            let rejected_before = validated.rejected.len();
            let mut listed = BTreeSet::new();
            for entry in entries {
                listed.extend(split_entry_name(kind, &entry.name));
                match validate_entry(direction, sender, kind, &entry, local) {
                    Ok(resource) => {
                        listed.insert(resource.key.clone());
                        // A preview lists everything, and leaves this decision to the plan.
                        if prune_mode == PruneMode::Always || !downgrades_retained(&resource, local)
                        {
                            validated.upserts.push(resource);
                        }
                    }
                    Err(reason) => validated.reject(kind.name(), &entry, &reason),
                }
            }
            let removed = names.iter().filter_map(|name| split_entry_name(kind, name).ok());
            validated.removed.extend(removed.filter(|key| may_remove(direction, key, local)));
            // A rejected entry may have an invalid name, so do not prune a kind that has
            // rejections.
            let prune = match prune_mode {
                PruneMode::Never => false,
                PruneMode::UnlessEmpty => !listed.is_empty(),
                PruneMode::Always => true,
            };
            if prune && validated.rejected.len() == rejected_before {
                let existing = local.of_kind(kind).filter(|r| direction.may_write(&r.owner));
                let absent = existing.filter(|r| !listed.contains(&r.key)).map(|r| r.key.clone());
                validated.removed.extend(absent);
            }
        }

        if let Some(zone) = direction.sender() {
            validated.enforce_quotas(zone, local, &admission.quotas);
        }
        validated
    }
}

impl ValidatedBatch {
    /// Rejects the resources that `zone` cannot pay for, after what it has staged and what it removes.
    fn enforce_quotas(&mut self, zone: &str, local: &Snapshot, quotas: &Quotas) {
        if self.upserts.is_empty() {
            return;
        }

        let stored = |key: &Key| local.get(key).map(AsRef::as_ref);
        let mut pending: BTreeMap<_, _> = local.staged_changes(Some(zone)).collect();
        pending.extend(self.removed.iter().map(|key| (key, None)));
        let mut ledger = local.ledger().clone();
        for (key, value) in &pending {
            ledger.replace(stored(key), *value);
        }

        // Of several entries for one key, the store keeps the last.
        let mut seen = BTreeSet::new();
        self.upserts.reverse();
        self.upserts.retain(|resource| seen.insert(resource.key.clone()));
        self.upserts.reverse();

        self.upserts.retain(|resource| {
            let key = &resource.key;
            let old = pending.get(key).copied().unwrap_or_else(|| stored(key));
            let Err(error) = ledger.charge(quotas, Principal::Zone, old, resource) else {
                return true;
            };
            self.rejected.push(Verdict {
                r#type: key.kind().name().to_owned(),
                mesh: key.mesh().to_owned(),
                name: key.name().to_owned(),
                version: resource.version.to_string(),
                reason: error.to_string(),
            });
            false
        });
    }

    /// Adds the effects of `restrictions` on the retained resources that the batch does not change.
    pub(super) fn restrict_retained(
        &mut self,
        zone: &Arc<str>,
        restrictions: &Restrictions,
        local: &Snapshot,
    ) {
        let mut changed: BTreeSet<Key> = self.removed.iter().cloned().collect();
        changed.extend(self.upserts.iter().map(|resource| resource.key.clone()));

        for resource in retained_resources(zone, local) {
            if changed.contains(&resource.key) {
                continue;
            }
            match restrictions.effect_on(resource) {
                Some(Effect::Remove) => self.removed.push(resource.key.clone()),
                Some(Effect::Replace(filtered)) => self.upserts.push(*filtered),
                None => {}
            }
        }
    }

    fn reject(&mut self, type_name: &str, entry: &Entry, reason: &str) {
        let (name, mesh) = wire::name_and_mesh(&entry.name).unwrap_or((&entry.name, String::new()));
        let truncate = |text: &str| text.chars().take(MAX_REASON_CHARS).collect::<String>();
        self.rejected.push(Verdict {
            r#type: truncate(type_name),
            mesh: truncate(&mesh),
            name: truncate(name),
            version: truncate(&entry.version),
            reason: truncate(reason),
        });
    }

    fn reject_type(&mut self, type_name: &str, entries: impl Iterator<Item = Entry>) {
        for entry in entries {
            self.reject(type_name, &entry, "unsupported resource type");
        }
    }
}

fn validate_entry(
    direction: &Direction,
    sender: Option<SendingZone<'_>>,
    kind: Kind,
    entry: &Entry,
    local: &Snapshot,
) -> Result<Resource, String> {
    let mut resource = wire::decode(direction, kind, entry)?;
    resource.labels.remove(labels::RETAINED);

    // Inventories and removals refer to the entry name, so it must match the resource.
    let expected_name = format!("{}.{}", resource.key.name(), resource.key.mesh());
    if entry.name != expected_name {
        return Err(format!(
            "entry name {:?} does not match resource name {expected_name:?}",
            entry.name
        ));
    }
    if let Some(zone) = sender {
        let stored = local.get(&resource.key).map(AsRef::as_ref);
        resource = zone.admit(resource, stored).map_err(|violation| violation.to_string())?;
    }
    match local.get(&resource.key) {
        Some(existing) if !direction.may_write(&existing.owner) => {
            Err(format!("name conflicts with a resource owned by {}", existing.owner))
        }
        _ => Ok(resource),
    }
}

fn downgrades_retained(received: &Resource, local: &Snapshot) -> bool {
    let existing = local.get(&received.key);
    existing.is_some_and(|existing| is_retained(existing) && is_older_copy(received, existing))
}

fn may_remove(direction: &Direction, key: &Key, local: &Snapshot) -> bool {
    local.get(key).is_none_or(|existing| direction.may_write(&existing.owner))
}
