//! Presence: the zone replica and the proxy process at the two ends of a proxy's stream.

use serde::{Deserialize, Serialize};

use crate::{Key, Kind, KindSpec};

/// The record of a proxy's open stream in a zone with several replicas. Specific to Higuma.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Presence {
    /// The replica's node ID.
    pub replica: u32,
    /// The ID of the replica's process. The stream closes when that process exits.
    pub control_plane: String,
    /// The stream's ID within that process.
    pub stream: String,
    /// The ID of the proxy's process.
    pub process: String,
}

impl KindSpec for Presence {
    const KIND: Kind = Kind::Presence;
}

impl Presence {
    /// Returns the key of a proxy's Presence, `SCOPE.NAME`, with `~` for each dot of the scope.
    pub fn key(proxy: &Key) -> Key {
        Key::new(
            Kind::Presence,
            "",
            &format!("{}.{}", crate::escape_dots(proxy.proxy_scope()), proxy.name()),
        )
    }

    /// Returns the key of the proxy that a Presence belongs to.
    pub fn proxy(key: &Key) -> Option<Key> {
        key.name()
            .split_once('.')
            .map(|(scope, name)| Key::proxy(&crate::unescape_dots(scope), name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dot_in_a_mesh_causes_no_collision() {
        for (mesh, name) in [("a.x", "pay"), ("a", "x.pay")] {
            let proxy = Key::new(Kind::Dataplane, mesh, name);
            assert_eq!(Presence::proxy(&Presence::key(&proxy)), Some(proxy));
        }
    }

    #[test]
    fn key_round_trips() {
        for proxy in [
            Key::new(Kind::Dataplane, "default", "web-1"),
            Key::new(Kind::Dataplane, "default", "web.1"),
            Key::new(Kind::ZoneIngress, "", "east.1"),
            Key::new(Kind::ZoneEgress, "", "east.1"),
        ] {
            assert_eq!(Presence::proxy(&Presence::key(&proxy)), Some(proxy));
        }
    }
}
