//! A simulated host. The simulator provides the network and this module provides the disks, which
//! drop, tear and reorder unsynced writes on power loss.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Uri;

use crate::log::disk::lossy::{Fault, LossyDisk, LossyFile};
use crate::log::disk::{self, Disk, DiskFile, OsFile, SyncMode};

/// One end of a connection.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

/// A pending connection attempt.
pub type ConnectFuture = BoxFuture<'static, io::Result<TokioIo<Box<dyn Connection>>>>;

/// The network and disk speed of a simulation.
pub struct Machine {
    pub connect: fn(Uri) -> ConnectFuture,
    /// Serves peer RPCs on the current simulated host until the token is cancelled.
    pub serve: fn(Routes, CancellationToken) -> BoxFuture<'static, ()>,
    /// The range from which each sync of a log draws its duration, in milliseconds.
    pub sync_ms: RangeInclusive<u32>,
}

static MACHINE: OnceLock<Machine> = OnceLock::new();
static DISKS: Mutex<BTreeMap<PathBuf, LossyDisk>> = Mutex::new(BTreeMap::new());

/// Permanently makes all stores in this process run on `machine`.
pub fn simulate(machine: Machine) {
    assert!(MACHINE.set(machine).is_ok(), "a process can run only one simulation");
}

pub(crate) fn machine() -> Option<&'static Machine> {
    MACHINE.get()
}

/// The type of a crash, which determines the fate of unsynced writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashKind {
    /// Any unsynced data may be lost.
    PowerCut,
    /// Unsynced data survives in the page cache.
    Killed,
}

/// Schedules a power cut for the store in `dir` after `after` more mutating disk operations.
pub fn cut_power(dir: &Path, after: u64) {
    for (_, disk) in disks().iter().filter(|(path, _)| path.starts_with(dir)) {
        disk.fail_after(after, Fault::PowerCut);
    }
}

/// Returns whether the scheduled power cut has occurred.
pub fn is_powered_off(dir: &Path) -> bool {
    disks().iter().any(|(path, disk)| path.starts_with(dir) && disk.is_powered_off())
}

/// Applies a crash to the disks under `dir`. The store's tasks must already have stopped.
pub fn crash(dir: &Path, kind: CrashKind) {
    for (_, disk) in disks().iter_mut().filter(|(path, _)| path.starts_with(dir)) {
        *disk = match kind {
            CrashKind::PowerCut => disk.power_cycle(),
            CrashKind::Killed => disk.process_killed(),
        };
    }
}

fn disks() -> MutexGuard<'static, BTreeMap<PathBuf, LossyDisk>> {
    DISKS.lock().expect("invariant: the lock is not poisoned")
}

fn random() -> u32 {
    getrandom::u32().expect("invariant: the simulated random source is available")
}

/// Sleeps for half of a sync. The log writer does so before and after its data becomes durable.
pub(crate) async fn disk_latency() {
    let range = &machine().expect("invariant: a simulation is running").sync_ms;
    let sync_ms = range.start() + random() % (range.end() - range.start() + 1);
    tokio::time::sleep(Duration::from_millis(u64::from(sync_ms) / 2)).await;
}

/// A directory on a real or simulated disk.
#[derive(Clone)]
pub(crate) enum Directory {
    Real(disk::Directory),
    Simulated { disk: LossyDisk, sync_mode: SyncMode },
}

pub(crate) enum File {
    Real(OsFile),
    Simulated { file: LossyFile, sync_mode: SyncMode },
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("File(..)")
    }
}

impl Directory {
    /// The directory must exist.
    pub(crate) fn new(path: PathBuf, sync_mode: SyncMode) -> Self {
        if machine().is_none() {
            return Self::Real(disk::Directory::new(path, sync_mode));
        }
        let disk = disks().entry(path).or_insert_with(|| LossyDisk::new(random().into())).clone();
        Self::Simulated { disk, sync_mode }
    }
}

fn sync_with_mode(sync_mode: SyncMode, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    match sync_mode {
        SyncMode::Normal => sync(),
        SyncMode::Skip => Ok(()),
        SyncMode::IgnoreErrors => sync().or(Ok(())),
    }
}

impl Disk for Directory {
    type File = File;

    fn path(&self, name: &str) -> PathBuf {
        match self {
            Self::Real(dir) => dir.path(name),
            Self::Simulated { disk, .. } => disk.path(name),
        }
    }

    fn list(&self) -> io::Result<Vec<String>> {
        match self {
            Self::Real(dir) => dir.list(),
            Self::Simulated { disk, .. } => disk.list(),
        }
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        match self {
            Self::Real(dir) => dir.read(name),
            Self::Simulated { disk, .. } => disk.read(name),
        }
    }

    fn create(&self, name: &str) -> io::Result<File> {
        Ok(match self {
            Self::Real(dir) => File::Real(dir.create(name)?),
            Self::Simulated { disk, sync_mode } => {
                File::Simulated { file: disk.create(name)?, sync_mode: *sync_mode }
            }
        })
    }

    fn open(&self, name: &str) -> io::Result<File> {
        Ok(match self {
            Self::Real(dir) => File::Real(dir.open(name)?),
            Self::Simulated { disk, sync_mode } => {
                File::Simulated { file: disk.open(name)?, sync_mode: *sync_mode }
            }
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        match self {
            Self::Real(dir) => dir.rename(from, to),
            Self::Simulated { disk, .. } => disk.rename(from, to),
        }
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match self {
            Self::Real(dir) => dir.remove(name),
            Self::Simulated { disk, .. } => disk.remove(name),
        }
    }

    fn sync_dir(&self) -> io::Result<()> {
        match self {
            Self::Real(dir) => dir.sync_dir(),
            Self::Simulated { disk, sync_mode } => sync_with_mode(*sync_mode, || disk.sync_dir()),
        }
    }
}

impl DiskFile for File {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        match self {
            Self::Real(file) => file.write_at(bytes, offset),
            Self::Simulated { file, .. } => file.write_at(bytes, offset),
        }
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        match self {
            Self::Real(file) => file.read_at(bytes, offset),
            Self::Simulated { file, .. } => file.read_at(bytes, offset),
        }
    }

    fn length(&self) -> io::Result<u64> {
        match self {
            Self::Real(file) => file.length(),
            Self::Simulated { file, .. } => file.length(),
        }
    }

    fn sync(&self) -> io::Result<()> {
        match self {
            Self::Real(file) => file.sync(),
            Self::Simulated { file, sync_mode } => sync_with_mode(*sync_mode, || file.sync()),
        }
    }

    fn drop_cache(&self) {
        match self {
            Self::Real(file) => file.drop_cache(),
            Self::Simulated { file, .. } => file.drop_cache(),
        }
    }
}
