use higuma_kds::inbox::Flow;
use higuma_model::testing;

use super::*;

const NOW: Timestamp = Timestamp(60_000);

fn stream(id: &str) -> Stream {
    let version = "0.1.0".to_owned();
    Stream {
        flow: Flow::ToZone,
        id: id.to_owned(),
        connected_at: Timestamp(1000),
        version,
        fenced: None,
        supports_zone_cas: false,
        compare: None,
        receipt: Default::default(),
        verified: None,
    }
}

/// Builds an insight from `node id` pairs. A `!` prefix marks a closed subscription.
fn insight(subscriptions: &[&str]) -> ZoneInsight {
    let subscription = |text: &&str| {
        let (closed, text) = (text.starts_with('!'), text.trim_start_matches('!'));
        let (node, id) = text.split_once(' ').unwrap();
        let mut subscription = subscription(&stream(id), node);
        subscription.disconnect_time = closed.then(|| rfc3339(Timestamp(2000)));
        subscription
    };
    ZoneInsight { subscriptions: subscriptions.iter().map(subscription).collect() }
}

fn summarize(insight: &ZoneInsight) -> Vec<String> {
    let show = |s: &KdsSubscription| {
        format!("{}{} {}", if s.is_open() { "" } else { "!" }, s.global_instance_id, s.id)
    };
    insight.subscriptions.iter().map(show).collect()
}

#[test]
fn insight_tracks_local_streams() {
    struct Case {
        name: &'static str,
        before: &'static [&'static str],
        stream: Option<&'static str>,
        after: Option<&'static [&'static str]>,
    }
    for Case { name, before, stream: open, after } in [
        Case { name: "first", before: &[], stream: Some("a"), after: Some(&["1 a"]) },
        Case { name: "known", before: &["1 a"], stream: Some("a"), after: None },
        Case { name: "gone", before: &["1 a"], stream: None, after: Some(&["!1 a"]) },
        Case { name: "already closed", before: &["!1 a"], stream: None, after: None },
        Case { name: "connected to another node", before: &["2 b"], stream: None, after: None },
        Case {
            name: "moved to this node before the old node noticed",
            before: &["2 b"],
            stream: Some("a"),
            after: Some(&["!2 b", "1 a"]),
        },
        Case {
            name: "moved away before this node noticed",
            before: &["!1 a", "2 b"],
            stream: Some("a"),
            after: None,
        },
        Case {
            name: "superseded by an older stream that has closed",
            before: &["!1 a", "!2 b"],
            stream: Some("a"),
            after: Some(&["!2 b", "1 a"]),
        },
        Case {
            name: "an earlier process of this node",
            before: &["1 old"],
            stream: Some("a"),
            after: Some(&["!1 old", "1 a"]),
        },
    ] {
        let open = open.map(stream);
        let updated = reconcile(insight(before), open.as_ref(), "1", NOW);
        let expected = after.map(|after| summarize(&insight(after)));
        assert_eq!(updated.as_ref().map(summarize), expected, "{name}");
        let again = updated.and_then(|after| reconcile(after, open.as_ref(), "1", NOW));
        assert_eq!(again, None, "{name}: must be idempotent");
    }
}

#[test]
fn insight_retains_newest_subscriptions() {
    let mut current = insight(&[]);
    for n in 0..MAX_SUBSCRIPTIONS + 3 {
        current = reconcile(current, Some(&stream(&n.to_string())), "1", NOW).unwrap();
    }
    assert_eq!(current.subscriptions.len(), MAX_SUBSCRIPTIONS);
    assert_eq!(summarize(&current).last().unwrap(), "1 12");
    assert_eq!(current.subscriptions.iter().filter(|s| s.is_open()).count(), 1);
}

#[test]
fn plan_has_preconditions_and_skips_deleted_zones() {
    let east = testing::zone("east").resource(Owner::Global, 1);
    let snapshot = testing::snapshot([east]);
    let streams = |id| [(1, stream(id))].into();
    let open: OpenStreams =
        [("east".into(), streams("a")), ("deleted".into(), streams("b"))].into();
    let plan = plan(&snapshot, &open, "1", NOW);
    assert_eq!(plan.operations.len(), 1, "{plan:?}");
    let key = |kind| Key::new(kind, "", "east");
    let expected = [Check::Exists(key(Kind::Zone)), Check::Absent(key(Kind::ZoneInsight))];
    assert_eq!(plan.checks, expected);
}
