//! Compares a transaction with the same changes applied one by one, and admission against an
//! outdated state with admission against the current one.

use std::collections::BTreeMap;
use std::sync::Arc;

use higuma_model::spec::CaParams;
use higuma_model::{
    Audience, ClusterId, ClusterVersion, Labels, Loopback, Role, Snapshot, Spec, Timestamp,
    read_set,
};
use higuma_store::{Options, SecretsKeys, Store, Timers, preview};
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};

use super::*;
use crate::{Authority, AuthorityError, CaPair, NoProgress, Slots};
use tokio::runtime::Handle;

const NOW: Timestamp = Timestamp(1_000);

struct FakeAuthority;

impl Authority for FakeAuthority {
    fn builtin_ca(&self, mesh: &str, _: &str, _: CaParams) -> Result<CaPair, AuthorityError> {
        Ok(CaPair { certificate_pem: format!("cert of {mesh}"), key_pem: "key".to_owned() })
    }
}

async fn api(dir: &tempfile::TempDir) -> Api {
    let store = Store::open(Options {
        data_dir: dir.path().to_owned(),
        node: 1,
        members: BTreeMap::from([(1, "127.0.0.1:1".to_owned())]),
        listener: None,
        tls: None,
        timers: Timers::default(),
        secrets_keys: SecretsKeys::default(),
        mutant: None,
    })
    .await
    .expect("a store");
    Api {
        store,
        role: Role::Global,
        authority: Arc::new(FakeAuthority),
        progress: Arc::new(NoProgress),
        quotas: Arc::new(higuma_model::Quotas::new(4_000, Vec::new())),
        safe_mode: false,
        kubernetes: None,
        loopback: Loopback::Denied,
        localhost_is_admin: true,
        local_credential: None,
        roles: tokio::sync::watch::channel(Arc::default()).1,
        version: "0.0.0-test",
        mutant: None,
        slots: Slots::default(),
        credentials: Default::default(),
    }
}

fn operation() -> impl Strategy<Value = Value> {
    let mesh = |n: u8| format!("m{n}");
    let permission = move |m: u8, p: u8| json!({"type": "TrafficPermission", "mesh": mesh(m), "name": format!("p{p}")});
    let with_ca = move |n: u8| {
        json!({"put": {"type": "Mesh", "name": mesh(n), "mtls": {
            "enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]}}})
    };
    let put = move |(m, p, value, size): (u8, u8, u8, usize)| {
        let mut document = permission(m, p);
        let to = json!([{"match": {"kuma.io/service": format!("{value}{}", "x".repeat(size))}}]);
        document["sources"] = json!([{"match": {"kuma.io/service": "web"}}]);
        document["destinations"] = to;
        json!({ "put": document })
    };
    prop_oneof![
        3 => (0..2_u8).prop_map(move |n| json!({"put": {"type": "Mesh", "name": mesh(n)}})),
        2 => (0..2_u8).prop_map(with_ca),
        6 => (0..2_u8, 0..3_u8, 0..3_u8, 0..200_usize).prop_map(put),
        3 => (0..2_u8, 0..3_u8).prop_map(move |(m, p)| json!({"delete": permission(m, p)})),
        1 => (0..2_u8).prop_map(move |n| json!({"delete": {"type": "Mesh", "name": mesh(n)}})),
    ]
}

fn parse_request(operations: &[Value]) -> TransactionRequest {
    let ops =
        request::parse(json!({ "operations": operations }), &Role::Global, false, MAX_OPERATIONS)
            .expect("well-formed");
    TransactionRequest {
        ops,
        query: Query::default(),
        idempotency_key: None,
        origin: Default::default(),
        caller: Caller::local_admin(),
    }
}

/// Returns a state's contents without versions and timestamps.
fn contents(snapshot: &Snapshot) -> BTreeMap<Key, (Spec, Labels, Audience)> {
    let entry = |r: &Arc<higuma_model::Resource>| {
        (r.key.clone(), (r.spec.clone(), r.labels.clone(), r.audience.clone()))
    };
    snapshot.iter().map(entry).collect()
}

/// Returns the state after applying the operations as one transaction.
fn try_apply(api: &Api, before: &Snapshot, operations: &[Value]) -> Result<Snapshot, ApiError> {
    let request = parse_request(operations);
    let plan = || Handle::current().block_on(request.plan(api, before, NOW));
    let plan = tokio::task::block_in_place(plan)?;
    let after = preview(before, &plan.transaction)
        .map_err(|rejection| request.rejection_error(&rejection))?;
    assert_eq!(contents(&after), contents(&plan.after), "the result matches the plan");
    Ok(after)
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_matches_sequential_writes_or_fails() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let api = api(&dir).await;
    let mut runner = TestRunner::default();
    let operations = || prop::collection::vec(operation(), 1..7);
    runner
        .run(&(operations(), operations()), |(setup, batch)| {
            let mut before = Snapshot::new(ClusterId(1));
            for operation in &setup {
                // Build an initial state, skipping rejected operations.
                before =
                    try_apply(&api, &before, std::slice::from_ref(operation)).unwrap_or(before);
            }
            let batch = dedup_by_key(batch);
            let mut state = before.clone();
            let mut failed = None;
            for (index, operation) in batch.iter().enumerate() {
                match try_apply(&api, &state, std::slice::from_ref(operation)) {
                    Ok(next) => state = next,
                    Err(error) => {
                        failed = Some((index, error));
                        break;
                    }
                }
            }
            match (try_apply(&api, &before, &batch), failed) {
                (Ok(after), None) => prop_assert_eq!(contents(&after), contents(&state)),
                // The quota applies only to the final state. Intermediate states may exceed it.
                (Ok(after), Some((_, error))) => {
                    prop_assert!(
                        error.is_full(),
                        "rejected only when applied individually: {:?}",
                        error
                    );
                    prop_assert!(
                        after.bytes() <= api.quotas.total() || after.bytes() <= before.bytes()
                    );
                }
                (Err(error), Some((index, _))) => {
                    let path = format!("operations[{index}]");
                    prop_assert!(error.is_full() || error.is_about(&path), "{:?} {path}", error);
                }
                (Err(error), None) => {
                    prop_assert!(error.is_full(), "rejected only as a transaction: {:?}", error);
                }
            }
            Ok(())
        })
        .expect("holds");
}

/// Keeps the first operation for each resource.
fn dedup_by_key(operations: Vec<Value>) -> Vec<Value> {
    let mut seen = std::collections::BTreeSet::new();
    let is_first = |operation: &Value| {
        seen.insert(parse_request(std::slice::from_ref(operation)).ops[0].key.clone())
    };
    operations.into_iter().filter(is_first).collect()
}

/// Changes whose admission depends on the others, or affects theirs.
fn interacting_operations() -> Vec<Value> {
    let mtls = json!({"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]});
    let constraints = json!({"dataplaneProxy": {"requirements": [{"tags": {"team": "shop"}}]}});
    let identity = json!({
        "selector": {"dataplane": {"matchLabels": {}}},
        "provider": {"type": "Bundled", "bundled": {
            "insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}}},
    });
    let external = json!({
        "match": {"type": "HostnameGenerator", "port": 80, "protocol": "http"},
        "endpoints": [{"address": "example.com", "port": 443}],
        "tls": {"enabled": true, "verification": {"caCert": {"secret": "s"}}},
    });
    let networking = json!({
        "address": "10.0.0.1", "inbound": [{"port": 80, "tags": {"kuma.io/service": "web"}}],
    });
    let display_name = json!({"kuma.io/display-name": "other"});
    vec![
        json!({"put": {"type": "Mesh", "name": "m"}}),
        json!({"put": {"type": "Mesh", "name": "m", "mtls": mtls}}),
        json!({"put": {"type": "Mesh", "name": "m", "constraints": constraints}}),
        json!({"delete": {"type": "Mesh", "name": "m"}}),
        json!({"put": {"type": "MeshIdentity", "mesh": "m", "name": "i", "spec": identity}}),
        json!({"delete": {"type": "MeshIdentity", "mesh": "m", "name": "i"}}),
        json!({"put": {"type": "MeshExternalService", "mesh": "m", "name": "e", "spec": external}}),
        json!({"delete": {"type": "MeshExternalService", "mesh": "m", "name": "e"}}),
        json!({"put": {"type": "Dataplane", "mesh": "m", "name": "d", "networking": networking}}),
        json!({"put": {"type": "Secret", "mesh": "m", "name": "s", "data": "YQ=="}}),
        json!({"put": {"type": "Secret", "mesh": "m", "name": "s", "data": "Yg=="}}),
        json!({"put": {"type": "Secret", "mesh": "m", "name": "s", "data": "Yg==",
            "labels": display_name}}),
        json!({"delete": {"type": "Secret", "mesh": "m", "name": "s"}}),
    ]
}

/// Admits the only operation of `request` as a PUT or DELETE does, which adds fewer checks than a
/// transaction.
fn admit_single(
    api: &Api,
    snapshot: &Snapshot,
    request: &TransactionRequest,
) -> Result<higuma_model::AdmittedChange, Rejection> {
    let now = Timestamp(snapshot.version().cast_signed());
    let admission = Admission::new(snapshot, &api.role, snapshot.request_id(now, 0), now);
    let op = &request.ops[0];
    let mut admitted = match &op.change {
        Change::Put { document, .. } => admission.put(document.clone(), None)?,
        Change::Delete => admission.delete(&op.key, None)?,
    };
    for ca in admitted.ca_requests.clone() {
        admitted.provide_ca(&ca.mesh, &ca.backend, b"certificate", b"key");
    }
    Ok(admitted)
}

/// Returns `start` and every state that one or two of `requests` lead to.
fn nearby_states(api: &Api, start: &Snapshot, requests: &[TransactionRequest]) -> Vec<Snapshot> {
    let mut states = vec![start.clone()];
    let mut visited = 0;
    for _ in 0..2 {
        let frontier = states[visited..].to_vec();
        visited = states.len();
        for state in &frontier {
            for request in requests {
                let admitted = admit_single(api, state, request).ok();
                if let Some(transaction) = admitted.and_then(|admitted| admitted.transaction) {
                    states.push(preview(state, &transaction).expect("was just admitted"));
                }
            }
        }
    }
    states
}

#[tokio::test(flavor = "multi_thread")]
async fn outdated_admission_agrees_with_current_admission_in_standalone_zone() {
    check_outdated_admission(Role::Standalone("solo".into()), &interacting_operations()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn outdated_admission_agrees_with_current_admission_at_global() {
    // A Zone reserves the names of the copies of its policies.
    let policy = Key::new(higuma_model::Kind::MeshTimeout, "m", "t");
    let copy = higuma_model::zone_copy_key(&policy, "east");
    let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1h"}}]});
    let operations = [
        json!({"put": {"type": "Mesh", "name": "m"}}),
        json!({"delete": {"type": "Mesh", "name": "m"}}),
        json!({"put": {"type": "Zone", "name": "east"}}),
        json!({"put": {"type": "MeshTimeout", "mesh": "m", "name": copy.name(), "spec": spec}}),
        json!({"delete": {"type": "MeshTimeout", "mesh": "m", "name": copy.name()}}),
    ];
    check_outdated_admission(Role::Global, &operations).await;
}

/// Checks that an operation that was admitted against an outdated state is applied only if
/// admission against the current state has the same result.
async fn check_outdated_admission(role: Role, operations: &[Value]) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let api = Api { role, ..api(&dir).await };
    let mut requests = Vec::new();
    for operation in operations {
        let body = json!({"operations": [operation]});
        let ops = request::parse(body, &api.role, true, 1).expect("well-formed");
        let origin = Origin::default();
        requests.push(TransactionRequest {
            ops,
            query: Query::default(),
            idempotency_key: None,
            caller: Caller::local_admin(),
            origin,
        });
    }

    let mut empty = Snapshot::new(ClusterId(1));
    while empty.cluster_version() < ClusterVersion::READ_SETS {
        empty.upgrade(empty.cluster_version().next());
    }

    let mut applied = vec![0; requests.len()];
    for outdated in nearby_states(&api, &empty, &requests) {
        let later_states = nearby_states(&api, &outdated, &requests);
        for (index, request) in requests.iter().enumerate() {
            let Some(checks) = read_set(&outdated, &request.intents()) else { continue };
            let Ok(admitted) = admit_single(&api, &outdated, request) else { continue };
            let Some(mut transaction) = admitted.transaction else { continue };
            transaction.checks.extend(checks);

            for current in &later_states {
                let Ok(actual) = preview(current, &transaction) else { continue };
                applied[index] += 1;

                let operation = &operations[index];
                let expected = admit_single(&api, current, request)
                    .unwrap_or_else(|error| panic!("{operation} was applied despite: {error}"));
                assert_eq!(admitted.created, expected.created, "{operation}");
                let expected = match &expected.transaction {
                    Some(transaction) => preview(current, transaction).expect("was just admitted"),
                    None => current.clone(),
                };
                assert_eq!(contents(&actual), contents(&expected), "{operation}");
            }
        }
    }

    for (operation, count) in operations.iter().zip(applied) {
        let needs_current_state = operation["delete"]["type"] == "Mesh";
        assert_eq!(count == 0, needs_current_state, "{operation} was applied {count} times");
    }
}
