//! MeshExternalService and ExternalService: servers outside the mesh.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::Deserialize;

use super::source::{DataSource, Source};
use super::spec::{AppProtocol, Port};
use crate::SERVICE_TAG;
use crate::destination::Protocol;
use crate::kind::{Conf, Usage};
use crate::kinds::tls::Versions;
use crate::plan::TlsParams;
use crate::schema::{Unsupported, formats};
use crate::tags::Tags;
use crate::violation::Field;

const PROTOCOL_TAG: &str = "kuma.io/protocol";

/// What both kinds say about their servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalServers {
    pub protocol: Protocol,
    pub endpoints: Vec<ExternalEndpoint>,
    pub tls: Option<Origination<Source>>,
}

/// A server outside the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Deserialize, JsonSchema)]
pub struct ExternalEndpoint {
    /// A DNS name or an IP address. The proxy that connects to it resolves the name.
    #[schemars(extend("format" = "host", "examples" = ["api.example.com"]))]
    pub address: String,
    /// The server's port.
    #[schemars(range(min = 1))]
    pub port: u16,
    /// Endpoints with a higher number are used only if too few others are healthy.
    #[serde(default)]
    pub priority: u32,
}

impl ExternalEndpoint {
    /// The number of distinct priorities that Envoy accepts in one cluster.
    pub const MAX_PRIORITIES: u32 = 129;
}

/// TLS to a server outside the mesh, with PEM data of type `T`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Origination<T> {
    pub params: TlsParams,
    pub allows_renegotiation: bool,
    /// The SNI. Defaults to the endpoint's DNS name.
    pub server_name: Option<String>,
    pub verifies_chain: bool,
    /// The names of which the certificate must have one, each with whether it is a prefix. If empty, they
    /// are the endpoint's address and `server_name`. `None` accepts any name.
    pub names: Option<Vec<(String, bool)>>,
    /// `None` for the CAs of the proxy's host.
    pub ca: Option<T>,
    /// The client's certificate chain and private key.
    pub client: Option<[T; 2]>,
}

impl<T> Default for Origination<T> {
    fn default() -> Self {
        let (params, allows_renegotiation, server_name, ca, client) = Default::default();
        let (verifies_chain, names) = (true, Some(Vec::new()));
        Self { params, allows_renegotiation, server_name, verifies_chain, names, ca, client }
    }
}

impl Origination<Source> {
    /// Replaces each source with its data.
    ///
    /// # Errors
    /// Returns the first error of `load`.
    pub fn load<T, E>(&self, load: impl Fn(&Source) -> Result<T, E>) -> Result<Origination<T>, E> {
        let Self { params, allows_renegotiation, server_name, verifies_chain, names, ca, client } =
            self.clone();
        let ca = ca.as_ref().map(&load).transpose()?;
        let client = client.map(|[chain, key]| Ok([load(&chain)?, load(&key)?])).transpose()?;
        Ok(Origination {
            params,
            allows_renegotiation,
            server_name,
            verifies_chain,
            names,
            ca,
            client,
        })
    }
}

impl ExternalServers {
    /// Returns the names of the Secrets that a connection needs.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let sources =
            self.tls.iter().flat_map(|tls| tls.ca.iter().chain(tls.client.iter().flatten()));
        sources.filter_map(Source::secret)
    }
}

/// A service outside the mesh, which applications call by a generated host name.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct MeshExternalService {
    /// What applications connect to.
    #[serde(rename = "match")]
    matches: Match,
    /// The servers.
    #[schemars(length(min = 1, max = 256))]
    endpoints: Vec<ExternalEndpoint>,
    /// TLS from the proxy to the servers. Applications then use plaintext.
    #[serde(default)]
    tls: Tls,
    /// Higuma has no plugins.
    #[serde(rename = "extension")]
    _extension: Option<Unsupported>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Match {
    /// The source of the host name. By default, it is `NAME.extsvc.mesh.local`.
    #[serde(default, rename = "type")]
    _source: MatchType,
    /// The port that applications connect to.
    #[schemars(range(min = 1))]
    port: u16,
    /// The protocol of applications and servers.
    #[serde(default)]
    protocol: ExternalProtocol,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
enum MatchType {
    #[default]
    HostnameGenerator,
}

#[derive(Debug, Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum ExternalProtocol {
    #[default]
    Tcp,
    Http,
    Http2,
    Grpc,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
struct Tls {
    /// Whether to use TLS.
    enabled: bool,
    /// The versions to offer. Defaults to TLS12 and TLS13.
    version: Versions,
    /// Whether the server may renegotiate a TLS 1.2 session.
    allow_renegotiation: bool,
    /// How the server is verified, and how the proxy authenticates to it.
    verification: Verification,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
struct Verification {
    /// SkipSAN accepts any name. SkipCA and SkipAll accept any certificate.
    mode: Mode,
    /// The SNI, which the certificate may have instead of the endpoint's address.
    #[schemars(extend("format" = "hostname", "examples" = ["api.example.com"]))]
    server_name: Option<String>,
    /// The DNS names, IP addresses or URIs of which the certificate must have one. Defaults to the
    /// endpoint's address and serverName.
    #[schemars(length(max = 64))]
    subject_alt_names: Vec<NameMatch>,
    #[serde(flatten)]
    certificates: Certificates,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Certificates {
    /// The CAs to trust, in PEM. Defaults to those of the proxy's host.
    ca_cert: Option<DataSource>,
    /// The certificate chain to present, in PEM.
    client_cert: Option<DataSource>,
    /// Its private key, in PEM.
    client_key: Option<DataSource>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize, JsonSchema)]
enum Mode {
    #[default]
    Secured,
    #[serde(rename = "SkipSAN")]
    SkipSan,
    #[serde(rename = "SkipCA")]
    SkipCa,
    SkipAll,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct NameMatch {
    /// How to compare the name.
    #[serde(default, rename = "type")]
    comparison: Comparison,
    /// The name or its prefix.
    #[schemars(length(min = 1, max = 1024))]
    value: String,
}

#[derive(Debug, Default, PartialEq, Deserialize, JsonSchema)]
enum Comparison {
    #[default]
    Exact,
    Prefix,
}

impl Certificates {
    fn validate(&self, at: &Field<'_>) {
        let Self { ca_cert, client_cert, client_key } = self;
        let all = [("caCert", ca_cert), ("clientCert", client_cert), ("clientKey", client_key)];
        for (name, source) in all {
            source.iter().for_each(|source| source.validate(&at.field(name)));
        }
        let (has_cert, has_key) = (client_cert.is_some(), client_key.is_some());
        at.ensure(has_key || !has_cert, "clientKey", "must be set together with clientCert");
        at.ensure(has_cert || !has_key, "clientCert", "must be set together with clientKey");
    }

    fn to_plan(&self) -> Origination<Source> {
        let [ca, chain, key] = [&self.ca_cert, &self.client_cert, &self.client_key]
            .map(|source| source.as_ref().map(DataSource::to_source));
        Origination { ca, client: chain.zip(key).map(Into::into), ..Origination::default() }
    }
}

impl Conf for MeshExternalService {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        let priorities =
            BTreeSet::from_iter(self.endpoints.iter().map(|endpoint| endpoint.priority));
        let limit = ExternalEndpoint::MAX_PRIORITIES;
        if priorities.len() > limit as usize {
            at.field("endpoints").reject(format!(
                "must have at most {limit} distinct priorities, which is Envoy's limit"
            ));
        }

        let (at, tls) = (at.field("tls"), &self.tls);
        tls.version.to_plan().err().into_iter().for_each(|why| at.field("version").reject(why));
        tls.verification.certificates.validate(&at.field("verification"));
    }
}

impl MeshExternalService {
    /// Returns the port that applications call.
    pub fn port(&self) -> Port {
        let app_protocol = Some(match self.matches.protocol {
            ExternalProtocol::Tcp => AppProtocol::Tcp,
            ExternalProtocol::Http => AppProtocol::Http,
            ExternalProtocol::Http2 => AppProtocol::Http2,
            ExternalProtocol::Grpc => AppProtocol::Grpc,
        });
        Port { name: String::new(), port: self.matches.port, target_port: None, app_protocol }
    }

    pub fn servers(&self) -> ExternalServers {
        let Tls { enabled, version, allow_renegotiation, verification } = &self.tls;
        let Verification { mode, server_name, subject_alt_names, certificates } = verification;
        let names = subject_alt_names.iter();
        let names = names.map(|it| (it.value.clone(), it.comparison == Comparison::Prefix));
        let tls = enabled.then(|| Origination {
            params: version.to_plan().unwrap_or_default(),
            allows_renegotiation: *allow_renegotiation,
            server_name: server_name.clone(),
            verifies_chain: matches!(mode, Mode::Secured | Mode::SkipSan),
            names: (*mode == Mode::Secured).then(|| names.collect()),
            ..certificates.to_plan()
        });
        ExternalServers { protocol: self.port().protocol(), endpoints: self.endpoints.clone(), tls }
    }
}

/// A server outside the mesh that provides a service. Several can provide the same one.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct ExternalService {
    /// How to reach the server.
    networking: Networking,
    /// The tags that policies select. `kuma.io/service` is required. With a zone egress, `kuma.io/zone`
    /// names the only zone from which the server is called.
    #[schemars(extend("format" = "tags", "examples" = [{"kuma.io/service": "api"}]))]
    pub tags: Tags,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Networking {
    /// The server's `HOST:PORT`.
    #[schemars(extend("format" = "host-port", "examples" = ["api.example.com:443"]))]
    address: String,
    /// TLS from the proxy to the server. Applications then use plaintext.
    #[serde(default)]
    tls: LegacyTls,
    /// Whether transparent proxies leave calls to the server's own DNS name alone.
    #[serde(default, rename = "disableHostDNSEntry")]
    disable_host_dns_entry: bool,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
struct LegacyTls {
    /// Whether to use TLS.
    enabled: bool,
    /// Whether the server may renegotiate a TLS 1.2 session.
    allow_renegotiation: bool,
    /// The SNI, which the certificate may have instead of the address.
    #[schemars(extend("format" = "hostname", "examples" = ["api.example.com"]))]
    server_name: Option<String>,
    /// Whether to accept a certificate for any name.
    skip_hostname_verification: bool,
    #[serde(flatten)]
    certificates: Certificates,
}

impl Conf for ExternalService {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        let tags = at.field("tags");
        tags.key(SERVICE_TAG).ensure(self.tags.contains_key(SERVICE_TAG), "", "tag has to exist");
        let is_known = |tag: &String| ["grpc", "http", "http2", "kafka", "tcp"].contains(&&**tag);
        let reason = "must be grpc, http, http2, kafka or tcp";
        tags.key(PROTOCOL_TAG).ensure(self.tags.get(PROTOCOL_TAG).is_none_or(is_known), "", reason);
        self.networking.tls.certificates.validate(&at.field("networking").field("tls"));
    }
}

impl ExternalService {
    pub fn service(&self) -> &str {
        self.tags.get(SERVICE_TAG).map_or("", String::as_str)
    }

    /// Returns whether calls to the server's own address go through the mesh.
    pub fn intercepts_address(&self) -> bool {
        !self.networking.disable_host_dns_entry
    }

    pub fn servers(&self) -> ExternalServers {
        let Networking { address, tls, .. } = &self.networking;
        let endpoint = formats::host_port(address, None).map(|(host, port)| ExternalEndpoint {
            address: host.to_lowercase(),
            port,
            priority: 0,
        });
        let origination = tls.enabled.then(|| Origination {
            allows_renegotiation: tls.allow_renegotiation,
            server_name: tls.server_name.clone(),
            names: (!tls.skip_hostname_verification).then(Vec::new),
            ..tls.certificates.to_plan()
        });
        let protocol = Protocol::from_tag(self.tags.get(PROTOCOL_TAG).map_or("", String::as_str));
        ExternalServers { protocol, endpoints: endpoint.into_iter().collect(), tls: origination }
    }
}
