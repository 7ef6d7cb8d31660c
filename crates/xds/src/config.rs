//! What one Envoy runs: its resources by type and name, encoded once.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use envoy_types::pb::envoy::config::cluster::v3::Cluster;
use envoy_types::pb::envoy::config::core::v3::TypedExtensionConfig;
use envoy_types::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use envoy_types::pb::envoy::config::listener::v3::Listener;
use envoy_types::pb::envoy::config::route::v3::RouteConfiguration;
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3::Secret;
use envoy_types::pb::google::protobuf::Any;
use prost::{Message, Name};
use sha2::{Digest, Sha256};

use crate::envoy::chains::Variants;
use crate::envoy::pack;

/// Bytes of a content hash that make a version: collisions stay out of reach at 128 bits.
const VERSION_BYTES: usize = 16;

/// The types of resources that Envoy asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ResourceType {
    Secret,
    Cluster,
    Endpoints,
    Listener,
    Route,
    /// The configuration of a network filter (ECDS).
    Filter,
}

impl ResourceType {
    /// In the order in which changes are sent: what is named before what names it.
    pub const ALL: [Self; 6] =
        [Self::Secret, Self::Cluster, Self::Endpoints, Self::Listener, Self::Route, Self::Filter];

    pub fn url(self) -> String {
        match self {
            Self::Secret => Secret::type_url(),
            Self::Cluster => Cluster::type_url(),
            Self::Endpoints => ClusterLoadAssignment::type_url(),
            Self::Listener => Listener::type_url(),
            Self::Route => RouteConfiguration::type_url(),
            Self::Filter => TypedExtensionConfig::type_url(),
        }
    }

    pub fn from_url(url: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.url() == url)
    }
}

/// One resource in the bytes that go on the wire, with what is asked about it on the way.
///
/// Bytes are deterministic: generators put at most one entry into any protobuf map, since maps
/// have no order of their own (a test walks all golden files for it).
pub struct Encoded {
    any: Any,
    version: String,
    uses: Uses,
    variants: Variants,
}

/// What a listener or a route names, and so needs to be there.
#[derive(Debug, Clone, Default)]
pub(crate) struct Uses {
    pub(crate) clusters: Vec<Arc<str>>,
    pub(crate) routes: Vec<Arc<str>>,
    pub(crate) filters: Vec<Arc<str>>,
    /// It leads to a service that nobody has. A client that has another listener of this name goes
    /// on with that.
    pub(crate) vacant: bool,
    /// If `vacant`: the route or filter that such a client's listener may subscribe to.
    pub(crate) standby: Vec<(ResourceType, Named)>,
}

/// A resource with its name.
pub(crate) type Named = (Arc<str>, Arc<Encoded>);

pub(crate) fn digest(bytes: &[u8]) -> String {
    hex::encode(&Sha256::digest(bytes)[..VERSION_BYTES])
}

impl Uses {
    pub(crate) fn clusters(mut clusters: Vec<Arc<str>>) -> Self {
        clusters.sort();
        clusters.dedup();
        Self { clusters, ..Self::default() }
    }

    pub(crate) fn route(name: &str) -> Self {
        Self { routes: vec![name.into()], ..Self::default() }
    }
}

impl Encoded {
    pub(crate) fn new<M: Message + Name>(message: M, uses: Uses) -> Arc<Self> {
        let any = pack(message);
        let version = digest(&any.value);
        Self::versioned(any, version, uses, Variants::default())
    }

    pub(crate) fn versioned(
        any: Any,
        version: String,
        uses: Uses,
        variants: Variants,
    ) -> Arc<Self> {
        Arc::new(Self { any, version, uses, variants })
    }

    pub(crate) fn variants(&self) -> &Variants {
        &self.variants
    }

    pub fn any(&self) -> &Any {
        &self.any
    }

    /// A hash of the content: equal on every control plane that generates the same bytes. For a
    /// sidecar's listener it is followed by `;` and the listener's history at that proxy.
    pub fn version(&self) -> &str {
        &self.version
    }

    pub(crate) fn uses(&self) -> &Uses {
        &self.uses
    }
}

impl PartialEq for Encoded {
    fn eq(&self, other: &Self) -> bool {
        self.version == other.version && self.any.type_url == other.any.type_url
    }
}

impl Eq for Encoded {}

/// Says nothing of the content: it may be a private key.
impl fmt::Debug for Encoded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Encoded({}, {} bytes)", self.version, self.any.value.len())
    }
}

/// Resources of one type by name.
pub type Resources = BTreeMap<Arc<str>, Arc<Encoded>>;

/// Everything one Envoy runs. Clones share the encoded resources.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Config {
    pub secrets: Resources,
    pub clusters: Resources,
    pub endpoints: Resources,
    pub listeners: Resources,
    pub routes: Resources,
    pub filters: Resources,
}

impl Config {
    pub fn of(&self, kind: ResourceType) -> &Resources {
        match kind {
            ResourceType::Secret => &self.secrets,
            ResourceType::Cluster => &self.clusters,
            ResourceType::Endpoints => &self.endpoints,
            ResourceType::Listener => &self.listeners,
            ResourceType::Route => &self.routes,
            ResourceType::Filter => &self.filters,
        }
    }

    pub(crate) fn of_mut(&mut self, kind: ResourceType) -> &mut Resources {
        match kind {
            ResourceType::Secret => &mut self.secrets,
            ResourceType::Cluster => &mut self.clusters,
            ResourceType::Endpoints => &mut self.endpoints,
            ResourceType::Listener => &mut self.listeners,
            ResourceType::Route => &mut self.routes,
            ResourceType::Filter => &mut self.filters,
        }
    }

    pub fn is_empty(&self) -> bool {
        ResourceType::ALL.into_iter().all(|kind| self.of(kind).is_empty())
    }
}
