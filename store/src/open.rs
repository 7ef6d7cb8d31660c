//! Store startup: opens the data directory and bootstraps or rejoins the cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};

use futures::future::BoxFuture;
use higuma_model::{ClusterId, Snapshot};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::bootstrap::{self, BootstrapError, BootstrapState};
use crate::disk_space::{DiskSpace, Volume, put_rejection};
use crate::history::{Backfiller, Compactor, History, HistoryWriter};
use crate::host::{self, Directory};
use crate::identity::{DataDir, DataDirError, Identity};
use crate::latency::LatencyHistogram;
use crate::log::disk::SyncMode;
use crate::log::{self, RepairMode};
use crate::options::{Mutant, NodeId, Options, Timers};
use crate::raft::config::config;
use crate::raft::disk_monitor::{DiskMonitor, DiskStatus};
use crate::raft::election::Elections;
use crate::raft::endpoint;
use crate::raft::history_source::HistorySource;
use crate::raft::link::Links;
use crate::raft::log_storage::{LogStorage, OpenLogError};
use crate::raft::log_writer::LogWriter;
use crate::raft::membership::MembershipWatcher;
use crate::raft::network::{Network, Transport, TransportTls};
use crate::raft::node::{NodeParts, Raft, RaftNode};
use crate::raft::retention::{LogCompactor, Retention, Watermarks};
use crate::raft::service::Service;
use crate::raft::state_machine::{AppliedState, SnapshotFiles, StateMachine};
use crate::raft::thread::{RaftThread, run_on_raft_thread};
use crate::raft::types::{LogId, Peer};
use crate::raft::upgrade;
use crate::secrets::{self, DecryptError, SecretsKeys};
use crate::snapshot::{SnapshotError, SnapshotScan, State};
use crate::store::{Inner, SharedProbe, Store};
use crate::upgrade::{SupportedVersions, UnsupportedVersion};

/// An error opening a store.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("this node ({0}) is not in the member list {1:?}")]
    NotAMember(NodeId, Vec<NodeId>),
    #[error("a multi-node cluster requires a Raft listen address")]
    NoListener,
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error(transparent)]
    Log(#[from] OpenLogError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error("failed to read this node's log: {0}")]
    Secret(#[from] DecryptError),
    #[error("failed to start the Raft thread: {0}")]
    Thread(std::io::Error),
    #[error("failed to start the history thread: {0}")]
    History(std::io::Error),
    /// The cluster version is unsupported. The disk was not modified.
    #[error(transparent)]
    Version(#[from] UnsupportedVersion),
    #[error("failed to start Raft: {0}")]
    Raft(String),
}

impl Store {
    /// Opens this member's store and returns once it belongs to a bootstrapped cluster. The initial
    /// bootstrap waits until every member is up.
    pub async fn open(options: Options) -> Result<Self, OpenError> {
        Self::open_with(options, Retention::default()).await
    }

    /// Opens the store with custom log retention.
    pub async fn open_with(options: Options, retention: Retention) -> Result<Self, OpenError> {
        Self::open_with_versions(options, retention, SupportedVersions::CURRENT).await
    }

    /// Opens the store with a custom range of supported cluster versions.
    ///
    /// An `async fn` is compiled in each crate that awaits it. Boxing compiles Raft only here.
    pub(crate) fn open_with_versions(
        options: Options,
        retention: Retention,
        supported_versions: SupportedVersions,
    ) -> BoxFuture<'static, Result<Self, OpenError>> {
        let open = move |thread| Self::open_on(thread, options, retention, supported_versions);
        Box::pin(async move { run_on_raft_thread(open).await.map_err(OpenError::Thread)? })
    }

    async fn open_on(
        thread: RaftThread,
        mut options: Options,
        retention: Retention,
        supported_versions: SupportedVersions,
    ) -> Result<Self, OpenError> {
        let node = options.node;
        let (joining, mutant) = (options.members.is_empty(), options.mutant);
        if !joining && !options.members.contains_key(&node) {
            return Err(OpenError::NotAMember(node, options.members.into_keys().collect()));
        }
        if options.secrets_keys.first().is_none() {
            tracing::warn!(
                "CA keys and token signing keys are stored unencrypted; set --secrets-key-file"
            );
        }
        let data_dir = DataDir::lock(&options.data_dir)?;
        let stored_cluster = data_dir.identity(node)?.map(|identity| identity.cluster);
        let links = Transport {
            node,
            members: options.members.clone(),
            has_listener: options.listener.is_some(),
            tls: options.tls.as_ref().map(TransportTls::new),
        };
        let bootstrap_state = Arc::new(BootstrapState::new(data_dir.clone(), node, stored_cluster));
        let raft_node = Arc::new(OnceLock::new());
        let (stop, mut tasks) = (CancellationToken::new(), JoinSet::new());
        let service = Service {
            node,
            bootstrap_state: bootstrap_state.clone(),
            joining,
            supported_versions,
            raft_node: raft_node.clone(),
            stop: stop.clone(),
        };
        match options.listener.take() {
            Some(listener) => {
                let tls = options.tls.take().map(|tls| (tls, links.revocations()));
                endpoint::serve(&mut tasks, listener, tls, service, stop.clone());
            }
            None if options.members.len() == 1 => {}
            None if host::is_simulated() => {
                drop(tasks.spawn(host::serve(endpoint::routes(service, None), stop.clone())));
            }
            None => return Err(OpenError::NoListener),
        }
        let cluster = match stored_cluster {
            Some(cluster) => {
                if data_dir.must_distribute_id()? {
                    bootstrap::distribute_cluster_id(cluster, &links, &stop).await?;
                    data_dir.mark_id_distributed()?;
                    tracing::info!(%cluster, "sent restored cluster ID to all members");
                }
                cluster
            }
            None if joining => bootstrap::wait_until_added(&bootstrap_state, &stop).await?,
            None if Mutant::active(mutant) == Some(Mutant::RejoinWiped) => {
                bootstrap::rejoin(&bootstrap_state, &links, &stop).await?
            }
            None => bootstrap::join(&bootstrap_state, &links, &stop).await?,
        };
        let (timers, keys) = (options.timers, options.secrets_keys);
        let member = StartingNode {
            thread,
            data_dir,
            cluster,
            links,
            timers,
            mutant,
            retention,
            keys,
            supported_versions,
        };
        member.start(raft_node, stop, tasks).await
    }
}

impl Store {
    fn from_inner(inner: Inner) -> Self {
        let inner = Arc::new(inner);
        let compactor = Compactor { store: Arc::downgrade(&inner), stop: inner.stop.clone() };
        inner.spawn(compactor.run());
        let backfiller = Backfiller { store: Arc::downgrade(&inner), stop: inner.stop.clone() };
        inner.spawn(backfiller.run());
        inner.spawn(upgrade::run(inner.raft_node.clone(), inner.stop.clone()));
        inner.spawn(RaftNode::run_timers(inner.raft_node.clone(), inner.stop.clone()));
        Self { inner }
    }
}

/// A member that knows its cluster ID but has not started Raft yet.
struct StartingNode {
    thread: RaftThread,
    data_dir: DataDir,
    cluster: ClusterId,
    links: Transport,
    timers: Timers,
    mutant: Option<Mutant>,
    retention: Retention,
    keys: SecretsKeys,
    supported_versions: SupportedVersions,
}

/// A member's opened log and snapshots.
pub(crate) struct Storage {
    pub(crate) log: LogStorage,
    pub(crate) writer: LogWriter,
    pub(crate) files: Arc<SnapshotFiles>,
    pub(crate) state: Option<State>,
}

/// Opens the newest usable snapshot and the log that follows it.
pub(crate) async fn open_storage(
    data_dir: &DataDir,
    identity: Identity,
    options: log::Options,
    snapshot_sync_mode: SyncMode,
    keys: &SecretsKeys,
) -> Result<Storage, OpenError> {
    let snapshots = Directory::new(data_dir.snapshots_path()?, snapshot_sync_mode);
    // Read the snapshots first. Opening the log writes to it, and data from an incompatible version
    // must not be modified.
    let candidates = SnapshotScan::read(snapshots, identity.cluster, keys)?;
    let (mut log, writer) = LogStorage::open(data_dir, identity, options)?;
    let (files, state) = candidates.recover(log.purged().map(|id| id.index))?;
    if let Some(state) = &state {
        let result = log.reconcile_with_snapshot(LogId::from(state.position.last)).await;
        result.map_err(|error| OpenError::Raft(error.to_string()))?;
    }
    secrets::check_log(&log.reader(), state.as_ref(), keys)?;
    Ok(Storage { log, writer, files: Arc::new(files), state })
}

impl StartingNode {
    async fn start(
        self,
        raft_node: Arc<OnceLock<RaftNode>>,
        stop: CancellationToken,
        mut tasks: JoinSet<()>,
    ) -> Result<Store, OpenError> {
        let node = self.links.node;
        let (disk, disk_status) = self.check_disk();
        let identity = Identity { cluster: self.cluster, node };
        let Storage { log, writer, files, state } = self.open_storage(identity).await?;
        if let Some(found) = upgrade::stored_version(state.as_ref(), &log.reader()) {
            self.supported_versions.check(found)?;
        }
        let (failure, counters, fatal) = (log.failure(), log.counters(), log.fatal_signal());
        let watermarks = Watermarks::default();
        let source = HistorySource::new(log.reader(), files.clone(), watermarks.clone());
        let (history, history_writer) = self.start_history(source)?;
        let (outputs, applied, snapshots) = outputs(self.cluster);
        self.links.revocations().read_from(snapshots.clone());
        let start = (self.cluster, state);
        let context = (history.clone(), self.supported_versions);
        let machine = StateMachine::new(start, outputs, files.clone(), fatal.clone(), context)
            .map_err(|error| OpenError::Raft(error.to_string()))?
            .with_skip_entries(
                Mutant::active(self.mutant) == Some(Mutant::SkipEntries) && node == 1,
            );
        let log_handles = (log.reader(), counters.clone());
        let log_reader = log.reader();
        let links = Arc::new(Links::new(self.links.clone(), self.cluster));
        let raft = self.start_raft(log, machine, links.clone()).await?;
        let progress = (watermarks, applied.clone());
        let compactor =
            LogCompactor::new(raft.clone(), files.clone(), log_handles, self.retention, progress);
        tasks.spawn(compactor.run(stop.clone()));
        let (membership_watcher, membership) = MembershipWatcher::new(links, self.timers)?;
        tasks.spawn(membership_watcher.run(raft.clone(), stop.clone()));
        let elections =
            Elections::new(raft.clone(), membership.clone(), counters.clone(), self.timers);
        let elections = Arc::new(elections);
        let (status_tx, status_rx) = watch::channel(disk_status);
        let monitor = DiskMonitor {
            node,
            raft: raft.clone(),
            files: files.clone(),
            disk: Arc::new(Mutex::new(disk)),
            membership: membership.clone(),
            fatal: fatal.clone(),
            pending_change: None,
            elections: elections.clone(),
            min_free_bytes: self.retention.min_free_bytes,
            status: status_tx,
        };
        tasks.spawn(monitor.run(stop.clone()));
        let parts = NodeParts {
            raft,
            cluster: self.cluster,
            timers: self.timers,
            supported_versions: self.supported_versions,
            mutant: self.mutant,
            fatal,
            applied,
            disk_status: status_rx,
            log: log_reader,
            log_counters: counters.clone(),
            files,
            history: history.clone(),
            membership,
            elections,
            transport: self.links.clone(),
        };
        let member = RaftNode::new(parts, &stop, &mut tasks);
        self.initialize_if_founder(&member, &stop).await?;
        // Cannot fail: `open` created this cell and nothing else sets it.
        let _ = raft_node.set(member);
        Ok(Store::from_inner(Inner {
            node,
            raft_node,
            snapshots,
            failure,
            counters,
            write_latencies: LatencyHistogram::default(),
            stop,
            tasks: Mutex::new(tasks),
            force_stale_reads: Mutant::active(self.mutant) == Some(Mutant::StaleRead),
            writer: Mutex::new(Some(writer)),
            history,
            history_writer: Mutex::new(Some(history_writer)),
            write_probe: SharedProbe::default(),
            link_probes: SharedProbe::default(),
            _thread: self.thread,
        }))
    }

    async fn start_raft(
        &self,
        log: LogStorage,
        machine: StateMachine,
        links: Arc<Links>,
    ) -> Result<Raft, OpenError> {
        let config = Arc::new(config(&self.timers)?);
        let network = Network { links, log: log.reader() };
        let raft = Raft::new(self.links.node, config, network, log, machine).await;
        raft.map_err(|error| OpenError::Raft(error.to_string()))
    }

    async fn open_storage(&self, identity: Identity) -> Result<Storage, OpenError> {
        let (sync_mode, snapshot_sync_mode) = match Mutant::active(self.mutant) {
            Some(Mutant::AckBeforeSync) => (SyncMode::Skip, SyncMode::Skip),
            Some(Mutant::IgnoreSyncErrors) => (SyncMode::IgnoreErrors, SyncMode::IgnoreErrors),
            Some(Mutant::UnsyncedSnapshot) => (SyncMode::Normal, SyncMode::Skip),
            _ => (SyncMode::Normal, SyncMode::Normal),
        };
        let repair = match Mutant::active(self.mutant) {
            Some(Mutant::TruncateCorruption) => RepairMode::AllCorruption,
            Some(Mutant::RejectTorn) => RepairMode::Never,
            _ => RepairMode::TornWrites,
        };
        let segment_bytes = self.retention.segment_bytes;
        let options = log::Options { sync_mode, segment_bytes, repair, ..log::Options::default() };
        open_storage(&self.data_dir, identity, options, snapshot_sync_mode, &self.keys).await
    }

    /// Checks disk space before the first write. On a full disk this releases the reserve so that
    /// the node can start.
    fn check_disk(&self) -> (Volume, DiskStatus) {
        let mut disk = Volume::new(self.data_dir.path());
        let local = disk.check(self.retention.min_free_bytes).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to check free disk space");
            DiskSpace::default()
        });
        // A single node can decide without querying peers.
        let is_single_node = self.links.members.len() == 1;
        let rejection = put_rejection(&[(self.links.node, Some(local))]).filter(|_| is_single_node);
        (disk, DiskStatus { local, rejection: rejection.map(Into::into) })
    }

    /// Starts the history writer.
    fn start_history(&self, source: HistorySource) -> Result<(History, HistoryWriter), OpenError> {
        let history = History::new(self.data_dir.history_path(), self.cluster);
        let writer = HistoryWriter::start(&history, Box::new(source));
        Ok((history, writer.map_err(OpenError::History)?))
    }

    /// On the founder, initializes the log once every member has persisted the cluster ID.
    async fn initialize_if_founder(
        &self,
        member: &RaftNode,
        stop: &CancellationToken,
    ) -> Result<(), OpenError> {
        let is_founder = self.links.members.keys().next() == Some(&self.links.node);
        let initialized = member.is_initialized().await;
        if !is_founder || initialized.map_err(|error| OpenError::Raft(error.to_string()))? {
            return Ok(());
        }
        if self.data_dir.was_added()? {
            let (node, cluster) = (self.links.node, self.cluster);
            return Err(BootstrapError::NeverAdded { node, cluster }.into());
        }
        bootstrap::distribute_cluster_id(self.cluster, &self.links, stop).await?;
        let members: BTreeMap<NodeId, Peer> = self
            .links
            .members
            .iter()
            .map(|(id, address)| (*id, Peer { address: address.clone() }))
            .collect();
        let result = member.raft.initialize(members).await;
        result.map_err(|error| OpenError::Raft(error.to_string()))?;
        tracing::info!(cluster = %self.cluster, "cluster bootstrapped");
        Ok(())
    }
}

type Outputs = (watch::Sender<AppliedState>, watch::Sender<Arc<Snapshot>>);

/// Creates the channels on which the state machine publishes its state.
fn outputs(
    cluster: ClusterId,
) -> (Outputs, watch::Receiver<AppliedState>, watch::Receiver<Arc<Snapshot>>) {
    let empty = Arc::new(Snapshot::new(cluster));
    let (applied_tx, applied) = watch::channel(AppliedState::initial(empty.clone()));
    let (snapshots_tx, snapshots) = watch::channel(empty);
    ((applied_tx, snapshots_tx), applied, snapshots)
}
