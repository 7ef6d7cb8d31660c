//! The gRPC endpoint for Raft peers.

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::server::TcpIncoming;

use super::network::{MAX_MESSAGE_BYTES, PING_INTERVAL, PING_TIMEOUT};
use super::progress::ReportProgress;
use super::revocation::Revocations;
use super::service::Service;
use super::tls::PeerAuthn;
use crate::options::{MemberNames, Tls};
use crate::proto::raft_server::RaftServer;

pub(crate) fn serve(
    tasks: &mut JoinSet<()>,
    listener: tokio::net::TcpListener,
    tls: Option<(Tls, Revocations)>,
    service: Service,
    stop: CancellationToken,
) {
    let names = tls.as_ref().and_then(|(tls, _)| tls.names.clone());
    let routes = routes(service, names);
    match tls {
        Some((tls, revocations)) => {
            drop(tasks.spawn((tls.serve)(listener, routes, revocations.check(), stop)))
        }
        None => drop(tasks.spawn(serve_plaintext(listener, routes, stop))),
    }
}

/// Returns the routes of the peer service.
pub(crate) fn routes(service: Service, names: Option<MemberNames>) -> Routes {
    let authn = PeerAuthn { node: service.node, names };
    let raft_node = service.raft_node.clone();
    let inner = RaftServer::new(service)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    Routes::new(InterceptedService::new(ReportProgress { inner, raft_node }, authn))
}

/// Serves without TLS, for peers on the same host.
async fn serve_plaintext(
    listener: tokio::net::TcpListener,
    routes: Routes,
    stop: CancellationToken,
) {
    // Keepalives close the streams of a peer whose host has failed.
    let router = tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
        .add_routes(routes);
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    if let Err(error) = router.serve_with_incoming_shutdown(incoming, stop.cancelled()).await {
        tracing::error!(%error, "Raft endpoint failed");
    }
}
