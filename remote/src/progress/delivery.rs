//! Zone-wide delivery status. The store lists the proxies that must confirm a change. A proxy that
//! no responding replica accounts for is silent, and so is one that is rejected but may still serve traffic.

use std::collections::BTreeSet;

use higuma_api::progress::MeshVersions;
use higuma_kds::inbox::{Laggard, Replica, ZoneReport};
use higuma_model::spec::{MtlsProgress, Presence};
use higuma_model::{Key, Kind, Role};
use higuma_store::NodeId;

use super::{MAX_LAGGARDS, merge_reports, policy_version, report, skipped};
use crate::replica::acks::Proxies;
use crate::replica::expiries;
use crate::replica::peers::{PeerStatus, Peers};
use crate::start::SAFE_MODE;
use crate::view::View;
use crate::zone::Zone;

const SILENT: &str = "not connected to the control plane, so its configuration is unknown";
const REJECTED: &str = "its credential is rejected, so it may still run with its last configuration: \
    give it a new one, or revoke the old one";

pub(crate) struct Delivery {
    pub(super) report: ZoneReport,
    /// The versions of the zone's store that the connected proxies have confirmed.
    pub(super) connected: MeshVersions,
    /// The same, but 0 for a mesh with a silent proxy or a pending change.
    pub(super) in_effect: MeshVersions,
    silent: Vec<Key>,
}

impl Delivery {
    pub(crate) fn from_zone(zone: &Zone) -> Self {
        let view = zone.views.borrow().clone();
        let peers = zone.replicas.as_ref().map(|replicas| replicas.view().peers);
        let peers = peers.unwrap_or_default();
        let rejected = expiries::rejected_but_serving(zone);
        let mut delivery = Self::new(&zone.role, &view, &zone.acks.proxies(), &peers, &rejected);
        zone.rejected.borrow().limit(&mut delivery.report);
        for mesh in zone.rejected.borrow().meshes() {
            delivery.hold_back(mesh);
        }
        if zone.safe_mode {
            SAFE_MODE.clone_into(&mut delivery.report.pending);
            delivery.hold_back(MeshVersions::ALL);
        }

        if zone.kubernetes.as_ref().is_some_and(|watcher| watcher.is_behind()) {
            "the zone's watch of pods or Services is behind, so it may not know their labels"
                .clone_into(&mut delivery.report.pending);
            delivery.report.version = 0;
            delivery.report.connected_version = 0;
            delivery.hold_back(MeshVersions::ALL);
        }

        let everywhere = Vec::from_iter(view.world.skipped());
        let everywhere = skipped::describe(&zone.role, &view.snapshot, &everywhere);
        let mut all = everywhere.listed;
        all.append(&mut delivery.report.skipped);
        all.extend(zone.rejected.borrow().by_global(&zone.name, &view.snapshot));
        if let Some(watcher) = &zone.kubernetes {
            let cluster = watcher.cluster().borrow().clone();
            let mut namespaces = cluster.oversized_namespaces(watcher.placement());
            namespaces.extend(higuma_kubernetes::namespaces_with_omitted_pods(&view.snapshot));
            namespaces.extend(cluster.namespaces_with_port_conflicts(watcher.placement()));
            namespaces.extend(cluster.namespaces_with_uninjected_pods(watcher.placement()));
            all.extend(skipped::describe_objects(&zone.role, cluster.rejected_objects()));
            all.extend(skipped::describe_namespaces(&zone.role, namespaces));
        }
        let unlisted = everywhere.unlisted.iter().chain(&delivery.report.unlisted_skips);
        let skipped = skipped::select(&zone.role, all, unlisted);
        delivery.report.skipped = skipped.listed;
        delivery.report.unlisted_skips = skipped.unlisted;

        let received = delivery.report.received;
        let members = zone.store.members().into_keys().map(|id| {
            if id == zone.store.node() {
                Replica { id, silent: false, received, in_sync: true }
            } else {
                replica(id, &view, &peers)
            }
        });
        delivery.report.replicas = members.collect();
        delivery
    }

    fn new(
        role: &Role,
        view: &View,
        proxies: &Proxies,
        peers: &Peers,
        rejected: &BTreeSet<Key>,
    ) -> Self {
        let peers: Vec<&PeerStatus> =
            peers.keys().filter_map(|id| responding(peers, *id)).collect();
        let own = report(role, &view.snapshot, proxies);
        let mut report =
            merge_reports(own, peers.iter().filter_map(|status| status.report.clone()));

        let serving = peers
            .iter()
            .filter(|status| status.report.as_ref().is_some_and(|report| report.proxies > 0));
        let mut connected = proxies.mesh_versions(|versions| versions.local);
        for status in serving {
            if status.mesh_versions.is_empty() {
                connected.lower(MeshVersions::ALL, status.min_applied)
            } else {
                connected.merge(&MeshVersions(status.mesh_versions.clone()))
            }
        }

        // Other replicas may be further, but mTLS steps and skipped resources are known only from this view.
        connected.lower(MeshVersions::ALL, view.snapshot.version());
        let mut reported = MeshVersions(std::mem::take(&mut report.mesh_versions));
        for (mesh, indexed) in view.versions().detached {
            connected.lower(&mesh, indexed.local);
            reported.lower(&mesh, policy_version(role, indexed));
            report.version = report.version.min(policy_version(role, indexed));
        }
        report.mesh_versions = reported.0;

        let registered = &view.proxy_index.registered;
        let silent = registered.iter().filter(|(key, fingerprint)| {
            !proxies.connected.contains(fingerprint)
                && !peers.iter().any(|status| covers(status, view, key, **fingerprint))
        });
        let mut silent: Vec<Key> = silent.map(|(key, _)| key.clone()).collect();
        silent.extend(rejected.iter().filter(|key| !registered.contains_key(*key)).cloned());

        let in_transition = meshes_in_transition(view, &connected);
        let mut delivery =
            Self { report, in_effect: connected.clone(), connected, silent: Vec::new() };
        for mesh in in_transition.iter().copied().chain(silent.iter().map(Key::mesh)) {
            delivery.hold_back(mesh);
        }

        // The Mesh may have changed again since the transition began, so no version is known to precede it.
        let report = &mut delivery.report;
        if let Some(mesh) = in_transition.first() {
            report.pending = format!("the mTLS settings of mesh {mesh} are still being rolled out");
            report.version = 0;
        }
        report.connected_version = report.version;
        if !silent.is_empty() {
            report.version = 0;
            add_silent(report, &silent, rejected);
        }
        let removed = view.proxy_index.removed.iter().map(|key| match key.mesh() {
            "" => key.name().to_owned(),
            mesh => format!("{} of mesh {mesh}", key.name()),
        });
        report.removed = removed.collect();
        Self { silent, ..delivery }
    }

    /// Records that no version is known to be in effect in `mesh`.
    fn hold_back(&mut self, mesh: &str) {
        self.in_effect.lower(mesh, 0);

        let mut reported = MeshVersions(std::mem::take(&mut self.report.mesh_versions));
        reported.lower(mesh, 0);
        self.report.mesh_versions = reported.0;
    }

    /// Returns whether a sidecar of the mesh, an ingress or an egress may be running without getting changes.
    pub(crate) fn has_silent_proxy(&self, mesh: &str) -> bool {
        self.silent.iter().any(|key| key.mesh() == mesh || key.kind().is_zone_proxy())
    }

    /// Returns whether every registered proxy of a mesh has confirmed a version of the zone's
    /// store.
    pub(crate) fn is_confirmed(&self, mesh: &str, local_version: u64) -> bool {
        self.connected.get(mesh) >= local_version
            && self.silent.iter().all(|key| key.mesh() != mesh)
    }
}

/// Returns the last status of a replica, unless it is silent.
fn responding(peers: &Peers, id: NodeId) -> Option<&PeerStatus> {
    peers.get(&id).filter(|peer| peer.remaining_proxies.is_none()).map(|peer| &peer.status)
}

fn replica(id: NodeId, view: &View, peers: &Peers) -> Replica {
    let status = responding(peers, id);
    Replica {
        id,
        silent: status.is_none(),
        received: status
            .and_then(|status| status.report.as_ref())
            .map_or(0, |report| report.received),
        in_sync: status.and_then(|status| status.received_digest)
            == Some(view.proxy_index.received_digest),
    }
}

/// Returns whether another replica's report includes a proxy.
fn covers(status: &PeerStatus, view: &View, key: &Key, fingerprint: u64) -> bool {
    if status.received_digest.is_some() {
        return status.connected.binary_search(&fingerprint).is_ok();
    }
    // An older release does not list its proxies.
    let presence = view.snapshot.get(&Presence::key(key));
    let presence = presence.and_then(|presence| presence.decode::<Presence>().ok());
    presence.is_some_and(|presence| presence.control_plane == status.instance)
}

/// Returns the meshes that have an mTLS step left, or whose last step is newer than their `confirmed`
/// local version.
fn meshes_in_transition<'a>(view: &'a View, confirmed: &MeshVersions) -> Vec<&'a str> {
    // The first record of a mesh only stores what its proxies already do.
    let is_recorded = |mesh: &&str| view.snapshot.get(&MtlsProgress::key(mesh)).is_some();
    let unfinished = view.world.mtls_steps().map(|(mesh, _)| &**mesh).filter(is_recorded);
    let mut meshes = Vec::from_iter(unfinished);

    for step in view.snapshot.of_kind(Kind::MtlsProgress) {
        // At 0, a proxy is waiting for its first configuration, which already holds the version back.
        let confirmed = confirmed.get(step.key.mesh());
        if step.created != step.modified && confirmed > 0 && step.modified_at > confirmed {
            meshes.push(step.key.mesh());
        }
    }
    meshes
}

/// Lists silent proxies after the late ones. Each group can use at least half of the list.
fn add_silent(report: &mut ZoneReport, silent: &[Key], rejected: &BTreeSet<Key>) {
    report.silent = u32::try_from(silent.len()).unwrap_or(u32::MAX);
    let late = report.laggards.partition_point(|laggard| laggard.version < report.received);
    let at = late.min(MAX_LAGGARDS / 2);
    let listed = silent.iter().take(MAX_LAGGARDS).map(|key| Laggard {
        mesh: key.mesh().to_owned(),
        name: key.name().to_owned(),
        version: 0,
        reason: if rejected.contains(key) { REJECTED } else { SILENT }.to_owned(),
    });
    report.laggards.splice(at..at, listed);
    super::truncate_laggards(&mut report.laggards);
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use higuma_meter::Limits;
    use higuma_model::resource::labels;
    use higuma_model::testing::{mesh, snapshot, zone_ingress};
    use higuma_model::{Loopback, Owner, Resource};
    use tokio::time::Instant;

    use super::*;
    use crate::replica::peers::PeerState;
    use crate::replica::proxy_index::fingerprint;

    fn view(resources: impl IntoIterator<Item = Resource>) -> View {
        View::new("east", Loopback::Allowed, Arc::new(snapshot(resources)))
    }

    fn single_peer(status: PeerStatus, remaining_proxies: Option<u32>) -> Peers {
        Peers::from([(2, PeerState { status, seen_at: Instant::now(), remaining_proxies })])
    }

    #[test]
    fn only_responding_replica_confirms_proxies() {
        let proxy = zone_ingress("in").resource(Owner::zone("east"), 7);
        let (own, view) = (fingerprint(&proxy.key), view([proxy]));
        for (connected, remaining_proxies, expected) in
            [(own, None, (7, 0)), (own, Some(1), (0, 1)), (own, Some(0), (0, 1)), (1, None, (0, 1))]
        {
            let report = Some(ZoneReport { version: 7, proxies: 1, ..ZoneReport::default() });
            let connected = vec![connected];
            let status =
                PeerStatus { report, connected, received_digest: Some(0), ..PeerStatus::default() };
            let (role, peers) =
                (Role::Standalone("east".into()), single_peer(status, remaining_proxies));
            let report =
                Delivery::new(&role, &view, &Proxies::default(), &peers, &BTreeSet::new()).report;
            assert_eq!((report.version, report.silent), expected, "{peers:?}");
        }
    }

    #[test]
    fn replica_without_proxies_confirms_only_what_it_has_indexed() {
        let plain = view([mesh("default").resource(Owner::Global, 3)]);
        let with_mtls = snapshot([mesh("default").mtls("ca").resource(Owner::Global, 7)]);
        let exceeded = Limits { cpu_time: Duration::ZERO, ..Limits::UNLIMITED };
        let view = plain.advance(Arc::new(with_mtls), Arc::default(), Some(exceeded)).view;

        let report = Some(ZoneReport { version: 7, proxies: 1, ..ZoneReport::default() });
        let peers = single_peer(PeerStatus { report, ..PeerStatus::default() }, None);
        let role = Role::Standalone("east".into());
        let delivery = Delivery::new(&role, &view, &Proxies::default(), &peers, &BTreeSet::new());
        assert_eq!([delivery.report.version, delivery.report.connected_version], [3, 3]);
    }

    #[test]
    fn replica_in_sync_requires_matching_digest() {
        let plain = view([mesh("default").resource(Owner::Global, 1)]);
        let mtls = view([mesh("default").mtls("ca").resource(Owner::Global, 1)]);
        let status = PeerStatus {
            received_digest: Some(plain.proxy_index.received_digest),
            ..PeerStatus::default()
        };
        assert!(replica(2, &plain, &single_peer(status.clone(), None)).in_sync);
        assert!(!replica(2, &mtls, &single_peer(status.clone(), None)).in_sync);
        for peers in [single_peer(status, Some(0)), Peers::new()] {
            let replica = replica(2, &plain, &peers);
            assert!(replica.silent && !replica.in_sync);
        }
    }

    #[test]
    fn only_proxies_removed_while_silent_are_listed() {
        let proxies = [zone_ingress("left"), zone_ingress("lost").label(labels::SILENT, "true")];
        let mut view = view(proxies.map(|proxy| proxy.resource(Owner::zone("east"), 1)));
        let (full, empty) = (view.snapshot.clone(), snapshot([]));
        let keys = || full.iter().map(|proxy| &proxy.key);
        view.proxy_index.update("east", (&full, &empty), keys());
        assert_eq!(view.proxy_index.removed.iter().map(Key::name).collect::<Vec<_>>(), ["lost"]);
        view.proxy_index.update("east", (&empty, &full), keys());
        assert!(view.proxy_index.removed.is_empty(), "it registered again");
    }
}
