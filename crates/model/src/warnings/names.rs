//! Detection of services, tags, proxy names and identities in a policy that match no proxy.

use std::cell::Cell;
use std::collections::BTreeSet;

use higuma_policy::services::ExternalService;
use serde_json::{Map, Value};

use crate::kind::Author;
use crate::spec::{Dataplane, METRICS_SERVICE, SERVICE_TAG, Tags, ZoneIngress};
use crate::{Kind, Resource, Snapshot, Spec};

const DISPLAY_NAME: &str = crate::labels::DISPLAY_NAME;
const SPIFFE_SCHEME: &str = "spiffe://";

/// Maximum number of references checked per change. Each check may scan all proxies of a mesh.
pub(super) const MAX_REFERENCES: usize = 1000;

/// Returns whether resources of this kind can reference proxies.
pub(super) fn references_proxies(kind: Kind) -> bool {
    !matches!(kind, Kind::Mesh | Kind::HostnameGenerator) && kind.info().author == Author::Operator
}

/// Pairs of characters that are compared to suggest names in one mesh.
const MAX_SUGGESTION_STEPS: usize = 50_000_000;

/// The services, tags and proxies of a mesh across all zones.
pub(super) struct Inventory {
    mesh: String,
    services: BTreeSet<String>,
    /// The names and display names of MeshServices.
    resources: BTreeSet<String>,
    /// The distinct tag sets of inbounds, gateways and available services.
    tag_sets: BTreeSet<Tags>,
    /// The name, labels and spec of each proxy.
    proxies: Vec<(String, crate::Labels, Dataplane)>,
    /// The remainder of [`MAX_SUGGESTION_STEPS`].
    suggestion_steps: Cell<usize>,
}

impl Inventory {
    pub(super) fn from_snapshot(state: &Snapshot, mesh: &str) -> Self {
        let (mut tag_sets, mut proxies) = (BTreeSet::new(), Vec::new());
        for proxy in state.in_mesh(Kind::Dataplane, mesh) {
            let Ok(dataplane) = proxy.decode::<Dataplane>() else { continue };
            let networking = &dataplane.networking;
            tag_sets.extend(networking.inbound.iter().map(|inbound| inbound.tags.clone()));
            tag_sets.extend(networking.gateway.iter().map(|gateway| gateway.tags.clone()));
            proxies.push((proxy.name_at_owner().to_owned(), proxy.labels.clone(), dataplane));
        }
        for ingress in state.of_kind(Kind::ZoneIngress) {
            let available =
                ingress.decode::<ZoneIngress>().map(|ingress| ingress.available_services);
            let available =
                available.unwrap_or_default().into_iter().filter(|service| service.mesh == mesh);
            tag_sets.extend(available.map(|service| service.tags));
        }
        let external = state.in_mesh(Kind::ExternalService, mesh);
        tag_sets.extend(external.filter_map(|it| Some(it.decode::<ExternalService>().ok()?.tags)));
        let services = tag_sets.iter().filter_map(|tags| tags.get(SERVICE_TAG).cloned()).collect();
        let names = state.in_mesh(Kind::MeshService, mesh).map(|service| service.name_at_owner());
        let resources = names.flat_map(|name| [name, name.rsplit_once('.').map_or(name, |n| n.0)]);
        let resources = resources.map(str::to_owned).collect();
        Self {
            mesh: mesh.to_owned(),
            services,
            resources,
            tag_sets,
            proxies,
            suggestion_steps: Cell::new(MAX_SUGGESTION_STEPS),
        }
    }

    /// Returns a warning for each unmatched reference. `budget` is the remainder of
    /// [`MAX_REFERENCES`].
    pub(super) fn check_policy(&self, policy: &Resource, budget: &mut usize) -> Vec<String> {
        let key = &policy.key;
        let Spec::Json(spec) = &policy.spec else { return Vec::new() };
        // There is nothing to compare with until the first proxy registers.
        if self.services.is_empty() {
            return Vec::new();
        }
        let mut references = References::default();
        references.collect(&serde_json::from_str(spec).unwrap_or_default());
        let within_budget = references.0.iter().take(*budget);
        *budget = budget.saturating_sub(references.0.len());
        let lines: BTreeSet<_> =
            within_budget.filter_map(|reference| self.check_reference(reference)).collect();
        lines.into_iter().map(|line| format!("{} {}: {line}", key.kind(), key.name())).collect()
    }

    fn check_reference(&self, reference: &Reference) -> Option<String> {
        let mut proxies =
            self.proxies.iter().map(|(name, labels, spec)| spec.to_proxy(name, "", labels, None));
        match reference {
            Reference::Tags(tags) => self.check_tags(tags),
            Reference::Name(name) => {
                let found = proxies.any(|proxy| proxy.has_name(name));
                (!found).then(|| format!("no proxy is named {name} yet"))
            }
            Reference::Labels(labels) => {
                let found = proxies.any(|proxy| proxy.has_labels(labels));
                (!found)
                    .then(|| format!("no proxy has the labels {} yet", format_tags(labels.iter())))
            }
            Reference::Section { name, labels, section } => {
                let named =
                    proxies.filter(|proxy| name.as_ref().is_none_or(|name| proxy.has_name(name)));
                let mut inbounds =
                    named.filter(|proxy| proxy.has_labels(labels)).flat_map(|proxy| proxy.inbounds);
                (!inbounds.any(|inbound| inbound.matches_section(section))).then(|| {
                    format!(
                        "sectionName {section} selects no inbound yet; a port number only \
                        selects an unnamed one"
                    )
                })
            }
            Reference::Identity { id, is_prefix } => {
                let reason = self.check_identity(id, *is_prefix)?;
                Some(format!("{id} matches no proxy: {reason}"))
            }
        }
    }

    fn check_tags(&self, selector: &Tags) -> Option<String> {
        let service = selector.get(SERVICE_TAG).filter(|service| *service != "*");
        match service {
            Some(service) if service == METRICS_SERVICE => return None,
            Some(service) if self.resources.contains(service) && selector.len() == 1 => {
                return None;
            }
            Some(service) if !self.services.contains(service) => {
                return Some(format!("no proxy offers {service}{}", self.suggestion(service)));
            }
            _ => {}
        }
        let has = |tags: &Tags| {
            selector
                .iter()
                .all(|(key, value)| tags.get(key).is_some_and(|has| value == "*" || has == value))
        };
        if self.tag_sets.iter().any(has) {
            return None;
        }
        let subset = selector.iter().filter(|(key, _)| *key != SERVICE_TAG);
        let qualifier = service.map_or_else(String::new, |service| format!(" of {service}"));
        Some(format!("no proxy{qualifier} has {} yet", format_tags(subset)))
    }

    fn check_identity(&self, id: &str, is_prefix: bool) -> Option<String> {
        let mesh = &self.mesh;
        let format_hint = format!(
            "proxy identities have the form {SPIFFE_SCHEME}{mesh}/SERVICE, where SERVICE is \
             the {SERVICE_TAG} tag"
        );
        let mut parts = id.strip_prefix(SPIFFE_SCHEME)?.split('/');
        let (domain, path): (_, Vec<&str>) = (parts.next()?, parts.collect());
        match path[..] {
            _ if domain != *mesh => Some(format_hint),
            [] | ["dataplane"] if is_prefix => None,
            [service] if self.services.contains(service) => None,
            [service] if is_prefix => Some(format!(
                "no proxy offers {service}{} (a prefix matches whole path segments)",
                self.suggestion(service)
            )),
            [service] => Some(format!("no proxy offers {service}{}", self.suggestion(service))),
            ["dataplane", name] => self.check_reference(&Reference::Name(name.to_owned())),
            _ => Some(format_hint),
        }
    }

    /// Returns a message suffix that suggests a similarly named service, if there is one.
    fn suggestion(&self, name: &str) -> String {
        let mut closest = None;
        for service in self.services.iter().filter(|it| it.len().abs_diff(name.len()) <= 2) {
            let steps = service.len() * name.len();
            let Some(remaining) = self.suggestion_steps.get().checked_sub(steps) else { break };
            self.suggestion_steps.set(remaining);

            let distance = strsim::osa_distance(service, name);
            if closest.is_none_or(|(least, _)| distance < least) {
                closest = Some((distance, service));
            }
        }

        match closest {
            Some((distance, service)) if distance <= 2 && distance < name.chars().count() => {
                format!("; did you mean {service}?")
            }
            _ => " yet".to_owned(),
        }
    }
}

fn format_tags<'a>(tags: impl Iterator<Item = (&'a String, &'a String)>) -> String {
    tags.map(|(key, value)| format!("{key}: {value}")).collect::<Vec<_>>().join(", ")
}

/// A reference from a policy to proxies.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Reference {
    Tags(Tags),
    Name(String),
    Labels(Tags),
    /// An inbound of the proxies with this name and these labels.
    Section {
        name: Option<String>,
        labels: Tags,
        section: String,
    },
    /// A SPIFFE ID or ID prefix.
    Identity {
        id: String,
        is_prefix: bool,
    },
}

/// All references in a policy spec.
#[derive(Default)]
struct References(BTreeSet<Reference>);

impl References {
    fn collect(&mut self, value: &Value) {
        match value {
            Value::Array(values) => values.iter().for_each(|value| self.collect(value)),
            Value::Object(fields) => {
                self.collect_target(fields);
                if fields.contains_key(SERVICE_TAG) {
                    self.0.insert(Reference::Tags(string_fields(fields)));
                }
                if let Some(id) = fields.get("spiffeID").filter(|id| id["value"].is_string()) {
                    let is_prefix = id["type"] == "Prefix";
                    let id = id["value"].as_str().unwrap_or_default().to_owned();
                    self.0.insert(Reference::Identity { id, is_prefix });
                }
                fields.values().for_each(|value| self.collect(value));
            }
            _ => {}
        }
    }

    fn collect_target(&mut self, fields: &Map<String, Value>) {
        let text = |name: &str| fields.get(name).and_then(Value::as_str);
        let object = |name: &str| fields.get(name).and_then(Value::as_object);
        match text("kind") {
            Some("MeshService" | "MeshServiceSubset" | "MeshSubset") => {
                let from_label = || object("labels")?.get(DISPLAY_NAME)?.as_str();
                let mut tags = object("tags").map(string_fields).unwrap_or_default();
                if let Some(name) = text("name").or_else(from_label) {
                    tags.insert(SERVICE_TAG.to_owned(), name.to_owned());
                }
                self.0.extend(Some(tags).filter(|tags| !tags.is_empty()).map(Reference::Tags));
            }
            Some("Dataplane") => {
                self.0.extend(text("name").map(|name| Reference::Name(name.to_owned())));
                self.0.extend(
                    object("labels").map(|labels| Reference::Labels(string_fields(labels))),
                );
                self.0.extend(text("sectionName").map(|section| Reference::Section {
                    name: text("name").map(str::to_owned),
                    labels: object("labels").map(string_fields).unwrap_or_default(),
                    section: section.to_owned(),
                }));
            }
            _ => {}
        }
    }
}

fn string_fields(fields: &Map<String, Value>) -> Tags {
    let string_fields = fields.iter().filter_map(|(key, value)| Some((key, value.as_str()?)));
    string_fields.map(|(key, value)| (key.clone(), value.to_owned())).collect()
}
