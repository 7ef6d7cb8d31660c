//! The form that all policies with a `targetRef` have, read and checked.

use std::fmt::Debug;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::plan::{By, TrafficPlan};
use crate::target::{Takes, TargetRef};

/// Something wrong with a document.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}{reason}", before(.field))]
pub struct Finding {
    /// Where, below `spec`: `to[0].default.http`; empty: the whole of it.
    pub field: String,
    pub reason: String,
}

fn before(field: &str) -> String {
    if field.is_empty() { String::new() } else { format!("{field} ") }
}

#[derive(Debug, Default)]
pub(crate) struct Findings(Vec<Finding>);

impl Findings {
    pub(crate) fn refuse(&mut self, field: impl Into<String>, reason: impl Into<String>) {
        self.0.push(Finding { field: field.into(), reason: reason.into() });
    }
}

/// Which references a policy takes where.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Positions {
    pub(crate) top: Takes,
    pub(crate) to: Takes,
    pub(crate) from: Takes,
}

/// What one policy sets, as its `default` has it.
pub(crate) trait Conf: Debug + Send + Sync + Serialize + DeserializeOwned + 'static {
    const NAME: &'static str;
    const POSITIONS: Positions;

    /// Refuses what means nothing; `at` is its place.
    fn check(&self, at: &str, findings: &mut Findings);

    /// Overwrites what it sets, and nothing else. `from` is whose traffic is meant.
    fn apply(&self, by: &By, from: &TargetRef, plan: &mut TrafficPlan);
}

/// A [`Conf`] of any policy.
pub(crate) trait Setting: Debug + Send + Sync {
    fn apply(&self, by: &By, from: &TargetRef, plan: &mut TrafficPlan);
}

impl<C: Conf> Setting for C {
    fn apply(&self, by: &By, from: &TargetRef, plan: &mut TrafficPlan) {
        Conf::apply(self, by, from, plan);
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

/// A policy's rules, whatever they set.
pub(crate) trait Rules: Debug + Send + Sync {
    /// None: the whole mesh.
    fn target(&self) -> Option<&TargetRef>;
    /// What is set for traffic of selected proxies to destinations.
    fn outbound(&self) -> Vec<(&TargetRef, &dyn Setting)>;
    /// What is set for selected inbounds, and for whose traffic.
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
    fn check(&self, findings: &mut Findings) {
        let takes = C::POSITIONS;
        if let Some(target) = &self.target_ref {
            target.check(takes.top, true, "targetRef", findings);
            if target.section_name.is_some() && self.from.is_empty() && self.rules.is_empty() {
                findings.refuse(
                    "targetRef.sectionName",
                    "needs 'from' or 'rules': it names an inbound",
                );
            }
        }
        for (name, items, takes) in [("to", &self.to, takes.to), ("from", &self.from, takes.from)] {
            for (at, item) in items.iter().enumerate() {
                item.target_ref.check(takes, false, &format!("{name}[{at}].targetRef"), findings);
                item.default.check(&format!("{name}[{at}].default"), findings);
            }
            if !items.is_empty() && !self.rules.is_empty() {
                findings.refuse(name, "must be empty when 'rules' is defined");
            }
        }
        for (at, rule) in self.rules.iter().enumerate() {
            if rule.matches.is_some() {
                let reason = "is not in this version yet: a rule is for all clients of the inbound";
                findings.refuse(format!("rules[{at}].matches"), reason);
            }
            rule.default.check(&format!("rules[{at}].default"), findings);
        }
        if self.to.is_empty() && self.from.is_empty() && self.rules.is_empty() {
            findings.refuse("", "at least one of 'to', 'from' or 'rules' has to be defined");
        }
    }
}

/// A kind of policy: how its documents are read.
#[derive(Debug, Clone, Copy)]
pub struct PolicyKind {
    pub name: &'static str,
    read: fn(&Value) -> Reading,
}

/// What became of a document's `spec`.
#[derive(Debug, Clone, Default)]
pub struct Reading {
    /// The form that is stored: equal specs have equal text.
    pub canonical: String,
    /// What is wrong with it; nobody follows such a policy.
    pub findings: Vec<Finding>,
    /// Fields that the policy does not have.
    pub unknown: Vec<String>,
    pub(crate) rules: Option<Arc<dyn Rules>>,
}

impl PolicyKind {
    pub(crate) const fn of<C: Conf>() -> Self {
        Self { name: C::NAME, read: read::<C> }
    }

    pub fn read(&self, spec: &Value) -> Reading {
        (self.read)(spec)
    }
}

impl PartialEq for PolicyKind {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

fn read<C: Conf>(spec: &Value) -> Reading {
    let (mut unknown, mut track) = (Vec::new(), serde_path_to_error::Track::new());
    let reader = serde_path_to_error::Deserializer::new(spec, &mut track);
    let read = serde_ignored::deserialize(reader, |path| unknown.push(place(&path)));
    let mut findings = Findings::default();
    let spec: Spec<C> = match read {
        Ok(spec) => spec,
        Err(error) => {
            let field = track.path().to_string();
            findings.refuse(if field == "." { String::new() } else { field }, error.to_string());
            return Reading { findings: findings.0, unknown, ..Reading::default() };
        }
    };
    spec.check(&mut findings);
    let canonical = serde_json::to_string(&spec);
    Reading {
        canonical: canonical.expect("invariant: what was read from JSON is written as JSON"),
        findings: findings.0,
        unknown,
        rules: Some(Arc::new(spec)),
    }
}

/// A path as findings have it.
fn place(path: &serde_ignored::Path<'_>) -> String {
    use serde_ignored::Path::{Map, NewtypeStruct, NewtypeVariant, Root, Seq, Some as Present};
    match path {
        Root => String::new(),
        Seq { parent, index } => format!("{}[{index}]", place(parent)),
        Map { parent, key } => match place(parent) {
            parent if parent.is_empty() => key.clone(),
            parent => format!("{parent}.{key}"),
        },
        Present { parent } | NewtypeStruct { parent } | NewtypeVariant { parent } => place(parent),
    }
}
