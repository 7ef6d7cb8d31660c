//! MeshedPods: the addresses at which the pods of one Kubernetes namespace accept mTLS. Its name is the namespace's.
//!
//! Unlike a Dataplane, an entry lasts as long as its pod, whether or not the sidecar is connected to the zone.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::{Kind, KindSpec};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeshedPods {
    pub groups: Vec<PodGroup>,
    /// The number of further pods, which exceed the namespace's limits.
    pub omitted: u32,
}

/// Pods with sidecars that are endpoints of Services, and have the same ports.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodGroup {
    pub mesh: String,
    /// Whether they belong to a headless Service or a StatefulSet, so that any client may call their addresses.
    pub is_called_directly: bool,
    /// The ports of their inbounds, by the service tags that any of them has. Never empty.
    pub ports: BTreeMap<String, u16>,
    pub addresses: Vec<IpAddr>,
}

impl KindSpec for MeshedPods {
    const KIND: Kind = Kind::MeshedPods;
}
