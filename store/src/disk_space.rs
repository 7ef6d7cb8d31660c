//! Disk space measurement, the low-space threshold and the emergency reserve.
//!
//! A full disk stops a node, which then cannot even accept the deletions that would free space. To
//! prevent this, a leader that is low on space transfers leadership, and only deletions are
//! accepted once no majority has enough space. The `reserve` file holds space for that case.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::host;

/// Free space below which a disk is nearly full, in addition to space for two snapshots (one being
/// built, one being received). Covers several log segments and a minute of heavy writes.
pub(crate) const MIN_FREE_BYTES: u64 = 128 << 20;
/// Size of the reserve: two log segments, enough for thousands of deletions and the purge records.
/// The preallocated next segment acts as a further reserve.
const RESERVE_BYTES: u64 = 32 << 20;
/// Extra space required to leave the low state, which prevents flapping.
const HYSTERESIS_BYTES: u64 = RESERVE_BYTES + (32 << 20);

const RESERVE: &str = "reserve";

/// A disk space measurement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DiskSpace {
    /// Bytes available to this process.
    pub(crate) free: u64,
    pub(crate) is_low: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum ReserveAction {
    Keep,
    Release,
    Allocate,
}

/// The file system of the data directory, and its reserve file.
pub(crate) struct Volume {
    dir: PathBuf,
    space: DiskSpace,
    has_reserve: bool,
}

impl Volume {
    pub(crate) fn new(dir: &Path) -> Self {
        let has_reserve = dir.join(RESERVE).exists();
        Self { dir: dir.to_owned(), space: DiskSpace::default(), has_reserve }
    }

    /// Measures free space against `min_free`, and allocates or releases the reserve.
    pub(crate) fn check(&mut self, min_free: u64) -> io::Result<DiskSpace> {
        if host::is_simulated() {
            // Simulated disks never fill up.
            return Ok(self.space);
        }
        let stats = statvfs(&self.dir)?;
        let free = stats.f_bavail.saturating_mul(stats.f_frsize);
        let (space, action) = decide(free, min_free, self.space.is_low, self.has_reserve);
        self.space = space;
        match action {
            ReserveAction::Keep => {}
            ReserveAction::Release => self.release_reserve()?,
            // The reserve is optional; without it there is just less margin.
            ReserveAction::Allocate => match self.allocate_reserve() {
                Ok(()) => self.has_reserve = true,
                Err(error) => tracing::debug!(%error, "failed to allocate disk reserve"),
            },
        }
        Ok(self.space)
    }

    fn allocate_reserve(&self) -> io::Result<()> {
        let mut options = File::options();
        let options = options.write(true).create(true).truncate(true).mode(0o600);
        let file = options.open(self.dir.join(RESERVE))?;
        fallocate(&file, FallocateFlags::empty(), 0, RESERVE_BYTES)?;
        Ok(())
    }

    fn release_reserve(&mut self) -> io::Result<()> {
        fs::remove_file(self.dir.join(RESERVE))?;
        self.has_reserve = false;
        tracing::warn!("disk full; released the reserve");
        Ok(())
    }
}

fn decide(
    free: u64,
    min_free: u64,
    was_low: bool,
    has_reserve: bool,
) -> (DiskSpace, ReserveAction) {
    let threshold = if was_low { min_free.saturating_add(HYSTERESIS_BYTES) } else { min_free };
    let space = DiskSpace { free, is_low: free < threshold };
    let action = match has_reserve {
        true if free < RESERVE_BYTES => ReserveAction::Release,
        false if !space.is_low && free >= min_free.saturating_add(HYSTERESIS_BYTES) => {
            ReserveAction::Allocate
        }
        _ => ReserveAction::Keep,
    };
    (space, action)
}

/// Returns the reason to reject puts if some member is nearly full and no majority has enough
/// space. An unreachable member counts as having no space.
pub(crate) fn put_rejection(members: &[(u64, Option<DiskSpace>)]) -> Option<String> {
    let has_space = |space: &Option<DiskSpace>| space.is_some_and(|space| !space.is_low);
    let healthy = members.iter().filter(|(_, space)| has_space(space)).count();
    let low: Vec<String> = members
        .iter()
        .filter_map(|(id, space)| space.filter(|space| space.is_low).map(|space| (id, space)))
        .map(|(id, space)| format!("node {id} ({} MiB free)", space.free >> 20))
        .collect();
    (!low.is_empty() && healthy <= members.len() / 2).then(|| {
        format!(
            "disk nearly full on {}: only deletions are accepted until space is freed",
            low.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn is_low(free: u64, was_low: bool) -> bool {
        decide(free, 128 * MIB, was_low, true).0.is_low
    }

    #[test]
    fn low_state_has_hysteresis() {
        assert!(!is_low(128 * MIB, false));
        assert!(is_low(127 * MIB, false));
        assert!(is_low(150 * MIB, true), "no flapping");
        assert!(!is_low(192 * MIB, true));
    }

    #[test]
    fn releases_reserve_when_full_and_restores_it_later() {
        let action =
            |free, was_low, has_reserve| decide(free * MIB, 128 * MIB, was_low, has_reserve).1;
        assert_eq!(action(200, false, false), ReserveAction::Allocate);
        assert_eq!(action(200, false, true), ReserveAction::Keep);
        assert_eq!(action(100, false, true), ReserveAction::Keep);
        assert_eq!(action(31, true, true), ReserveAction::Release);
        assert_eq!(action(63, true, false), ReserveAction::Keep);
        assert_eq!(action(191, true, false), ReserveAction::Keep);
        assert_eq!(action(192, true, false), ReserveAction::Allocate);
    }

    #[test]
    fn rejects_puts_without_majority_with_space() {
        let space = |free: u64| Some(DiskSpace { free: free * MIB, is_low: free < 128 });
        assert_eq!(put_rejection(&[(1, space(500)), (2, space(500)), (3, None)]), None);
        assert_eq!(put_rejection(&[(1, space(500)), (2, space(500)), (3, space(5))]), None);
        let reason = put_rejection(&[(1, space(500)), (2, None), (3, space(5))]).unwrap();
        assert!(reason.contains("disk nearly full on node 3 (5 MiB free)"), "{reason}");
        let reason = put_rejection(&[(1, space(7)), (2, space(500)), (3, space(5))]).unwrap();
        assert!(reason.contains("node 1 (7 MiB free), node 3 (5 MiB free)"), "{reason}");
        assert!(put_rejection(&[(1, space(7))]).is_some());
        assert_eq!(put_rejection(&[(1, space(700))]), None);
    }

    #[test]
    fn allocates_and_releases_reserve_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut volume = Volume::new(dir.path());
        let space = volume.check(0).unwrap();
        assert!(!space.is_low && space.free > 0);
        let file = dir.path().join(RESERVE);
        assert_eq!(file.metadata().unwrap().len(), RESERVE_BYTES);
        volume.release_reserve().unwrap();
        assert!(!file.exists());
        assert!(volume.check(u64::MAX).unwrap().is_low);
    }
}
