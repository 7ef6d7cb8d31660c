//! Appends to the Raft log until it is killed. Used by the `power_cut` end-to-end test.
//!
//! Usage: `log_writer DIR SEED [verify]`
//!
//! Opens the log, verifies every entry and prints `opened LENGTH`. Unless `verify` is passed, it
//! then appends groups of random size and prints `acked LENGTH` after each is durable.

use std::io::{Write as _, stdout};
use std::path::PathBuf;

use higuma_store::testing::TestLog;

/// Small, so that a short run rotates often.
const SEGMENT_BYTES: u32 = 1 << 20;

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let (Some(dir), Some(seed)) = (arguments.next(), arguments.next()) else {
        anyhow::bail!("usage: log_writer DIR SEED [verify]");
    };
    let (dir, mut seed) = (PathBuf::from(dir), seed.parse::<u64>()?);
    let verify = arguments.next().is_some();
    let mut log = TestLog::open(&dir, SEGMENT_BYTES).await?;
    report("opened", log.length())?;
    if verify {
        return Ok(log.close()?);
    }
    loop {
        // The high bits of a linear congruential generator.
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        log.append(1 + (seed >> 33) % 24).await?;
        report("acked", log.length())?;
    }
}

/// Prints and flushes one line.
fn report(event: &str, length: u64) -> std::io::Result<()> {
    let mut out = stdout().lock();
    writeln!(out, "{event} {length}")?;
    out.flush()
}
