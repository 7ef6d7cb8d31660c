//! Mesh: `kuma.mesh.v1alpha1.Mesh`.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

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
    pub metrics: Option<Metrics>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub routing: Option<Routing>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub constraints: Option<Constraints>,
    /// Policies that Kuma is asked not to create with the mesh; Higuma creates none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub skip_creating_initial_policies: Vec<String>,
}

impl KindSpec for Mesh {
    const KIND: Kind = Kind::Mesh;
}

impl Mesh {
    /// The CA backend that is in force, if mTLS is on.
    pub fn enabled_backend(&self) -> Option<&CaBackend> {
        let mtls = self.mtls.as_ref()?;
        mtls.backends.iter().find(|backend| backend.name == mtls.enabled_backend)
    }

    pub fn prefers_local_zone(&self) -> bool {
        self.routing.as_ref().is_some_and(|routing| routing.locality_aware_load_balancing)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Mtls {
    /// Empty: mTLS is off.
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
    /// Of a builtin CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_cert: Option<CaCert>,
    /// Of a provided one: its certificate, and the key that belongs to it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cert: Option<DataSource>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<DataSource>,
    /// What no CA has.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, Value>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CaCert {
    /// 0: a key that is not RSA.
    #[serde(rename = "RSAbits", skip_serializing_if = "is_zero", deserialize_with = "quoted")]
    pub rsa_bits: u32,
    /// How long it lives, one number and unit: `10y`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub expiration: String,
    #[serde(flatten)]
    pub unknown: BTreeMap<String, Value>,
}

/// Where bytes are that don't stand in the Mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DataSource {
    /// The name of a Secret of the mesh.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub secret: String,
    /// Kuma's other places.
    #[serde(flatten)]
    pub unknown: BTreeMap<String, Value>,
}

/// What a builtin CA is made of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CaTerms {
    /// None: ECDSA P-256.
    pub rsa_bits: Option<u32>,
    pub life: Duration,
}

impl Default for CaTerms {
    fn default() -> Self {
        Self { rsa_bits: None, life: LONGEST_CERTIFICATE }
    }
}

impl fmt::Display for CaTerms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.rsa_bits {
            None => write!(f, "ECDSA P-256")?,
            Some(bits) => write!(f, "RSA {bits}")?,
        }
        write!(f, ", {}d", self.life.as_secs() / (24 * 3600))
    }
}

/// Of a workload's certificate: it is renewed when a fifth of its life is left, which is looked at twice a minute.
pub const SHORTEST_CERTIFICATE: Duration = Duration::from_mins(10);

/// Ten years, the life of the CA that signs it.
pub const LONGEST_CERTIFICATE: Duration = Duration::from_hours(10 * 365 * 24);

/// Kuma's.
const DEFAULT_CERTIFICATE: Duration = Duration::from_hours(24);

impl CaBackend {
    /// How long a workload's certificate lives; none where the text is not of Kuma's form.
    pub fn certificate_lifetime(&self) -> Option<Duration> {
        let rotation = self.dp_cert.as_ref().and_then(|cert| cert.rotation.as_ref());
        let text = rotation.map_or("", |rotation| rotation.expiration.as_str());
        lifetime(text, DEFAULT_CERTIFICATE)
    }

    /// The Secrets that hold a provided CA: its certificate and its key.
    pub fn provided(&self) -> Option<(&str, &str)> {
        let conf = self.conf.as_ref().filter(|_| self.ca_type == CaType::Provided)?;
        Some((&conf.cert.as_ref()?.secret, &conf.key.as_ref()?.secret))
    }

    /// What `conf` asks of a builtin CA; none where its life is not of Kuma's form.
    pub fn ca_terms(&self) -> Option<CaTerms> {
        let Some(cert) = self.conf.as_ref().and_then(|conf| conf.ca_cert.as_ref()) else {
            return Some(CaTerms::default());
        };
        let life = lifetime(&cert.expiration, CaTerms::default().life)?;
        Some(CaTerms { rsa_bits: Some(cert.rsa_bits).filter(|bits| *bits != 0), life })
    }
}

/// One number and unit, or the default where nothing is said.
fn lifetime(text: &str, default: Duration) -> Option<Duration> {
    if text.is_empty() || text == "0" {
        return Some(default);
    }
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let unit_ms: u64 = match unit {
        "y" => 365 * 24 * 3_600_000,
        "w" => 7 * 24 * 3_600_000,
        "d" => 24 * 3_600_000,
        "h" => 3_600_000,
        "m" => 60_000,
        "s" => 1000,
        "ms" => 1,
        _ => return None,
    };
    let number: u64 = number.parse().ok()?;
    Some(Duration::from_millis(number.saturating_mul(unit_ms)))
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CaType {
    #[default]
    Builtin,
    /// The operator's own.
    Provided,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum MtlsMode {
    #[default]
    Strict,
    /// Inbounds take what comes without a certificate, too.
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
    /// How long a workload's certificate lives, one number and unit: `24h`.
    pub expiration: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Routing {
    pub locality_aware_load_balancing: bool,
}

/// Which proxies may join the mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Constraints {
    pub dataplane_proxy: ProxyConstraints,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyConstraints {
    /// One of them at least has to match; without any, all may join.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub requirements: Vec<TagRule>,
    /// None of them may match.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub restrictions: Vec<TagRule>,
}

/// Tags that all have to be there; `*` stands for any value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TagRule {
    pub tags: Tags,
}

impl Constraints {
    /// Why a proxy may not join, if it may not, with the field that says so.
    pub fn refuse(&self, dataplane: &Dataplane) -> Option<(String, String)> {
        let networking = &dataplane.networking;
        let inbound = networking.inbound.iter().enumerate();
        let inbound = inbound.map(|(at, inbound)| {
            (path::field(&path::index("networking.inbound", at), "tags"), &inbound.tags)
        });
        let gateway = networking.gateway.iter();
        let gateway = gateway.map(|gateway| ("networking.gateway.tags".to_owned(), &gateway.tags));
        let mut all: Vec<_> = inbound.chain(gateway).collect();
        let none = Tags::new();
        if all.is_empty() {
            all.push(("networking".to_owned(), &none));
        }
        all.into_iter().find_map(|(field, tags)| Some((field, self.dataplane_proxy.refuse(tags)?)))
    }
}

impl ProxyConstraints {
    /// Why a proxy with these tags may not join, if it may not.
    pub fn refuse(&self, tags: &Tags) -> Option<String> {
        let matches = |rule: &&TagRule| {
            let has = |(key, wanted): (&String, &String)| {
                tags.get(key).is_some_and(|value| wanted == "*" || wanted == value)
            };
            rule.tags.iter().all(has)
        };
        let shown = |rule: &TagRule| {
            let tags: Vec<_> =
                rule.tags.iter().map(|(key, value)| format!("{key}={value}")).collect();
            tags.join(",")
        };
        if let Some(rule) = self.restrictions.iter().find(matches) {
            return Some(format!("its mesh takes no proxy with {}", shown(rule)));
        }
        if self.requirements.is_empty() || self.requirements.iter().any(|rule| matches(&rule)) {
            return None;
        }
        let wanted: Vec<_> = self.requirements.iter().map(shown).collect();
        Some(format!("its mesh takes only proxies with {}", wanted.join(" or ")))
    }
}
