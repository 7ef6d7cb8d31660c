//! ClusterService: the addresses of the Kubernetes Service `NAME.NAMESPACE`. Specific to Higuma.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::{Kind, KindSpec};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterService {
    /// The cluster IPs. A headless Service has none, and its clients call its pods' addresses.
    pub addresses: Vec<IpAddr>,
    pub ports: Vec<ClusterServicePort>,
}

/// A TCP port of a Service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterServicePort {
    pub port: u16,
    /// The `kuma.io/service` tag of the inbounds behind the port.
    pub service: String,
}

impl KindSpec for ClusterService {
    const KIND: Kind = Kind::ClusterService;
}
