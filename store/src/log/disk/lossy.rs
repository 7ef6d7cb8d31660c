//! An in-memory disk that drops, tears and reorders unsynced changes on power loss: file contents
//! by sector, directory operations individually. It counts operations, so a test can inject a fault
//! at each one in turn.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use super::{Disk, DiskFile};

/// Granularity of torn writes, in bytes.
const SECTOR_BYTES: usize = 512;

/// A SplitMix64 generator, deterministic across platforms.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound as u64) as usize
    }

    pub(crate) fn chance(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    pub(crate) fn bytes(&mut self, length: usize) -> Vec<u8> {
        (0..length).map(|_| self.next() as u8).collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Only this operation fails. A failed write may be partial. After a failed sync, the data
    /// stays readable but is lost on a power cut.
    Error,
    /// This and all later operations fail until the disk is power-cycled.
    PowerCut,
    /// The thread panics.
    Panic,
}

/// A guard that blocks all disk operations while it is held.
pub(crate) struct StallGuard<'a> {
    _shared: MutexGuard<'a, Shared>,
}

/// A shared handle to the disk. Handles created before a power cut fail every operation.
#[derive(Clone)]
pub(crate) struct LossyDisk {
    shared: Arc<Mutex<Shared>>,
    epoch: u64,
}

pub(crate) struct LossyFile {
    disk: LossyDisk,
    inode: usize,
}

struct Shared {
    random: Random,
    epoch: u64,
    powered_off: bool,
    /// Number of mutating operations since the last power cut.
    operations: u64,
    fault: Option<(u64, Fault)>,
    inodes: Vec<Inode>,
    names: BTreeMap<String, usize>,
    durable_names: BTreeMap<String, usize>,
    unsynced_names: Vec<DirOp>,
}

#[derive(Default, Clone)]
struct Inode {
    /// The contents visible to readers.
    bytes: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<(usize, Vec<u8>)>,
}

#[derive(Clone)]
enum DirOp {
    Link(String, usize),
    Rename(String, String, usize),
    Unlink(String),
}

impl LossyDisk {
    pub(crate) fn new(seed: u64) -> Self {
        let shared = Shared {
            random: Random(seed),
            epoch: 0,
            powered_off: false,
            operations: 0,
            fault: None,
            inodes: Vec::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            unsynced_names: Vec::new(),
        };
        Self { shared: Arc::new(Mutex::new(shared)), epoch: 0 }
    }

    /// Injects `fault` after `after` more mutating operations.
    pub(crate) fn fail_after(&self, after: u64, fault: Fault) {
        let mut shared = self.lock();
        shared.fault = Some((shared.operations + after, fault));
    }

    pub(crate) fn stall(&self) -> StallGuard<'_> {
        StallGuard { _shared: self.lock() }
    }

    pub(crate) fn operations(&self) -> u64 {
        self.lock().operations
    }

    /// Cuts and restores the power, and returns a new handle.
    pub(crate) fn power_cycle(&self) -> Self {
        let mut shared = self.lock();
        let Shared { random, inodes, durable_names, unsynced_names, .. } = &mut *shared;
        for op in std::mem::take(unsynced_names) {
            if random.chance(50) {
                op.apply(durable_names);
            }
        }
        for inode in inodes.iter_mut() {
            inode.lose_unsynced(random);
        }
        shared.names = shared.durable_names.clone();
        shared.epoch += 1;
        (shared.powered_off, shared.operations, shared.fault) = (false, 0, None);
        Self { shared: Arc::clone(&self.shared), epoch: shared.epoch }
    }

    /// Returns whether the power is currently off.
    #[cfg(feature = "simulation")]
    pub(crate) fn is_powered_off(&self) -> bool {
        self.lock().powered_off
    }

    /// Simulates a killed process: all writes remain visible, whether synced or not.
    pub(crate) fn process_killed(&self) -> Self {
        let mut shared = self.lock();
        shared.epoch += 1;
        (shared.powered_off, shared.operations, shared.fault) = (false, 0, None);
        Self { shared: Arc::clone(&self.shared), epoch: shared.epoch }
    }

    /// Durably modifies a file, bypassing the log.
    pub(crate) fn tamper(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut shared = self.lock();
        let inode = shared.names[name];
        let inode = &mut shared.inodes[inode];
        change(&mut inode.bytes);
        inode.durable.clone_from(&inode.bytes);
        inode.unsynced.clear();
    }

    /// Returns an independent copy of the disk.
    pub(crate) fn fork(&self) -> Self {
        let shared = self.lock();
        let copy = Shared {
            random: Random(shared.random.0),
            epoch: self.epoch,
            powered_off: false,
            operations: 0,
            fault: None,
            inodes: shared.inodes.clone(),
            names: shared.names.clone(),
            durable_names: shared.durable_names.clone(),
            unsynced_names: shared.unsynced_names.clone(),
        };
        Self { shared: Arc::new(Mutex::new(copy)), epoch: self.epoch }
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().expect("invariant: the lock is not poisoned")
    }

    fn lock_powered(&self) -> io::Result<MutexGuard<'_, Shared>> {
        let shared = self.lock();
        if shared.powered_off || shared.epoch != self.epoch {
            return Err(io::Error::other("the power is off"));
        }
        Ok(shared)
    }

    /// Counts a mutating operation and returns whether it must fail.
    fn begin_mutation(&self) -> io::Result<(MutexGuard<'_, Shared>, bool)> {
        let mut shared = self.lock_powered()?;
        let fault = shared.fault.filter(|(at, _)| *at == shared.operations);
        shared.operations += 1;
        match fault {
            Some((_, Fault::PowerCut)) => shared.powered_off = true,
            Some((_, Fault::Panic)) => {
                drop(shared);
                panic!("injected fault");
            }
            Some((_, Fault::Error)) | None => {}
        }
        Ok((shared, fault.is_some()))
    }
}

fn eio() -> io::Error {
    io::Error::other("input/output error")
}

fn not_found() -> io::Error {
    io::Error::from(io::ErrorKind::NotFound)
}

impl Shared {
    fn inode(&self, name: &str) -> io::Result<usize> {
        self.names.get(name).copied().ok_or_else(not_found)
    }

    fn apply_dir_op(&mut self, op: DirOp) {
        op.apply(&mut self.names);
        self.unsynced_names.push(op);
    }
}

impl DirOp {
    fn apply(&self, names: &mut BTreeMap<String, usize>) {
        match self {
            Self::Link(name, inode) => {
                names.insert(name.clone(), *inode);
            }
            Self::Rename(from, to, inode) => {
                names.remove(from);
                names.insert(to.clone(), *inode);
            }
            Self::Unlink(name) => {
                names.remove(name);
            }
        }
    }
}

impl Inode {
    /// Persists a random subset of the unsynced sectors and drops the rest.
    fn lose_unsynced(&mut self, random: &mut Random) {
        let mut sectors = Vec::new();
        for (offset, bytes) in self.unsynced.drain(..) {
            let mut from = 0;
            while from < bytes.len() {
                let to = ((offset + from) / SECTOR_BYTES + 1) * SECTOR_BYTES - offset;
                let to = to.min(bytes.len());
                sectors.push((offset + from, bytes[from..to].to_vec()));
                from = to;
            }
        }
        // Usually persist some of the sectors, occasionally all or none.
        let percent = [0, 100, 50, 90, 10][random.below(5)];
        for (offset, bytes) in sectors {
            if random.chance(percent) {
                write(&mut self.durable, offset, &bytes);
            }
        }
        self.bytes.clone_from(&self.durable);
    }
}

fn write(file: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    if file.len() < offset + bytes.len() {
        file.resize(offset + bytes.len(), 0);
    }
    file[offset..offset + bytes.len()].copy_from_slice(bytes);
}

impl Disk for LossyDisk {
    type File = LossyFile;

    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from("/lossy").join(name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.lock_powered()?.names.keys().cloned().collect())
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let shared = self.lock_powered()?;
        Ok(shared.inodes[shared.inode(name)?].bytes.clone())
    }

    fn create(&self, name: &str) -> io::Result<LossyFile> {
        let (mut shared, fails) = self.begin_mutation()?;
        if fails {
            return Err(eio());
        }
        let inode = shared.inodes.len();
        shared.inodes.push(Inode::default());
        shared.apply_dir_op(DirOp::Link(name.into(), inode));
        Ok(LossyFile { disk: self.clone(), inode })
    }

    fn open(&self, name: &str) -> io::Result<LossyFile> {
        let inode = self.lock_powered()?.inode(name)?;
        Ok(LossyFile { disk: self.clone(), inode })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let (mut shared, fails) = self.begin_mutation()?;
        let inode = shared.inode(from)?;
        if !fails || shared.random.chance(50) {
            shared.apply_dir_op(DirOp::Rename(from.into(), to.into(), inode));
        }
        if fails { Err(eio()) } else { Ok(()) }
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let (mut shared, fails) = self.begin_mutation()?;
        shared.inode(name)?;
        if !fails || shared.random.chance(50) {
            shared.apply_dir_op(DirOp::Unlink(name.into()));
        }
        if fails { Err(eio()) } else { Ok(()) }
    }

    fn sync_dir(&self) -> io::Result<()> {
        let (mut shared, fails) = self.begin_mutation()?;
        if fails {
            return Err(eio());
        }
        shared.durable_names = shared.names.clone();
        shared.unsynced_names.clear();
        Ok(())
    }
}

impl DiskFile for LossyFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let (mut shared, fails) = self.disk.begin_mutation()?;
        let written = if fails { shared.random.below(bytes.len() + 1) } else { bytes.len() };
        let bytes = &bytes[..written];
        let inode = &mut shared.inodes[self.inode];
        write(&mut inode.bytes, offset as usize, bytes);
        inode.unsynced.push((offset as usize, bytes.to_vec()));
        if fails { Err(eio()) } else { Ok(()) }
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let shared = self.disk.lock_powered()?;
        let from = shared.inodes[self.inode].bytes.get(offset as usize..).unwrap_or_default();
        let found = from.get(..bytes.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        bytes.copy_from_slice(found);
        Ok(())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.disk.lock_powered()?.inodes[self.inode].bytes.len() as u64)
    }

    fn drop_cache(&self) {}

    fn sync(&self) -> io::Result<()> {
        let (mut shared, fails) = self.disk.begin_mutation()?;
        let powered_off = shared.powered_off;
        let inode = &mut shared.inodes[self.inode];
        if powered_off {
            return Err(eio());
        }
        // A failed sync marks the pages clean, so no later sync writes them.
        let unsynced = std::mem::take(&mut inode.unsynced);
        if fails {
            return Err(eio());
        }
        unsynced.iter().for_each(|(offset, bytes)| write(&mut inode.durable, *offset, bytes));
        Ok(())
    }
}
