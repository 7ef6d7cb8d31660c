//! Property test that compares a transaction with the same changes applied one by one.

use std::collections::BTreeMap;
use std::sync::Arc;

use higuma_model::spec::CaParams;
use higuma_model::{Audience, Labels, Loopback, Role, Snapshot, Spec, Timestamp};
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
        quota: 4_000,
        loopback: Loopback::Denied,
        localhost_is_admin: true,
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
            let mut before = Snapshot::new(higuma_model::ClusterId(1));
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
                    prop_assert!(after.bytes() <= api.quota || after.bytes() <= before.bytes());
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
