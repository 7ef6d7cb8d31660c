//! The layouts of manifests, with their schemas and the validation that all kinds share.

use serde_json::{Value, json};

use super::{Conf, Usage, items, part, validate};
use crate::client_match::ClientMatch;
use crate::selector::TagSelector;
use crate::target::{Position, TargetKind, TargetRef};
use crate::violation::Field;
use crate::{SERVICE_TAG, schema};

/// The layout of a kind's manifest.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Shape {
    TargetRef {
        top: &'static [TargetKind],
        to: Option<Section>,
        from: Option<Section>,
        rules: Option<Section>,
    },
    /// A targetRef, and in `default` the configuration of whole proxies.
    Proxy { top: &'static [TargetKind], conf: Section },
    /// `selectors`, and in `conf` the configuration of whole proxies.
    LegacyProxy { conf: Section },
    /// `sources`, `destinations`, and in `conf` the configuration of inbounds. Every match applies.
    LegacyInbound { conf: Section },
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

impl Shape {
    pub(super) fn schema(self) -> Value {
        let top = |kinds| {
            let about = "The proxies that the policy configures. Defaults to the whole mesh.";
            ("targetRef", TargetRef::schema(kinds, true, about))
        };
        let selectors = |name, about: &str| {
            let items = schema::generate::<TagSelector>();
            (name, json!({"description": about, "type": "array", "items": items, "default": []}))
        };
        let (mut fields, conf) = match self {
            Self::TargetRef { top: kinds, to, from, rules } => {
                let sections = [
                    ("to", to, "Settings for outbound traffic.", "The destinations."),
                    ("from", from, "Settings for inbound traffic (Kuma 2).", "The clients."),
                    ("rules", rules, "Settings for inbound traffic.", ""),
                ];
                let sections = sections.into_iter().filter_map(|(name, section, about, target)| {
                    Some((name, section?.list_schema(about, target)))
                });
                return schema::object([top(kinds)].into_iter().chain(sections), &[]);
            }
            Self::Proxy { top: kinds, conf } => {
                return schema::object([top(kinds), ("default", (conf.schema)())], &["default"]);
            }
            Self::LegacyProxy { conf } => (
                vec![selectors("selectors", "The proxies, by their tags. Any entry may match.")],
                Some(conf),
            ),
            Self::LegacyInbound { conf } => (Vec::new(), Some(conf)),
            Self::Legacy { conf } => (Vec::new(), conf),
        };
        if fields.is_empty() {
            fields.push(selectors("sources", "The clients, by their tags. Any entry may match."));
            fields.push(selectors("destinations", "The services called. Any entry may match."));
        }
        fields.extend(conf.map(|conf| ("conf", (conf.schema)())));
        schema::object(fields, &[])
    }

    /// Validates a canonical spec.
    pub(super) fn validate(self, spec: &Value, root: &Field<'_>) {
        let (selectors, conf): (&[_], _) = match self {
            Self::TargetRef { to, from, rules, .. } => {
                return validate_sections(spec, [to, from, rules], root);
            }
            Self::Proxy { conf, .. } => {
                let top: TargetRef = part(&spec["targetRef"]);
                top.validate(Position::Top, &root.field("targetRef"));
                let reason = "must not be set, because this policy applies to whole proxies";
                root.ensure(top.section_name.is_empty(), "targetRef.sectionName", reason);
                return (conf.validate)(
                    &spec["default"],
                    Usage::Connection,
                    &root.field("default"),
                );
            }
            Self::LegacyProxy { conf } => (&["selectors"], Some(conf)),
            Self::LegacyInbound { conf } => (&["sources", "destinations"], Some(conf)),
            Self::Legacy { conf } => (&["sources", "destinations"], conf),
        };
        validate_selectors(spec, selectors, matches!(self, Self::Legacy { conf: Some(_) }), root);
        if let Some(conf) = conf {
            let (empty, at) = (json!({}), root.field("conf"));
            (conf.validate)(spec.get("conf").unwrap_or(&empty), Usage::Connection, &at);
        }
    }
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

fn validate_selectors(spec: &Value, names: &[&str], needs_service: bool, root: &Field<'_>) {
    for &name in names {
        let selectors: Vec<TagSelector> = part(&spec[name]);
        root.ensure(!selectors.is_empty(), name, "must have at least one element");
        for (at, TagSelector { tags }) in root.each(name, &selectors) {
            let at = at.field("match");
            at.ensure(!tags.is_empty(), "", "must have at least one tag");
            if !needs_service || tags.is_empty() {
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
}
