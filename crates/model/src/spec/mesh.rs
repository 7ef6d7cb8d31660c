//! Mesh: `kuma.mesh.v1alpha1.Mesh`.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use higuma_policy::kinds::{Logging, MeshTracing};
use higuma_policy::services::Source;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::lenient::quoted;
use super::{Dataplane, Metrics, Tags};
use crate::violation::path;
use crate::{Kind, KindSpec};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Mesh {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtls: Option<Mtls>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logging: Option<Logging>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tracing: Option<MeshTracing>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<Metrics>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub networking: Option<MeshNetworking>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub routing: Option<Routing>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub constraints: Option<Constraints>,
    /// Default policies that Kuma should not create. See [`Mesh::skips_default_retries`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub skip_creating_initial_policies: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mesh_services: Option<MeshServices>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeshServices {
    pub mode: MeshServicesMode,
}

/// Whether MeshServices are generated, and which proxies get them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MeshServicesMode {
    #[default]
    Disabled,
    Everywhere,
    /// Only proxies that list a MeshService get it.
    ReachableBackends,
    /// Proxies that list MeshServices get no other services, unless they list those too.
    Exclusive,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeshNetworking {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outbound: Option<MeshOutbound>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeshOutbound {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub passthrough: Option<bool>,
}

impl KindSpec for Mesh {
    const KIND: Kind = Kind::Mesh;
}

impl Mesh {
    pub fn services_mode(&self) -> MeshServicesMode {
        self.mesh_services.as_ref().map(|services| services.mode).unwrap_or_default()
    }

    /// Returns the enabled CA backend, if mTLS is on.
    pub fn enabled_backend(&self) -> Option<&CaBackend> {
        let mtls = self.mtls.as_ref()?;
        mtls.backends.iter().find(|backend| backend.name == mtls.enabled_backend)
    }

    /// Returns whether transparent proxies may connect to addresses outside the mesh.
    pub fn allows_passthrough(&self) -> bool {
        let outbound = self.networking.as_ref().and_then(|networking| networking.outbound.as_ref());
        outbound.and_then(|outbound| outbound.passthrough).unwrap_or(true)
    }

    /// Returns whether traffic to other zones and to external services leaves through a zone egress.
    pub fn uses_egress(&self) -> bool {
        self.routing.as_ref().is_some_and(|routing| routing.zone_egress)
    }

    /// Returns the paths of the fields that are set, and that have no effect without mTLS.
    pub fn fields_requiring_mtls(&self) -> Vec<&'static str> {
        let mut fields = Vec::new();
        let Some(routing) = &self.routing else { return fields };

        if routing.zone_egress {
            fields.push("routing.zoneEgress");
        }
        if routing.default_forbid_mesh_external_service_access {
            fields.push("routing.defaultForbidMeshExternalServiceAccess");
        }
        fields
    }

    /// Returns whether the mesh opts out of Kuma's default MeshRetry.
    pub fn skips_default_retries(&self) -> bool {
        self.skip_creating_initial_policies.iter().any(|kind| kind == "*" || kind == "MeshRetry")
    }

    pub fn prefers_local_zone(&self) -> bool {
        self.routing.as_ref().is_some_and(|routing| routing.locality_aware_load_balancing)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Mtls {
    /// Empty if mTLS is disabled.
    pub enabled_backend: String,
    pub backends: Vec<CaBackend>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CaBackend {
    pub name: String,
    #[serde(rename = "type")]
    pub ca_type: CaType,
    pub mode: MtlsMode,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dp_cert: Option<DpCert>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conf: Option<CaConf>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CaConf {
    /// The parameters of a builtin CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_cert: Option<CaCert>,
    /// The certificate of a provided CA. `key` is its private key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cert: Option<DataSource>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<DataSource>,
    /// Unknown fields, which validation rejects.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, Value>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CaCert {
    /// The RSA key size, or 0 for ECDSA.
    #[serde(rename = "RSAbits", skip_serializing_if = "is_zero", deserialize_with = "quoted")]
    pub rsa_bits: u32,
    /// The CA's lifetime as a number and a unit, such as `10y`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub expiration: String,
    #[serde(flatten)]
    pub unknown: BTreeMap<String, Value>,
}

/// A reference to data stored outside the Mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DataSource {
    /// The name of a Secret in the same mesh.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub secret: String,
    /// Kuma's other source types, which are not supported.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, Value>,
}

/// The parameters for generating a builtin CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CaParams {
    /// `None` selects ECDSA P-256.
    pub rsa_bits: Option<u32>,
    pub lifetime: Duration,
}

impl Default for CaParams {
    fn default() -> Self {
        Self { rsa_bits: None, lifetime: MAX_CERT_LIFETIME }
    }
}

impl fmt::Display for CaParams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.rsa_bits {
            None => write!(f, "ECDSA P-256")?,
            Some(bits) => write!(f, "RSA {bits}")?,
        }
        write!(f, ", {}d", self.lifetime.as_secs() / (24 * 3600))
    }
}

/// Minimum lifetime of a workload certificate. Renewal is due when a fifth of the lifetime remains
/// and is checked every 30 seconds.
pub const MIN_CERT_LIFETIME: Duration = Duration::from_mins(10);

/// Maximum lifetime of a workload certificate: ten years, the default CA lifetime.
pub const MAX_CERT_LIFETIME: Duration = Duration::from_hours(10 * 365 * 24);

/// Kuma's default.
const DEFAULT_CERT_LIFETIME: Duration = Duration::from_hours(24);

impl CaBackend {
    /// Returns the lifetime of workload certificates, or `None` if it is malformed.
    pub fn certificate_lifetime(&self) -> Option<Duration> {
        let rotation = self.dp_cert.as_ref().and_then(|cert| cert.rotation.as_ref());
        let text = rotation.map_or("", |rotation| rotation.expiration.as_str());
        parse_lifetime(text, DEFAULT_CERT_LIFETIME)
    }

    /// Returns the names of a provided CA's certificate and key Secrets.
    pub fn provided_secrets(&self) -> Option<(&str, &str)> {
        let conf = self.conf.as_ref().filter(|_| self.ca_type == CaType::Provided)?;
        Some((&conf.cert.as_ref()?.secret, &conf.key.as_ref()?.secret))
    }

    /// Like [`provided_secrets`](Self::provided_secrets), as sources.
    pub fn provided(&self) -> Option<[Source; 2]> {
        let names: [&str; 2] = self.provided_secrets()?.into();
        Some(names.map(|name| Source::Secret(name.to_owned())))
    }

    /// Returns the parameters of a builtin CA, or `None` if its expiration is malformed.
    pub fn ca_params(&self) -> Option<CaParams> {
        let Some(cert) = self.conf.as_ref().and_then(|conf| conf.ca_cert.as_ref()) else {
            return Some(CaParams::default());
        };
        let lifetime = parse_lifetime(&cert.expiration, CaParams::default().lifetime)?;
        Some(CaParams { rsa_bits: Some(cert.rsa_bits).filter(|bits| *bits != 0), lifetime })
    }
}

/// Parses a number followed by a unit. Returns `default` for an empty string or `0`.
fn parse_lifetime(text: &str, default: Duration) -> Option<Duration> {
    if text.is_empty() || text == "0" {
        return Some(default);
    }
    crate::duration::parse_expiration(text)
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CaType {
    #[default]
    Builtin,
    /// A CA supplied by the operator.
    Provided,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum MtlsMode {
    #[default]
    Strict,
    /// Inbounds also accept plaintext.
    Permissive,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DpCert {
    pub rotation: Option<Rotation>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Rotation {
    /// The lifetime of workload certificates as a number and a unit, such as `24h`.
    pub expiration: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Routing {
    pub locality_aware_load_balancing: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub zone_egress: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub default_forbid_mesh_external_service_access: bool,
}

/// Constraints on the proxies that may join the mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Constraints {
    pub dataplane_proxy: ProxyConstraints,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyConstraints {
    /// A proxy must match at least one of these, unless the list is empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub requirements: Vec<TagRule>,
    /// A proxy must not match any of these.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub restrictions: Vec<TagRule>,
}

/// A set of tags that must all match. `*` matches any value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TagRule {
    pub tags: Tags,
}

impl Constraints {
    /// Returns the field path and reason if the proxy violates the constraints.
    pub fn violation(&self, dataplane: &Dataplane) -> Option<(String, String)> {
        let networking = &dataplane.networking;
        let inbound = networking.inbound.iter().enumerate();
        let inbound = inbound.map(|(index, inbound)| {
            (path::field(&path::index("networking.inbound", index), "tags"), &inbound.tags)
        });
        let gateway = networking.gateway.iter();
        let gateway = gateway.map(|gateway| ("networking.gateway.tags".to_owned(), &gateway.tags));
        let mut tag_sets: Vec<_> = inbound.chain(gateway).collect();
        let empty = Tags::new();
        if tag_sets.is_empty() {
            tag_sets.push(("networking".to_owned(), &empty));
        }
        tag_sets
            .into_iter()
            .find_map(|(field, tags)| Some((field, self.dataplane_proxy.violation(tags)?)))
    }
}

impl ProxyConstraints {
    /// Returns the reason if `tags` violate the constraints.
    pub fn violation(&self, tags: &Tags) -> Option<String> {
        let matches = |rule: &&TagRule| {
            let has_tag = |(key, required): (&String, &String)| {
                tags.get(key).is_some_and(|value| required == "*" || required == value)
            };
            rule.tags.iter().all(has_tag)
        };
        let format_rule = |rule: &TagRule| {
            let tags: Vec<_> =
                rule.tags.iter().map(|(key, value)| format!("{key}={value}")).collect();
            tags.join(",")
        };
        if let Some(rule) = self.restrictions.iter().find(matches) {
            return Some(format!("the mesh does not allow proxies with {}", format_rule(rule)));
        }
        if self.requirements.is_empty() || self.requirements.iter().any(|rule| matches(&rule)) {
            return None;
        }
        let required: Vec<_> = self.requirements.iter().map(format_rule).collect();
        Some(format!("the mesh only allows proxies with {}", required.join(" or ")))
    }
}
