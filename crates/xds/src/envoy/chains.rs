//! Decides which filter chains of a sidecar's listener survive an update (ADR 0089).
//!
//! Envoy closes a connection when its filter chain changes or is removed, and only then. So a chain
//! with outdated HTTP timeouts is retained, and the mTLS chains are renamed when a caller loses access.
//!
//! Both depend on what the proxy ran before. That [`History`] is part of the listener's resource
//! version, which Envoy reports to whichever control plane it connects to next.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use envoy_types::pb::envoy::config::core::v3::address::Address;
use envoy_types::pb::envoy::config::listener::v3::{FilterChain, Listener, filter::ConfigType};
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3::HttpConnectionManager;
use envoy_types::pb::google::protobuf::Any;
use higuma_model::{fnv1a, message, vip};
use higuma_policy::plan::{ConnectionSettings, Limit};
use prost::{Message as _, Name as _};
use serde::{Deserialize, Serialize};

use super::message::{duration, pack};
use super::permitted::{self, Permitted};
use super::{fallback, matcher};
use crate::config::{Encoded, References};
use crate::plan::{ListenerPlan, UnmeshedAccess};

/// Separates the hash of the desired listener from the history in a resource version.
const SEPARATOR: char = ';';
/// Distinct timeout settings whose chains a listener retains. Each costs Envoy one more chain.
const MAX_TIMEOUTS: usize = 16;
/// The same if the destination's owner sets them, who must not be able to enlarge its clients.
const MAX_PRODUCER_TIMEOUTS: usize = 3;
/// A larger listener retains fewer.
const MAX_RETAINED_BYTES: usize = 2 << 20;
/// With more external servers, any change of them counts as a removal.
const MAX_EXTERNAL_SERVERS: usize = 32;
/// Each time that instances replace an external server again, a listener retains one more generation of chains.
const MAX_RETAINED_GENERATIONS: u32 = 3;
/// A longer history was not written by a control plane.
const MAX_HISTORY_BYTES: usize = permitted::MAX_BYTES + 2048;

/// The settings under which a listener accepted its open connections.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct History {
    /// Number of times a caller has lost access. Part of the mTLS chain names.
    #[serde(rename = "g")]
    generation: u32,
    /// The current setting first. Empty for TCP.
    #[serde(rename = "t")]
    timeouts: Vec<Timeouts>,
    #[serde(rename = "p", skip_serializing_if = "Option::is_none")]
    permitted: Option<Permitted>,
    /// See [`ListenerPlan::external_servers`](crate::plan::ListenerPlan). The agent of a revoked proxy looks for
    /// this key.
    #[serde(rename = "external", default, skip_serializing_if = "Vec::is_empty")]
    external_servers: Vec<u64>,
    #[serde(rename = "u", default, skip_serializing_if = "Option::is_none")]
    unmeshed: Option<UnmeshedAccess>,
    /// Number of times a server outside the mesh was denied or routed away from, after which a denial would miss its
    /// connections. Part of the plaintext chain's name, because no other proxy could close them.
    #[serde(rename = "e", default, skip_serializing_if = "is_zero")]
    external_generation: u32,
    #[serde(rename = "r", default, skip_serializing_if = "Replaced::is_empty")]
    replaced: Replaced,
}

/// The external servers that instances have replaced. Their connections stay open, in the chains of earlier generations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Replaced {
    /// See [`ListenerPlan::replaced_servers`](crate::plan::ListenerPlan). The agent looks for this key too.
    #[serde(rename = "external", default, skip_serializing_if = "Vec::is_empty")]
    servers: Vec<u64>,
    /// How many generations before the current one keep their chains.
    #[serde(rename = "n", default, skip_serializing_if = "is_zero")]
    generations: u32,
}

impl Replaced {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// The idle and request header timeouts in milliseconds (0: none), which routes cannot carry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Timeouts(u64, u64);

impl History {
    pub(super) fn tcp(permitted: Option<Permitted>) -> Self {
        Self { permitted, ..Self::default() }
    }

    pub(super) fn http(plan: &ConnectionSettings, permitted: Option<Permitted>) -> Self {
        let millis = |limit| match limit {
            Limit::After(time) => u64::try_from(time.as_millis().max(1)).unwrap_or(u64::MAX),
            Limit::Never => 0,
        };
        let timeouts = Timeouts(millis(plan.idle), millis(plan.request_headers));
        Self { timeouts: vec![timeouts], permitted, ..Self::default() }
    }

    /// Adds the servers outside the mesh that a listener leads to.
    pub(super) fn with_servers_of(mut self, plan: &ListenerPlan) -> Self {
        self.unmeshed = plan.unmeshed;

        let servers = &plan.external_servers;
        if servers.len() + plan.replaced_servers.len() <= MAX_EXTERNAL_SERVERS {
            self.replaced.servers.clone_from(&plan.replaced_servers);
        }
        if servers.len() <= MAX_EXTERNAL_SERVERS {
            return Self { external_servers: servers.clone(), ..self };
        }

        let combined = fnv1a(servers.iter().flat_map(|server| server.to_le_bytes()));
        Self { external_servers: vec![combined], ..self }
    }

    /// Returns whether the connections to any of the `servers` must close.
    fn lacks_any(&self, servers: &[u64]) -> bool {
        let is_kept = |server| {
            self.external_servers.contains(server) || self.replaced.servers.contains(server)
        };
        !servers.iter().all(is_kept)
    }

    fn lacks_external_server_of(&self, earlier: &Self) -> bool {
        self.lacks_any(&earlier.external_servers) || self.lacks_any(&earlier.replaced.servers)
    }

    /// Starts a new generation if the current chain has led to a server that no longer gets new connections.
    fn continue_generations(&mut self, earlier: &Self) {
        let is_denied =
            self.lacks_any(&earlier.external_servers) || self.denies_unmeshed_of(earlier);
        let is_replaced =
            earlier.external_servers.iter().any(|server| !self.external_servers.contains(server));
        let step = u32::from(is_denied || is_replaced);
        self.external_generation = earlier.external_generation.wrapping_add(step);

        let retained = if is_denied {
            0
        } else if self.lacks_any(&earlier.replaced.servers) {
            step
        } else {
            earlier.replaced.generations.saturating_add(step)
        };
        self.replaced.generations = retained.min(MAX_RETAINED_GENERATIONS);
    }

    fn denies_unmeshed_of(&self, earlier: &Self) -> bool {
        earlier.unmeshed == Some(UnmeshedAccess::Allowed)
            && self.unmeshed == Some(UnmeshedAccess::Denied)
    }

    fn parse(version: &str) -> Option<Self> {
        let (_, json) = version.split_once(SEPARATOR)?;
        (json.len() <= MAX_HISTORY_BYTES).then(|| serde_json::from_str(json).ok())?
    }

    /// Parses the histories of two versions. Returns `None` if their protocols differ.
    fn parse_both(earlier: &str, later: &str) -> Option<(Self, Self)> {
        let (earlier, later) = (Self::parse(earlier)?, Self::parse(later)?);
        (earlier.timeouts.is_empty() == later.timeouts.is_empty()).then_some((earlier, later))
    }

    fn version(&self, hash: &str) -> String {
        let json = serde_json::to_string(self).expect("invariant: History contains no maps");
        format!("{hash}{SEPARATOR}{json}")
    }

    fn after(mut self, earlier: &Self) -> Self {
        if let (Some(now), Some(before)) = (&self.permitted, &earlier.permitted) {
            self.generation = earlier.generation.wrapping_add(u32::from(!now.includes(before)));
        }
        self.continue_generations(earlier);

        for timeouts in &earlier.timeouts {
            if self.timeouts.len() < MAX_TIMEOUTS && !self.timeouts.contains(timeouts) {
                self.timeouts.push(*timeouts);
            }
        }
        self
    }

    /// Returns the name of the plaintext chain, and then those of the retained generations.
    fn plaintext_names(&self) -> Vec<String> {
        let name = |age| match self.external_generation.wrapping_sub(age) {
            0 => "plaintext".to_owned(),
            generation => format!("plaintext-{generation}"),
        };
        (0..=self.replaced.generations).map(name).collect()
    }

    /// Expands a listener that has at most one mTLS and one plaintext chain, apart from its [`fallback`].
    fn apply(&self, mut listener: Listener) -> Listener {
        let fallback = fallback::take(&mut listener);
        let (mut mtls, mut plaintext) = (None, None);
        for chain in std::mem::take(&mut listener.filter_chains) {
            let (names, current) = match chain.transport_socket {
                Some(_) => (vec![format!("mtls-{}", self.generation)], &mut mtls),
                None => (self.plaintext_names(), &mut plaintext),
            };

            let mut chains = Vec::new();
            for name in names {
                let chain = message!(FilterChain { name, ..chain.clone() });
                match &*self.timeouts {
                    [] => chains.push(chain),
                    all => chains.extend(all.iter().map(|timeouts| timeouts.apply(chain.clone()))),
                }
            }
            *current = Some(chains[0].name.clone());
            listener.filter_chains.extend(chains);
        }

        let mut matcher = matcher::sidecar(mtls, plaintext);
        if binds_vip(&listener) {
            matcher = matcher::for_local_clients(matcher);
        }
        listener.filter_chain_matcher = Some(matcher);
        if let Some(fallback) = fallback {
            fallback.insert_into(&mut listener);
        }
        listener
    }
}

/// Returns whether the listener's own socket has a VIP. Unlike a loopback address, any neighbor of the host can reach that.
fn binds_vip(listener: &Listener) -> bool {
    let address = listener.address.as_ref().and_then(|address| address.address.as_ref());
    let Some(Address::SocketAddress(socket)) = address else { return false };
    listener.bind_to_port.is_none() && socket.address.parse().is_ok_and(vip::is_in_range)
}

impl Timeouts {
    fn apply(self, mut chain: FilterChain) -> FilterChain {
        let Self(idle, headers) = self;
        chain.name = format!("{}-idle-{idle}ms-headers-{headers}ms", chain.name);
        for filter in &mut chain.filters {
            if let Some(ConfigType::TypedConfig(config)) = &mut filter.config_type
                && config.type_url == HttpConnectionManager::type_url()
            {
                let mut manager = HttpConnectionManager::decode(&*config.value)
                    .expect("invariant: this crate encoded it");
                manager.common_http_protocol_options.get_or_insert_default().idle_timeout =
                    duration(Duration::from_millis(idle));
                manager.request_headers_timeout = duration(Duration::from_millis(headers));
                *config = pack(manager);
            }
        }
        chain
    }
}

/// The variants of a desired listener by version, so that proxies with equal histories share one.
#[derive(Default)]
pub(crate) struct Variants(Mutex<BTreeMap<String, Weak<Encoded>>>);

/// A desired listener with the chains that one history retains.
pub(crate) struct Successor {
    desired: Arc<Encoded>,
    history: History,
}

impl Successor {
    pub(crate) fn encode(&self) -> Any {
        pack(self.history.apply(decode(&self.desired)))
    }

    pub(crate) fn max_size(&self) -> usize {
        /// Covers longer timeouts, and the names of chains that contain them.
        const GROWTH_BYTES: usize = 256;

        let chains = self.history.timeouts.len().max(1) * self.history.plaintext_names().len();
        (self.desired.size() + GROWTH_BYTES) * chains
    }
}

/// Encodes a listener for a proxy that has no earlier version of it.
pub(super) fn encode(listener: Listener, history: &History, uses: References) -> Arc<Encoded> {
    let any = pack(history.apply(listener));
    let version = history.version(&crate::config::digest(&any.value));
    Encoded::with_version(any, version, uses)
}

/// Returns the variant of `desired` for a proxy that runs version `earlier`, which is untrusted.
pub(crate) fn successor(desired: &Arc<Encoded>, earlier: &str) -> Arc<Encoded> {
    let differs = desired.version() != earlier;
    let both = differs.then(|| History::parse_both(earlier, desired.version())).flatten();
    let Some((earlier, initial)) = both else { return desired.clone() };
    let mut history = initial.after(&earlier);
    let generation_bytes = desired.size() * history.plaintext_names().len();
    history.timeouts.truncate(1 + MAX_RETAINED_BYTES / generation_bytes);
    if desired.refs().has_producer_timeouts {
        history.timeouts.truncate(MAX_PRODUCER_TIMEOUTS);
    }

    let version = history.version(desired.version().split(SEPARATOR).next().unwrap_or_default());
    if version == desired.version() {
        return desired.clone();
    }
    let mut variants = desired.variants().0.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(variant) = variants.get(&version).and_then(Weak::upgrade) {
        return variant;
    }
    let successor = Successor { desired: desired.clone(), history };
    let variant = Encoded::from_successor(successor, version.clone(), desired.refs().clone());
    variants.retain(|_, variant| variant.strong_count() > 0);
    variants.insert(version, Arc::downgrade(&variant));
    variant
}

/// Returns `version` with another hash, and the same history if it has one.
pub(crate) fn with_hash(version: &str, hash: &str) -> String {
    format!("{hash}{}", &version[version.find(SEPARATOR).unwrap_or(version.len())..])
}

/// Returns whether a listener with this resource version proxies traffic.
pub(crate) fn has_history(version: &str) -> bool {
    version.contains(SEPARATOR)
}

/// Returns whether the update between two listener versions disconnects callers that lost access.
pub(crate) fn revokes_access(earlier: &str, later: &str) -> bool {
    History::parse_both(earlier, later).is_some_and(|(earlier, later)| {
        let both_have_rbac = earlier.permitted.is_some() && later.permitted.is_some();
        both_have_rbac && earlier.generation != later.generation
    })
}

/// The reason an update closes connections that may still be permitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CloseReason {
    AccessRevoked,
    ExternalServerRemoved,
    EgressPermissionsChanged,
    PassthroughChanged,
    MtlsToggled,
    ListenerReplaced,
}

/// Returns the reason, if any, that updating `earlier` to `desired` closes permitted connections.
pub(crate) fn close_reason(earlier: &Encoded, desired: &Arc<Encoded>) -> Option<CloseReason> {
    if *earlier == **desired || earlier.refs().is_placeholder || desired.refs().is_placeholder {
        return None;
    }
    let histories = History::parse_both(earlier.version(), desired.version());
    if histories.is_some_and(|(earlier, later)| later.lacks_external_server_of(&earlier)) {
        return Some(CloseReason::ExternalServerRemoved);
    }

    let later = successor(desired, earlier.version());
    if revokes_access(earlier.version(), later.version()) {
        return Some(CloseReason::AccessRevoked);
    }
    let [(old_chains, old), (new_chains, new)] = [earlier, &*later].map(|listener| {
        let mut rest = message!(Listener { filter_chain_matcher: None, ..decode(listener) });
        (std::mem::take(&mut rest.filter_chains), rest)
    });
    let is_mtls = |chain: &FilterChain| chain.transport_socket.is_some();
    if old_chains.iter().any(is_mtls) != new_chains.iter().any(is_mtls) {
        return Some(CloseReason::MtlsToggled);
    }
    // STRICT mode is meant to close plaintext connections.
    let is_strict = new_chains.iter().all(is_mtls);
    let mut permitted = old_chains.iter().filter(|chain| is_mtls(chain) || !is_strict);
    let survives = old == new && permitted.all(|chain| new_chains.contains(chain));
    (!survives).then_some(CloseReason::ListenerReplaced)
}

fn decode(listener: &Encoded) -> Listener {
    Listener::decode(&*listener.any().value).expect("invariant: this crate encoded it")
}
