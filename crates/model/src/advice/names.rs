//! What policies name and no proxy has: services and their tags, proxies, identities.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use crate::kind::Author;
use crate::spec::{Dataplane, METRICS_SERVICE, SERVICE_TAG, Tags, ZoneIngress};
use crate::{Kind, Resource, Snapshot, Spec};

const DISPLAY_NAME: &str = crate::labels::DISPLAY_NAME;
const SPIFFE: &str = "spiffe://";

/// Names that are looked at for one change: each may be held against all proxies of a mesh.
pub(super) const MAX_NAMES: usize = 1000;

/// Whether resources of a kind name proxies.
pub(super) fn has_names(kind: Kind) -> bool {
    kind != Kind::Mesh && kind.info().author == Author::Operator
}

/// What the proxies of a mesh have, in any zone.
pub(super) struct Known {
    mesh: String,
    services: BTreeSet<String>,
    /// Tags that stand together.
    tagged: BTreeSet<Tags>,
    /// By name, with their labels.
    proxies: Vec<(String, crate::Labels, Dataplane)>,
}

impl Known {
    pub(super) fn of(state: &Snapshot, mesh: &str) -> Self {
        let (mut tagged, mut proxies) = (BTreeSet::new(), Vec::new());
        for proxy in state.in_mesh(Kind::Dataplane, mesh) {
            let Ok(dataplane) = proxy.decode::<Dataplane>() else { continue };
            let networking = &dataplane.networking;
            tagged.extend(networking.inbound.iter().map(|inbound| inbound.tags.clone()));
            tagged.extend(networking.gateway.iter().map(|gateway| gateway.tags.clone()));
            proxies.push((proxy.name_at_owner().to_owned(), proxy.labels.clone(), dataplane));
        }
        for ingress in state.of_kind(Kind::ZoneIngress) {
            let offered = ingress.decode::<ZoneIngress>().map(|ingress| ingress.available_services);
            let offered = offered.unwrap_or_default().into_iter().filter(|one| one.mesh == mesh);
            tagged.extend(offered.map(|one| one.tags));
        }
        let services = tagged.iter().filter_map(|tags| tags.get(SERVICE_TAG).cloned()).collect();
        Self { mesh: mesh.to_owned(), services, tagged, proxies }
    }

    /// What one policy says of nobody. `left`: of [`MAX_NAMES`].
    pub(super) fn lacked_by(&self, policy: &Resource, left: &mut usize) -> Vec<String> {
        let key = &policy.key;
        let Spec::Json(spec) = &policy.spec else { return Vec::new() };
        // It is written before the first proxy comes: nothing can be said.
        if self.services.is_empty() {
            return Vec::new();
        }
        let mut said = Said::default();
        said.read(&serde_json::from_str(spec).unwrap_or_default());
        let looked_at = said.0.iter().take(*left);
        *left = left.saturating_sub(said.0.len());
        let lines: BTreeSet<_> = looked_at.filter_map(|wanted| self.lacks(wanted)).collect();
        lines.into_iter().map(|line| format!("{} {}: {line}", key.kind(), key.name())).collect()
    }

    fn lacks(&self, wanted: &Wanted) -> Option<String> {
        let mut proxies =
            self.proxies.iter().map(|(name, labels, spec)| spec.to_proxy(name, labels, None));
        match wanted {
            Wanted::Tags(tags) => self.lacks_tags(tags),
            Wanted::Name(name) => {
                let has = proxies.any(|proxy| proxy.name == name);
                (!has).then(|| format!("no proxy is named {name} yet"))
            }
            Wanted::Labels(labels) => {
                let has = proxies.any(|proxy| proxy.has_labels(labels));
                (!has).then(|| format!("no proxy has the labels {} yet", listed(labels.iter())))
            }
            Wanted::Section { name, labels, section } => {
                let named =
                    proxies.filter(|proxy| name.as_ref().is_none_or(|name| name == proxy.name));
                let mut inbounds =
                    named.filter(|proxy| proxy.has_labels(labels)).flat_map(|proxy| proxy.inbounds);
                (!inbounds.any(|inbound| inbound.is_section(section))).then(|| {
                    format!("sectionName {section} selects no inbound yet; a port number only selects an unnamed one")
                })
            }
            Wanted::Identity { id, is_prefix } => {
                let why = self.lacks_identity(id, *is_prefix)?;
                Some(format!("{id} stands for nobody: {why}"))
            }
        }
    }

    fn lacks_tags(&self, wanted: &Tags) -> Option<String> {
        let service = wanted.get(SERVICE_TAG).filter(|service| *service != "*");
        match service {
            Some(service) if service == METRICS_SERVICE => return None,
            Some(service) if !self.services.contains(service) => {
                return Some(format!("no proxy offers {service}{}", self.similar(service)));
            }
            _ => {}
        }
        let has = |tags: &Tags| {
            wanted
                .iter()
                .all(|(key, value)| tags.get(key).is_some_and(|has| value == "*" || has == value))
        };
        if self.tagged.iter().any(has) {
            return None;
        }
        let others = wanted.iter().filter(|(key, _)| *key != SERVICE_TAG);
        let of = service.map_or_else(String::new, |service| format!(" of {service}"));
        Some(format!("no proxy{of} has {} yet", listed(others)))
    }

    fn lacks_identity(&self, id: &str, is_prefix: bool) -> Option<String> {
        let mesh = &self.mesh;
        let here = format!("here proxies are {SPIFFE}{mesh}/SERVICE, by {SERVICE_TAG}");
        let mut parts = id.strip_prefix(SPIFFE)?.split('/');
        let (domain, path): (_, Vec<&str>) = (parts.next()?, parts.collect());
        match path[..] {
            _ if domain != *mesh => Some(here),
            [] | ["dataplane"] if is_prefix => None,
            [service] if self.services.contains(service) => None,
            [service] if is_prefix => Some(format!(
                "no proxy offers {service}{}, and a prefix ends where a slash follows",
                self.similar(service)
            )),
            [service] => Some(format!("no proxy offers {service}{}", self.similar(service))),
            ["dataplane", name] => self.lacks(&Wanted::Name(name.to_owned())),
            _ => Some(here),
        }
    }

    /// A known service that somebody may have meant.
    fn similar(&self, name: &str) -> String {
        let near = self.services.iter().map(|one| (strsim::osa_distance(one, name), one)).min();
        match near {
            Some((distance, one)) if distance <= 2 && distance < name.chars().count() => {
                format!("; did you mean {one}?")
            }
            _ => " yet".to_owned(),
        }
    }
}

fn listed<'a>(tags: impl Iterator<Item = (&'a String, &'a String)>) -> String {
    tags.map(|(key, value)| format!("{key}: {value}")).collect::<Vec<_>>().join(", ")
}

/// Proxies that a policy names.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Wanted {
    Tags(Tags),
    Name(String),
    Labels(Tags),
    /// An inbound of the proxies with this name and these labels.
    Section {
        name: Option<String>,
        labels: Tags,
        section: String,
    },
    /// `is_prefix`: those below it are meant, too.
    Identity {
        id: String,
        is_prefix: bool,
    },
}

/// Whom a policy names, wherever it does.
#[derive(Default)]
struct Said(BTreeSet<Wanted>);

impl Said {
    fn read(&mut self, value: &Value) {
        match value {
            Value::Array(values) => values.iter().for_each(|value| self.read(value)),
            Value::Object(fields) => {
                self.target(fields);
                if fields.contains_key(SERVICE_TAG) {
                    self.0.insert(Wanted::Tags(texts(fields)));
                }
                if let Some(id) = fields.get("spiffeID").filter(|id| id["value"].is_string()) {
                    let is_prefix = id["type"] == "Prefix";
                    let id = id["value"].as_str().unwrap_or_default().to_owned();
                    self.0.insert(Wanted::Identity { id, is_prefix });
                }
                fields.values().for_each(|value| self.read(value));
            }
            _ => {}
        }
    }

    fn target(&mut self, fields: &Map<String, Value>) {
        let text = |name: &str| fields.get(name).and_then(Value::as_str);
        let object = |name: &str| fields.get(name).and_then(Value::as_object);
        match text("kind") {
            Some("MeshService" | "MeshServiceSubset" | "MeshSubset") => {
                let labelled = || object("labels")?.get(DISPLAY_NAME)?.as_str();
                let mut tags = object("tags").map(texts).unwrap_or_default();
                if let Some(name) = text("name").or_else(labelled) {
                    tags.insert(SERVICE_TAG.to_owned(), name.to_owned());
                }
                self.0.extend(Some(tags).filter(|tags| !tags.is_empty()).map(Wanted::Tags));
            }
            Some("Dataplane") => {
                self.0.extend(text("name").map(|name| Wanted::Name(name.to_owned())));
                self.0.extend(object("labels").map(|labels| Wanted::Labels(texts(labels))));
                self.0.extend(text("sectionName").map(|section| Wanted::Section {
                    name: text("name").map(str::to_owned),
                    labels: object("labels").map(texts).unwrap_or_default(),
                    section: section.to_owned(),
                }));
            }
            _ => {}
        }
    }
}

fn texts(fields: &Map<String, Value>) -> Tags {
    let texts = fields.iter().filter_map(|(key, value)| Some((key, value.as_str()?)));
    texts.map(|(key, value)| (key.clone(), value.to_owned())).collect()
}
