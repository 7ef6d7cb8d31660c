//! Schemas of Kuma's protobuf messages, and conversion of specs to canonical JSON.
//!
//! Each schema lists *all* of Kuma's fields and marks the supported ones. Canonicalization rejects
//! wrong types and unsupported fields, collects unknown fields, and emits proto3 JSON with fields
//! ordered by number, maps ordered by key and defaults omitted. Semantic checks are in `validate`.

mod json_schema;
mod mesh;
mod proxies;
mod scalar;
mod system;
#[cfg(test)]
mod tests;
mod walk;

use std::borrow::Cow;

use higuma_policy::capability::FieldType;
use higuma_policy::{ParsedSpec, SpecSource};
use serde::Serialize;
use serde_json::{Map, Value};

use crate::violation::{Violation, Violations};
use crate::{Kind, KindSpec, Spec};

/// Maximum number of elements in a list or map. No legitimate 1 MiB spec needs more, and the limit
/// bounds the allocations that a malicious document can cause.
pub(crate) const MAX_ELEMENTS: usize = 16_384;

/// Maximum length of a string. Names, tags and addresses are far shorter, and PEM is in Secrets.
pub(crate) const MAX_TEXT_BYTES: usize = 65_536;

/// Maximum nesting depth of a `google.protobuf.Struct`. The schemas themselves are not recursive.
pub(crate) const MAX_DEPTH: usize = 16;

/// The nesting of a whole spec. JSON parsers stop at 128 levels, and a list of resources adds some of its own.
const MAX_SPEC_DEPTH: usize = 100;

/// The source of a spec, which determines the fields it may contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// A user. Unsupported fields are violations, and computed fields are ignored.
    Operator,
    /// This control plane.
    ControlPlane,
    /// Another control plane, possibly Kuma. Unsupported fields are preserved, because the owner
    /// has already admitted the resource.
    Peer,
}

/// One field of a proto message.
pub(crate) struct Field {
    /// The protobuf field number, which determines the order in canonical JSON.
    pub(crate) number: u32,
    /// The name in the `.proto` file. Input may use it or its camelCase form; output uses
    /// camelCase.
    pub(crate) name: &'static str,
    pub(crate) shape: Shape,
    pub(crate) support: Support,
    /// The violation to report if the field is missing, or `None` if it is optional.
    pub(crate) required: Option<&'static str>,
    /// The description in the JSON Schema.
    doc: &'static str,
    /// The documented fields of a [`Shape::Struct`], which `validate` checks.
    contents: Option<&'static [Self]>,
    /// What the field names, if that needs a capability.
    names: Option<FieldType>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Support {
    Supported,
    /// Rejected in user input unless it has its default value. An empty message is not a default:
    /// an inbound with `health: {}` is not ready.
    Unsupported,
    /// Like `Unsupported`, but accepts an empty message that has no effect, such as `rootChain:
    /// {}`.
    UnsupportedUnlessBlank,
    /// Written by the control plane; dropped, with a warning, when an operator sends it.
    Computed,
}

/// The type of a field.
pub(crate) enum Shape {
    Text,
    Bool,
    Uint32,
    /// A uint32 in the range 1 to 65535.
    Port,
    /// Encoded in JSON as a string of digits.
    Uint64,
    Double,
    Duration,
    Timestamp,
    /// `google.protobuf.Struct`.
    Struct,
    /// An enum with its value names, indexed by number, and the unsupported ones among them.
    Enum {
        names: &'static [&'static str],
        unsupported: &'static [&'static str],
    },
    /// A string that names a plugin in Kuma.
    Plugin {
        supported: &'static [&'static str],
        /// Plugins that only Kong Mesh has.
        kong_only: &'static [&'static str],
    },
    /// A wrapper type, which distinguishes the default value from an absent one.
    Optional(&'static Self),
    Message(&'static [Field]),
    List(&'static Self),
    /// A map with string keys.
    Map(&'static Self),
}

/// The result of canonicalizing a spec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CanonicalSpec {
    /// Canonical proto3 JSON, as an object.
    pub spec: Value,
    /// Paths of dropped fields that Kuma's message does not define.
    pub unknown: Vec<String>,
    /// Paths of computed fields that were dropped from user input.
    pub ignored: Vec<String>,
}

/// Canonicalizes a spec against its kind's schema and collects all violations.
pub fn canonicalize(
    kind: Kind,
    spec: &Map<String, Value>,
    source: Source,
) -> Result<CanonicalSpec, Vec<Violation>> {
    let (canonical, violations) = canonicalize_partial(kind, spec, source);
    violations.into_result()?;
    Ok(canonical)
}

/// Canonicalizes as much of a spec as possible and returns it together with the violations.
pub(crate) fn canonicalize_partial(
    kind: Kind,
    spec: &Map<String, Value>,
    source: Source,
) -> (CanonicalSpec, Violations) {
    let spec_source =
        if source == Source::Operator { SpecSource::User } else { SpecSource::Stored };
    if let Some(parsed) = parse_typed(kind, spec, spec_source) {
        let ParsedSpec { canonical, violations: found, unknown } = parsed;
        let mut violations = Violations::default();
        found.into_iter().for_each(|violation| violations.add(violation.field, violation.reason));
        if spec.values().any(|value| depth(value) >= MAX_SPEC_DEPTH) {
            violations.add("spec", format!("is nested deeper than {MAX_SPEC_DEPTH} levels"));
        }
        return (CanonicalSpec { spec: canonical, unknown, ignored: Vec::new() }, violations);
    }
    let mut walker = walk::Walker::new(source);
    let mut object = walker.message(schema_for(kind), spec, "");
    if kind == Kind::Dataplane && source != Source::Peer && proxies::normalize_inbounds(&mut object)
    {
        // Restores the canonical order. The first walk has reported any violations.
        object = walk::Walker::new(source).message(schema_for(kind), &object, "");
    }
    let spec = Value::Object(object);
    (CanonicalSpec { spec, unknown: walker.unknown, ignored: walker.ignored }, walker.violations)
}

fn depth(value: &Value) -> usize {
    let inner = match value {
        Value::Array(items) => items.iter().map(depth).max(),
        Value::Object(fields) => fields.values().map(depth).max(),
        _ => return 0,
    };
    1 + inner.unwrap_or(0)
}

/// Parses a spec whose schema is generated from its type. Returns `None` for other kinds.
pub(crate) fn parse_typed(
    kind: Kind,
    spec: &Map<String, Value>,
    source: SpecSource,
) -> Option<ParsedSpec> {
    let value = || Value::Object(spec.clone());
    let policy = kind.info().policy.map(|policy| policy.parse(&value(), source));
    policy.or_else(|| Some(kind.info().spec?.parse(&value(), source)))
}

/// Encodes a typed spec that the control plane writes into its stored form.
pub fn canonical_spec<T: KindSpec + Serialize>(spec: &T) -> Result<Spec, Vec<Violation>> {
    let violation = |reason: String| vec![Violation::new("", reason)];
    let value = serde_json::to_value(spec).map_err(|error| violation(error.to_string()))?;
    let Value::Object(fields) = value else {
        return Err(violation(format!("a {} is not an object", T::KIND)));
    };
    let canonical = canonicalize(T::KIND, &fields, Source::ControlPlane)?;
    match canonical.unknown.first() {
        Some(field) => Err(vec![Violation::new(field, "is not a field of Kuma's message")]),
        None => Ok(Spec::Json(canonical.spec.to_string().into())),
    }
}

impl Field {
    /// Returns the camelCase JSON name.
    pub(crate) fn json_name(&self) -> Cow<'static, str> {
        if !self.name.contains('_') {
            return Cow::Borrowed(self.name);
        }
        let mut camel = String::with_capacity(self.name.len());
        let mut upper = false;
        for c in self.name.chars() {
            match c {
                '_' => upper = true,
                c if upper => {
                    camel.push(c.to_ascii_uppercase());
                    upper = false;
                }
                c => camel.push(c),
            }
        }
        Cow::Owned(camel)
    }

    const fn required(mut self, reason: &'static str) -> Self {
        self.required = Some(reason);
        self
    }

    const fn doc(mut self, description: &'static str) -> Self {
        self.doc = description;
        self
    }

    const fn names(mut self, field_type: FieldType) -> Self {
        self.names = Some(field_type);
        self
    }

    const fn contents(mut self, fields: &'static [Self]) -> Self {
        self.contents = Some(fields);
        self
    }
}

const fn field(number: u32, name: &'static str, shape: Shape) -> Field {
    Field {
        number,
        name,
        shape,
        support: Support::Supported,
        required: None,
        doc: "",
        contents: None,
        names: None,
    }
}

const fn unsupported(number: u32, name: &'static str, shape: Shape) -> Field {
    Field { support: Support::Unsupported, ..field(number, name, shape) }
}

const fn unsupported_unless_blank(number: u32, name: &'static str, shape: Shape) -> Field {
    Field { support: Support::UnsupportedUnlessBlank, ..field(number, name, shape) }
}

const fn computed(number: u32, name: &'static str, shape: Shape) -> Field {
    Field { support: Support::Computed, ..field(number, name, shape) }
}

/// `map<string, string>`.
const TAGS: Shape = Shape::Map(&Shape::Text);

fn schema_for(kind: Kind) -> &'static [Field] {
    match kind {
        Kind::Mesh => mesh::MESH,
        Kind::Zone => system::ZONE,
        Kind::ZoneInsight => system::ZONE_INSIGHT,
        Kind::ZoneStatus => system::ZONE_STATUS,
        // Secret data is never stored as JSON. `validate` decodes `data` separately.
        Kind::Secret | Kind::GlobalSecret => &[],
        Kind::Dataplane => proxies::DATAPLANE,
        Kind::DataplaneInsight => proxies::DATAPLANE_INSIGHT,
        Kind::ZoneIngress => proxies::ZONE_INGRESS,
        Kind::ZoneEgress => proxies::ZONE_EGRESS,
        Kind::Vip => system::VIP,
        Kind::ClusterService => system::CLUSTER_SERVICE,
        Kind::MeshedPods => system::MESHED_PODS,
        Kind::MtlsProgress => system::MTLS_PROGRESS,
        Kind::Presence => system::PRESENCE,
        // The other schemas are generated from types.
        _ => &[],
    }
}
