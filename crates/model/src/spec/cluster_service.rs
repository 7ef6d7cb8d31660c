//! ClusterService: what proxies need to know of the Kubernetes Service `NAME.NAMESPACE`. Specific to Higuma.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::Tags;
use crate::{Kind, KindSpec};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterService {
    /// The cluster IPs. A headless Service has none, and its clients call its pods' addresses.
    pub addresses: Vec<IpAddr>,
    /// Empty, like all other fields, if the Service has the annotation `kuma.io/ignore`.
    pub ports: Vec<ClusterServicePort>,
    /// Whether it has `sessionAffinity: ClientIP`.
    pub has_session_affinity: bool,
    /// Whether it has a node port, a load balancer or an external IP.
    pub is_exposed: bool,
    /// The names of the fields that affect routing in Kubernetes, but not in the mesh.
    pub ignored_fields: Vec<String>,
}

/// A TCP port of a Service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterServicePort {
    pub port: u16,
    /// The `kuma.io/service` tag of the inbounds behind the port.
    pub service: String,
    /// Set if the port has a cluster IP and any endpoint without a proxy, ready or not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unmeshed: Option<UnmeshedEndpoints>,
}

/// The endpoints of a Service's port whose traffic passes through no sidecar.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct UnmeshedEndpoints {
    /// The meshes in which the port also has instances, or recently had. Only their proxies use `groups`.
    /// Other proxies leave the cluster IP to Kubernetes.
    pub meshes: BTreeSet<String>,
    /// The protocol with which they are called, as a value of `kuma.io/protocol`.
    pub protocol: String,
    /// The port's own protocol, if it has another because it shares the listener of its pods' sidecars.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub declared_protocol: Option<String>,
    /// Empty if `meshes` is.
    pub groups: Vec<EndpointGroup>,
}

/// Unmeshed endpoints with the same labels.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointGroup {
    /// The tags that the pods would have in the mesh. Empty if they are unknown.
    pub tags: Tags,
    pub ready: Vec<SocketAddr>,
    /// The endpoints that are terminating, but still serving.
    pub terminating: Vec<SocketAddr>,
}

impl ClusterServicePort {
    /// Returns the unmeshed endpoints, if the proxies of `mesh` use them.
    pub fn unmeshed_in(&self, mesh: &str) -> Option<&UnmeshedEndpoints> {
        self.unmeshed.as_ref().filter(|unmeshed| unmeshed.meshes.contains(mesh))
    }
}

impl KindSpec for ClusterService {
    const KIND: Kind = Kind::ClusterService;
}
