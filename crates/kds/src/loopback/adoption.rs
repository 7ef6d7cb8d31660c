//! Tests of fencing and adoption.

use std::collections::BTreeMap;
use std::sync::Arc;

use higuma_model::spec::ZoneIngress;
use higuma_model::{Audience, ClusterId, Key, Kind, Owner, Resource, Spec, SyncBatch};
use tokio::task::JoinSet;

use super::large_batches::long_names;
use super::*;
use crate::ForeignResources::{Prune, Retain};
use crate::adoption::is_retained;
use crate::testing::key;
use crate::{AdoptError, Adoption, AdoptionPlan, Mutant, PreviewError};

const NORTH: &str = "north-1";

fn start(
    tasks: &mut JoinSet<()>,
    zone: &Arc<Store>,
    node: &Node,
    mutant: Option<Mutant>,
) -> Adoption {
    let config = Client { mutant, ..client_config(zone, &[node], no_reports()) };
    let (adoption, task) = client(config).unwrap();
    tasks.spawn(task);
    adoption
}

/// Returns a global with 60 extra policies and another zone's ingress.
fn original_global() -> History {
    let mut global = global();
    let north = Owner::zone("north");
    global.put(Kind::ZoneIngress, NORTH, north.clone(), Audience::AllExcept(north));
    (0..60).for_each(|n| global.policy(&format!("p{n}")));
    global
}

/// Returns a zone that has synced from `global` and disconnected.
async fn synced_zone(global: &History) -> Arc<Store> {
    let mut tasks = JoinSet::new();
    let (store, _) = Store::new(global.latest());
    let (west, _) = Store::new(zone().latest());
    let node = Node::serve(&store, ANY_PORT).await;
    start(&mut tasks, &west, &node, None);
    west.wait_until("initial sync", |s| copy(&to_west(), s) == view(&to_west(), &global.latest()))
        .await;
    tasks.shutdown().await;
    west
}

async fn wait_fenced(adoption: &Adoption) -> String {
    let mut states = adoption.states();
    match wait_for_state(&mut states, |s| matches!(s, ClientState::Fenced { .. })).await {
        ClientState::Fenced { reason } => reason,
        other => panic!("{other:?}"),
    }
}

async fn wait_synced(adoption: &Adoption) {
    let mut states = adoption.states();
    wait_for_state(&mut states, |s| matches!(s, ClientState::Synced { .. })).await;
}

/// Forks `history` at version `at`.
fn fork(history: &History, at: u64, nonce: u64) -> History {
    let mut fork = History::from_state(history.at(at));
    fork.epoch(nonce);
    fork
}

/// Returns the expected state after adoption: the global's view plus the retained resources.
fn expected(global: &History, retained: &[Key]) -> BTreeMap<Key, u64> {
    let mut expected = view(&to_west(), &global.latest());
    expected.extend(retained.iter().map(|key| (key.clone(), 4)));
    expected
}

fn names(list: &[crate::ResourceRef]) -> Vec<&str> {
    list.iter().map(|resource| resource.display_name.as_str()).collect()
}

#[tokio::test]
async fn fenced_zone_syncs_after_adoption() {
    struct Case {
        label: &'static str,
        global: History,
        reason: &'static str,
        removed: usize,
        retained: &'static [&'static str],
    }
    let mut history = original_global();
    let mut rolled_back = History::from_state(history.at(30));
    rolled_back.policy("new");
    let mut rewritten = fork(&history, 30, 67);
    (0..90).for_each(|n| rewritten.policy(&format!("q{}", n % 3)));
    let mut other = History::new(ClusterId(4));
    other.policy("a");
    let mut lost = History::from_state(history.latest());
    (0..51).for_each(|n| lost.delete(Kind::TrafficPermission, &format!("p{n}")));
    lost.pass_horizon();
    history.policy("last");
    let empty = History::new(ClusterId(5));
    let case = |label, global, reason, removed, retained| Case {
        label,
        global,
        reason,
        removed,
        retained,
    };
    for Case { label, global, reason, removed, retained } in [
        case("rolled back", rolled_back, "it was rolled back", 34, &[][..]),
        case("another history", rewritten, "restored or recreated", 34, &[]),
        case("another cluster", other, "is cluster 0000", 61, &[NORTH]),
        case("an empty cluster", empty, "is cluster 0000", 62, &[NORTH]),
        case("mass removal", lost, "would remove 51 of", 51, &[]),
    ] {
        let west = synced_zone(&original_global()).await;
        let before = west.state.borrow().clone();
        let mut tasks = JoinSet::new();
        let (store, _) = Store::new(global.latest());
        let node = Node::serve(&store, ANY_PORT).await;
        let adoption = start(&mut tasks, &west, &node, None);
        assert!(wait_fenced(&adoption).await.contains(reason), "{label}: {:?}", adoption.state());

        let plan = adoption.preview(Retain).await.unwrap();
        assert_eq!(plan.removed.len(), removed, "{label}: {:?}", names(&plan.removed));
        assert_eq!(names(&plan.retained), retained, "{label}");
        assert_eq!(plan.position.cluster, global.latest().cluster(), "{label}");
        let other = Position { version: plan.position.version + 1, ..plan.position };
        assert_eq!(
            adoption.adopt(other, plan.foreign).await,
            Err(AdoptError::NotPreviewed),
            "{label}"
        );
        let pruning = adoption.adopt(plan.position, Prune).await;
        assert_eq!(pruning, Err(AdoptError::NotPreviewed), "{label}");
        assert_eq!(*west.state.borrow(), before, "{label}: nothing changed yet");

        let adopted = adoption.adopt(plan.position, plan.foreign).await.unwrap();
        assert_eq!(
            adoption.adopt(plan.position, plan.foreign).await,
            Ok(adopted),
            "{label}: retry"
        );
        wait_synced(&adoption).await;
        let retained: Vec<Key> = retained.iter().map(|name| key(Kind::ZoneIngress, name)).collect();
        let want = expected(&global, &retained);
        assert_eq!(copy(&to_west(), &west.state.borrow()), want, "{label}");

        store.put(Kind::TrafficPermission, "later", Owner::Global, Audience::AllZones);
        let global = History::from_state(store.state.borrow().clone());
        let want = expected(&global, &retained);
        west.wait_until("later changes", |s| copy(&to_west(), s) == want).await;
        let owned = view(&up(), &west.state.borrow());
        store.wait_until("zone-owned resources", |s| copy(&up(), s) == owned).await;
    }
}

#[tokio::test]
async fn preview_merges_multiple_batches() {
    let west = synced_zone(&original_global()).await;
    let mut other = History::new(ClusterId(4));
    for n in 0..6 {
        let names = long_names(n * 1000..(n + 1) * 1000);
        other.put_all(Kind::TrafficPermission, &Owner::Global, names);
    }
    other.policy("a");
    let mut tasks = JoinSet::new();
    let (store, _) = Store::new(other.latest());
    let node = Node::serve(&store, ANY_PORT).await;
    let adoption = start(&mut tasks, &west, &node, None);
    wait_fenced(&adoption).await;
    let plan = adoption.preview(Retain).await.unwrap();
    assert_eq!(
        (plan.added.len(), plan.removed.len()),
        (6000, 61),
        "the plan includes the last batch"
    );
    adoption.adopt(plan.position, plan.foreign).await.unwrap();
    wait_synced(&adoption).await;
    let want = expected(&other, &[key(Kind::ZoneIngress, NORTH)]);
    assert!(copy(&to_west(), &west.state.borrow()) == want);
}

#[tokio::test]
async fn plan_is_relative_to_visible_state_and_discards_staged_backlog() {
    let history = original_global();
    let west = synced_zone(&history).await;
    west.state.send_modify(|state| {
        let mut next = crate::testing::upgraded(state);
        let upstream = next.upstream().unwrap();
        let mut staged = Resource::clone(next.of_kind(Kind::TrafficPermission).next().unwrap());
        staged.key = policy("staged");
        let removed =
            next.iter().filter(|resource| ["p1", "p2"].contains(&resource.display_name()));
        let part = SyncBatch {
            zone: None,
            position: Position { version: upstream.version + 10, ..upstream },
            base_version: None,
            upserts: vec![staged],
            removed: removed.map(|resource| resource.key.clone()).collect(),
            is_partial: true,
            adoption_part: None,
        };
        next.stage(&part, next.version() + 1);
        *state = Arc::new(next);
    });

    let mut rolled_back = History::from_state(history.latest());
    rolled_back.delete(Kind::TrafficPermission, "p1");
    let mut tasks = JoinSet::new();
    let (store, _) = Store::new(rolled_back.latest());
    let node = Node::serve(&store, ANY_PORT).await;
    let adoption = start(&mut tasks, &west, &node, None);
    wait_fenced(&adoption).await;

    let plan = adoption.preview(Retain).await.unwrap();
    assert_eq!(names(&plan.removed), ["p1"]);
    assert_eq!(plan.added, []);
    adoption.adopt(plan.position, plan.foreign).await.unwrap();
    assert_eq!(copy(&to_west(), &west.state.borrow()), expected(&rolled_back, &[]));
}

#[tokio::test]
async fn preview_is_not_reported_as_a_stream_of_the_zone() {
    let history = original_global();
    let west = synced_zone(&history).await;
    let (store, mut events) = Store::new(history.latest());
    let node = Node::serve(&store, ANY_PORT).await;

    // The client's task never runs, so the preview is the only stream.
    let (adoption, _task) = client(client_config(&west, &[&node], no_reports())).unwrap();
    adoption.preview(Retain).await.unwrap();
    assert!(events.try_recv().is_err());
}

#[tokio::test]
async fn older_copy_does_not_replace_retained_resource() {
    let backup = original_global();
    let mut lost = backup.clone();
    let north = Owner::zone("north");
    let audience = Audience::AllExcept(north.clone());
    lost.put(Kind::ZoneIngress, NORTH, north.clone(), audience.clone());
    let west = synced_zone(&lost).await;
    let ingress = |zone: &Snapshot| zone.get(&key(Kind::ZoneIngress, NORTH)).unwrap().clone();
    let newest = ingress(&west.state.borrow()).version;

    let mut tasks = JoinSet::new();
    let (store, _) = Store::new(Arc::new(backup.latest().to_successor(ClusterId(4))));
    let node = Node::serve(&store, ANY_PORT).await;
    wait_synced(&start(&mut tasks, &west, &node, None)).await;

    // After a restart, the global resends what differs from the zone's inventory.
    tasks.shutdown().await;
    wait_synced(&start(&mut tasks, &west, &node, None)).await;
    assert_eq!(ingress(&west.state.borrow()).version, newest);

    store.put(Kind::ZoneIngress, NORTH, north, audience);
    west.wait_until("the owner's update", |zone| !is_retained(&ingress(zone))).await;
}

/// Changes to the Zone north that keep other zones from using its services in mesh default.
const RESTRICTIONS: [fn(&mut History); 3] = [
    |global| global.zone("north", r#"{"enabled":false}"#),
    |global| global.zone("north", r#"{"meshes":["other"]}"#),
    |global| {
        global.zone("north", "{}");
        global.delete(Kind::Zone, "north");
    },
];

/// Returns a zone that has an ingress of north which `backup` lacks.
async fn zone_with_lost_ingress(backup: &History) -> Arc<Store> {
    let mut lost = backup.clone();
    let north = Owner::zone("north");
    lost.put(Kind::ZoneIngress, NORTH, north.clone(), Audience::AllExcept(north));
    lost.change(|state| {
        let mut ingress = Resource::clone(state.get(&key(Kind::ZoneIngress, NORTH)).unwrap());
        let spec = r#"{"availableServices":[{"mesh":"default","tags":{"kuma.io/service":"web"}}]}"#;
        ingress.spec = Spec::Json(spec.into());
        state.put(Arc::new(ingress));
    });

    let west = synced_zone(&lost).await;
    assert!(routes_to_north(&west.state.borrow()));
    west
}

fn routes_to_north(zone: &Snapshot) -> bool {
    let Some(ingress) = zone.get(&key(Kind::ZoneIngress, NORTH)) else { return false };
    !ingress.decode::<ZoneIngress>().unwrap().available_services.is_empty()
}

#[tokio::test]
async fn restriction_applies_to_retained_ingress() {
    for restrict in RESTRICTIONS {
        let backup = global();
        let west = zone_with_lost_ingress(&backup).await;
        let mut tasks = JoinSet::new();
        let (store, _) = Store::new(Arc::new(backup.latest().to_successor(ClusterId(4))));
        let node = Node::serve(&store, ANY_PORT).await;
        wait_synced(&start(&mut tasks, &west, &node, None)).await;
        assert!(routes_to_north(&west.state.borrow()));

        let mut restored = History::from_state(store.state.borrow().clone());
        restrict(&mut restored);
        let version = restored.latest().version();
        store.state.send_replace(restored.latest());

        let has_version = |zone: &Snapshot| zone.upstream().unwrap().version == version;
        west.wait_until("the restriction", has_version).await;
        assert!(!routes_to_north(&west.state.borrow()));
    }
}

#[tokio::test]
async fn adoption_applies_earlier_restriction_only_on_request() {
    for restrict in RESTRICTIONS {
        let backup = global();
        let west = zone_with_lost_ingress(&backup).await;
        let successor = backup.latest().to_successor(ClusterId(4));
        let mut restored = History::from_state(Arc::new(successor));
        restrict(&mut restored);

        let mut tasks = JoinSet::new();
        let (store, _) = Store::new(restored.latest());
        let node = Node::serve(&store, ANY_PORT).await;
        let adoption = start(&mut tasks, &west, &node, None);
        wait_fenced(&adoption).await;
        assert!(routes_to_north(&west.state.borrow()));

        let plan = adoption.preview(Retain).await.unwrap();
        assert_eq!([names(&plan.removed), names(&plan.changed)].concat(), [NORTH]);
        adoption.adopt(plan.position, plan.foreign).await.unwrap();
        assert!(!routes_to_north(&west.state.borrow()));
    }
}

#[tokio::test]
async fn syncing_zone_does_not_adopt_older_preview() {
    let history = original_global();
    let mut newer = history.clone();
    newer.policy("denial");
    let west = synced_zone(&newer).await;

    // The preview is older than the zone, which is not fenced.
    let (store, _) = Store::new(history.latest());
    let node = Node::serve(&store, ANY_PORT).await;
    let (adoption, _task) = client(client_config(&west, &[&node], no_reports())).unwrap();
    let plan = adoption.preview(Prune).await.unwrap();
    assert_eq!(names(&plan.removed), ["denial"]);

    let error = adoption.adopt(plan.position, plan.foreign).await.unwrap_err();
    assert!(matches!(error, AdoptError::GlobalChanged(_)), "{error}");
}

#[tokio::test]
async fn fenced_zone_stays_connected_during_preview() {
    let backup = original_global();
    let mut lost = backup.clone();
    lost.policy("written");
    let west = synced_zone(&lost).await;

    let mut tasks = JoinSet::new();
    let (store, mut events) = Store::new(Arc::new(backup.latest().to_successor(ClusterId(4))));
    let node = Node::serve(&store, ANY_PORT).await;

    // The zone calls itself fenced only after its first preview.
    wait_fenced(&start(&mut tasks, &west, &node, None)).await;

    let mut opened = 0;
    while let Ok(event) = events.try_recv() {
        assert!(!matches!(event.kind, StreamEvent::Closed), "the zone disconnected");
        opened += usize::from(matches!(event.kind, StreamEvent::Opened(_)));
    }
    assert_eq!(opened, 1);
}

#[tokio::test]
async fn zone_fenced_by_restored_copy_returns_to_its_cluster() {
    let backup = original_global();
    let mut history = backup.clone();
    history.policy("written");
    let west = synced_zone(&history).await;
    history.policy("later");

    let (restored, _) = Store::new(Arc::new(backup.latest().to_successor(ClusterId(4))));
    let (original, _) = Store::new(history.latest());
    let restored_node = Node::serve(&restored, ANY_PORT).await;
    let original_node = Node::serve(&original, ANY_PORT).await;
    let config = client_config(&west, &[&restored_node, &original_node], no_reports());
    let address = original_node.stop().await;

    let mut tasks = JoinSet::new();
    let (adoption, task) = client(config).unwrap();
    tasks.spawn(task);
    wait_fenced(&adoption).await;

    let _original_node = Node::serve(&original, &address).await;
    wait_synced(&adoption).await;
    assert_eq!(copy(&to_west(), &west.state.borrow()), expected(&history, &[]));
}

/// Proxies and policies may change between the backup and the loss of the cluster.
#[tokio::test]
async fn auto_adopts_older_backup_if_policies_match() {
    let before = original_global();
    let restored = || {
        let mut next = History::from_state(before.latest());
        next.change(|state| *state = state.to_successor(ClusterId(4)));
        next
    };
    let has = |zone: &Snapshot, name: &str| zone.iter().any(|r| r.display_name() == name);
    let mut tasks = JoinSet::new();
    let mut with_ingress = before.clone();
    let north = Owner::zone("north");
    with_ingress.put(Kind::ZoneIngress, "north-2", north.clone(), Audience::AllExcept(north));
    let west = synced_zone(&with_ingress).await;
    let (store, _) = Store::new(restored().latest());
    let node = Node::serve(&store, ANY_PORT).await;
    let adoption = start(&mut tasks, &west, &node, None);
    wait_synced(&adoption).await;
    assert!(has(&west.state.borrow(), "north-2"), "only the owning zone can remove it");
    assert_eq!(west.state.borrow().upstream().map(|at| at.cluster), Some(ClusterId(4)));
    store.put(Kind::TrafficPermission, "later", Owner::Global, Audience::AllZones);
    west.wait_until("later changes", |zone| has(zone, "later")).await;

    let mut with_policy = before.clone();
    with_policy.policy("written");
    let west = synced_zone(&with_policy).await;
    let previous = west.state.borrow().clone();
    let (store, _) = Store::new(restored().latest());
    let node = Node::serve(&store, ANY_PORT).await;
    let adoption = start(&mut tasks, &west, &node, None);
    let reason = wait_fenced(&adoption).await;
    assert!(reason.contains("until the policies match"), "{reason}");
    assert_eq!(*west.state.borrow(), previous);
    let address = node.stop().await;

    // The operator reapplies the lost policy.
    store.put(Kind::TrafficPermission, "written", Owner::Global, Audience::AllZones);
    let _node = Node::serve(&store, &address).await;
    wait_synced(&adoption).await;
    assert!(has(&west.state.borrow(), "written"));
}

#[tokio::test]
async fn rejects_adoption_if_history_changed_since_preview() {
    let history = original_global();
    let west = synced_zone(&history).await;
    let before = west.state.borrow().clone();
    let mut tasks = JoinSet::new();
    let mut previewed = fork(&history, 30, 66);
    previewed.policy("x");
    let (store, _) = Store::new(previewed.latest());
    let node = Node::serve(&store, ANY_PORT).await;
    let adoption = start(&mut tasks, &west, &node, None);
    wait_fenced(&adoption).await;
    let plan = adoption.preview(Retain).await.unwrap();
    let address = node.stop().await;

    // Same version numbers, different history.
    let mut second = fork(&history, 30, 67);
    second.policy("y");
    let (store, _) = Store::new(second.latest());
    let node = Node::serve(&store, &address).await;
    let error = adoption.adopt(plan.position, plan.foreign).await.unwrap_err();
    assert!(matches!(error, AdoptError::GlobalChanged(_)), "{error}");
    assert_eq!(*west.state.borrow(), before, "nothing changed");
    wait_fenced(&adoption).await;

    let plan = adoption.preview(Retain).await.unwrap();
    adoption.adopt(plan.position, plan.foreign).await.unwrap();
    wait_synced(&adoption).await;
    assert_eq!(copy(&to_west(), &west.state.borrow()), expected(&second, &[]));
    drop(node);
}

#[tokio::test]
async fn only_pruning_removes_retained_resources() {
    let west = synced_zone(&original_global()).await;
    let mut tasks = JoinSet::new();
    let mut other = History::new(ClusterId(4));
    other.policy("a");
    let (store, _) = Store::new(other.latest());
    let node = Node::serve(&store, ANY_PORT).await;
    let adoption = start(&mut tasks, &west, &node, None);
    wait_fenced(&adoption).await;
    let plan = adoption.preview(Retain).await.unwrap();
    adoption.adopt(plan.position, plan.foreign).await.unwrap();
    wait_synced(&adoption).await;
    let north = key(Kind::ZoneIngress, NORTH);
    assert!(
        west.state.borrow().get(&north).is_some(),
        "its zone may not have connected to the new global yet"
    );

    let repeated = adoption.preview(Retain).await.unwrap();
    assert!(repeated.is_empty(), "{repeated:?}");
    let inventory = crate::receiver::inventory(&to_west(), &west.state.borrow(), false);
    let listed = inventory.iter().flat_map(|request| request.initial_resource_versions.keys());
    assert_eq!(
        listed.filter(|name| name.contains(NORTH)).count(),
        0,
        "a verification would remove it"
    );

    let plan = adoption.preview(Prune).await.unwrap();
    assert_eq!((names(&plan.removed), plan.retained.len()), (vec![NORTH], 0));
    adoption.adopt(plan.position, plan.foreign).await.unwrap();
    assert!(west.state.borrow().get(&north).is_none());
    let plan: Arc<AdoptionPlan> = adoption.preview(Retain).await.unwrap();
    assert!(plan.is_empty(), "{plan:?}");
}

#[tokio::test]
async fn preview_fails_if_never_synced_or_unreachable() {
    let mut tasks = JoinSet::new();
    let (store, _) = Store::new(global().latest());
    let (fresh, _) = Store::new(zone().latest());
    let node = Node::serve(&store, ANY_PORT).await;
    let (adoption, _) = client(client_config(&fresh, &[&node], no_reports())).unwrap();
    assert_eq!(adoption.preview(Retain).await, Err(PreviewError::NeverSynced));

    let west = synced_zone(&original_global()).await;
    let adoption = start(&mut tasks, &west, &node, None);
    node.stop().await;
    let error = adoption.preview(Retain).await.unwrap_err().to_string();
    assert!(error.contains("127.0.0.1") && error.contains("any global node"), "{error}");
}

#[tokio::test]
async fn each_mutant_bypasses_only_its_own_fence() {
    let history = original_global();
    let rolled_back = || fork(&history, 30, 66);
    let emptied = || History::new(ClusterId(4));
    for (mutant, global, bypasses) in [
        (Mutant::ObeyRollback, rolled_back(), true),
        (Mutant::ObeyRollback, emptied(), false),
        (Mutant::EmptyListDeletes, emptied(), true),
        (Mutant::EmptyListDeletes, rolled_back(), false),
    ] {
        let west = synced_zone(&history).await;
        let before = west.state.borrow().clone();
        let mut tasks = JoinSet::new();
        let (store, _) = Store::new(global.latest());
        let node = Node::serve(&store, ANY_PORT).await;
        let adoption = start(&mut tasks, &west, &node, Some(mutant));
        if bypasses {
            wait_synced(&adoption).await;
            let want = view(&to_west(), &global.latest());
            west.wait_until("the mutant loses policies", |s| {
                copy(&to_west(), s) == want && !want.contains_key(&policy("p59"))
            })
            .await;
        } else {
            wait_fenced(&adoption).await;
            assert_eq!(*west.state.borrow(), before, "{mutant:?}");
        }
    }
}

fn policy(name: &str) -> Key {
    key(Kind::TrafficPermission, name)
}
