//! Vip: the virtual IP of a hostname, which is also the resource's name. Specific to Higuma.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::{Kind, KindSpec};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vip {
    /// The address that the hostname resolves to; see [`vip`](crate::vip).
    pub address: Ipv4Addr,
    /// The service that holds the hostname, by mesh.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub services: BTreeMap<String, String>,
}

impl KindSpec for Vip {
    const KIND: Kind = Kind::Vip;
}
