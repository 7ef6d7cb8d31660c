//! Parsing and validation of the structure that all targetRef policies share.

use std::fmt::Debug;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::plan::{PolicyRef, TrafficPlan};
use crate::target::{AllowedKinds, TargetRef};

/// A validation error in a policy spec.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}{reason}", field_prefix(.field))]
pub struct Violation {
    /// The path relative to `spec`, such as `to[0].default.http`. Empty for the spec itself.
    pub field: String,
    pub reason: String,
}

fn field_prefix(field: &str) -> String {
    if field.is_empty() { String::new() } else { format!("{field} ") }
}

#[derive(Debug, Default)]
pub(crate) struct Violations(Vec<Violation>);

impl Violations {
    pub(crate) fn add(&mut self, field: impl Into<String>, reason: impl Into<String>) {
        self.0.push(Violation { field: field.into(), reason: reason.into() });
    }
}

/// The targetRef kinds that a policy accepts at each position.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AllowedTargets {
    pub(crate) top: AllowedKinds,
    pub(crate) to: AllowedKinds,
    pub(crate) from: AllowedKinds,
}

/// The `default` configuration of a policy kind.
pub(crate) trait Conf: Debug + Send + Sync + Serialize + DeserializeOwned + 'static {
    const NAME: &'static str;
    const TARGETS: AllowedTargets;

    /// Validates the configuration located at `path`.
    fn validate(&self, path: &str, violations: &mut Violations);

    /// Overwrites the fields of `plan` that this configuration sets. `from` selects the clients.
    fn apply(&self, policy: &PolicyRef, from: &TargetRef, plan: &mut TrafficPlan);
}

/// A type-erased [`Conf`].
pub(crate) trait Setting: Debug + Send + Sync {
    fn apply(&self, policy: &PolicyRef, from: &TargetRef, plan: &mut TrafficPlan);
}

impl<C: Conf> Setting for C {
    fn apply(&self, policy: &PolicyRef, from: &TargetRef, plan: &mut TrafficPlan) {
        Conf::apply(self, policy, from, plan);
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", bound(deserialize = "C: DeserializeOwned"))]
struct Spec<C> {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    target_ref: Option<TargetRef>,
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    to: Vec<Item<C>>,
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    from: Vec<Item<C>>,
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    rules: Vec<Rule<C>>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", bound(deserialize = "C: DeserializeOwned"))]
struct Item<C> {
    target_ref: TargetRef,
    default: C,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(bound(deserialize = "C: DeserializeOwned"))]
struct Rule<C> {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    matches: Option<Value>,
    default: C,
}

/// A type-erased policy spec.
pub(crate) trait Rules: Debug + Send + Sync {
    /// Returns the top-level targetRef. `None` selects the whole mesh.
    fn target(&self) -> Option<&TargetRef>;
    /// Returns the outbound settings, each with its destination.
    fn outbound(&self) -> Vec<(&TargetRef, &dyn Setting)>;
    /// Returns the inbound settings, each with the clients it applies to.
    fn inbound(&self) -> Vec<(&TargetRef, &dyn Setting)>;
}

impl<C: Conf> Rules for Spec<C> {
    fn target(&self) -> Option<&TargetRef> {
        self.target_ref.as_ref()
    }

    fn outbound(&self) -> Vec<(&TargetRef, &dyn Setting)> {
        self.to.iter().map(|item| (&item.target_ref, &item.default as &dyn Setting)).collect()
    }

    fn inbound(&self) -> Vec<(&TargetRef, &dyn Setting)> {
        let from = self.from.iter().map(|item| (&item.target_ref, &item.default as &dyn Setting));
        let rules = self.rules.iter().map(|rule| (&TargetRef::MESH, &rule.default as &dyn Setting));
        from.chain(rules).collect()
    }
}

impl<C: Conf> Spec<C> {
    fn validate(&self, violations: &mut Violations) {
        let allowed = C::TARGETS;
        if let Some(target) = &self.target_ref {
            target.validate(allowed.top, true, "targetRef", violations);
            if target.section_name.is_some() && self.from.is_empty() && self.rules.is_empty() {
                violations.add(
                    "targetRef.sectionName",
                    "requires 'from' or 'rules', because it selects an inbound",
                );
            }
        }
        for (name, items, allowed) in
            [("to", &self.to, allowed.to), ("from", &self.from, allowed.from)]
        {
            for (index, item) in items.iter().enumerate() {
                item.target_ref.validate(
                    allowed,
                    false,
                    &format!("{name}[{index}].targetRef"),
                    violations,
                );
                item.default.validate(&format!("{name}[{index}].default"), violations);
            }
            if !items.is_empty() && !self.rules.is_empty() {
                violations.add(name, "must be empty when 'rules' is defined");
            }
        }
        for (index, rule) in self.rules.iter().enumerate() {
            if rule.matches.is_some() {
                let reason = "is not supported yet: a rule applies to all clients of the inbound";
                violations.add(format!("rules[{index}].matches"), reason);
            }
            rule.default.validate(&format!("rules[{index}].default"), violations);
        }
        if self.to.is_empty() && self.from.is_empty() && self.rules.is_empty() {
            violations.add("", "at least one of 'to', 'from' or 'rules' has to be defined");
        }
    }
}

/// A policy kind and its parser.
#[derive(Debug, Clone, Copy)]
pub struct PolicyKind {
    pub name: &'static str,
    parse: fn(&Value) -> ParsedSpec,
}

/// The result of parsing a policy's `spec`.
#[derive(Debug, Clone, Default)]
pub struct ParsedSpec {
    /// The canonical JSON to store. Equal specs produce identical text.
    pub canonical: String,
    /// Validation errors. A policy that has any is not enforced.
    pub violations: Vec<Violation>,
    /// Paths of unknown fields.
    pub unknown: Vec<String>,
    pub(crate) rules: Option<Arc<dyn Rules>>,
}

impl PolicyKind {
    pub(crate) const fn new<C: Conf>() -> Self {
        Self { name: C::NAME, parse: parse::<C> }
    }

    pub fn parse(&self, spec: &Value) -> ParsedSpec {
        (self.parse)(spec)
    }
}

impl PartialEq for PolicyKind {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

fn parse<C: Conf>(spec: &Value) -> ParsedSpec {
    let (mut unknown, mut track) = (Vec::new(), serde_path_to_error::Track::new());
    let deserializer = serde_path_to_error::Deserializer::new(spec, &mut track);
    let parse = serde_ignored::deserialize(deserializer, |path| unknown.push(format_path(&path)));
    let mut violations = Violations::default();
    let spec: Spec<C> = match parse {
        Ok(spec) => spec,
        Err(error) => {
            let field = track.path().to_string();
            violations.add(if field == "." { String::new() } else { field }, error.to_string());
            return ParsedSpec { violations: violations.0, unknown, ..ParsedSpec::default() };
        }
    };
    spec.validate(&mut violations);
    let canonical = serde_json::to_string(&spec);
    ParsedSpec {
        canonical: canonical.expect("invariant: a spec parsed from JSON serializes to JSON"),
        violations: violations.0,
        unknown,
        rules: Some(Arc::new(spec)),
    }
}

/// Formats a path for [`Violation::field`].
fn format_path(path: &serde_ignored::Path<'_>) -> String {
    use serde_ignored::Path::{Map, NewtypeStruct, NewtypeVariant, Root, Seq, Some as Present};
    match path {
        Root => String::new(),
        Seq { parent, index } => format!("{}[{index}]", format_path(parent)),
        Map { parent, key } => match format_path(parent) {
            parent if parent.is_empty() => key.clone(),
            parent => format!("{parent}.{key}"),
        },
        Present { parent } | NewtypeStruct { parent } | NewtypeVariant { parent } => {
            format_path(parent)
        }
    }
}
