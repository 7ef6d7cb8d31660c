//! A fleet of fake Envoys, each with its own TLS connection, and their aggregate counters.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use higuma_api::insight::Rates;
use higuma_api::query::{
    AGENT_QUERIES_KEY, AGENT_TYPE_URL, AgentQuery, ClusterTraffic, ProbeOutcome, ProbeResult,
    Reply, TRAFFIC_NONCE, encode,
};
use higuma_lab::{Lab, eventually, port};
use higuma_testkit::{
    AdsClient, AdsStream, DeltaDiscoveryRequest as Request, DeltaDiscoveryResponse as Response,
    XdsType, message,
};
use prost::Message as _;
use serde_json::json;
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use tonic::transport::{ClientTlsConfig, Endpoint};

use super::{Case, MESH, ROUTED_SERVICE, ZONE, service};
use crate::report::progress;
use crate::support::client_tls;

/// These timers match the bootstrap configuration of `higuma dp run`.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const RECONNECT_BASE_MS: u64 = 200;
const RECONNECT_MAX_MS: u64 = 2_000;
/// Envoy's HTTP/2 window size, large enough that flow control never delays a response.
const WINDOW_BYTES: u32 = 16 << 20;
/// Time without responses after which a change counts as fully propagated.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
const WAIT_TIMEOUT: Duration = Duration::from_secs(600);
const MAX_LOGGED_DISCONNECTS: usize = 3;

#[derive(Debug, Clone, Copy)]
pub(super) struct Counters {
    /// Number of proxies that have received listeners on their current stream.
    pub(super) configured: usize,
    pub(super) responses: usize,
    /// Number of resources that were sent or removed.
    pub(super) resources: usize,
    /// Number of proxies that have received the route of [`ROUTED_SERVICE`] in this round.
    pub(super) routed: usize,
    /// Number of proxies that have received anything in this round.
    pub(super) updated: usize,
    round: usize,
    pub(super) bytes: usize,
    pub(super) last_ack: Instant,
    disconnects: usize,
}

pub(super) struct Fleet {
    pub(super) case: Case,
    server: SocketAddr,
    tls: ClientTlsConfig,
    /// The token shared by all proxies.
    token: String,
    counters: Mutex<Counters>,
    violation: OnceLock<String>,
    /// The interval of each proxy's traffic reports, once they have started.
    reports: SetOnce<Duration>,
    pub(super) has_stopped_reports: AtomicBool,
}

impl Fleet {
    pub(super) async fn new(lab: &Lab, case: Case) -> Result<Arc<Self>> {
        let (rest, claims) =
            (lab.rest("global").or_else(|_| lab.rest(ZONE))?, json!({"mesh": MESH}));
        let issue =
            || async { rest.request("POST", "/tokens/dataplane", Some(&claims)).await?.ok() };
        let token = eventually("the zone issues a token", issue).await?.body;
        let (server, tls) = ((lab.address(ZONE)?, port::ADS).into(), client_tls(lab)?);
        let last_ack = Instant::now();
        let counters = Counters {
            configured: 0,
            responses: 0,
            resources: 0,
            routed: 0,
            updated: 0,
            round: 0,
            bytes: 0,
            last_ack,
            disconnects: 0,
        }
        .into();
        let (violation, reports) = (OnceLock::new(), SetOnce::new());
        Ok(Arc::new(Self {
            case,
            server,
            tls,
            token,
            counters,
            violation,
            reports,
            has_stopped_reports: false.into(),
        }))
    }

    /// Makes every proxy report traffic to each of its upstreams from now on.
    pub(super) fn report_traffic(&self, interval: Duration) {
        let _ = self.reports.set(interval);
    }

    /// Waits until a proxy's next report is due, and returns it. The proxies take turns evenly.
    async fn next_report(&self, id: usize, due: &mut Option<tokio::time::Instant>) -> Request {
        let (interval, Case { proxies, services, upstreams, .. }) =
            (*self.reports.wait().await, self.case);
        let first = tokio::time::Instant::now() + interval.mul_f64(id as f64 / proxies as f64);
        let due = due.get_or_insert(first);
        tokio::time::sleep_until(*due).await;
        *due += interval;
        let clusters = (1..=upstreams).map(|offset| ClusterTraffic {
            cluster: service((id + offset) % services),
            zones: [ZONE.to_owned()].into(),
            rates: Rates { requests: 12.5, errors: 0.2, ..Rates::default() },
        });
        agent_message(TRAFFIC_NONCE, encode(&clusters.collect::<Vec<_>>()))
    }

    /// Starts all proxies concurrently. Dropping the set stops them.
    pub(super) fn start(self: &Arc<Self>) -> JoinSet<()> {
        (0..self.case.proxies).map(|id| self.clone().run_proxy(id)).collect()
    }

    /// Returns the counters. Fails if a proxy has received an unsafe update.
    pub(super) fn counters(&self) -> Result<Counters> {
        self.violation.get().map_or_else(|| Ok(*self.lock()), |error| Err(anyhow!("{error}")))
    }

    pub(super) async fn wait(
        &self,
        condition: &str,
        is_met: impl Fn(&Counters) -> bool,
    ) -> Result<Counters> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let counters = self.counters()?;
            if is_met(&counters) {
                return Ok(counters);
            }
            ensure!(Instant::now() < deadline, "timed out waiting until {condition}: {counters:?}");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    pub(super) async fn wait_quiet(&self) -> Result<Counters> {
        self.wait("responses stop", |now| now.last_ack.elapsed() >= QUIET_PERIOD).await
    }

    /// Waits until responses stop, then starts a new round.
    pub(super) async fn start_round(&self) -> Result<Counters> {
        self.wait_quiet().await?;
        let mut counters = self.lock();
        (counters.round, counters.routed, counters.updated) = (counters.round + 1, 0, 0);
        Ok(*counters)
    }

    fn lock(&self) -> MutexGuard<'_, Counters> {
        self.counters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs one proxy, reconnecting forever.
    async fn run_proxy(self: Arc<Self>, id: usize) {
        let outbounds = if self.case.calls_all() { 0 } else { self.case.upstreams };
        let mut client = AdsClient::new(&[
            ("dataplane.resource", self.case.dataplane(id, outbounds).to_string()),
            (AGENT_QUERIES_KEY, "true".to_owned()),
            ("higuma.instance", format!("bench-{id}")),
            (
                "higuma.bind-outbounds",
                (self.case.calls_all() && !self.case.is_transparent).to_string(),
            ),
        ]);
        let mut backoff_ms = RECONNECT_BASE_MS;
        loop {
            let mut configured = false;
            if let Err(error) = self.run_stream(id, &mut client, &mut configured).await {
                let mut counters = self.lock();
                counters.configured -= usize::from(configured);
                counters.disconnects += 1;
                if counters.disconnects <= MAX_LOGGED_DISCONNECTS {
                    progress(format!("proxy {id} disconnected: {:.200}", error.to_string()));
                }
            }
            // Approximate Envoy's jitter deterministically.
            let jitter = (id as u64 * 7919) % backoff_ms;
            tokio::time::sleep(Duration::from_millis(backoff_ms / 2 + jitter / 2)).await;
            backoff_ms =
                if configured { RECONNECT_BASE_MS } else { (backoff_ms * 2).min(RECONNECT_MAX_MS) };
        }
    }

    async fn run_stream(
        &self,
        id: usize,
        client: &mut AdsClient,
        configured: &mut bool,
    ) -> Result<()> {
        // A source address per proxy emulates many hosts.
        let source = Ipv4Addr::new(127, 100, (id >> 7) as u8, (id & 0x7f) as u8 + 1);
        let channel = Endpoint::from_shared(format!("https://{}", self.server))?
            .local_address(Some(source.into()))
            .tls_config(self.tls.clone())?
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .connect()
            .await?;
        let mut stream = AdsStream::open(channel, Some(&self.token), client.connect()).await?;
        let (routed_service, mut routed_in, mut updated_in) = (service(ROUTED_SERVICE), None, None);
        let mut due = None;
        loop {
            let response = tokio::select! {
                            response = stream.receive() => response?,
                            report = self.next_report(id, &mut due) => {
                                if !self.has_stopped_reports.load(Ordering::Relaxed) {
            stream.send(vec![report]);
            }
                                continue;
                            }
                        };
            if response.type_url == AGENT_TYPE_URL {
                stream.send(answer(&response).into_iter().collect());
                continue;
            }
            stream.send(client.accept(&response).inspect_err(|error| {
                self.violation.get_or_init(|| format!("proxy {id}: {error}"));
            })?);
            let kind = XdsType::from_url(&response.type_url);
            let is_listeners = kind == Some(XdsType::Listener);
            let has_route = kind == Some(XdsType::Route)
                && response.resources.iter().any(|route| route.name.contains(&routed_service));
            let (bytes, mut counters) = (response.encoded_len(), self.lock());
            counters.configured +=
                usize::from(is_listeners && !std::mem::replace(configured, true));
            counters.responses += 1;
            counters.resources += response.resources.len() + response.removed_resources.len();
            let round = counters.round;
            counters.routed += usize::from(has_route && routed_in.replace(round) != Some(round));
            counters.updated += usize::from(updated_in.replace(round) != Some(round));
            counters.bytes += bytes;
            counters.last_ack = Instant::now();
        }
    }
}

fn agent_message(nonce: &str, payload: String) -> Request {
    let (type_url, response_nonce) = (AGENT_TYPE_URL.to_owned(), nonce.to_owned());
    message!(Request { type_url, response_nonce, resource_names_subscribe: vec![payload] })
}

/// Answers a probe as the agent of a healthy application would.
fn answer(response: &Response) -> Option<Request> {
    let Ok(AgentQuery::Probe(probe)) = serde_json::from_str(&response.resources.first()?.name)
    else {
        return None;
    };
    let outcomes = vec![ProbeOutcome::Reachable; probe.targets.len()];
    let reply: Reply =
        Ok(encode(&ProbeResult { outcomes, rate_limited: None, is_unhealthy: false }));
    Some(agent_message(&response.nonce, encode(&reply)))
}
