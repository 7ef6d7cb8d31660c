//! How far zones are, from their reports. In memory: versions that are acknowledged never enter
//! the log, which would feed itself.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use higuma_kds::inbox::{CredentialNotice, ZoneReport};
use higuma_kds::wire::Direction;
use higuma_model::{Key, Kind, Snapshot};
use higuma_rest::expiry::Notice;
use higuma_rest::{Laggard, Progress, ProxyProgress, ReplicaProgress, ZoneProgress};
use higuma_store::Store;
use prost::bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;

use super::known::{Here, Known, Reported, STALE, learned};
use super::streams::Streams;

/// Proxies that a report names at most; those that lag come first.
const MAX_LAGGARDS: usize = 16;

/// The last report of each zone: of those whose streams are here, and what other nodes told last of theirs.
#[derive(Clone)]
pub(crate) struct Reports {
    store: Store,
    here: Here,
    elsewhere: Arc<watch::Sender<BTreeMap<String, Known>>>,
}

impl Reports {
    pub(super) fn new(store: Store, streams: Streams) -> Self {
        let here = Here { streams, reports: Arc::default() };
        // Not of itself: the store would hold itself.
        let told = here.clone();
        store.tell(move |question| told.tell(question));
        Self { store, here, elsewhere: Arc::default() }
    }

    /// Takes a report of a zone that is known, in versions of this cluster.
    pub(super) fn take(&self, report: ZoneReport) {
        let snapshot = self.store.snapshot();
        let known = snapshot.get(&Key::new(Kind::Zone, "", &report.zone)).is_some();
        let ours = report.received == 0 || report.cluster_id == snapshot.cluster().to_string();
        if !known || !ours {
            tracing::debug!(zone = report.zone, known, ours, "a report is passed over");
            return;
        }
        let reached = reached(&snapshot, &report.zone, report.received);
        let reported = Reported { at: Instant::now(), reached, report: Box::new(report) };
        self.here.reports.send_modify(|by_zone| {
            by_zone.insert(reported.report.zone.clone(), reported);
        });
    }

    /// What this node tells others of the zones that it holds.
    pub(super) fn tell(&self, question: &[u8]) -> Bytes {
        self.here.tell(question)
    }

    /// Forgets the zones without a stream here: another node knows more of them.
    pub(super) fn keep(&self, streams: &Streams) {
        self.here.reports.send_modify(|by_zone| by_zone.retain(|zone, _| streams.any(zone)));
    }

    /// What is known of a zone, and up to which version that still holds in this state.
    fn now(&self, zone: &str, snapshot: &Snapshot) -> Option<Known> {
        let known = match self.here.of(zone) {
            Some(known) => known,
            None => self.elsewhere.borrow().get(zone)?.clone(),
        };
        match known {
            Known::Reported(reported) if reported.at.elapsed() >= STALE => None,
            Known::Reported(mut reported) => {
                reported.reached = reached(snapshot, zone, reported.reached);
                Some(Known::Reported(reported))
            }
            Known::Fenced(why) => Some(Known::Fenced(why)),
        }
    }
}

impl Progress for Reports {
    fn refresh(&self) -> BoxFuture<'_, ()> {
        async {
            let told = self.store.ask_others(Bytes::new()).await;
            self.elsewhere.send_replace(learned(told.into_values()));
        }
        .boxed()
    }

    fn zone(&self, zone: &str) -> Option<ZoneProgress> {
        let snapshot = self.store.snapshot();
        let reported = match self.now(zone, &snapshot)? {
            Known::Reported(reported) => reported,
            Known::Fenced(why) => {
                return Some(ZoneProgress { fenced: Some(why), ..ZoneProgress::default() });
            }
        };
        let lowest = reported.holds(reported.report.version);
        let laggards = reported.report.laggards.iter().map(|laggard| Laggard {
            mesh: laggard.mesh.clone(),
            name: laggard.name.clone(),
            version: reported.holds(laggard.version),
            reason: laggard.reason.clone(),
        });
        let report = &reported.report;
        let replicas = report.replicas.iter().map(|replica| ReplicaProgress {
            id: replica.id,
            silent: replica.silent,
            received: reported.holds(replica.received),
            in_sync: replica.in_sync,
        });
        Some(ZoneProgress {
            // Older zones report only `version`.
            connected_version: reported.holds(report.connected_version).max(lowest),
            local_version: None,
            silent: report.silent,
            removed: report.removed.clone(),
            pending: Some(report.pending.clone()).filter(|pending| !pending.is_empty()),
            rejected: Some(report.rejected.clone()).filter(|rejected| !rejected.is_empty()),
            replicas: replicas.collect(),
            received: reported.reached,
            version: lowest,
            proxies: reported.report.proxies,
            behind: reported.report.behind,
            laggards: laggards.collect(),
            age_ms: reported.age_ms(),
            up_to_date: lowest >= snapshot.version(),
            fenced: None,
        })
    }

    fn credential_notices(&self, zone: &str) -> Vec<Notice> {
        let Some(Known::Reported(reported)) = self.now(zone, &self.store.snapshot()) else {
            return Vec::new();
        };
        let convert = |CredentialNotice { mesh, proxy, message, rejected }| Notice {
            zone: zone.to_owned(),
            mesh,
            proxy,
            message,
            rejected,
        };
        reported.report.credentials.into_iter().map(convert).collect()
    }

    fn proxy(&self, key: &Key, zone: &str) -> Option<ProxyProgress> {
        let snapshot = self.store.snapshot();
        let Known::Reported(reported) = self.now(zone, &snapshot)? else { return None };
        // A laggard is named as in its zone; here it has a hashed name.
        let name = snapshot.get(key)?.display_name().to_owned();
        let laggards = &reported.report.laggards;
        let named = laggards.iter().find(|l| l.mesh == key.mesh() && l.name == name);
        let version = match named {
            _ if !reported.report.rejected.is_empty() => 0,
            Some(laggard) => laggard.version,
            None if names_all_that_lag(&reported.report) => {
                let replicas = reported.report.replicas.iter().filter(|replica| !replica.silent);
                replicas.map(|replica| replica.received).fold(reported.report.received, u64::min)
            }
            None => reported.report.version,
        };
        let version = reported.holds(version);
        let up_to_date = version >= snapshot.version();
        let why = |text: &str| (!up_to_date).then(|| text.to_owned());
        let reason = match named.map(|laggard| laggard.reason.as_str()) {
            Some("") => why("it has not confirmed yet"),
            Some(reason) => Some(reason.to_owned()),
            None if !reported.report.pending.is_empty() => why(&reported.report.pending),
            None => why("what was written since is on its way"),
        };
        Some(ProxyProgress { version, up_to_date, reason })
    }
}

fn names_all_that_lag(report: &ZoneReport) -> bool {
    let current = report.laggards.last().is_some_and(|last| last.version >= report.received);
    report.pending.is_empty() && (current || report.laggards.len() < MAX_LAGGARDS)
}

/// The state's version, if nothing after `version` concerns the zone; else `version`.
///
/// A zone hears of no version in which nothing is for it, so that it would look behind while it
/// has all there is.
fn reached(snapshot: &Snapshot, zone: &str, version: u64) -> u64 {
    let direction = Direction::ToZone(zone.into());
    let Ok(changes) = snapshot.changes_since(version) else { return version };
    let concerned = direction.forces_batch(&changes)
        || changes.upserts.iter().any(|resource| direction.sends(resource, snapshot));
    if concerned { version } else { version.max(snapshot.version()) }
}
