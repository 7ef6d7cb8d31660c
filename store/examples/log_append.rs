//! Benchmarks log appends against a plain file on the same disk, in alternating rounds. Each group
//! of 64 entries of 512 bytes is synced before the next. Like a log segment, the plain file is
//! zero-filled in advance and synced with `fdatasync`.
//!
//! Usage: `log_append DIR [ROUNDS]`

use std::fs::{File, OpenOptions};
use std::io::{Write as _, stdout};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use higuma_store::testing::TestLog;

const ENTRIES: u64 = 64;
const ENTRY_BYTES: usize = 512;
const GROUP_BYTES: usize = 64 * ENTRY_BYTES;
/// Groups per round, which takes half a second at 1 ms per sync.
const GROUPS: u64 = 500;
/// The store's default segment size.
const SEGMENT_BYTES: u32 = 64 << 20;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let dir = arguments.next().context("usage: log_append DIR [ROUNDS]")?;
    let rounds = arguments.next().map_or(Ok(9), |rounds| rounds.parse())?;
    let dir = tempfile::Builder::new().prefix("log-append-").tempdir_in(dir)?;
    let baseline = preallocate(&dir.path().join("plain"))?;
    let mut log = TestLog::open(&dir.path().join("log"), SEGMENT_BYTES).await?;
    let mut ratios: Vec<(f64, Duration, Duration)> = Vec::new();
    for _ in 0..rounds {
        let baseline = time_writes(&baseline)?;
        let start = Instant::now();
        for _ in 0..GROUPS {
            log.append_group(ENTRIES, ENTRY_BYTES).await?;
        }
        let log_time = start.elapsed();
        ratios.push((baseline.as_secs_f64() / log_time.as_secs_f64(), baseline, log_time));
    }
    log.close()?;
    ratios.sort_by(|a, b| a.0.total_cmp(&b.0));
    let (ratio, baseline, log_time) =
        ratios.get(ratios.len() / 2).context("ROUNDS must be at least 1")?;
    let millis_per_group = |elapsed: &Duration| elapsed.as_secs_f64() * 1e3 / GROUPS as f64;
    writeln!(
        stdout(),
        "| log append throughput relative to a plain file, 64 × 512 B per sync | {rounds} | \
         median | {ratio:.2} | {:.2} ms, {:.2} ms |",
        millis_per_group(log_time),
        millis_per_group(baseline),
    )?;
    Ok(())
}

/// Creates a zero-filled file large enough for one round.
fn preallocate(path: &Path) -> anyhow::Result<File> {
    let file = OpenOptions::new().create_new(true).write(true).open(path)?;
    for group in 0..GROUPS {
        file.write_all_at(&[0; GROUP_BYTES], group * GROUP_BYTES as u64)?;
    }
    file.sync_all()?;
    Ok(file)
}

fn time_writes(file: &File) -> anyhow::Result<Duration> {
    let start = Instant::now();
    for group in 0..GROUPS {
        file.write_all_at(&[7; GROUP_BYTES], group * GROUP_BYTES as u64)?;
        file.sync_data()?;
    }
    Ok(start.elapsed())
}
