//! Encoding and decoding of a single resource.

use std::collections::HashMap;

use envoy_types::pb::envoy::config::core::v3::Metadata;
use envoy_types::pb::envoy::service::discovery::v3 as discovery;
use envoy_types::pb::google::protobuf::value::Kind as Field;
use envoy_types::pb::google::protobuf::{self, Any, Struct};
use higuma_model::resource::labels;
use higuma_model::spec::{Dataplane, Mesh, ZoneIngress};
use higuma_model::{
    Audience, Author, Kind, Labels, MAX_RESOURCE_BYTES, Owner, Resource, SpecDecodeError,
    Timestamp, message,
};
use prost::Message;

use super::rules::{Direction, checked_key, truncate};
use crate::proto::kuma::mesh::v1alpha1::{KumaResource, kuma_resource::Meta};
use crate::spec::{self, SpecError};

/// Type URL of the `Any` that wraps a resource.
const KUMA_RESOURCE: &str = "type.googleapis.com/kuma.mesh.v1alpha1.KumaResource";

/// Metadata key for Higuma's fields.
const METADATA: &str = "higuma";

/// Larger entries of a zone are not decoded. Admission applies the exact limit.
const MAX_ZONE_ENTRY_BYTES: usize = MAX_RESOURCE_BYTES / 8 * 9;

/// Encodes a resource with the name and labels that the receiver will store.
pub(crate) fn encode(
    direction: &Direction,
    resource: &Resource,
) -> Result<discovery::Resource, SpecError> {
    let key = &resource.key;
    let name = direction.wire_name(key, &resource.owner);
    let mut labels = resource.labels.clone();
    let mut set_label =
        |label: &str, value: &str| labels.insert(label.to_owned(), value.to_owned());
    if name != key.name() {
        set_label(labels::DISPLAY_NAME, key.name());
    }
    match direction {
        Direction::ToZone(_) if !resource.is_zone_policy() => set_label(labels::ORIGIN, "global"),
        _ => set_label(labels::ORIGIN, "zone"),
    };
    if let Owner::Zone(zone) = &resource.owner {
        set_label(labels::ZONE, zone);
    }
    let status = match (direction, &resource.status) {
        (Direction::ToGlobal(_), Some(status)) => {
            Some(prost_types::Any { type_url: String::new(), value: status.as_bytes().to_vec() })
        }
        _ => None,
    };
    entry(resource, name, labels, status)
}

/// Encodes the global's copy of a zone-owned resource under its original name, for recovery. The
/// zone decodes it with the zone-to-global rules.
pub(crate) fn encode_for_owner(resource: &Resource) -> Result<discovery::Resource, SpecError> {
    let mut labels = resource.labels.clone();
    labels.remove(labels::DISPLAY_NAME);
    let status = resource.status.as_ref().map(|status| status.as_bytes().to_vec());
    let status = status.map(|value| prost_types::Any { type_url: String::new(), value });
    entry(resource, resource.display_name().to_owned(), labels, status)
}

/// Builds an entry. `name` is the resource's name at the receiver.
fn entry(
    resource: &Resource,
    name: String,
    labels: Labels,
    status: Option<prost_types::Any>,
) -> Result<discovery::Resource, SpecError> {
    let key = &resource.key;
    let entry_name = format!("{name}.{}", key.mesh());
    let (mesh, version) = (key.mesh().to_owned(), String::new());
    let kuma = KumaResource {
        meta: Some(Meta { name, mesh, version, labels }),
        spec: Some(spec::to_any(key.kind(), &resource.spec)?),
        status,
    };
    Ok(message!(discovery::Resource {
        name: entry_name,
        version: resource.version.to_string(),
        resource: Some(message!(Any {
            type_url: KUMA_RESOURCE.to_owned(),
            value: kuma.encode_to_vec(),
        })),
        metadata: Some(metadata(resource)),
    }))
}

/// Decodes an entry, or returns the rejection reason. `modified_at` is 0 until the resource is
/// stored, and `version` is 0 if the entry has no numeric version, as in Kuma. What a zone sends must
/// still pass [`SendingZone::admit`](higuma_model::SendingZone::admit).
pub(crate) fn decode(
    direction: &Direction,
    kind: Kind,
    entry: &discovery::Resource,
) -> Result<Resource, String> {
    let any = entry.resource.as_ref().ok_or("the entry is empty")?;
    if any.type_url != KUMA_RESOURCE {
        return Err(format!("unexpected entry type {}", truncate(&any.type_url)));
    }
    let is_from_zone = direction.sender().is_some();
    if is_from_zone && any.value.len() > MAX_ZONE_ENTRY_BYTES {
        return Err(format!("the resource exceeds {MAX_RESOURCE_BYTES} bytes"));
    }

    let kuma = KumaResource::decode(&*any.value).map_err(|error| error.to_string())?;
    let meta = kuma.meta.ok_or("the entry has no name")?;
    let key = checked_key(kind, &meta.mesh, &meta.name).map_err(|error| error.to_string())?;
    let labels = meta.labels;
    let owner = owner(direction, kind, entry, &labels)?;
    let bytes = kuma.spec.map(|spec| spec.value).unwrap_or_default();
    if is_from_zone {
        spec::check_field_count(kind, &bytes).map_err(|error| error.to_string())?;
    }
    let spec = spec::from_bytes(kind, &bytes).map_err(|error| error.to_string())?;
    let status = match (direction, kuma.status) {
        (Direction::ToGlobal(_), Some(status)) => {
            let text = String::from_utf8(status.value).map_err(|_| "status is not valid UTF-8")?;
            Some(text.into())
        }
        _ => None,
    };
    let time = |field| Timestamp(number(entry, field).unwrap_or_default());
    let resource = Resource {
        audience: Audience::None,
        version: entry.version.parse().unwrap_or_default(),
        modified_at: 0,
        created: time("created"),
        modified: time("modified"),
        key,
        owner,
        labels,
        spec,
        status,
    };
    check_typed(&resource).map_err(|error| error.reason)?;
    Ok(resource)
}

/// Checks that this version can decode the spec. Errors name the unsupported field.
fn check_typed(resource: &Resource) -> Result<(), SpecDecodeError> {
    match resource.key.kind() {
        Kind::Mesh => resource.decode::<Mesh>().map(drop),
        Kind::ZoneIngress => resource.decode::<ZoneIngress>().map(drop),
        Kind::Dataplane => resource.decode::<Dataplane>().map(drop),
        // Other kinds need no validation beyond that in `spec`.
        _ => Ok(()),
    }
}

/// Returns the entry's owner. Without owner metadata, falls back to the zone label, as Kuma does.
fn owner(
    direction: &Direction,
    kind: Kind,
    entry: &discovery::Resource,
    labels: &Labels,
) -> Result<Owner, String> {
    let owner = match direction {
        Direction::ToGlobal(zone) => return Ok(Owner::Zone(zone.clone())),
        Direction::ToZone(_) => match text(entry, "owner") {
            Some(zone) => Owner::zone(zone),
            None => match labels.get(labels::ZONE) {
                Some(zone) if kind.info().author == Author::Zone => Owner::zone(zone),
                _ => Owner::Global,
            },
        },
    };
    if !direction.may_write(&owner) {
        return Err(format!("resource is owned by the receiver, {owner}"));
    }
    Ok(owner)
}

fn metadata(resource: &Resource) -> Metadata {
    let value = |kind| message!(protobuf::Value { kind: Some(kind) });
    #[expect(
        clippy::cast_precision_loss,
        reason = "milliseconds stay below 2^53 for 285,000 years"
    )]
    let time = |time: Timestamp| value(Field::NumberValue(time.0 as f64));
    let mut fields = HashMap::from([
        ("created".to_owned(), time(resource.created)),
        ("modified".to_owned(), time(resource.modified)),
    ]);
    if let Owner::Zone(zone) = &resource.owner {
        fields.insert("owner".to_owned(), value(Field::StringValue(zone.to_string())));
    }
    let filter_metadata = HashMap::from([(METADATA.to_owned(), message!(Struct { fields }))]);
    message!(Metadata { filter_metadata })
}

fn field<'a>(entry: &'a discovery::Resource, name: &str) -> Option<&'a Field> {
    let fields = &entry.metadata.as_ref()?.filter_metadata.get(METADATA)?.fields;
    fields.get(name)?.kind.as_ref()
}

fn text<'a>(entry: &'a discovery::Resource, name: &str) -> Option<&'a str> {
    match field(entry, name)? {
        Field::StringValue(text) => Some(text),
        _ => None,
    }
}

fn number(entry: &discovery::Resource, name: &str) -> Option<i64> {
    match field(entry, name)? {
        #[expect(clippy::cast_possible_truncation, reason = "milliseconds; a float saturates")]
        Field::NumberValue(number) => Some(*number as i64),
        _ => None,
    }
}
