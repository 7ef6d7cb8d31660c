//! Admission of the resources that a zone sends to the global control plane (ADR 0111).
//!
//! The zone is authenticated but not trusted. The receiver derives everything that determines where a
//! resource takes effect, and rejects what the zone's own admission would not have produced.

use higuma_policy::SpecSource;
use higuma_policy::tags::has_name_syntax;
use serde_json::Value;

use super::{MAX_RESOURCE_BYTES, join_violations};
use crate::policy_scope::{self, zone_copy_key};
use crate::schema::{Source, canonicalize, parse_typed};
use crate::spec::{Inbound, ZONE_TAG, Zone};
use crate::validate::MAX_LABELS;
use crate::{Audience, Key, Kind, Owner, Resource, Spec, SyncScope, Timestamp, Violation, labels};

/// Allowance for what control planes add to a resource: labels, a name suffix, and the zone tag on
/// up to 128 inbounds.
const COMPUTED_BYTES: usize = 64 << 10;
const COMPUTED_LABELS: usize = 32;

/// The limits of validation, with room for computed tags. Other zones copy tags for each port of a service.
const MAX_TAGS: usize = 80;
const MAX_TAG_BYTES: usize = 255;
const NAME_SYNTAX: &str = "may contain only letters, digits and . - _ : /";

/// An authenticated zone, as the source of resources.
#[derive(Debug, Clone, Copy)]
pub struct SendingZone<'a> {
    pub name: &'a str,
    /// The spec of its Zone resource.
    pub spec: &'a Zone,
    /// The receiver's time.
    pub now: Timestamp,
}

impl SendingZone<'_> {
    /// Admits a resource that replaces `stored`, and returns the copy to store. That copy fits in a KDS
    /// batch. The caller must also [charge](crate::Ledger::charge) it to the zone.
    ///
    /// # Errors
    /// Fails if the resource is invalid or too large, is in a mesh that the zone may not serve, has a name that
    /// is not derived from the zone's, or is a policy that reaches beyond its role.
    pub fn admit(
        &self,
        resource: Resource,
        stored: Option<&Resource>,
    ) -> Result<Resource, Violation> {
        self.check_mesh(&resource.key)?;
        self.check_name(&resource)?;

        let mut resource = attribute_to_zone(resource, self.name)?;
        check_size(&resource)?;
        if resource.is_zone_policy() {
            policy_scope::check_reach(resource.key.kind(), &resource.labels, &resource.spec)?;
        }
        if resource.audience != Audience::None {
            check_forwarded(&resource)?;
        }

        // Of several matching resources the oldest wins, so a zone must not be able to backdate one.
        resource.created = stored.map_or(self.now, |stored| stored.created);
        resource.modified = resource.modified.min(self.now);
        Ok(resource)
    }

    fn check_mesh(&self, key: &Key) -> Result<(), Violation> {
        let Some(mesh) = key.owning_mesh().filter(|mesh| !self.spec.may_serve(mesh)) else {
            return Ok(());
        };
        let zone = self.name;
        let reason = format!(
            "zone {zone} may not serve mesh {mesh}; an administrator can add it to the meshes of \
             Zone {zone}"
        );
        Err(Violation::new("mesh", reason))
    }

    /// Checks that no other owner can use the name.
    fn check_name(&self, resource: &Resource) -> Result<(), Violation> {
        let key = &resource.key;
        let original = Key::new(key.kind(), key.mesh(), resource.display_name());
        if key.kind().info().has_envelope() {
            policy_scope::check_zone_metadata(original.name(), &resource.labels)?;
        }
        if zone_copy_key(&original, self.name) != *key {
            return Err(Violation::new("name", format!("is not a name of zone {}", self.name)));
        }
        Ok(())
    }
}

/// Validates a policy or a service for other zones as strictly as a user's. They read it leniently.
fn check_forwarded(resource: &Resource) -> Result<(), Violation> {
    let kind = resource.key.kind();
    if !kind.info().has_envelope() {
        return Ok(());
    }

    if !resource.labels.iter().all(|(key, value)| has_name_syntax(key) && has_name_syntax(value)) {
        return Err(Violation::new("labels", NAME_SYNTAX));
    }

    let spec = policy_scope::to_value(&resource.spec);
    let parsed = spec.as_object().and_then(|fields| parse_typed(kind, fields, SpecSource::User));
    match parsed.and_then(|parsed| parsed.violations.into_iter().next()) {
        Some(violation) => Err(violation),
        None => Ok(()),
    }
}

fn check_size(resource: &Resource) -> Result<(), Violation> {
    if resource.size() > MAX_RESOURCE_BYTES + COMPUTED_BYTES {
        return Err(Violation::new("", format!("the resource exceeds {MAX_RESOURCE_BYTES} bytes")));
    }
    if resource.labels.len() > MAX_LABELS + COMPUTED_LABELS {
        return Err(Violation::new("labels", format!("at most {MAX_LABELS} are allowed")));
    }
    Ok(())
}

/// Derives a resource's owner, origin labels, zone tags and audience from its zone.
///
/// # Errors
/// Fails if the spec is invalid, or if a policy has no valid role.
pub fn attribute_to_zone(mut resource: Resource, zone: &str) -> Result<Resource, Violation> {
    let kind = resource.key.kind();
    resource.owner = Owner::zone(zone);
    resource.labels.insert(labels::ORIGIN.to_owned(), "zone".to_owned());
    resource.labels.insert(labels::ZONE.to_owned(), zone.to_owned());
    resource.audience = match kind.info().sync_scope {
        SyncScope::OtherZones => Audience::AllExcept(resource.owner.clone()),
        SyncScope::AllZones | SyncScope::NoZones => Audience::None,
    };

    if resource.is_zone_policy() {
        derive_policy_scope(&mut resource)?;
    } else if kind.is_proxy() {
        resource.spec = with_zone(kind, &resource.spec, zone)?;
    }
    Ok(resource)
}

fn derive_policy_scope(policy: &mut Resource) -> Result<(), Violation> {
    policy.status = None;
    policy.labels.insert(labels::MESH.to_owned(), policy.key.mesh().to_owned());

    policy_scope::role(&policy.labels, &policy_scope::to_value(&policy.spec))?;
    policy_scope::set_role_label(&mut policy.labels, &policy.spec);
    policy.audience =
        policy_scope::audience(&policy.owner, policy.key.kind(), &policy.labels, &policy.spec);
    Ok(())
}

/// Overwrites the zone field and the zone tags of a proxy's spec, as Kuma's global does.
fn with_zone(kind: Kind, spec: &Spec, zone: &str) -> Result<Spec, Violation> {
    let mut fields = policy_scope::to_value(spec);
    if kind.is_zone_proxy() {
        fields["zone"] = zone.into();
    }

    let inbounds = fields.pointer("/networking/inbound").and_then(Value::as_array);
    if inbounds.is_some_and(|inbounds| inbounds.len() > Inbound::MAX_PER_PROXY) {
        let reason = format!("at most {} are allowed", Inbound::MAX_PER_PROXY);
        return Err(Violation::new("networking.inbound", reason));
    }

    for pointer in ["/availableServices", "/networking/inbound"] {
        let list = fields.pointer_mut(pointer).and_then(Value::as_array_mut);
        for item in list.into_iter().flatten() {
            check_tags(item)?;
            overwrite_zone_tag(item, zone);
        }
    }
    if let Some(gateway) = fields.pointer_mut("/networking/gateway") {
        check_tags(gateway)?;
        overwrite_zone_tag(gateway, zone);
    }

    let Value::Object(fields) = fields else {
        return Err(Violation::new("", "expected an object"));
    };
    match canonicalize(kind, &fields, Source::Peer) {
        Ok(canonical) => Ok(Spec::Json(canonical.spec.to_string().into())),
        Err(violations) => Err(Violation::new("", join_violations(&violations))),
    }
}

fn check_tags(tagged: &Value) -> Result<(), Violation> {
    let Some(tags) = tagged["tags"].as_object() else { return Ok(()) };
    let mut texts = tags.keys().map(String::as_str).chain(tags.values().filter_map(Value::as_str));
    if !texts.clone().all(has_name_syntax) {
        return Err(Violation::new("tags", NAME_SYNTAX));
    }
    if tags.len() > MAX_TAGS || texts.any(|text| text.len() > MAX_TAG_BYTES) {
        let reason = format!("expected up to {MAX_TAGS} tags of at most {MAX_TAG_BYTES} bytes");
        return Err(Violation::new("tags", reason));
    }
    Ok(())
}

fn overwrite_zone_tag(tagged: &mut Value, zone: &str) {
    if let Some(tag) = tagged.get_mut("tags").and_then(|tags| tags.get_mut(ZONE_TAG)) {
        *tag = zone.into();
    }
}
