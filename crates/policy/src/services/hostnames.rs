//! HostnameGenerator and VirtualOutbound.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use super::reference::{ServiceKind, ServiceMeta};
use super::spec::LabelSelector;
use super::template::{self, Variable, render};
use crate::SERVICE_TAG;
use crate::kind::{Conf, Usage};
use crate::schema::{Unsupported, formats};
use crate::selector::TagSelector;
use crate::tags::{Tags, subset_tags};
use crate::violation::{Field, excerpt};

fn is_hostname(name: &str) -> bool {
    formats::is_hostname(name) && !name.contains(char::is_uppercase)
}

fn checked(hostname: String) -> Result<String, String> {
    match is_hostname(&hostname) {
        true => Ok(hostname),
        false => Err(format!("yields {:?}, which is not a lowercase DNS name", excerpt(&hostname))),
    }
}

/// A template for the host names of MeshServices, MeshMultiZoneServices or MeshExternalServices, in all meshes.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct HostnameGenerator {
    /// The services that get a name. Set exactly one field.
    selector: GeneratorSelector,
    /// The host name. It can use `{{ .Name }}`, `{{ .DisplayName }}`, `{{ .Namespace }}`,
    /// `{{ .Mesh }}`, `{{ .Zone }}` and `{{ label "key" }}`.
    #[schemars(length(min = 1, max = 1024))]
    template: String,
    /// Higuma has no plugins.
    #[serde(rename = "extension")]
    _extension: Option<Unsupported>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
struct GeneratorSelector {
    /// Selects MeshServices. The label `kuma.io/origin` is `zone` in a service's own zone, and
    /// `global` elsewhere.
    #[serde(rename = "meshService")]
    services: Option<LabelSelector>,
    /// Selects MeshMultiZoneServices.
    #[serde(rename = "meshMultiZoneService")]
    multi_zone: Option<LabelSelector>,
    /// Selects MeshExternalServices.
    #[serde(rename = "meshExternalService")]
    external: Option<LabelSelector>,
}

impl HostnameGenerator {
    /// Returns the built-in generators by name. They yield the same host names as Kuma's defaults.
    pub fn defaults() -> impl Iterator<Item = (&'static str, Self)> {
        const ZONAL: &str = "{{ .Namespace }}.svc.{{ .Zone }}.mesh.local";
        const POD: &str = r#"{{ label "statefulset.kubernetes.io/pod-name" }}"#;
        let services = |origin: &str, env: &str, headless: Option<&str>| {
            let mut labels = json!({"kuma.io/origin": origin, "kuma.io/env": env});
            headless.inspect(|value| labels["k8s.kuma.io/is-headless-service"] = (*value).into());
            json!({"meshService": {"matchLabels": labels}})
        };
        let all = [
            (
                "local-universal-mesh-service",
                services("zone", "universal", None),
                "{{ .DisplayName }}.svc.mesh.local".to_owned(),
            ),
            (
                "synced-universal-mesh-service",
                services("global", "universal", None),
                "{{ .DisplayName }}.svc.{{ .Zone }}.mesh.local".to_owned(),
            ),
            (
                "synced-kube-mesh-service",
                services("global", "kubernetes", Some("false")),
                format!("{{{{ .DisplayName }}}}.{ZONAL}"),
            ),
            (
                "synced-headless-kube-mesh-service",
                services("global", "kubernetes", Some("true")),
                format!(r#"{POD}.{{{{ label "k8s.kuma.io/service-name" }}}}.{ZONAL}"#),
            ),
            (
                "synced-mesh-multi-zone-service",
                json!({"meshMultiZoneService": {}}),
                "{{ .DisplayName }}.mzsvc.mesh.local".to_owned(),
            ),
            (
                "synced-mesh-external-service",
                json!({"meshExternalService": {}}),
                "{{ .DisplayName }}.extsvc.mesh.local".to_owned(),
            ),
        ];
        all.into_iter().map(|(name, selector, template)| {
            let selector = GeneratorSelector::deserialize(selector);
            let selector = selector.expect("invariant: the defaults are valid");
            (name, Self { selector, template, _extension: None })
        })
    }

    /// Returns a service's host name in `zone`, or why the template yields none. Returns `None` if
    /// the generator does not select the service.
    pub fn hostname(
        &self,
        service: &ServiceMeta,
        mesh: &str,
        zone: &str,
    ) -> Option<Result<String, String>> {
        let selector = match service.kind {
            ServiceKind::MeshService => &self.selector.services,
            ServiceKind::MeshMultiZoneService => &self.selector.multi_zone,
            ServiceKind::MeshExternalService => &self.selector.external,
        };
        selector.as_ref().filter(|selector| service.has_labels(&selector.match_labels))?;
        let hostname = render(&self.template, |variable| match variable {
            Variable::Field("Name") => Some(&service.stored_name),
            Variable::Field("DisplayName") => Some(service.display_name()),
            Variable::Field("Namespace") => Some(service.namespace().unwrap_or_default()),
            Variable::Field("Mesh") => Some(mesh),
            Variable::Field("Zone") => Some(service.zone.as_deref().unwrap_or(zone)),
            Variable::Field(_) => None,
            Variable::Label(key) => service.labels.get(key).map(String::as_str),
        });
        Some(hostname.and_then(checked))
    }
}

impl Conf for HostnameGenerator {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        let GeneratorSelector { services, multi_zone, external } = &self.selector;
        let reason =
            "must have exactly one of meshService, meshMultiZoneService and meshExternalService";
        let count = [services, multi_zone, external].into_iter().flatten().count();
        at.ensure(count == 1, "selector", reason);
        let sample = render(&self.template, |variable| match variable {
            Variable::Field("Name" | "DisplayName" | "Namespace" | "Mesh" | "Zone")
            | Variable::Label(_) => Some("example"),
            Variable::Field(_) => None,
        });
        if let Err(reason) = sample.and_then(checked) {
            at.field("template").reject(reason);
        }
    }
}

/// Host names and ports for services or subsets of their instances, derived from inbound tags.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct VirtualOutbound {
    /// The inbounds, in any zone, that get a name. Any entry may match.
    #[schemars(length(min = 1, max = 256))]
    selectors: Vec<TagSelector>,
    /// The name and port.
    conf: VirtualOutboundConf,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
struct VirtualOutboundConf {
    /// A template for the host name, such as `{{.service}}.{{.version}}.mesh`.
    #[schemars(length(min = 1, max = 1024))]
    host: String,
    /// A template for the port, such as `8080` or `{{.port}}`.
    #[schemars(length(min = 1, max = 1024))]
    port: String,
    /// The tags that the templates can use. A name leads to the instances with the same values of
    /// all of them. One must be `kuma.io/service`.
    #[schemars(length(min = 1, max = 16))]
    parameters: Vec<Parameter>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Parameter {
    /// The name in the templates: letters, digits and underscores.
    #[schemars(length(min = 1, max = 255))]
    name: String,
    /// The tag. Defaults to name.
    #[serde(default)]
    #[schemars(length(max = 255), extend("format" = "name"))]
    tag_key: String,
}

impl Parameter {
    fn tag(&self) -> &str {
        if self.tag_key.is_empty() { &self.name } else { &self.tag_key }
    }
}

impl VirtualOutbound {
    /// Returns its cost: 1 for each selector, and 16 for one that names no service, which can add a host
    /// name to each.
    pub fn weight(&self) -> u64 {
        let services = self.selectors.iter().map(|selector| selector.tags.get(SERVICE_TAG));
        services.map(|service| if service.is_none_or(|name| name == "*") { 16 } else { 1 }).sum()
    }

    /// Returns whether it selects an instance of `service` that has suitable tags.
    pub fn may_select(&self, service: &str) -> bool {
        higuma_meter::charge(self.selectors.len());
        let mut names = self.selectors.iter().map(|selector| selector.tags.get(SERVICE_TAG));
        names.any(|name| name.is_none_or(|name| name == service || name == "*"))
    }

    /// Returns whether a selector has the name of `service`, as opposed to a wildcard.
    pub fn names_service(&self, service: &str) -> bool {
        let mut names = self.selectors.iter().filter_map(|selector| selector.tags.get(SERVICE_TAG));
        names.any(|name| name == service)
    }

    /// Returns the host name, port and subset for an inbound with `tags`. Returns `None` if it is not
    /// selected, lacks a parameter, or has values that yield no valid name and port.
    pub fn apply(&self, tags: &Tags) -> Option<(String, u16, Tags)> {
        self.selectors.iter().find(|selector| selector.matches(tags))?;
        let parameters = self.conf.parameters.iter();
        higuma_meter::charge(parameters.len() * higuma_meter::STEPS_PER_VALUE);
        let subset = parameters.map(|p| Some((p.tag().to_owned(), tags.get(p.tag())?.clone())));
        let subset: Tags = subset.collect::<Option<_>>()?;
        let value_of = |parameter: &Parameter| subset.get(parameter.tag()).map(String::as_str);
        let host = self.render(&self.conf.host, value_of).ok()?.to_ascii_lowercase();
        let port =
            self.render(&self.conf.port, value_of).ok().and_then(|text| parse_port(&text))?;
        is_hostname(&host).then(|| (host, port, subset_tags(&subset)))
    }

    /// Returns whether an instance of `service` could get the host name, with suitable tags.
    pub fn may_generate(&self, service: &str, name: &str) -> bool {
        if !self.may_select(service) {
            return false;
        }

        let value_of = |p: &Parameter| Some(if p.tag() == SERVICE_TAG { service } else { "*" });
        let pattern = self.render(&self.conf.host, value_of).unwrap_or_default().to_lowercase();
        match (pattern.split_once('*'), pattern.rsplit_once('*')) {
            (Some((start, _)), Some((_, end))) => name.starts_with(start) && name.ends_with(end),
            _ => name == pattern,
        }
    }

    fn render<'a>(
        &self,
        template: &str,
        value_of: impl Fn(&Parameter) -> Option<&'a str>,
    ) -> Result<String, String> {
        render(template, |variable| match variable {
            Variable::Field(name) => {
                value_of(self.conf.parameters.iter().find(|p| p.name == name)?)
            }
            Variable::Label(_) => None,
        })
    }
}

fn parse_port(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port != 0)
}

impl Conf for VirtualOutbound {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        for (at, selector) in at.each("selectors", &self.selectors) {
            at.ensure(!selector.tags.is_empty(), "match", "must have at least one tag");
        }
        let (at, conf, mut names) = (at.field("conf"), &self.conf, BTreeSet::new());
        for (at, Parameter { name, .. }) in at.each("parameters", &conf.parameters) {
            let reason = "may contain only letters, digits and underscores";
            at.ensure(template::is_identifier(name), "name", reason);
            at.ensure(names.insert(name), "name", "is already used by another parameter");
        }
        let has_service = conf.parameters.iter().any(|parameter| parameter.tag() == SERVICE_TAG);
        at.ensure(has_service, "parameters", "must include the tagKey kuma.io/service");
        let host = self.render(&conf.host, |_| Some("example"));
        if let Err(reason) = host.and_then(|host| checked(host.to_ascii_lowercase())) {
            at.field("host").reject(reason);
        }
        match self.render(&conf.port, |_| Some("1")) {
            Ok(port) => at.ensure(parse_port(&port).is_some(), "port", "must yield 1 to 65535"),
            Err(reason) => at.field("port").reject(reason),
        }
    }
}
