//! ZoneEgress, with the fields of `kuma.mesh.v1alpha1.ZoneEgress`.

use serde::{Deserialize, Serialize};

use crate::{Kind, KindSpec};

/// The path of an egress's SPIFFE ID in each mesh. No service name can contain a slash.
pub const EGRESS_IDENTITY: &str = "zone-proxy/egress";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ZoneEgress {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zone: String,
    pub networking: EgressNetworking,
}

impl KindSpec for ZoneEgress {
    const KIND: Kind = Kind::ZoneEgress;
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EgressNetworking {
    /// The address on which it listens, and to which the zone's proxies connect.
    pub address: String,
    pub port: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admin: Option<super::Admin>,
}
