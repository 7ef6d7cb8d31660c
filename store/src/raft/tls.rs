//! Who is at the other end of a connection between members, by its certificate.
//!
//! Where members have names, a member's certificate carries its URI. The called member compares that
//! with who the caller says it is, on each call ([`Gate`]); the calling one with whom it dialled, on each
//! connection ([`Dial`]).

use std::sync::Arc;
use std::{fmt, io};

use higuma_model::PROXY_URI;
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

/// Where an address names no port.
const HTTPS: u16 = 443;

/// The URIs that the verified certificate of a connection's other end carries.
#[derive(Debug, Default)]
struct Holder(Arc<[String]>);

impl Holder {
    /// Of the first certificate of a chain. One that names nobody, or is not readable, is nobody's.
    fn of(chain: Option<&[CertificateDer<'_>]>) -> Self {
        chain.and_then(<[_]>::first).map_or_else(Self::default, |leaf| Self(uris(leaf).into()))
    }

    fn is(&self, uri: &str) -> bool {
        self.0.iter().any(|has| has == uri)
    }

    /// For messages.
    fn carries(&self) -> String {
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

/// Lets in only callers whose certificate names the node that they say they are.
#[derive(Debug, Clone)]
pub(crate) struct Gate {
    pub(crate) node: NodeId,
    /// None: whoever has a certificate of the CA.
    pub(crate) names: Option<MemberNames>,
}

impl Interceptor for Gate {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let shown = request.extensions().get::<CertificateDer<'static>>();
        let holder = Holder::of(shown.map(std::slice::from_ref));
        if holder.0.iter().any(|uri| uri.starts_with(PROXY_URI)) {
            return Err(Status::failed_precondition(
                "the caller's certificate is a proxy's, not a node's",
            ));
        }
        let Some(names) = &self.names else { return Ok(request) };
        let from = request.metadata().get(FROM_KEY).and_then(|from| from.to_str().ok());
        self.admit(names, from, &holder)?;
        Ok(request)
    }
}

impl Gate {
    fn admit(
        &self,
        names: &MemberNames,
        from: Option<&str>,
        holder: &Holder,
    ) -> Result<(), Status> {
        let Some(from) = from.and_then(|from| from.parse::<NodeId>().ok()) else {
            return Err(Status::failed_precondition("the caller does not say which node it is"));
        };
        let uri = names.uri(from);
        if holder.is(&uri) {
            return Ok(());
        }
        // Nothing was done, which this code says to those who forward writes.
        Err(Status::failed_precondition(format!(
            "node {} lets in {names} only: the caller says that it is node {from}, so its certificate \
             must carry {uri}, and it carries {}. {}",
            self.node,
            holder.carries(),
            to_do(names, from)
        )))
    }
}

fn to_do(names: &MemberNames, node: NodeId) -> String {
    match names {
        MemberNames::Nodes(name) => format!(
            "Give node {node} a certificate from `higuma generate cluster-tls --cluster-name {name}`"
        ),
        MemberNames::Shared(_) => format!("Give node {node} the certificate that the others have"),
    }
}

impl fmt::Display for MemberNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nodes(name) => write!(f, "nodes of cluster {name}"),
            Self::Shared(uri) => write!(f, "who carries {uri}"),
        }
    }
}

/// How a connection to one member is made.
#[derive(Debug, Clone)]
pub(crate) struct Dial {
    pub(crate) config: Arc<ClientConfig>,
    pub(crate) to: NodeId,
    pub(crate) revocations: Revocations,
    /// None: whoever has a certificate of the CA for the address.
    pub(crate) names: Option<MemberNames>,
}

impl Dial {
    pub(crate) async fn connect(
        self,
        uri: Uri,
    ) -> io::Result<TokioIo<Revocable<ClientStream<TcpStream>>>> {
        let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidInput, why);
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let server = ServerName::try_from(host.clone()).map_err(|why| invalid(why.to_string()))?;
        let port = uri.port_u16().unwrap_or(HTTPS);
        let stream = TcpStream::connect((host.as_str(), port)).await?;
        stream.set_nodelay(true)?;
        let stream = TlsConnector::from(self.config).connect(server, stream).await?;
        if let Some(names) = &self.names {
            let (holder, to) = (Holder::of(stream.get_ref().1.peer_certificates()), self.to);
            let wanted = names.uri(to);
            if !holder.is(&wanted) {
                let carries = holder.carries();
                return Err(io::Error::new(
                    io::ErrorKind::PermissionDenied,
                    format!(
                        "the certificate at {host}:{port} must carry {wanted}, and it carries \
                         {carries}. Check the members' addresses. {}",
                        to_do(names, to)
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
    fn a_caller_is_the_node_that_its_certificate_names() {
        let name: ClusterName = "prod".parse().unwrap();
        let other: ClusterName = "stage".parse().unwrap();
        let names = MemberNames::Nodes(name.clone());
        let mut gate = Gate { node: 1, names: Some(names.clone()) };
        let call = |from: Option<&str>, uris: &[String]| {
            let admitted = gate.admit(&names, from, &Holder(uris.into()));
            admitted.map_err(|status| status.message().to_owned())
        };
        assert_eq!(call(Some("2"), &[name.node_uri(2)]), Ok(()));
        assert_eq!(call(Some("2"), &["spiffe://a/b".into(), name.node_uri(2)]), Ok(()));
        for (from, uris, want) in [
            (None, vec![name.node_uri(2)], "does not say which node"),
            (Some("two"), vec![name.node_uri(2)], "does not say which node"),
            (Some("3"), vec![name.node_uri(2)], "it carries higuma://cluster/prod/node/2"),
            (Some("2"), vec![other.node_uri(2)], "must carry higuma://cluster/prod/node/2"),
            (Some("2"), vec![name.zone_uri("2")], "node 1 lets in nodes of cluster prod only"),
            (Some("2"), vec![format!("{}1", name.node_uri(2))], "must carry"),
            (Some("2"), vec![], "it carries no URI. Give node 2 a certificate from `higuma"),
        ] {
            let why = call(from, &uris).unwrap_err();
            assert!(why.contains(want), "{why}");
        }
        let zone = MemberNames::Shared(name.zone_uri("east").into());
        let admit = |uri: String| gate.admit(&zone, Some("2"), &Holder([uri].into()));
        assert!(admit(name.zone_uri("east")).is_ok());
        let why = admit(name.zone_uri("west")).unwrap_err();
        assert!(why.message().contains("must carry higuma://cluster/prod/zone/east"), "{why}");
        let mut open = Gate { node: 1, names: None };
        assert!(open.call(Request::new(())).is_ok(), "any certificate of the CA");
        assert!(gate.call(Request::new(())).is_err(), "plaintext with a name lets nobody in");
    }

    #[test]
    fn what_is_no_certificate_names_nobody() {
        let garbage = CertificateDer::from(vec![0x30, 0x03, 1, 2, 3]);
        assert!(Holder::of(Some(&[garbage])).0.is_empty());
        assert!(Holder::of(None).0.is_empty());
    }
}
