//! Tests that the log reopens after SIGKILL and keeps every acknowledged entry.

use std::io::{BufRead as _, BufReader, Write as _, stdout};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use higuma_store::testing::TestLog;

/// The environment variable that passes the log directory to the child process.
const DIR_ENV: &str = "HIGUMA_SIGKILL_DIR";
const TEST: &str = "sigkill::acknowledged_records_survive_sigkill";
/// The default number of kills. `PROPTEST_CASES` overrides it.
const KILLS: u64 = 10;
const SEGMENT_BYTES: u32 = 256 << 10;

#[tokio::test]
async fn acknowledged_records_survive_sigkill() {
    if let Some(dir) = std::env::var_os(DIR_ENV) {
        write_until_killed(&PathBuf::from(dir)).await.unwrap();
    }
    let temp = tempfile::tempdir().unwrap();
    let kills = std::env::var("PROPTEST_CASES").map_or(KILLS, |cases| cases.parse().unwrap());
    for kill in 0..kills {
        let mut child = spawn(temp.path()).unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
        let mut acked = lines.filter_map(|line| line.strip_prefix("acked ")?.parse::<u64>().ok());
        // Vary the number of acknowledgments before the kill.
        let acknowledged =
            acked.nth(3 + 7 * (kill % 20) as usize).expect("the writer exited early");
        child.kill().unwrap();
        child.wait().unwrap();
        let log = TestLog::open(temp.path(), SEGMENT_BYTES).await.unwrap();
        assert!(
            log.length() >= acknowledged,
            "kill {kill}: {acknowledged} acknowledged, {} left",
            log.length()
        );
        log.close().unwrap();
    }
}

/// Runs this test in a child process as the writer.
fn spawn(dir: &Path) -> std::io::Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args([TEST, "--exact", "--nocapture"]).env(DIR_ENV, dir);
    command.stdout(Stdio::piped()).stderr(Stdio::inherit()).spawn()
}

async fn write_until_killed(dir: &Path) -> std::io::Result<()> {
    let mut log = TestLog::open(dir, SEGMENT_BYTES).await?;
    for group in 1.. {
        log.append(1 + group % 9).await?;
        stdout().write_all(format!("acked {}\n", log.length()).as_bytes())?;
    }
    Ok(())
}
