use super::*;

fn progress() -> Progress {
    let laggard =
        json!({"mesh": "shop", "name": "web-1", "version": 11, "reason": "cluster rejected"});
    let body = json!({"version": 14, "zones": {
        "all": {"received": 14, "version": 14, "proxies": 3},
        "some": {"received": 14, "version": 11, "proxies": 5, "behind": 2, "laggards": [laggard]},
        "slow": {"received": 9, "version": 9, "proxies": 40},
        "lost": {"fenced": "cluster ID changed"},
    }, "unreported": {
        "new": {"online": true, "reason": "no report yet"},
        "gone": {"online": false, "reason": "not connected"},
    }});
    serde_json::from_value(body).unwrap()
}

fn wait_result(progress: &Progress, target: WaitTarget, version: u64) -> WaitResult {
    let statuses = Tracker::default().statuses(progress, target, version);
    WaitResult {
        target,
        scope: Scope::AllMeshes,
        version,
        statuses,
        elapsed: Duration::from_millis(420),
    }
}

#[test]
fn lists_lagging_zones_with_reasons() {
    let late = wait_result(&progress(), WaitTarget::Proxies, 12).summary().unwrap_err();
    assert_eq!(late.exit, Exit::Lagging);
    assert_eq!(
        late.message,
        "version 12 is applied, but not confirmed everywhere after 0.4 s:\n  zone gone is \
         unconfirmed: not connected\n  zone lost: fenced: cluster ID changed\n  zone new is \
         unconfirmed: no report yet\n  zone slow, 0 of 40 proxies: control plane is at version \
         9\n  zone some, 3 of 5 proxies: web-1 in mesh shop is at version 11: cluster rejected\n\
         Run `higuma wait --version 12` to keep waiting."
    );
    let late = wait_result(&progress(), WaitTarget::Zones, 12).summary().unwrap_err().message;
    assert!(!late.contains("some") && late.contains("zone slow: control plane is at"), "{late}");
}

/// Returns a zone with two proxies at version 12, with `fields` overridden.
fn east(fields: Value) -> Progress {
    let mut zone = json!({"received": 12, "version": 12, "proxies": 2});
    zone.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    serde_json::from_value(json!({"zones": {"east": zone}})).unwrap()
}

#[test]
fn only_confirmed_delivery_is_success() {
    use WaitTarget::{Proxies, Zones};
    let silent = |connected: u64| {
        east(
            json!({"version": 0, "connectedVersion": connected, "silent": 1, "laggards": [{"name": "web-1"}]}),
        )
    };
    let replica = |silent: bool| east(json!({"replicas": [{"id": 3, "silent": silent}]}));
    let offline = |excluded: bool| {
        serde_json::from_value(json!({"unreported": {"west": {"excluded": excluded}}})).unwrap()
    };
    let (confirmed, late, unknown) =
        ((None, "confirmed"), (Some(Exit::Lagging), "late"), (Some(Exit::Unconfirmed), "unknown"));
    for (progress, target, (exit, state), text) in [
        (east(json!({})), Proxies, confirmed, "reached all proxies: 2 in 1 zone"),
        (silent(12), Proxies, unknown, "2 of 3 proxies: 1 not responding\n    web-1"),
        (silent(11), Proxies, late, "web-1"),
        (silent(12), Zones, confirmed, "reached all zones: 1"),
        (replica(true), Proxies, confirmed, "replica 3 is not responding"),
        (replica(true), Zones, unknown, "replica 3 is not responding"),
        (replica(false), Zones, late, "replica 3 has version 0"),
        (offline(false), Proxies, unknown, "zone west is unconfirmed"),
        (offline(true), Proxies, confirmed, "zone west was skipped"),
        (east(json!({"version": 0, "pending": "mTLS"})), Proxies, late, "0 of 2 proxies: mTLS"),
        (east(json!({"rejected": "Mesh shop"})), Proxies, late, "0 of 2 proxies: Mesh shop"),
        (east(json!({"rejected": "Mesh shop"})), Zones, late, "zone east: Mesh shop"),
        (east(json!({"localVersion": 11})), Proxies, late, "not all proxies"),
        (east(json!({"localVersion": 12, "received": 3})), Proxies, confirmed, "all proxies"),
    ] {
        let wait_result = wait_result(&progress, target, 12);
        let result = wait_result.summary();
        assert_eq!(result.as_ref().err().map(|failure| failure.exit), exit, "{progress:?}");
        let output = result.unwrap_or_else(|failure| failure.message);
        assert!(output.contains(text), "{output}");
        let value = wait_result.to_json();
        assert!(value["state"] == state && value["arrived"] == exit.is_none(), "{value}");
    }
}

#[test]
fn rejected_resource_delays_only_its_own_mesh() {
    let versions = json!({"": 12, "shop": 0});
    let progress = east(json!({"version": 0, "rejected": "Mesh shop", "meshVersions": versions}));
    for target in [WaitTarget::Proxies, WaitTarget::Zones] {
        let state = |mesh: &str| {
            let mut tracker = Tracker::new(Scope::of(&[Key::mesh_resource(mesh)]));
            tracker.statuses(&progress, target, 12)[0].state
        };
        assert_eq!(state("shop"), State::Late);
        assert_eq!(state("other"), State::Confirmed);
    }
}

#[test]
fn reports_proxy_removed_during_wait() {
    let mut tracker = Tracker::default();
    let mut poll = |removed: Value| {
        tracker.statuses(&east(json!({"removed": removed})), WaitTarget::Proxies, 12).remove(0)
    };
    assert_eq!(poll(json!(["earlier"])).state, State::Confirmed);
    let status = poll(json!(["earlier", "web-1"]));
    assert_eq!(status.state, State::Unknown);
    assert_eq!(status.reason(), "web-1 was removed without confirming");
}

#[test]
fn change_waits_only_for_the_meshes_that_it_affects() {
    let progress = east(json!({"version": 0, "silent": 1, "meshVersions": {"": 12, "stuck": 0}}));
    let is_confirmed = |changed: &[Key]| {
        let mut tracker = Tracker::new(Scope::of(changed));
        tracker.statuses(&progress, WaitTarget::Proxies, 12)[0].is_settled()
    };
    let policy = |mesh: &str| Key::new(Kind::MeshTimeout, mesh, "slow");

    assert!(is_confirmed(&[policy("shop"), Key::mesh_resource("shop")]));
    assert!(!is_confirmed(&[policy("shop"), policy("stuck")]));
    assert!(!is_confirmed(&[policy("shop"), Key::new(Kind::Zone, "", "east")]));
    assert!(!is_confirmed(&[]));
}
