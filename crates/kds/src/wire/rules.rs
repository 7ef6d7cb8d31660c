//! What goes which way, under which name.

use std::sync::{Arc, LazyLock};

use higuma_model::resource::labels;
use higuma_model::{
    Audience, Changes, Key, Kind, KindInfo, Labels, Owner, Reach, Resource, Scope, Snapshot,
    hashed_name,
};

/// Kuma's bound on a name: that of a DNS name.
pub const MAX_NAME_BYTES: usize = 253;

/// Turns syncing of one resource off (`disabled`); Kuma's.
const KDS_SYNC: &str = "kuma.io/kds-sync";

/// Which way resources go, and the zone at the zone's end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Direction {
    ToZone(Arc<str>),
    ToGlobal(Arc<str>),
}

impl Direction {
    /// The kinds that travel this way. A kind that is in neither list never travels.
    pub fn kinds(&self) -> &'static [Kind] {
        static TO_ZONES: LazyLock<Vec<Kind>> =
            LazyLock::new(|| kinds(|info| info.reach != Reach::Nobody));
        static TO_GLOBAL: LazyLock<Vec<Kind>> = LazyLock::new(|| kinds(|info| info.rises));
        match self {
            Self::ToZone(_) => &TO_ZONES,
            Self::ToGlobal(_) => &TO_GLOBAL,
        }
    }

    pub fn zone(&self) -> &Arc<str> {
        match self {
            Self::ToZone(zone) | Self::ToGlobal(zone) => zone,
        }
    }

    /// Whether this zone is where it goes.
    pub(crate) fn receives(&self, zone: &str) -> bool {
        matches!(self, Self::ToZone(receiver) if **receiver == *zone)
    }

    /// Whether the sender's end tells about what `owner` owns. Nothing returns to its owner.
    pub fn concerns(&self, kind: Kind, owner: &Owner) -> bool {
        self.kinds().contains(&kind) && self.may_write(owner)
    }

    /// Whether the receiver gets this resource of the sender's state. Of a zone that is disabled others get
    /// nothing, and a zone gets nothing of meshes that it may not serve.
    pub fn sends(&self, resource: &Resource, state: &Snapshot) -> bool {
        let synced = resource.labels.get(KDS_SYNC).is_none_or(|value| value != "disabled");
        let audience = match self {
            Self::ToZone(zone) => resource.audience.includes(zone),
            Self::ToGlobal(_) => true,
        };
        let concerns = synced && audience && self.concerns(resource.key.kind(), &resource.owner);
        concerns
            && match (self, &resource.owner) {
                (Self::ToZone(_), Owner::Zone(owner)) => !state.is_disabled(owner),
                (Self::ToZone(zone), Owner::Global) => {
                    mesh_of(&resource.key).is_none_or(|mesh| state.zone(zone).may_serve(mesh))
                }
                _ => true,
            }
    }

    /// Whether the changes may affect a zone in a way that they do not show: an edit of a Zone, or a removal, which does
    /// not record its audience. A batch always follows, even an empty one, so that the zone confirms them in its report.
    pub fn forces_batch(&self, changes: &Changes) -> bool {
        let edits_zone =
            |one: &Arc<Resource>| one.key.kind() == Kind::Zone && one.modified != one.created;
        matches!(self, Self::ToZone(_))
            && (changes.upserts.iter().any(edits_zone)
                || changes.removed.iter().any(|(key, gone)| self.concerns(key.kind(), &gone.owner)))
    }

    /// Whether what this owner owns may come from the sender's end.
    pub fn may_write(&self, owner: &Owner) -> bool {
        match (self, owner) {
            (Self::ToZone(zone), Owner::Zone(owner)) => zone != owner,
            (Self::ToZone(_), Owner::Global) => true,
            (Self::ToGlobal(zone), owner) => *owner == Owner::Zone(zone.clone()),
        }
    }

    /// Who else gets a copy of what was received.
    pub(super) fn audience(&self, kind: Kind, owner: &Owner) -> Audience {
        match self {
            Self::ToGlobal(_) if kind == Kind::ZoneIngress => Audience::AllBut(owner.clone()),
            Self::ToGlobal(_) | Self::ToZone(_) => Audience::None,
        }
    }

    /// The name of a resource at the receiver's end. It depends on key and owner alone, so that a
    /// removal names what the put named.
    pub(super) fn wire_name(&self, key: &Key, owner: &Owner) -> String {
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

/// The mesh that a resource is in, or is.
pub(crate) fn mesh_of(key: &Key) -> Option<&str> {
    match (key.kind(), key.kind().scope()) {
        (Kind::Mesh, _) => Some(key.name()),
        (_, Scope::Mesh) => Some(key.mesh()),
        (_, Scope::Global) => None,
    }
}

fn kinds(are: impl Fn(&KindInfo) -> bool) -> Vec<Kind> {
    Kind::ALL.into_iter().filter(|kind| are(kind.info())).collect()
}

/// How a discovery response names an entry: name, dot, mesh.
pub fn entry_name(direction: &Direction, key: &Key, owner: &Owner) -> String {
    format!("{}.{}", direction.wire_name(key, owner), key.mesh())
}

/// Why a name stands for no resource.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadName {
    #[error("entry {0:?} is not of the form <name>.<mesh>")]
    Entry(String),
    #[error("a {0} is of no mesh, but names one")]
    OfNoMesh(Kind),
    #[error("{what} {text:?} is not 1 to {MAX_NAME_BYTES} of a-z, 0-9, '-', '_' and '.'")]
    Illegal { what: &'static str, text: String },
}

/// The receiver's key that an entry's name stands for.
///
/// # Errors
/// It stands for none.
pub fn split_entry_name(kind: Kind, name: &str) -> Result<Key, BadName> {
    let split = name.rsplit_once('.');
    let (name, mesh) = split.ok_or_else(|| BadName::Entry(abridged(name)))?;
    checked_key(kind, mesh, name)
}

pub(super) fn checked_key(kind: Kind, mesh: &str, name: &str) -> Result<Key, BadName> {
    check_name("name", name)?;
    match (kind.scope(), mesh) {
        (Scope::Global, "") => {}
        (Scope::Global, _) => return Err(BadName::OfNoMesh(kind)),
        (Scope::Mesh, mesh) => check_name("mesh", mesh)?,
    }
    Ok(Key::new(kind, mesh, name))
}

fn check_name(what: &'static str, name: &str) -> Result<(), BadName> {
    let letter = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || b"-._".contains(&c);
    if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.bytes().all(letter) {
        return Err(BadName::Illegal { what, text: abridged(name) });
    }
    Ok(())
}

/// Enough of a peer's text to find it by, not enough to fill a log.
pub(super) fn abridged(text: &str) -> String {
    text.chars().take(80).collect()
}
