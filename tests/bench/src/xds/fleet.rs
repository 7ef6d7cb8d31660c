//! All simulated Envoys, and what they say together.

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

/// How many proxies and services there are, and what each proxy sees.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan {
    pub(crate) proxies: usize,
    pub(crate) services: usize,
    /// Services that each proxy calls.
    pub(crate) sees: usize,
}

/// Listeners for what a proxy calls begin here.
const FIRST_PORT: usize = 10_000;

impl Plan {
    /// It then has a listener for each service's name, and names none in its document.
    pub(crate) fn sees_all(self) -> bool {
        self.sees >= self.services
    }

    pub(crate) fn name(self, number: usize) -> String {
        format!("p-{number:05}")
    }

    /// The proxies that call one service.
    pub(crate) fn concerned(self) -> usize {
        if self.sees_all() { self.proxies } else { self.proxies / self.services * self.sees }
    }

    /// Proxy `number` stands for service `number` modulo the services, and calls those after it.
    pub(crate) fn document(self, number: usize) -> Value {
        let service = |at: usize| format!("s-{:04}", at % self.services);
        let address =
            format!("10.{}.{}.{}", number >> 14, (number >> 7) & 0x7f, (number & 0x7f) + 1);
        let outbound = |at: usize| json!({"port": FIRST_PORT + at, "tags": {"kuma.io/service": service(number + at)}});
        let outbounds = if self.sees_all() { 0 } else { self.sees };
        let outbounds: Vec<Value> = (1..=outbounds).map(outbound).collect();
        json!({
            "type": "Dataplane", "mesh": crate::zone::MESH, "name": self.name(number),
            "networking": {
                "address": address,
                "inbound": [{
                    "port": 80, "servicePort": 8080, "serviceAddress": "127.0.0.1",
                    "tags": {"kuma.io/service": service(number), "kuma.io/protocol": "http"},
                }],
                "outbound": outbounds,
            },
        })
    }
}

/// What one of them has seen; times are in nanoseconds since the fleet began, 0 for never.
#[derive(Debug, Default)]
struct Seen {
    last: AtomicU64,
    /// It has its listeners on the stream that is open.
    served: AtomicBool,
    was_served: AtomicBool,
}

pub(crate) struct Fleet {
    pub(crate) plan: Plan,
    pub(crate) control_plane: SocketAddr,
    pub(crate) tls: ClientTlsConfig,
    /// What each proxy shows.
    pub(crate) token: AsciiMetadataValue,
    began: Instant,
    seen: Vec<Seen>,
    served: AtomicUsize,
    responses: AtomicU64,
    bytes: AtomicU64,
    last: AtomicU64,
    failures: AtomicU64,
}

/// Where the fleet stands, to tell what comes after.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Mark {
    pub(crate) responses: u64,
    pub(crate) bytes: u64,
    at: u64,
}

impl Mark {
    /// This moment, with the counts of an earlier mark: what came in between counts.
    pub(crate) fn since(self, earlier: Self) -> Self {
        Self { at: self.at, ..earlier }
    }
}

/// Nothing takes longer than this.
const LIMIT: Duration = Duration::from_secs(300);
const LOOK: Duration = Duration::from_millis(1);

impl Fleet {
    pub(crate) fn new(
        plan: Plan,
        control_plane: SocketAddr,
        tls: ClientTlsConfig,
        token: AsciiMetadataValue,
    ) -> Arc<Self> {
        Arc::new(Self {
            plan,
            control_plane,
            tls,
            token,
            began: Instant::now(),
            seen: (0..plan.proxies).map(|_| Seen::default()).collect(),
            served: AtomicUsize::new(0),
            responses: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            last: AtomicU64::new(0),
            failures: AtomicU64::new(0),
        })
    }

    /// All of them at once; they end with the set.
    pub(crate) fn start(self: &Arc<Self>) -> JoinSet<()> {
        (0..self.plan.proxies).map(|number| envoy::run(self.clone(), number)).collect()
    }

    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    pub(crate) fn acknowledged(&self, number: usize, bytes: usize, is_served: bool) {
        let now = self.now();
        let seen = &self.seen[number];
        seen.last.store(now, Ordering::Relaxed);
        self.last.fetch_max(now, Ordering::Relaxed);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.responses.fetch_add(1, Ordering::Relaxed);
        if is_served && !seen.served.swap(true, Ordering::Relaxed) {
            seen.was_served.store(true, Ordering::Relaxed);
            self.served.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn disconnected(&self, number: usize, why: Option<anyhow::Error>) {
        if self.seen[number].served.swap(false, Ordering::Relaxed) {
            self.served.fetch_sub(1, Ordering::Relaxed);
        }
        // The first few say it for all.
        if let Some(why) = why
            && self.failures.fetch_add(1, Ordering::Relaxed) < 3
        {
            crate::output::progress(format!("proxy {number}: {why:#}"));
        }
    }

    pub(crate) fn is_served(&self, number: usize) -> bool {
        self.seen[number].served.load(Ordering::Relaxed)
    }

    /// Whether it was, since this was asked last.
    pub(crate) fn was_served(&self, number: usize) -> bool {
        self.seen[number].was_served.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn mark(&self) -> Mark {
        Mark {
            responses: self.responses.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
            at: self.now(),
        }
    }

    /// Responses and bytes since a mark.
    pub(crate) fn since(&self, mark: Mark) -> (u64, u64) {
        let now = self.mark();
        (now.responses - mark.responses, now.bytes - mark.bytes)
    }

    /// Waits for so many responses, and returns the time from the mark to the last acknowledgement.
    pub(crate) async fn responses(&self, mark: Mark, expected: usize) -> anyhow::Result<Duration> {
        self.wait("responses", || (self.since(mark).0, expected as u64)).await?;
        Ok(self.last_since(mark))
    }

    /// Waits until so many proxies have their listeners.
    pub(crate) async fn served(&self, expected: usize) -> anyhow::Result<()> {
        let count = || (self.served.load(Ordering::Relaxed) as u64, expected as u64);
        self.wait("proxies that are served", count).await
    }

    /// Waits until most have noticed that their control plane is gone.
    pub(crate) async fn gone(&self) -> anyhow::Result<()> {
        let few = (self.plan.proxies / 2) as u64;
        self.wait("proxies without a stream", || {
            let served = self.served.load(Ordering::Relaxed) as u64;
            (self.plan.proxies as u64 - served, few)
        })
        .await
    }

    /// Waits until all has gone out that a change causes: nothing came for `quiet`.
    pub(crate) async fn settled(&self, mark: Mark, quiet: Duration) -> Duration {
        loop {
            let last = self.last.load(Ordering::Relaxed).max(mark.at);
            let silent = Duration::from_nanos(self.now().saturating_sub(last));
            if silent >= quiet {
                return self.last_since(mark);
            }
            tokio::time::sleep(quiet - silent).await;
        }
    }

    fn last_since(&self, mark: Mark) -> Duration {
        Duration::from_nanos(self.last.load(Ordering::Relaxed).saturating_sub(mark.at))
    }

    async fn wait(&self, what: &str, count: impl Fn() -> (u64, u64)) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let (now, expected) = count();
            if now >= expected {
                return Ok(());
            }
            if began.elapsed() > LIMIT {
                bail!("{now} of {expected} {what} after {} s", LIMIT.as_secs());
            }
            tokio::time::sleep(LOOK).await;
        }
    }
}
