use super::*;
use crate::SERVICE_TAG;

fn selector(text: &str) -> Selector {
    let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
    let tags = pairs.map(|(key, value)| (key.replace("service", SERVICE_TAG), value.to_owned()));
    Selector { tags: tags.collect() }
}

fn permission(name: &str, created: i64, destination: &str) -> Legacy<TrafficPermission> {
    let spec = TrafficPermission {
        sources: vec![selector("service=*")],
        destinations: vec![selector(destination)],
    };
    Legacy::new("TrafficPermission", name, created, spec)
}

fn route(name: &str, source: &str, destination: &str) -> Legacy<TrafficRoute> {
    let spec = TrafficRoute {
        sources: vec![selector(source)],
        destinations: vec![selector(destination)],
        ..TrafficRoute::default()
    };
    Legacy::new("TrafficRoute", name, 1, spec)
}

#[test]
fn most_specific_permission_wins() {
    for (case, policies, winner) in [
        ("none matches", vec![permission("a", 1, "service=api")], None),
        (
            "an exact value beats a wildcard",
            vec![permission("a", 2, "service=*"), permission("b", 1, "service=web")],
            Some("b"),
        ),
        (
            "more tags beat an exact value",
            vec![permission("a", 1, "service=*,version=*"), permission("b", 1, "service=web")],
            Some("a"),
        ),
        (
            "the newer policy wins a tie",
            vec![permission("a", 1, "service=web"), permission("b", 2, "service=web")],
            Some("b"),
        ),
        (
            "the first name wins a full tie",
            vec![permission("b", 1, "service=web"), permission("a", 1, "service=web")],
            Some("a"),
        ),
        ("a wildcard requires the tag", vec![permission("a", 1, "service=web,team=*")], None),
    ] {
        let inbound = selector("service=web,version=v1").tags;
        let callers = callers(policies.iter(), &inbound);
        assert_eq!(callers.policy().map(|by| &*by.name), winner, "{case}");
        assert_eq!(callers.len(), usize::from(winner.is_some()), "{case}");
    }
}

#[test]
fn route_must_match_source_and_destination() {
    let routes = [
        route("all", "service=*", "service=*"),
        route("from-web", "service=web", "service=*"),
        route("to-api", "service=*", "service=api"),
        route("other", "service=db", "service=api"),
    ];
    let source = selector("service=web").tags;
    let winner = |sources: &[&Tags], service: &str| {
        let named = routes.iter().map(|route| (&*route.name.name, route));
        select_route(named, sources, service).map(|(name, _)| name)
    };
    assert_eq!(winner(&[&source], "db"), Some("from-web"));
    assert_eq!(winner(&[&source], "api"), Some("from-web"), "a tie: first by name");
    assert_eq!(winner(&[&selector("service=x").tags], "api"), Some("to-api"));
    assert_eq!(winner(&[], "api"), None, "a proxy without tags matches no source");
}

#[test]
fn route_splits_traffic_by_weight() {
    let outbound = selector("service=api,version=v1").tags;
    let resolve = |split: &[(u32, &str)]| {
        let mut route = route("split", "service=*", "service=*");
        let entry = |(weight, to): &(u32, &str)| SplitEntry {
            weight: *weight,
            destination: selector(to).tags,
        };
        route.spec.conf.split = split.iter().map(entry).collect();
        let destinations = route.destinations(&outbound)?;
        assert_eq!(destinations.policy().map(|by| &*by.name), Some("split"));
        let text = |to: &Destination| format!("{} {:?} {}", to.service, to.tags, to.weight);
        Ok(destinations.iter().map(text).collect::<Vec<_>>())
    };
    let duplicates =
        [(1, "service=*"), (2, "service=api"), (3, "service=db,version=v2"), (0, "x=y")];
    assert_eq!(
        resolve(&duplicates).unwrap(),
        [r#"api {"version": "v1"} 3"#, r#"db {"version": "v2"} 3"#],
        "equal destinations are merged and inherit the outbound's tags"
    );
    assert_eq!(resolve(&[(0, "service=api")]), Err(InvalidWeights::AllZero));
    let overflowing = [(u32::MAX, "service=api"), (1, "service=db")];
    assert_eq!(resolve(&overflowing), Err(InvalidWeights::Overflow));
    let default = default_destinations(&outbound);
    assert_eq!((default.policy(), default.len(), &*default[0].service), (None, 1, "api"));
}
