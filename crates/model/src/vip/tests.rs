use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::Author;
use crate::resource::{Audience, Labels, Owner};
use crate::testing::{self, dataplane, zone_ingress};

fn resource(hostname: &str, address: Ipv4Addr) -> Resource {
    testing::vip(hostname, address, "east", 1)
}

#[test]
fn vip_is_zone_local_and_read_only() {
    let vip = resource("web.mesh", Ipv4Addr::new(240, 0, 0, 7));
    assert_eq!((vip.audience.clone(), vip.labels.clone()), (Audience::None, Labels::new()));
    assert_eq!(vip.spec, crate::Spec::Json(r#"{"address":"240.0.0.7"}"#.into()));
    let info = Kind::Vip.info();
    assert_eq!((info.path, info.author, info.hashed), ("vips", Author::ControlPlane, false));
}

#[test]
fn derives_hostnames_from_services() {
    let label = "a".repeat(63);
    let long = "a".repeat(64);
    let deep = "abc.".repeat(63) + "a";
    for (service, expected, alias) in [
        ("backend", Some("backend.mesh"), None),
        ("Backend-2", Some("backend-2.mesh"), None),
        ("back.end", Some("back.end.mesh"), None),
        ("demo_default_svc_80", Some("demo_default_svc_80.mesh"), Some("demo.default.svc.80.mesh")),
        ("_a", Some("_a.mesh"), None),
        ("a__b", Some("a__b.mesh"), None),
        ("a:b", None, None),
        ("", None, None),
        ("a..b", None, None),
        (".a", None, None),
        (&long, None, None),
        (&format!("{label}_shop_svc_80"), None, Some(&*format!("{label}.shop.svc.80.mesh"))),
        (&deep, None, None),
    ] {
        assert_eq!(hostname(service).as_deref(), expected, "{service}");
        assert_eq!(dotted(service).as_deref(), alias, "{service}");
    }
}

fn claims(claimed: &[(&str, &str)]) -> Claims {
    let mut claims = Claims::default();
    for (mesh, service) in claimed {
        claims.add(mesh, service, true);
    }
    claims
}

/// Vip records by hostname.
type Records = BTreeMap<String, Vip>;

fn reconcile(records: &mut Records, claims: &Claims, retain: bool) -> Changes {
    let current = records.iter().map(|(name, vip)| (name.as_str(), vip));
    let changes = changes(current, claims, |_| retain);
    records.extend(changes.puts.iter().cloned());
    records.retain(|name, _| !changes.deletes.contains(name));
    changes
}

fn holders(records: &Records) -> Vec<String> {
    let all = records.iter().flat_map(|(name, vip)| {
        vip.services.iter().map(move |(mesh, service)| format!("{name} {mesh}/{service}"))
    });
    all.collect()
}

#[test]
fn allocates_for_local_and_ingress_services() {
    let tag = "kuma.io/service";
    let state = testing::snapshot([
        dataplane("web-1").tag(tag, "web").inbound(80).resource(Owner::zone("east"), 1),
        dataplane("edge").mesh("other").tag(tag, "edge").gateway().resource(Owner::zone("east"), 2),
        zone_ingress("west-1")
            .available("default", &[(tag, "billing")], 1)
            .available("other", &[(tag, "no:name")], 1)
            .resource(Owner::zone("west"), 3),
    ]);
    let mut records = Records::new();
    reconcile(&mut records, &Claims::from_services(&Services::from_snapshot(&state)), false);
    assert_eq!(
        holders(&records),
        ["billing.mesh default/billing", "edge.mesh other/edge", "web.mesh default/web"]
    );
}

/// These addresses must stay the same across versions.
#[test]
fn addresses_are_deterministic() {
    let mut records = Records::new();
    reconcile(&mut records, &claims(&[("default", "web"), ("default", "backend")]), false);
    let allocated: Vec<_> =
        records.iter().map(|(name, vip)| format!("{name} {}", vip.address)).collect();
    assert_eq!(allocated, ["backend.mesh 244.248.112.215", "web.mesh 240.101.68.141"]);
}

#[test]
fn first_claimant_holds_name() {
    struct Case {
        first: &'static [(&'static str, &'static str)],
        then: &'static [(&'static str, &'static str)],
        expected: &'static [&'static str],
    }
    let both = &[("m", "web"), ("m", "Web")];
    for case in [
        // With simultaneous claims, the exact match wins.
        Case { first: both, then: both, expected: &["web.mesh m/web"] },
        // An existing holder keeps the name.
        Case { first: &[("m", "Web")], then: both, expected: &["web.mesh m/Web"] },
        // Each mesh has its own holder.
        Case {
            first: &[("m", "Web")],
            then: &[("m", "Web"), ("n", "web")],
            expected: &["web.mesh m/Web", "web.mesh n/web"],
        },
        // An exact match wins over a dotted alias.
        Case {
            first: &[("m", "a_b"), ("m", "a.b")],
            then: &[("m", "a_b"), ("m", "a.b")],
            expected: &["a.b.mesh m/a.b", "a_b.mesh m/a_b"],
        },
        Case {
            first: &[("m", "a_b")],
            then: &[("m", "a_b"), ("m", "a.b")],
            expected: &["a.b.mesh m/a_b", "a_b.mesh m/a_b"],
        },
    ] {
        let mut records = Records::new();
        reconcile(&mut records, &claims(case.first), false);
        let allocated = records.clone();
        reconcile(&mut records, &claims(case.then), false);
        assert_eq!(holders(&records), case.expected, "{:?} then {:?}", case.first, case.then);
        for (name, vip) in allocated {
            assert_eq!(records[&name].address, vip.address, "{name} keeps its address");
        }
    }
}

#[test]
fn retains_name_before_releasing_it() {
    let mut records = Records::new();
    reconcile(&mut records, &claims(&[("m", "Web")]), true);
    reconcile(&mut records, &claims(&[("m", "web")]), true);
    assert_eq!(holders(&records), ["web.mesh m/Web"], "the holder may return");
    reconcile(&mut records, &claims(&[("m", "web")]), false);
    assert_eq!(holders(&records), ["web.mesh m/web"]);
    reconcile(&mut records, &claims(&[]), true);
    assert_eq!(holders(&records), ["web.mesh m/web"]);
    let changes = reconcile(&mut records, &claims(&[]), false);
    assert_eq!((changes.deletes, records.len()), (vec!["web.mesh".to_owned()], 0));
}

/// Older versions wrote records without holders.
#[test]
fn record_without_holder_keeps_address() {
    let address = Ipv4Addr::new(240, 0, 0, 7);
    let vip = Vip { address, services: BTreeMap::new() };
    let mut records = Records::from([("web.mesh".to_owned(), vip)]);
    reconcile(&mut records, &claims(&[("m", "web")]), false);
    assert_eq!(holders(&records), ["web.mesh m/web"]);
    assert_eq!(records["web.mesh"].address, address);
}

#[test]
fn collision_uses_next_address() {
    let mut free = Records::new();
    reconcile(&mut free, &claims(&[("m", "web")]), false);
    let first = free["web.mesh"].address;
    let other = Vip { address: first, services: [("m".to_owned(), "other".to_owned())].into() };
    let mut records = Records::from([("other.mesh".to_owned(), other)]);
    reconcile(&mut records, &claims(&[("m", "web"), ("m", "other")]), false);
    let moved = records["web.mesh"].address;
    let i = (0..ADDRESS_COUNT)
        .find(|i| address((fnv1a("web.mesh".bytes()) + i) % ADDRESS_COUNT) == moved);
    assert_eq!(i, Some(1), "{first} {moved}");
}

#[test]
fn pool_skips_reserved_addresses() {
    let boundaries = [0, LAST_OCTETS - 1, LAST_OCTETS, (LAST_OCTETS << 16) - 1, LAST_OCTETS << 16];
    let boundaries: Vec<_> = boundaries.map(|i| address(i).to_string()).to_vec();
    assert_eq!(
        boundaries,
        ["240.0.0.1", "240.0.0.254", "240.0.1.1", "240.255.255.254", "244.0.0.1"]
    );
    assert_eq!(address(ADDRESS_COUNT - 1).to_string(), "255.255.255.254");
}

#[test]
fn reserves_addresses_for_local_services() {
    let full = (0..(MAX_VIPS - RESERVED_VIPS) as u64)
        .map(|i| (format!("s{i}.mesh"), Vip { address: address(i), services: BTreeMap::new() }));
    let records: Records = full.collect();
    let mut claims = Claims::default();
    claims.add("m", "remote", false);
    claims.add("m", "local", true);
    let current = records.iter().map(|(name, vip)| (name.as_str(), vip));
    let changes = changes(current, &claims, |_| true);
    let allocated: Vec<_> = changes.puts.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!((allocated, changes.unallocated), (vec!["local.mesh"], 1));
}

#[test]
fn one_mesh_or_zone_cannot_take_all_addresses() {
    let local = Providers { proxies: 1, ..Providers::default() };
    let remote = |zone| Providers { proxies: 0, ingresses: [(Owner::zone(zone), 1)].into() };
    for (greedy, mesh, other) in
        [(local.clone(), "n", local), (remote("west"), "m", remote("north"))]
    {
        let many = (0..MAX_VIPS).map(|i| (("m".to_owned(), format!("a{i}")), greedy.clone()));
        let services = many.chain([((mesh.to_owned(), "web".to_owned()), other)]).collect();
        let changes =
            changes(std::iter::empty(), &Claims::from_services(&Services(services)), |_| true);
        assert!(changes.puts.iter().any(|(name, _)| name == "web.mesh"), "{greedy:?}");
    }
}

/// Returns the records after each mesh in turn has claimed all addresses in a zone, or else locally.
fn fill(claims: &mut Claims, greedy: &[(&str, Option<&str>)]) -> Records {
    let mut records = Records::new();
    for (step, (mesh, zone)) in greedy.iter().enumerate() {
        for number in 0..MAX_VIPS {
            claims.add_generated(&format!("a{step}-{number}.mesh"), mesh, "greedy", *zone);
        }
        reconcile(&mut records, claims, false);
    }
    records
}

#[test]
fn mesh_leaves_addresses_for_other_meshes_in_all_zones() {
    for zones in [[None, Some("west")], [Some("west"), None]] {
        let mut claims = Claims::default();
        let mut records = fill(&mut claims, &zones.map(|zone| ("evil", zone)));
        claims.add_generated("far.mesh", "good", "far", Some("west"));
        claims.add_generated("near.mesh", "good", "near", None);
        reconcile(&mut records, &claims, false);
        assert!(records.contains_key("far.mesh") && records.contains_key("near.mesh"), "{zones:?}");
    }
}

#[test]
fn mesh_that_moves_to_another_zone_leaves_addresses_there() {
    let mut records = fill(&mut Claims::default(), &[("evil", None)]);
    let mut claims = Claims::default();
    for name in records.keys() {
        claims.add_generated(name, "evil", "greedy", Some("west"));
    }

    claims.add_generated("far.mesh", "good", "far", Some("west"));
    reconcile(&mut records, &claims, false);
    assert!(records.contains_key("far.mesh"));
}

#[test]
fn templates_of_a_mesh_get_limited_work_for_retention() {
    let records = fill(&mut Claims::default(), &[("evil", None)]);
    let conf = json!({"host": "{{.s}}".repeat(32), "port": "80", "parameters": [{"name": "s", "tagKey": SERVICE_TAG}]});
    let template = json!({"selectors": [{"match": {SERVICE_TAG: "*"}}], "conf": conf});
    let template = Arc::new(serde_json::from_value(template).unwrap());
    let claims = Claims { templates: vec![("evil".into(), template); 16], ..Claims::default() };

    let current = records.iter().map(|(name, vip)| (name.as_str(), vip));
    let changes = Steps(2 * RETENTION_STEPS.0).run(|| changes(current, &claims, |_| true));
    assert_eq!(changes.unwrap().deletes.len(), records.len());
}

#[test]
fn zone_leaves_addresses_for_other_zones_in_all_meshes() {
    let mut claims = Claims::default();
    let mut records = fill(&mut claims, &["a", "b", "c", "d"].map(|mesh| (mesh, Some("evil"))));
    claims.add_generated("far.mesh", "a", "far", Some("west"));
    reconcile(&mut records, &claims, false);
    assert!(records.contains_key("far.mesh"));
}

/// Regression test: nine proxies with 8,000 services each exhausted the pool.
#[test]
fn inbound_limit_bounds_names_per_proxy() {
    let tags = |i: usize| json!({"kuma.io/service": format!("s_{i}")});
    let proxy = |inbounds: usize| {
        let inbound = |i: usize| json!({"port": 1 + i, "servicePort": 9000, "tags": tags(i)});
        let inbound: Vec<_> = (0..inbounds).map(inbound).collect();
        let networking = json!({"address": "10.0.0.1", "inbound": inbound});
        let document = json!({"type": "Dataplane", "name": "greedy", "networking": networking});
        crate::check(&crate::Document::parse(document).unwrap(), true)
    };
    let violations = proxy(129).unwrap_err();
    assert_eq!(
        violations[0].to_string(),
        "networking.inbound: has 129 inbounds; at most 128 are allowed"
    );
    let spec = proxy(128).unwrap().spec;
    let resource = Resource { spec, ..dataplane("greedy").resource(Owner::zone("east"), 1) };
    let mut records = Records::new();
    reconcile(
        &mut records,
        &Claims::from_services(&Services::from_snapshot(&testing::snapshot([resource]))),
        false,
    );
    assert_eq!(records.len(), 256, "two names for each service with an underscore");
    assert!(records.len() <= MAX_VIPS / 256);
}

proptest! {
    /// Claims may arrive in any order and may repeat.
    #[test]
    fn addresses_are_stable_and_unique(rounds in prop::collection::vec(
        prop::collection::vec("[abA_.]{1,3}", 0..6), 1..8,
    )) {
        let mut records = Records::new();
        let mut all = Claims::default();
        for round in rounds {
            let before = records.clone();
            for service in &round {
                all.add("m", service, true);
            }
            reconcile(&mut records, &all, false);
            for (name, vip) in before {
                prop_assert_eq!(&records[&name], &vip);
            }
            let distinct: BTreeSet<_> = records.values().map(|vip| vip.address).collect();
            prop_assert_eq!(distinct.len(), records.len());
            for vip in records.values() {
                let octets = vip.address.octets();
                prop_assert!(octets[0] >= 240 && !(241..=243).contains(&octets[0]));
                prop_assert!(!matches!(octets[3], 0 | 255));
            }
            prop_assert!(round.iter().flat_map(|s| names(s)).all(|n| records.contains_key(&n)));
            prop_assert_eq!(reconcile(&mut records, &all, false), Changes::default());
        }
    }
}
