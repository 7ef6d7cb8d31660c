//! Zone (`kuma.system.v1alpha1.Zone` with Higuma's extensions) and ZoneStatus.

use serde::{Deserialize, Serialize};

use crate::{Key, Kind, KindSpec};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Zone {
    /// Defaults to `true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
    /// The meshes that the zone may serve. An empty list allows all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub meshes: Vec<String>,
}

impl KindSpec for Zone {
    const KIND: Kind = Kind::Zone;
}

impl Zone {
    pub fn may_serve(&self, mesh: &str) -> bool {
        self.meshes.is_empty() || self.meshes.iter().any(|allowed| allowed == mesh)
    }
}

/// The reasons why other zones should avoid routing to a zone. The resource is named after its zone
/// and specific to Higuma. A zone without one has normal priority.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ZoneStatus {
    /// Whether the zone is disconnected from all global nodes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub offline: bool,
    /// Whether an operator is draining cross-zone traffic away from the zone.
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

    /// Returns whether the zone is neither offline nor draining.
    pub fn is_normal(self) -> bool {
        self == Self::default()
    }
}
