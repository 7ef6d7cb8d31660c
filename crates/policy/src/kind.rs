//! The definition of a policy kind, and the parsing and validation that all kinds share.

use std::cell::RefCell;

use schemars::JsonSchema;
use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::SERVICE_TAG;
use crate::client_match::ClientMatch;
use crate::evaluate::{Apply, Target};
use crate::plan::{Client, ClusterSettings, InboundPlan, OutboundPlan, RoutePlan};
use crate::policy::References;
use crate::schema::{self, Walker};
use crate::selector::TagSelector;
use crate::target::{Position, TargetKind, TargetRef};
use crate::violation::{Field, Violation, Violations};

/// Why a configuration cannot be applied to an inbound or outbound. The plan must be unchanged.
pub(crate) type Applied = Result<(), String>;

/// A policy kind. Its functions write a merged configuration into a plan, and do nothing by default.
pub(crate) trait PolicyType {
    const NAME: &'static str;
    /// What the kind does, for its schema.
    const ABOUT: &'static str;
    const SHAPE: Shape;
    const PHASE: Phase = Phase::Settings;
    /// The kinds that replace this one on any inbound or outbound where they apply.
    const OVERRIDDEN_BY: &'static [&'static str] = &[];
    /// Whether [`inbound`](Self::inbound) gets every matching item in turn, instead of their merge.
    const INBOUND_IS_ADDITIVE: bool = false;
    /// Applied in place of a stored policy that this version does not fully understand.
    const FAIL_CLOSED: Option<fn(&mut InboundPlan)> = None;

    type Outbound: DeserializeOwned;
    type Inbound: DeserializeOwned;

    fn outbound(_: &Self::Outbound, _: &mut Apply<'_>, _: &mut OutboundPlan) -> Applied {
        Ok(())
    }

    /// Configures one HTTP route of an outbound.
    fn route(_: &Self::Outbound, _: &mut Apply<'_>, _: &mut RoutePlan) -> Applied {
        Ok(())
    }

    /// Configures the connections to a service, whichever outbound's traffic they carry.
    fn cluster(_: &Self::Outbound, _: &mut ClusterSettings) {}

    fn inbound(_: &Self::Inbound, _: &Client, _: &mut Apply<'_>, _: &mut InboundPlan) -> Applied {
        Ok(())
    }

    /// Lists the instance tags that a configuration depends on.
    fn references(_: &Self::Outbound, _: &mut References) {}
}

/// The order in which kinds are applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Builds an outbound's routes, which determine its protocol.
    Routes,
    Settings,
}

/// The configuration in one section of a policy.
pub(crate) trait Conf: DeserializeOwned + JsonSchema {
    /// Checks the rules that the schema cannot express.
    fn validate(&self, usage: Usage, at: &Field<'_>);
}

/// Validates a canonical configuration as a `C`.
pub(crate) fn validate<C: Conf>(conf: &Value, usage: Usage, at: &Field<'_>) {
    match C::deserialize(conf) {
        Ok(conf) => conf.validate(usage, at),
        Err(error) => at.reject(error.to_string()),
    }
}

/// The traffic that a configuration is written for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    /// A whole inbound or outbound.
    Connection,
    /// The requests of a MeshHTTPRoute.
    Route,
    /// The requests of some clients of an inbound.
    Client,
}

/// The layout of a kind's manifest.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Shape {
    TargetRef {
        top: &'static [TargetKind],
        to: Option<Section>,
        from: Option<Section>,
        rules: Option<Section>,
    },
    /// `sources`, `destinations` and, for a policy that configures outbounds, `conf`.
    Legacy { conf: Option<Section> },
}

/// A type-erased [`Conf`], and how the items of a section embed it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Section {
    kinds: &'static [TargetKind],
    /// Whether the configuration's fields are in the item itself, not under `default`.
    pub(crate) is_inline: bool,
    /// Whether an item can be limited to some clients with `matches`.
    has_matches: bool,
    schema: fn() -> Value,
    validate: fn(&Value, Usage, &Field<'_>),
}

impl Section {
    /// Describes a section whose items refer to one of `kinds`.
    pub(crate) const fn new<C: Conf>(kinds: &'static [TargetKind]) -> Self {
        let schema = schema::generate::<C>;
        Self { kinds, is_inline: false, has_matches: false, schema, validate: validate::<C> }
    }

    pub(crate) const fn inline(self) -> Self {
        Self { is_inline: true, ..self }
    }

    pub(crate) const fn with_matches(self) -> Self {
        Self { has_matches: true, ..self }
    }

    fn list_schema(&self, description: &str, target: &str) -> Value {
        let (conf, mut fields, mut required) = ((self.schema)(), Vec::new(), Vec::new());
        if !self.kinds.is_empty() {
            fields.push(("targetRef", TargetRef::schema(self.kinds, false, target)));
            required.push("targetRef");
        }
        if self.has_matches {
            let matches = json!({"type": "array", "items": schema::generate::<ClientMatch>(),
                "maxItems": MAX_MATCHES, "default": [], "description":
                "The clients that the rule applies to; any entry may match. Defaults to all."});
            fields.push(("matches", matches));
        }
        if self.is_inline {
            let inline = conf["properties"].as_object().into_iter().flatten();
            fields.extend(inline.map(|(name, field)| (name.as_str(), field.clone())));
            required
                .extend(conf["required"].as_array().into_iter().flatten().flat_map(Value::as_str));
        } else {
            fields.push(("default", conf.clone()));
            required.push("default");
        }
        let items = schema::object(fields, &required);
        let mut list =
            json!({"description": description, "type": "array", "items": items, "default": []});
        if self.has_matches {
            list["maxItems"] = MAX_MATCHES.into();
        }
        list
    }
}

/// Limits `rules` and the `matches` of each, because every match adds routes to an inbound.
const MAX_MATCHES: usize = 32;

/// Where a spec comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpecSource {
    /// A user is writing it.
    User,
    /// A control plane has admitted it. Rules that earlier versions lacked are not enforced, so an
    /// upgrade leaves stored policies in effect.
    Stored,
}

/// The result of parsing a policy's spec.
#[derive(Debug, Clone)]
pub struct ParsedSpec {
    /// The canonical JSON to store, without unknown fields. Equal specs produce identical text.
    pub canonical: Value,
    /// All validation errors, with paths relative to the spec.
    pub violations: Vec<Violation>,
    /// Paths of unknown fields.
    pub unknown: Vec<String>,
}

/// A type-erased policy kind.
#[derive(Debug, Clone, Copy)]
pub struct PolicyKind {
    pub name: &'static str,
    about: &'static str,
    pub(crate) shape: Shape,
    pub(crate) phase: Phase,
    pub(crate) overridden_by: &'static [&'static str],
    pub(crate) inbound_is_additive: bool,
    pub(crate) fail_closed: Option<fn(&mut InboundPlan)>,
    pub(crate) apply: fn(&Value, &mut Apply<'_>, &mut Target<'_>) -> Applied,
    pub(crate) references: fn(&Value, &mut References),
}

fn apply<T: PolicyType>(conf: &Value, cx: &mut Apply<'_>, target: &mut Target<'_>) -> Applied {
    let outbound = || T::Outbound::deserialize(conf).map_err(|error| error.to_string());
    match target {
        Target::Outbound(plan) => T::outbound(&outbound()?, cx, plan),
        Target::Route(plan) => T::route(&outbound()?, cx, plan),
        Target::Cluster(settings) => outbound().map(|conf| T::cluster(&conf, settings)),
        Target::Inbound(client, plan) => {
            let conf = T::Inbound::deserialize(conf).map_err(|error| error.to_string())?;
            T::inbound(&conf, client, cx, plan)
        }
    }
}

fn references<T: PolicyType>(conf: &Value, references: &mut References) {
    if let Ok(conf) = T::Outbound::deserialize(conf) {
        T::references(&conf, references);
    }
}

impl PolicyKind {
    pub(crate) const fn new<T: PolicyType>() -> Self {
        Self {
            name: T::NAME,
            about: T::ABOUT,
            shape: T::SHAPE,
            phase: T::PHASE,
            overridden_by: T::OVERRIDDEN_BY,
            inbound_is_additive: T::INBOUND_IS_ADDITIVE,
            fail_closed: T::FAIL_CLOSED,
            apply: apply::<T>,
            references: references::<T>,
        }
    }

    /// Returns whether the kind selects by `sources` and `destinations`, and has no `spec` envelope.
    pub const fn is_legacy(&self) -> bool {
        matches!(self.shape, Shape::Legacy { .. })
    }

    /// Returns the JSON Schema of the kind's spec, with all subschemas inlined.
    pub fn schema(&self) -> &'static Value {
        schema::cached(self.name, || schema::describe(self.generate(), self.about))
    }

    fn generate(&self) -> Value {
        match self.shape {
            Shape::TargetRef { top, to, from, rules } => {
                let about = "The proxies that the policy configures. Defaults to the whole mesh.";
                let mut fields = vec![("targetRef", TargetRef::schema(top, true, about))];
                for (name, section, about, target) in [
                    ("to", to, "Settings for outbound traffic.", "The destinations."),
                    ("from", from, "Settings for inbound traffic (Kuma 2).", "The clients."),
                    ("rules", rules, "Settings for inbound traffic.", ""),
                ] {
                    fields
                        .extend(section.map(|section| (name, section.list_schema(about, target))));
                }
                schema::object(fields, &[])
            }
            Shape::Legacy { conf } => {
                let selectors = |about: &str| {
                    let items = schema::generate::<TagSelector>();
                    json!({"description": about, "type": "array", "items": items, "default": []})
                };
                let mut fields = vec![
                    ("sources", selectors("The clients, by their tags. Any entry may match.")),
                    ("destinations", selectors("The services called. Any entry may match.")),
                ];
                fields.extend(conf.map(|conf| ("conf", (conf.schema)())));
                schema::object(fields, &[])
            }
        }
    }

    /// Validates a spec and converts it to its canonical form.
    pub fn parse(&self, spec: &Value, source: SpecSource) -> ParsedSpec {
        let mut walker = Walker::new(source, self.is_legacy());
        let canonical = walker.walk(self.schema(), spec, "");
        let violations = RefCell::new(Violations::default());
        let root = Field::root(&violations);
        match self.shape {
            Shape::TargetRef { to, from, rules, .. } => {
                validate_sections(&canonical, [to, from, rules], &root);
            }
            Shape::Legacy { conf } if source == SpecSource::User => {
                validate_legacy(&canonical, conf, &root);
            }
            Shape::Legacy { .. } => {}
        }
        walker.add_independent(violations.into_inner());
        ParsedSpec { canonical, violations: walker.violations.into_vec(), unknown: walker.unknown }
    }
}

impl PartialEq for PolicyKind {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

/// Returns the items of a list in a canonical spec.
pub(crate) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Deserializes a part of a canonical spec. An absent part yields the default.
pub(crate) fn part<T: DeserializeOwned + Default>(value: &Value) -> T {
    T::deserialize(value).unwrap_or_default()
}

fn validate_sections(spec: &Value, sections: [Option<Section>; 3], root: &Field<'_>) {
    let top: TargetRef = part(&spec["targetRef"]);
    top.validate(Position::Top, &root.field("targetRef"));
    let has = |name: &str| !items(&spec[name]).is_empty();
    let reason = "requires 'from' or 'rules', because it selects an inbound";
    let has_inbound = has("from") || has("rules");
    root.ensure(top.section_name.is_empty() || has_inbound, "targetRef.sectionName", reason);
    let is_route = top.kind == TargetKind::MeshHTTPRoute;
    let mut names = Vec::new();
    for (name, section) in ["to", "from", "rules"].into_iter().zip(sections) {
        let Some(section) = section else { continue };
        names.push(format!("'{name}'"));
        let reason = "must be empty when 'rules' is defined";
        root.ensure(name == "rules" || !has(name) || !has("rules"), name, reason);
        let reason = "must be empty when targetRef is a MeshHTTPRoute";
        root.ensure(name == "to" || !has(name) || !is_route, name, reason);
        for (at, item) in root.each(name, items(&spec[name])) {
            let target: TargetRef = part(&item["targetRef"]);
            let position = if name == "to" { Position::To } else { Position::From };
            target.validate(position, &at.field("targetRef"));
            let reason = "must be Mesh when the top-level targetRef is a MeshHTTPRoute";
            at.ensure(!is_route || target.kind == TargetKind::Mesh, "targetRef.kind", reason);
            let matches: Vec<ClientMatch> = part(&item["matches"]);
            at.each("matches", &matches).for_each(|(at, entry)| entry.validate(&at));
            let usage = match is_route || target.kind == TargetKind::MeshHTTPRoute {
                true => Usage::Route,
                false if matches.is_empty() => Usage::Connection,
                false => Usage::Client,
            };
            match section.is_inline {
                true => (section.validate)(item, usage, &at),
                false => (section.validate)(&item["default"], usage, &at.field("default")),
            }
        }
    }
    match &names[..] {
        _ if has("to") || has_inbound => {}
        [_] => root.field("to").reject("must have at least one element"),
        _ => root.reject(format!("at least one of {} has to be defined", names.join(", "))),
    }
}

fn validate_legacy(spec: &Value, conf: Option<Section>, root: &Field<'_>) {
    for name in ["sources", "destinations"] {
        let selectors: Vec<TagSelector> = part(&spec[name]);
        root.ensure(!selectors.is_empty(), name, "must have at least one element");
        for (at, TagSelector { tags }) in root.each(name, &selectors) {
            let at = at.field("match");
            at.ensure(!tags.is_empty(), "", "must have at least one tag");
            if conf.is_none() || tags.is_empty() {
                continue;
            }
            at.key(SERVICE_TAG).ensure(tags.contains_key(SERVICE_TAG), "", "tag has to exist");
            // The destination of an outbound is a whole service, so other tags would never match.
            for tag in tags.keys().filter(|tag| name == "destinations" && *tag != SERVICE_TAG) {
                at.key(tag)
                    .reject(format!("only the {SERVICE_TAG} tag is allowed in destinations"));
            }
        }
    }
    if let Some(conf) = conf {
        let empty = json!({});
        (conf.validate)(spec.get("conf").unwrap_or(&empty), Usage::Connection, &root.field("conf"));
    }
}
