use std::sync::Arc;

use higuma_model::testing::{dataplane, mesh, snapshot};
use higuma_model::{Loopback, Owner, RequestId, Resource, Role, Snapshot, Timestamp, labels};
use serde_json::json;

use super::*;

const STRICT: Option<MtlsMode> = Some(MtlsMode::Strict);

fn own(name: &str, service: &str) -> Resource {
    let proxy = dataplane(name).address("10.0.0.1").inbound(80).tag("kuma.io/service", service);
    proxy.resource(Owner::zone("east"), 2)
}

fn state(proxies: impl IntoIterator<Item = Resource>) -> Snapshot {
    snapshot([mesh("default").mtls("ca").resource(Owner::Global, 1)].into_iter().chain(proxies))
}

fn kuma(name: &str, inbound: Value) -> Value {
    let mut all = json!({"port": 80, "tags": {"kuma.io/service": "api"}});
    all.as_object_mut().unwrap().extend(inbound.as_object().cloned().unwrap());
    json!({"name": name, "networking": {"address": "10.0.0.2", "inbound": [all]}})
}

fn listing(mode: Option<MtlsMode>, items: &[Value]) -> Listing {
    let entry = |item: &Value| {
        let key = Key::new(Kind::Dataplane, "default", item["name"].as_str().unwrap());
        (key, serde_json::from_value(item.clone()).ok())
    };
    let meshes = [("default".to_owned(), mode)].into();
    Listing { meshes, proxies: items.iter().map(entry).collect(), ..Listing::default() }
}

fn plan(snapshot: &Snapshot, kuma: &Listing) -> Plan {
    compare(snapshot, kuma, |sides| sides.plan())
}

fn compare<T>(snapshot: &Snapshot, kuma: &Listing, evaluate: impl Fn(&Sides<'_>) -> T) -> T {
    let (role, now) = (&Role::Zone("east".into()), Timestamp(0));
    let (id, loopback) = (RequestId { at: now, random: 0 }, Loopback::Denied);
    let admission = Admission { loopback, ..Admission::new(snapshot, role, id, now) };
    evaluate(&Sides::new(admission, kuma))
}

fn pending(plan: &Plan) -> Vec<String> {
    plan.pending().map(|line| line.replace("Dataplane ", "").replace("default/", "")).collect()
}

/// Returns both sides after the first plan has been applied.
fn converged(mut state: Snapshot, items: &[Value]) -> (Snapshot, Vec<Value>) {
    let Plan { remote, local, .. } = plan(&state, &listing(STRICT, items));
    for operation in local {
        let Operation::Put(draft) = operation else { panic!("{operation:?}") };
        let (key, labels, spec) = (draft.key, draft.labels, draft.spec);
        state.put(Arc::new(Resource { key, labels, spec, ..own("template", "any") }));
    }
    let written = remote.into_iter().filter_map(|(_, document)| document).map(|mut document| {
        document["labels"]["kuma.io/origin"] = "zone".into();
        document
    });
    (state, items.iter().cloned().chain(written).collect())
}

/// Kuma's proxies would call a port of their own host.
#[test]
fn does_not_mirror_localhost() {
    let proxy = dataplane("web-1").address("localhost").inbound(80).tag("kuma.io/service", "web");
    let plan = plan(&state([proxy.resource(Owner::zone("east"), 2)]), &listing(STRICT, &[]));
    assert!(plan.remote.is_empty());
    assert!(plan.problems.iter().any(|it| it.contains("its address is localhost")));
}

#[test]
fn converges_and_never_mirrors_a_mirror() {
    let mut api = kuma("api-1", json!({"protocol": "http", "name": "main"}));
    api["labels"] = json!({"team": "shop", "kuma.io/origin": "zone", labels::SILENT: "true"});
    let (state, items) = converged(state([own("web-1", "web")]), &[api]);
    assert_eq!(items[1]["name"], "higuma-web-1");
    let mirror = state.of_kind(Kind::Dataplane).find(|it| it.is_mirror()).unwrap();
    assert!(mirror.labels["team"] == "shop" && !mirror.is_silent());
    assert!(mirror.spec.json().unwrap().contains(r#""kuma.io/protocol":"http""#));
    let again = plan(&state, &listing(STRICT, &items));
    assert!(pending(&again).is_empty() && again.problems.is_empty(), "{again:?}");
}

#[test]
fn removes_inbounds_that_are_not_ready() {
    let (state, _) = converged(state([]), &[kuma("a", json!({}))]);
    for (inbound, is_ready) in [
        (json!({"state": "Ready", "health": {"ready": true}}), true),
        (json!({"state": "NotReady"}), false),
        (json!({"state": "Ignored"}), false),
        (json!({"health": {}}), false),
    ] {
        let plan = plan(&state, &listing(STRICT, &[kuma("a", inbound)]));
        assert_eq!(matches!(plan.local[..], [Operation::Delete(_)]), !is_ready, "{plan:?}");
    }
}

#[test]
fn absence_alone_deletes_nothing() {
    let (state, items) = converged(state([own("web-1", "web")]), &[kuma("a", json!({}))]);
    let unlisted = plan(&state, &listing(STRICT, &items[1..]));
    assert!(unlisted.local.is_empty() && unlisted.unlisted.len() == 1);
    let malformed = listing(STRICT, &[json!({"name": "a"}), items[1].clone()]);
    let no_mesh = Listing { meshes: BTreeMap::new(), ..listing(STRICT, &items) };
    let invalid = listing(STRICT, &[kuma("a", json!({"port": 0})), items[1].clone()]);
    for listing in [malformed, no_mesh, invalid, Listing::default(), listing(None, &[])] {
        let plan = plan(&state, &listing);
        assert!(pending(&plan).is_empty() && !plan.problems.is_empty(), "{plan:?}");
    }
}

#[test]
fn changes_only_its_own_mirrors() {
    let mut foreign = kuma("other-1", json!({}));
    foreign["labels"] = json!({labels::MIRROR_OF: "higuma"});
    assert_eq!(listing(STRICT, &[foreign.clone()]).instances().count(), 1);
    let items = [kuma("higuma-web-1", json!({"health": {}})), foreign];
    let plan = plan(&state([own("web-1", "web")]), &listing(STRICT, &items));
    assert!(pending(&plan).is_empty(), "{plan:?}");
    assert!(plan.problems.first().unwrap().contains("another Dataplane named higuma-web-1"));
}

#[test]
fn removes_mirrors_from_permissive_or_plaintext_mesh() {
    let (state, items) = converged(state([own("web-1", "web")]), &[kuma("a", json!({}))]);
    for mode in [Some(MtlsMode::Permissive), None] {
        let plan = plan(&state, &listing(mode, &items));
        assert!(matches!(plan.remote[..], [(_, None)]) && !plan.problems.is_empty(), "{plan:?}");
        assert_eq!(plan.pending().count(), 1);
    }
}

#[test]
fn mirrors_silent_proxy_only_as_last_resort() {
    let mut silent = own("api-2", "api");
    silent.labels.insert(labels::SILENT.to_owned(), "true".to_owned());
    let state = state([silent]);
    assert_eq!(plan(&state, &listing(STRICT, &[])).remote.len(), 1);
    assert!(plan(&state, &listing(STRICT, &[kuma("a", json!({}))])).remote.is_empty());
}

#[test]
fn instance_is_ready_only_with_all_inbounds_in_all_meshes() {
    let mut partial = kuma("partial", json!({}));
    let starting = json!({"port": 81, "state": "NotReady", "tags": {"kuma.io/service": "b"}});
    partial["networking"]["inbound"].as_array_mut().unwrap().push(starting);
    let gateway = json!({"name": "edge", "networking": {"address": "10.0.0.3", "gateway": {}}});
    let mut kuma = listing(STRICT, &[partial, gateway]);
    kuma.proxies.insert(Key::new(Kind::Dataplane, "other", "web-1"), Some(Proxy::default()));
    let state = state([own("web-1", "web")]);
    for (instance, expected) in [
        ("mirror-of-kuma.edge", true),
        ("edge", false),
        ("mirror-of-kuma.partial", false),
        ("default/web-1", true),
        ("other/web-1", false),
        ("web-1", false),
        ("missing", false),
    ] {
        assert_eq!(compare(&state, &kuma, |it| it.is_ready(instance)), expected, "{instance}");
    }
}
