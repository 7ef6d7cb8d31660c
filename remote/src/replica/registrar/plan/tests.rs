use std::sync::Arc;

use higuma_meter::Limits;
use higuma_model::spec::Dataplane;
use higuma_model::testing::{dataplane, mesh, snapshot, zone_ingress};
use higuma_model::{ClusterVersion, Loopback, Owner, vip};

use super::*;
use crate::replica::connected::Membership;
use crate::replica::health::InboundHealth;
use crate::replica::verified::VerifiedProxy;

const GRACE: Duration = Duration::from_secs(30);

struct Fixture {
    role: Role,
    resources: Vec<Resource>,
    connected: ProxyTable,
    state: PlannerState,
    start: Instant,
    rejected: BTreeSet<Key>,
    running_pods: BTreeSet<Key>,
    cluster_version: ClusterVersion,
}

impl Fixture {
    fn new() -> Self {
        Self {
            role: Role::Zone("east".into()),
            resources: vec![mesh("default").resource(Owner::Global, 1)],
            connected: ProxyTable::default(),
            state: PlannerState::default(),
            start: Instant::now(),
            rejected: BTreeSet::new(),
            running_pods: BTreeSet::new(),
            cluster_version: ClusterVersion::FIRST,
        }
    }

    fn connect(&mut self, stream: u64) -> Key {
        let document = dataplane("web-1").tag("kuma.io/service", "web").inbound(80).document();
        let key = document.key();
        let proxy = ConnectedProxy::new(stream, "i", document, Timestamp(1_000));
        self.connected.insert(key.clone(), proxy);
        key
    }

    fn view(&self) -> View {
        let mut snapshot = snapshot(self.resources.clone());
        while snapshot.cluster_version() < self.cluster_version {
            snapshot.upgrade(snapshot.cluster_version().next());
        }
        View::new("east", Loopback::Allowed, Arc::new(snapshot))
    }

    /// Plans at `seconds` after the start, and applies the plan.
    fn step(&mut self, seconds: u64, instance: &str) -> Plan {
        self.step_with(&self.view(), seconds, instance)
    }

    fn step_with(&mut self, view: &View, seconds: u64, instance: &str) -> Plan {
        let running_pods = self.running_pods.clone();
        let context = PlanContext {
            now: self.start + Duration::from_secs(seconds),
            settled_at: self.start + GRACE,
            time: Timestamp(2_000),
            instance,
            quotas: Quotas::DEFAULT,
            rejected: self.rejected.clone(),
            has_running_pod: Box::new(move |proxy| running_pods.contains(&proxy.key)),
            is_leader: true,
            replicas: None,
        };
        let plan = plan(&self.role, view, &self.connected, &mut self.state, &context);
        for operation in &plan.operations {
            self.apply(operation);
        }
        plan
    }

    fn apply(&mut self, operation: &Operation) {
        let version = self.resources.len() as u64 + 10;
        match operation {
            Operation::Put(draft) => {
                self.resources.retain(|resource| resource.key != draft.key);
                self.resources.push(Resource {
                    key: draft.key.clone(),
                    owner: Owner::zone("east"),
                    version,
                    modified_at: version,
                    created: Timestamp(0),
                    modified: Timestamp(0),
                    audience: draft.audience.clone(),
                    labels: draft.labels.clone(),
                    spec: draft.spec.clone(),
                    status: None,
                });
            }
            Operation::Delete(key) => self.resources.retain(|resource| resource.key != *key),
            other => panic!("{other:?}"),
        }
    }

    fn names(&self) -> Vec<&str> {
        let mut names: Vec<_> = self.resources.iter().map(|r| r.key.name()).collect();
        names.sort_unstable();
        names
    }

    fn silent(&self, key: &Key) -> Option<bool> {
        self.resources.iter().find(|resource| resource.key == *key).map(Resource::is_silent)
    }

    fn online(&self, key: &Key) -> Option<bool> {
        let key = insight_key(key);
        let insight = self.resources.iter().find(|resource| resource.key == key)?;
        Some(insight.decode::<DataplaneInsight>().unwrap().is_online())
    }
}

#[test]
fn silent_proxy_stays_while_its_pod_runs() {
    let mut fixture = Fixture::new();
    let key = fixture.connect(1);
    fixture.running_pods.insert(key.clone());
    fixture.step(100, "cp");
    fixture.connected.remove(&key);

    for seconds in [101, 200, 1000, 2000] {
        fixture.step(seconds, "cp");
    }
    assert_eq!(fixture.silent(&key), Some(true));

    fixture.running_pods.clear();
    fixture.step(2010, "cp");
    assert_eq!(fixture.silent(&key), None);
}

#[test]
fn registers_proxy_and_insight_once() {
    let mut fixture = Fixture::new();
    let key = fixture.connect(1);
    let plan = fixture.step(0, "cp");
    assert_eq!(plan.operations.len(), 3, "{:?}", plan.operations);
    let vip = vip::key("web.mesh");
    let mesh = Key::mesh_resource("default");
    assert_eq!(plan.checks, [Check::Absent(key.clone()), Check::Exists(mesh), Check::Absent(vip)]);
    assert_eq!(fixture.online(&key), Some(true));
    assert_eq!(fixture.step(1, "cp"), Plan::default(), "nothing more to do");
}

#[tokio::test(start_paused = true)]
async fn large_changes_delay_only_their_own_service() {
    let mut fixture = Fixture::new();
    let mut change_is_stored = |service: &str, revision: u64| {
        let mut document = dataplane(service).tag(SERVICE_TAG, service).inbound(80).document();
        document.labels.extend(
            (0..1000).map(|number| (format!("key-{number:0>50}"), format!("{revision:0>60}"))),
        );

        let key = document.key();
        fixture
            .connected
            .insert(key.clone(), ConnectedProxy::new(revision, "i", document, Timestamp(1_000)));
        let plan = fixture.step(0, "cp");
        plan.operations
            .iter()
            .any(|operation| matches!(operation, Operation::Put(draft) if draft.key == key))
    };

    // Each has 114 kB, of the 19.7 MB in a minute's quota.
    let stored = (1..200).take_while(|revision| change_is_stored("evil", *revision)).count();
    assert!((160..180).contains(&stored), "{stored}");
    assert!(change_is_stored("web", 200));

    tokio::time::advance(Duration::from_secs(1)).await;
    assert!(change_is_stored("evil", 201));
}

/// Connects a proxy whose Dataplane has about 16,000 values.
fn connect_large(fixture: &mut Fixture, name: &str, service: &str) -> Key {
    let mut document = dataplane(name).tag(SERVICE_TAG, service).inbound(80).document();
    document.spec["networking"]["transparentProxying"] =
        serde_json::json!({"reachableServices": vec!["a"; 16_000]});

    let key = document.key();
    fixture.connected.insert(key.clone(), ConnectedProxy::new(1, "i", document, Timestamp(1_000)));
    key
}

fn planned_dataplanes(plan: &Plan) -> Vec<&str> {
    let keys = plan.operations.iter().filter_map(super::super::key);
    keys.filter(|key| key.kind() == Kind::Dataplane).map(Key::name).collect()
}

#[test]
fn owners_of_large_dataplanes_take_turns() {
    let mut fixture = Fixture::new();
    for number in 0..4 {
        connect_large(&mut fixture, &format!("evil-{number}"), "evil");
    }
    fixture.connect(1);

    let plan = fixture.step(0, "cp");
    assert_eq!(planned_dataplanes(&plan), ["evil-0", "web-1"]);
    assert_eq!(plan.wake_at, Some(fixture.start));

    // Storing `evil-0` has changed its inputs, but it goes last.
    for (seconds, expected) in [(1, "evil-1"), (2, "evil-2"), (3, "evil-3")] {
        assert_eq!(planned_dataplanes(&fixture.step(seconds, "cp")), [expected]);
    }
}

#[test]
fn many_services_of_a_mesh_share_its_turns() {
    let mut fixture = Fixture::new();
    for name in ["a", "b", "c", "d", "e"] {
        connect_large(&mut fixture, name, name);
    }
    assert_eq!(planned_dataplanes(&fixture.step(0, "cp")), ["a", "b", "c"]);
    assert_eq!(planned_dataplanes(&fixture.step(1, "cp")), ["d", "e"]);
}

#[tokio::test(start_paused = true)]
async fn reports_that_change_nothing_count_toward_the_rate() {
    let mut fixture = Fixture::new();
    let key = connect_large(&mut fixture, "evil", "evil");
    let verified = fixture.connected.get(&key).unwrap().verified.clone();

    // Each counts as 455 kB, of the 19.7 MB in a minute's quota.
    for port in 1..=45 {
        let health = InboundHealth {
            port,
            address: String::new(),
            ready: true,
            is_starting: false,
            service_address: None,
        };
        fixture.connected.get_mut(&key).unwrap().set_report(&[health].into());
        fixture.step(0, "cp");
    }
    assert!(!fixture.state.rates.delay(&verified).is_zero());
}

#[test]
fn rejected_proxy_keeps_its_name_but_no_traffic() {
    let mut fixture = Fixture::new();
    let key = fixture.connect(1);
    fixture.step(40, "cp");
    fixture.connected = ProxyTable::default();
    fixture.rejected.insert(key.clone());
    for seconds in [41, 51, 351] {
        fixture.step(seconds, "cp");
    }
    assert_eq!(fixture.step(1_000, "cp").operations, []);

    let stored = fixture.resources.iter().find(|resource| resource.key == key).unwrap();
    assert!(stored.is_silent());
    assert!(!stored.decode::<Dataplane>().unwrap().networking.inbound[0].is_ready());

    fixture.rejected.clear();
    fixture.step(1_010, "cp");
    assert_eq!(fixture.silent(&key), None);
}

#[test]
fn disconnected_proxy_goes_offline_then_is_deleted() {
    let mut fixture = Fixture::new();
    let key = fixture.connect(1);
    fixture.step(40, "cp");
    fixture.connected = ProxyTable::default();
    let plan = fixture.step(41, "cp");
    assert_eq!(fixture.online(&key), Some(false));
    assert_eq!(plan.wake_at, Some(fixture.start + Duration::from_secs(51)));
    fixture.connect(2);
    fixture.step(45, "cp");
    assert_eq!(fixture.online(&key), Some(true), "reconnected");
    fixture.connected = ProxyTable::default();
    fixture.step(50, "cp");
    fixture.step(59, "cp");
    assert_eq!(fixture.online(&key), Some(false));
    assert_eq!(fixture.silent(&key), Some(false), "a reconnect moves no traffic");
    let plan = fixture.step(60, "cp");
    assert_eq!(fixture.silent(&key), Some(true));
    assert_eq!(plan.wake_at, Some(fixture.start + Duration::from_secs(360)));
    assert_eq!(fixture.step(359, "cp").operations, []);
    fixture.step(360, "cp");
    assert_eq!(fixture.names(), ["default", "web.mesh"], "the mesh and the VIP remain");
}

#[test]
fn proxies_stay_online_during_start_grace() {
    let mut fixture = Fixture::new();
    let key = fixture.connect(1);
    fixture.step(40, "before");
    fixture.connected = ProxyTable::default();
    fixture.state = PlannerState::default();
    fixture.start += Duration::from_secs(100);
    let plan = fixture.step(5, "after");
    assert_eq!((plan.operations.len(), fixture.online(&key)), (0, Some(true)));
    assert_eq!(plan.wake_at, Some(fixture.start + GRACE));
    fixture.step(29, "after");
    assert_eq!(fixture.online(&key), Some(true));
    fixture.step(30, "after");
    assert_eq!((fixture.online(&key), fixture.silent(&key)), (Some(false), Some(true)));
    fixture.connect(2);
    fixture.step(100, "after");
    assert_eq!((fixture.online(&key), fixture.silent(&key)), (Some(true), Some(false)));
}

#[test]
fn keeps_stored_health_during_start_grace() {
    let mut fixture = Fixture::new();
    let key = fixture.connect(1);
    let is_ready = |fixture: &Fixture| {
        let stored = fixture.resources.iter().find(|resource| resource.key == key).unwrap();
        stored.decode::<Dataplane>().unwrap().networking.inbound[0].is_ready()
    };
    let (port, address) = (80, String::new());
    let unready =
        InboundHealth { port, address, ready: false, is_starting: false, service_address: None };
    fixture.connected.get_mut(&key).unwrap().set_report(&[unready].into());
    fixture.step(40, "before");
    assert!(!is_ready(&fixture));

    fixture.connect(2);
    fixture.start += Duration::from_secs(100);
    let plan = fixture.step(5, "after");
    assert_eq!((is_ready(&fixture), plan.wake_at), (false, Some(fixture.start + GRACE)));
    fixture.step(30, "after");
    assert!(is_ready(&fixture), "the agent does not report health");
}

#[test]
fn pod_becomes_ready_during_start_grace() {
    let mut fixture = Fixture::new();
    for (stream, is_ready) in [(1, false), (2, true)] {
        let pod = dataplane("web-1").label(POD_UID_LABEL, "uid").tag("kuma.io/service", "web");
        let mut document = pod.inbound(80).document();
        document.spec["networking"]["inbound"][0]["health"] =
            serde_json::json!({"ready": is_ready});
        let key = document.key();
        fixture
            .connected
            .insert(key.clone(), ConnectedProxy::new(stream, "i", document, Timestamp(1_000)));
        fixture.step(stream, "cp");
        let stored = fixture.resources.iter().find(|resource| resource.key == key).unwrap();
        assert_eq!(
            stored.decode::<Dataplane>().unwrap().networking.inbound[0].is_ready(),
            is_ready
        );
    }
}

#[test]
fn removes_leaving_proxy_but_keeps_manual_dataplane() {
    let mut fixture = Fixture::new();
    let key = fixture.connect(1);
    let manual = dataplane("by-hand").tag("kuma.io/service", "db").inbound(81);
    fixture.resources.push(manual.resource(Owner::zone("east"), 5));
    fixture.step(40, "cp");
    fixture.connected.get_mut(&key).unwrap().membership = Membership::Leaving;
    fixture.step(41, "cp");
    let remaining = ["by-hand", "db.mesh", "default", "web.mesh"];
    assert_eq!(fixture.names(), remaining);
    assert_eq!(fixture.step(1000, "cp").operations, [], "it is neither demoted nor removed");
}

#[test]
fn ingress_lists_available_services() {
    let mut fixture = Fixture::new();
    // Cross-zone traffic requires mTLS.
    fixture.resources = vec![mesh("default").mtls("ca-1").resource(Owner::Global, 1)];
    fixture.connect(1);
    let document = zone_ingress("ingress-1").address("127.0.0.1", 10001).document();
    let key = document.key();
    let proxy = ConnectedProxy::new(2, "j", document, Timestamp(1_000));
    fixture.connected.insert(key.clone(), proxy);
    fixture.step(0, "cp");
    fixture.step(1, "cp");
    let ingress = fixture.resources.iter().find(|resource| resource.key == key).unwrap();
    let spec: higuma_model::spec::ZoneIngress = ingress.decode().unwrap();
    assert_eq!((spec.zone.as_str(), spec.available_services.len()), ("east", 1));
    assert_eq!(spec.available_services[0].tags.get("kuma.io/service").unwrap(), "web");
    assert_eq!(fixture.step(2, "cp"), Plan::default());
}

#[test]
fn service_keeps_its_vip() {
    let mut fixture = Fixture::new();
    fixture.connect(1);
    fixture.step(40, "cp");
    let vips = |fixture: &Fixture| {
        let vips = fixture.resources.iter().filter(|resource| resource.key.kind() == Kind::Vip);
        vips.map(|vip| (vip.key.clone(), vip.spec.clone())).collect::<Vec<_>>()
    };
    let first = vips(&fixture);
    assert_eq!(first.iter().map(|(key, _)| key.name()).collect::<Vec<_>>(), ["web.mesh"]);
    fixture.connected = ProxyTable::default();
    fixture.step(41, "cp");
    fixture.step(400, "cp");
    assert_eq!(vips(&fixture), first, "the VIP outlives the service");

    let remote_ingress = zone_ingress("west-1")
        .available("default", &[("kuma.io/service", "billing")], 1)
        .available("default", &[("kuma.io/service", "web")], 1);
    fixture.resources.push(remote_ingress.resource(Owner::zone("west"), 5));
    let plan = fixture.step(401, "cp");
    assert_eq!(plan.checks, [Check::Absent(vip::key("billing.mesh"))]);
    assert_eq!(plan.operations.len(), 1, "{:?}", plan.operations);
    assert_eq!(vips(&fixture).len(), 2);
    assert_eq!(fixture.step(402, "cp"), Plan::default());
}

#[test]
fn stream_cannot_modify_uncovered_dataplane() {
    let proxy_for = |service| dataplane("pay-1").tag("kuma.io/service", service).inbound(80);
    for membership in [Membership::Member, Membership::Leaving] {
        let mut fixture = Fixture::new();
        let web = VerifiedProxy::for_test(proxy_for("web").document(), Some("web"));
        let key = web.key().clone();
        let mut proxy = ConnectedProxy::verified(1, "i", web, Timestamp(0));
        fixture.connected.insert(key.clone(), proxy.clone());
        assert!(fixture.step(1, "cp").checks.contains(&Check::Absent(key.clone())));

        let pay = proxy_for("pay").resource(Owner::zone("east"), 99);
        fixture.resources.retain(|resource| resource.key != key);
        fixture.resources.push(pay.clone());
        proxy.membership = membership;
        fixture.connected.insert(key, proxy);
        fixture.step(2, "cp");
        assert!(fixture.resources.contains(&pay), "{membership:?}");
    }
}

#[test]
fn restores_deleted_resources_immediately() {
    let mut fixture = Fixture::new();
    let key = fixture.connect(1);
    let default = fixture.resources.remove(0);
    assert_eq!(fixture.step(40, "cp"), Plan::default(), "its mesh is missing");
    fixture.resources.push(default);
    fixture.step(40, "cp");
    assert_eq!(fixture.online(&key), Some(true));
    for removed in [insight_key(&key), vip::key("web.mesh"), key] {
        assert_eq!(fixture.step(40, "cp"), Plan::default());
        fixture.apply(&Operation::Delete(removed.clone()));
        fixture.step(40, "cp");
        assert!(fixture.resources.iter().any(|resource| resource.key == removed), "{removed}");
    }
}

#[test]
fn replans_only_dependent_proxies() {
    let mut fixture = Fixture::new();
    let key = fixture.connect(1);
    fixture.step(40, "cp");
    fixture.step(40, "cp");
    let other = dataplane("web-2").tag("kuma.io/service", "web").inbound(81);
    let other = other.resource(Owner::zone("east"), 51);
    for (changed, expected) in [
        (mesh("other").resource(Owner::Global, 50), vec![]),
        (other.clone(), vec![other.key]),
        (mesh("default").mtls("ca").resource(Owner::Global, 52), vec![key]),
    ] {
        fixture.resources.retain(|resource| resource.key != changed.key);
        fixture.resources.push(changed);
        let view =
            View::new("east", Loopback::Allowed, Arc::new(snapshot(fixture.resources.clone())));
        let replanned =
            changed_proxies(&view, &fixture.connected, &mut fixture.state, fixture.start);
        assert_eq!(Vec::from_iter(replanned), expected);
        assert!(fixture.state.settled_vips.is_some(), "no service was added or removed");
    }
}

#[test]
fn proxy_over_its_quota_keeps_its_stored_services_current() {
    use serde_json::json;

    let proxy = || dataplane("web-1").tag(SERVICE_TAG, "web").inbound(80);
    let mut document = proxy().document();
    document.spec["networking"]["inbound"] = json!([
        {"port": 80, "state": "NotReady", "tags": {SERVICE_TAG: "web", "quarantine": "yes"}},
        {"port": 81, "tags": {SERVICE_TAG: "new"}},
    ]);

    let smaller = without_growth(document, &proxy().resource(Owner::zone("east"), 1));
    assert_eq!(smaller.len(), 2);
    for (document, tag) in smaller.iter().zip([json!("yes"), json!(null)]) {
        let inbounds = document.spec["networking"]["inbound"].as_array().unwrap();
        assert_eq!(inbounds.len(), 1);
        assert_eq!(inbounds[0]["state"], "NotReady");
        assert_eq!(inbounds[0]["tags"]["quarantine"], tag);
    }
}

#[test]
fn ingresses_that_connect_together_stay_within_their_quota() {
    let mut fixture = Fixture::new();
    for number in 0..30 {
        let ingress = zone_ingress(&format!("in-{number}")).address("127.0.0.1", 10_001 + number);
        let document = ingress.document();
        let key = document.key();
        fixture.connected.insert(key, ConnectedProxy::new(1, "i", document, Timestamp(1_000)));
    }
    fixture.step(0, "cp");
    fixture.step(1, "cp");

    // A zone keeps an eighth of its 24 in reserve.
    let stored = fixture.resources.iter().filter(|stored| stored.key.kind() == Kind::ZoneIngress);
    assert_eq!(stored.count(), 21);
}

/// Returns a mesh whose MeshServices each select 1,500 services, and lack their identities.
fn mesh_with_broad_services(name: &str, count: usize) -> Vec<Resource> {
    let mut resources = vec![mesh(name).resource(Owner::Global, 1)];
    for number in 0..1_500 {
        let service = format!("s{number}");
        let proxy = dataplane(&service).mesh(name).tag(SERVICE_TAG, &service).inbound(80);
        resources.push(proxy.resource(Owner::zone("east"), 1));
    }

    let selector = serde_json::json!({"dataplaneTags": {"kuma.io/zone": "east"}});
    let spec = serde_json::json!({"selector": selector, "ports": [{"port": 80}]});
    for number in 0..count {
        resources.push(Resource {
            key: Key::new(Kind::MeshService, name, &format!("broad-{number}")),
            spec: higuma_model::Spec::Json(spec.to_string().into()),
            ..mesh(name).resource(Owner::zone("east"), 1)
        });
    }
    resources
}

#[test]
fn meshes_take_turns_to_complete_large_mesh_services() {
    let mut fixture = Fixture::new();
    fixture.cluster_version = Kind::MeshService.info().since;
    fixture.resources =
        [mesh_with_broad_services("a", 5), mesh_with_broad_services("b", 1)].concat();

    let mut meshes_in_next_plan = || {
        let plan = fixture.step(0, "cp");
        let keys = plan.operations.iter().filter_map(super::super::key);
        let services = keys.filter(|key| key.kind() == Kind::MeshService);
        Vec::from_iter(services.map(|key| key.mesh().to_owned()))
    };
    assert_eq!(meshes_in_next_plan(), ["a", "a", "a", "b"]);
    assert_eq!(meshes_in_next_plan(), ["a", "a"]);
}

#[test]
fn outdated_index_does_not_restore_a_deleted_mesh_service() {
    let mut fixture = Fixture::new();
    fixture.cluster_version = Kind::MeshService.info().since;
    let spec = r#"{"selector":{"dataplaneTags":{"app":"web"}},"ports":[{"port":80}]}"#;
    for name in ["deleted", "kept"] {
        fixture.resources.push(Resource {
            key: Key::new(Kind::MeshService, "default", name),
            spec: higuma_model::Spec::Json(spec.into()),
            ..mesh("default").resource(Owner::zone("east"), 2)
        });
    }

    let before = fixture.view();
    let mut snapshot = Snapshot::clone(&before.snapshot);
    snapshot.remove(&Key::new(Kind::MeshService, "default", "deleted"), 3);
    let exceeded = Limits { cpu_time: Duration::ZERO, ..Limits::UNLIMITED };
    let detached = before.advance(Arc::new(snapshot), Arc::default(), Some(exceeded)).view;
    assert_eq!(detached.world.service_updates().count(), 2, "both lack their state");

    let plan = fixture.step_with(&detached, 0, "cp");
    let written = plan.operations.iter().filter_map(crate::replica::registrar::key);
    let services = written.filter(|key| key.kind() == Kind::MeshService);
    assert_eq!(Vec::from_iter(services.map(Key::name)), ["kept"]);
}

#[test]
fn meshes_take_turns_at_allocating_vips() {
    let mut fixture = Fixture::new();
    fixture.resources.push(mesh("busy").resource(Owner::Global, 1));
    for number in 0..600 {
        let name = format!("api-{number}");
        let api = dataplane(&name).mesh("busy").tag(SERVICE_TAG, &name).inbound(80);
        fixture.resources.push(api.resource(Owner::zone("east"), 2));
    }
    fixture.connect(1);

    for expected in [257, 513, 601] {
        fixture.step(0, "cp");
        let vips = fixture.resources.iter().filter(|stored| stored.key.kind() == Kind::Vip);
        assert_eq!(vips.count(), expected);
        assert!(fixture.names().contains(&"web.mesh"));
    }
}
