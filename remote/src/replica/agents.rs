//! The agents of this replica's proxies: the state of their streams, their latest traffic reports, and
//! the queries that wait for them. All of it stays in memory.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use envoy_types::pb::envoy::config::core::v3::Node;
use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse, Resource,
};
use higuma_api::query::{
    AGENT_QUERIES_KEY, AGENT_TYPE_URL, AgentQuery, Certificate, ClusterTraffic, MAX_TRAFFIC_BYTES,
    ProxyId, ProxyStatus, QueryError, Reply, TRAFFIC_INTERVAL, TRAFFIC_NONCE, Versions,
    ZoneTraffic, decode_reply, encode,
};
use higuma_model::{Key, Kind, message, printable};
use higuma_serve::pki::CertInfo;
use higuma_xds::{Nack, Proxy, World};
use serde_json::Value;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::handshake::metadata_str;
use crate::zone::{now, random};

/// Maximum number of unanswered queries per agent.
const MAX_PENDING: usize = 32;
/// Maximum number of rejected resources kept per proxy.
const MAX_REJECTIONS: usize = 32;
/// Limits on what a proxy reports about itself.
const MAX_VERSION_CHARS: usize = 32;
const MAX_RATE: f64 = 1e9;
/// Maximum number of distinct versions that are counted.
const MAX_VERSIONS: usize = 64;

#[derive(Default)]
pub(crate) struct Agents(Mutex<HashMap<Key, Arc<Agent>>>);

/// The other end of one ADS stream.
pub(crate) struct Agent {
    key: Key,
    answers_queries: bool,
    binds_outbounds: bool,
    /// Of the agent and of Envoy.
    versions: [Box<str>; 2],
    connected_at: i64,
    state: Mutex<State>,
    has_query: Notify,
}

#[derive(Default)]
struct State {
    updated_at: i64,
    /// Numbers of responses that were sent, acknowledged and rejected.
    responses: [u64; 3],
    /// The certificate chain, the time it was issued, and the number of certificates so far.
    certificate: Option<(Arc<[u8]>, i64, u32)>,
    is_current: bool,
    rejections: Vec<(String, String)>,
    faults: Arc<[String]>,
    /// The latest report as JSON, which is parsed only on request.
    traffic: Option<(Instant, Box<str>)>,
    /// Nonces and queries.
    unsent: VecDeque<(String, String)>,
    pending: Vec<(String, oneshot::Sender<Reply>)>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Agents {
    /// Adds the agent of a new stream, replacing that of an older one.
    pub(crate) fn join(&self, proxy: &Proxy, node: &Node) -> Arc<Agent> {
        let reported = metadata_str(node, "version").filter(|text| text.len() <= MAX_TRAFFIC_BYTES);
        let reported: Value =
            reported.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let version = |part: &str| {
            let text = printable(reported[part]["version"].as_str().unwrap_or("unknown"));
            text.chars().take(MAX_VERSION_CHARS).collect()
        };
        let agent = Arc::new(Agent {
            key: proxy.key.clone(),
            answers_queries: metadata_str(node, AGENT_QUERIES_KEY).is_some(),
            binds_outbounds: proxy.bind_outbounds,
            versions: ["higumaDp", "envoy"].map(version),
            connected_at: now().0,
            state: Mutex::default(),
            has_query: Notify::new(),
        });
        if agent.answers_queries {
            agent.enqueue(TRAFFIC_NONCE.to_owned(), &AgentQuery::Traffic);
        }
        lock(&self.0).insert(proxy.key.clone(), agent.clone());
        agent
    }

    /// Removes an agent unless it has been replaced, and fails its pending queries.
    pub(crate) fn leave(&self, agent: &Arc<Agent>) {
        let mut agents = lock(&self.0);
        if agents.get(&agent.key).is_some_and(|current| Arc::ptr_eq(current, agent)) {
            agents.remove(&agent.key);
        }
        lock(&agent.state).pending.clear();
    }

    pub(crate) fn get(&self, key: &Key) -> Option<Arc<Agent>> {
        lock(&self.0).get(key).cloned()
    }

    pub(crate) fn versions(&self) -> Versions {
        let mut versions = Versions::default();
        for agent in lock(&self.0).values() {
            for (counts, version) in
                [&mut versions.agents, &mut versions.envoys].into_iter().zip(&agent.versions)
            {
                let is_counted = counts.len() < MAX_VERSIONS || counts.contains_key(&**version);
                *counts
                    .entry(if is_counted { version } else { "other" }.to_owned())
                    .or_default() += 1;
            }
        }
        versions
    }

    pub(crate) fn traffic(&self, world: &World, mesh: &str) -> ZoneTraffic {
        let is_member =
            |agent: &&Arc<Agent>| agent.key.kind() == Kind::Dataplane && agent.key.mesh() == mesh;
        let agents: Vec<_> = lock(&self.0).values().filter(is_member).cloned().collect();
        let by_name = agents.iter().filter(|agent| agent.binds_outbounds);
        ZoneTraffic {
            edges: world.edges(mesh, agents.iter().filter_map(|it| Some((&it.key, it.traffic()?)))),
            bind_outbounds: by_name.map(|agent| agent.key.name().to_owned()).collect(),
            unreported: agents.iter().filter(|agent| !agent.answers_queries).count(),
        }
    }
}

impl Agent {
    /// Waits for the agent's reply. The caller must apply a timeout.
    pub(crate) async fn query(&self, query: &AgentQuery) -> Reply {
        if !self.answers_queries {
            return Err(QueryError::Unsupported);
        }
        let (nonce, (sender, reply)) = (random().to_string(), oneshot::channel());
        {
            let mut state = lock(&self.state);
            state.pending.retain(|(_, sender)| !sender.is_closed());
            if state.pending.len().max(state.unsent.len()) >= MAX_PENDING {
                return Err(QueryError::Failed(
                    "the proxy has too many unanswered queries".to_owned(),
                ));
            }
            state.pending.push((nonce.clone(), sender));
        }
        self.enqueue(nonce, query);
        reply.await.unwrap_or(Err(QueryError::ProxyUnavailable))
    }

    fn enqueue(&self, nonce: String, query: &AgentQuery) {
        lock(&self.state).unsent.push_back((nonce, encode(query)));
        self.has_query.notify_one();
    }

    /// Waits for a query to send on the stream. Cancel safe.
    pub(super) async fn next_query(&self) -> DeltaDiscoveryResponse {
        loop {
            if let Some((nonce, name)) = lock(&self.state).unsent.pop_front() {
                let (type_url, resources) =
                    (AGENT_TYPE_URL.to_owned(), vec![message!(Resource { name })]);
                return message!(DeltaDiscoveryResponse { type_url, nonce, resources });
            }
            self.has_query.notified().await;
        }
    }

    /// Counts a request from Envoy, or handles one from the agent itself and returns true.
    pub(super) fn on_request(&self, request: &DeltaDiscoveryRequest) -> bool {
        let (mut state, nonce) = (lock(&self.state), &request.response_nonce);
        if request.type_url != AGENT_TYPE_URL {
            state.responses[1 + usize::from(request.error_detail.is_some())] +=
                u64::from(!nonce.is_empty());
            return false;
        }
        let payload = request.resource_names_subscribe.first().map_or("", String::as_str);
        if nonce == TRAFFIC_NONCE {
            state.traffic =
                (payload.len() <= MAX_TRAFFIC_BYTES).then(|| (Instant::now(), payload.into()));
        } else if let Some(index) = state.pending.iter().position(|(own, _)| own == nonce) {
            // The caller may have timed out.
            drop(state.pending.swap_remove(index).1.send(decode_reply(payload.as_bytes())));
        }
        true
    }

    pub(super) fn on_response(&self) {
        let mut state = lock(&self.state);
        (state.responses[0], state.updated_at) = (state.responses[0] + 1, now().0);
    }

    pub(super) fn set_certificate(&self, chain: Option<&Arc<[u8]>>) {
        let certificate = &mut lock(&self.state).certificate;
        if certificate.as_ref().map(|(known, ..)| known) != chain {
            let count = certificate.as_ref().map_or(0, |(.., count)| *count);
            *certificate = chain.map(|chain| (chain.clone(), now().0, count + 1));
        }
    }

    pub(super) fn set_delivery(&self, is_current: bool, nacks: &[Nack], faults: &Arc<[String]>) {
        let rejections =
            nacks.iter().take(MAX_REJECTIONS).map(|it| (it.name.to_string(), it.error.clone()));
        let mut state = lock(&self.state);
        (state.is_current, state.rejections, state.faults) =
            (is_current, rejections.collect(), faults.clone());
    }

    fn traffic(&self) -> Option<Vec<ClusterTraffic>> {
        let state = lock(&self.state);
        let (_, report) =
            state.traffic.as_ref().filter(|(at, _)| at.elapsed() < 3 * TRAFFIC_INTERVAL)?;
        let mut clusters: Vec<ClusterTraffic> = serde_json::from_str(report).ok()?;
        clusters.retain(|ClusterTraffic { rates, .. }| {
            let values = [rates.requests, rates.connections, rates.open, rates.errors];
            values.iter().all(|value| (0.0..MAX_RATE).contains(value))
        });
        Some(clusters)
    }

    pub(crate) fn status(&self, world: &World) -> ProxyStatus {
        let state = lock(&self.state);
        let certificate = state.certificate.as_ref().and_then(|(chain, issued_at, generation)| {
            let mtls = world.mtls(self.key.mesh()).cloned().unwrap_or_default();
            Some(Certificate {
                issued_at: *issued_at,
                expires_at: CertInfo::from_pem(std::str::from_utf8(chain).ok()?).ok()?.not_after
                    * 1000,
                generation: *generation,
                backend: mtls.signed_by,
                trusted_backends: mtls.trusts.into_iter().collect(),
            })
        });
        let ([sent, acknowledged, rejected], [agent, envoy]) = (state.responses, &self.versions);
        ProxyStatus {
            id: ProxyId {
                scope: self.key.proxy_scope().to_owned(),
                name: self.key.name().to_owned(),
            },
            connected_at: self.connected_at,
            updated_at: state.updated_at,
            sent,
            acknowledged,
            rejected,
            agent_version: agent.to_string(),
            envoy_version: envoy.to_string(),
            certificate,
            binds_outbounds: self.binds_outbounds,
            is_current: state.is_current,
            rejections: state.rejections.clone(),
            faults: state.faults.to_vec(),
        }
    }
}
