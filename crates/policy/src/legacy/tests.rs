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
fn the_most_specific_permission_rules() {
    for (what, policies, winner) in [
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
            "the younger wins a tie",
            vec![permission("a", 1, "service=web"), permission("b", 2, "service=web")],
            Some("b"),
        ),
        (
            "the first name wins a full tie",
            vec![permission("b", 1, "service=web"), permission("a", 1, "service=web")],
            Some("a"),
        ),
        ("a wildcard asks for the tag", vec![permission("a", 1, "service=web,team=*")], None),
    ] {
        let inbound = selector("service=web,version=v1").tags;
        let callers = callers(policies.iter(), &inbound);
        assert_eq!(callers.by().map(|by| &*by.name), winner, "{what}");
        assert_eq!(callers.len(), usize::from(winner.is_some()), "{what}");
    }
}

#[test]
fn a_route_needs_both_ends() {
    let routes = [
        route("all", "service=*", "service=*"),
        route("from-web", "service=web", "service=*"),
        route("to-api", "service=*", "service=api"),
        route("other", "service=db", "service=api"),
    ];
    let source = selector("service=web").tags;
    let won = |sources: &[&Tags], service: &str| {
        let named = routes.iter().map(|route| (&*route.by.name, route));
        ruling_route(named, sources, service).map(|(name, _)| name)
    };
    assert_eq!(won(&[&source], "db"), Some("from-web"));
    assert_eq!(won(&[&source], "api"), Some("from-web"), "a tie: first by name");
    assert_eq!(won(&[&selector("service=x").tags], "api"), Some("to-api"));
    assert_eq!(won(&[], "api"), None, "a proxy without tags is no source");
}

#[test]
fn a_route_shares_out_what_the_outbound_names() {
    let outbound = selector("service=api,version=v1").tags;
    let shared = |split: &[(u32, &str)]| {
        let mut route = route("split", "service=*", "service=*");
        let entry = |(weight, to): &(u32, &str)| SplitEntry {
            weight: *weight,
            destination: selector(to).tags,
        };
        route.spec.conf.split = split.iter().map(entry).collect();
        let shares = route.destinations(&outbound)?;
        assert_eq!(shares.by().map(|by| &*by.name), Some("split"));
        let text = |to: &Destination| format!("{} {:?} {}", to.service, to.tags, to.weight);
        Ok(shares.iter().map(text).collect::<Vec<_>>())
    };
    let twice = [(1, "service=*"), (2, "service=api"), (3, "service=db,version=v2"), (0, "x=y")];
    assert_eq!(
        shared(&twice).unwrap(),
        [r#"api {"version": "v1"} 3"#, r#"db {"version": "v2"} 3"#],
        "equal destinations are one, and what they leave open is the outbound's"
    );
    assert_eq!(shared(&[(0, "service=api")]), Err(UnusableShares::None));
    let many = [(u32::MAX, "service=api"), (1, "service=db")];
    assert_eq!(shared(&many), Err(UnusableShares::TooMany));
    let own = named_by(&outbound);
    assert_eq!((own.by(), own.len(), &*own[0].service), (None, 1, "api"));
}
