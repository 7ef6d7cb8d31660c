//! Tests for dead connections and unreachable peers.

use std::sync::{Arc, OnceLock};

use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::bootstrap::BootstrapState;
use crate::identity::DataDir;
use crate::proto::raft_server::RaftServer;
use crate::raft::service::Service;
use crate::upgrade::SupportedVersions;

fn transport(address: &str) -> Transport {
    let members = [(1, "127.0.0.1:1"), (2, address)];
    let members = members.map(|(id, address)| (id, address.to_owned()));
    Transport { node: 1, members: members.into(), has_listener: true, tls: None }
}

fn network(address: &str) -> Network {
    let links = Links::new(transport(address), ClusterId(1));
    Network { links: Arc::new(links), log: LogReader::default() }
}

#[tokio::test]
async fn replaces_unresponsive_connection() {
    let dir = tempfile::tempdir().unwrap();
    let bootstrap_state = BootstrapState::new(DataDir::lock(dir.path()).unwrap(), 2, None);
    let bootstrap_state = Arc::new(bootstrap_state);
    let (supported_versions, raft_node) = (SupportedVersions::CURRENT, Arc::new(OnceLock::new()));
    let stop = CancellationToken::new();
    let service =
        Service { node: 2, bootstrap_state, joining: false, supported_versions, raft_node, stop };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        // Simulate a partition: the first connection gets neither a response nor a reset.
        let blackholed = listener.accept().await;
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let server = tonic::transport::Server::builder().add_service(RaftServer::new(service));
        let result = server.serve_with_incoming(incoming).await;
        drop(blackholed);
        result
    });
    let client = transport(&address).client(2, &address, None).unwrap();
    let reconnect = async {
        loop {
            let mut client = client.clone();
            let hello = client.hello(proto::HelloRequest { from: 1 });
            if let Ok(Ok(_)) = tokio::time::timeout(Duration::from_millis(500), hello).await {
                return;
            }
        }
    };
    let timeout = 4 * (PING_INTERVAL + PING_TIMEOUT);
    tokio::time::timeout(timeout, reconnect).await.expect("the client should reconnect");
}

#[tokio::test]
async fn prefers_configured_address_over_logged_address() {
    let mut network = network("127.0.0.1:2");
    let logged_peer = Peer { address: "no address".to_owned() };
    assert!(network.new_client(2, &logged_peer).await.client.is_ok());
}

/// openraft backs off by delaying the first append. Connecting earlier would retry a failed member
/// in a tight loop.
#[tokio::test]
async fn connects_only_when_append_is_ready() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let mut network = network(&address);
    let mut connection = network.new_client(2, &Peer { address }).await;
    let (mut append_tx, appends) = futures::channel::mpsc::channel(1);
    let option = RPCOption::new(Duration::from_millis(100));
    let mut responses = connection.stream_append(appends, option).await.unwrap();
    let mut connected = future::select(responses.next(), Box::pin(listener.accept()));
    let early = tokio::time::timeout(Duration::from_millis(200), &mut connected).await;
    assert!(early.is_err(), "connected with nothing to send");
    let vote = VoteOf::<Types>::from(proto::Vote::default());
    let append =
        AppendEntriesRequest { vote, prev_log_id: None, entries: vec![], leader_commit: None };
    append_tx.try_send(append).unwrap();
    let connected = tokio::time::timeout(CONNECT_TIMEOUT * 20, connected).await;
    assert!(matches!(connected, Ok(future::Either::Right(_))), "should connect for the append");
}
