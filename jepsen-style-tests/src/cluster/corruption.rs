//! Corruption of a stopped node's files.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::rng::Rng;

/// A torn write starts at the next sector, because the last record may end in zeros.
const SECTOR_BYTES: usize = 512;
/// A smaller segment may hold only one write, in which corruption looks like a torn write.
const MIN_FLIP_BYTES: usize = 16 << 10;

/// A reversible change that must prevent the node from starting.
#[derive(Debug)]
pub(super) enum Corruption {
    Flipped { file: PathBuf, offset: usize, original: u8 },
    Hidden { dir: PathBuf },
}

impl Corruption {
    /// Inverts a byte at `percent` of the newest log segment, or of the previous one if the newest
    /// is nearly empty.
    pub(super) fn flip(dir: &Path, percent: u8) -> Result<Self> {
        let mut segments = segments(dir)?;
        let (mut file, mut content) = pop_segment(&mut segments)?;
        if used_len(&content) < MIN_FLIP_BYTES && !segments.is_empty() {
            (file, content) = pop_segment(&mut segments)?;
        }
        let start = used_len(&content) * usize::from(percent.min(99)) / 100;
        // Skip the padding between writes.
        let offset = (start..content.len()).find(|offset| content[*offset] != 0);
        let offset = offset.with_context(|| format!("{} is empty", file.display()))?;
        write_at(&file, &[!content[offset]], offset)?;
        Ok(Self::Flipped { file, offset, original: content[offset] })
    }

    /// Moves the data directory away.
    pub(super) fn hide(dir: &Path) -> Result<Self> {
        fs::rename(dir, dir.with_extension("hidden")).context("failed to move the data")?;
        Ok(Self::Hidden { dir: dir.into() })
    }

    /// Returns the text that the node must log before it exits.
    pub(super) fn expected_message(&self) -> String {
        match self {
            Self::Flipped { file, .. } => format!("the log is corrupt: {}", file.display()),
            Self::Hidden { .. } => "data directory is empty, but node".into(),
        }
    }

    pub(super) fn undo(self) -> Result<()> {
        match self {
            Self::Flipped { file, offset, original } => write_at(&file, &[original], offset),
            Self::Hidden { dir } => {
                super::disk::remove_dir(&dir)?;
                fs::rename(dir.with_extension("hidden"), dir).context("failed to restore the data")
            }
        }
    }
}

/// Writes `bytes` of nonzero garbage after the end of the log, as an interrupted write would.
pub(super) fn tear(dir: &Path, bytes: u32) -> Result<()> {
    let (file, content) = pop_segment(&mut segments(dir)?)?;
    let start = used_len(&content).next_multiple_of(SECTOR_BYTES);
    let end = start.saturating_add(bytes.try_into()?).min(content.len());
    let mut rng = Rng::new(bytes.into(), "torn");
    let garbage = (start..end).map(|_| u8::try_from(rng.between(1, 255)).unwrap_or(1));
    write_at(&file, &garbage.collect::<Vec<_>>(), start)
}

fn write_at(path: &Path, bytes: &[u8], offset: usize) -> Result<()> {
    let write = |file: File| file.write_all_at(bytes, offset as u64).and_then(|()| file.sync_all());
    let result = File::options().write(true).open(path).and_then(write);
    result.with_context(|| format!("failed to write {}", path.display()))
}

/// Returns the log segments below `dir`, oldest first.
fn segments(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("failed to read {}", dir.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(segments(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "wal") {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

fn pop_segment(segments: &mut Vec<PathBuf>) -> Result<(PathBuf, Vec<u8>)> {
    let file = segments.pop().context("no log segment found")?;
    let content = fs::read(&file).with_context(|| format!("failed to read {}", file.display()))?;
    Ok((file, content))
}

/// Returns a segment's length without its preallocated zeros.
fn used_len(content: &[u8]) -> usize {
    content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fixture() -> (tempfile::TempDir, PathBuf, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        fs::create_dir_all(data.join("log")).unwrap();
        fs::write(data.join("log/01.wal"), [9; 8]).unwrap();
        let newest = data.join("log/02.wal");
        let mut content = vec![7; 1000];
        content.resize(4096, 0);
        fs::write(&newest, content).unwrap();
        (dir, data, newest)
    }

    #[test]
    fn torn_write_preserves_existing_records() {
        let (_dir, data, newest) = fixture();
        tear(&data, 100).unwrap();
        let content = fs::read(&newest).unwrap();
        assert_eq!((content.len(), used_len(&content)), (4096, 1024 + 100));
        assert!(content[..1000].iter().all(|byte| *byte == 7));
        assert!(content[1000..1024].iter().all(|byte| *byte == 0));
        tear(&data, 1_000_000).unwrap();
        assert_eq!(fs::read(&newest).unwrap().len(), 4096);
    }

    #[test]
    fn undo_restores_original_files() {
        let (_dir, data, newest) = fixture();
        let corruption = Corruption::flip(&data, 50).unwrap();
        assert!(corruption.expected_message().contains("log/01.wal"), "the newest is nearly empty");
        corruption.undo().unwrap();
        fs::write(&newest, [7; 32 << 10]).unwrap();
        let before = fs::read(&newest).unwrap();
        let corruption = Corruption::flip(&data, 50).unwrap();
        let now = fs::read(&newest).unwrap();
        assert_eq!(before.iter().zip(&now).filter(|(a, b)| a != b).count(), 1);
        assert!(
            corruption.expected_message().contains("log/02.wal"),
            "{}",
            corruption.expected_message()
        );
        corruption.undo().unwrap();
        assert_eq!(fs::read(&newest).unwrap(), before);
        let corruption = Corruption::hide(&data).unwrap();
        assert!(!data.exists());
        fs::create_dir(&data).unwrap();
        corruption.undo().unwrap();
        assert_eq!(fs::read(&newest).unwrap(), before);
    }
}
