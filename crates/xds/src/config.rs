//! The configuration of one Envoy: pre-encoded resources by type and name.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, LazyLock};

use envoy_types::pb::envoy::config::cluster::v3::Cluster;
use envoy_types::pb::envoy::config::core::v3::TypedExtensionConfig;
use envoy_types::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use envoy_types::pb::envoy::config::listener::v3::Listener;
use envoy_types::pb::envoy::config::route::v3::RouteConfiguration;
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3::Secret;
use envoy_types::pb::google::protobuf::Any;
use higuma_model::hostname::Hostname;
use higuma_model::message;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use prost::{Message, Name};
use sha2::{Digest, Sha256};

use crate::cache::WeakSet;
use crate::envoy::chains::{Successor, Variants};
use crate::envoy::pack;
use crate::names;
use crate::plan::Authorization;

/// Length of the content hash used as a version. Collisions are infeasible at 128 bits.
const VERSION_BYTES: usize = 16;

/// The supported xDS resource types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ResourceType {
    Secret,
    Cluster,
    Endpoints,
    Listener,
    Route,
    /// The configuration of a network filter (ECDS).
    Filter,
    /// A host name, which the agent requests for its DNS proxy.
    Hostname,
}

impl ResourceType {
    /// All types in send order.
    pub const ALL: [Self; 7] = [
        Self::Secret,
        Self::Cluster,
        Self::Endpoints,
        Self::Listener,
        Self::Route,
        Self::Filter,
        Self::Hostname,
    ];

    pub fn url(self) -> String {
        match self {
            Self::Secret => Secret::type_url(),
            Self::Cluster => Cluster::type_url(),
            Self::Endpoints => ClusterLoadAssignment::type_url(),
            Self::Listener => Listener::type_url(),
            Self::Route => RouteConfiguration::type_url(),
            Self::Filter => TypedExtensionConfig::type_url(),
            Self::Hostname => Hostname::type_url(),
        }
    }

    pub fn from_url(url: &str) -> Option<Self> {
        static URLS: LazyLock<[String; ResourceType::ALL.len()]> =
            LazyLock::new(|| ResourceType::ALL.map(ResourceType::url));
        Self::ALL.into_iter().find(|kind| URLS[*kind as usize] == url)
    }
}

/// An encoded xDS resource, with the metadata needed to deliver it.
///
/// Encoding is deterministic: protobuf maps are unordered, so generators put at most one entry in
/// each, or encode the entries in a fixed order. A test checks this for all golden files.
pub struct Encoded {
    /// The encoding, except for `shared`.
    head: Any,
    /// The end of a listener's encoding. See [`split_listener`].
    shared: Option<Arc<Vec<u8>>>,
    version: String,
    refs: References,
    variants: Variants,
    /// If set, it has the encoding. A client chooses its history, so the result is not kept in memory.
    successor: Option<Box<Successor>>,
}

/// The resources that a listener or route refers to.
#[derive(Debug, Clone, Default)]
pub(crate) struct References {
    pub(crate) clusters: Vec<Arc<str>>,
    pub(crate) routes: Vec<Arc<str>>,
    pub(crate) filters: Vec<Arc<str>>,
    /// Whether this is the listener for a service without instances. A client that already has a
    /// listener with this name keeps it.
    pub(crate) is_placeholder: bool,
    /// Whether this is a cluster that Envoy acknowledges only after its first health checks.
    pub(crate) has_health_check: bool,
    /// Whether this is a cluster that uses the mesh's mTLS.
    pub(crate) has_mtls: bool,
    /// Whether a patch has changed or added it, so that Envoy may well reject it.
    pub(crate) is_patched: bool,
    /// For a cluster of an ingress or an egress, its mesh.
    pub(crate) mesh: Option<Arc<str>>,
    /// For the listener of an egress, the permissions of each cluster that it connects to after a handshake.
    pub(crate) handshake_checks: BTreeMap<Arc<str>, Authorization>,
    /// See [`ListenerPlan::has_producer_timeouts`](crate::plan::ListenerPlan).
    pub(crate) has_producer_timeouts: bool,
    /// For an HTTP listener, the size of the access logs in its plan.
    pub(crate) log_bytes: usize,
    /// The routes or filters that a retained or draining version of this listener may subscribe to.
    pub(crate) standby: Vec<(ResourceType, NamedResource)>,
}

/// A resource with its name.
pub(crate) type NamedResource = (Arc<str>, Arc<Encoded>);

/// A new version of one resource of a configuration.
pub type ResourceUpdate = (ResourceType, (Arc<str>, Arc<Encoded>));

pub(crate) fn digest(bytes: &[u8]) -> String {
    hex::encode(&Sha256::digest(bytes)[..VERSION_BYTES])
}

impl References {
    pub(crate) fn clusters(names: impl Iterator<Item = Arc<str>>) -> Self {
        let mut clusters: Vec<_> = names.filter(|name| **name != *names::NO_BACKEND).collect();
        clusters.sort();
        clusters.dedup();
        Self { clusters, ..Self::default() }
    }
}

impl Encoded {
    pub(crate) fn new<M: Message + Name>(message: M, refs: References) -> Arc<Self> {
        let any = pack(message);
        let version = digest(&any.value);
        Self::with_version(any, version, refs)
    }

    pub(crate) fn with_version(mut any: Any, version: String, refs: References) -> Arc<Self> {
        higuma_meter::checkpoint();
        let shared = split_listener(&mut any);
        Arc::new(Self {
            head: any,
            shared,
            version,
            refs,
            variants: Variants::default(),
            successor: None,
        })
    }

    pub(crate) fn from_successor(
        successor: Successor,
        version: String,
        refs: References,
    ) -> Arc<Self> {
        Arc::new(Self {
            head: message!(Any { type_url: ResourceType::Listener.url(), value: Vec::new() }),
            shared: None,
            version,
            refs,
            variants: Variants::default(),
            successor: Some(Box::new(successor)),
        })
    }

    pub(crate) fn variants(&self) -> &Variants {
        &self.variants
    }

    /// Returns a copy of the encoded resource.
    pub fn any(&self) -> Any {
        if let Some(successor) = &self.successor {
            return successor.encode();
        }
        message!(Any { type_url: self.head.type_url.clone(), value: self.parts().concat() })
    }

    /// Returns the size of the encoded resource in bytes, or an upper bound.
    pub(crate) fn size(&self) -> usize {
        if let Some(successor) = &self.successor {
            return successor.max_size();
        }
        self.parts().iter().map(|part| part.len()).sum()
    }

    /// Returns the encoding, without the name and address of a listener.
    pub(crate) fn body(&self) -> &[u8] {
        self.shared.as_deref().unwrap_or(&self.head.value)
    }

    /// Returns the part of a listener's encoding that it shares with those on other addresses.
    pub(crate) fn shared_body(&self) -> Option<&[u8]> {
        self.shared.as_deref().map(Vec::as_slice)
    }

    /// Estimates the memory of the rest, with the plans that a stream keeps for it.
    pub(crate) fn unshared_bytes(&self) -> usize {
        const LISTENER_BYTES: usize = 1 << 10;
        const OTHER_BYTES: usize = 4 << 10;

        let plan =
            if self.shared.is_some() { LISTENER_BYTES + self.refs.log_bytes } else { OTHER_BYTES };
        let standby = self.refs.standby.iter().map(|(_, (_, resource))| resource.size());
        plan + 2 * (self.head.value.len() + standby.sum::<usize>())
    }

    fn parts(&self) -> [&[u8]; 2] {
        [&self.head.value, self.shared.as_deref().map_or(&[], Vec::as_slice)]
    }

    /// Returns the content hash, which is the same on every replica. For a sidecar listener, it is
    /// followed by `;` and the listener's history at that proxy.
    pub fn version(&self) -> &str {
        &self.version
    }

    pub(crate) fn refs(&self) -> &References {
        &self.refs
    }
}

/// Removes and returns what follows a listener's name and address. Proxies call one service on many
/// different ports, and these listeners differ in nothing else, so the rest is stored once.
fn split_listener(any: &mut Any) -> Option<Arc<Vec<u8>>> {
    const ADDRESS_FIELD: u32 = 2;
    static SHARED: LazyLock<WeakSet<Vec<u8>>> = LazyLock::new(WeakSet::default);
    if ResourceType::from_url(&any.type_url) != Some(ResourceType::Listener) {
        return None;
    }
    let (mut rest, mut next) = (&*any.value, &*any.value);
    while let Ok((number @ ..=ADDRESS_FIELD, wire_type)) = decode_key(&mut next) {
        skip_field(wire_type, number, &mut next, DecodeContext::default()).ok()?;
        rest = next;
    }
    let shared = SHARED.get_or_insert_with(rest, |known| known == rest, || rest.to_vec());
    any.value = any.value[..any.value.len() - shared.len()].to_vec();
    Some(shared)
}

impl PartialEq for Encoded {
    fn eq(&self, other: &Self) -> bool {
        self.version == other.version && self.head.type_url == other.head.type_url
    }
}

impl Eq for Encoded {}

/// Omits the content, which may be a private key.
impl fmt::Debug for Encoded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Encoded({}, {} bytes)", self.version, self.size())
    }
}

/// Resources of one type by name.
pub type Resources = BTreeMap<Arc<str>, Arc<Encoded>>;

/// All resources of one Envoy. Clones share the encoded resources.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Config {
    pub secrets: Resources,
    pub clusters: Resources,
    pub endpoints: Resources,
    pub listeners: Resources,
    pub routes: Resources,
    pub filters: Resources,
    pub hostnames: Resources,
    /// The size of the endpoints that no other proxy shares.
    pub private_endpoint_bytes: usize,
}

impl Config {
    pub fn resources(&self, kind: ResourceType) -> &Resources {
        match kind {
            ResourceType::Secret => &self.secrets,
            ResourceType::Cluster => &self.clusters,
            ResourceType::Endpoints => &self.endpoints,
            ResourceType::Listener => &self.listeners,
            ResourceType::Route => &self.routes,
            ResourceType::Filter => &self.filters,
            ResourceType::Hostname => &self.hostnames,
        }
    }

    pub(crate) fn resources_mut(&mut self, kind: ResourceType) -> &mut Resources {
        match kind {
            ResourceType::Secret => &mut self.secrets,
            ResourceType::Cluster => &mut self.clusters,
            ResourceType::Endpoints => &mut self.endpoints,
            ResourceType::Listener => &mut self.listeners,
            ResourceType::Route => &mut self.routes,
            ResourceType::Filter => &mut self.filters,
            ResourceType::Hostname => &mut self.hostnames,
        }
    }

    pub fn is_empty(&self) -> bool {
        ResourceType::ALL.into_iter().all(|kind| self.resources(kind).is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_share_all_but_name_and_address() {
        let [a, b] = ["a", "b"].map(|name| {
            let (name, stat_prefix) = (name.to_owned(), "shared".to_owned());
            let address = Some(Default::default());
            let listener = message!(Listener { name, address, stat_prefix });
            let encoded = Encoded::new(listener.clone(), References::default());
            assert_eq!(encoded.any(), pack(listener));
            encoded.shared.clone().unwrap()
        });
        assert!(Arc::ptr_eq(&a, &b) && !a.is_empty());
    }
}
