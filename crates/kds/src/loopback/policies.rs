//! Tests of zone-owned policies and ingresses, which sync to the global and from there to other zones.

use higuma_model::{ClusterVersion, Key, Labels, Resource, Spec, labels, message, zone_copy_key};
use serde_json::json;

use super::*;
use crate::receiver::{PruneMode, StagedBatch, ValidatedBatch};
use crate::testing::key;
use crate::wire::encode;

const SERVICE: &str = r#"{"kind": "MeshService", "name": "api"}"#;
const MESH: &str = r#"{"kind": "Mesh"}"#;

/// Returns the policy `slow` in namespace `shop`, as `zone` stores it.
fn policy(zone: &str, target: &str) -> Resource {
    let target: serde_json::Value = serde_json::from_str(target).unwrap();
    let spec = json!({"to": [{"targetRef": target, "default": {"idleTimeout": "1s"}}]});
    Resource {
        key: key(Kind::MeshTimeout, "slow"),
        labels: Labels::from([(labels::NAMESPACE.to_owned(), "shop".to_owned())]),
        spec: Spec::Json(spec.to_string().into()),
        ..higuma_model::testing::mesh("default").resource(Owner::zone(zone), 1)
    }
}

fn copy_key(zone: &str) -> Key {
    zone_copy_key(&key(Kind::MeshTimeout, "slow"), zone)
}

/// Returns the global's verdict on a resource that `zone` sends, encoded by the rules of `encoding`.
fn receive(zone: &str, encoding: &Direction, resource: &Resource) -> ValidatedBatch {
    let (direction, mut staged) = (Direction::ToGlobal(zone.into()), StagedBatch::default());
    let response = messages::response(&direction, resource.key.kind().name(), String::new());
    staged
        .add(message!(Response {
            resources: vec![encode(encoding, resource).unwrap()],
            ..response
        }))
        .unwrap();
    staged.validate(&direction, &global().latest(), PruneMode::Never, &Default::default())
}

/// Returns the global's copy of a policy of zone east.
fn from_east(target: &str) -> Resource {
    receive("east", &Direction::ToGlobal("east".into()), &policy("east", target)).upserts.remove(0)
}

fn change(store: &Store, change: impl FnOnce(&mut Snapshot, u64)) {
    store.state.send_modify(|state| {
        let version = state.version() + 1;
        change(Arc::make_mut(state), version);
    });
}

fn put(store: &Store, resource: Resource) {
    change(store, |state, version| {
        state.put(Arc::new(Resource { version, modified_at: version, ..resource }));
    });
}

fn upgrade(state: &mut Snapshot, _: u64) {
    while state.cluster_version() < ClusterVersion::ZONE_POLICIES {
        state.upgrade(state.cluster_version().next());
    }
}

#[test]
fn global_recomputes_origin_zone_and_role() {
    let mut forged = policy("east", MESH);
    forged.audience = Audience::AllZones;
    forged.labels.insert(labels::MESH.to_owned(), "other".to_owned());
    let copy = receive("west", &up(), &forged).upserts.remove(0);
    assert_eq!((&copy.key, &copy.owner), (&copy_key("west"), &Owner::zone("west")));
    let label = |label: &str| &*copy.labels[label];
    assert_eq!(
        [labels::ORIGIN, labels::ZONE, labels::MESH, labels::POLICY_ROLE].map(label),
        ["zone", "west", "default", "consumer"]
    );
    assert_eq!(copy.audience, Audience::None);
}

#[test]
fn global_rejects_forged_policies() {
    let edited = |edit: fn(&mut Resource)| {
        let mut policy = policy("west", MESH);
        edit(&mut policy);
        policy
    };
    let producer = edited(|p| drop(p.labels.insert(labels::POLICY_ROLE.into(), "producer".into())));
    let huge = edited(|p| drop(p.labels.insert("a".into(), "x".repeat(1_200_000))));
    let invalid = edited(|p| p.spec = Spec::Json(r#"{"to": 1}"#.into()));
    let odd_name =
        policy("west", r#"{"kind": "MeshService", "name": "application|10.0.0.1:80|http"}"#);
    let global = edited(|p| p.owner = Owner::Global);
    for (encoding, policy, reason) in [
        (up(), producer, "a producer policy may only"),
        (up(), huge, "exceeds"),
        (up(), odd_name, "may contain only letters"),
        (up(), invalid, "invalid MeshTimeout spec"),
        // The names of another zone's policy, of a global policy, and of a global policy's copy.
        (Direction::ToGlobal("east".into()), policy("east", SERVICE), "is not a name of zone west"),
        (to_west(), policy("west", SERVICE), "is not a name of zone west"),
        (to_west(), global, "is not a name of zone west"),
    ] {
        let verdict = receive("west", &encoding, &policy);
        assert_eq!(verdict.upserts, []);
        assert!(verdict.rejected[0].reason.contains(reason), "{:?}", verdict.rejected);
    }
}

fn ingress(zone: &str) -> Resource {
    Resource {
        key: key(Kind::ZoneIngress, "ingress-1"),
        labels: Labels::new(),
        spec: Spec::Json("{}".into()),
        ..policy(zone, MESH)
    }
}

fn with_labels(resource: Resource, count: usize, value_bytes: usize) -> Resource {
    let labels = (0..count).map(|number| (format!("{number:x}"), "x".repeat(value_bytes)));
    Resource { labels: labels.collect(), ..resource }
}

#[test]
fn global_rejects_forged_ingresses() {
    assert_eq!(receive("west", &up(), &ingress("west")).rejected, []);
    let spec = serde_json::json!({"availableServices": [{"tags": {"a": "x".repeat(60_000)}}]});
    let with_long_tag = Resource { spec: Spec::Json(spec.to_string().into()), ..ingress("west") };
    let spec =
        serde_json::json!({"availableServices": [{"tags": {"kuma.io/service": "external|x"}}]});
    let with_delimiter = Resource { spec: Spec::Json(spec.to_string().into()), ..ingress("west") };

    for (encoding, ingress, reason) in [
        (up(), with_labels(ingress("west"), 1, 1_900_000), "exceeds"),
        (up(), with_labels(ingress("west"), 150_000, 0), "exceeds"),
        (up(), with_labels(ingress("west"), 5_000, 0), "labels: at most"),
        (up(), with_delimiter, "may contain only letters"),
        (up(), with_long_tag, "tags of at most"),
        // The names that another zone's ingress has at the global, and in its own zone.
        (Direction::ToGlobal("east".into()), ingress("east"), "is not a name of zone west"),
        (to_west(), ingress("west"), "is not a name of zone west"),
    ] {
        let verdict = receive("west", &encoding, &ingress);
        assert!(verdict.upserts.is_empty(), "accepted despite: {reason}");
        assert!(verdict.rejected[0].reason.contains(reason), "{:?}", verdict.rejected);
    }
}

#[tokio::test]
async fn stored_resource_that_cannot_be_sent_blocks_nothing() {
    let mut tasks = JoinSet::new();
    let (global, mut events) = Store::new(global().latest());
    let (west, _) = Store::new(zone().latest());
    let oversized = with_labels(ingress("east"), 1, 1_900_000);
    put(&global, Resource { audience: Audience::AllZones, ..oversized });
    put(&global, from_east(SERVICE));

    let node = Node::serve(&global, ANY_PORT).await;
    start_client(&mut tasks, &west, &[&node], no_reports());
    west.wait_until("the later policy", |state| state.get(&copy_key("east")).is_some()).await;

    loop {
        let event = tokio::time::timeout(TIMEOUT, events.recv()).await.unwrap().unwrap();
        if let StreamEvent::Rejected(verdicts) = event.kind {
            assert_eq!(verdicts[0].name, "ingress-1");
            assert!(verdicts[0].reason.starts_with("owned by zone east"), "{verdicts:?}");
            return;
        }
    }
}

#[tokio::test]
async fn stores_resources_only_once_the_zone_may_serve_their_mesh() {
    let mut tasks = JoinSet::new();
    let (global, _) = Store::new(global().latest());
    let (west, _) = Store::new(zone().latest());
    let set_meshes = |spec: &str| {
        let zone = higuma_model::testing::zone("west").resource(Owner::Global, 1);
        put(&global, Resource { spec: Spec::Json(spec.into()), ..zone });
    };
    set_meshes(r#"{"meshes":["other"]}"#);
    put(&west, ingress("west"));

    // The ingress is the zone's last resource, and is in no mesh.
    let node = Node::serve(&global, ANY_PORT).await;
    start_client(&mut tasks, &west, &[&node], no_reports());
    let ingress_key = zone_copy_key(&ingress("west").key, "west");
    global.wait_until("the ingress", |state| state.get(&ingress_key).is_some()).await;
    assert_eq!(global.state.borrow().of_kind(Kind::Dataplane).count(), 0);

    set_meshes("{}");
    global.wait_until("the proxy", |state| state.of_kind(Kind::Dataplane).count() == 1).await;
}

#[tokio::test]
async fn forwards_policy_only_while_it_qualifies() {
    let mut tasks = JoinSet::new();
    let ((global, _), (west, _)) = (Store::new(global().latest()), Store::new(zone().latest()));
    let node = Node::serve(&global, ANY_PORT).await;
    start_client(&mut tasks, &west, &[&node], no_reports());
    let wait_for = async |step: &str, present: bool| {
        west.wait_until(step, |state| state.get(&copy_key("east")).is_some() == present).await;
    };
    let set_zone = |name: &str, spec: &str| {
        let zone = higuma_model::testing::zone(name).resource(Owner::Global, 1);
        put(&global, Resource { spec: Spec::Json(spec.into()), ..zone });
    };
    put(&global, from_east(SERVICE));
    wait_for("producer", true).await;
    let copy = west.state.borrow().get(&copy_key("east")).unwrap().clone();
    assert_eq!((&copy.owner, &*copy.labels[labels::ORIGIN]), (&Owner::zone("east"), "zone"));

    let restricted = r#"{"meshes":["other"]}"#;
    for (zone, spec) in
        [("east", r#"{"enabled":false}"#), ("east", restricted), ("west", restricted)]
    {
        set_zone(zone, spec);
        wait_for(spec, false).await;
        set_zone(zone, "{}");
        wait_for("restored", true).await;
    }
    put(&global, from_east(MESH));
    wait_for("consumer", false).await;
    put(&global, from_east(SERVICE));
    wait_for("producer again", true).await;
    change(&global, |state, version| drop(state.remove(&copy_key("east"), version)));
    wait_for("deleted", false).await;
}

#[test]
fn older_zone_is_not_sent_policies_of_other_zones() {
    let (global, _) = Store::new(global().latest());
    put(&global, from_east(SERVICE));
    for supported in [true, false] {
        let state = global.state.borrow().clone();
        let mut sender = crate::Sender::new(to_west(), state, None).with_zone_policies(supported);
        sender.receive(&messages::subscription(&to_west(), Kind::MeshTimeout.name())).unwrap();
        let opening = sender.advance().unwrap().remove(0);
        sender.receive(&messages::ack(&to_west(), &opening.type_url, &opening.nonce)).unwrap();
        let batch = sender.advance().unwrap();
        assert_eq!(batch.iter().any(|part| part.type_url == Kind::MeshTimeout.name()), supported);
    }
}

#[tokio::test]
async fn upgraded_global_backfills_policies_that_it_skipped() {
    for reconnect in [false, true] {
        let mut tasks = JoinSet::new();
        let ((global, _), (west, _)) = (Store::new(global().latest()), Store::new(zone().latest()));
        put(&west, policy("west", MESH));
        let node = Node::serve(&global, ANY_PORT).await;
        start_client(&mut tasks, &west, &[&node], no_reports());
        global.wait_until("the proxy", |state| copy(&up(), state).len() == 1).await;
        assert_eq!(global.state.borrow().get(&copy_key("west")), None);
        let _node = if reconnect {
            let address = node.stop().await;
            change(&global, upgrade);
            Node::serve(&global, &address).await
        } else {
            change(&global, upgrade);
            node
        };
        global.wait_until("the policy", |state| state.get(&copy_key("west")).is_some()).await;
    }
}
