//! Zone progress, derived from reports. It is kept in memory because logging an acknowledgment
//! would create another version to acknowledge.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use higuma_api::progress::{
    Laggard, MeshVersions, Notice, ReplicaProgress, SkippedResource, ZoneProgress,
};
use higuma_api::query::{Query, Reply};
use higuma_kds::ZoneQueries;
use higuma_kds::batch::parse_cluster;
use higuma_kds::inbox::{CredentialNotice, Skipped, ZoneReport};
use higuma_kds::wire::Direction;
use higuma_model::spec::Zone;
use higuma_model::{Key, Kind, Snapshot};
use higuma_rest::expiry::Credentials;
use higuma_rest::{Progress, ProxyLookup, ProxyProgress};
use higuma_store::Store;
use prost::bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;

use super::peers::{
    LocalZones, MAX_REPORT_AGE, ReceivedReport, ZoneState, credential_warnings, merge_states,
};
use super::query;
use super::streams::Streams;

/// Maximum number of proxies listed in a report. Lagging proxies come first.
const MAX_LAGGARDS: usize = 16;
const MAX_REASON_CHARS: usize = 2_000;

/// The latest report of each zone, received directly or from a peer node.
#[derive(Clone)]
pub(crate) struct Reports {
    store: Store,
    local: LocalZones,
    pub(super) queries: ZoneQueries,
    remote: Arc<watch::Sender<BTreeMap<String, ZoneState>>>,
    peer_warnings: Arc<watch::Sender<BTreeMap<u64, Vec<String>>>>,
}

impl Reports {
    pub(super) fn new(store: Store, streams: Streams) -> Self {
        let local = LocalZones { streams, reports: Arc::default(), credentials: Arc::default() };
        // Capture only the local state. Capturing `Self` would create a reference cycle with the
        // store.
        let handler = local.clone();
        store.set_query_handler(move |query| handler.handle_query(query));
        let queries = query::serve_peers(&store);
        Self { store, local, queries, remote: Arc::default(), peer_warnings: Arc::default() }
    }

    /// Reports the expiry of this node's TLS files to its peers from now on.
    pub(crate) fn share_credentials(&self, credentials: &Credentials) {
        self.local.credentials.get_or_init(|| credentials.clone());
    }

    /// Records a report, unless the zone is unknown or its versions belong to another cluster.
    pub(super) fn record(&self, mut report: ZoneReport) {
        let snapshot = self.store.snapshot();
        let known = snapshot.get(&Key::new(Kind::Zone, "", &report.zone)).is_some();
        let same_cluster = is_in_history(&snapshot, &report);
        if !known || !same_cluster {
            tracing::debug!(zone = report.zone, known, same_cluster, "ignoring zone report");
            return;
        }

        restrict(&snapshot.zone(&report.zone), &mut report);
        let reached = effective_version(&snapshot, &report.zone, report.received);
        let reported =
            ReceivedReport { received_at: Instant::now(), reached, report: Box::new(report) };
        self.local.reports.send_modify(|by_zone| {
            by_zone.insert(reported.report.zone.clone(), reported);
        });
    }

    /// Handles a peer's query about the zones connected to this node.
    pub(super) fn handle_query(&self, query: &[u8]) -> Bytes {
        self.local.handle_query(query)
    }

    /// Drops the reports of disconnected zones, since another node may have newer ones.
    pub(super) fn retain_connected(&self, streams: &Streams) {
        self.local
            .reports
            .send_modify(|by_zone| by_zone.retain(|zone, _| streams.is_connected(zone)));
    }

    /// Returns a zone's state, advanced past the changes in `snapshot` that do not affect it.
    fn current_state(&self, zone: &str, snapshot: &Snapshot) -> Option<ZoneState> {
        let state = match self.local.get(zone) {
            Some(state) => state,
            None => self.remote.borrow().get(zone)?.clone(),
        };
        match state {
            ZoneState::Reported(reported) if reported.received_at.elapsed() >= MAX_REPORT_AGE => {
                None
            }
            ZoneState::Reported(mut reported) => {
                reported.reached = effective_version(snapshot, zone, reported.reached);
                Some(ZoneState::Reported(reported))
            }
            ZoneState::Fenced(reason) => Some(ZoneState::Fenced(reason)),
        }
    }
}

/// Removes what a zone says about meshes that it may not serve, and limits each text that is shown to one line.
fn restrict(zone: &Zone, report: &mut ZoneReport) {
    let may_name = |key: Key| key.owning_mesh().is_none_or(|mesh| zone.may_serve(mesh));
    let was_complete = lists_all_laggards(report);
    report.laggards.retain(|proxy| may_name(Key::proxy(&proxy.mesh, &proxy.name)));
    if !was_complete && lists_all_laggards(report) {
        "the zone has proxies of meshes that it may not serve".clone_into(&mut report.pending);
    }

    report.credentials.retain(|notice| may_name(Key::proxy(&notice.mesh, &notice.proxy)));
    report.skipped.retain(|skipped| match &*skipped.mesh {
        "" if matches!(skipped.r#type.parse(), Ok(Kind::Mesh)) => zone.may_serve(&skipped.name),
        "" => true,
        mesh => zone.may_serve(mesh),
    });
    for Skipped { r#type, mesh, name, zone, namespace, reason, .. } in &mut report.skipped {
        for text in [r#type, mesh, name, zone, namespace, reason] {
            *text = text.replace('\n', " ");
        }
    }
    report.unlisted_skips.retain(|skips| zone.may_serve(&skips.mesh));

    let reported = MeshVersions(std::mem::take(&mut report.mesh_versions));
    let mut bounded = MeshVersions::new(reported.get(MeshVersions::ALL));
    bounded.merge(&reported);
    report.mesh_versions = bounded.0;

    let reasons = report.laggards.iter_mut().map(|proxy| &mut proxy.reason);
    for reason in reasons.chain([&mut report.pending]) {
        *reason = reason.replace('\n', " ").chars().take(MAX_REASON_CHARS).collect();
    }
}

fn to_api(Skipped { r#type, mesh, name, zone, namespace, reason, .. }: Skipped) -> SkippedResource {
    SkippedResource { r#type, mesh, name, zone, namespace, reason }
}

impl Progress for Reports {
    fn refresh(&self) -> BoxFuture<'_, ()> {
        async {
            let replies = self.store.query_peers(Bytes::new()).await;
            self.peer_warnings.send_replace(credential_warnings(&replies));
            self.remote.send_replace(merge_states(replies.into_values()));
        }
        .boxed()
    }

    fn query<'a>(&'a self, zone: &'a str, query: &'a Query) -> BoxFuture<'a, Reply> {
        query::send(&self.store, &self.queries, zone, query).boxed()
    }

    fn zone(&self, zone: &str) -> Option<ZoneProgress> {
        let snapshot = self.store.snapshot();
        let reported = match self.current_state(zone, &snapshot)? {
            ZoneState::Reported(reported) => reported,
            ZoneState::Fenced(reason) => {
                return Some(ZoneProgress { fenced: Some(reason), ..ZoneProgress::default() });
            }
        };
        let lowest = reported.effective_version(reported.report.version);
        let laggards = reported.report.laggards.iter().map(|laggard| Laggard {
            mesh: laggard.mesh.clone(),
            name: laggard.name.clone(),
            version: reported.effective_version(laggard.version),
            reason: laggard.reason.clone(),
        });
        let report = &reported.report;
        let replicas = report.replicas.iter().map(|replica| ReplicaProgress {
            id: replica.id,
            silent: replica.silent,
            received: reported.effective_version(replica.received),
            in_sync: replica.in_sync,
        });
        let unlisted_skips =
            report.unlisted_skips.iter().map(|skips| higuma_api::progress::UnlistedSkips {
                mesh: skips.mesh.clone(),
                zone: skips.zone.clone(),
                fingerprints: skips.fingerprints.clone(),
            });
        let mut mesh_versions = MeshVersions(report.mesh_versions.clone());
        for version in mesh_versions.0.values_mut() {
            *version = reported.effective_version(*version);
        }
        Some(ZoneProgress {
            mesh_versions,
            // Older zones report only `version`.
            connected_version: reported.effective_version(report.connected_version).max(lowest),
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
            skipped: report.skipped.iter().cloned().map(to_api).collect(),
            unlisted_skips: unlisted_skips.collect(),
            age_ms: reported.age_ms(),
            up_to_date: lowest >= snapshot.version(),
            fenced: None,
            updates: (report.updates, report.updated_ms),
        })
    }

    fn peer_credential_warnings(&self) -> BTreeMap<u64, Vec<String>> {
        self.peer_warnings.borrow().clone()
    }

    fn credential_notices(&self, zone: &str) -> Vec<Notice> {
        let Some(ZoneState::Reported(reported)) = self.current_state(zone, &self.store.snapshot())
        else {
            return Vec::new();
        };
        let convert = |CredentialNotice { mesh, proxy, message, rejected, .. }| Notice {
            zone: zone.to_owned(),
            mesh,
            proxy,
            message,
            rejected,
        };
        reported.report.credentials.into_iter().map(convert).collect()
    }

    fn proxies(&self, zone: &str) -> Option<ProxyLookup<'_>> {
        let snapshot = self.store.snapshot();
        let ZoneState::Reported(reported) = self.current_state(zone, &snapshot)? else {
            return None;
        };
        Some(Box::new(move |key| proxy_progress(&snapshot, &reported, key)))
    }
}

fn proxy_progress(
    snapshot: &Snapshot,
    reported: &ReceivedReport,
    key: &Key,
) -> Option<ProxyProgress> {
    // Reports use the proxy's original name, but the key has a hashed name.
    let name = snapshot.get(key)?.display_name().to_owned();
    let laggards = &reported.report.laggards;
    let listed = laggards.iter().find(|l| l.mesh == key.mesh() && l.name == name);
    let version = match listed {
        _ if !reported.report.rejected.is_empty() => 0,
        Some(laggard) => laggard.version,
        None if lists_all_laggards(&reported.report) => {
            let replicas = reported.report.replicas.iter().filter(|replica| !replica.silent);
            replicas.map(|replica| replica.received).fold(reported.report.received, u64::min)
        }
        None => reported.report.version,
    };
    let version = reported.effective_version(version);
    let up_to_date = version >= snapshot.version();
    let if_behind = |text: &str| (!up_to_date).then(|| text.to_owned());
    let reason = match listed.map(|laggard| laggard.reason.as_str()) {
        Some("") => if_behind("the proxy has not confirmed yet"),
        Some(reason) => Some(reason.to_owned()),
        None if !reported.report.pending.is_empty() => if_behind(&reported.report.pending),
        None => if_behind("recent changes are still propagating"),
    };
    Some(ProxyProgress { version, up_to_date, reason })
}

/// Returns whether the report's versions are those of this cluster. After a restore, a zone names the
/// previous cluster until it receives a change.
fn is_in_history(snapshot: &Snapshot, report: &ZoneReport) -> bool {
    if report.received == 0 || report.cluster_id == snapshot.cluster().to_string() {
        return true;
    }
    let predecessor = parse_cluster(&report.cluster_id).and_then(|id| snapshot.predecessor(id));
    predecessor.is_some_and(|predecessor| report.received <= predecessor.version)
}

fn lists_all_laggards(report: &ZoneReport) -> bool {
    let late = report.laggards.iter().filter(|laggard| laggard.version < report.received).count();
    let has_all_late = late >= report.behind as usize + report.silent as usize;
    report.pending.is_empty() && (has_all_late || report.laggards.len() < MAX_LAGGARDS)
}

/// Returns the snapshot's version if no change after `version` affects the zone, otherwise
/// `version`.
///
/// A zone gets no batch for such changes, so it would otherwise appear to lag.
fn effective_version(snapshot: &Snapshot, zone: &str, version: u64) -> u64 {
    let direction = Direction::ToZone(zone.into());
    let Ok(changes) = snapshot.changes_since(version) else { return version };
    let affected = direction.forces_batch(&changes)
        || changes.upserts.iter().any(|resource| direction.sends(resource, snapshot));
    if affected { version } else { version.max(snapshot.version()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_reports_only_on_its_own_meshes() {
        let about = |mesh: &str| ZoneReport {
            skipped: vec![
                Skipped { r#type: "Mesh".into(), name: mesh.into(), ..Skipped::default() },
                Skipped { r#type: "MeshTimeout".into(), mesh: mesh.into(), ..Skipped::default() },
            ],
            credentials: vec![CredentialNotice {
                mesh: mesh.into(),
                ..CredentialNotice::default()
            }],
            ..ZoneReport::default()
        };
        let zone = Zone { meshes: vec!["own".into()], ..Zone::default() };
        for (mesh, expected) in [("own", 3), ("other", 0)] {
            let mut report = about(mesh);
            restrict(&zone, &mut report);
            assert_eq!(report.skipped.len() + report.credentials.len(), expected);
        }
    }

    #[test]
    fn dropping_proxies_from_a_truncated_list_confirms_no_others() {
        let laggard = higuma_kds::inbox::Laggard { mesh: "other".into(), ..Default::default() };
        let laggards = vec![laggard; MAX_LAGGARDS];
        let mut report = ZoneReport { received: 9, behind: 20, laggards, ..ZoneReport::default() };
        restrict(&Zone { meshes: vec!["own".into()], ..Zone::default() }, &mut report);
        assert_eq!(report.laggards, []);
        assert!(!lists_all_laggards(&report));
    }

    #[test]
    fn dropping_meshes_from_a_report_confirms_nothing() {
        let mut report =
            ZoneReport { mesh_versions: MeshVersions::new(9).0, ..ZoneReport::default() };
        report.mesh_versions.extend((0..1000).map(|number| (format!("m{number}"), 5)));
        restrict(&Zone::default(), &mut report);
        assert!(report.mesh_versions.len() < 100);
        assert_eq!(MeshVersions(report.mesh_versions).get("m999"), 5);
    }
}
