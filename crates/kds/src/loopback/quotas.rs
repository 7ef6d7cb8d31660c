//! Tests of the limits that the global enforces on what a zone sends.

use higuma_model::testing::{dataplane, zone_ingress};
use higuma_model::{
    DEFAULT_QUOTA_BYTES, Quotas, Resource, SyncBatch, Timestamp, Upstream, message, zone_copy_key,
};

use super::*;
use crate::inbox::AdmissionContext;
use crate::receiver::{PruneMode, StagedBatch, ValidatedBatch};
use crate::wire::encode;

const NOW: Timestamp = Timestamp(1000);

fn receive(state: &Snapshot, quota: &str, resources: &[Resource]) -> ValidatedBatch {
    let Owner::Zone(zone) = &resources[0].owner else { panic!("not a resource of a zone") };
    let direction = Direction::ToGlobal(zone.clone());
    let mut staged = StagedBatch::default();
    for resource in resources {
        let response = messages::response(&direction, resource.key.kind().name(), String::new());
        let resources = vec![encode(&direction, resource).unwrap()];
        staged.add(message!(Response { resources, ..response })).unwrap();
    }

    let quotas = Arc::new(Quotas::new(DEFAULT_QUOTA_BYTES, vec![quota.parse().unwrap()]));
    staged.validate(&direction, state, PruneMode::Never, &AdmissionContext { quotas, now: NOW })
}

fn ingress(zone: &str, name: &str, services: &[&str]) -> Resource {
    let mut ingress = zone_ingress(name);
    for service in services {
        ingress = ingress.available("default", &[("kuma.io/service", service)], 1);
    }
    ingress.resource(Owner::zone(zone), 1)
}

fn global_with(resources: Vec<Resource>) -> Snapshot {
    let mut state = Snapshot::clone(&global().latest());
    for resource in resources {
        state.put(Arc::new(Resource { modified_at: state.version() + 1, ..resource }));
    }
    state
}

#[test]
fn zone_over_its_quota_loses_only_the_excess() {
    const QUOTA: &str = "zone.services=2";
    let first = receive(&global().latest(), QUOTA, &[ingress("north", "a", &["web", "api"])]);
    let state = global_with(first.upserts);

    let replica = ingress("north", "b", &["web", "api"]);
    let batch = receive(&state, QUOTA, &[replica.clone(), ingress("north", "c", &["db"])]);
    let [accepted] = &batch.upserts[..] else { panic!("{:?}", batch.upserts) };
    assert_eq!(accepted.key, zone_copy_key(&replica.key, "north"));
    assert!(
        batch.rejected[0].reason.contains("--quota zone/north.services"),
        "{:?}",
        batch.rejected
    );

    assert_eq!(receive(&state, QUOTA, &[ingress("north", "a", &["web", "db"])]).rejected, []);
    assert_eq!(receive(&state, QUOTA, &[ingress("west", "c", &["db"])]).rejected, []);
}

#[test]
fn staged_changes_count_toward_the_quota() {
    const QUOTA: &str = "zone.storage=3KiB";
    let proxy = |name| dataplane(name).inbound(80).resource(Owner::zone("north"), 1);
    let mut state = global_with(Vec::new());
    assert_eq!(receive(&state, QUOTA, &[proxy("b")]).rejected, []);

    let part = SyncBatch {
        zone: Some("north".into()),
        position: Upstream { cluster: ZONE_STORE, epoch: 1, version: 1 },
        base_version: None,
        upserts: receive(&state, QUOTA, &[proxy("a")]).upserts,
        removed: Vec::new(),
        is_partial: true,
        adoption_part: None,
    };
    state.stage(&part, state.version() + 1);
    assert_eq!(receive(&state, QUOTA, &[proxy("b")]).upserts, []);
}

#[test]
fn zone_cannot_backdate_a_resource() {
    let backdated = Resource { created: Timestamp(1), ..ingress("north", "a", &[]) };
    let batch = receive(&global().latest(), "zone.services=1", &[backdated]);
    assert_eq!(batch.upserts[0].created, NOW);
}
