use std::collections::BTreeMap;

use higuma_model::{Audience, Draft, Key, Kind, Labels, Loopback, Role, Spec};
use higuma_store::{Consistency, Options, SecretsKeys, Store, Timers};
use higuma_tokens::OfflineKeys;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::replica::acks::Acks;
use crate::replica::admission::AddressIndex;
use crate::replica::authn::DataplaneAuth;
use crate::replica::connected::ConnectedProxies;
use crate::replica::fanout::Fanout;
use crate::replica::metrics::XdsMetrics;
use crate::start::StartLatch;
use crate::view::View;

async fn zone(dir: &std::path::Path) -> Zone {
    let store = Store::open(Options {
        data_dir: dir.to_owned(),
        node: 1,
        members: BTreeMap::from([(1, "127.0.0.1:1".to_owned())]),
        listener: None,
        tls: None,
        timers: Timers::default(),
        secrets_keys: SecretsKeys::default(),
        mutant: None,
    });
    let store = store.await.unwrap();
    store.read(Consistency::Linearizable).await.unwrap();
    let (_, views) =
        watch::channel(Arc::new(View::new("east", Loopback::Allowed, store.snapshot())));
    Zone {
        name: "east".into(),
        role: Role::Zone("east".into()),
        kubernetes: None,
        agents: Default::default(),
        loopback: Loopback::Allowed,
        auth: DataplaneAuth::None,
        offline_keys: OfflineKeys::default(),
        limits: crate::replica::limits::Limits::new(1),
        expiries: Default::default(),
        rejected: Default::default(),
        quotas: Arc::default(),
        safe_mode: false,
        start: StartLatch::new(&Role::Standalone("east".into()), &store.snapshot()),
        api: Default::default(),
        global: Default::default(),
        mirroring: higuma_migrate::Mirroring::new(
            store.clone(),
            Role::Zone("east".into()),
            Loopback::Allowed,
            0,
        ),
        store,
        views,
        connected: ConnectedProxies::new(8),
        metrics: XdsMetrics::default(),
        fanout: Fanout::default(),
        acks: Acks::new(),
        ca_pem: Box::new(String::new),
        uris: Vec::new(),
        instance: "i".into(),
        replicas: None,
        addresses: AddressIndex::default(),
        leader_since: watch::channel(None).1,
        stop: CancellationToken::new(),
    }
}

fn put(name: &str, bytes: usize) -> Operation {
    Operation::Put(Draft {
        key: Key::new(Kind::Dataplane, "default", name),
        audience: Audience::AllZones,
        labels: Labels::new(),
        spec: Spec::Json(format!("\"{}\"", "x".repeat(bytes)).into()),
        status: None,
    })
}

#[tokio::test]
async fn splits_writes_across_transactions() {
    let dir = tempfile::tempdir().unwrap();
    let zone = zone(dir.path()).await;
    let names: Vec<_> = (0..=2 * MAX_OPERATIONS).map(|index| format!("p-{index:03}")).collect();
    let operations: Vec<_> = names.iter().map(|name| put(name, 1)).collect();
    let absent = operations.iter().filter_map(key).map(|key| Check::Absent(key.clone()));
    write(&zone, &absent.collect::<Vec<_>>(), operations.clone()).await.unwrap();
    let snapshot = zone.store.snapshot();
    assert!(snapshot.iter().map(|resource| resource.key.name()).eq(&names));
    let conflicting = [Check::Absent(key(&operations[0]).unwrap().clone())];
    assert!(write(&zone, &conflicting, operations).await.is_err(), "checks apply to each batch");
    zone.store.shutdown().await;
}

#[tokio::test]
async fn splits_large_proxies_and_skips_oversized() {
    let dir = tempfile::tempdir().unwrap();
    let zone = zone(dir.path()).await;
    let (large, too_large) = (900 << 10, 2 << 20);
    let operations = vec![put("a", large), put("b", too_large), put("c", large), put("d", large)];
    let version = write(&zone, &[], operations).await.unwrap();
    let snapshot = zone.store.snapshot();
    assert_eq!(version, Some(snapshot.version()));
    let names: Vec<_> = snapshot.iter().map(|r| r.key.name().to_owned()).collect();
    assert_eq!(names, ["a", "c", "d"]);
    let versions: BTreeSet<u64> = snapshot.iter().map(|r| r.version).collect();
    assert_eq!(versions.len(), 3, "two of them exceed a KDS batch");
    zone.store.shutdown().await;
}

#[tokio::test]
async fn conflict_of_one_proxy_does_not_hold_up_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let zone = zone(dir.path()).await;
    let contested = Key::new(Kind::Dataplane, "default", "contested");
    let version = write(&zone, &[], vec![put("contested", 1)]).await.unwrap();

    let operations = vec![put("contested", 2), put("other", 1)];
    assert!(write(&zone, &[Check::Absent(contested.clone())], operations).await.is_err());

    let snapshot = zone.store.snapshot();
    assert_eq!(snapshot.get(&contested).map(|stored| stored.version), version);
    assert_eq!(snapshot.iter().count(), 2);
    zone.store.shutdown().await;
}
