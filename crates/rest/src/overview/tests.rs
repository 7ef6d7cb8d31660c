use std::collections::BTreeMap;

use higuma_api::progress::ZoneProgress;
use higuma_model::spec::CaParams;
use higuma_model::spec::{DiscoverySubscription, Health, KdsSubscription, ZoneStatus};
use higuma_model::testing::{dataplane, snapshot, zone, zone_ingress, zone_status};
use higuma_model::{Loopback, Owner, Role, canonical_spec, testing};
use higuma_store::{Options, SecretsKeys, Store, Timers};
use serde::Serialize;

use super::*;
use crate::api::{Authority, AuthorityError, CaPair, Slots};
use crate::progress::Progress;

struct NoKeys;

impl Authority for NoKeys {
    fn builtin_ca(&self, mesh: &str, _: &str, _: CaParams) -> Result<CaPair, AuthorityError> {
        Err(AuthorityError::AtGlobal(mesh.to_owned()))
    }
}

/// Fixed progress: all proxies in zone east are at version 40, except web-2.
struct FakeProgress;

impl Progress for FakeProgress {
    fn zone(&self, zone: &str) -> Option<ZoneProgress> {
        let laggard = Laggard {
            mesh: "default".to_owned(),
            name: "web-2".to_owned(),
            version: 31,
            reason: "listener rejected".to_owned(),
        };
        let behind = ZoneProgress { received: 40, version: 31, ..ZoneProgress::default() };
        match zone {
            "east" => Some(ZoneProgress { laggards: vec![laggard], proxies: 2, ..behind }),
            "fresh" => Some(ZoneProgress { version: 40, up_to_date: true, ..behind }),
            "slow" => Some(ZoneProgress { version: 40, ..behind }),
            _ => None,
        }
    }

    fn proxies(&self, zone: &str) -> Option<ProxyLookup<'_>> {
        if zone != "east" {
            return None;
        }
        Some(Box::new(|key| {
            let reason = (key.name() == "web-2").then(|| "listener rejected".to_owned());
            let version = if reason.is_some() { 31 } else { 40 };
            Some(ProxyProgress { version, up_to_date: reason.is_none(), reason })
        }))
    }

    fn ingress_problem(&self, ingress: &Key) -> Option<String> {
        (ingress.name() == "lost").then(|| "no address".to_owned())
    }
}

async fn api(dir: &tempfile::TempDir, role: Role) -> Api {
    let store = Store::open(Options {
        data_dir: dir.path().to_owned(),
        node: 1,
        members: BTreeMap::from([(1, "127.0.0.1:1".to_owned())]),
        listener: None,
        tls: None,
        timers: Timers::default(),
        secrets_keys: SecretsKeys::default(),
        mutant: None,
    });
    Api {
        store: store.await.unwrap(),
        role,
        authority: Arc::new(NoKeys),
        progress: Arc::new(FakeProgress),
        quotas: Arc::default(),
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

fn insight<T: KindSpec + Serialize>(
    mesh: &str,
    name: &str,
    spec: &T,
    template: Resource,
) -> Resource {
    let key = Key::new(T::KIND, mesh, name);
    Resource { key, spec: canonical_spec(spec).unwrap(), ..template }
}

const DRAINING: ZoneStatus = ZoneStatus { offline: false, draining: true };

const OPEN: &str = "2026-01-02T00:00:00Z";

fn connected(name: &str, node: &str, closed: bool) -> Resource {
    let subscription = KdsSubscription {
        id: "a".to_owned(),
        global_instance_id: node.to_owned(),
        connect_time: Some(OPEN.to_owned()),
        disconnect_time: closed.then(|| OPEN.to_owned()),
        ..KdsSubscription::default()
    };
    let spec = ZoneInsight { subscriptions: vec![subscription] };
    insight("", name, &spec, zone(name).resource(Owner::Global, 3))
}

fn running(proxy: &Resource) -> Resource {
    let connect_time = Some(OPEN.to_owned());
    let open = DiscoverySubscription { connect_time, ..DiscoverySubscription::default() };
    let spec = DataplaneInsight { subscriptions: vec![open], mtls: None };
    insight(proxy.key.mesh(), proxy.key.name(), &spec, proxy.clone())
}

fn web(name: &str, zone_name: &str, version: u64) -> Resource {
    let web = dataplane(name).tag("kuma.io/service", "web").inbound(8080);
    web.resource(Owner::zone(zone_name), version)
}

#[tokio::test(flavor = "multi_thread")]
async fn dataplane_overview_matches_kuma() {
    let dir = tempfile::tempdir().unwrap();
    let api = api(&dir, Role::Global).await;
    let proxy = web("web-1", "east", 7);
    let state = snapshot([proxy.clone(), connected("east", "1", false), running(&proxy)]);
    let expected = json!({
        "type": "DataplaneOverview",
        "mesh": "default",
        "name": "web-1",
        "creationTime": "1970-01-01T00:00:00.000Z",
        "modificationTime": "1970-01-01T00:00:00.000Z",
        "labels": {
            "kuma.io/env": "universal", "kuma.io/mesh": "default", "kuma.io/origin": "zone",
            "kuma.io/proxy-type": "sidecar", "kuma.io/zone": "east",
        },
        "dataplane": {"networking": {"address": "192.168.0.1", "inbound": [
            {"port": 8080, "serviceAddress": "127.0.0.1", "tags": {"kuma.io/service": "web"}},
        ]}},
        "dataplaneInsight": {"subscriptions": [state
            .get(&Key::new(Kind::DataplaneInsight, "default", "web-1"))
            .map(|insight| spec_json(insight)["subscriptions"][0].clone())
            .unwrap()]},
        "higuma": {"version": 40, "upToDate": true, "status": "Online", "reason": null},
    });
    assert_eq!(view(&Context::new(&api), &state, &proxy), expected);
    assert_eq!(expected["dataplaneInsight"]["subscriptions"][0]["connectTime"], OPEN);
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_status_reflects_application_health() {
    let dir = tempfile::tempdir().unwrap();
    let api = api(&dir, Role::Global).await;
    let overview = |ready: [bool; 2]| {
        let two = dataplane("web-1").tag("kuma.io/service", "web").inbound(80).inbound(81);
        let mut proxy = two.resource(Owner::zone("east"), 7);
        let mut spec: Dataplane = proxy.decode().unwrap();
        for (inbound, ready) in spec.networking.inbound.iter_mut().zip(ready) {
            inbound.health = Some(Health { ready });
        }
        proxy.spec = canonical_spec(&spec).unwrap();
        let state = snapshot([proxy.clone(), connected("east", "1", false), running(&proxy)]);
        let higuma = view(&Context::new(&api), &state, &proxy)["higuma"].clone();
        (higuma["status"].clone(), higuma["reason"].clone())
    };
    assert_eq!(overview([true, true]), (json!("Online"), Value::Null));
    let one = json!("not ready: inbound 81 (web)");
    assert_eq!(overview([true, false]), (json!("Partially degraded"), one));
    let all = json!("not ready: inbound 80 (web), 81 (web)");
    assert_eq!(overview([false, false]), (json!("Offline"), all));
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_zone_status() {
    let dir = tempfile::tempdir().unwrap();
    let api = api(&dir, Role::Global).await;
    let state = snapshot([
        connected("east", "1", false),
        connected("fresh", "1", false),
        connected("slow", "1", false),
        connected("silent", "1", false),
        connected("west", "2", false),
        connected("gone", "1", true),
        connected("disabled", "1", false),
        connected("left", "1", false),
        connected("empty", "1", true),
        zone_status("left", DRAINING, 4),
        zone_status("empty", DRAINING, 4),
    ]);
    let east =
        "the proxy furthest behind, web-2 of mesh default, runs version 31: listener rejected";
    for (name, status, version, up_to_date, reason) in [
        ("east", "Online", Some(31), Some(false), Some(east)),
        ("fresh", "Online", Some(40), Some(true), None),
        (
            "slow",
            "Online",
            Some(40),
            Some(false),
            Some("changes after version 40 are being delivered"),
        ),
        ("silent", "Online", None, None, Some("zone has not reported yet")),
        (
            "west",
            "Online",
            None,
            None,
            Some("zone is connected to global node 2, but no report has arrived from there"),
        ),
        ("gone", "Offline", None, None, Some("zone control plane is not connected")),
        ("left", "Draining", None, None, Some("zone has not reported yet")),
        (
            "empty",
            "Offline",
            None,
            None,
            Some("zone is draining; zone control plane is not connected"),
        ),
        ("never", "Offline", None, None, Some("zone control plane is not connected")),
        ("disabled", "Offline", None, None, Some("the zone is disabled")),
    ] {
        let zone = if name == "disabled" { zone(name).disabled() } else { zone(name) };
        let overview = view(&Context::new(&api), &state, &zone.resource(Owner::Global, 3));
        let higuma = json!({"version": version, "upToDate": up_to_date, "status": status,
            "reason": reason});
        assert_eq!(
            (&overview["higuma"], &overview["type"]),
            (&higuma, &json!("ZoneOverview")),
            "{name}"
        );
        assert_eq!(overview["zoneInsight"].is_object(), name != "never", "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_proxy_status() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let global = api(&dirs[0], Role::Global).await;
    let east = api(&dirs[1], Role::Zone("east".into())).await;
    let ingress =
        |name: &str, zone_name: &str| zone_ingress(name).resource(Owner::zone(zone_name), 5);
    let [web_1, web_2, dead, lost, west] = [
        web("web-1", "east", 7),
        web("web-2", "east", 7),
        web("dead", "east", 7),
        web("lost", "gone", 7),
        web("far", "west", 7),
    ];
    let state = snapshot([
        connected("east", "1", false),
        connected("west", "2", false),
        connected("gone", "1", true),
        running(&web_1),
        running(&web_2),
        running(&lost),
        running(&west),
    ]);
    let rejected = Some("listener rejected");
    let offline = Some("proxy is not connected to the zone");
    for (case, api, proxy, status, version, reason) in [
        ("fine", &global, &web_1, "Online", Some(40), None),
        ("behind", &global, &web_2, "Online", Some(31), rejected),
        ("in its zone", &east, &web_2, "Online", Some(31), rejected),
        ("without a stream", &global, &dead, "Offline", None, offline),
        (
            "in an offline zone",
            &global,
            &lost,
            "Online",
            None,
            Some("zone gone is offline; showing its last report"),
        ),
        (
            "connected to another node",
            &global,
            &west,
            "Online",
            None,
            Some("zone is connected to global node 2, but no report has arrived from there"),
        ),
        ("ingress", &global, &ingress("in", "east"), "Online", Some(40), None),
        ("offline ingress", &global, &ingress("in", "gone"), "Offline", None, offline),
        ("ingress in its zone", &east, &ingress("in", "east"), "Online", Some(40), None),
        (
            "ingress of another zone",
            &east,
            &ingress("in", "west"),
            "Unknown",
            None,
            Some("status is known only to zone west and the global"),
        ),
        ("unused ingress", &east, &ingress("lost", "west"), "Unknown", None, Some("no address")),
    ] {
        let overview = view(&Context::new(api), &state, proxy)["higuma"].clone();
        assert_eq!(overview["status"], status, "{case}: {overview}");
        assert_eq!(overview["version"], json!(version), "{case}: {overview}");
        assert_eq!(overview["reason"], json!(reason), "{case}: {overview}");
    }
}

#[test]
fn parses_kuma_overview_paths() {
    let all = |kind, mesh: Option<&str>| {
        Some(crate::routes::Params { kind: Some(kind), mesh: mesh.map(Into::into), name: None })
    };
    let one = |kind, mesh: &str, name: &str| {
        let all = all(kind, Some(mesh).filter(|mesh| !mesh.is_empty()))?;
        Some(crate::routes::Params { name: Some(name.into()), ..all })
    };
    for (path, expected) in [
        ("/zones/_overview", all(Kind::Zone, None)),
        ("/zones/east/_overview", one(Kind::Zone, "", "east")),
        ("/zoneingresses/_overview", all(Kind::ZoneIngress, None)),
        ("/zoneingresses/in/_overview", one(Kind::ZoneIngress, "", "in")),
        ("/dataplanes/_overview", all(Kind::Dataplane, None)),
        ("/meshes/m/dataplanes/_overview", all(Kind::Dataplane, Some("m"))),
        ("/meshes/m/dataplanes/_overview/", all(Kind::Dataplane, Some("m"))),
        ("/meshes/m/dataplanes/d/_overview", one(Kind::Dataplane, "m", "d")),
        ("/zones+insights", all(Kind::Zone, None)),
        ("/zones+insights/east", one(Kind::Zone, "", "east")),
        ("/meshes/m/dataplanes+insights/d", one(Kind::Dataplane, "m", "d")),
        ("/meshes/_overview", None),
        ("/meshes/m/traffic-routes/_overview", None),
        ("/zones/east", None),
    ] {
        let found = crate::routes::find(&http::Method::GET, path);
        let found = found.filter(|(route, _)| route.path.ends_with("/_overview"));
        assert_eq!(found.map(|(_, params)| params), expected, "{path}");
    }
}

#[test]
fn flags_zone_holding_mesh_ca_key() {
    let key = ca_private_key_key("default", "ca-1");
    let key = testing::secret(key.mesh(), key.name(), b"key", Owner::Global, 2);
    let shared_ca_zone = zone("kuma").resource(Owner::Global, 3);
    let shared_ca_zone =
        Resource { spec: Spec::Json(r#"{"sharedCA":true}"#.into()), ..shared_ca_zone };
    let mesh = testing::mesh("default").mtls("ca-1").resource(Owner::Global, 1);
    let mut snapshot = snapshot([mesh, key, shared_ca_zone]);
    let reason =
        |snapshot: &Snapshot, zone| with_mesh_keys(State::default(), snapshot, zone).reason;
    assert_eq!(reason(&snapshot, "east"), None, "zone CAs are not available yet");
    while snapshot.cluster_version() < ClusterVersion::ZONE_CAS {
        snapshot.upgrade(snapshot.cluster_version().next());
    }
    assert!(reason(&snapshot, "east").is_some_and(|text| text.contains("the CA of default")));
    assert!(reason(&snapshot, "kuma").is_some(), "a stored sharedCA has no effect");
}
