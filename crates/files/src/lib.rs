//! Size-limited file reads and permission checks.
//!
//! Reads reject special files that could block or never end. Callers interpret the contents and add
//! the path to error messages.

use std::fs::{self, File, FileType};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use rustix::fs::OFlags;

/// Paths of descriptors inherited from a shell, such as bash's `<(…)`. These pipes have a writer.
const INHERITED_FD_PATHS: &[&str] = &["/dev/fd", "/dev/stdin", "/proc/self/fd"];

/// Permission bits for other users. Execute counts as read, because it gives access to the readable
/// files in a directory.
const OTHER_WRITE: u32 = 0o002;
const OTHER_READ: u32 = 0o005;

/// Reads an entire file.
///
/// # Errors
/// Fails if the path is unreadable, is not a regular file, or exceeds `max_bytes`.
pub fn read(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let file = open(path)?;
    let length = file.metadata()?.len().min(max_bytes);
    let mut bytes = Vec::new();
    // Allocate once, because some files take up a large share of memory.
    bytes.try_reserve_exact(usize::try_from(length).unwrap_or(usize::MAX))?;
    read_into(bytes, file, max_bytes)
}

/// Reads an entire stream, such as standard input.
///
/// # Errors
/// Fails on an I/O error or if the stream exceeds `max_bytes`.
pub fn read_stream(stream: impl Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    read_into(Vec::new(), stream, max_bytes)
}

fn read_into(mut bytes: Vec<u8>, reader: impl Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    reader.take(max_bytes.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        let message = format!("size exceeds {max_bytes} bytes");
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// Reads an entire file as text.
///
/// # Errors
/// Fails like [`read`], or if the file is not valid UTF-8.
pub fn read_text(path: &Path, max_bytes: u64) -> io::Result<String> {
    String::from_utf8(read(path, max_bytes)?).map_err(|error| {
        let offset = error.utf8_error().valid_up_to();
        io::Error::new(ErrorKind::InvalidData, format!("invalid UTF-8 at byte {offset}"))
    })
}

/// Returns a warning if a sensitive path is world-readable.
///
/// # Errors
/// Fails if the path is world-writable, because any local user could then control the process.
pub fn check_permissions(path: &Path) -> io::Result<Option<String>> {
    let mode = fs::metadata(path)?.permissions().mode() & 0o7777;
    let describe = |access: &str| {
        format!("path is world-{access} (mode {mode:o}); run `chmod o= {}`", path.display())
    };
    if mode & OTHER_WRITE != 0 {
        return Err(io::Error::new(ErrorKind::PermissionDenied, describe("writable")));
    }
    Ok((mode & OTHER_READ != 0).then(|| describe("readable")))
}

fn open(path: &Path) -> io::Result<File> {
    if INHERITED_FD_PATHS.iter().any(|dir| path.starts_with(dir)) {
        return File::open(path);
    }
    // Check before opening: opening a device can have side effects, and a socket gives an unclear
    // error.
    require_regular_file(fs::metadata(path)?.file_type())?;
    // Do not block if the file is replaced after the check.
    let nonblocking = OFlags::NONBLOCK.bits().cast_signed();
    let file = File::options().read(true).custom_flags(nonblocking).open(path)?;
    require_regular_file(file.metadata()?.file_type())?;
    Ok(file)
}

fn require_regular_file(file_type: FileType) -> io::Result<()> {
    let found = match () {
        () if file_type.is_file() => return Ok(()),
        () if file_type.is_dir() => "a directory",
        () if file_type.is_fifo() => "a FIFO",
        () if file_type.is_socket() => "a socket",
        () => "a device",
    };
    Err(io::Error::new(ErrorKind::InvalidInput, format!("expected a regular file, found {found}")))
}

#[cfg(test)]
mod tests {
    use std::fs::{Permissions, set_permissions};
    use std::os::unix::net::UnixListener;

    use rustix::fs::{CWD, FileType as Kind, Mode, mknodat};

    use super::*;

    #[test]
    fn rejects_special_files_without_blocking() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        mknodat(CWD, path("fifo"), Kind::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
        let _socket = UnixListener::bind(path("socket")).unwrap();
        std::os::unix::fs::symlink(path("fifo"), path("link")).unwrap();
        for (name, expected) in [
            ("fifo", "expected a regular file, found a FIFO"),
            ("link", "expected a regular file, found a FIFO"),
            ("socket", "expected a regular file, found a socket"),
            (".", "expected a regular file, found a directory"),
            ("/dev/zero", "expected a regular file, found a device"),
            ("none", "No such file"),
        ] {
            let message = read(&path(name), 10).unwrap_err().to_string();
            assert!(message.contains(expected), "{name}: {message}");
        }
    }

    #[test]
    fn enforces_size_limit_and_utf8() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "ten bytes!").unwrap();
        assert_eq!(read_text(&path, 10).unwrap(), "ten bytes!");
        let error = read(&path, 9).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::FileTooLarge);
        assert_eq!(error.to_string(), "size exceeds 9 bytes");
        fs::write(&path, b"ab\xff").unwrap();
        let message = read_text(&path, 10).unwrap_err().to_string();
        assert_eq!(message, "invalid UTF-8 at byte 2");
    }

    #[test]
    fn reads_inherited_pipe() {
        let (reader, mut writer) = io::pipe().unwrap();
        let fd = std::os::fd::AsRawFd::as_raw_fd(&reader);
        let writing = std::thread::spawn(move || io::Write::write_all(&mut writer, b"token"));
        let path = format!("/dev/fd/{fd}");
        assert_eq!(read_text(Path::new(&path), 10).unwrap(), "token");
        writing.join().unwrap().unwrap();
    }

    #[test]
    fn rejects_world_writable_and_warns_on_world_readable() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        fs::write(&path, "").unwrap();
        for (mode, expected) in [
            (0o600, Ok(None)),
            (0o660, Ok(None)),
            (0o644, Ok(Some("world-readable (mode 644)"))),
            (0o711, Ok(Some("world-readable (mode 711)"))),
            (0o666, Err("world-writable (mode 666)")),
            (0o602, Err("world-writable (mode 602)")),
        ] {
            set_permissions(&path, Permissions::from_mode(mode)).unwrap();
            let result = check_permissions(&path).map_err(|error| error.to_string());
            let matches = match (&result, expected) {
                (Ok(Some(message)), Ok(Some(part))) | (Err(message), Err(part)) => {
                    message.contains(part)
                }
                (Ok(None), Ok(None)) => true,
                _ => false,
            };
            assert!(matches, "{mode:o}: {result:?}");
        }
    }
}
