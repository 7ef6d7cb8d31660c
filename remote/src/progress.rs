//! Delivery progress of the zone's proxies, reported through REST and to the global.

mod delivery;
mod rejected;
pub(crate) mod skipped;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use higuma_api::progress::{self as api, MeshVersions, Notice, ZoneProgress};
use higuma_api::query::{Query, QueryError, Reply};
use higuma_kds::ClientState;
use higuma_kds::inbox::{CredentialNotice, Laggard, ZoneReport};
use higuma_model::spec::Presence;
use higuma_model::{Key, Role, Snapshot};
use higuma_rest::expiry::Expiry;
use higuma_rest::{self as rest, ProxyLookup, ProxyProgress};
use higuma_xds::Versions;
use tokio::sync::watch;

use crate::leader::global::SyncState;
use crate::replica::acks::{AckState, Proxies};
use crate::replica::expiries;
use crate::replica::peers::{Peers, Replicas};
use crate::zone::Zone;
pub(crate) use delivery::Delivery;
pub(crate) use rejected::Rejected;

/// Maximum proxies listed in a report. The rest are only counted.
const MAX_LAGGARDS: usize = 16;

/// Minimum time between reports. Without it, every acknowledgment would trigger one.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// The store has no watch for membership changes, and that of Kubernetes also reports every change of a pod.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Progress source for the zone's own REST API.
pub(crate) struct LocalProgress {
    pub(crate) zone: Arc<Zone>,
    pub(crate) sync_state: SyncState,
}

impl rest::Progress for LocalProgress {
    fn query<'a>(&'a self, zone: &'a str, query: &'a Query) -> BoxFuture<'a, Reply> {
        match *self.zone.name == *zone {
            true => crate::query::answer(&self.zone, query).boxed(),
            false => std::future::ready(Err(QueryError::ZoneUnavailable)).boxed(),
        }
    }

    fn zone(&self, zone: &str) -> Option<ZoneProgress> {
        if *self.zone.name != *zone {
            return None;
        }
        let Delivery { report, connected, in_effect, .. } = Delivery::from_zone(&self.zone);
        let local_version = connected.lowest();
        let replicas = report.replicas.iter().map(|replica| api::ReplicaProgress {
            id: replica.id,
            silent: replica.silent,
            received: replica.received,
            in_sync: replica.in_sync,
        });
        let laggards = report.laggards.into_iter().map(|laggard| api::Laggard {
            mesh: laggard.mesh,
            name: laggard.name,
            version: laggard.version,
            reason: laggard.reason,
        });
        Some(ZoneProgress {
            received: report.received,
            version: report.version,
            connected_version: report.connected_version,
            local_version: matches!(self.zone.role, Role::Zone(_))
                .then_some(if report.pending.is_empty() { local_version } else { 0 }),
            mesh_versions: in_effect,
            silent: report.silent,
            removed: report.removed,
            pending: Some(report.pending).filter(|pending| !pending.is_empty()),
            rejected: None,
            replicas: replicas.collect(),
            proxies: report.proxies,
            behind: report.behind,
            laggards: laggards.collect(),
            skipped: report.skipped.into_iter().map(skipped::to_api).collect(),
            unlisted_skips: report
                .unlisted_skips
                .into_iter()
                .map(skipped::unlisted_to_api)
                .collect(),
            age_ms: 0,
            updates: (0, 0),
            up_to_date: report.version == report.received,
            fenced: match self.sync_state.borrow().as_ref().map(|adoption| adoption.state()) {
                Some(ClientState::Fenced { reason }) => Some(reason),
                _ => None,
            },
        })
    }

    fn proxies(&self, _: &str) -> Option<ProxyLookup<'_>> {
        Some(Box::new(|key| {
            // Read the snapshot before locking the proxies, as reports do. The opposite order could
            // deadlock.
            let local = self.zone.store.snapshot().version();
            let proxies = self.zone.acks.proxies();
            let Some(proxy) = proxies.get(key) else {
                drop(proxies);
                return self.peer_proxy_progress(key);
            };
            let applied = proxies.applied(key);
            Some(ProxyProgress {
                version: applied.map_or(0, |applied| policy_version(&self.zone.role, applied)),
                up_to_date: applied.is_some_and(|applied| applied.local >= local),
                reason: proxy.faults.first().cloned(),
            })
        }))
    }

    fn credential_notices(&self, zone: &str) -> Vec<Notice> {
        let convert = |CredentialNotice { mesh, proxy, message, rejected, .. }| Notice {
            zone: zone.to_owned(),
            mesh,
            proxy,
            message,
            rejected,
        };
        expiries::zone_notices(&self.zone).into_iter().map(convert).collect()
    }

    fn proxy_credentials(&self) -> Vec<Expiry> {
        self.zone.expiries.credentials()
    }

    fn ingress_problem(&self, ingress: &Key) -> Option<String> {
        let view = self.zone.views.borrow();
        view.world.problems_for(ingress).first().map(|fault| fault.message.clone())
    }
}

impl LocalProgress {
    /// Returns the progress of a proxy connected to another replica, based on that replica's
    /// laggards.
    fn peer_proxy_progress(&self, key: &Key) -> Option<ProxyProgress> {
        let presence =
            self.zone.store.snapshot().get(&Presence::key(key))?.decode::<Presence>().ok()?;
        let peers = self.zone.replicas.as_ref()?.view().peers;
        let peer = peers.get(&presence.replica.into())?;
        if peer.remaining_proxies.is_some() || peer.status.instance != presence.control_plane {
            return None;
        }
        let report = peer.status.report.as_ref()?;
        let matches_key =
            |laggard: &&Laggard| laggard.mesh == key.mesh() && laggard.name == key.name();
        let laggard = report.laggards.iter().find(matches_key);
        let late = report.laggards.iter().filter(|laggard| laggard.version < report.received);
        let is_complete = report.behind as usize <= late.count();
        let unlisted = if is_complete { report.received } else { report.version };
        let version = laggard.map_or(unlisted, |laggard| laggard.version);
        Some(ProxyProgress {
            version,
            up_to_date: version
                >= policy_version(
                    &self.zone.role,
                    Versions::from_snapshot(&self.zone.store.snapshot()),
                ),
            reason: laggard
                .map(|laggard| laggard.reason.clone())
                .filter(|reason| !reason.is_empty()),
        })
    }
}

/// Merges the reports of all replicas, ignoring replicas without proxies.
fn merge_reports(own: ZoneReport, others: impl Iterator<Item = ZoneReport>) -> ZoneReport {
    let mut merged = own;
    let mut mesh_versions = MeshVersions(std::mem::take(&mut merged.mesh_versions));
    for other in others.filter(|other| other.proxies > 0) {
        let version = if merged.proxies == 0 { merged.received } else { merged.version };
        merged.version = version.min(other.version);
        merged.proxies += other.proxies;
        merged.behind += other.behind;
        merged.laggards.extend(other.laggards);
        merged.skipped.extend(other.skipped);
        merged.unlisted_skips.extend(other.unlisted_skips);
        mesh_versions.merge(&MeshVersions(other.mesh_versions));
    }
    merged.mesh_versions = mesh_versions.0;
    merged.laggards.sort_by_key(|laggard| laggard.version);
    truncate_laggards(&mut merged.laggards);
    merged
}

/// Returns the version of the store that owns policies: the global's, or a standalone zone's own.
fn policy_version(role: &Role, versions: Versions) -> u64 {
    match role {
        Role::Standalone(_) => versions.local,
        Role::Zone(_) | Role::Global => versions.owner,
    }
}

/// Builds this replica's report: the received version, the proxies furthest behind, and those with
/// faults.
pub(crate) fn report(role: &Role, snapshot: &Snapshot, proxies: &Proxies) -> ZoneReport {
    let upstream = snapshot.upstream();
    let received = policy_version(role, Versions::from_snapshot(snapshot));
    let applied =
        |key: &Key| proxies.applied(key).map_or(0, |applied| policy_version(role, applied));
    let mut behind: Vec<(&Key, &AckState)> =
        proxies.behind().filter(|(key, _)| applied(key) < received).collect();
    behind.sort_by_key(|(key, _)| applied(key));
    let current = proxies.faulty().filter(|(key, _)| applied(key) >= received);
    let mut listed = Vec::from_iter(behind.iter().copied().chain(by_fault(current)));
    truncate_fairly(&mut listed, |(key, proxy)| LaggardGroup::new(key.mesh(), proxy.main_fault()));
    let laggards = listed.into_iter().map(|(key, proxy)| Laggard {
        mesh: key.mesh().to_owned(),
        name: key.name().to_owned(),
        version: applied(key),
        reason: proxy.main_fault().to_owned(),
    });
    // Most proxies skip the same resources.
    let mut seen = BTreeSet::new();
    let skipped = proxies.faulty().flat_map(|(_, proxy)| &proxy.skipped.listed);
    let skipped = skipped.filter(|it| seen.insert([&it.r#type, &it.mesh, &it.name, &it.zone]));
    let mut hashes = BTreeSet::new();
    let lists = proxies.faulty().map(|(_, proxy)| &proxy.skipped);
    let unlisted =
        lists.filter(|list| hashes.insert(list.unlisted_hash)).flat_map(|list| &list.unlisted);
    let skipped = skipped::select(role, skipped.cloned(), unlisted);

    let mesh_versions =
        proxies.mesh_versions(|versions| policy_version(role, versions).min(received));
    let min_applied = if proxies.len() == 0 { received } else { mesh_versions.lowest() };

    ZoneReport {
        mesh_versions: mesh_versions.0,
        skipped: skipped.listed,
        unlisted_skips: skipped.unlisted,
        zone: role.zone().map_or_else(String::new, |zone| zone.to_string()),
        cluster_id: upstream.map_or_else(String::new, |upstream| upstream.cluster.to_string()),
        received,
        version: min_applied,
        proxies: u32::try_from(proxies.len()).unwrap_or(u32::MAX),
        laggards: laggards.collect(),
        behind: u32::try_from(behind.len()).unwrap_or(u32::MAX),
        ..ZoneReport::default()
    }
}

/// Proxies that share their places in a report, so that neither another mesh's nor slow ones hide a stuck one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LaggardGroup<'a> {
    mesh: &'a str,
    is_stuck: bool,
}

impl<'a> LaggardGroup<'a> {
    fn new(mesh: &'a str, reason: &str) -> Self {
        Self { mesh, is_stuck: higuma_api::progress::Laggard::is_stuck(reason) }
    }
}

fn truncate_laggards(laggards: &mut Vec<Laggard>) {
    truncate_fairly(laggards, |laggard| LaggardGroup::new(&laggard.mesh, &laggard.reason));
}

/// Keeps the first proxies of each group that fit in a report, in their order.
fn truncate_fairly<T: Clone>(proxies: &mut Vec<T>, group: impl Fn(&T) -> LaggardGroup<'_>) {
    let mut kept =
        higuma_model::fair_order(0..proxies.len(), 1, |index| (group(&proxies[*index]), 1));
    kept.truncate(MAX_LAGGARDS);
    kept.sort_unstable();
    *proxies = kept.into_iter().map(|index| proxies[index].clone()).collect();
}

/// Orders proxies so that each distinct fault appears before any repeats.
fn by_fault<'a>(
    faulty: impl Iterator<Item = (&'a Key, &'a AckState)>,
) -> impl Iterator<Item = (&'a Key, &'a AckState)> {
    let mut seen = BTreeSet::new();
    let (first, others): (Vec<_>, Vec<_>) =
        faulty.partition(|(_, proxy)| seen.insert(&proxy.faults[0]));
    first.into_iter().chain(others)
}

/// Updates the report whenever the proxies or the state change.
pub(crate) async fn publish_reports(
    zone: &Zone,
    reports: watch::Sender<ZoneReport>,
) -> anyhow::Result<()> {
    let (mut acknowledged, mut snapshots) = (zone.acks.watch(), zone.store.watch());
    let mut peers = zone.replicas.as_ref().map(Replicas::peers);
    let stop = &zone.stop;
    let mut notices = zone.expiries.notices();
    let mut rejected = zone.rejected.subscribe();
    let is_polled = zone.replicas.is_some() || zone.kubernetes.is_some();
    loop {
        acknowledged.mark_unchanged();
        snapshots.mark_unchanged();
        peers.iter_mut().for_each(watch::Receiver::mark_unchanged);
        let report = ZoneReport {
            credentials: expiries::zone_notices(zone),
            ..Delivery::from_zone(zone).report
        };
        reports.send_if_modified(|last| {
            let differs = *last != report;
            *last = report;
            differs
        });
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(REPORT_INTERVAL) => {}
        }
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            _ = acknowledged.changed() => {}
            _ = notices.changed() => {}
            _ = rejected.changed() => {}
            () = peers_changed(&mut peers) => {}
            () = tokio::time::sleep(POLL_INTERVAL), if is_polled => {}
            changed = snapshots.changed() => if changed.is_err() {
                stop.cancelled().await;
                return Ok(());
            }
        }
    }
}

/// Waits until a peer's status changes.
async fn peers_changed(peers: &mut Option<watch::Receiver<Arc<Peers>>>) {
    let changed = match peers {
        Some(peers) => peers.changed().await.is_ok(),
        None => false,
    };
    if !changed {
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::testing::mesh;
    use higuma_model::{ClusterId, Kind, Owner, Upstream};

    use super::*;
    use crate::replica::acks::Acks;

    fn key(name: &str) -> Key {
        Key::new(Kind::Dataplane, "default", name)
    }

    #[test]
    fn slow_proxies_do_not_hide_a_stuck_one() {
        let stuck = Laggard { reason: "a listener: rejected".to_owned(), ..Laggard::default() };
        let mut laggards = vec![Laggard::default(); 2 * MAX_LAGGARDS];
        laggards.push(stuck.clone());

        truncate_laggards(&mut laggards);
        assert_eq!(laggards[MAX_LAGGARDS - 1..], [stuck]);
    }

    /// Builds acks from `(name, version, fault)` tuples. Version `last` affects all proxies.
    fn acks(proxies: &[(&str, u64, &str)], last: u64) -> Acks {
        let acks = Acks::new();
        let at = |version| Versions { owner: version, local: version, merges: 0 };
        for (name, version, fault) in proxies {
            let faults = Some((*fault).to_owned()).filter(|fault| !fault.is_empty());
            acks.record(
                &key(name),
                1,
                Some(at(*version)),
                &faults.into_iter().collect(),
                &Arc::default(),
            );
        }
        let keys: Vec<Key> = proxies.iter().map(|(name, ..)| key(name)).collect();
        acks.dispatch(&keys, &at(last).into());
        acks
    }

    #[test]
    fn report_lists_slowest_proxy_first() {
        let mut snapshot = Snapshot::new(ClusterId(1));
        snapshot.set_upstream(Upstream { cluster: ClusterId(7), epoch: 1, version: 40 }, 9);
        let east = Role::Zone("east".into());
        let report_for = |acks: &Acks| report(&east, &snapshot, &acks.proxies());
        let none = report_for(&Acks::new());
        assert_eq!((none.received, none.version, none.proxies), (40, 40, 0));
        let some = report_for(&acks(&[("a", 40, "late"), ("b", 31, "no"), ("c", 38, "")], 40));
        assert_eq!((some.received, some.version, some.proxies), (40, 31, 3));
        let listed: Vec<_> = some.laggards.iter().map(|l| (l.name.as_str(), l.version)).collect();
        assert_eq!(
            listed,
            [("b", 31), ("c", 38), ("a", 40)],
            "includes up-to-date proxies with faults"
        );
        let names: Vec<String> = (0..MAX_LAGGARDS).map(|n| format!("k-{n:02}")).collect();
        let mut many: Vec<_> = names.iter().map(|name| (name.as_str(), 40, "one")).collect();
        many.extend([("z", 40, "two"), ("well", 40, "")]);
        let listed: Vec<_> =
            report_for(&acks(&many, 40)).laggards.into_iter().map(|l| (l.name, l.reason)).collect();
        assert_eq!(listed.len(), MAX_LAGGARDS);
        assert_eq!(listed[1], ("z".to_owned(), "two".to_owned()), "distinct faults come first");
        let fresh = Acks::new();
        fresh.record(&key("d"), 1, None, &Arc::default(), &Arc::default());
        assert_eq!(report_for(&fresh).version, 0, "nothing acknowledged yet");
        assert_eq!(
            report_for(&acks(&[("a", 39, "")], 39)).version,
            39,
            "version 40 is not dispatched yet"
        );

        let standalone = Role::Standalone("east".into());
        let mut own = Snapshot::new(ClusterId(1));
        own.put(Arc::new(mesh("default").resource(Owner::zone("east"), 12)));
        let report =
            report(&standalone, &own, &acks(&[("a", 12, ""), ("b", 11, "")], 12).proxies());
        assert_eq!((report.received, report.version), (12, 11), "uses local versions");
    }
}
