//! History queries.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::{Key, Kind, Resource, Timestamp};
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinSet};

use super::change::{Change, Edit, has_history};
use super::db::{HistoryDb, HistoryDbError};
use super::ring::RingEntry;
use super::trim::mesh_of;
use super::{History, State};

/// Limits on the bytes returned and versions scanned per page, so a query cannot stall a node.
const MAX_PAGE_BYTES: usize = 4 << 20;
const MAX_PAGE_SCAN: usize = 20_000;
/// Limits on the resources a diff may contain and the versions it may span.
const MAX_DIFF_RESOURCES: usize = 10_000;
const MAX_DIFF_SCAN: usize = 200_000;
/// Time a reader waits for pending writes. They take milliseconds unless the disk is busy.
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// Bytes that a watch reads per batch.
const WATCH_BATCH_BYTES: usize = 1 << 20;

/// An error querying the history.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    /// Changes up to this version were compacted. The state at this version is still readable.
    #[error(
        "the history up to version {compacted} is compacted: request version {compacted} or \
         later"
    )]
    Compacted { compacted: u64 },
    #[error("version {requested} does not exist yet: the current version is {current}")]
    FutureVersion { current: u64, requested: u64 },
    #[error("history is not recorded for {0}, only for {kept}", kept = recorded_kinds())]
    UnrecordedKind(Kind),
    #[error("more than {0} between these versions; narrow the request to one mesh or one resource")]
    DiffTooLarge(&'static str),
    #[error(
        "this node's history is catching up (version {current} of {requested}): retry, or \
         try another node"
    )]
    CatchingUp { current: u64, requested: u64 },
    #[error("this node's history is unavailable: {0}; try another node")]
    Unavailable(String),
}

fn recorded_kinds() -> String {
    let kinds = Kind::ALL.into_iter().filter(|kind| has_history(*kind));
    kinds.map(Kind::name).collect::<Vec<_>>().join(", ")
}

/// A resource filter. The default matches every recorded kind.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filter {
    pub kind: Option<Kind>,
    /// Matches the resources in this mesh and the Mesh itself.
    pub mesh: Option<String>,
    pub name: Option<String>,
}

/// A page of changes, newest first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    pub changes: Vec<Change>,
    /// Cursor for the next page, or `None` on the last page.
    pub before: Option<u64>,
    /// The version up to which changes have been compacted. Without a mesh in the filter, the page can also have
    /// earlier changes of some meshes.
    pub compacted: u64,
}

impl Filter {
    pub fn for_key(key: &Key) -> Self {
        let mesh = Some(key.mesh().to_owned()).filter(|mesh| !mesh.is_empty());
        Self { kind: Some(key.kind()), mesh, name: Some(key.name().to_owned()) }
    }

    pub fn matches(&self, key: &Key) -> bool {
        let in_mesh =
            |mesh: &String| key.mesh() == mesh || (key.kind() == Kind::Mesh && key.name() == mesh);
        has_history(key.kind())
            && self.kind.is_none_or(|kind| key.kind() == kind)
            && self.mesh.as_ref().is_none_or(in_mesh)
            && self.name.as_ref().is_none_or(|name| key.name() == name)
    }

    /// Returns the key if the filter selects exactly one resource.
    fn single_key(&self) -> Option<Key> {
        let (kind, name) = (self.kind?, self.name.as_deref()?);
        match (kind.scope(), &self.mesh) {
            (higuma_model::Scope::Mesh, Some(mesh)) => Some(Key::new(kind, mesh, name)),
            (higuma_model::Scope::Mesh, None) => None,
            (higuma_model::Scope::Global, _) => Some(Key::new(kind, "", name)),
        }
    }

    /// Returns the mesh if the filter selects only one.
    fn single_mesh(&self) -> Option<String> {
        self.mesh.clone().or_else(|| Some(mesh_of(&self.single_key()?).to_owned()))
    }

    fn validate(&self) -> Result<(), HistoryError> {
        match self.kind {
            Some(kind) if !has_history(kind) => Err(HistoryError::UnrecordedKind(kind)),
            _ => Ok(()),
        }
    }
}

impl History {
    /// Returns a page of the changes that precede version `before` and match `filter`.
    pub async fn page(
        &self,
        filter: Filter,
        before: Option<u64>,
        size: usize,
    ) -> Result<Page, HistoryError> {
        filter.validate()?;
        let mesh = filter.single_mesh();
        // Compacted changes may remain on disk until the next sweep.
        let range = self.shared.lock().compacted_in_all_meshes()..before.unwrap_or(u64::MAX);
        let read = move |db: &HistoryDb| page(db, &filter, &range, size);
        let (changes, before) = self.read(read).await?;
        let compacted = self.shared.lock().compacted_in(mesh.as_deref());
        Ok(Page { changes, before, compacted })
    }

    /// Returns a resource as of `version`, if it existed.
    pub async fn at(&self, key: &Key, version: u64) -> Result<Option<Arc<Resource>>, HistoryError> {
        Filter::for_key(key).validate()?;
        let mesh = Some(mesh_of(key));
        self.check_version(version, mesh)?;
        let key = key.clone();
        let value = self.read(move |db| db.value_at(&key, version)).await;
        // The mesh may have been trimmed meanwhile.
        self.check_version(version, mesh)?;
        value
    }

    /// Returns the version of the latest change at or before `at`, or 0 if there is none.
    pub async fn version_at(&self, at: Timestamp) -> Result<u64, HistoryError> {
        let compacted = self.shared.lock().compacted_in_all_meshes();
        match self.read(move |db| db.version_at(at)).await? {
            Some(version) => Ok(version),
            None if compacted > 0 => Err(HistoryError::Compacted { compacted }),
            None => Ok(0),
        }
    }

    /// Returns the differences between two versions, sorted by kind, mesh and name.
    pub async fn diff(
        &self,
        from: u64,
        to: u64,
        filter: Filter,
    ) -> Result<Vec<Edit>, HistoryError> {
        filter.validate()?;
        let mesh = filter.single_mesh();
        self.check_version(from, mesh.as_deref())?;
        self.check_version(to, mesh.as_deref())?;
        let edits = self.read(move |db| diff(db, from, to, &filter)).await;
        // The mesh may have been trimmed meanwhile.
        self.check_version(from.min(to), mesh.as_deref())?;
        edits?.map_err(HistoryError::DiffTooLarge)
    }

    /// Checks that `version` is neither in the future nor compacted in `mesh`, or else in any mesh.
    pub(super) fn check_version(
        &self,
        version: u64,
        mesh: Option<&str>,
    ) -> Result<(), HistoryError> {
        let state = self.shared.lock();
        let compacted = state.compacted_in(mesh);
        let current = state.ring.version();
        if version < compacted {
            return Err(HistoryError::Compacted { compacted });
        }
        if version > current {
            return Err(HistoryError::FutureVersion { current, requested: version });
        }
        Ok(())
    }

    /// Waits until all changes up to `version` are readable.
    ///
    /// # Errors
    /// Fails if they are not written in time.
    pub async fn wait_for_version(&self, version: u64) -> Result<(), HistoryError> {
        let mut written = self.shared.written.subscribe();
        self.shared.request_flush(version);
        let reached = written.wait_for(|written| written.is_some_and(|at| at >= version));
        if let Ok(Ok(_)) = tokio::time::timeout(FLUSH_TIMEOUT, reached).await {
            return Ok(());
        }
        Err(self.shared.lock().not_ready_error(version))
    }

    pub(super) async fn read<T: Send + 'static>(
        &self,
        read: impl Fn(&HistoryDb) -> Result<T, HistoryDbError> + Send + 'static,
    ) -> Result<T, HistoryError> {
        let db = {
            let state = self.shared.lock();
            let Some((db, _)) = &state.db else {
                return Err(state.not_ready_error(state.ring.version()));
            };
            db.clone()
        };
        // Retry once, because a concurrent sweep or group rewrite can make a read fail.
        let read_with_retry = move || {
            let _no_trims = db.exclude_trims();
            read(&db).or_else(|_| read(&db))
        };
        let error = match run_on_reader(self.shared.readers.clone(), read_with_retry).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => error,
            Err(error) => HistoryDbError::Panicked(error.to_string()),
        };
        let unavailable = HistoryError::Unavailable(error.to_string());
        if !error.is_transient()
            && !matches!(error, HistoryDbError::Missing(v) if v <= self.compacted())
        {
            self.shared.lock().read_error = Some(error);
            self.shared.wake.notify_one();
        }
        Err(unavailable)
    }

    /// Returns the next changes after `version`, from memory or disk, and the version they reach.
    pub(super) async fn changes_after(
        &self,
        version: u64,
    ) -> Result<(Vec<Arc<Change>>, u64), HistoryError> {
        let floor = {
            let state = self.shared.lock();
            if let Some((changes, mark)) = state.ring.after(version, WATCH_BATCH_BYTES) {
                let changes = changes.into_iter().map(|(_, change): RingEntry| change);
                return Ok((changes.collect(), mark.version));
            }
            let compacted = state.compacted();
            if version < compacted {
                return Err(HistoryError::Compacted { compacted });
            }
            state.ring.floor()
        };
        self.wait_for_version(floor).await?;
        let until = self.shared.written.borrow().unwrap_or(0);
        let changes = self.read(move |db| read_changes(db, version, until)).await?;
        let compacted = self.compacted();
        if version < compacted {
            // Compacted during the read.
            return Err(HistoryError::Compacted { compacted });
        }
        Ok(changes)
    }
}

impl State {
    pub(super) fn not_ready_error(&self, requested: u64) -> HistoryError {
        match (&self.failure, &self.db) {
            (Some(failure), _) => HistoryError::Unavailable(failure.clone()),
            (None, db) => {
                let current = db.as_ref().map_or(0, |(_, extent)| extent.mark.version);
                HistoryError::CatchingUp { current, requested }
            }
        }
    }
}

/// Returns the newest changes strictly inside `range`, and the cursor for the next page.
pub(super) fn page(
    db: &HistoryDb,
    filter: &Filter,
    range: &Range<u64>,
    size: usize,
) -> Result<(Vec<Change>, Option<u64>), HistoryDbError> {
    let key = filter.single_key();
    let (mut changes, mut bytes) = (Vec::new(), 0);
    for (scanned, stored) in db.changes_before(range.end, key.as_ref()).enumerate() {
        let stored = stored?;
        let version = stored.version;
        if version <= range.start {
            break;
        }
        let change = db.load_change(stored, |key| filter.matches(key))?;
        if !change.edits.is_empty() {
            bytes += change.size();
            changes.push(change);
        }
        if changes.len() >= size || bytes >= MAX_PAGE_BYTES || scanned >= MAX_PAGE_SCAN {
            return Ok((changes, Some(version)));
        }
    }
    Ok((changes, None))
}

fn read_changes(
    db: &HistoryDb,
    after: u64,
    until: u64,
) -> Result<(Vec<Arc<Change>>, u64), HistoryDbError> {
    let (mut changes, mut bytes) = (Vec::new(), 0);
    for stored in db.changes_between(after, until)? {
        let change = db.load_change(stored?, |_| true)?;
        let version = change.version;
        bytes += change.size();
        changes.push(Arc::new(change));
        if bytes >= WATCH_BATCH_BYTES {
            return Ok((changes, version));
        }
    }
    Ok((changes, until))
}

/// A resource at both ends of a diff.
struct NetChange {
    /// Version of the value before the first change, or 0 if the resource did not exist.
    before: u64,
    /// The value after the last change.
    after: Option<Arc<Resource>>,
}

/// Computes a diff. The inner error describes the limit that was exceeded.
fn diff(
    db: &HistoryDb,
    from: u64,
    to: u64,
    filter: &Filter,
) -> Result<Result<Vec<Edit>, &'static str>, HistoryDbError> {
    let (low, high) = (from.min(to), from.max(to));
    let mut net: BTreeMap<Key, NetChange> = BTreeMap::new();
    for (scanned, stored) in db.changes_between(low, high)?.enumerate() {
        let stored = stored?;
        if scanned >= MAX_DIFF_SCAN {
            return Ok(Err("200,000 changes"));
        }
        for edit in stored.edits.into_iter().filter(|edit| filter.matches(&edit.key)) {
            let first = NetChange { before: edit.before, after: None };
            net.entry(edit.key).or_insert(first).after = edit.after;
        }
        if net.len() > MAX_DIFF_RESOURCES {
            return Ok(Err("10,000 changed resources"));
        }
    }
    let mut edits = Vec::new();
    for (key, net) in net {
        let (old, new) = (db.value_written_at(&key, net.before)?, net.after);
        if has_same_content(old.as_deref(), new.as_deref()) {
            continue;
        }
        let (before, after) = if from <= to { (old, new) } else { (new, old) };
        edits.push(Edit { key, before, after });
    }
    Ok(Ok(edits))
}

/// Returns whether two values are equal, ignoring versions and timestamps.
fn has_same_content(a: Option<&Resource>, b: Option<&Resource>) -> bool {
    match (a, b) {
        (Some(a), Some(b)) => {
            a.spec == b.spec && a.labels == b.labels && a.status == b.status && a.owner == b.owner
        }
        (None, None) => true,
        _ => false,
    }
}

/// Runs `read` on a blocking thread, once it has a permit of `readers`. A separate task waits for that, because a
/// client can stop its own watch from being polled.
async fn run_on_reader<T: Send + 'static>(
    readers: Arc<Semaphore>,
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let mut waiting = JoinSet::new();
    waiting.spawn(async move {
        let permit = readers.acquire_owned().await;
        let read = move || {
            let _permit = permit;
            read()
        };
        tokio::task::spawn_blocking(read).await
    });
    waiting.join_next().await.expect("invariant: it has a task")?
}
