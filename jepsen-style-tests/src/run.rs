//! The on-disk record of a run, read by the checkers and the report.
//!
//! ```text
//! run.json        parameters and result (`RunRecord`)
//! history.jsonl   operations (`history`)
//! faults.jsonl    injected faults (`FaultEvent`)
//! verdicts.json   [Verdict]
//! logs/NODE.log   the log of each process
//! report.html     generated from the files above
//! ```

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::history::Micros;
use crate::nemesis::{FailStop, Fault};
use crate::verdict::Verdict;

/// The directory of one run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RunDir(PathBuf);

impl RunDir {
    /// Creates a run directory and its log directory.
    ///
    /// # Errors
    /// Fails if the directory already exists or cannot be created.
    pub(crate) fn create(path: &Path) -> anyhow::Result<Self> {
        let context = || format!("failed to create run directory {}", path.display());
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent).with_context(context)?;
        }
        fs::create_dir(path).with_context(context)?;
        let dir = Self(path.to_owned());
        fs::create_dir(dir.logs()).with_context(context)?;
        Ok(dir)
    }

    /// Opens an existing run directory.
    pub(crate) fn open(path: &Path) -> Self {
        Self(path.to_owned())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn history(&self) -> PathBuf {
        self.0.join("history.jsonl")
    }

    /// Returns the log directory, with a `NODE.log` or `NODE-PROCESS.log` for each process.
    pub(crate) fn logs(&self) -> PathBuf {
        self.0.join("logs")
    }

    pub(crate) fn report(&self) -> PathBuf {
        self.0.join("report.html")
    }

    pub(crate) fn record(&self) -> anyhow::Result<RunRecord> {
        read_json(&self.0.join("run.json"))
    }

    pub(crate) fn write_record(&self, record: &RunRecord) -> anyhow::Result<()> {
        write(&self.0.join("run.json"), &serde_json::to_vec_pretty(record)?)
    }

    pub(crate) fn verdicts(&self) -> anyhow::Result<Vec<Verdict>> {
        read_json(&self.0.join("verdicts.json"))
    }

    pub(crate) fn write_verdicts(&self, verdicts: &[Verdict]) -> anyhow::Result<()> {
        write(&self.0.join("verdicts.json"), &serde_json::to_vec_pretty(verdicts)?)
    }

    /// Reads the fault events in installation order.
    pub(crate) fn faults(&self) -> anyhow::Result<Vec<FaultEvent>> {
        let path = self.0.join("faults.jsonl");
        let text = fs::read_to_string(&path)
            .with_context(|| format!("failed to read {}", path.display()))?;
        let events = text.lines().enumerate().map(|(index, line)| {
            serde_json::from_str(line)
                .with_context(|| format!("{}:{}: invalid fault event", path.display(), index + 1))
        });
        events.collect()
    }

    pub(crate) fn write_faults(&self, faults: &[FaultEvent]) -> anyhow::Result<()> {
        let mut lines = Vec::new();
        for fault in faults {
            serde_json::to_writer(&mut lines, fault)?;
            lines.push(b'\n');
        }
        write(&self.0.join("faults.jsonl"), &lines)
    }
}

fn read_json<T: DeserializeOwned>(path: &Path) -> anyhow::Result<T> {
    let bytes = fs::read(path).with_context(|| format!("failed to read {}", path.display()))?;
    serde_json::from_slice(&bytes).with_context(|| format!("failed to parse {}", path.display()))
}

fn write(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    fs::write(path, bytes).with_context(|| format!("failed to write {}", path.display()))
}

/// The parameters and result of a run.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RunRecord {
    /// Unique run ID, which names the run directory.
    pub(crate) id: String,
    pub(crate) test: String,
    pub(crate) nemesis: String,
    pub(crate) database: String,
    pub(crate) seed: u64,
    pub(crate) seconds: u64,
    /// The value of `HIGUMA_MUTANT`, if set.
    pub(crate) mutant: Option<String>,
    /// The version reported by the binary under test.
    pub(crate) version: String,
    /// RFC 3339.
    pub(crate) started_at: String,
    /// The command that repeats this run.
    pub(crate) replay: String,
    /// Time of the last operation.
    pub(crate) ended: Option<Micros>,
    /// Time at which all faults were healed and recovery began.
    pub(crate) healed: Option<Micros>,
    /// Errors in the harness itself.
    pub(crate) harness_failures: Vec<String>,
}

/// Returns when the global first lost acknowledged writes. From then on zones are fenced and sync
/// nothing until they adopt the global after healing.
pub(crate) fn history_lost_at(faults: &[FaultEvent]) -> Micros {
    let losses = faults.iter().filter(|event| event.fault.loses_history());
    losses.map(|event| event.installing).min().unwrap_or(Micros::MAX)
}

/// The lifecycle of one injected fault.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FaultEvent {
    pub(crate) fault: Fault,
    pub(crate) installing: Micros,
    /// `None` if installation failed, which is a harness failure.
    pub(crate) installed: Option<Micros>,
    pub(crate) healing: Option<Micros>,
    pub(crate) healed: Option<Micros>,
    /// The error from installing or healing the fault.
    pub(crate) failure: Option<String>,
    /// The node's behavior, if the fault should have made it exit.
    #[serde(default)]
    pub(crate) fail_stop: Option<FailStop>,
}
