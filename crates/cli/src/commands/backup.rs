//! `higuma backup`: saves the state of a running cluster to a file.

use std::fs::{self, File};
use std::io::{IsTerminal as _, Write as _, stdout};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use higuma_global::offline::{Backup, BackupVerifier, SecretsKeys};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use reqwest::Response;

use super::Session;
use super::restore::format_keys;
use crate::args::BackupArgs;
use crate::client::{Request, call};
use crate::failure::{Exit, Failure};
use crate::output::{self, note, print};

/// Maximum time without data. The server uses the same timeout.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const STDOUT: &str = "-";

pub(crate) async fn backup(args: &BackupArgs) -> Result<(), Failure> {
    let to_stdout = args.file == Path::new(STDOUT);
    if to_stdout && stdout().is_terminal() {
        return Err(Failure::usage(
            "refusing to write a binary backup with private keys to a terminal; redirect \
             standard output to a file or a pipe",
        ));
    }
    if !to_stdout {
        check_destination(args)?;
    }
    let session = Session::open(&args.connection).await?;
    let mut request = Request::get(&["_backup"]);
    if args.stale {
        request = request.query("consistency", "stale");
    }
    if to_stdout {
        let (mut stream, _) = session.client.open_stream(&request).await?;
        return write_to_stdout(&mut stream).await;
    }
    // A node may fail mid-stream, so retry on the next server.
    let mut attempts_left = session.client.servers().len();
    loop {
        let (mut stream, _) = session.client.open_stream(&request).await?;
        attempts_left -= 1;
        match write_to_file(&mut stream, args).await {
            Err(failure) if failure.exit == Exit::Unavailable && attempts_left > 0 => {
                note(format!("warning: {failure}; trying another server"));
            }
            result => return result,
        }
    }
}

/// Checks that the output path is unused, or that `--force` allows overwriting it.
fn check_destination(args: &BackupArgs) -> Result<(), Failure> {
    let file = args.file.display();
    match fs::symlink_metadata(&args.file) {
        Ok(metadata) if metadata.is_dir() => {
            Err(Failure::error(format!("{file} is a directory; specify a file")))
        }
        Ok(_) if !args.force => {
            Err(Failure::error(format!("{file} already exists; use --force to overwrite it")))
        }
        _ => Ok(()),
    }
}

/// A temporary file that is removed on drop unless it was renamed into place.
struct TempFile {
    path: PathBuf,
    persisted: bool,
}

impl Drop for TempFile {
    fn drop(&mut self) {
        if !self.persisted {
            // The file may not exist.
            drop(fs::remove_file(&self.path));
        }
    }
}

async fn write_to_file(stream: &mut Response, args: &BackupArgs) -> Result<(), Failure> {
    let name = args.file.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let path = args.file.with_file_name(format!(".{name}.{}.part", std::process::id()));
    let io_failure = |action: &str, path: &Path| {
        let context = format!("failed to {action} {}", path.display());
        move |error: std::io::Error| Failure::error(format!("{context}: {error}"))
    };
    // The backup contains private keys, so create it with owner-only permissions.
    let opened = File::options().write(true).create_new(true).mode(0o600).open(&path);
    let mut file = opened.map_err(io_failure("create", &path))?;
    let mut temp = TempFile { path, persisted: false };
    let progress = Progress::new();
    while let Some(chunk) = next_chunk(stream, &progress).await? {
        file.write_all(&chunk).map_err(io_failure("write", &temp.path))?;
        progress.add(chunk.len());
    }
    file.sync_all().map_err(io_failure("sync", &temp.path))?;
    drop(file);
    progress.finish();
    // Encrypted secrets cannot be verified here, because that requires their keys.
    let read = Backup::read(&temp.path, &SecretsKeys::default());
    let backup = read.map_err(|error| {
        Failure::new(
            Exit::Unavailable,
            format!("received an incomplete or corrupt backup: {error}"),
        )
    })?;
    check_destination(args)?;
    fs::rename(&temp.path, &args.file).map_err(io_failure("rename to", &args.file))?;
    temp.persisted = true;
    let dir = args.file.parent().filter(|parent| *parent != Path::new(""));
    let dir = dir.unwrap_or_else(|| Path::new("."));
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(io_failure("sync", dir))?;
    print(format!(
        "backed up cluster {} at version {}: {} resources, {} bytes in {}",
        backup.cluster(),
        backup.state.version(),
        backup.state.len(),
        backup.bytes,
        args.file.display()
    ))?;
    note(secrets_notice(&backup));
    Ok(())
}

/// Returns a notice on how to store the backup safely.
fn secrets_notice(backup: &Backup) -> String {
    match backup.secrets_keys.iter().next() {
        None => "The backup contains private keys in plaintext. Store it securely.".to_owned(),
        Some(_) => format!(
            "Secrets in the backup are encrypted. Restoring it requires {}; store keys \
             separately.",
            format_keys(&backup.secrets_keys)
        ),
    }
}

/// Streams the backup to standard output and fails if it was incomplete.
async fn write_to_stdout(stream: &mut Response) -> Result<(), Failure> {
    let mut verifier = BackupVerifier::default();
    let progress = Progress::new();
    while let Some(chunk) = next_chunk(stream, &progress).await? {
        output::bytes(&chunk)?;
        verifier.update(&chunk);
        progress.add(chunk.len());
    }
    progress.finish();
    if verifier.is_valid() {
        return Ok(());
    }
    let reason = "the backup written to standard output is incomplete; discard it";
    Err(Failure::new(Exit::Unavailable, reason))
}

/// Returns the next chunk, or `None` at the end of the response.
async fn next_chunk(
    stream: &mut Response,
    progress: &Progress,
) -> Result<Option<Vec<u8>>, Failure> {
    let interrupted = |reason: String| {
        let received = progress.0.position();
        let text =
            format!("backup interrupted after {received} bytes ({reason}); the output is unusable");
        Failure::new(Exit::Unavailable, text)
    };
    match tokio::time::timeout(IDLE_TIMEOUT, stream.chunk()).await {
        Ok(Ok(chunk)) => Ok(chunk.map(|chunk| chunk.to_vec())),
        Ok(Err(error)) => Err(interrupted(call::reason(&error))),
        Err(_) => Err(interrupted(format!("no data received for {} s", IDLE_TIMEOUT.as_secs()))),
    }
}

/// A download progress indicator, drawn on stderr if it is a terminal.
struct Progress(ProgressBar);

impl Progress {
    fn new() -> Self {
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
        let style = ProgressStyle::with_template("{spinner} {bytes}, {bytes_per_sec}");
        Self(bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner())))
    }

    fn add(&self, bytes: usize) {
        self.0.inc(bytes as u64);
    }

    fn finish(&self) {
        self.0.finish_and_clear();
    }
}
