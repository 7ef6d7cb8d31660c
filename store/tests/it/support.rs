//! The cluster fixture and transaction builders.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use higuma_model::{
    Audience, ClusterVersion, Draft, Key, Labels, Operation, Owner, RequestId, Snapshot, Spec,
    Timestamp, Transaction, WriteOptions,
};
use higuma_store::{
    BackupMetadata, DataDirError, Mutant, OpenError, Options, Retention, SecretsKeys, Store,
    SupportedVersions, Timers, write_backup,
};
use higuma_testkit::{free_addr, poll_until};
use tokio::net::TcpListener;
use tokio::time::Instant;

/// Long enough for many elections with the default timers on a loaded machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// Retention so short that a hundred writes trigger several snapshots and purges.
pub(crate) const SHORT_RETENTION: Retention =
    Retention { entries: 40, bytes: 128 << 20, keep: 5, min_free_bytes: 0, ..Retention::SMALL };
/// The cluster versions of the previous release.
pub(crate) const PREVIOUS: SupportedVersions =
    SupportedVersions { oldest: ClusterVersion::FIRST, newest: ClusterVersion::FIRST };

/// The addresses, data directories and settings of an in-process cluster.
pub(crate) struct TestCluster {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) members: BTreeMap<u64, String>,
    pub(crate) mutant: Option<Mutant>,
    pub(crate) timers: Timers,
    pub(crate) retention: Retention,
}

impl TestCluster {
    /// Picks free addresses for nodes 1 to `size`, without starting them.
    pub(crate) fn new(size: u64) -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
            members: (1..=size).map(|id| (id, free_addr().to_string())).collect(),
            mutant: None,
            timers: Timers::default(),
            retention: Retention::default(),
        }
    }

    pub(crate) fn with_retention(self, retention: Retention) -> Self {
        Self { retention, ..self }
    }

    pub(crate) fn path(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    /// Returns the options of an initial member.
    pub(crate) async fn options(&self, id: u64) -> Options {
        let listener = bind(self.members[&id].parse().unwrap()).await;
        Options { members: self.members.clone(), ..self.join_options(id, listener) }
    }

    /// Returns the options of a node that waits to be added.
    pub(crate) fn join_options(&self, id: u64, listener: TcpListener) -> Options {
        Options {
            node: id,
            members: BTreeMap::new(),
            listener: Some(listener),
            timers: self.timers,
            mutant: self.mutant,
            ..single_node(&self.path(id))
        }
    }

    pub(crate) async fn open(&self, id: u64) -> Result<Store, OpenError> {
        self.open_in(id, &self.path(id)).await
    }

    pub(crate) async fn open_in(&self, id: u64, dir: &Path) -> Result<Store, OpenError> {
        let options = Options { data_dir: dir.to_owned(), ..self.options(id).await };
        Store::open_with(options, self.retention).await
    }

    /// Opens a node as another release, retrying while the previous store still holds the lock.
    pub(crate) async fn open_as(
        &self,
        id: u64,
        versions: SupportedVersions,
    ) -> Result<Store, OpenError> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match Store::open_supporting(self.options(id).await, self.retention, versions).await {
                Err(OpenError::DataDir(DataDirError::Locked { .. }))
                    if Instant::now() < deadline => {}
                opened => return opened,
            }
        }
    }

    pub(crate) async fn open_all(&self) -> BTreeMap<u64, Store> {
        self.open_each(async |id| self.open(id).await).await
    }

    /// Opens all members concurrently, checks that they form one cluster, and waits for a leader.
    pub(crate) async fn open_each(
        &self,
        open: impl AsyncFn(u64) -> Result<Store, OpenError>,
    ) -> BTreeMap<u64, Store> {
        let opened = join_all(self.members.keys().map(|id| open(*id))).await;
        let stores: Vec<Store> = opened.into_iter().map(Result::unwrap).collect();
        let ids: Vec<_> = stores.iter().map(Store::cluster_id).collect();
        assert!(ids.windows(2).all(|pair| pair[0] == pair[1]), "cluster IDs differ: {ids:?}");

        let stores = self.members.keys().copied().zip(stores).collect();
        agreed_leader(&stores).await;
        stores
    }
}

/// Returns the options of a single node without a listener.
pub(crate) fn single_node(dir: &Path) -> Options {
    Options {
        data_dir: dir.to_owned(),
        node: 1,
        members: BTreeMap::from([(1, "127.0.0.1:1".to_owned())]),
        listener: None,
        tls: None,
        timers: Timers::default(),
        secrets_keys: SecretsKeys::default(),
        mutant: None,
    }
}

/// Binds `address`, retrying until the previous store has released it.
pub(crate) async fn bind(address: SocketAddr) -> TcpListener {
    let bind = async || TcpListener::bind(address).await;
    poll_until("the address to be free", TIMEOUT, bind, Result::is_ok).await.unwrap().unwrap()
}

pub(crate) async fn shutdown(stores: impl IntoIterator<Item = Store>) {
    for store in stores {
        store.shutdown().await;
    }
}

pub(crate) fn transaction(id: u64, operation: Operation) -> Transaction {
    Transaction {
        id: RequestId { at: Timestamp(1_000), random: id },
        at: Timestamp(1_000),
        writer: Owner::Global,
        preconditions: vec![],
        checks: vec![],
        operations: vec![operation],
        options: WriteOptions::default(),
    }
}

pub(crate) fn put_resource(id: u64, key: Key, audience: Audience, spec: Spec) -> Transaction {
    let draft = Draft { key, audience, labels: Labels::new(), spec, status: None };
    transaction(id, Operation::Put(draft))
}

pub(crate) fn put(id: u64, mesh: &str, spec: &str) -> Transaction {
    put_resource(id, Key::mesh_resource(mesh), Audience::AllZones, Spec::Json(spec.into()))
}

/// Writes a transaction, without retrying, and returns its version.
pub(crate) async fn write(store: &Store, transaction: &Transaction) -> u64 {
    match store.write(transaction).await {
        Ok(version) => version,
        Err(error) => panic!("a write through node {} failed: {error}", store.node()),
    }
}

/// Waits until all `stores` follow the same one of them, and returns its ID.
///
/// A new member follows the founder from its first heartbeat, but cannot campaign before the log
/// has told it the membership. This waits for that too, so that the leader can be replaced.
pub(crate) async fn agreed_leader(stores: &BTreeMap<u64, Store>) -> u64 {
    for store in stores.values() {
        let last_index = async || store.local_state().last_index;
        poll_until("the first entries", TIMEOUT, last_index, |index| *index > 0).await.unwrap();
    }

    let known_leaders = async || stores.values().map(Store::leader).collect::<BTreeSet<_>>();
    let is_agreed = |leaders: &BTreeSet<Option<u64>>| {
        leaders.len() == 1 && leaders.iter().flatten().any(|leader| stores.contains_key(leader))
    };
    let leaders = poll_until("a leader", TIMEOUT, known_leaders, is_agreed).await.unwrap();
    leaders.into_iter().flatten().next().unwrap()
}

/// Writes a 3 kB Mesh for each number and returns the last version. Batches of 50 let snapshots
/// start in between.
pub(crate) async fn write_all(store: &Store, numbers: std::ops::Range<u64>) -> u64 {
    let spec = format!("{{\"v\":\"{}\"}}", "x".repeat(3_000));
    let puts: Vec<_> = numbers.map(|number| put(number, &format!("m{number}"), &spec)).collect();
    let mut last = 0;
    for batch in puts.chunks(50) {
        last = join_all(batch.iter().map(|put| write(store, put))).await.into_iter().max().unwrap();
    }
    last
}

pub(crate) fn backup_bytes(state: &Snapshot, node: u64) -> Vec<u8> {
    let metadata =
        BackupMetadata { created_at: Timestamp(9), node, binary_version: "test".to_owned() };
    let mut bytes = Vec::new();
    let mut sink = |chunk: &[u8]| {
        bytes.extend_from_slice(chunk);
        Ok(())
    };
    write_backup(state, &metadata, &mut sink).unwrap();
    bytes
}
