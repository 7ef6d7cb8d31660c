//! ZoneIngress: `kuma.mesh.v1alpha1.ZoneIngress`.

use serde::{Deserialize, Serialize};

use super::Tags;
use crate::{Kind, KindSpec};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ZoneIngress {
    /// The zone that the ingress belongs to.
    pub zone: String,
    pub networking: IngressNetworking,
    /// The services reachable through the ingress, computed by its zone control plane.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub available_services: Vec<AvailableService>,
}

impl KindSpec for ZoneIngress {
    const KIND: Kind = Kind::ZoneIngress;
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct IngressNetworking {
    pub address: String,
    pub port: u16,
    /// The address that other zones connect to. They ignore the ingress if it is empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub advertised_address: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertised_port: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admin: Option<super::Admin>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AvailableService {
    /// The full tag set of the instances, including `kuma.io/service`.
    pub tags: Tags,
    pub instances: u32,
    pub mesh: String,
    /// The ports on which the service's applications listen. An external server has none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u16>,
    /// The calling services, or `*`, of permissions that only the ingress's zone can evaluate.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub callers: Vec<String>,
}

impl AvailableService {
    /// What a tag counts as at least, because a short one takes as much memory in every other zone.
    pub const MIN_TAG_BYTES: usize = 32;
}
