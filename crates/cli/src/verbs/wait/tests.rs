use super::*;

fn progress() -> Progress {
    let laggard =
        json!({"mesh": "shop", "name": "web-1", "version": 11, "reason": "it refused a cluster"});
    let body = json!({"version": 14, "zones": {
        "all": {"received": 14, "version": 14, "proxies": 3},
        "some": {"received": 14, "version": 11, "proxies": 5, "behind": 2, "laggards": [laggard]},
        "slow": {"received": 9, "version": 9, "proxies": 40},
        "lost": {"fenced": "it followed another"},
    }, "unreported": {
        "new": {"online": true, "reason": "it has not reported yet"},
        "gone": {"online": false, "reason": "its control plane is not connected"},
    }});
    serde_json::from_value(body).unwrap()
}

fn waited(progress: &Progress, receivers: Receivers, version: u64) -> Waited {
    let standings = Tracker::default().standings(progress, receivers, version);
    Waited { receivers, version, standings, took: Duration::from_millis(420) }
}

#[test]
fn those_that_are_late_are_named_with_the_reason() {
    let late = waited(&progress(), Receivers::Proxies, 12).told().unwrap_err();
    assert_eq!(late.exit, Exit::Late);
    assert_eq!(
        late.message,
        "version 12 is applied, but not confirmed everywhere after 0.4 s:\n  \
         zone gone is unknown: its control plane is not connected\n  \
         zone lost: it does not follow this global: it followed another\n  \
         zone new is unknown: it has not reported yet\n  \
         zone slow, 0 of 40 proxies: its control plane has version 9\n  \
         zone some, 3 of 5 proxies: web-1 of mesh shop runs version 11: it refused a cluster\n\
         Run `higuma wait --version 12` to keep waiting."
    );
    let late = waited(&progress(), Receivers::Zones, 12).told().unwrap_err().message;
    assert!(!late.contains("some") && late.contains("zone slow: its control plane has"), "{late}");
}

/// A zone whose two proxies run version 12, with some fields replaced.
fn east(fields: Value) -> Progress {
    let mut zone = json!({"received": 12, "version": 12, "proxies": 2});
    zone.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    serde_json::from_value(json!({"zones": {"east": zone}})).unwrap()
}

#[test]
fn only_confirmed_delivery_is_success() {
    use Receivers::{Proxies, Zones};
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
        ((None, "confirmed"), (Some(Exit::Late), "late"), (Some(Exit::Unconfirmed), "unknown"));
    for (progress, receivers, (exit, state), text) in [
        (east(json!({})), Proxies, confirmed, "runs at all proxies: 2 in 1 zone"),
        (silent(12), Proxies, unknown, "2 of 3 proxies: 1 silent\n    web-1"),
        (silent(11), Proxies, late, "web-1"),
        (silent(12), Zones, confirmed, "is at all zones: 1"),
        (replica(true), Proxies, confirmed, "replica 3 does not respond"),
        (replica(true), Zones, unknown, "replica 3 does not respond"),
        (replica(false), Zones, late, "replica 3 has version 0"),
        (offline(false), Proxies, unknown, "zone west is unknown"),
        (offline(true), Proxies, confirmed, "zone west was not waited for"),
        (east(json!({"version": 0, "pending": "mTLS"})), Proxies, late, "0 of 2 proxies: mTLS"),
        (east(json!({"rejected": "Mesh shop"})), Proxies, late, "0 of 2 proxies: Mesh shop"),
        (east(json!({"rejected": "Mesh shop"})), Zones, late, "zone east: Mesh shop"),
        (east(json!({"localVersion": 11})), Proxies, late, "not all proxies"),
        (east(json!({"localVersion": 12, "received": 3})), Proxies, confirmed, "all proxies"),
    ] {
        let waited = waited(&progress, receivers, 12);
        let result = waited.told();
        assert_eq!(result.as_ref().err().map(|failure| failure.exit), exit, "{progress:?}");
        let output = result.unwrap_or_else(|failure| failure.message);
        assert!(output.contains(text), "{output}");
        let value = waited.value();
        assert!(value["state"] == state && value["arrived"] == exit.is_none(), "{value}");
    }
}

#[test]
fn a_proxy_removed_during_the_wait_is_named() {
    let mut tracker = Tracker::default();
    let mut poll = |removed: Value| {
        tracker.standings(&east(json!({"removed": removed})), Receivers::Proxies, 12).remove(0)
    };
    assert_eq!(poll(json!(["earlier"])).state, State::Confirmed);
    let standing = poll(json!(["earlier", "web-1"]));
    assert_eq!(standing.state, State::Unknown);
    assert_eq!(standing.why(), "web-1 was removed without confirming");
}
