//! Tests for races during cluster bootstrap.

use std::sync::{Arc, OnceLock};

use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_stream::wrappers::TcpListenerStream;

use super::*;
use crate::proto::raft_server::RaftServer;
use crate::raft::service::Service;
use crate::upgrade::SupportedVersions;

const CLUSTER: ClusterId = ClusterId(7);
const TIMEOUT: Duration = Duration::from_secs(20);

fn bootstrap_state(
    dir: &tempfile::TempDir,
    node: NodeId,
    cluster: Option<ClusterId>,
) -> BootstrapState {
    BootstrapState::new(DataDir::lock(dir.path()).unwrap(), node, cluster)
}

fn links(node: NodeId, peers: &[(NodeId, String)]) -> Transport {
    let local = (node, "127.0.0.1:1".to_owned());
    Transport {
        node,
        members: peers.iter().cloned().chain([local]).collect(),
        has_listener: true,
        tls: None,
    }
}

#[tokio::test]
async fn wiped_founder_does_not_bootstrap_while_peers_start() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    // The peer knows its cluster ID but is still reading its log.
    let starting = Arc::new(bootstrap_state(&dirs[0], 2, Some(CLUSTER)));
    let raft_node = Arc::new(OnceLock::new());
    let stop = CancellationToken::new();
    let service = Service {
        node: 2,
        bootstrap_state: starting,
        joining: false,
        supported_versions: SupportedVersions::CURRENT,
        raft_node,
        stop: stop.clone(),
    };
    let server = tonic::transport::Server::builder().add_service(RaftServer::new(service));
    let mut tasks = JoinSet::new();
    tasks.spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));

    let empty = bootstrap_state(&dirs[1], 1, None);
    let links = links(1, &[(2, address)]);
    let result = tokio::time::timeout(TIMEOUT, join(&empty, &links, &stop)).await.unwrap();
    assert!(matches!(result, Err(BootstrapError::Wiped { peer: 2, .. })), "{result:?}");
    assert_eq!(empty.cluster().await, None, "no cluster ID should be persisted");
}

#[tokio::test]
async fn join_sees_previously_adopted_cluster_id() {
    let dir = tempfile::tempdir().unwrap();
    let state = bootstrap_state(&dir, 2, None);
    state.adopt(CLUSTER, false).await.unwrap();
    let links = links(2, &[(1, "127.0.0.1:1".to_owned())]);
    let stop = CancellationToken::new();
    let result = tokio::time::timeout(TIMEOUT, join(&state, &links, &stop)).await;
    assert_eq!(result.expect("join should see the cluster ID").unwrap(), CLUSTER);
}

#[tokio::test]
async fn partially_added_node_does_not_bootstrap() {
    let temp = tempfile::tempdir().unwrap();
    let state = bootstrap_state(&temp, 4, None);
    state.adopt(CLUSTER, true).await.unwrap();
    drop(state);
    let options = crate::Options {
        data_dir: temp.path().to_owned(),
        node: 4,
        members: BTreeMap::from([(4, "127.0.0.1:1".to_owned())]),
        listener: None,
        tls: None,
        timers: crate::Timers::default(),
        secrets_keys: crate::SecretsKeys::default(),
        mutant: None,
    };
    let result = tokio::time::timeout(TIMEOUT, crate::Store::open(options)).await.unwrap();
    let message = result.err().expect("open should fail").to_string();
    assert!(
        message.contains("did not finish joining cluster") && message.contains("--join"),
        "{message}"
    );
}
