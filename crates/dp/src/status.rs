//! Reports the state of the control plane connection and of the credentials in `/ready`,
//! `/metrics` and the log.

use std::convert::Infallible;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use higuma_api::rejection::{
    ADDRESS_IN_USE, NAME_IN_USE, NOT_COVERED, NOT_REGISTERED, POD_IS_GONE, REVOKED,
};
use higuma_serve::{Metrics, Readiness};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::expiry::{self, Expiry, Kind};
use crate::{ControlPlane, lock};

const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The time to load a new credential that was written just before the previous one was rejected.
const CREDENTIAL_GRACE: Duration = Duration::from_secs(5);
/// The time for a zone to notice that this proxy's previous process is gone.
const CONFLICT_GRACE: Duration = Duration::from_secs(60);

/// Keys in the response of `/ready`.
const CONTROL_PLANE: &str = "control plane";
const CREDENTIALS: &str = "credentials";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Link {
    #[default]
    Starting,
    /// A replica has responded on the current ADS stream.
    Connected {
        address: String,
        degraded: bool,
    },
    Disconnected(String),
    Rejected(String),
}

/// State shared by the agent's tasks.
#[derive(Debug, Default)]
pub(crate) struct Status {
    /// Whether the relay may open a stream although the proxy is leaving.
    pub(crate) reconnects_to_leave: AtomicBool,
    pub(crate) link: watch::Sender<Link>,
    /// The error that prevents using the credential files on disk.
    pub(crate) reload_error: watch::Sender<Option<String>>,
    /// The certificates that Envoy has acknowledged.
    pub(crate) certificates: watch::Sender<Vec<Expiry>>,
    pub(crate) envoy_ready: watch::Sender<bool>,
    has_connected: AtomicBool,
    /// When the proxy counts as evicted, unless a replica accepts it again.
    evicted_at: Mutex<Option<Instant>>,
}

impl Status {
    /// Updates the link. A rejection persists until a replica accepts the proxy again.
    pub(crate) fn set(&self, next: Link) {
        self.has_connected.fetch_or(matches!(next, Link::Connected { .. }), Relaxed);
        match &next {
            Link::Rejected(reason) => self.schedule_eviction(reason),
            // A zone reports this as temporary, because a pod can be newer than its watch.
            Link::Disconnected(reason) if reason.contains(POD_IS_GONE) => {
                self.schedule_eviction(reason)
            }
            Link::Connected { .. } => *lock(&self.evicted_at) = None,
            Link::Starting | Link::Disconnected(_) => {}
        }

        self.link.send_if_modified(|link| {
            if *link == next
                || matches!((&*link, &next), (Link::Rejected(_), Link::Disconnected(_)))
            {
                return false;
            }
            if let Some(problem) = next.problem() {
                tracing::warn!("{problem}");
            }
            *link = next;
            true
        });
    }

    fn schedule_eviction(&self, reason: &str) {
        let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| reason.contains(phrase));
        let grace = if mentions(&[REVOKED, NOT_COVERED, NOT_REGISTERED, POD_IS_GONE]) {
            CREDENTIAL_GRACE
        } else if mentions(&[NAME_IN_USE, ADDRESS_IN_USE]) {
            CONFLICT_GRACE
        } else {
            return;
        };

        let deadline = Instant::now() + grace;
        let mut evicted_at = lock(&self.evicted_at);
        *evicted_at = Some(evicted_at.map_or(deadline, |earlier| earlier.min(deadline)));
    }

    /// Returns whether a replica has ever sent this process a configuration.
    pub(crate) fn has_connected(&self) -> bool {
        self.has_connected.load(Relaxed)
    }

    pub(crate) fn is_rejected(&self) -> bool {
        matches!(*self.link.borrow(), Link::Rejected(_))
    }

    /// Returns whether the zone rejects the proxy because its credential is revoked, its pod is gone, its document is no longer
    /// admitted, or its name or address belongs to another. The zone no longer waits for such a proxy to confirm a change.
    pub(crate) fn is_evicted(&self) -> bool {
        lock(&self.evicted_at).is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Returns the address of the replica that serves the ADS stream.
    pub(crate) fn replica(&self) -> Option<String> {
        match &*self.link.borrow() {
            Link::Connected { address, .. } => Some(address.clone()),
            _ => None,
        }
    }

    /// Keeps readiness and metrics up to date.
    pub(crate) async fn report(
        &self,
        control_plane: &ControlPlane,
        readiness: &watch::Sender<Readiness>,
        metrics: &Metrics,
    ) -> Infallible {
        let gauges = Gauges::register(metrics);
        let (mut link, mut logged) = (self.link.subscribe(), Vec::new());
        loop {
            let now = expiry::now();
            let mut expiries = control_plane.client().expiries.clone();
            expiries.extend(self.certificates.borrow().iter().cloned());
            let mut warnings: Vec<_> =
                expiries.iter().filter_map(|entry| entry.warning(now)).collect();
            warnings.extend(self.reload_error.borrow().clone());
            for warning in warnings.iter().filter(|warning| !logged.contains(*warning)) {
                tracing::warn!("{warning}");
            }
            let expired =
                |entry: &Expiry| entry.kind == Kind::WorkloadCertificate && entry.is_expired(now);
            let problem = link.borrow_and_update().problem();
            let warning = (!warnings.is_empty()).then(|| warnings.join("; "));
            let parts = [
                (CONTROL_PLANE, problem, self.is_rejected()),
                (CREDENTIALS, warning, expiries.iter().any(expired)),
            ];
            // Holding the registry's lock keeps a scrape from seeing a partial update.
            metrics.register(|_| gauges.set(self, &control_plane.addresses(), &expiries));
            readiness.send_modify(|readiness| {
                for (part, problem, blocks) in parts {
                    readiness.done(part);
                    match problem {
                        Some(problem) if blocks => readiness.wait(part, problem),
                        Some(problem) => readiness.note(part, problem),
                        None => {}
                    }
                }
            });
            logged = warnings;
            drop(tokio::time::timeout(EXPIRY_CHECK_INTERVAL, link.changed()).await);
        }
    }
}

impl Link {
    fn problem(&self) -> Option<String> {
        Some(match self {
            Self::Starting | Self::Connected { degraded: false, .. } => return None,
            Self::Connected { address, .. } => {
                format!("replica {address} is degraded (no quorum); looking for another replica")
            }
            Self::Disconnected(reason) => format!("not connected to the control plane: {reason}"),
            Self::Rejected(reason) => format!("rejected by the control plane: {reason}"),
        })
    }
}

#[derive(Default)]
struct Gauges {
    connected: Family<[(&'static str, String); 1], Gauge>,
    rejected: Gauge,
    expiry: Family<[(&'static str, String); 2], Gauge>,
}

impl Gauges {
    fn register(metrics: &Metrics) -> Self {
        let this = Self::default();
        metrics.register(|registry| {
            let help = "Whether this replica serves the proxy's ADS stream";
            registry.register("higuma_dp_control_plane_connected", help, this.connected.clone());
            let help = "Whether the control plane rejects this proxy";
            registry.register("higuma_dp_rejected", help, this.rejected.clone());
            let name = "higuma_credential_expiry_timestamp_seconds";
            registry.register(name, "Expiry time of a token or certificate", this.expiry.clone());
        });
        this
    }

    fn set(&self, status: &Status, addresses: &[String], expiries: &[Expiry]) {
        self.rejected.set(status.is_rejected().into());
        self.connected.clear();
        let current = status.replica();
        for address in addresses.iter().chain(&current) {
            let connected = Some(address) == current.as_ref();
            self.connected.get_or_create(&[("address", address.clone())]).set(connected.into());
        }
        self.expiry.clear();
        for Expiry { kind, name, validity } in expiries {
            // The encoder does not escape label values.
            let name = name.replace(['"', '\\', '\n'], "_");
            let labels = [("kind", kind.label().to_owned()), ("name", name)];
            self.expiry.get_or_create(&labels).set(validity.end);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pod_is_evicted_also_if_it_had_no_stream() {
        let status = Status::default();
        status.set(Link::Disconnected("connection refused".to_owned()));
        tokio::time::advance(CONFLICT_GRACE).await;
        assert!(!status.is_evicted());

        status.set(Link::Disconnected(format!("503: the zone {POD_IS_GONE} web")));
        tokio::time::advance(CREDENTIAL_GRACE).await;
        assert!(status.is_evicted());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_conflict_evicts_the_proxy() {
        let status = Status::default();
        status.set(Link::Rejected("the token has expired".to_owned()));
        tokio::time::advance(CONFLICT_GRACE).await;
        assert!(!status.is_evicted());

        status.set(Link::Rejected(format!("web {NAME_IN_USE}")));
        tokio::time::advance(CREDENTIAL_GRACE).await;
        assert!(!status.is_evicted());

        status.set(Link::Rejected(format!("web {NAME_IN_USE}")));
        tokio::time::advance(CONFLICT_GRACE - CREDENTIAL_GRACE).await;
        assert!(status.is_evicted());

        status.set(Link::Connected { address: "zone:5678".to_owned(), degraded: false });
        assert!(!status.is_evicted());
    }
}
