//! References to the backends of a route.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::SERVICE_TAG;
use crate::destination::Destination;
use crate::plan::Backend;
use crate::policy::References;
use crate::schema::Unsupported;
use crate::tags::{Tags, subset_tags};
use crate::target::TargetKind;
use crate::violation::Field;

/// Why a producer policy cannot use a backend.
pub(super) const FOREIGN: &str = "does not run in the namespace and zone of this producer policy";

/// A service, or a subset of its instances, in any zone.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct BackendRef {
    /// The kind of the backend.
    #[schemars(schema_with = "kind_schema")]
    kind: TargetKind,
    /// The service's `kuma.io/service` tag.
    #[schemars(length(min = 1, max = 255), extend("format" = "name", "examples" = ["api"]))]
    name: String,
    /// The tags that the instances must all have, for MeshServiceSubset.
    #[schemars(extend("format" = "tags"))]
    tags: Option<Tags>,
    /// The backend's share of the traffic, relative to the others. Defaults to 1.
    weight: Option<u32>,
    /// It selects a MeshService resource. Set name to the kuma.io/service tag.
    #[serde(rename = "namespace")]
    _namespace: Option<Unsupported>,
    /// It selects a MeshService resource. Set name to the kuma.io/service tag.
    #[serde(rename = "labels")]
    _labels: Option<Unsupported>,
    /// It selects a port of a MeshService resource. Set only name, to the kuma.io/service tag.
    #[serde(rename = "port")]
    _port: Option<Unsupported>,
    /// It selects a port of a MeshService resource. Set only name, to the kuma.io/service tag.
    #[serde(rename = "sectionName")]
    _section_name: Option<Unsupported>,
}

fn kind_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    use TargetKind::{MeshExternalService, MeshMultiZoneService, MeshService, MeshServiceSubset};
    let mut schema = serde_json::json!({"type": "string"});
    let kinds = [MeshService, MeshServiceSubset, MeshExternalService, MeshMultiZoneService];
    TargetKind::restrict(&mut schema, &kinds);
    schema.try_into().expect("invariant: an object is a schema")
}

impl BackendRef {
    pub(super) fn destination(&self) -> Destination {
        let tags = self.tags.as_ref().map(subset_tags).unwrap_or_default();
        Destination { service: self.name.as_str().into(), tags }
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
        let at = at.field("tags").key(SERVICE_TAG);
        at.ensure(service.is_none_or(|service| *service == self.name), "", "must equal name");
    }

    pub(super) fn add_to(&self, references: &mut References) {
        references.add(self.destination());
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
