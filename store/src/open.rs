//! From a data folder and a member list to a store that takes part in its cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};

use higuma_model::{ClusterId, Snapshot};
use openraft::SnapshotPolicy;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::forming::{self, FormError, Founding};
use crate::history::{Compactor, History, HistoryWriter, PastSeeker};
use crate::host::{self, Folder};
use crate::identity::{DataFolder, FolderError, Identity};
use crate::latency::Latencies;
use crate::log::disk::Syncs;
use crate::log::{self, Wipes};
use crate::options::{Mutant, NodeId, Options, Timers};
use crate::raft::endpoint;
use crate::raft::history_source::HistorySource;
use crate::raft::log_storage::{LogStorage, OpenLogError};
use crate::raft::log_writer::LogWriter;
use crate::raft::network::{Links, LinksTls, Network};
use crate::raft::retention::{Keeper, Retention, Watermarks};
use crate::raft::roster::RosterWriter;
use crate::raft::running::{Raft, Running};
use crate::raft::service::Service;
use crate::raft::state_machine::{Applied, Files, StateMachine};
use crate::raft::thread::{RaftThread, on_thread};
use crate::raft::types::{LogId, Peer};
use crate::raft::upgrade;
use crate::raft::warden::{Sight, Warden};
use crate::room::{Disk, Room, refusal};
use crate::secrets::{self, SecretsKeys, Unopened};
use crate::snapshot::{Found, SnapshotError, State};
use crate::store::{Inner, Store};
use crate::upgrade::{Supported, Unsupported};

/// Entries of one append; their bytes are bounded where they are read (`Memory::read_some`).
const MAX_PAYLOAD_ENTRIES: u64 = 64;

/// How long a member may take to check and install a snapshot once it has it, at most; the time of
/// the transfer comes on top. One of 100,000 resources takes a second on a busy machine.
const INSTALL_SNAPSHOT_MS: u64 = 30_000;

/// Why a store did not open.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("the member list does not name this node, {0}; it names {1:?}")]
    NotAMember(NodeId, Vec<NodeId>),
    #[error("a cluster of several members needs an address to listen on for them")]
    NoListener,
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error(transparent)]
    Form(#[from] FormError),
    #[error(transparent)]
    Log(#[from] OpenLogError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error("this node's log can't be read: {0}")]
    Secret(#[from] Unopened),
    #[error("cannot start Raft's thread: {0}")]
    Thread(std::io::Error),
    #[error("cannot start the history's thread: {0}")]
    History(std::io::Error),
    /// Nothing was changed on the disk.
    #[error(transparent)]
    Version(#[from] Unsupported),
    #[error("Raft did not start: {0}")]
    Raft(String),
}

impl Store {
    /// Opens the store of one member and returns when it belongs to a formed cluster. While the
    /// cluster forms for the first time that takes until every member is up.
    pub async fn open(options: Options) -> Result<Self, OpenError> {
        Self::open_with(options, Retention::default()).await
    }

    /// As [`open`](Self::open), with other sizes of what is kept of the log.
    pub async fn open_with(options: Options, retention: Retention) -> Result<Self, OpenError> {
        Self::open_as(options, retention, Supported::OWN).await
    }

    /// As [`open_with`](Self::open_with), as a program that supports other cluster versions.
    pub(crate) async fn open_as(
        options: Options,
        retention: Retention,
        supports: Supported,
    ) -> Result<Self, OpenError> {
        let open = |thread| Self::open_on(thread, options, retention, supports);
        on_thread(open).await.map_err(OpenError::Thread)?
    }

    async fn open_on(
        thread: RaftThread,
        mut options: Options,
        retention: Retention,
        supports: Supported,
    ) -> Result<Self, OpenError> {
        let node = options.node;
        let (joins, mutant) = (options.members.is_empty(), options.mutant);
        if !joins && !options.members.contains_key(&node) {
            let named = options.members.keys().copied().collect();
            return Err(OpenError::NotAMember(node, named));
        }
        if options.secrets_keys.first().is_none() {
            tracing::warn!(
                "CAs' keys, and those that sign tokens, are stored in plain: --secrets-key-file"
            );
        }
        let folder = DataFolder::lock(&options.folder)?;
        let known = folder.identity(node)?.map(|identity| identity.cluster);
        let links = Links {
            node,
            members: options.members.clone(),
            listens: options.listener.is_some(),
            tls: options.tls.as_ref().map(LinksTls::new),
        };
        let founding = Arc::new(Founding::new(folder.clone(), node, known));
        let running = Arc::new(OnceLock::new());
        let (stop, mut tasks) = (CancellationToken::new(), JoinSet::new());
        let service = Service {
            node,
            founding: founding.clone(),
            joins,
            supports,
            running: running.clone(),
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
        let cluster = match known {
            Some(cluster) => {
                if folder.hands_out()? {
                    forming::hand_out(cluster, &links, &stop).await?;
                    folder.handed_out()?;
                    tracing::info!(%cluster, "the members know the cluster that was restored");
                }
                cluster
            }
            None if joins => forming::be_added(&founding, &stop).await?,
            None => match forming::join(&founding, &links, &stop).await {
                Err(FormError::Wiped { cluster, .. })
                    if Mutant::in_force(mutant) == Some(Mutant::RejoinWiped) =>
                {
                    forming::rejoin(&founding, &cluster).await?
                }
                joined => joined?,
            },
        };
        let (timers, keys) = (options.timers, options.secrets_keys);
        let member =
            Starting { thread, folder, cluster, links, timers, mutant, retention, keys, supports };
        member.start(running, stop, tasks).await
    }
}

impl Store {
    fn begun(inner: Inner) -> Self {
        let inner = Arc::new(inner);
        let compactor = Compactor { store: Arc::downgrade(&inner), stop: inner.stop.clone() };
        inner.begin_task(compactor.run());
        let seeker = PastSeeker { store: Arc::downgrade(&inner), stop: inner.stop.clone() };
        inner.begin_task(seeker.run());
        inner.begin_task(upgrade::rise(inner.running.clone(), inner.stop.clone()));
        Self { inner }
    }
}

/// A member that knows its cluster and is about to run.
struct Starting {
    thread: RaftThread,
    folder: DataFolder,
    cluster: ClusterId,
    links: Links,
    timers: Timers,
    mutant: Option<Mutant>,
    retention: Retention,
    keys: SecretsKeys,
    supports: Supported,
}

/// What a member finds on its disk.
pub(crate) struct Durable {
    pub(crate) log: LogStorage,
    pub(crate) writer: LogWriter,
    pub(crate) files: Arc<Files>,
    pub(crate) state: Option<State>,
}

/// Opens what is on the disk: the newest snapshot that serves, and the log after it.
pub(crate) async fn durable(
    folder: &DataFolder,
    identity: Identity,
    options: log::Options,
    syncs_of_snapshots: Syncs,
    keys: &SecretsKeys,
) -> Result<Durable, OpenError> {
    let snapshots = Folder::new(folder.snapshots_path()?, syncs_of_snapshots);
    // Before the log, which makes itself ready to be written: what another version left is not
    // touched.
    let found = Found::read(snapshots, identity.cluster, keys)?;
    let (mut log, writer) = LogStorage::open(folder, identity, options)?;
    let (files, state) = found.serve(log.purged().map(|id| id.index))?;
    if let Some(state) = &state {
        let followed = log.follow_snapshot(LogId::from(state.place.last)).await;
        followed.map_err(|error| OpenError::Raft(error.to_string()))?;
    }
    secrets::check_log(&log.reader(), state.as_ref(), keys)?;
    Ok(Durable { log, writer, files: Arc::new(files), state })
}

impl Starting {
    async fn start(
        self,
        running: Arc<OnceLock<Running>>,
        stop: CancellationToken,
        mut tasks: JoinSet<()>,
    ) -> Result<Store, OpenError> {
        let node = self.links.node;
        let (disk, room) = self.room();
        let identity = Identity { cluster: self.cluster, node };
        let Durable { log, writer, files, state } = self.durable(identity).await?;
        if let Some(found) = upgrade::found(state.as_ref(), &log.reader()) {
            self.supports.check(found)?;
        }
        let (failure, counters, raise) = (log.failure(), log.counters(), log.raise());
        let watermarks = Watermarks::default();
        let source = HistorySource::new(log.reader(), files.clone(), watermarks.clone());
        let (history, history_writer) = self.history(source)?;
        let (outputs, applied, snapshots) = outputs(self.cluster);
        self.links.revocations().read_from(snapshots.clone());
        let start = (self.cluster, state);
        let follows = (history.clone(), self.supports);
        let machine = StateMachine::new(start, outputs, files.clone(), raise.clone(), follows)
            .map_err(|error| OpenError::Raft(error.to_string()))?
            .skipping(Mutant::in_force(self.mutant) == Some(Mutant::SkipEntries) && node == 1);
        let logged = (log.reader(), counters.clone());
        let raft = self.raft(log, machine).await?;
        let needed = (watermarks, applied.clone());
        let keeper = Keeper::new(raft.clone(), files.clone(), logged, self.retention, needed);
        tasks.spawn(keeper.run(stop.clone()));
        let (writer_of_roster, roster) = RosterWriter::new(self.links.clone(), self.cluster)?;
        tasks.spawn(writer_of_roster.run(raft.clone(), stop.clone()));
        let (sight, seen) = watch::channel(room);
        let warden = Warden {
            node,
            raft: raft.clone(),
            files: files.clone(),
            disk: Arc::new(Mutex::new(disk)),
            roster: roster.clone(),
            raise: raise.clone(),
            changing: None,
            asked: 0,
            least: self.retention.room,
            sight,
        };
        tasks.spawn(warden.run(stop.clone()));
        let raft = (raft, raise, self.timers.election_max * 2);
        let cluster = (self.cluster, self.supports);
        let found = (files, history.clone(), roster, self.links.clone());
        let mut member = Running::new(raft, cluster, (applied, seen), found, (&stop, &mut tasks));
        member.mutant = self.mutant;
        self.begin(&member, &stop).await?;
        // Set once: `open` made this cell.
        let _ = running.set(member);
        Ok(Store::begun(Inner {
            node,
            running,
            snapshots,
            failure,
            counters,
            writes: Latencies::default(),
            stop,
            tasks: Mutex::new(tasks),
            reads_stale: Mutant::in_force(self.mutant) == Some(Mutant::StaleRead),
            writer: Mutex::new(Some(writer)),
            history,
            history_writer: Mutex::new(Some(history_writer)),
            _thread: self.thread,
        }))
    }

    async fn raft(&self, log: LogStorage, machine: StateMachine) -> Result<Raft, OpenError> {
        let config = Arc::new(config(&self.timers)?);
        let network = Network { links: self.links.clone(), cluster: self.cluster };
        let raft = Raft::new(self.links.node, config, network, log, machine).await;
        raft.map_err(|error| OpenError::Raft(error.to_string()))
    }

    async fn durable(&self, identity: Identity) -> Result<Durable, OpenError> {
        let (syncs, of_snapshots) = match Mutant::in_force(self.mutant) {
            Some(Mutant::AckBeforeSync) => (Syncs::Skipped, Syncs::Skipped),
            Some(Mutant::IgnoreSyncErrors) => (Syncs::Unheeded, Syncs::Unheeded),
            Some(Mutant::UnsyncedSnapshot) => (Syncs::Done, Syncs::Skipped),
            _ => (Syncs::Done, Syncs::Done),
        };
        let wipes = match Mutant::in_force(self.mutant) {
            Some(Mutant::CutDamage) => Wipes::Damaged,
            Some(Mutant::RefuseTorn) => Wipes::Nothing,
            _ => Wipes::Torn,
        };
        let segment_bytes = self.retention.file;
        let options = log::Options { syncs, segment_bytes, wipes, ..log::Options::default() };
        durable(&self.folder, identity, options, of_snapshots, &self.keys).await
    }

    /// Looks at the disk before anything is written: a full one gives its reserve free, so that a
    /// start has room.
    fn room(&self) -> (Disk, Sight) {
        let mut disk = Disk::new(self.folder.path());
        let own = disk.look(self.retention.room).unwrap_or_else(|error| {
            tracing::warn!(%error, "can't tell how much room is on the disk");
            Room::default()
        });
        // Of a single member nobody else need be asked.
        let alone = self.links.members.len() == 1;
        let refusal = refusal(&[(self.links.node, Some(own))]).filter(|_| alone);
        (disk, Sight { own, refusal: refusal.map(Into::into) })
    }

    /// Begins to write the history behind what will be applied.
    fn history(&self, source: HistorySource) -> Result<(History, HistoryWriter), OpenError> {
        let history = History::new(self.folder.history_path(), self.cluster);
        let writer = HistoryWriter::start(&history, Box::new(source));
        Ok((history, writer.map_err(OpenError::History)?))
    }

    /// The founder begins the log, once every member has the cluster's id on its disk.
    async fn begin(&self, member: &Running, stop: &CancellationToken) -> Result<(), OpenError> {
        let founder = self.links.members.keys().next() == Some(&self.links.node);
        let formed = member.is_formed().await;
        if !founder || formed.map_err(|error| OpenError::Raft(error.to_string()))? {
            return Ok(());
        }
        if self.folder.was_added()? {
            let (node, cluster) = (self.links.node, self.cluster);
            return Err(FormError::NeverAdded { node, cluster }.into());
        }
        forming::hand_out(self.cluster, &self.links, stop).await?;
        let members: BTreeMap<NodeId, Peer> = self
            .links
            .members
            .iter()
            .map(|(id, address)| (*id, Peer { address: address.clone() }))
            .collect();
        let begun = member.raft.initialize(members).await;
        begun.map_err(|error| OpenError::Raft(error.to_string()))?;
        tracing::info!(cluster = %self.cluster, "cluster formed");
        Ok(())
    }
}

type Outputs = (watch::Sender<Applied>, watch::Sender<Arc<Snapshot>>);

/// Where the state machine publishes, and where that is seen.
fn outputs(
    cluster: ClusterId,
) -> (Outputs, watch::Receiver<Applied>, watch::Receiver<Arc<Snapshot>>) {
    let empty = Arc::new(Snapshot::new(cluster));
    let (applied_out, applied) = watch::channel(Applied::nothing(empty.clone()));
    let (snapshots_out, snapshots) = watch::channel(empty);
    ((applied_out, snapshots_out), applied, snapshots)
}

fn config(timers: &Timers) -> Result<openraft::Config, OpenError> {
    let millis = |time: std::time::Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let config = openraft::Config {
        cluster_name: "higuma".to_owned(),
        heartbeat_interval: millis(timers.heartbeat),
        election_timeout_min: millis(timers.election_min),
        election_timeout_max: millis(timers.election_max),
        max_payload_entries: MAX_PAYLOAD_ENTRIES,
        // Both are the keeper's, which knows of more than openraft does.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        install_snapshot_timeout: INSTALL_SNAPSHOT_MS,
        enable_pre_vote: Some(true),
        // A restored leader would confirm reads with the committed index that its disk has, which
        // lags behind what it acknowledged. An election appends an entry that reads wait for.
        enable_leader_restore: Some(false),
        // A member whose disk forgot what it had confirmed gets it again.
        allow_log_reversion: Some(true),
        ..openraft::Config::default()
    };
    config.validate().map_err(|error| OpenError::Raft(error.to_string()))
}
