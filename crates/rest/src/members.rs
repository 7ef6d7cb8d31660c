//! How the members of a store are named on the command line, and how they talk to each other.

use std::collections::BTreeMap;
use std::str::FromStr;

use axum::extract::Request;
use axum::middleware::map_request;
use higuma_serve::{ClientAuth, HttpServer, Peer, Transport};
use higuma_store::{MemberNames, NodeId, PING_INTERVAL, PING_TIMEOUT, Serve, Tls};

/// Mutual TLS between members, whose certificates carry `names` where there are any.
pub fn members_tls(transport: &Transport, names: Option<MemberNames>) -> Tls {
    let (client, server) = (transport.grpc_client(), transport.grpc_server(ClientAuth::Required));
    let serve: Serve = Box::new(|listener, routes, revocation, stop| {
        let router = routes.prepare().into_axum_router().layer(map_request(show_certificate));
        let served = HttpServer::new(listener, router)
            .tls_with_revocation(server, revocation)
            .authenticated_by_transport()
            .pings(PING_INTERVAL, PING_TIMEOUT)
            .run(stop);
        let served = async {
            if let Err(error) = served.await {
                tracing::error!(%error, "the Raft endpoint ended");
            }
        };
        Box::pin(served) as _
    });
    Tls { serve, client, names }
}

/// The store reads the certificate, and knows no server.
async fn show_certificate(mut request: Request) -> Request {
    let extensions = request.extensions_mut();
    if let Some(shown) = extensions.get::<Peer>().and_then(|peer| peer.certificate.clone()) {
        extensions.insert(shown);
    }
    request
}

/// `N=HOST:PORT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberFlag {
    pub id: NodeId,
    pub address: String,
}

impl FromStr for MemberFlag {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("{text:?} is not of the form N=HOST:PORT, such as 1=10.0.0.1:5684");
        let (id, address) = text.split_once('=').ok_or_else(wrong)?;
        let id = id.trim().parse().ok().filter(|id| *id > 0).ok_or_else(wrong)?;
        let (host, port) = address.rsplit_once(':').ok_or_else(wrong)?;
        if host.is_empty() || port.parse::<u16>().is_err() {
            return Err(wrong());
        }
        Ok(Self { id, address: address.trim().to_owned() })
    }
}

/// A list of members that can't be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadMembers {
    #[error("--members names the address {0} twice")]
    Address(String),
    #[error("--members names node {0} twice")]
    Node(NodeId),
}

/// The members by number.
///
/// # Errors
/// A number or an address that is given twice.
pub fn member_list(flags: &[MemberFlag]) -> Result<BTreeMap<NodeId, String>, BadMembers> {
    let mut members = BTreeMap::new();
    for MemberFlag { id, address } in flags {
        if members.values().any(|known| known == address) {
            return Err(BadMembers::Address(address.clone()));
        }
        if members.insert(*id, address.clone()).is_some() {
            return Err(BadMembers::Node(*id));
        }
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_numbers_with_addresses() {
        let parse = str::parse::<MemberFlag>;
        let member = parse("2=10.0.0.2:5684").unwrap();
        assert_eq!((member.id, member.address.as_str()), (2, "10.0.0.2:5684"));
        for wrong in ["", "2", "x=a:1", "0=a:1", "1=a", "1=:5684", "1=a:99999"] {
            assert!(parse(wrong).unwrap_err().contains("N=HOST:PORT"), "{wrong}");
        }
    }
}
