//! Capabilities: the rights that a document needs because of what its fields name (ADR 0112).
//!
//! A field declares its [`FieldType`] in its schema, with the keyword `x-names` or through its
//! `format`. [`requirements`] reads those declarations, so no kind checks its own fields.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::kind::items;
use crate::schema::{formats, log_format};
use crate::violation::Path;

/// The header with which a zone confirms, on an ADS stream, that it leaves out what the host refuses.
pub const CAPABILITIES_HEADER: &str = "higuma-capabilities";

pub(crate) const DEFAULT_METRICS_PORT: u16 = 5670;

/// Files that every policy may log to, because writing to them changes nothing on the host.
const STANDARD_STREAMS: [&str; 3] = ["/dev/stdout", "/dev/stderr", "/dev/null"];

/// The instance metadata service of AWS. Unlike its IPv4 address, this one is not link-local.
const AWS_METADATA: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);
/// The address from which applications get the IPv6 connections of a transparent proxy. They may trust both `::1` and
/// the host's own addresses, and MariaDB takes those in `::/96` for IPv4. No host has one in this discard-only block (RFC 6666).
pub const IPV6_CALLER: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 6);

/// The right to make a proxy or a control plane use something outside the mesh's own traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Capability {
    /// Connecting to servers outside the mesh.
    Addresses,
    /// Connecting to, or listening on, the proxy's own host and its link-local network.
    LocalAddresses,
    /// Writing the files of the proxy's host, and reading the proxy's environment.
    Files,
    /// Changing Envoy's configuration directly, which can run any code as the proxy's user.
    Code,
    /// Sending the content of a Secret to proxies.
    Secrets,
    /// Deciding which identities exist, and which CAs may issue them.
    Identities,
}

impl Capability {
    pub const ALL: [Self; 6] = [
        Self::Addresses,
        Self::LocalAddresses,
        Self::Files,
        Self::Code,
        Self::Secrets,
        Self::Identities,
    ];

    /// Returns the name that flags and roles files use.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Addresses => "addresses",
            Self::LocalAddresses => "local-addresses",
            Self::Files => "files",
            Self::Code => "code",
            Self::Secrets => "secrets",
            Self::Identities => "identities",
        }
    }

    /// Describes what a field that needs the capability does.
    pub const fn effect(self) -> &'static str {
        match self {
            Self::Addresses => "names a server outside the mesh",
            Self::LocalAddresses => "reaches the proxy's own host or its link-local network",
            Self::Files => "writes a file of the proxy's host or reads its environment",
            Self::Code => "can run code in the proxy",
            Self::Secrets => "reads a Secret",
            Self::Identities => "decides which identities are trusted",
        }
    }
}

impl fmt::Display for Capability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A set of capabilities. Its text form is a comma-separated list, or `none`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Capabilities(u8);

impl Capabilities {
    pub const NONE: Self = Self(0);
    pub const ALL: Self = Self::new(&Capability::ALL);

    pub const fn new(capabilities: &[Capability]) -> Self {
        let mut bits = 0;
        let mut index = 0;
        while index < capabilities.len() {
            bits |= 1 << capabilities[index] as u8;
            index += 1;
        }
        Self(bits)
    }

    pub const fn contains(self, capability: Capability) -> bool {
        self.0 & (1 << capability as u8) != 0
    }

    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub fn iter(self) -> impl Iterator<Item = Capability> {
        Capability::ALL.into_iter().filter(move |capability| self.contains(*capability))
    }
}

impl FromIterator<Capability> for Capabilities {
    fn from_iter<I: IntoIterator<Item = Capability>>(capabilities: I) -> Self {
        Self::new(&Vec::from_iter(capabilities))
    }
}

/// A name that is not that of a [`Capability`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown capability {0:?}; expected none, or some of {all}", all = Capabilities::ALL)]
pub struct UnknownCapability(String);

impl FromStr for Capabilities {
    type Err = UnknownCapability;

    fn from_str(text: &str) -> Result<Self, UnknownCapability> {
        if text == "none" {
            return Ok(Self::NONE);
        }

        let parse = |name: &str| {
            let known = Capability::ALL.into_iter().find(|capability| capability.name() == name);
            known.ok_or_else(|| UnknownCapability(name.to_owned()))
        };
        text.split(',').map(str::trim).map(parse).collect()
    }
}

impl fmt::Display for Capabilities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::NONE {
            return f.write_str("none");
        }
        let names: Vec<_> = self.iter().map(Capability::name).collect();
        f.write_str(&names.join(","))
    }
}

/// What a field names. The type of an object or a list applies whenever it is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FieldType {
    /// A host, `HOST:PORT`, a URL or a network.
    Address,
    /// An object whose `endpoint.address` defaults to the proxy's own host.
    Collector,
    /// A port of the proxy's own host.
    LocalPort,
    /// The same, but the default port for metrics needs no capability.
    MetricsPort,
    File,
    /// Text with Envoy's command operators.
    LogFormat,
    /// Envoy configuration.
    Code,
    /// The name of a Secret.
    Secret,
    /// A CA, a trust domain, or a name that a certificate will carry.
    Identity,
}

impl FieldType {
    /// The schema keyword that holds the type.
    pub const KEYWORD: &str = "x-names";

    /// Returns the type that a schema declares, or that its `format` implies.
    pub fn from_schema(schema: &Value) -> Option<Self> {
        if let Some(declared) = schema.get(Self::KEYWORD) {
            let declared = Self::deserialize(declared);
            return Some(declared.expect("invariant: a test reads the schemas of all kinds"));
        }
        match schema["format"].as_str()? {
            "host" | "host-port" | "endpoint" | "url" => Some(Self::Address),
            "file-path" => Some(Self::File),
            "log-format" => Some(Self::LogFormat),
            _ => None,
        }
    }

    /// Returns the capability that a field of this type needs with `value`, if any.
    fn capability(self, value: &Value) -> Option<Capability> {
        let has_local_address = any_text(value, &names_local_address);
        match self {
            Self::Collector if value["endpoint"]["address"].is_null() => {
                Some(Capability::LocalAddresses)
            }
            Self::Address | Self::Collector if has_local_address => {
                Some(Capability::LocalAddresses)
            }
            Self::Address | Self::Collector => Some(Capability::Addresses),
            Self::MetricsPort if *value == DEFAULT_METRICS_PORT => None,
            Self::LocalPort | Self::MetricsPort => Some(Capability::LocalAddresses),
            Self::File => any_text(value, &is_host_file).then_some(Capability::Files),
            Self::LogFormat => any_text(value, &format_accesses_host).then_some(Capability::Files),
            Self::Code => Some(Capability::Code),
            Self::Secret => Some(Capability::Secrets),
            Self::Identity => Some(Capability::Identities),
        }
    }
}

/// A field that needs a capability.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requirement {
    /// The path relative to the spec. Empty for the spec as a whole.
    pub field: String,
    pub capability: Capability,
    /// The field's value, if it is a string.
    pub text: Option<String>,
}

/// Returns the fields of a canonical `spec` that need a capability, in the order of its `schema`.
pub fn requirements(schema: &Value, spec: &Value) -> Vec<Requirement> {
    let mut found = Vec::new();
    collect(schema, spec, &Path::Root, &mut found);
    found
}

fn collect(schema: &Value, value: &Value, at: &Path<'_>, found: &mut Vec<Requirement>) {
    let field_type = FieldType::from_schema(schema);
    if let Some(capability) = field_type.and_then(|field_type| field_type.capability(value)) {
        let text = value.as_str().map(str::to_owned);
        found.push(Requirement { field: at.to_string(), capability, text });
    }

    let Value::Object(fields) = value else {
        for (index, item) in items(value).iter().enumerate() {
            collect(&schema["items"], item, &at.index(index), found);
        }
        return;
    };
    for (name, field) in fields {
        if let Some(property) = schema["properties"].get(name) {
            collect(property, field, &at.field(name), found);
        } else if schema["additionalProperties"].is_object() {
            collect(&schema["additionalProperties"], field, &at.key(name), found);
        }
    }
}

/// Returns whether `predicate` holds for any string within `value`.
fn any_text(value: &Value, predicate: &dyn Fn(&str) -> bool) -> bool {
    match value {
        Value::String(text) => predicate(text),
        Value::Array(items) => items.iter().any(|item| any_text(item, predicate)),
        Value::Object(fields) => fields.values().any(|field| any_text(field, predicate)),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}

/// Returns whether a host, a URL or a `HOST:PORT` is local, or a network includes a local address.
fn names_local_address(text: &str) -> bool {
    let Ok(network) = text.parse::<IpNet>() else { return is_local_host(host_of(text)) };

    let first_addresses: [IpAddr; 6] = [
        Ipv4Addr::new(127, 0, 0, 0).into(),
        Ipv4Addr::new(169, 254, 0, 0).into(),
        Ipv6Addr::LOCALHOST.into(),
        Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0).into(),
        AWS_METADATA.into(),
        IPV6_CALLER.into(),
    ];
    is_local_address(network.network()) || first_addresses.iter().any(|ip| network.contains(ip))
}

/// Returns the host of a URL or a `HOST:PORT`, or else all of `address`.
fn host_of(address: &str) -> &str {
    if let Some((_, host, _, _)) = formats::url(address) {
        return host;
    }
    formats::host_port(address, Some(1)).map_or(address, |(host, _)| host)
}

/// Returns whether `host` is a [local address](is_local_address), or `localhost` (RFC 6761).
pub fn is_local_host(host: &str) -> bool {
    if let Ok(ip) = host.parse() {
        return is_local_address(ip);
    }
    let top_level = host.trim_end_matches('.').rsplit('.').next().unwrap_or_default();
    top_level.eq_ignore_ascii_case("localhost")
}

/// Returns whether a connection to `ip` stays on the host, or goes to its link-local network, where
/// cloud providers serve credentials.
pub fn is_local_address(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_unspecified() || ip.is_link_local(),
        IpAddr::V6(ip) => {
            ip.is_loopback()
                || ip.is_unspecified()
                || ip.is_unicast_link_local()
                || ip == AWS_METADATA
                || ip == IPV6_CALLER
        }
    }
}

/// Returns whether logging to `path` needs [`Capability::Files`].
pub fn is_host_file(path: &str) -> bool {
    !STANDARD_STREAMS.contains(&path)
}

/// Returns whether a log format needs [`Capability::Files`]: it reads the proxy's environment, or can
/// forge further lines of the agent's output.
pub fn format_accesses_host(format: &str) -> bool {
    let line = format.strip_suffix('\n').unwrap_or(format);
    log_format::reads_environment(line) || line.contains(|c: char| c.is_control() && c != '\t')
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn recognizes_local_addresses_in_every_notation() {
        let local = [
            "127.0.0.1",
            "127.9.9.9:80",
            "0.0.0.0",
            "::",
            "::1",
            "[::1]:80",
            "[::ffff:127.0.0.1]:80",
            "169.254.169.254",
            "169.254.0.0/16",
            "169.252.0.0/14",
            "169.254.169.0/24",
            "fe80::1",
            "fd00:ec2::254",
            "100::6",
            "LocalHost",
            "a.localhost:80",
            "http://localhost:9411/spans",
            "https://[::1]/",
        ];
        for address in local {
            let capability = FieldType::Address.capability(&json!(address));
            assert_eq!(capability, Some(Capability::LocalAddresses), "{address}");
        }

        for address in ["10.0.0.1", "localhost.example.com:80", "*.example.com", "2001:db8::1"] {
            let capability = FieldType::Address.capability(&json!(address));
            assert_eq!(capability, Some(Capability::Addresses), "{address}");
        }
    }

    #[test]
    fn one_line_on_standard_output_needs_no_capability() {
        assert_eq!(FieldType::File.capability(&json!("/dev/stdout")), None);
        assert_eq!(FieldType::LogFormat.capability(&json!("%PATH%\t%DURATION%\n")), None);

        let files = Some(Capability::Files);
        assert_eq!(FieldType::File.capability(&json!("/dev/stdout/../sda")), files);
        assert_eq!(FieldType::LogFormat.capability(&json!("%ENVIRONMENT(TOKEN)%")), files);
        assert_eq!(FieldType::LogFormat.capability(&json!("first\nsecond")), files);
    }

    #[test]
    fn parses_and_formats_sets() {
        for text in ["none", "files", "addresses,local-addresses,code"] {
            assert_eq!(text.parse::<Capabilities>().unwrap().to_string(), text);
        }
        let error = "files,root".parse::<Capabilities>().unwrap_err().to_string();
        assert!(error.contains("\"root\"") && error.contains("identities"), "{error}");
    }
}
