//! Files that a process is given, or keeps: how they are read, and who else on this host may use
//! them.
//!
//! A file is read up to a bound, and nobody waits for one that never ends or never begins. What is in it
//! is its reader's business. Errors say what is wrong; the path is for the caller to name.

use std::fs::{self, File, FileType};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use rustix::fs::OFlags;

/// What a shell hands over, such as bash's `<(…)`: a pipe that somebody writes to already.
const HANDED_OVER: &[&str] = &["/dev/fd", "/dev/stdin", "/proc/self/fd"];

/// What a mode lets everybody do, beside the owner and the group. Whoever may enter a folder reads what is
/// open in it.
const ALL_WRITE: u32 = 0o002;
const ALL_READ: u32 = 0o005;

/// All of a file.
///
/// # Errors
/// It can't be read, is no file, or has more than `max_bytes`.
pub fn read(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let file = open(path)?;
    let length = file.metadata()?.len().min(max_bytes);
    let mut bytes = Vec::new();
    // At once: some files are a good part of the memory.
    bytes.try_reserve_exact(usize::try_from(length).unwrap_or(usize::MAX))?;
    read_into(bytes, file, max_bytes)
}

/// All that a stream has, such as standard input.
///
/// # Errors
/// It can't be read, or has more than `max_bytes`.
pub fn read_stream(stream: impl Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    read_into(Vec::new(), stream, max_bytes)
}

fn read_into(mut bytes: Vec<u8>, from: impl Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    from.take(max_bytes.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        let why = format!("it has more than {max_bytes} bytes");
        return Err(io::Error::new(ErrorKind::FileTooLarge, why));
    }
    Ok(bytes)
}

/// As [`read`], of text.
///
/// # Errors
/// As [`read`]; or it is not UTF-8.
pub fn read_text(path: &Path, max_bytes: u64) -> io::Result<String> {
    String::from_utf8(read(path, max_bytes)?).map_err(|error| {
        let at = error.utf8_error().valid_up_to();
        io::Error::new(ErrorKind::InvalidData, format!("it is not UTF-8 text (byte {at})"))
    })
}

/// Whether everybody on this host may read what only its owner should, in words for a warning.
///
/// # Errors
/// Everybody may write it: whoever does decides what its user does.
pub fn exposure(path: &Path) -> io::Result<Option<String>> {
    let mode = fs::metadata(path)?.permissions().mode() & 0o7777;
    let everybody = |may: &str| {
        format!(
            "everybody on this host can {may} it (mode {mode:o}): `chmod o= {}`",
            path.display()
        )
    };
    if mode & ALL_WRITE != 0 {
        return Err(io::Error::new(ErrorKind::PermissionDenied, everybody("write")));
    }
    Ok((mode & ALL_READ != 0).then(|| everybody("read")))
}

fn open(path: &Path) -> io::Result<File> {
    if HANDED_OVER.iter().any(|folder| path.starts_with(folder)) {
        return File::open(path);
    }
    // By its name first: a device may act when it is opened, and a socket says nothing of itself.
    must_be_file(fs::metadata(path)?.file_type())?;
    // What takes its place meanwhile is not waited for either.
    let never_wait = OFlags::NONBLOCK.bits().cast_signed();
    let file = File::options().read(true).custom_flags(never_wait).open(path)?;
    must_be_file(file.metadata()?.file_type())?;
    Ok(file)
}

fn must_be_file(is: FileType) -> io::Result<()> {
    let what = match () {
        () if is.is_file() => return Ok(()),
        () if is.is_dir() => "a folder",
        () if is.is_fifo() => "a FIFO",
        () if is.is_socket() => "a socket",
        () => "a device",
    };
    Err(io::Error::new(ErrorKind::InvalidInput, format!("it is {what}, not a file")))
}

#[cfg(test)]
mod tests {
    use std::fs::{Permissions, set_permissions};
    use std::os::unix::net::UnixListener;

    use rustix::fs::{CWD, FileType as Kind, Mode, mknodat};

    use super::*;

    #[test]
    fn what_is_no_file_is_named_and_not_waited_for() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        mknodat(CWD, path("fifo"), Kind::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
        let _socket = UnixListener::bind(path("socket")).unwrap();
        std::os::unix::fs::symlink(path("fifo"), path("link")).unwrap();
        for (name, what) in [
            ("fifo", "it is a FIFO, not a file"),
            ("link", "it is a FIFO, not a file"),
            ("socket", "it is a socket, not a file"),
            (".", "it is a folder, not a file"),
            ("/dev/zero", "it is a device, not a file"),
            ("none", "No such file"),
        ] {
            let why = read(&path(name), 10).unwrap_err().to_string();
            assert!(why.contains(what), "{name}: {why}");
        }
    }

    #[test]
    fn a_file_is_read_up_to_its_bound() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        fs::write(&path, "ten bytes!").unwrap();
        assert_eq!(read_text(&path, 10).unwrap(), "ten bytes!");
        let error = read(&path, 9).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::FileTooLarge);
        assert_eq!(error.to_string(), "it has more than 9 bytes");
        fs::write(&path, b"ab\xff").unwrap();
        let why = read_text(&path, 10).unwrap_err().to_string();
        assert_eq!(why, "it is not UTF-8 text (byte 2)");
    }

    #[test]
    fn a_pipe_that_the_shell_hands_over_is_read_to_its_end() {
        let (reader, mut writer) = io::pipe().unwrap();
        let fd = std::os::fd::AsRawFd::as_raw_fd(&reader);
        let writing = std::thread::spawn(move || io::Write::write_all(&mut writer, b"token"));
        let path = format!("/dev/fd/{fd}");
        assert_eq!(read_text(Path::new(&path), 10).unwrap(), "token");
        writing.join().unwrap().unwrap();
    }

    #[test]
    fn what_everybody_can_write_is_refused_and_what_they_can_read_is_told() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("key");
        fs::write(&path, "").unwrap();
        for (mode, expected) in [
            (0o600, Ok(None)),
            (0o660, Ok(None)),
            (0o644, Ok(Some("can read it (mode 644)"))),
            (0o711, Ok(Some("can read it (mode 711)"))),
            (0o666, Err("can write it (mode 666)")),
            (0o602, Err("can write it (mode 602)")),
        ] {
            set_permissions(&path, Permissions::from_mode(mode)).unwrap();
            let said = exposure(&path).map_err(|error| error.to_string());
            let said_it = match (&said, expected) {
                (Ok(Some(why)), Ok(Some(part))) | (Err(why), Err(part)) => why.contains(part),
                (Ok(None), Ok(None)) => true,
                _ => false,
            };
            assert!(said_it, "{mode:o}: {said:?}");
        }
    }
}
