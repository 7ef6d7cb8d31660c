use std::path::PathBuf;

use higuma_model::resource::labels;
use higuma_model::{
    Audience, Key, Kind, Labels, Owner, Resource, Scope, SecretBytes, Spec, Timestamp,
};
use prost::Message;

use super::*;
use crate::proto::kuma::mesh::v1alpha1::KumaResource;

fn to_zone() -> Direction {
    Direction::ToZone("west".into())
}

fn to_global() -> Direction {
    Direction::ToGlobal("east".into())
}

fn resource(kind: Kind, name: &str, owner: Owner, json: &str) -> Resource {
    let mesh = if kind.scope() == Scope::Mesh { "default" } else { "" };
    Resource {
        key: Key::new(kind, mesh, name),
        owner,
        version: 42,
        modified_at: 7,
        created: Timestamp(1_787_000_000_123),
        modified: Timestamp(1_787_000_999_456),
        audience: Audience::AllZones,
        labels: Labels::new(),
        spec: Spec::Json(json.into()),
        status: None,
    }
}

/// Checks each kind's spec against its golden `KumaResource` bytes. `UPDATE_GOLDEN=1` updates them.
#[test]
fn every_kind_round_trips_through_golden() {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("testdata");
    for (kind, case) in [
        (Kind::Mesh, "mesh"),
        (Kind::Secret, "secret"),
        (Kind::Zone, "zone"),
        (Kind::ZoneInsight, "zone-insight"),
        (Kind::ZoneIngress, "zone-ingress"),
        (Kind::Dataplane, "dataplane"),
        (Kind::DataplaneInsight, "dataplane-insight"),
        (Kind::TrafficPermission, "traffic-permission"),
        (Kind::TrafficRoute, "traffic-route"),
    ] {
        let text = std::fs::read_to_string(root.join(case).join("spec.json")).unwrap();
        let json = text.trim();
        let owner =
            if to_global().kinds().contains(&kind) { Owner::zone("east") } else { Owner::Global };
        let mut sent = resource(kind, "one", owner.clone(), json);
        if kind == Kind::Secret {
            sent.spec = Spec::Secret(SecretBytes::plain(b"secret bytes"));
        }
        let direction = if owner == Owner::Global { to_zone() } else { to_global() };
        let entry = encode(&direction, &sent).unwrap();
        let bytes = &entry.resource.as_ref().unwrap().value;
        let golden = root.join(case).join("resource.hex");
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::write(&golden, hex::encode(bytes) + "\n").unwrap();
            if let Spec::Json(json) = decode(&direction, kind, &entry).unwrap().spec {
                std::fs::write(root.join(case).join("spec.json"), format!("{json}\n")).unwrap();
            }
            continue;
        }
        let expected = std::fs::read_to_string(&golden).unwrap();
        assert_eq!(hex::encode(bytes), expected.trim(), "{case}: bytes of {json}");

        let received = decode(&direction, kind, &entry).unwrap();
        assert_eq!(received.spec, sent.spec, "{case}: spec");
        assert_eq!((received.version, received.modified_at), (42, 0), "{case}: versions");
        assert_eq!(received.created, sent.created, "{case}: created");
        assert_eq!(received.modified, sent.modified, "{case}: modified");
        assert_eq!(received.owner, owner, "{case}: owner");
        let reencoded =
            encode(&direction, &Resource { key: sent.key.clone(), ..received }).unwrap();
        assert_eq!(reencoded.resource, entry.resource, "{case}: encoded again");
    }
}

#[test]
fn names_and_labels_match_kuma() {
    let own = Owner::zone("east");
    let dataplane =
        r#"{"networking":{"inbound":[{"tags":{"kuma.io/service":"a","kuma.io/zone":"x"}}]}}"#;
    struct Case {
        direction: Direction,
        resource: Resource,
        name: &'static str,
        labels: &'static [(&'static str, &'static str)],
    }
    for case in [
        Case {
            direction: to_zone(),
            resource: resource(Kind::TrafficPermission, "allow-all-default", Owner::Global, "{}"),
            name: "allow-all-default-4cddx424d4b7x82f.default",
            labels: &[(labels::DISPLAY_NAME, "allow-all-default"), (labels::ORIGIN, "global")],
        },
        Case {
            direction: to_zone(),
            resource: resource(Kind::Mesh, "default", Owner::Global, "{}"),
            name: "default.",
            labels: &[(labels::ORIGIN, "global")],
        },
        Case {
            direction: Direction::ToGlobal("zone-1".into()),
            resource: resource(Kind::Dataplane, "dp-1", Owner::zone("zone-1"), dataplane),
            name: "dp-1-dff6z597w47d46xx.default",
            labels: &[
                (labels::DISPLAY_NAME, "dp-1"),
                (labels::ORIGIN, "zone"),
                (labels::ZONE, "zone-1"),
            ],
        },
        Case {
            direction: to_zone(),
            resource: resource(Kind::ZoneIngress, "zi-1-2d8w9vd5b9fd9xbv", own, "{}"),
            name: "zi-1-2d8w9vd5b9fd9xbv.",
            labels: &[(labels::ORIGIN, "global"), (labels::ZONE, "east")],
        },
    ] {
        let entry = encode(&case.direction, &case.resource).unwrap();
        assert_eq!(entry.name, case.name);
        let kuma = KumaResource::decode(&*entry.resource.unwrap().value).unwrap();
        let actual: Vec<(&str, &str)> = kuma
            .meta
            .as_ref()
            .unwrap()
            .labels
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()))
            .collect();
        assert_eq!(actual, case.labels, "{}", case.name);
        let key = split_entry_name(case.resource.key.kind(), case.name).unwrap();
        assert_eq!(key.name(), kuma.meta.unwrap().name);
    }
}

#[test]
fn zone_cannot_impersonate_another_zone() {
    let ingress = r#"{"availableServices":[{"tags":{"kuma.io/zone":"liar"}},{"tags":{"a":"b"}}]}"#;
    let dataplane = concat!(
        r#"{"networking":{"gateway":{"tags":{"kuma.io/zone":"liar"}},"#,
        r#""inbound":[{"port":1,"tags":{"kuma.io/zone":"liar"}}]}}"#
    );
    for (kind, json, expected) in [
        (
            Kind::ZoneIngress,
            ingress,
            r#"{"zone":"east","availableServices":[{"tags":{"kuma.io/zone":"east"}},{"tags":{"a":"b"}}]}"#,
        ),
        (
            Kind::Dataplane,
            dataplane,
            concat!(
                r#"{"networking":{"inbound":[{"tags":{"kuma.io/zone":"east"},"port":1}],"#,
                r#""gateway":{"tags":{"kuma.io/zone":"east"}}}}"#
            ),
        ),
    ] {
        let sent = resource(kind, "one", Owner::zone("liar"), json);
        let entry = encode(&Direction::ToGlobal("liar".into()), &sent).unwrap();
        let decoded = decode(&to_global(), kind, &entry).unwrap();
        let received = higuma_model::attribute_to_zone(decoded, "east").unwrap();
        assert_eq!(received.spec, Spec::Json(expected.into()));
        assert_eq!(received.owner, Owner::zone("east"));
        assert_eq!(received.labels.get(labels::ZONE).map(String::as_str), Some("east"));
        let shared = matches!(received.audience, Audience::AllExcept(_));
        assert_eq!(
            shared,
            kind == Kind::ZoneIngress,
            "only ingresses are forwarded to other zones"
        );
    }
}

#[test]
fn filters_by_direction_owner_and_audience() {
    let sent = |direction: &Direction, kind, owner, audience, label: Option<&str>| {
        let mut resource = resource(kind, "one", owner, "{}");
        resource.audience = audience;
        resource.labels.extend(label.map(|v| ("kuma.io/kds-sync".to_owned(), v.to_owned())));
        direction.sends(&resource, &higuma_model::Snapshot::new(higuma_model::ClusterId(1)))
    };
    let (all, none) = (|| Audience::AllZones, || Audience::None);
    let all_but = |zone| Audience::AllExcept(Owner::zone(zone));
    let down = to_zone();
    assert!(sent(&down, Kind::Mesh, Owner::Global, all(), None));
    assert!(!sent(&down, Kind::Mesh, Owner::Global, none(), None));
    assert!(!sent(&down, Kind::Mesh, Owner::Global, all(), Some("disabled")));
    assert!(sent(&down, Kind::ZoneIngress, Owner::zone("east"), all_but("east"), None));
    assert!(!sent(&down, Kind::ZoneIngress, Owner::zone("west"), all_but("west"), None));
    assert!(!sent(&down, Kind::ZoneIngress, Owner::zone("west"), all(), None), "own resource");
    assert!(!sent(&down, Kind::Zone, Owner::Global, all(), None), "this kind is never synced");
    let up = to_global();
    assert!(sent(&up, Kind::Dataplane, Owner::zone("east"), none(), None));
    assert!(!sent(&up, Kind::ZoneIngress, Owner::zone("west"), none(), None), "a copy");
    assert!(!sent(&up, Kind::Mesh, Owner::Global, all(), None));
}

#[test]
fn rejections_include_reason() {
    let entry = |kind, json: &str| {
        let mut entry = encode(&to_zone(), &resource(kind, "one", Owner::Global, json)).unwrap();
        entry.version = "hash".to_owned();
        entry
    };
    let rejection = |kind, entry: &_| decode(&to_zone(), kind, entry).unwrap_err();

    let vault = r#"{"mtls":{"backends":[{"name":"v","type":"vault"}]}}"#;
    let reason = rejection(Kind::Mesh, &entry(Kind::Mesh, vault));
    assert!(reason.contains("mtls.backends[0].type"), "{reason}");

    let reason = rejection(Kind::TrafficRoute, &entry(Kind::Mesh, "{}"));
    assert_eq!(
        reason,
        r#"invalid mesh "": expected 1 to 253 characters from a-z, 0-9, '-', '_' and '.'"#
    );

    let mut broken = entry(Kind::Mesh, "{}");
    broken.resource.as_mut().unwrap().value = vec![0xff];
    assert!(
        rejection(Kind::Mesh, &broken).contains("decode"),
        "{}",
        rejection(Kind::Mesh, &broken)
    );
    broken.resource = None;
    assert_eq!(rejection(Kind::Mesh, &broken), "the entry is empty");

    let own = resource(Kind::ZoneIngress, "zi", Owner::zone("west"), "{}");
    let entry = encode(&to_zone(), &own).unwrap();
    assert_eq!(
        rejection(Kind::ZoneIngress, &entry),
        "resource is owned by the receiver, zone west"
    );
    assert!(
        split_entry_name(Kind::Mesh, "default").unwrap_err().to_string().contains("<name>.<mesh>")
    );
}

/// Fields from a newer sender must not cause a rejection.
#[test]
fn accepts_unknown_fields() {
    let mut entry = encode(&to_zone(), &resource(Kind::Mesh, "m", Owner::Global, "{}")).unwrap();
    let any = entry.resource.as_mut().unwrap();
    let mut kuma = KumaResource::decode(&*any.value).unwrap();
    // Field 900, a varint that no known message defines.
    kuma.spec.as_mut().unwrap().value = vec![0xa0, 0x38, 0x01];
    any.value = kuma.encode_to_vec();
    any.value.extend([0xa0, 0x38, 0x01]);
    assert_eq!(decode(&to_zone(), Kind::Mesh, &entry).unwrap().spec, Spec::Json("{}".into()));
}

#[test]
fn unknown_policy_fields_are_stored_verbatim() {
    let json = r#"{"to":[{"targetRef":{"kind":"Mesh"},"default":{"new":[1],"idleTimeout":"1h"}}]}"#;
    let sent = resource(Kind::MeshTimeout, "t", Owner::Global, json);
    let entry = encode(&to_zone(), &sent).unwrap();
    assert_eq!(decode(&to_zone(), Kind::MeshTimeout, &entry).unwrap().spec, sent.spec);
}

#[test]
fn dot_in_a_mesh_does_not_move_a_removal_to_another_mesh() {
    let key = Key::new(Kind::Secret, "east.b", "b.ca-zone.ca");
    let name = entry_name(&to_zone(), &key, &Owner::Global);
    assert_eq!(split_entry_name(Kind::Secret, &name).unwrap(), key);
}
