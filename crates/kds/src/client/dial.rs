//! Node selection, connection setup and reconnect backoff.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::Backoff;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_io_timeout::TimeoutReader;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint, Uri};

use super::Disconnect;
use crate::server::{KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, SILENCE_TIMEOUT};

/// Time allowed to connect before trying the next node.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

const DEFAULT_PORT: u16 = 80;
const DEFAULT_TLS_PORT: u16 = 443;

/// Backoff bounds. The first delay is short because another node is probably available. The maximum
/// bounds how long a zone takes to notice that the global has recovered.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// A missing or invalid global address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("no global address configured: expected at least one host:port")]
    None,
    #[error("invalid global address {address:?}: {reason}")]
    Invalid { address: String, reason: String },
}

/// One end of a connection.
#[cfg_attr(not(feature = "simulation"), expect(unreachable_pub, reason = "for the simulation"))]
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

#[derive(Clone)]
pub(super) struct Dialer {
    endpoints: Vec<Endpoint>,
    tls: Option<Arc<ClientConfig>>,
    index: usize,
    /// Counts the passes over `endpoints`. It selects one of the addresses of a host name.
    round: usize,
}

impl Dialer {
    pub(super) fn new(
        addresses: &[String],
        tls: Option<Arc<ClientConfig>>,
    ) -> Result<Self, AddressError> {
        let endpoints: Result<Vec<Endpoint>, AddressError> = addresses
            .iter()
            .map(|address| {
                endpoint(address, tls.is_some())
                    .map_err(|reason| AddressError::Invalid { address: address.clone(), reason })
            })
            .collect();
        let endpoints = endpoints?;
        if endpoints.is_empty() {
            return Err(AddressError::None);
        }
        // Start at a random node to spread zones across the cluster.
        let index = random() as usize % endpoints.len();
        let round = usize::from(random() as u16);
        Ok(Self { endpoints, tls, index, round })
    }

    pub(super) fn len(&self) -> usize {
        self.endpoints.len()
    }

    /// Advances to the next node and returns its address.
    pub(super) fn next(&mut self) -> String {
        self.index = (self.index + 1) % self.endpoints.len();
        if self.index == 0 {
            self.round += 1;
        }

        self.address_at(self.index)
    }

    /// Returns the URL of the node at `index`.
    pub(super) fn address_at(&self, index: usize) -> String {
        let uri = self.endpoints[index].uri().to_string();
        if self.tls.is_some() { uri.replacen("http:", "https:", 1) } else { uri }
    }

    /// Returns a dialer for each IP address of the node at `index`, and at least one.
    pub(super) async fn for_each_address(&self, index: usize) -> Vec<Self> {
        let count = match self.tls {
            Some(_) => {
                let addresses = resolve(self.endpoints[index].uri(), DEFAULT_TLS_PORT, 0).await;
                addresses.unwrap_or_default().len()
            }
            None => 1,
        };
        (0..count.max(1)).map(|round| Self { index, round, ..self.clone() }).collect()
    }

    pub(super) async fn connect(&self) -> Result<Channel, Disconnect> {
        let tls = self.tls.clone();
        let round = self.round;
        let connector = tower::service_fn(move |uri| open(uri, tls.clone(), round));

        let connected = self.endpoints[self.index].connect_with_connector(connector).await;
        connected.map_err(|error| {
            let mut reason = error.to_string();
            let mut source = std::error::Error::source(&error);
            while let Some(cause) = source {
                reason = format!("{reason}: {cause}");
                source = cause.source();
            }
            Disconnect::Failed(reason)
        })
    }
}

/// Opens a connection. With `tls`, it verifies the server against the current roots.
async fn open(
    uri: Uri,
    tls: Option<Arc<ClientConfig>>,
    round: usize,
) -> io::Result<TokioIo<Box<dyn Connection>>> {
    let default_port = if tls.is_some() { DEFAULT_TLS_PORT } else { DEFAULT_PORT };
    let stream = fail_on_silence(connect_tcp(&uri, default_port, round).await?);
    let Some(config) = tls else { return Ok(TokioIo::new(Box::new(stream))) };

    let name = ServerName::try_from(host(&uri).to_owned());
    let name = name.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    let stream = TlsConnector::from(config).connect(name, stream).await?;
    Ok(TokioIo::new(Box::new(stream)))
}

async fn connect_tcp(
    uri: &Uri,
    default_port: u16,
    round: usize,
) -> io::Result<Box<dyn Connection>> {
    #[cfg(feature = "simulation")]
    if let Some(connect) = crate::simulated::CONNECT.get() {
        return Ok(connect(uri.clone()).await?.into_inner());
    }

    let addresses = resolve(uri, default_port, round).await?;
    let stream = TcpStream::connect(&addresses[..]).await?;
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

/// Makes reads fail after [`SILENCE_TIMEOUT`]. Pings keep an idle connection from falling silent.
fn fail_on_silence<S: Connection>(stream: S) -> Pin<Box<TimeoutReader<S>>> {
    let mut reader = TimeoutReader::new(stream);
    reader.set_timeout(Some(SILENCE_TIMEOUT));
    Box::pin(reader)
}

fn host(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}

/// Returns the addresses of a node in the order in which to try them.
async fn resolve(uri: &Uri, default_port: u16, round: usize) -> io::Result<Vec<SocketAddr>> {
    let port = uri.port_u16().unwrap_or(default_port);
    let addresses = higuma_resolver::resolve(host(uri), port).await?;
    Ok(rotate(addresses, round))
}

/// Starts each round at another address, because one name may stand for several nodes. The resolver
/// can keep listing a failed one first.
fn rotate(mut addresses: Vec<SocketAddr>, round: usize) -> Vec<SocketAddr> {
    addresses.sort_unstable();
    addresses.dedup();

    let first = round.checked_rem(addresses.len()).unwrap_or_default();
    addresses.rotate_left(first);
    addresses
}

fn endpoint(address: &str, tls: bool) -> Result<Endpoint, String> {
    let (encrypted, rest) = match address.split_once("://") {
        Some(("grpcs" | "https", rest)) => (true, rest),
        Some(("grpc" | "http", rest)) => (false, rest),
        Some((scheme, _)) => {
            return Err(format!(
                "unsupported scheme {scheme}: expected grpcs, https, grpc or http"
            ));
        }
        None => (tls, address),
    };
    match (encrypted, tls) {
        (true, false) => {
            return Err("the scheme requires TLS, but no CA is configured".to_owned());
        }
        (false, true) => return Err("the scheme is plaintext, but TLS is configured".to_owned()),
        (true, true) | (false, false) => {}
    }
    // tonic rejects `https` with a custom TLS connector, so use that scheme only for the origin.
    let endpoint = Endpoint::from_shared(format!("http://{rest}"));
    let endpoint = endpoint.map_err(|error| error.to_string())?;
    let endpoint = if encrypted {
        let origin: Result<Uri, _> = format!("https://{rest}").parse();
        endpoint.origin(origin.map_err(|error| error.to_string())?)
    } else {
        endpoint
    };
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        // A fixed window lets a batch queue up ahead of the pings on a narrow link.
        .http2_adaptive_window(true)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true))
}

pub(super) fn reconnect_backoff() -> Backoff {
    Backoff::with_jitter(INITIAL_BACKOFF, MAX_BACKOFF, random().into())
}

/// Falls back to 0 if the RNG fails. Losing jitter only affects performance.
fn random() -> u32 {
    getrandom::u32().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_address_of_every_name_is_tried_first_in_turn() {
        let resolved: Vec<_> =
            (1..=3).map(|host| SocketAddr::from(([10, 0, 0, host], 1))).collect();
        for names in 1..=3 {
            let mut dialer = Dialer::new(&vec!["global:1".to_owned(); names], None).unwrap();

            let mut tried = BTreeSet::new();
            for _ in 0..names * resolved.len() {
                dialer.next();
                tried.insert((dialer.index, rotate(resolved.clone(), dialer.round)[0]));
            }
            assert_eq!(tried.len(), names * resolved.len());
        }
    }

    #[test]
    fn scheme_must_match_tls_config() {
        #[expect(deprecated, reason = "ring is the only TLS provider")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        let tls = Arc::new(tls);
        for (address, tls, expected) in [
            ("global-1:5685", None, Ok("http://global-1:5685/")),
            ("global-1:5685", Some(tls.clone()), Ok("https://global-1:5685/")),
            ("grpc://global-1:5685", None, Ok("http://global-1:5685/")),
            ("grpcs://global-1:5685", Some(tls.clone()), Ok("https://global-1:5685/")),
            ("grpcs://global-1:5685", None, Err("no CA is configured")),
            ("http://global-1:5685", Some(tls.clone()), Err("plaintext, but TLS")),
            ("ftp://global-1:5685", None, Err("unsupported scheme ftp")),
            ("a b", None, Err("a b")),
        ] {
            match (Dialer::new(&[address.to_owned()], tls), expected) {
                (Ok(mut dialer), Ok(uri)) => assert_eq!(dialer.next(), uri),
                (Err(error), Err(text)) => {
                    assert!(error.to_string().contains(text), "{address}: {error}");
                }
                (actual, expected) => {
                    panic!("{address}: {:?}, expected {expected:?}", actual.map(|mut d| d.next()))
                }
            }
        }
        assert_eq!(Dialer::new(&[], None).err(), Some(AddressError::None));
    }
}
