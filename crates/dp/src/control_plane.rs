//! Calls to the zone's control plane: its addresses, how they are trusted, and one bounded POST.
//! What is said is `bootstrap`'s and `lifecycle`'s.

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
pub(crate) use trust::Revoked;
use trust::Trust;

/// Replicas of one zone: three, and room for a change of them.
const MAX_ADDRESSES: usize = 16;
/// After this long, the previous addresses of a DNS name are used.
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
    /// By the `--cp` entry that resolves to them.
    resolved: BTreeMap<String, Vec<String>>,
    /// Reported by the replicas.
    discovered: Vec<SocketAddr>,
}

/// What is wrong with the addresses or with how they are trusted.
#[derive(Debug, thiserror::Error)]
pub enum ControlPlaneError {
    #[error("--cp: `{0}` is no address: give HOST:PORT, for example 127.0.0.1:5678 or [::1]:5678")]
    Address(String),
    #[error("--cp: {0} addresses are more than the {MAX_ADDRESSES} replicas a zone may have")]
    TooMany(usize),
    #[error(
        "the control plane is reached with TLS: give its CA with --tls-ca FILE (or HIGUMA_TLS_CA), or --plaintext where it is on this host"
    )]
    NoCa,
    #[error("--tls-ca and --plaintext exclude each other: leave one out")]
    Both,
    #[error(
        "--plaintext is for loopback only, and `{0}` may be another host: give the control plane's CA with --tls-ca FILE"
    )]
    Plaintext(String),
    #[error("--tls-ca: cannot read {}: {source}", path.display())]
    ReadCa { path: PathBuf, source: std::io::Error },
    #[error(
        "--tls-ca: {} holds no certificate that can be used{reason}: it must be PEM, with a `-----BEGIN CERTIFICATE-----` block",
        path.display()
    )]
    Ca { path: PathBuf, reason: String },
    #[error("cannot use the token file {}: {why}", path.display())]
    Token { path: PathBuf, why: String },
    #[error("--tls-cert, --tls-key: {} can't be used: {why}", path.display())]
    Certificate { path: PathBuf, why: String },
}

/// An answer, whatever its status.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: StatusCode,
    /// Without parameters; empty where there is none.
    pub(crate) media_type: String,
    pub(crate) body: Vec<u8>,
}

impl ControlPlane {
    /// `addresses` are HOST:PORT. TLS with the CA in `ca`; without TLS only where `plaintext` is
    /// asked for and every address is loopback. `certificate` is shown to who asks for one.
    ///
    /// # Errors
    /// Names the flag that is wrong.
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
        let name =
            |at: &String| server_name(at).ok_or_else(|| ControlPlaneError::Address(at.clone()));
        let hosts = addresses.iter().map(name).collect::<Result<_, _>>()?;
        let ca = match (ca, plaintext) {
            (Some(_), true) => return Err(ControlPlaneError::Both),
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

    /// Shows the token of a file with each call.
    ///
    /// # Errors
    /// The file can't be read, everybody may write it, or it holds no token.
    pub fn with_token(self, file: &Path) -> Result<Self, ControlPlaneError> {
        let token = Some(File::read(file, Role::Token)?);
        self.with_credentials(Credentials { token, ..self.client().credentials.clone() })
    }

    /// The same zone with other credentials. `self` is unaffected until [`Self::adopt`].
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

    /// The entries of `--cp`.
    pub(crate) fn configured(&self) -> &[String] {
        &self.configured
    }

    /// The replicas: those of the flag first, in its order.
    pub fn addresses(&self) -> Arc<[String]> {
        self.addresses.borrow().clone()
    }

    /// The same, as they come and go.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<[String]>> {
        self.addresses.subscribe()
    }

    pub(crate) fn discovered(&self) -> Vec<SocketAddr> {
        lock(&self.directory).discovered.clone()
    }

    /// Sets the replicas to use in addition to `--cp`. If that has a DNS name, DNS alone decides.
    pub(crate) fn set_discovered(&self, mut replicas: Vec<SocketAddr>) {
        if self.dns_names().is_empty() {
            replicas.sort();
            replicas.dedup();
            replicas.truncate(MAX_ADDRESSES);
            lock(&self.directory).discovered = replicas;
            self.publish();
        }
    }

    fn dns_names(&self) -> Vec<&String> {
        self.configured.iter().filter(|address| address.parse::<SocketAddr>().is_err()).collect()
    }

    /// Resolves the DNS names in `--cp`, each of which may stand for several replicas, and returns
    /// the updated [`Self::addresses`].
    pub(crate) async fn resolve(&self) -> Arc<[String]> {
        join_all(self.dns_names().into_iter().map(|name| self.look_up(name))).await;
        self.addresses()
    }

    async fn look_up(&self, name: &str) {
        if let Ok(Ok(found)) =
            tokio::time::timeout(DNS_TIMEOUT, tokio::net::lookup_host(name)).await
        {
            let mut found: Vec<_> = found.take(MAX_ADDRESSES).map(|at| at.to_string()).collect();
            found.sort();
            lock(&self.directory).resolved.insert(name.to_owned(), found);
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
            tracing::info!(control_planes = ?all, "the zone's control planes");
            lock(&client.pool).retain(|address, _| all.contains(address));
            self.addresses.send_replace(all.into());
        }
    }

    /// Returns a connection to one of [`Self::addresses`], with the current credentials.
    pub(crate) async fn connect(&self, address: &str) -> Result<Arc<Connection>, CallError> {
        let name = {
            let resolved = &lock(&self.directory).resolved;
            let entry = resolved.iter().find(|(_, found)| found.iter().any(|at| at == address));
            server_name(entry.map_or(address, |(name, _)| name))
        };
        let name = name.ok_or_else(|| CallError::Failed("invalid address".to_owned()))?;
        self.client().connect(address, name).await
    }

    /// One call to one replica.
    ///
    /// # Errors
    /// Why there is no answer, for a log line.
    pub(crate) async fn post(
        &self,
        address: &str,
        path: &str,
        body: &impl Serialize,
    ) -> Result<Answer, CallError> {
        self.connect(address).await?.post(path, body).await
    }
}

fn server_name(address: &str) -> Option<ServerName<'static>> {
    ServerName::try_from(host(address)?.to_owned()).ok()
}

/// The host of `HOST:PORT`, without an IPv6 address's brackets.
fn host(address: &str) -> Option<&str> {
    let (host, port) = address.rsplit_once(':')?;
    port.parse::<u16>().ok().filter(|port| *port != 0)?;
    if let Some(inner) = host.strip_prefix('[') {
        let inner = inner.strip_suffix(']')?;
        return inner.parse::<std::net::Ipv6Addr>().ok().map(|_| inner);
    }
    let plain = host.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    (plain && !host.is_empty()).then_some(host)
}

fn is_loopback(address: &str) -> bool {
    let Some(host) = host(address) else { return false };
    host == "localhost"
        || host.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(addresses: &[&str], ca: Option<&str>, plaintext: bool) -> String {
        let addresses: Vec<_> = addresses.iter().map(|&a| a.to_owned()).collect();
        let ca = ca.map(PathBuf::from);
        ControlPlane::new(&addresses, ca.as_ref(), plaintext, None)
            .expect_err("refused")
            .to_string()
    }

    #[test]
    fn loopback_may_be_plaintext() {
        let addresses = ["127.0.0.2:5678", "[::1]:5678", "localhost:1", "[::ffff:127.0.0.1]:1"];
        let addresses = addresses.map(str::to_owned);
        let control_plane = ControlPlane::new(&addresses, None, true, None).expect("loopback");
        assert_eq!(*control_plane.addresses(), addresses);
    }

    #[test]
    fn what_is_wrong_is_said_with_its_flag() {
        struct Case {
            addresses: &'static [&'static str],
            ca: Option<&'static str>,
            plaintext: bool,
            says: &'static str,
        }
        let case = |addresses, ca, plaintext, says| Case { addresses, ca, plaintext, says };
        let here = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
        let no_port = "--cp: `east` is no address: give HOST:PORT";
        for case in [
            case(&["east"], None, true, no_port),
            case(&["https://east:5678"], None, true, "--cp: `https://east:5678` is no address"),
            case(&["east:0"], None, true, "--cp: `east:0` is no address"),
            case(&["::1:5678"], None, true, "--cp: `::1:5678` is no address"),
            case(&[""], None, true, "--cp: `` is no address"),
            case(&["a:1"; 17], None, true, "--cp: 17 addresses are more than the 16"),
            case(&["127.0.0.1:1"], None, false, "give its CA with --tls-ca FILE"),
            case(&["127.0.0.1:1"], Some(here), true, "--tls-ca and --plaintext exclude"),
            case(&["127.0.0.1:1", "east:1"], None, true, "loopback only, and `east:1` may be"),
            case(&["10.0.0.1:1"], None, true, "loopback only, and `10.0.0.1:1` may be"),
            case(
                &["east:1"],
                Some("/nowhere/ca.pem"),
                false,
                "--tls-ca: cannot read /nowhere/ca.pem",
            ),
            case(
                &["east:1"],
                Some(here),
                false,
                "Cargo.toml holds no certificate that can be used",
            ),
        ] {
            let error = refused(case.addresses, case.ca, case.plaintext);
            assert!(error.contains(case.says), "{error}");
        }
    }
}
