//! The fleet of simulated Envoys and its aggregate counters.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::bail;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::ClientTlsConfig;

use crate::envoy;

/// The size and connectivity of the simulated mesh.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Topology {
    pub(crate) proxies: usize,
    pub(crate) services: usize,
    /// Number of services that each proxy calls.
    pub(crate) upstreams: usize,
}

/// Base port of the outbound listeners.
const FIRST_PORT: usize = 10_000;

impl Topology {
    /// Returns whether each proxy calls every service, in which case it declares no outbounds.
    pub(crate) fn calls_all(self) -> bool {
        self.upstreams >= self.services
    }

    pub(crate) fn name(self, id: usize) -> String {
        format!("p-{id:05}")
    }

    pub(crate) fn callers_per_service(self) -> usize {
        if self.calls_all() { self.proxies } else { self.proxies / self.services * self.upstreams }
    }

    /// Returns the Dataplane of a proxy. It belongs to service `id % services` and calls the next
    /// ones.
    pub(crate) fn document(self, id: usize) -> Value {
        let service = |index: usize| format!("s-{:04}", index % self.services);
        let address = format!("10.{}.{}.{}", id >> 14, (id >> 7) & 0x7f, (id & 0x7f) + 1);
        let outbound = |index: usize| json!({"port": FIRST_PORT + index, "tags": {"kuma.io/service": service(id + index)}});
        let outbounds = if self.calls_all() { 0 } else { self.upstreams };
        let outbounds: Vec<Value> = (1..=outbounds).map(outbound).collect();
        json!({
            "type": "Dataplane", "mesh": crate::zone::MESH, "name": self.name(id),
            "networking": {
                "address": address,
                "inbound": [{
                    "port": 80, "servicePort": 8080, "serviceAddress": "127.0.0.1",
                    "tags": {"kuma.io/service": service(id), "kuma.io/protocol": "http"},
                }],
                "outbound": outbounds,
            },
        })
    }
}

/// Per-proxy state. Times are nanoseconds since the fleet started, or 0 for never.
#[derive(Debug, Default)]
struct ProxyState {
    last: AtomicU64,
    /// Whether the proxy has received its listeners on the current stream.
    served: AtomicBool,
    was_served: AtomicBool,
}

pub(crate) struct Fleet {
    pub(crate) topology: Topology,
    pub(crate) control_plane: SocketAddr,
    pub(crate) tls: ClientTlsConfig,
    /// The token shared by all proxies.
    pub(crate) token: AsciiMetadataValue,
    started: Instant,
    proxies: Vec<ProxyState>,
    served: AtomicUsize,
    responses: AtomicU64,
    bytes: AtomicU64,
    last: AtomicU64,
    failures: AtomicU64,
}

/// The fleet's counters at a point in time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Checkpoint {
    pub(crate) responses: u64,
    pub(crate) bytes: u64,
    at: u64,
}

impl Checkpoint {
    /// Combines this checkpoint's time with earlier counters, so that responses in between count.
    pub(crate) fn since(self, earlier: Self) -> Self {
        Self { at: self.at, ..earlier }
    }
}

const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Fleet {
    pub(crate) fn new(
        topology: Topology,
        control_plane: SocketAddr,
        tls: ClientTlsConfig,
        token: AsciiMetadataValue,
    ) -> Arc<Self> {
        Arc::new(Self {
            topology,
            control_plane,
            tls,
            token,
            started: Instant::now(),
            proxies: (0..topology.proxies).map(|_| ProxyState::default()).collect(),
            served: AtomicUsize::new(0),
            responses: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            last: AtomicU64::new(0),
            failures: AtomicU64::new(0),
        })
    }

    /// Starts all proxies concurrently. Dropping the set stops them.
    pub(crate) fn start(self: &Arc<Self>) -> JoinSet<()> {
        (0..self.topology.proxies).map(|id| envoy::run(self.clone(), id)).collect()
    }

    fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    pub(crate) fn acknowledged(&self, id: usize, bytes: usize, is_served: bool) {
        let now = self.now();
        let proxy = &self.proxies[id];
        proxy.last.store(now, Ordering::Relaxed);
        self.last.fetch_max(now, Ordering::Relaxed);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.responses.fetch_add(1, Ordering::Relaxed);
        if is_served && !proxy.served.swap(true, Ordering::Relaxed) {
            proxy.was_served.store(true, Ordering::Relaxed);
            self.served.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn disconnected(&self, id: usize, error: Option<anyhow::Error>) {
        if self.proxies[id].served.swap(false, Ordering::Relaxed) {
            self.served.fetch_sub(1, Ordering::Relaxed);
        }
        // Log only the first few errors.
        if let Some(error) = error
            && self.failures.fetch_add(1, Ordering::Relaxed) < 3
        {
            crate::output::progress(format!("proxy {id}: {error:#}"));
        }
    }

    pub(crate) fn is_served(&self, id: usize) -> bool {
        self.proxies[id].served.load(Ordering::Relaxed)
    }

    /// Returns whether the proxy was served since the last call.
    pub(crate) fn was_served(&self, id: usize) -> bool {
        self.proxies[id].was_served.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn checkpoint(&self) -> Checkpoint {
        Checkpoint {
            responses: self.responses.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
            at: self.now(),
        }
    }

    /// Returns the number of responses and bytes since a checkpoint.
    pub(crate) fn since(&self, checkpoint: Checkpoint) -> (u64, u64) {
        let now = self.checkpoint();
        (now.responses - checkpoint.responses, now.bytes - checkpoint.bytes)
    }

    /// Waits for `expected` responses and returns the time from the checkpoint to the last ACK.
    pub(crate) async fn wait_responses(
        &self,
        checkpoint: Checkpoint,
        expected: usize,
    ) -> anyhow::Result<Duration> {
        self.wait("responses", || (self.since(checkpoint).0, expected as u64)).await?;
        Ok(self.last_since(checkpoint))
    }

    /// Waits until `expected` proxies have their listeners.
    pub(crate) async fn wait_served(&self, expected: usize) -> anyhow::Result<()> {
        let count = || (self.served.load(Ordering::Relaxed) as u64, expected as u64);
        self.wait("proxies configured", count).await
    }

    /// Waits until at least half of the proxies have disconnected.
    pub(crate) async fn wait_disconnected(&self) -> anyhow::Result<()> {
        let half = (self.topology.proxies / 2) as u64;
        self.wait("proxies disconnected", || {
            let served = self.served.load(Ordering::Relaxed) as u64;
            (self.topology.proxies as u64 - served, half)
        })
        .await
    }

    /// Waits until no response has arrived for `quiet`, and returns the time to the last ACK.
    pub(crate) async fn wait_quiet(&self, checkpoint: Checkpoint, quiet: Duration) -> Duration {
        loop {
            let last = self.last.load(Ordering::Relaxed).max(checkpoint.at);
            let silent = Duration::from_nanos(self.now().saturating_sub(last));
            if silent >= quiet {
                return self.last_since(checkpoint);
            }
            tokio::time::sleep(quiet - silent).await;
        }
    }

    fn last_since(&self, checkpoint: Checkpoint) -> Duration {
        Duration::from_nanos(self.last.load(Ordering::Relaxed).saturating_sub(checkpoint.at))
    }

    async fn wait(&self, description: &str, count: impl Fn() -> (u64, u64)) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let (now, expected) = count();
            if now >= expected {
                return Ok(());
            }
            if started.elapsed() > WAIT_TIMEOUT {
                bail!("{now} of {expected} {description} after {} s", WAIT_TIMEOUT.as_secs());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
