//! Certificate-based authentication between members.
//!
//! If member names are configured, each certificate contains its member's URI. The server checks it
//! against the caller's claimed ID on every request ([`PeerAuthn`]). The client checks it against
//! the dialed node on every connection ([`PeerConnector`]).

use std::sync::Arc;
use std::{fmt, io};

use higuma_model::PROXY_URI_PREFIX;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream as ClientStream;
use tonic::service::Interceptor;
use tonic::transport::Uri;
use tonic::{Request, Status};
use x509_parser::extensions::GeneralName;

use super::network::FROM_KEY;
use super::revocation::{Revocable, Revocations};
use super::types::NodeId;
use crate::options::MemberNames;

const DEFAULT_PORT: u16 = 443;

/// The URI SANs of a peer's verified certificate.
#[derive(Debug, Default)]
struct PeerIdentity(Arc<[String]>);

impl PeerIdentity {
    /// Reads the leaf certificate. The identity is empty if the leaf is missing or invalid.
    fn from_chain(chain: Option<&[CertificateDer<'_>]>) -> Self {
        chain.and_then(<[_]>::first).map_or_else(Self::default, |leaf| Self(uris(leaf).into()))
    }

    fn has_uri(&self, uri: &str) -> bool {
        self.0.iter().any(|candidate| candidate == uri)
    }

    /// Formats the URIs for error messages.
    fn describe(&self) -> String {
        if self.0.is_empty() { "no URI".to_owned() } else { self.0.join(", ") }
    }
}

pub(super) fn uris(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else {
        return Vec::new();
    };
    let Ok(Some(names)) = parsed.subject_alternative_name() else { return Vec::new() };
    let names = names.value.general_names.iter();
    let uris = names.filter_map(|name| match name {
        GeneralName::URI(uri) => Some((*uri).to_owned()),
        _ => None,
    });
    uris.collect()
}

/// An interceptor that requires the caller's certificate to match its claimed node ID.
#[derive(Debug, Clone)]
pub(crate) struct PeerAuthn {
    pub(crate) node: NodeId,
    /// `None` accepts any certificate signed by the CA, except a proxy's.
    pub(crate) names: Option<MemberNames>,
}

impl Interceptor for PeerAuthn {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let certificate = request.extensions().get::<CertificateDer<'static>>();
        let identity = PeerIdentity::from_chain(certificate.map(std::slice::from_ref));
        if identity.0.iter().any(|uri| uri.starts_with(PROXY_URI_PREFIX)) {
            return Err(Status::failed_precondition(
                "the caller presented a proxy certificate, not a node certificate",
            ));
        }
        let Some(names) = &self.names else { return Ok(request) };
        let from = request.metadata().get(FROM_KEY).and_then(|from| from.to_str().ok());
        self.verify(names, from, &identity)?;
        Ok(request)
    }
}

impl PeerAuthn {
    fn verify(
        &self,
        names: &MemberNames,
        from: Option<&str>,
        identity: &PeerIdentity,
    ) -> Result<(), Status> {
        let Some(from) = from.and_then(|from| from.parse::<NodeId>().ok()) else {
            return Err(Status::failed_precondition("the request has no valid sender node ID"));
        };
        let uri = names.uri(from);
        if identity.has_uri(&uri) {
            return Ok(());
        }
        // This status code tells a forwarding follower that nothing was proposed.
        Err(Status::failed_precondition(format!(
            "node {} only accepts {names}: the caller claims to be node {from}, so its \
             certificate must contain {uri}, but it contains {}. {}",
            self.node,
            identity.describe(),
            fix_hint(names, from)
        )))
    }
}

fn fix_hint(names: &MemberNames, node: NodeId) -> String {
    match names {
        MemberNames::Nodes(name) => format!(
            "Give node {node} a certificate from `higuma generate cluster-tls --cluster-name \
             {name}`"
        ),
        MemberNames::Shared(_) => format!("Give node {node} the same certificate as its peers"),
    }
}

impl fmt::Display for MemberNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nodes(name) => write!(f, "nodes of cluster {name}"),
            Self::Shared(uri) => write!(f, "certificates with {uri}"),
        }
    }
}

/// The most data that waits to be sent in the TLS layer, and in the kernel. A ping cannot overtake it,
/// so with the default buffers, one large entry on a slow link would time out the connection.
const MAX_UNSENT_BYTES: u16 = 16 << 10;

/// A TLS connector for one member.
#[derive(Debug, Clone)]
pub(crate) struct PeerConnector {
    pub(crate) config: Arc<ClientConfig>,
    pub(crate) to: NodeId,
    pub(crate) revocations: Revocations,
    /// `None` accepts any certificate for the address that is signed by the CA.
    pub(crate) names: Option<MemberNames>,
}

impl PeerConnector {
    pub(crate) async fn connect(
        self,
        uri: Uri,
    ) -> io::Result<TokioIo<Revocable<ClientStream<TcpStream>>>> {
        let invalid = |error: String| io::Error::new(io::ErrorKind::InvalidInput, error);
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let server =
            ServerName::try_from(host.clone()).map_err(|error| invalid(error.to_string()))?;
        let port = uri.port_u16().unwrap_or(DEFAULT_PORT);
        let addresses = higuma_resolver::resolve(&host, port).await?;
        let stream = TcpStream::connect(&addresses[..]).await?;
        stream.set_nodelay(true)?;
        #[cfg(target_os = "linux")]
        socket2::SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES.into())?;

        let mut stream = TlsConnector::from(self.config).connect(server, stream).await?;
        stream.get_mut().1.set_buffer_limit(Some(MAX_UNSENT_BYTES.into()));
        if let Some(names) = &self.names {
            let (identity, to) =
                (PeerIdentity::from_chain(stream.get_ref().1.peer_certificates()), self.to);
            let expected = names.uri(to);
            if !identity.has_uri(&expected) {
                let actual = identity.describe();
                return Err(io::Error::new(
                    io::ErrorKind::PermissionDenied,
                    format!(
                        "the certificate at {host}:{port} must contain {expected}, but it \
                         contains {actual}. Check the members' addresses. {}",
                        fix_hint(names, to)
                    ),
                ));
            }
        }
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let certificate = certificate.ok_or_else(|| invalid("no server certificate".to_owned()))?;
        let mut stream = Revocable { is_revoked: self.revocations.watch(certificate), stream };
        stream.verified()?;
        Ok(TokioIo::new(stream))
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::ClusterName;

    use super::*;

    #[test]
    fn caller_id_must_match_certificate() {
        let name: ClusterName = "prod".parse().unwrap();
        let other: ClusterName = "stage".parse().unwrap();
        let names = MemberNames::Nodes(name.clone());
        let mut authn = PeerAuthn { node: 1, names: Some(names.clone()) };
        let call = |from: Option<&str>, uris: &[String]| {
            let result = authn.verify(&names, from, &PeerIdentity(uris.into()));
            result.map_err(|status| status.message().to_owned())
        };
        assert_eq!(call(Some("2"), &[name.node_uri(2)]), Ok(()));
        assert_eq!(call(Some("2"), &["spiffe://a/b".into(), name.node_uri(2)]), Ok(()));
        for (from, uris, expected) in [
            (None, vec![name.node_uri(2)], "no valid sender node ID"),
            (Some("two"), vec![name.node_uri(2)], "no valid sender node ID"),
            (Some("3"), vec![name.node_uri(2)], "it contains higuma://cluster/prod/node/2"),
            (Some("2"), vec![other.node_uri(2)], "must contain higuma://cluster/prod/node/2"),
            (Some("2"), vec![name.zone_uri("2")], "node 1 only accepts nodes of cluster prod"),
            (Some("2"), vec![format!("{}1", name.node_uri(2))], "must contain"),
            (Some("2"), vec![], "it contains no URI. Give node 2 a certificate from `higuma"),
        ] {
            let error = call(from, &uris).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        let zone = MemberNames::Shared(name.zone_uri("east").into());
        let verify = |uri: String| authn.verify(&zone, Some("2"), &PeerIdentity([uri].into()));
        assert!(verify(name.zone_uri("east")).is_ok());
        let error = verify(name.zone_uri("west")).unwrap_err();
        assert!(
            error.message().contains("must contain higuma://cluster/prod/zone/east"),
            "{error}"
        );
        let mut unnamed = PeerAuthn { node: 1, names: None };
        assert!(unnamed.call(Request::new(())).is_ok(), "no URI is required without names");
        assert!(authn.call(Request::new(())).is_err(), "names require a certificate");
    }

    #[test]
    fn invalid_certificate_has_no_identity() {
        let garbage = CertificateDer::from(vec![0x30, 0x03, 1, 2, 3]);
        assert!(PeerIdentity::from_chain(Some(&[garbage])).0.is_empty());
        assert!(PeerIdentity::from_chain(None).0.is_empty());
    }
}
