//! The format of the files in the state directory: a magic number that includes the format
//! version, the payload in bincode, and a CRC-32 of the payload (ADR 0088).

use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use bincode::config::Config;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// bincode is not self-describing: change the version whenever a stored type changes.
const MAGIC: &[u8; 8] = b"HIGUMA01";
/// Twice the limit on cached resources, which leaves room for their names and the bootstrap.
const MAX_BYTES: usize = 64 << 20;

/// Little-endian integers of fixed width. The limit applies only to decoding.
fn codec() -> impl Config {
    bincode::config::legacy().with_limit::<MAX_BYTES>()
}

/// Reads a file. One that is missing or unusable yields `None`; the latter is logged.
pub(super) fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let log = |error: &io::Error| {
        if error.kind() != ErrorKind::NotFound {
            tracing::warn!(file = %path.display(), %error, "ignoring a state file");
        }
    };
    decode(path).inspect_err(log).ok()
}

fn decode<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    let metadata = fs::symlink_metadata(path)?;
    if metadata.uid() != rustix::process::geteuid().as_raw() || metadata.mode() & 0o022 != 0 {
        return Err(io::Error::other("another user owns it or can write to it"));
    }
    let bytes = higuma_files::read(path, MAX_BYTES as u64)?;
    let parts = bytes.strip_prefix(MAGIC).and_then(<[u8]>::split_last_chunk);
    let (payload, checksum) = parts.ok_or_else(|| io::Error::other("unknown format"))?;
    if *checksum != crc32fast::hash(payload).to_le_bytes() {
        return Err(io::Error::other("checksum mismatch"));
    }
    let (value, length) =
        bincode::serde::decode_from_slice(payload, codec()).map_err(io::Error::other)?;
    if length != payload.len() {
        return Err(io::Error::other("trailing bytes"));
    }
    Ok(value)
}

/// Replaces a file atomically and durably, with mode 0600.
pub(super) fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    remove(&temporary)?;
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    file.write_all(MAGIC)?;
    // Streamed, to avoid a second copy of the configuration in memory.
    let mut writer = BufWriter::new(Checksummed(file, crc32fast::Hasher::new()));
    let length = bincode::serde::encode_into_std_write(value, &mut writer, codec())
        .map_err(io::Error::other)?;
    if length > MAX_BYTES {
        remove(&temporary)?;
        return Err(io::Error::other(format!("the state exceeds {MAX_BYTES} bytes")));
    }
    let Checksummed(mut file, checksum) = writer.into_inner()?;
    file.write_all(&checksum.finalize().to_le_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    sync_parent(path)
}

struct Checksummed(File, crc32fast::Hasher);

impl Write for Checksummed {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).inspect(|written| self.1.update(&bytes[..*written]))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Removes a file durably, if it exists.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| sync_parent(path)),
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn format_is_stable() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state.bin");
        write(&path, &(Some(258_u32), "ab")).unwrap();

        let payload = b"\x01\x02\x01\0\0\x02\0\0\0\0\0\0\0ab";
        let checksum = crc32fast::hash(payload).to_le_bytes();
        assert_eq!(fs::read(&path).unwrap(), [&b"HIGUMA01"[..], payload, &checksum].concat());
    }

    #[test]
    fn ignores_corrupt_truncated_or_writable_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state.bin");
        write(&path, &"value").unwrap();
        let intact = fs::read(&path).unwrap();
        for i in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[i] ^= 1;
            for corrupt in [&flipped[..], &intact[..i]] {
                fs::write(&path, corrupt).unwrap();
                assert_eq!(read::<String>(&path), None, "byte {i}");
            }
        }
        fs::write(&path, intact).unwrap();
        assert_eq!(read::<String>(&path).as_deref(), Some("value"));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o666)).unwrap();
        assert_eq!(read::<String>(&path), None);
    }
}
