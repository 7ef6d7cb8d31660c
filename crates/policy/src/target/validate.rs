//! Validation of targetRefs.

use super::{TargetKind, TargetRef};
use crate::role::{DISPLAY_NAME_LABEL, NAMESPACE_LABEL};
use crate::violation::Field;

impl TargetRef {
    /// Validates the combination of fields.
    pub(crate) fn validate(&self, position: Position, at: &Field<'_>) {
        let kind = self.kind;
        for (name, is_set) in [
            ("name", self.name.is_some()),
            ("namespace", self.namespace.is_some()),
            ("labels", self.labels.is_some()),
            ("tags", self.tags.is_some()),
            ("sectionName", !self.section_name.is_empty()),
            ("proxyTypes", self.proxy_types.is_some()),
        ] {
            if is_set && !allows(kind, name, position == Position::Top) {
                at.field(name).reject(format!("must not be set with kind {kind:?}"));
            }
        }
        if self.name.is_some() && self.labels.is_some() && allows(kind, "labels", false) {
            return at.field("labels").reject("must not be set together with name");
        }
        if self.name.is_none() && allows(kind, "namespace", false) {
            at.ensure(self.namespace.is_none(), "namespace", "requires name");
        }
        let has_name = self.display_name().is_some_and(|name| !name.is_empty());
        match kind {
            TargetKind::MeshService if position != Position::To => {
                self.validate_service(position, has_name, at);
            }
            TargetKind::MeshServiceSubset => {
                at.ensure(self.name.is_some() && has_name, "name", "must be set")
            }
            TargetKind::MeshService
            | TargetKind::MeshMultiZoneService
            | TargetKind::MeshExternalService
            | TargetKind::MeshHTTPRoute => {
                let has_labels = self.labels.as_ref().is_some_and(|labels| !labels.is_empty());
                at.ensure(has_name || has_labels, "name", "must be set, unless labels is");
            }
            TargetKind::Dataplane => {
                at.ensure(self.name.is_none() || has_name, "name", "cannot be empty")
            }
            _ => {}
        }
    }

    fn validate_service(&self, position: Position, has_name: bool, at: &Field<'_>) {
        let reason =
            "is allowed only in 'to': select the whole service, or an inbound of a Dataplane";
        at.ensure(self.section_name.is_empty(), "sectionName", reason);
        let mut keys = self.labels.iter().flatten().map(|(key, _)| key);
        if keys.any(|key| key != DISPLAY_NAME_LABEL && key != NAMESPACE_LABEL) {
            at.field("labels").reject(format!(
                "may contain only {DISPLAY_NAME_LABEL}, set to the service's name, and \
                 {NAMESPACE_LABEL}; other labels are allowed only in 'to'"
            ));
        } else {
            at.ensure(has_name, "name", "must be set");
        }
        let reason = "is not supported for clients: use the whole kuma.io/service tag as the name";
        at.ensure(position != Position::From || self.namespace().is_none(), "namespace", reason);
    }
}

/// The place of a reference in a policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Position {
    Top,
    To,
    From,
}

/// Returns whether a reference of `kind` may have `field`.
pub(super) fn allows(kind: TargetKind, field: &str, is_top_level: bool) -> bool {
    use TargetKind::{Dataplane, Mesh, MeshHTTPRoute, MeshServiceSubset, MeshSubset};
    let has_sections = kind == Dataplane || kind.service_kind().is_some();
    match field {
        "name" => has_sections || matches!(kind, MeshServiceSubset | MeshHTTPRoute),
        "namespace" | "labels" => has_sections || kind == MeshHTTPRoute,
        "tags" => matches!(kind, MeshSubset | MeshServiceSubset),
        "sectionName" => has_sections && kind != TargetKind::MeshExternalService,
        "proxyTypes" => matches!(kind, Mesh | MeshSubset) && is_top_level,
        _ => false,
    }
}
