//! References to the backends of a route.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::SERVICE_TAG;
use crate::destination::Destination;
use crate::evaluate::Apply;
use crate::plan::Backend;
use crate::policy::{BackendName, References};
use crate::services::ServiceRef;
use crate::tags::{Tags, has_name_syntax, subset_tags};
use crate::target::TargetKind;
use crate::violation::Field;

/// Why a producer policy cannot use a backend.
pub(super) const FOREIGN: &str = "does not run in the namespace and zone of this producer policy";

/// A port of a MeshService, MeshMultiZoneService or MeshExternalService, or else the instances with a service tag in all
/// zones.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct BackendRef {
    /// The kind of the backend.
    #[schemars(schema_with = "kind_schema")]
    kind: TargetKind,
    /// The name of the resource if port or sectionName is set, and otherwise a `kuma.io/service` tag.
    #[schemars(length(min = 1, max = 255), extend("format" = "name", "examples" = ["api"]))]
    name: Option<String>,
    /// The tags that the instances must all have, for MeshServiceSubset.
    #[schemars(extend("format" = "tags"))]
    tags: Option<Tags>,
    /// The backend's share of the traffic, relative to the others. Defaults to 1.
    weight: Option<u32>,
    /// The namespace of the named resource. Defaults to the policy's namespace.
    #[schemars(extend("format" = "name"))]
    namespace: Option<String>,
    /// Labels that the resource must all have, instead of name. Of several matches, one in the
    /// caller's zone is preferred, then the oldest.
    labels: Option<Tags>,
    /// The port of the resource.
    #[schemars(range(min = 1))]
    port: Option<u16>,
    /// The name of the resource's port, instead of port.
    #[serde(default)]
    section_name: String,
}

fn kind_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    use TargetKind::{MeshExternalService, MeshMultiZoneService, MeshService, MeshServiceSubset};
    let mut schema = serde_json::json!({"type": "string"});
    let kinds = [MeshService, MeshServiceSubset, MeshExternalService, MeshMultiZoneService];
    TargetKind::restrict(&mut schema, &kinds);
    schema.try_into().expect("invariant: an object is a schema")
}

impl BackendRef {
    /// Returns whether the resource has only one port, so that a reference needs none.
    fn is_external(&self) -> bool {
        self.kind == TargetKind::MeshExternalService
    }

    fn to_service_ref(&self) -> Option<ServiceRef> {
        let has_port = self.port.is_some() || !self.section_name.is_empty() || self.is_external();
        Some(ServiceRef {
            name: self.name.clone(),
            namespace: self.namespace.clone(),
            labels: self.labels.clone().unwrap_or_default(),
            port: self.port,
            section: self.section_name.clone(),
            ..ServiceRef::new(self.kind.service_kind().filter(|_| has_port)?)
        })
    }

    fn by_tags(&self) -> Destination {
        let tags = self.tags.as_ref().map(subset_tags).unwrap_or_default();
        Destination { service: self.name.as_deref().unwrap_or_default().into(), tags }
    }

    /// Returns the destination of this backend in `field`.
    ///
    /// # Errors
    /// Returns the reference if no resource matches it.
    pub(super) fn destination(&self, field: &str, cx: &Apply<'_>) -> Result<Destination, String> {
        let Some(reference) = self.to_service_ref() else {
            // An earlier version may have stored any name, such as that of a client's own application.
            let destination = self.by_tags();
            if !has_name_syntax(&destination.service) || !destination.tags.is_well_formed() {
                return Err(format!("service {:?}", destination.to_string()));
            }
            return Ok(destination);
        };

        let service = cx.resolve(field, reference.clone()).ok_or_else(|| reference.to_string())?;
        Ok(Destination { service, tags: Tags::new() })
    }

    pub(super) fn weight(&self) -> u32 {
        self.weight.unwrap_or(1)
    }

    pub(super) fn has_weight(&self) -> bool {
        self.weight.is_some_and(|weight| weight != 1)
    }

    pub(super) fn validate(&self, at: &Field<'_>) {
        let is_subset = self.kind == TargetKind::MeshServiceSubset;
        at.ensure(is_subset || self.tags.is_none(), "tags", "requires kind MeshServiceSubset");
        let service = self.tags.as_ref().and_then(|tags| tags.get(SERVICE_TAG));
        let is_consistent = service.is_none() || service == self.name.as_ref();
        at.field("tags").key(SERVICE_TAG).ensure(is_consistent, "", "must equal name");
        let has_labels = self.labels.as_ref().is_some_and(|labels| !labels.is_empty());
        at.ensure(self.name.is_some() || has_labels, "name", "must be set, unless labels is");
        let reason = "must not be set together with name";
        at.ensure(self.name.is_none() || self.labels.is_none(), "labels", reason);
        at.ensure(self.name.is_some() || self.namespace.is_none(), "namespace", "requires name");
        let has_port = self.port.is_some();
        let has_section = !self.section_name.is_empty();
        at.ensure(!has_port || !has_section, "sectionName", "must not be set together with port");
        let needs_port = self.kind == TargetKind::MeshMultiZoneService
            || self.labels.is_some()
            || self.namespace.is_some();
        if is_subset {
            let reason = "must be MeshService to use labels, namespace, port or sectionName";
            at.ensure(!needs_port && !has_port && !has_section, "kind", reason);
        } else if !self.is_external() {
            let reason = "must be set to refer to a resource, unless sectionName is";
            at.ensure(!needs_port || has_port || has_section, "port", reason);
        }
    }

    pub(super) fn add_to(&self, references: &mut References) {
        match self.to_service_ref() {
            Some(reference) => drop(references.backends.insert(BackendName::Resource(reference))),
            None => references.add(self.by_tags()),
        }
    }
}

/// Validates the list `backendRefs`.
pub(super) fn validate(backends: &[BackendRef], at: &Field<'_>) {
    at.each("backendRefs", backends).for_each(|(at, backend)| backend.validate(&at));
    let total: u64 = backends.iter().map(|backend| u64::from(backend.weight())).sum();
    if total > u64::from(u32::MAX) {
        let reason = format!("the weights add up to {total}; Envoy allows at most {}", u32::MAX);
        at.field("backendRefs").reject(reason);
    }
}

/// Combines equal destinations, drops those without weight and sorts the rest. If nothing is left,
/// all traffic fails. The weights must add up to at most `u32::MAX`.
pub(super) fn combine(shares: impl Iterator<Item = (Option<Destination>, u32)>) -> Vec<Backend> {
    let mut weights = std::collections::BTreeMap::<_, u32>::new();
    for (destination, weight) in shares.filter(|(_, weight)| *weight > 0) {
        let total = weights.entry(destination).or_default();
        *total = total.saturating_add(weight);
    }
    if weights.is_empty() {
        weights.insert(None, 1);
    }
    weights.into_iter().map(|(destination, weight)| Backend { destination, weight }).collect()
}
