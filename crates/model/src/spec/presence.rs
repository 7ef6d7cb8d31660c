//! Presence: which replica of a zone's control plane holds the stream of a proxy, and for which process.

use serde::{Deserialize, Serialize};

use crate::{Key, Kind, KindSpec};

/// Higuma's own kind, of a zone with several replicas. A proxy has one while its stream is open.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Presence {
    /// The replica's number.
    pub replica: u32,
    /// Its process: the streams end with it.
    pub control_plane: String,
    /// Tells the stream from others of that process.
    pub stream: String,
    /// The proxy's process.
    pub process: String,
}

impl KindSpec for Presence {
    const KIND: Kind = Kind::Presence;
}

impl Presence {
    /// `MESH.NAME` of a Dataplane, `.NAME` of a ZoneIngress: meshes have no dot.
    pub fn key(proxy: &Key) -> Key {
        Key::new(Kind::Presence, "", &format!("{}.{}", proxy.mesh(), proxy.name()))
    }

    /// Whose presence it is.
    pub fn proxy(key: &Key) -> Option<Key> {
        match key.name().split_once('.')? {
            ("", name) => Some(Key::new(Kind::ZoneIngress, "", name)),
            (mesh, name) => Some(Key::new(Kind::Dataplane, mesh, name)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_says_whose_presence_it_is() {
        for proxy in [
            Key::new(Kind::Dataplane, "default", "web-1"),
            Key::new(Kind::Dataplane, "default", "web.1"),
            Key::new(Kind::ZoneIngress, "", "east.1"),
        ] {
            assert_eq!(Presence::proxy(&Presence::key(&proxy)), Some(proxy));
        }
    }
}
