//! Zone: `kuma.system.v1alpha1.Zone`, and what Higuma adds to it. ZoneStatus: how other zones treat it.

use serde::{Deserialize, Serialize};

use crate::{Key, Kind, KindSpec};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Zone {
    /// Absent: enabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
    /// The meshes that the zone may serve. Empty: all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub meshes: Vec<String>,
}

impl KindSpec for Zone {
    const KIND: Kind = Kind::Zone;
}

impl Zone {
    pub fn may_serve(&self, mesh: &str) -> bool {
        self.meshes.is_empty() || self.meshes.iter().any(|own| own == mesh)
    }
}

/// Higuma's own kind, named by its zone: why other zones call their own services and those of third ones first.
/// A zone that has none is as good as any.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ZoneStatus {
    /// No node of the global hears of it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub offline: bool,
    /// An operator wants nobody elsewhere to need it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub draining: bool,
}

impl KindSpec for ZoneStatus {
    const KIND: Kind = Kind::ZoneStatus;
}

impl ZoneStatus {
    pub fn key(zone: &str) -> Key {
        Key::new(Kind::ZoneStatus, "", zone)
    }

    /// Whether there is nothing to say of the zone.
    pub fn is_usual(self) -> bool {
        self == Self::default()
    }
}
