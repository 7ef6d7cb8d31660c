//! Control plane roles: the kinds that each can write and the fields that it computes.

use std::sync::Arc;

use serde::Serialize;

use super::Rejection;
use crate::kind::{Author, Scope, SyncScope};
use crate::resource::{Audience, Labels, Owner, labels};
use crate::schema::canonical_spec;
use crate::spec::{Dataplane, SERVICE_TAG, Tags, ZONE_TAG, ZoneIngress};
use crate::violation::{Violation, Violations, path};
use crate::{Draft, Key, Kind, KindSpec, Spec, policy_scope};

/// The role of a control plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    Global,
    /// A zone that syncs with a global control plane.
    Zone(Arc<str>),
    /// A zone without a global control plane. Operators write meshes and policies to it directly.
    Standalone(Arc<str>),
}

/// Kuma's limit on the length of a synced name, `<zone>.<name>`.
const MAX_SYNCED_NAME_BYTES: usize = 253;

impl Role {
    pub fn zone(&self) -> Option<&Arc<str>> {
        match self {
            Self::Global => None,
            Self::Zone(zone) | Self::Standalone(zone) => Some(zone),
        }
    }

    /// Returns the owner of resources written on this control plane.
    pub fn owner(&self) -> Owner {
        self.zone().map_or(Owner::Global, |zone| Owner::Zone(zone.clone()))
    }

    /// Builds the draft of a resource that the control plane itself writes, such as an insight.
    /// Labels and audience are computed as in admission.
    pub fn draft<T: KindSpec + Serialize>(
        &self,
        mesh: &str,
        name: &str,
        spec: &T,
    ) -> Result<Draft, Vec<Violation>> {
        self.labeled_draft(Key::new(T::KIND, mesh, name), &Labels::new(), spec)
    }

    /// Like [`draft`](Self::draft), with further labels.
    pub fn labeled_draft<T: KindSpec + Serialize>(
        &self,
        key: Key,
        labels: &Labels,
        spec: &T,
    ) -> Result<Draft, Vec<Violation>> {
        Ok(self.draft_with(key, labels, canonical_spec(spec)?))
    }

    pub(crate) fn draft_with(&self, key: Key, user_labels: &Labels, spec: Spec) -> Draft {
        let labels = self.labels(&key, user_labels, &spec);
        let audience = match self.is_zone_policy(key.kind()) {
            true => policy_scope::audience(&self.owner(), key.kind(), &labels, &spec),
            false => self.audience(key.kind()),
        };
        Draft { key, audience, labels, spec, status: None }
    }

    /// Rejects a kind that users cannot write on this control plane.
    pub fn check_writable(&self, kind: Kind) -> Result<(), Rejection> {
        let reject = |detail: String| Err(Rejection::ReadOnly { detail });
        match (self, kind.info().author) {
            (_, Author::ControlPlane) => {
                reject(format!("{kind} is read-only and managed by the control plane"))
            }
            (Self::Global, Author::Zone) => reject(zone_only_message(kind)),
            _ if self.is_zone_policy(kind) => Ok(()),
            (Self::Zone(zone), Author::Operator | Author::Both) => reject(format!(
                "{kind} is managed on the global control plane: apply it there and it will \
                 sync to zone {zone}"
            )),
            (Self::Standalone(_), Author::Operator) if kind == Kind::Zone => {
                reject("a zone without a global control plane has no Zone resources".to_owned())
            }
            _ => Ok(()),
        }
    }

    /// Returns whether `kind` is a policy that this zone syncs to a global control plane. A
    /// standalone zone's policies get no origin, so their manifests can be applied anywhere.
    fn is_zone_policy(&self, kind: Kind) -> bool {
        matches!(self, Self::Zone(_)) && kind.info().is_target_ref_policy()
    }

    /// Returns the zone to record as the origin of a resource that is written here.
    fn origin_zone(&self, kind: Kind) -> Option<&Arc<str>> {
        self.zone().filter(|_| is_zone_owned(kind) || self.is_zone_policy(kind))
    }

    fn audience(&self, kind: Kind) -> Audience {
        match kind.info().sync_scope {
            SyncScope::AllZones => Audience::AllZones,
            SyncScope::OtherZones => Audience::AllExcept(self.owner()),
            SyncScope::NoZones => Audience::None,
        }
    }

    /// Merges the user's labels with those that Kuma computes on write.
    fn labels(&self, key: &Key, user_labels: &Labels, spec: &Spec) -> Labels {
        let mut all = user_labels.clone();
        let mut set = |label: &str, value: &str| all.insert(label.to_owned(), value.to_owned());
        if key.kind().scope() == Scope::Mesh {
            set(labels::MESH, key.mesh());
        }
        if let Some(zone) = self.origin_zone(key.kind()) {
            set(labels::ORIGIN, "zone");
            set(labels::ZONE, zone);
            let is_imported = user_labels.contains_key(labels::SOURCE_CLUSTER);
            set(labels::ENV, if is_imported { "kubernetes" } else { "universal" });
        }
        if let Some(proxy_type) = proxy_type(key.kind(), spec) {
            set(labels::PROXY_TYPE, proxy_type);
        }
        if key.kind().info().is_target_ref_policy() {
            policy_scope::set_role_label(&mut all, spec);
        }
        all
    }

    /// Validates the label and name rules that depend on the role.
    pub(crate) fn check(&self, key: &Key, user_labels: &Labels, violations: &mut Violations) {
        let field = |label: &str| path::key("labels", label);
        let origin_zone = self.origin_zone(key.kind());
        if let Some(origin) = user_labels.get(labels::ORIGIN) {
            let allowed: &[&str] = match self {
                Self::Global => &["global"],
                _ if origin_zone.is_some() => &["zone"],
                _ => &["global", "zone"],
            };
            if !allowed.contains(&origin.as_str()) {
                let reason =
                    format!("the origin label must be set to '{}'", allowed.join("' or '"));
                violations.add(field(labels::ORIGIN), reason);
            }
        }
        match (user_labels.get(labels::ZONE), self.zone()) {
            (Some(zone), Some(local)) if **zone != **local => {
                violations.add(field(labels::ZONE), format!("must match the local zone ({local})"));
            }
            (Some(_), None) => {
                violations.add(field(labels::ZONE), "is set by the zone that owns the resource");
            }
            _ => {}
        }
        if user_labels.get(labels::KDS_SYNC).is_some_and(|value| value == "disabled") {
            if key.kind().is_proxy() {
                let reason =
                    "must not be disabled: a proxy cannot hide from the global control plane";
                violations.add(field(labels::KDS_SYNC), reason);
            } else if *self == Self::Global {
                let reason = "must not be disabled here: the resource would take effect in no zone";
                violations.add(field(labels::KDS_SYNC), reason);
            }
        }
        let mesh = user_labels.get(labels::MESH);
        if let Some(own) = key.owning_mesh().filter(|own| mesh.is_some_and(|mesh| mesh != own)) {
            violations.add(field(labels::MESH), format!("must match the resource's mesh ({own})"));
        }
        if (self.is_zone_policy(key.kind()) || key.kind() == Kind::MeshService)
            && let Err(violation) = policy_scope::check_zone_metadata(key.name(), user_labels)
        {
            violations.add(violation.field, violation.reason);
        } else if let Some(zone) = origin_zone
            && zone.len() + 1 + key.name().len() >= MAX_SYNCED_NAME_BYTES
        {
            violations.add("name", "the length of the name must be shorter");
        }
    }

    /// Sets the zone tag on the Dataplane's inbounds and gateway.
    pub fn set_zone_tag(&self, dataplane: &mut Dataplane) {
        let Some(zone) = self.zone() else { return };
        let networking = &mut dataplane.networking;
        let inbound = networking.inbound.iter_mut().map(|inbound| &mut inbound.tags);
        let gateway = networking.gateway.iter_mut().map(|gateway| &mut gateway.tags);
        let set_zone_tag = |tags: &mut Tags| tags.insert(ZONE_TAG.to_owned(), zone.to_string());
        for tags in inbound.chain(gateway).filter(|tags| tags.contains_key(SERVICE_TAG)) {
            set_zone_tag(tags);
        }
    }

    /// Sets the ingress's zone and preserves its stored `availableServices`.
    pub(super) fn set_ingress_fields(
        &self,
        ingress: &mut ZoneIngress,
        stored: Option<ZoneIngress>,
    ) {
        if let Some(zone) = self.zone() {
            ingress.zone = zone.to_string();
        }
        ingress.available_services = stored.map(|s| s.available_services).unwrap_or_default();
    }
}

fn zone_only_message(kind: Kind) -> String {
    let command = match kind {
        Kind::MeshService => {
            return "MeshService belongs to a zone: apply it to that zone's control plane"
                .to_owned();
        }
        Kind::Dataplane => "`higuma dp run --dataplane-file …`",
        Kind::ZoneEgress => "`higuma egress run`",
        _ => "`higuma ingress run`",
    };
    format!(
        "{kind} belongs to a zone: its proxy registers it with the zone control plane \
         ({command})"
    )
}

/// Returns whether resources of this kind originate in zones.
fn is_zone_owned(kind: Kind) -> bool {
    kind.info().author == Author::Zone || kind == Kind::DataplaneInsight
}

fn proxy_type(kind: Kind, spec: &Spec) -> Option<&'static str> {
    let Spec::Json(json) = spec else { return None };
    match kind {
        Kind::ZoneIngress => Some("zoneingress"),
        Kind::ZoneEgress => Some("zoneegress"),
        Kind::Dataplane => {
            let gateway = |spec: Dataplane| spec.networking.gateway.is_some();
            let gateway = serde_json::from_str(json).is_ok_and(gateway);
            Some(if gateway { "gateway" } else { "sidecar" })
        }
        _ => None,
    }
}
