//! What a whole zone has confirmed. The store says which proxies must confirm a change; one that no responding
//! replica accounts for is silent.

use higuma_kds::inbox::{Laggard, Replica, ZoneReport};
use higuma_model::spec::{MtlsProgress, Presence};
use higuma_model::{Key, Kind, Role};
use higuma_store::NodeId;

use super::{MAX_LAGGARDS, report, together};
use crate::replica::acks::Proxies;
use crate::replica::others::{Others, Told};
use crate::view::View;
use crate::zone::Zone;

const SILENT: &str = "not connected to the control plane, so its configuration is unknown";

pub(crate) struct Delivery {
    pub(super) report: ZoneReport,
    /// The version of the zone's store that all connected proxies have confirmed.
    pub(super) local_version: u64,
    silent: Vec<Key>,
}

impl Delivery {
    pub(crate) fn of(zone: &Zone) -> Self {
        let view = zone.views.borrow().clone();
        let others = zone.replicas.as_ref().map(|replicas| replicas.standpoint().others);
        let others = others.unwrap_or_default();
        let mut delivery = Self::new(&zone.role, &view, &zone.acks.proxies(), &others);
        zone.rejected.borrow().limit(&mut delivery.report);
        let received = delivery.report.received;
        let members = zone.store.members().into_keys().map(|id| match id == zone.store.node() {
            true => Replica { id, silent: false, received, in_sync: true },
            false => replica(id, &view, &others),
        });
        delivery.report.replicas = members.collect();
        delivery
    }

    fn new(role: &Role, view: &View, proxies: &Proxies, others: &Others) -> Self {
        let others: Vec<&Told> = others.keys().filter_map(|id| responding(others, *id)).collect();
        let own = report(role, &view.snapshot, proxies);
        let mut report = together(own, others.iter().filter_map(|told| told.report.clone()));
        let serving =
            others.iter().filter(|told| told.report.as_ref().is_some_and(|its| its.proxies > 0));
        let local_version =
            serving.map(|told| told.all_run).fold(proxies.all_run_up_to(), u64::min);
        let silent = view.roster.registered.iter().filter(|(key, fingerprint)| {
            !proxies.connected.contains(fingerprint)
                && !others.iter().any(|told| covers(told, view, key, **fingerprint))
        });
        let silent: Vec<Key> = silent.map(|(key, _)| key.clone()).collect();

        // The Mesh may have changed again since the transition began, so no version is known to precede it.
        if let Some(mesh) = mesh_in_transition(view, local_version) {
            report.pending = format!("the mTLS settings of mesh {mesh} are still being rolled out");
            report.version = 0;
        }
        report.connected_version = report.version;
        if !silent.is_empty() {
            report.version = 0;
            add_silent(&mut report, &silent);
        }
        let removed = view.roster.removed.iter().map(|key| match key.mesh() {
            "" => key.name().to_owned(),
            mesh => format!("{} of mesh {mesh}", key.name()),
        });
        report.removed = removed.collect();
        Self { report, local_version, silent }
    }

    /// Whether every registered proxy of a mesh has confirmed a version of the zone's store.
    pub(crate) fn is_confirmed(&self, mesh: &str, local_version: u64) -> bool {
        self.local_version >= local_version && self.silent.iter().all(|key| key.mesh() != mesh)
    }
}

/// The last status of a replica, unless it is silent.
fn responding(others: &Others, id: NodeId) -> Option<&Told> {
    others.get(&id).filter(|heard| heard.left.is_none()).map(|heard| &heard.told)
}

fn replica(id: NodeId, view: &View, others: &Others) -> Replica {
    let told = responding(others, id);
    Replica {
        id,
        silent: told.is_none(),
        received: told.and_then(|told| told.report.as_ref()).map_or(0, |report| report.received),
        in_sync: told.and_then(|told| told.received_digest) == Some(view.roster.received_digest),
    }
}

/// Whether another replica's report includes a proxy.
fn covers(told: &Told, view: &View, key: &Key, fingerprint: u64) -> bool {
    if told.received_digest.is_some() {
        return told.connected.binary_search(&fingerprint).is_ok();
    }
    // An older release does not list its proxies.
    let presence = view.snapshot.get(&Presence::key(key));
    let presence = presence.and_then(|presence| presence.decode::<Presence>().ok());
    presence.is_some_and(|presence| presence.control_plane == told.instance)
}

/// A mesh that has an mTLS step left, or whose last step is newer than the `confirmed` local version.
fn mesh_in_transition(view: &View, confirmed: u64) -> Option<&str> {
    // The first record of a mesh only stores what its proxies already do.
    let is_recorded = |mesh: &&str| view.snapshot.get(&MtlsProgress::key(mesh)).is_some();
    let unfinished = view.world.mtls_steps().map(|(mesh, _)| &**mesh).find(is_recorded);
    // At 0 a proxy is waiting for its first configuration, which holds the version back by itself.
    let mut steps =
        view.snapshot.of_kind(Kind::MtlsProgress).filter(|step| step.created != step.modified);
    let unconfirmed = steps.find(|step| confirmed > 0 && step.modified_at > confirmed);
    unfinished.or_else(|| unconfirmed.map(|step| step.key.mesh()))
}

/// Lists silent proxies after the late ones. Each group can use at least half of the list.
fn add_silent(report: &mut ZoneReport, silent: &[Key]) {
    report.silent = u32::try_from(silent.len()).unwrap_or(u32::MAX);
    let late = report.laggards.partition_point(|laggard| laggard.version < report.received);
    let at = late.min(MAX_LAGGARDS / 2);
    let named = silent.iter().take(MAX_LAGGARDS).map(|key| Laggard {
        mesh: key.mesh().to_owned(),
        name: key.name().to_owned(),
        version: 0,
        reason: SILENT.to_owned(),
    });
    report.laggards.splice(at..at, named);
    report.laggards.truncate(MAX_LAGGARDS);
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use higuma_model::resource::labels;
    use higuma_model::testing::{mesh, snapshot, zone_ingress};
    use higuma_model::{Loopback, Owner, Resource};
    use tokio::time::Instant;

    use super::*;
    use crate::replica::others::Heard;
    use crate::replica::roster::fingerprint;

    fn view(resources: impl IntoIterator<Item = Resource>) -> View {
        View::new("east", Loopback::Allowed, Arc::new(snapshot(resources)))
    }

    fn other(told: Told, left: Option<u32>) -> Others {
        Others::from([(2, Heard { told, at: Instant::now(), left })])
    }

    #[test]
    fn only_a_responding_replica_confirms_its_proxies() {
        let proxy = zone_ingress("in").resource(Owner::zone("east"), 7);
        let (own, view) = (fingerprint(&proxy.key), view([proxy]));
        for (connected, left, expected) in
            [(own, None, (7, 0)), (own, Some(1), (0, 1)), (own, Some(0), (0, 1)), (1, None, (0, 1))]
        {
            let report = Some(ZoneReport { version: 7, proxies: 1, ..ZoneReport::default() });
            let connected = vec![connected];
            let told = Told { report, connected, received_digest: Some(0), ..Told::default() };
            let (role, others) = (Role::Standalone("east".into()), other(told, left));
            let report = Delivery::new(&role, &view, &Proxies::default(), &others).report;
            assert_eq!((report.version, report.silent), expected, "{others:?}");
        }
    }

    #[test]
    fn a_replica_is_in_sync_only_if_it_responds_with_the_same_content() {
        let plain = view([mesh("default").resource(Owner::Global, 1)]);
        let mtls = view([mesh("default").mtls("ca").resource(Owner::Global, 1)]);
        let told = Told { received_digest: Some(plain.roster.received_digest), ..Told::default() };
        assert!(replica(2, &plain, &other(told.clone(), None)).in_sync);
        assert!(!replica(2, &mtls, &other(told.clone(), None)).in_sync);
        for others in [other(told, Some(0)), Others::new()] {
            let replica = replica(2, &plain, &others);
            assert!(replica.silent && !replica.in_sync);
        }
    }

    #[test]
    fn only_proxies_removed_while_silent_are_listed() {
        let proxies = [zone_ingress("left"), zone_ingress("lost").label(labels::SILENT, "true")];
        let mut view = view(proxies.map(|proxy| proxy.resource(Owner::zone("east"), 1)));
        let (full, empty) = (view.snapshot.clone(), snapshot([]));
        let keys = || full.iter().map(|proxy| &proxy.key);
        view.roster.update("east", (&full, &empty), keys());
        assert_eq!(view.roster.removed.iter().map(Key::name).collect::<Vec<_>>(), ["lost"]);
        view.roster.update("east", (&empty, &full), keys());
        assert!(view.roster.removed.is_empty(), "it registered again");
    }
}
