//! Tests for cascading and blocked deletions.

use super::*;

#[test]
fn deletes_mesh_only_without_dataplanes() {
    let key = Key::mesh_resource("default");
    let empty = testing::snapshot([default_mesh()]);
    let admitted = admission(&empty, &Role::Global).delete(&key, None).unwrap();
    let transaction = admitted.transaction.unwrap();
    let check = Check::Empty { kind: Kind::Dataplane, mesh: "default".into() };
    assert_eq!(transaction.checks, [check]);
    assert_eq!(transaction.operations, [Operation::DeleteMesh("default".into())]);

    let used = testing::snapshot([default_mesh(), web().resource(Owner::zone("east"), 2)]);
    let rejection = admission(&used, &Role::Global).delete(&key, None).unwrap_err();
    let reason = "unable to delete mesh, there are still some dataplanes attached: web-1. Stop \
                  their `higuma dp run` first";
    assert_eq!(invalid(rejection), [("mesh".to_owned(), reason.to_owned())]);
}

#[test]
fn policy_of_a_namespace_does_not_keep_its_mesh() {
    let key = Key::mesh_resource("default");
    let can_delete = |policy: &Resource| {
        let state = testing::snapshot([default_mesh(), policy.clone()]);
        admission(&state, &Role::Global).delete(&key, None).is_ok()
    };

    let mut policy = web().resource(Owner::zone("east"), 2);
    policy.key = Key::new(Kind::MeshTimeout, "default", "slow.evil");
    assert!(!can_delete(&policy));

    for label in [labels::NAMESPACE, labels::SOURCE_NAMESPACE] {
        policy.labels.insert(label.to_owned(), "evil".to_owned());
    }
    assert!(can_delete(&policy));
}

#[test]
fn deletes_zone_only_when_offline() {
    let zone = || testing::zone("east").resource(Owner::Global, 1);
    let insight = |connected: bool| {
        let subscription = KdsSubscription {
            connect_time: Some("2026-01-01T00:00:00Z".to_owned()),
            disconnect_time: (!connected).then(|| "2026-01-01T00:00:01Z".to_owned()),
            ..KdsSubscription::default()
        };
        let insight = ZoneInsight { subscriptions: vec![subscription] };
        let draft = Role::Global.draft("", "east", &insight).unwrap();
        assert_eq!((&draft.audience, draft.labels.len()), (&Audience::None, 0));
        Resource { key: draft.key, spec: draft.spec, ..zone() }
    };
    let delete = |resources: Vec<Resource>| {
        let key = Key::new(Kind::Zone, "", "east");
        admission(&testing::snapshot(resources), &Role::Global).delete(&key, None)
    };
    let admitted = delete(vec![zone(), insight(false)]).unwrap();
    let transaction = admitted.transaction.unwrap();
    assert_eq!(transaction.operations, [Operation::DeleteZone("east".into())]);
    let insight_key = Key::new(Kind::ZoneInsight, "", "east");
    let zone_key = Key::new(Kind::Zone, "", "east");
    let checks = [insight_key, zone_key].map(|key| Check::Unchanged { key, modified_at: 1 });
    assert_eq!(transaction.checks, checks, "the zone may reconnect before the deletion is applied");
    let reason = "unable to delete Zone, Zone CP is still connected, please shut it down first";
    let rejection = invalid(delete(vec![zone(), insight(true)]).unwrap_err());
    assert_eq!(rejection, [("zone".to_owned(), reason.to_owned())]);
    let owned = web().resource(Owner::zone("east"), 2);
    let rejection = invalid(delete(vec![zone(), owned.clone()]).unwrap_err());
    assert!(
        rejection[0].1.starts_with("deleting this zone would also delete 1 resource(s)"),
        "{rejection:?}"
    );

    let cascade = |resources: Vec<Resource>, key: &Key| {
        admission(&testing::snapshot(resources), &Role::Global).delete_cascading(key, None)
    };
    let key = Key::new(Kind::Zone, "", "east");
    let admitted = cascade(vec![zone(), owned.clone()], &key).unwrap();
    let operations = admitted.transaction.unwrap().operations;
    assert_eq!(operations, [Operation::DeleteZone("east".into())]);
    let rejection = invalid(cascade(vec![zone(), owned, insight(true)], &key).unwrap_err());
    assert_eq!(rejection, [("zone".to_owned(), reason.to_owned())]);
    let mesh = Key::mesh_resource("default");
    assert!(invalid(cascade(vec![default_mesh()], &mesh).unwrap_err())[0].0 == "cascade");
}

#[test]
fn deletes_dataplane_with_insight() {
    let stored = web().resource(Owner::zone("east"), 2);
    let key = stored.key.clone();
    let snapshot = testing::snapshot([default_mesh(), stored]);
    let admitted = admission(&snapshot, &east()).delete(&key, None).unwrap();
    let insight = Key::new(Kind::DataplaneInsight, "default", "web-1");
    let expected = [key.clone(), insight].map(Operation::Delete);
    assert_eq!(admitted.transaction.unwrap().operations, expected);

    let absent = Key::new(Kind::Dataplane, "default", "missing");
    let rejection = admission(&snapshot, &east()).delete(&absent, None).unwrap_err();
    assert_eq!(rejection, Rejection::NotFound(absent));
    let stale = Some(Precondition::Version(1));
    let rejection = admission(&snapshot, &east()).delete(&key, stale).unwrap_err();
    assert_eq!(rejection, Rejection::Precondition { key, current: Some(2) });
}
