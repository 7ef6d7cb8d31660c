//! Client for the zone control plane: replica addresses, TLS trust and bounded POST requests.
//! `bootstrap` and `lifecycle` define the payloads.

mod connection;
mod credentials;
mod trust;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use http::StatusCode;
use rustls::pki_types::ServerName;
use serde::Serialize;
use tokio::sync::watch;

use crate::{CallError, lock};
pub(crate) use connection::{Body, Client, Connection};
pub use credentials::ClientCertificate;
pub(crate) use credentials::Credentials;
use credentials::{File, Role};
pub(crate) use trust::Revocations;
use trust::Trust;

/// A zone typically has three replicas. This leaves headroom for membership changes.
const MAX_ADDRESSES: usize = 16;
/// DNS lookup timeout, after which the previously resolved addresses are used.
const DNS_TIMEOUT: Duration = Duration::from_secs(2);

/// The zone's control plane: one or more replicas, any of which serves any proxy.
#[derive(Clone, Debug)]
pub struct ControlPlane {
    addresses: Arc<watch::Sender<Arc<[String]>>>,
    configured: Arc<[String]>,
    directory: Arc<Mutex<Directory>>,
    client: watch::Sender<Arc<Client>>,
}

/// Addresses that were learned at run time.
#[derive(Debug, Default)]
struct Directory {
    /// Keyed by the `--cp` entry that resolves to them.
    resolved: BTreeMap<String, Vec<String>>,
    /// Reported by the replicas.
    discovered: Vec<SocketAddr>,
    /// Whether the zone last reported that it mirrors its proxies to Kuma.
    is_mirrored: bool,
}

/// An invalid control plane address or credential.
#[derive(Debug, thiserror::Error)]
pub enum ControlPlaneError {
    #[error(
        "--cp: invalid address `{0}`: expected HOST:PORT, for example 127.0.0.1:5678 or \
         [::1]:5678"
    )]
    Address(String),
    #[error("--cp: too many addresses ({0}): a zone has at most {MAX_ADDRESSES} replicas")]
    TooMany(usize),
    #[error(
        "missing control plane CA: set --tls-ca FILE (or HIGUMA_TLS_CA), or --plaintext if \
         the control plane is on this host"
    )]
    NoCa,
    #[error("--tls-ca and --plaintext are mutually exclusive")]
    CaWithPlaintext,
    #[error("--plaintext: `{0}` is not a loopback address; use --tls-ca FILE instead")]
    Plaintext(String),
    #[error("--tls-ca: failed to read {}: {source}", path.display())]
    ReadCa { path: PathBuf, source: std::io::Error },
    #[error(
        "--tls-ca: {} contains no valid certificate{reason}: expected PEM with a \
         `-----BEGIN CERTIFICATE-----` block",
        path.display()
    )]
    Ca { path: PathBuf, reason: String },
    #[error("failed to load token file {}: {reason}", path.display())]
    Token { path: PathBuf, reason: String },
    #[error("--tls-cert, --tls-key: failed to load {}: {reason}", path.display())]
    Certificate { path: PathBuf, reason: String },
}

/// A buffered HTTP response with any status.
#[derive(Debug)]
pub(crate) struct ApiResponse {
    pub(crate) status: StatusCode,
    /// The content type without parameters, or empty if absent.
    pub(crate) media_type: String,
    pub(crate) body: Vec<u8>,
}

impl ControlPlane {
    /// Creates a client for `addresses` (`HOST:PORT`) that verifies servers against `ca`.
    /// `plaintext` requires loopback addresses. `certificate` is used for TLS client
    /// authentication.
    ///
    /// # Errors
    /// Returns an error that names the invalid flag.
    pub fn new(
        addresses: &[String],
        ca: Option<&PathBuf>,
        plaintext: bool,
        certificate: Option<&ClientCertificate>,
    ) -> Result<Self, ControlPlaneError> {
        if addresses.len() > MAX_ADDRESSES {
            return Err(ControlPlaneError::TooMany(addresses.len()));
        }
        let addresses: Vec<_> = addresses.iter().map(|a| a.trim().to_owned()).collect();
        let name = |addr: &String| {
            server_name(addr).ok_or_else(|| ControlPlaneError::Address(addr.clone()))
        };
        let hosts = addresses.iter().map(name).collect::<Result<_, _>>()?;
        let ca = match (ca, plaintext) {
            (Some(_), true) => return Err(ControlPlaneError::CaWithPlaintext),
            (None, false) => return Err(ControlPlaneError::NoCa),
            (Some(path), false) => Some(File::read(path, Role::Ca)?),
            (None, true) => match addresses.iter().find(|address| !is_loopback(address)) {
                Some(address) => return Err(ControlPlaneError::Plaintext(address.clone())),
                None => None,
            },
        };
        let certificate = match certificate {
            Some(ClientCertificate { certificate, key }) => {
                Some([File::read(certificate, Role::Certificate)?, File::read(key, Role::Key)?])
            }
            None => None,
        };
        let trust = Arc::new(Trust { hosts, ..Trust::default() });
        let client = Client::new(Credentials { ca, token: None, certificate }, trust)?;
        let configured: Arc<[String]> = addresses.into();
        Ok(Self {
            addresses: Arc::new(watch::Sender::new(configured.clone())),
            configured,
            directory: Arc::default(),
            client: watch::Sender::new(Arc::new(client)),
        })
    }

    /// Authenticates each request with the token in `file`.
    ///
    /// # Errors
    /// Fails if the file is unreadable, is world-writable or contains no token.
    pub fn with_token(self, file: &Path) -> Result<Self, ControlPlaneError> {
        let token = Some(File::read(file, Role::Token)?);
        self.with_credentials(Credentials { token, ..self.client().credentials.clone() })
    }

    /// Returns a copy with other credentials. `self` is unaffected until [`Self::adopt`].
    pub(crate) fn with_credentials(
        &self,
        credentials: Credentials,
    ) -> Result<Self, ControlPlaneError> {
        let client = Arc::new(Client::new(credentials, self.trust())?);
        Ok(Self { client: watch::Sender::new(client), ..self.clone() })
    }

    /// Switches all clones of `self` to the credentials of `other`.
    pub(crate) fn adopt(&self, other: &Self) {
        self.client.send_replace(other.client());
    }

    pub(crate) fn client(&self) -> Arc<Client> {
        self.client.borrow().clone()
    }

    /// Resolves once `client` no longer has the current credentials.
    pub(crate) async fn replaced(&self, client: &Arc<Client>) {
        drop(self.client.subscribe().wait_for(|current| !Arc::ptr_eq(current, client)).await);
    }

    pub(crate) fn trust(&self) -> Arc<Trust> {
        self.client.borrow().trust.clone()
    }

    /// Returns the entries of `--cp`.
    pub(crate) fn configured(&self) -> &[String] {
        &self.configured
    }

    /// Returns the replica addresses, starting with those from `--cp` in order.
    pub fn addresses(&self) -> Arc<[String]> {
        self.addresses.borrow().clone()
    }

    /// Subscribes to changes of [`Self::addresses`].
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<[String]>> {
        self.addresses.subscribe()
    }

    pub(crate) fn discovered(&self) -> Vec<SocketAddr> {
        lock(&self.directory).discovered.clone()
    }

    /// Sets the replicas to use in addition to `--cp`. Ignored if `--cp` contains a DNS name.
    pub(crate) fn set_discovered(&self, mut replicas: Vec<SocketAddr>) {
        if self.dns_names().is_empty() {
            replicas.sort();
            replicas.dedup();
            replicas.truncate(MAX_ADDRESSES);
            lock(&self.directory).discovered = replicas;
            self.publish();
        }
    }

    pub(crate) fn is_mirrored(&self) -> bool {
        lock(&self.directory).is_mirrored
    }

    pub(crate) fn set_mirrored(&self, is_mirrored: bool) {
        lock(&self.directory).is_mirrored = is_mirrored;
    }

    fn dns_names(&self) -> Vec<&String> {
        self.configured.iter().filter(|address| address.parse::<SocketAddr>().is_err()).collect()
    }

    /// Resolves the DNS names in `--cp`, each of which may stand for several replicas, and returns
    /// the updated [`Self::addresses`].
    pub(crate) async fn resolve(&self) -> Arc<[String]> {
        join_all(self.dns_names().into_iter().map(|name| self.lookup(name))).await;
        self.addresses()
    }

    async fn lookup(&self, name: &str) {
        let Some((host, port)) = name.rsplit_once(':') else { return };
        let Ok(port) = port.parse() else { return };

        let lookup = higuma_resolver::resolve(host, port);
        if let Ok(Ok(addrs)) = tokio::time::timeout(DNS_TIMEOUT, lookup).await {
            let mut addrs: Vec<_> =
                addrs.iter().take(MAX_ADDRESSES).map(ToString::to_string).collect();
            addrs.sort();
            lock(&self.directory).resolved.insert(name.to_owned(), addrs);
            self.publish();
        }
    }

    fn publish(&self) {
        let directory = lock(&self.directory);
        let resolved = self.configured.iter().flat_map(|name| {
            directory.resolved.get(name).cloned().unwrap_or_else(|| vec![name.clone()])
        });
        let mut all = Vec::new();
        for address in resolved.chain(directory.discovered.iter().map(ToString::to_string)) {
            if !all.contains(&address) {
                all.push(address);
            }
        }
        let client = self.client();
        // Credentials never leave the host unencrypted, whatever a replica reports.
        all.retain(|address| client.credentials.ca.is_some() || is_loopback(address));
        if *self.addresses() != all {
            tracing::info!(control_planes = ?all, "control plane addresses updated");
            lock(&client.pool).retain(|address, _| all.contains(address));
            self.addresses.send_replace(all.into());
        }
    }

    /// Returns a connection to one of [`Self::addresses`], with the current credentials.
    pub(crate) async fn connect(&self, address: &str) -> Result<Arc<Connection>, CallError> {
        let name = {
            let resolved = &lock(&self.directory).resolved;
            let entry = resolved.iter().find(|(_, addrs)| addrs.iter().any(|addr| addr == address));
            server_name(entry.map_or(address, |(name, _)| name))
        };
        let name = name.ok_or_else(|| CallError::Failed("invalid address".to_owned()))?;
        self.client().connect(address, name).await
    }

    /// Sends a POST request to one replica.
    ///
    /// # Errors
    /// Fails if no response is received.
    pub(crate) async fn post(
        &self,
        address: &str,
        path: &str,
        body: &impl Serialize,
    ) -> Result<ApiResponse, CallError> {
        self.connect(address).await?.post(path, body).await
    }
}

pub(crate) fn server_name(address: &str) -> Option<ServerName<'static>> {
    ServerName::try_from(host(address)?.to_owned()).ok()
}

/// Returns the host of `HOST:PORT`, without IPv6 brackets.
fn host(address: &str) -> Option<&str> {
    let (host, port) = address.rsplit_once(':')?;
    port.parse::<u16>().ok().filter(|port| *port != 0)?;
    if let Some(inner) = host.strip_prefix('[') {
        let inner = inner.strip_suffix(']')?;
        return inner.parse::<std::net::Ipv6Addr>().ok().map(|_| inner);
    }
    let is_valid = host.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    (is_valid && !host.is_empty()).then_some(host)
}

fn is_loopback(address: &str) -> bool {
    let Some(host) = host(address) else { return false };
    host == "localhost"
        || host.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config_error(addresses: &[&str], ca: Option<&str>, plaintext: bool) -> String {
        let addresses: Vec<_> = addresses.iter().map(|&a| a.to_owned()).collect();
        let ca = ca.map(PathBuf::from);
        ControlPlane::new(&addresses, ca.as_ref(), plaintext, None)
            .expect_err("invalid flags")
            .to_string()
    }

    #[test]
    fn allows_plaintext_on_loopback() {
        let addresses = ["127.0.0.2:5678", "[::1]:5678", "localhost:1", "[::ffff:127.0.0.1]:1"];
        let addresses = addresses.map(str::to_owned);
        let control_plane = ControlPlane::new(&addresses, None, true, None).expect("loopback");
        assert_eq!(*control_plane.addresses(), addresses);
    }

    #[test]
    fn errors_name_invalid_flag() {
        struct Case {
            addresses: &'static [&'static str],
            ca: Option<&'static str>,
            plaintext: bool,
            expected: &'static str,
        }
        let case = |addresses, ca, plaintext, expected| Case { addresses, ca, plaintext, expected };
        let not_pem = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
        let no_port = "--cp: invalid address `east`: expected HOST:PORT";
        for case in [
            case(&["east"], None, true, no_port),
            case(&["https://east:5678"], None, true, "--cp: invalid address `https://east:5678`"),
            case(&["east:0"], None, true, "--cp: invalid address `east:0`"),
            case(&["::1:5678"], None, true, "--cp: invalid address `::1:5678`"),
            case(&[""], None, true, "--cp: invalid address ``"),
            case(&["a:1"; 17], None, true, "--cp: too many addresses (17)"),
            case(&["127.0.0.1:1"], None, false, "set --tls-ca FILE"),
            case(&["127.0.0.1:1"], Some(not_pem), true, "mutually exclusive"),
            case(&["127.0.0.1:1", "east:1"], None, true, "`east:1` is not a loopback address"),
            case(&["10.0.0.1:1"], None, true, "`10.0.0.1:1` is not a loopback address"),
            case(
                &["east:1"],
                Some("/nowhere/ca.pem"),
                false,
                "--tls-ca: failed to read /nowhere/ca.pem",
            ),
            case(&["east:1"], Some(not_pem), false, "Cargo.toml contains no valid certificate"),
        ] {
            let error = config_error(case.addresses, case.ca, case.plaintext);
            assert!(error.contains(case.expected), "{error}");
        }
    }
}
