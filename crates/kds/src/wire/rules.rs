//! Rules for which resources sync in each direction, and under which names.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use higuma_model::resource::labels;
use higuma_model::{
    Changes, ClusterVersion, Key, Kind, KindInfo, Labels, Owner, Resource, Scope, Snapshot,
    SyncScope, escape_dots, hashed_name, unescape_dots,
};

use crate::restriction;

/// Maximum name length. As in Kuma, this is the DNS name limit.
pub const MAX_NAME_BYTES: usize = 253;

/// The direction of a stream, with the name of its zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Direction {
    ToZone(Arc<str>),
    ToGlobal(Arc<str>),
}

impl Direction {
    /// Returns the kinds that sync in this direction.
    pub fn kinds(&self) -> &'static [Kind] {
        static TO_ZONES: LazyLock<Vec<Kind>> =
            LazyLock::new(|| kinds(|info| info.sync_scope != SyncScope::NoZones));
        static TO_GLOBAL: LazyLock<Vec<Kind>> =
            LazyLock::new(|| kinds(|info| info.syncs_to_global));
        match self {
            Self::ToZone(_) => &TO_ZONES,
            Self::ToGlobal(_) => &TO_GLOBAL,
        }
    }

    /// Returns the kinds that a receiver with the `local` state subscribes to. A global asks for
    /// policies and MeshServices only once all its nodes can store them.
    pub(crate) fn subscribed_kinds(&self, local: &Snapshot) -> impl Iterator<Item = Kind> + use<> {
        let (is_zone, version) = (matches!(self, Self::ToZone(_)), local.cluster_version());
        self.kinds().iter().copied().filter(move |kind| {
            let since = kind.info().since.max(ClusterVersion::ZONE_POLICIES);
            is_zone || !is_optional(*kind) || version >= since
        })
    }

    /// Returns the kinds of this direction that every global control plane subscribes to.
    pub(crate) fn kinds_except_policies(&self) -> BTreeSet<Kind> {
        self.kinds().iter().copied().filter(|kind| !is_optional(*kind)).collect()
    }

    pub fn zone(&self) -> &Arc<str> {
        match self {
            Self::ToZone(zone) | Self::ToGlobal(zone) => zone,
        }
    }

    /// Returns whether `zone` is the receiver.
    pub(crate) fn is_to_zone(&self, zone: &str) -> bool {
        matches!(self, Self::ToZone(receiver) if **receiver == *zone)
    }

    /// Returns whether this stream covers `kind` and `owner`. Resources never sync back to their
    /// owner.
    pub fn is_relevant(&self, kind: Kind, owner: &Owner) -> bool {
        self.kinds().contains(&kind) && self.may_write(owner)
    }

    /// Returns whether the receiver should get this resource. A disabled zone's resources are not
    /// sent to other zones, and zones exchange only the meshes that they may serve.
    pub fn sends(&self, resource: &Resource, state: &Snapshot) -> bool {
        let synced = resource.labels.get(labels::KDS_SYNC).is_none_or(|value| value != "disabled");
        let audience = match self {
            Self::ToZone(zone) => resource.audience.includes(zone),
            Self::ToGlobal(_) => true,
        };
        let is_relevant =
            synced && audience && self.is_relevant(resource.key.kind(), &resource.owner);
        let serves = |zone: &str| {
            resource.key.owning_mesh().is_none_or(|mesh| state.zone(zone).may_serve(mesh))
        };
        is_relevant
            && match (self, &resource.owner) {
                (Self::ToZone(zone), Owner::Zone(owner)) => {
                    !state.is_disabled(owner) && serves(owner) && serves(zone)
                }
                (Self::ToZone(zone), Owner::Global) => serves(zone),
                _ => true,
            }
    }

    /// Returns whether the changes may affect a zone indirectly: a Zone edit, a restriction, or a
    /// removal, which does not record its audience. These always produce a batch, even an empty one,
    /// so that the zone confirms them in its report.
    pub fn forces_batch(&self, changes: &Changes) -> bool {
        let edits_zone = |resource: &Arc<Resource>| {
            resource.key.kind() == Kind::Zone && resource.modified != resource.created
        };
        matches!(self, Self::ToZone(_))
            && (changes.upserts.iter().any(edits_zone)
                || !restriction::imposed_by(changes).is_empty()
                || changes
                    .removed
                    .iter()
                    .any(|(key, tombstone)| self.is_relevant(key.kind(), &tombstone.owner)))
    }

    /// Returns whether the sender may write resources of `owner`.
    pub fn may_write(&self, owner: &Owner) -> bool {
        match (self, owner) {
            (Self::ToZone(zone), Owner::Zone(owner)) => zone != owner,
            (Self::ToZone(_), Owner::Global) => true,
            (Self::ToGlobal(zone), owner) => *owner == Owner::Zone(zone.clone()),
        }
    }

    /// Returns the sending zone, or `None` if the global sends.
    pub(crate) fn sender(&self) -> Option<&str> {
        match self {
            Self::ToZone(_) => None,
            Self::ToGlobal(zone) => Some(zone),
        }
    }

    /// Returns a receiver's state with everything that it has received, including staged changes.
    /// The cost is proportional to their size.
    pub(crate) fn received(&self, local: &Snapshot) -> Snapshot {
        let mut state = local.clone();
        state.publish_staged(self.sender(), |owner| self.may_write(owner), local.version());
        state
    }

    /// Returns a resource's name at the receiver. It depends only on key and owner, so that upserts
    /// and removals use the same name.
    pub(crate) fn wire_name(&self, key: &Key, owner: &Owner) -> String {
        let mut labels = Labels::new();
        match (self, owner) {
            (Self::ToZone(_), Owner::Zone(_)) => return key.name().to_owned(),
            (Self::ToZone(_), Owner::Global) if !key.kind().info().hashed => {
                return key.name().to_owned();
            }
            (Self::ToZone(_), Owner::Global) => {}
            (Self::ToGlobal(zone), _) => {
                labels.insert(labels::ZONE.to_owned(), zone.to_string());
            }
        }
        hashed_name(key.mesh(), key.name(), &labels)
    }
}

/// Returns whether an older global control plane may not be able to store a zone's resources of a kind.
fn is_optional(kind: Kind) -> bool {
    kind.info().has_envelope() || kind == Kind::ZoneEgress
}

fn kinds(predicate: impl Fn(&KindInfo) -> bool) -> Vec<Kind> {
    Kind::ALL.into_iter().filter(|kind| predicate(kind.info())).collect()
}

/// Returns the entry name used in discovery responses: `<name>.<mesh>`, with `~` for each dot of the mesh.
pub fn entry_name(direction: &Direction, key: &Key, owner: &Owner) -> String {
    format!("{}.{}", direction.wire_name(key, owner), escape_dots(key.mesh()))
}

/// An invalid entry or resource name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("invalid entry name {0:?}: expected <name>.<mesh>")]
    Entry(String),
    #[error("{0} is not mesh-scoped, but the entry specifies a mesh")]
    UnexpectedMesh(Kind),
    #[error(
        "invalid {field} {text:?}: expected 1 to {MAX_NAME_BYTES} characters from a-z, 0-9, \
         '-', '_' and '.'"
    )]
    Invalid { field: &'static str, text: String },
}

/// Parses an entry name into the receiver's key.
///
/// # Errors
/// Fails if the name is malformed or does not match the kind's scope.
pub fn split_entry_name(kind: Kind, name: &str) -> Result<Key, NameError> {
    let (name, mesh) = name_and_mesh(name).ok_or_else(|| NameError::Entry(truncate(name)))?;
    checked_key(kind, &mesh, name)
}

/// Splits an entry name without validating its parts.
pub(crate) fn name_and_mesh(entry_name: &str) -> Option<(&str, String)> {
    let (name, mesh) = entry_name.rsplit_once('.')?;
    Some((name, unescape_dots(mesh)))
}

pub(super) fn checked_key(kind: Kind, mesh: &str, name: &str) -> Result<Key, NameError> {
    check_name("name", name)?;
    match (kind.scope(), mesh) {
        (Scope::Global, "") => {}
        (Scope::Global, _) => return Err(NameError::UnexpectedMesh(kind)),
        (Scope::Mesh, mesh) => check_name("mesh", mesh)?,
    }
    Ok(Key::new(kind, mesh, name))
}

fn check_name(field: &'static str, name: &str) -> Result<(), NameError> {
    let is_valid_char = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || b"-._".contains(&c);
    if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.bytes().all(is_valid_char) {
        return Err(NameError::Invalid { field, text: truncate(name) });
    }
    Ok(())
}

/// Truncates peer-supplied text so that it cannot flood the log.
pub(super) fn truncate(text: &str) -> String {
    text.chars().take(80).collect()
}
