//! What people and the global are told of how far the zone's proxies are.

mod delivery;
mod rejected;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use higuma_kds::ClientState;
use higuma_kds::inbox::{CredentialNotice, Laggard, ZoneReport};
use higuma_model::spec::Presence;
use higuma_model::{Key, Role, Snapshot};
use higuma_rest::expiry::{Expiry, Notice};
use higuma_rest::{self as rest, ProxyProgress, ZoneProgress};
use higuma_xds::Versions;
use tokio::sync::watch;

use crate::leader::global::Following;
use crate::replica::acks::{Acknowledged, Proxies};
use crate::replica::expiries;
use crate::replica::others::{Others, Replicas};
use crate::zone::Zone;
pub(crate) use delivery::Delivery;
pub(crate) use rejected::Rejected;

/// Proxies that a report names; the rest are counted.
const MAX_LAGGARDS: usize = 16;

/// Between two reports: each proxy's acknowledgement would make one.
const REPORT_PAUSE: Duration = Duration::from_millis(100);

/// The store has no watch for membership changes.
const MEMBERS_POLL: Duration = Duration::from_secs(1);

/// What the zone's own REST shows of its proxies.
pub(crate) struct OwnProgress {
    pub(crate) zone: Arc<Zone>,
    pub(crate) following: Following,
}

impl rest::Progress for OwnProgress {
    fn zone(&self, zone: &str) -> Option<ZoneProgress> {
        if *self.zone.name != *zone {
            return None;
        }
        let Delivery { report, local_version, .. } = Delivery::of(&self.zone);
        let replicas = report.replicas.iter().map(|replica| rest::ReplicaProgress {
            id: replica.id,
            silent: replica.silent,
            received: replica.received,
            in_sync: replica.in_sync,
        });
        let laggards = report.laggards.into_iter().map(|laggard| rest::Laggard {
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
            silent: report.silent,
            removed: report.removed,
            pending: Some(report.pending).filter(|pending| !pending.is_empty()),
            rejected: None,
            replicas: replicas.collect(),
            proxies: report.proxies,
            behind: report.behind,
            laggards: laggards.collect(),
            age_ms: 0,
            up_to_date: report.version == report.received,
            fenced: match self.following.borrow().as_ref().map(|adoption| adoption.state()) {
                Some(ClientState::Fenced { reason }) => Some(reason),
                _ => None,
            },
        })
    }

    fn proxy(&self, key: &Key, _: &str) -> Option<ProxyProgress> {
        // Before the proxies are locked, as a report does it: in two orders, both would wait for ever.
        let local = self.zone.store.snapshot().version();
        let proxies = self.zone.acks.proxies();
        let Some(proxy) = proxies.get(key) else {
            drop(proxies);
            return self.elsewhere(key);
        };
        let runs = proxies.runs(proxy);
        Some(ProxyProgress {
            version: runs.map_or(0, |runs| counted(&self.zone.role, runs)),
            up_to_date: runs.is_some_and(|runs| runs.local >= local),
            reason: proxy.faults.first().cloned(),
        })
    }

    fn credential_notices(&self, zone: &str) -> Vec<Notice> {
        let convert = |CredentialNotice { mesh, proxy, message, rejected }| Notice {
            zone: zone.to_owned(),
            mesh,
            proxy,
            message,
            rejected,
        };
        expiries::of_all_replicas(&self.zone).into_iter().map(convert).collect()
    }

    fn proxy_credentials(&self) -> Vec<Expiry> {
        self.zone.expiries.credentials()
    }

    fn unused(&self, ingress: &Key) -> Option<String> {
        let view = self.zone.views.borrow();
        view.world.faults(ingress).first().map(|fault| fault.message.clone())
    }
}

impl OwnProgress {
    /// What a proxy runs that another replica holds: it names those that are behind.
    fn elsewhere(&self, key: &Key) -> Option<ProxyProgress> {
        let presence =
            self.zone.store.snapshot().get(&Presence::key(key))?.decode::<Presence>().ok()?;
        let others = self.zone.replicas.as_ref()?.standpoint().others;
        let heard = others.get(&presence.replica.into())?;
        if heard.left.is_some() || heard.told.instance != presence.control_plane {
            return None;
        }
        let report = heard.told.report.as_ref()?;
        let is_it = |one: &&Laggard| one.mesh == key.mesh() && one.name == key.name();
        let laggard = report.laggards.iter().find(is_it);
        let names_all = report.behind as usize <= report.laggards.len();
        let unnamed = if names_all { report.received } else { report.version };
        let version = laggard.map_or(unnamed, |one| one.version);
        Some(ProxyProgress {
            version,
            up_to_date: version
                >= counted(&self.zone.role, Versions::of(&self.zone.store.snapshot())),
            reason: laggard.map(|one| one.reason.clone()).filter(|reason| !reason.is_empty()),
        })
    }
}

/// One report of several. What a replica without proxies has concerns nobody.
fn together(own: ZoneReport, others: impl Iterator<Item = ZoneReport>) -> ZoneReport {
    let mut whole = own;
    for other in others.filter(|other| other.proxies > 0) {
        let version = if whole.proxies == 0 { whole.received } else { whole.version };
        whole.version = version.min(other.version);
        whole.proxies += other.proxies;
        whole.behind += other.behind;
        whole.laggards.extend(other.laggards);
    }
    whole.laggards.sort_by_key(|laggard| laggard.version);
    whole.laggards.truncate(MAX_LAGGARDS);
    whole
}

/// The version of those who write meshes and policies: the global's, or a standalone zone's own.
fn counted(role: &Role, versions: Versions) -> u64 {
    match role {
        Role::Standalone(_) => versions.local,
        Role::Zone(_) | Role::Global => versions.owner,
    }
}

/// One replica's report: how far it has followed the global, the proxies furthest behind, and those with
/// faults.
pub(crate) fn report(role: &Role, snapshot: &Snapshot, proxies: &Proxies) -> ZoneReport {
    let upstream = snapshot.upstream();
    let received = counted(role, Versions::of(snapshot));
    let runs = |proxy: &Acknowledged| proxies.runs(proxy).map_or(0, |runs| counted(role, runs));
    let mut behind: Vec<(&Key, &Acknowledged)> =
        proxies.behind().filter(|(_, proxy)| runs(proxy) < received).collect();
    behind.sort_by_key(|(_, proxy)| runs(proxy));
    let current = proxies.faulty().filter(|(_, proxy)| runs(proxy) >= received);
    let named = behind.iter().copied().chain(by_fault(current)).take(MAX_LAGGARDS);
    let laggards = named.map(|(key, proxy)| Laggard {
        mesh: key.mesh().to_owned(),
        name: key.name().to_owned(),
        version: runs(proxy),
        reason: proxy.faults.first().cloned().unwrap_or_default(),
    });
    let all_run = match proxies.len() {
        0 => received,
        _ => counted(role, proxies.handed_out()).min(received),
    };
    ZoneReport {
        zone: role.zone().map_or_else(String::new, |zone| zone.to_string()),
        cluster_id: upstream.map_or_else(String::new, |upstream| upstream.cluster.to_string()),
        received,
        version: behind.first().map_or(all_run, |(_, proxy)| runs(proxy)),
        proxies: u32::try_from(proxies.len()).unwrap_or(u32::MAX),
        laggards: laggards.collect(),
        behind: u32::try_from(behind.len()).unwrap_or(u32::MAX),
        ..ZoneReport::default()
    }
}

/// Proxies with faults, one of each fault first: many may have the same one.
fn by_fault<'a>(
    faulty: impl Iterator<Item = (&'a Key, &'a Acknowledged)>,
) -> impl Iterator<Item = (&'a Key, &'a Acknowledged)> {
    let mut seen = BTreeSet::new();
    let (first, others): (Vec<_>, Vec<_>) =
        faulty.partition(|(_, proxy)| seen.insert(&proxy.faults[0]));
    first.into_iter().chain(others)
}

/// Keeps the report up with the proxies and the state.
pub(crate) async fn follow(zone: &Zone, reports: watch::Sender<ZoneReport>) -> anyhow::Result<()> {
    let (mut acknowledged, mut snapshots) = (zone.acks.watch(), zone.store.watch());
    let mut others = zone.replicas.as_ref().map(Replicas::others);
    let stop = &zone.stop;
    let mut notices = zone.expiries.notices();
    loop {
        acknowledged.mark_unchanged();
        snapshots.mark_unchanged();
        others.iter_mut().for_each(watch::Receiver::mark_unchanged);
        let report = ZoneReport {
            credentials: expiries::of_all_replicas(zone),
            ..Delivery::of(zone).report
        };
        reports.send_if_modified(|last| {
            let differs = *last != report;
            *last = report;
            differs
        });
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(REPORT_PAUSE) => {}
        }
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            _ = acknowledged.changed() => {}
            _ = notices.changed() => {}
            () = news(&mut others) => {}
            () = tokio::time::sleep(MEMBERS_POLL), if zone.replicas.is_some() => {}
            changed = snapshots.changed() => if changed.is_err() {
                stop.cancelled().await;
                return Ok(());
            }
        }
    }
}

/// Resolves when another replica tells something new.
async fn news(others: &mut Option<watch::Receiver<Arc<Others>>>) {
    let told = match others {
        Some(others) => others.changed().await.is_ok(),
        None => false,
    };
    if !told {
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

    /// Proxies that run these versions, each with a fault or none, where all are concerned by `last`.
    fn acks(proxies: &[(&str, u64, &str)], last: u64) -> Acks {
        let (acks, at) = (Acks::new(), |version| Versions { owner: version, local: version });
        for (name, version, fault) in proxies {
            let faults = Some((*fault).to_owned()).filter(|fault| !fault.is_empty());
            acks.note(&key(name), 1, Some(at(*version)), &faults.into_iter().collect());
        }
        let keys: Vec<Key> = proxies.iter().map(|(name, ..)| key(name)).collect();
        acks.hand_out(&keys, at(last));
        acks
    }

    #[test]
    fn the_report_names_the_proxy_furthest_behind() {
        let mut snapshot = Snapshot::new(ClusterId(1));
        snapshot.set_upstream(Upstream { cluster: ClusterId(7), epoch: 1, version: 40 }, 9);
        let east = Role::Zone("east".into());
        let of = |acks: &Acks| report(&east, &snapshot, &acks.proxies());
        let none = of(&Acks::new());
        assert_eq!((none.received, none.version, none.proxies), (40, 40, 0));
        let some = of(&acks(&[("a", 40, "late"), ("b", 31, "no"), ("c", 38, "")], 40));
        assert_eq!((some.received, some.version, some.proxies), (40, 31, 3));
        let named: Vec<_> = some.laggards.iter().map(|l| (l.name.as_str(), l.version)).collect();
        assert_eq!(
            named,
            [("b", 31), ("c", 38), ("a", 40)],
            "what is wrong with a current one too"
        );
        let names: Vec<String> = (0..MAX_LAGGARDS).map(|n| format!("k-{n:02}")).collect();
        let mut many: Vec<_> = names.iter().map(|name| (name.as_str(), 40, "one")).collect();
        many.extend([("z", 40, "two"), ("well", 40, "")]);
        let named: Vec<_> =
            of(&acks(&many, 40)).laggards.into_iter().map(|l| (l.name, l.reason)).collect();
        assert_eq!(named.len(), MAX_LAGGARDS);
        assert_eq!(named[1], ("z".to_owned(), "two".to_owned()), "each fault once before all");
        let fresh = Acks::new();
        fresh.note(&key("d"), 1, None, &Arc::default());
        assert_eq!(of(&fresh).version, 0, "nothing acknowledged yet");
        assert_eq!(of(&acks(&[("a", 39, "")], 39)).version, 39, "nobody was told of the last");

        let alone = Role::Standalone("east".into());
        let mut own = Snapshot::new(ClusterId(1));
        own.put(Arc::new(mesh("default").resource(Owner::zone("east"), 12)));
        let report = report(&alone, &own, &acks(&[("a", 12, ""), ("b", 11, "")], 12).proxies());
        assert_eq!((report.received, report.version), (12, 11), "its own versions");
    }
}
