//! Raft mutual TLS tests with three in-process stores: peer authentication, rolling migration to a
//! named cluster, and CA rotation under load.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use higuma_model::{
    Audience, ClusterName, Draft, Key, Operation, Owner, RequestId, Spec, Timestamp, Transaction,
    ZoneRevocations,
};
use higuma_rest::members_tls;
use higuma_serve::pki::{Authority, CertInfo, IssuedCert, Subject, write_certificate, write_key};
use higuma_serve::{Transport, TransportPaths};
use higuma_store::{Cluster, MemberNames, Options, SecretsKeys, Store, Timers, WriteError};
use higuma_testkit::{loopback, poll_until};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

const DAY: Duration = Duration::from_hours(24);
/// Allows for elections on a busy machine and for file polling every few seconds.
const TIMEOUT: Duration = Duration::from_secs(60);

fn name() -> ClusterName {
    "prod".parse().unwrap()
}

fn put(random: u64, name: &str) -> Transaction {
    // Once the store has forgotten a request, it rejects those that are no newer.
    let now = Timestamp(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap());
    Transaction {
        id: RequestId { at: now, random },
        at: now,
        writer: Owner::Global,
        preconditions: vec![],
        checks: vec![],
        options: higuma_model::WriteOptions::default(),
        operations: vec![Operation::Put(Draft {
            key: Key::mesh_resource(name),
            audience: Audience::AllZones,
            labels: BTreeMap::new(),
            spec: Spec::Json("{}".into()),
            status: None,
        })],
    }
}

/// Returns the loopback address shared by all test nodes.
fn listen_ip() -> IpAddr {
    static IP: LazyLock<IpAddr> = LazyLock::new(loopback);
    *IP
}

/// Issues a certificate for the shared address with the given URI SANs.
fn issue(ca: &Authority, uris: &[String]) -> IssuedCert {
    let subject = Subject { ips: vec![listen_ip()], uris: uris.to_vec(), ..Subject::default() };
    ca.issue(&subject, DAY).unwrap()
}

fn der(issued: &IssuedCert) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(issued.certificate_pem.as_bytes()).unwrap()
}

/// A cluster whose nodes have their own TLS files and can be restarted individually.
struct TestCluster {
    dir: tempfile::TempDir,
    members: BTreeMap<u64, String>,
    transports: BTreeMap<u64, Transport>,
    stores: BTreeMap<u64, Store>,
    watchers: JoinSet<anyhow::Result<()>>,
    stop: CancellationToken,
    writes: AtomicU64,
}

impl TestCluster {
    /// Starts three nodes with certificates from `issue`.
    async fn open(
        ca: &Authority,
        issue: impl Fn(u64) -> IssuedCert,
        cluster_name: Option<ClusterName>,
    ) -> Self {
        higuma_serve::install_crypto_provider();
        let mut members = BTreeMap::new();
        // The kernel could assign a released port again, to the next node.
        let mut reserved = Vec::new();
        for id in 1..=3 {
            let listener = TcpListener::bind((listen_ip(), 0)).await.unwrap();
            members.insert(id, listener.local_addr().unwrap().to_string());
            reserved.push(listener);
        }
        drop(reserved);

        let mut nodes = Self {
            dir: tempfile::tempdir().unwrap(),
            members,
            transports: BTreeMap::new(),
            stores: BTreeMap::new(),
            watchers: JoinSet::new(),
            stop: CancellationToken::new(),
            writes: AtomicU64::new(1),
        };
        for id in 1..=3 {
            nodes.put_ca(id, ca.certificate_pem());
            nodes.put_identity(id, &issue(id));
            let transport = Transport::load(&nodes.paths(id)).unwrap();
            nodes.watchers.spawn(transport.clone().watch_files(nodes.stop.clone()));
            nodes.transports.insert(id, transport);
        }
        let (one, two, three) = tokio::join!(
            nodes.store(1, cluster_name.clone()),
            nodes.store(2, cluster_name.clone()),
            nodes.store(3, cluster_name.clone())
        );
        nodes.stores = BTreeMap::from([(1, one), (2, two), (3, three)]);
        nodes
    }

    fn paths(&self, id: u64) -> TransportPaths {
        let path = |prefix: &str| self.dir.path().join(format!("{prefix}-{id}.pem"));
        TransportPaths { ca: path("ca"), cert: path("cert"), key: path("key") }
    }

    fn put_ca(&self, id: u64, pem: &str) {
        write_certificate(&self.paths(id).ca, pem).unwrap();
    }

    fn put_identity(&self, id: u64, identity: &IssuedCert) {
        write_certificate(&self.paths(id).cert, &identity.certificate_pem).unwrap();
        write_key(&self.paths(id).key, &identity.key_pem).unwrap();
    }

    async fn store(&self, id: u64, cluster_name: Option<ClusterName>) -> Store {
        let bind = async || TcpListener::bind(&self.members[&id]).await;
        let listener = poll_until("the address is free", TIMEOUT, bind, Result::is_ok).await;
        Store::open(Options {
            data_dir: self.dir.path().join(id.to_string()),
            node: id,
            members: self.members.clone(),
            listener: Some(listener.unwrap().unwrap()),
            tls: Some(members_tls(&self.transports[&id], cluster_name.map(MemberNames::Nodes))),
            timers: Timers::default(),
            secrets_keys: SecretsKeys::default(),
            mutant: None,
        })
        .await
        .unwrap()
    }

    /// Gracefully restarts a node.
    async fn restart(&mut self, id: u64, cluster_name: Option<ClusterName>) {
        self.stores.remove(&id).unwrap().shutdown().await;
        let opened = self.store(id, cluster_name).await;
        self.stores.insert(id, opened);
    }

    /// Writes through a node, retrying transient errors.
    async fn write(&self, via: u64) {
        let random = self.writes.fetch_add(1, Ordering::Relaxed);
        let transaction = put(random, &format!("m{random}"));
        let write = async || self.stores[&via].write(&transaction).await;
        let is_final = |written: &Result<_, _>| {
            matches!(written, Ok(_) | Err(WriteError::Rejected(_) | WriteError::TooLarge(_)))
        };
        poll_until("a write", TIMEOUT, write, is_final).await.unwrap().unwrap();
    }

    async fn leader(&self) -> u64 {
        let probe = async || self.stores[&1].cluster().await.leader;
        poll_until("a leader", TIMEOUT, probe, Option::is_some).await.unwrap().unwrap()
    }

    /// Returns the certificate that a node's Raft port presents to `client`.
    async fn server_certificate(
        &self,
        id: u64,
        client: &Transport,
    ) -> Result<CertificateDer<'static>, String> {
        server_certificate(&self.members[&id], client).await.map_err(|error| error.to_string())
    }

    /// Waits until a node's Raft port presents `identity`.
    async fn wait_for_certificate(&self, id: u64, identity: &IssuedCert, client: &Transport) {
        let description = format!("node {id} presents its new certificate");
        let is_expected = |presented: &Result<_, _>| *presented == Ok(der(identity));
        let presented = async || self.server_certificate(id, client).await;
        poll_until(&description, TIMEOUT, presented, is_expected).await.unwrap().unwrap();
    }

    /// Replaces every node's CA file and waits for the reload.
    async fn trust(&self, pem: &str) {
        for id in 1..=3 {
            self.put_ca(id, pem);
        }
        for (id, transport) in &self.transports {
            let description = format!("node {id} reloads its CA file");
            let used = async || transport.ca_pem();
            poll_until(&description, TIMEOUT, used, |used| used == pem).await.unwrap();
        }
    }

    /// Waits until every node can reach all its peers.
    async fn wait_healthy(&self) {
        let is_healthy =
            |cluster: &Cluster| cluster.members.iter().all(|member| member.state.is_ok());
        for (id, store) in &self.stores {
            let cluster = async || store.cluster().await;
            let description = format!("node {id} reaches all peers");
            poll_until(&description, TIMEOUT, cluster, is_healthy).await.unwrap();
        }
    }
}

async fn server_certificate(
    address: &str,
    client: &Transport,
) -> std::io::Result<CertificateDer<'static>> {
    let stream = TcpStream::connect(address).await?;
    let connector = tokio_rustls::TlsConnector::from(client.grpc_client());
    let mut stream = connector.connect(ServerName::from(listen_ip()), stream).await?;
    // In TLS 1.3 the server verifies the client after the client's handshake ends, so await a
    // reply.
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await?;
    stream.read_u8().await?;
    Ok(stream.get_ref().1.peer_certificates().unwrap()[0].clone())
}

/// A continuous write load on every node, without retries.
struct Load {
    stop: Arc<AtomicBool>,
    completed: Arc<AtomicU64>,
    writers: JoinSet<(u64, Vec<String>)>,
}

impl Load {
    fn start(nodes: &TestCluster) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let completed = Arc::new(AtomicU64::new(0));
        let mut writers = JoinSet::new();
        for (id, store) in &nodes.stores {
            let (id, store, stop) = (*id, store.clone(), stop.clone());
            let completed = completed.clone();
            writers.spawn(async move {
                let (mut count, mut failed) = (0, Vec::new());
                while !stop.load(Ordering::Relaxed) {
                    let transaction = put((id << 32) + count, &format!("load-{id}"));
                    if let Err(error) = store.write(&transaction).await {
                        failed.push(format!("node {id}: {error}"));
                    }
                    count += 1;
                    completed.fetch_add(1, Ordering::Relaxed);
                }
                (count, failed)
            });
        }
        Self { stop, completed, writers }
    }

    /// Waits until `count` more writes have completed.
    async fn wait_for_writes(&self, count: u64) {
        let target = self.completed.load(Ordering::Relaxed) + count;
        let completed = async || self.completed.load(Ordering::Relaxed);
        poll_until("more writes", TIMEOUT, completed, |done| *done >= target).await.unwrap();
    }

    /// Stops the load, asserts that no write failed, and returns the number of writes.
    async fn finish(mut self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        let mut total = 0;
        while let Some(joined) = self.writers.join_next().await {
            let (count, failed) = joined.unwrap();
            assert!(failed.is_empty(), "{} of {count} failed: {:?}", failed.len(), failed.first());
            total += count;
        }
        total
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rotates_ca_under_load_without_errors() {
    let (old, new) = (Authority::generate("old", DAY), Authority::generate("new", DAY));
    let (old, new) = (old.unwrap(), new.unwrap());
    let mut nodes =
        TestCluster::open(&old, |id| issue(&old, &[name().node_uri(id)]), Some(name())).await;
    nodes.write(nodes.leader().await).await;
    nodes.wait_healthy().await;
    let load = Load::start(&nodes);

    let both = format!("{}{}", old.certificate_pem(), new.certificate_pem());
    nodes.trust(&both).await;
    load.wait_for_writes(8).await;
    let old_client = issue(&old, &[]);
    let old_client =
        Transport::from_pem(&both, &old_client.certificate_pem, &old_client.key_pem).unwrap();
    assert!(nodes.server_certificate(1, &old_client).await.is_ok(), "the old CA is still trusted");
    for id in 1..=3 {
        let renewed = issue(&new, &[name().node_uri(id)]);
        nodes.put_identity(id, &renewed);
        nodes.wait_for_certificate(id, &renewed, &old_client).await;
        load.wait_for_writes(8).await;
    }
    nodes.trust(new.certificate_pem()).await;
    load.wait_for_writes(8).await;
    let error = nodes.server_certificate(2, &old_client).await.unwrap_err();
    assert!(error.contains("UnknownCA"), "the old CA is no longer trusted: {error}");
    let written = load.finish().await;
    assert!(written > 30, "{written} writes");

    // Restart the nodes to replace the connections that stayed open during the rotation.
    for id in 1..=3 {
        nodes.restart(id, Some(name())).await;
        nodes.write(id % 3 + 1).await;
        nodes.wait_healthy().await;
    }
    nodes.stop.cancel();
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_sets_and_unsets_cluster_name() {
    let ca = Authority::generate("ca", DAY).unwrap();
    let mut nodes = TestCluster::open(&ca, |_| issue(&ca, &[]), None).await;
    let leader = nodes.leader().await;
    nodes.write(leader).await;
    for id in 1..=3 {
        let renewed = issue(&ca, &[name().node_uri(id)]);
        nodes.put_identity(id, &renewed);
        nodes.wait_for_certificate(id, &renewed, &nodes.transports[&id]).await;
    }
    let followers: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let leader_last = [followers[0], followers[1], leader];
    let leader_first = [leader, followers[1], followers[0]];
    for (order, to) in [(leader_last, Some(name())), (leader_first, None)] {
        for id in order {
            nodes.restart(id, to.clone()).await;
            for via in 1..=3 {
                nodes.write(via).await;
            }
            nodes.wait_healthy().await;
        }
    }
    nodes.stop.cancel();
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_node_with_wrong_certificate() {
    let ca = Authority::generate("ca", DAY).unwrap();
    let mut nodes =
        TestCluster::open(&ca, |id| issue(&ca, &[name().node_uri(id)]), Some(name())).await;
    nodes.write(nodes.leader().await).await;
    nodes.wait_healthy().await;
    let other: ClusterName = "stage".parse().unwrap();
    for uris in
        [vec![], vec![name().node_uri(2)], vec![other.node_uri(3)], vec![name().zone_uri("3")]]
    {
        let actual = uris.first().map_or("no URI", String::as_str);
        let actual = format!("it contains {actual}");
        nodes.stores.remove(&3).unwrap().shutdown().await;
        nodes.put_identity(3, &issue(&ca, &uris));
        // The node would refuse to start with a cluster name, so omit the name as an attacker
        // would.
        nodes.transports.insert(3, Transport::load(&nodes.paths(3)).unwrap());
        let opened = nodes.store(3, None).await;
        nodes.stores.insert(3, opened);
        let required = format!("must contain {}", name().node_uri(3));
        for (from, to) in [(3, 1), (3, 2), (1, 3), (2, 3)] {
            let state = async || {
                let cluster = nodes.stores[&from].cluster().await;
                let member = cluster.members.into_iter().find(|member| member.id == to);
                member.unwrap().state.map_err(|reason| reason.to_string())
            };
            let is_rejected = |state: &Result<_, String>| matches!(state, Err(reason) if reason.contains(&required) && reason.contains(&actual));
            let description = format!("node {from} reports the certificate error for node {to}");
            let reason =
                poll_until(&description, TIMEOUT, state, is_rejected).await.unwrap().unwrap_err();
            assert!(reason.contains("higuma generate cluster-tls --cluster-name prod"), "{reason}");
        }
        nodes.write(1).await;
        let version = nodes.stores[&1].snapshot().version();
        assert!(nodes.stores[&3].snapshot().version() < version, "node 3 must not replicate");
        let error = nodes.stores[&3].write(&put(u64::MAX, "x")).await.unwrap_err();
        let not_applied = matches!(error, WriteError::NoLeader(_) | WriteError::Busy(_));
        assert!(not_applied, "{error}");
    }
    nodes.put_identity(3, &issue(&ca, &[name().node_uri(3)]));
    nodes.transports.insert(3, Transport::load(&nodes.paths(3)).unwrap());
    nodes.restart(3, Some(name())).await;
    nodes.wait_healthy().await;
    nodes.stop.cancel();
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_zone_certificate_is_disconnected_until_replaced() {
    let ca = Authority::generate("ca", DAY).unwrap();
    let certificates = [(); 4].map(|()| issue(&ca, &[name().zone_uri("east")]));
    let nodes = TestCluster::open(&ca, |id| certificates[id as usize].clone(), None).await;
    let leader = nodes.leader().await;
    nodes.wait_healthy().await;
    let revoked = leader % 3 + 1;
    let client = &nodes.transports[&revoked];
    nodes.server_certificate(leader, client).await.unwrap();
    nodes.write(revoked).await;

    let serial = CertInfo::from_der(&client.certificate()).unwrap().serial_hex();
    let list = ZoneRevocations { serials: [(serial, 0)].into(), ..ZoneRevocations::default() };
    let revoke = Transaction { operations: vec![Operation::Put(list.draft("east"))], ..put(0, "") };
    let write = async || nodes.stores[&leader].write(&revoke).await;
    let version =
        poll_until("the revocation", TIMEOUT, write, Result::is_ok).await.unwrap().unwrap();
    nodes.write(leader).await;
    assert!(nodes.server_certificate(leader, client).await.is_err(), "a new connection");
    for (from, to) in [(leader, revoked), (revoked, leader)] {
        let members = nodes.stores[&from].cluster().await.members;
        assert!(members[to as usize - 1].state.is_err(), "node {from} still reaches node {to}");
    }
    assert!(
        nodes.stores[&revoked].snapshot().version() <= version,
        "the revoked node received a later entry"
    );

    nodes.put_identity(revoked, &certificates[0]);
    nodes.wait_healthy().await;
    nodes.write(revoked).await;
}
