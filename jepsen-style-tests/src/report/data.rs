//! Loading of a run directory. Only `run.json` is required, so that an aborted run still gets a
//! report, which lists the missing files.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::path::Path;

use anyhow::Context as _;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::history::{Micros, Operation, Outcome};
use crate::run::{FaultEvent, RunRecord};
use crate::verdict::{CheckResult, RunStatus, Verdict};

/// Limits on embedded logs, in total and per file, that keep the page responsive.
const MAX_TOTAL_LOG_BYTES: u64 = 6 << 20;
const MAX_LOG_BYTES: u64 = 256 << 10;

pub(super) struct Run {
    pub(super) record: RunRecord,
    /// Sorted by start time.
    pub(super) operations: Vec<Operation>,
    pub(super) faults: Vec<FaultEvent>,
    pub(super) verdicts: Vec<Verdict>,
    pub(super) logs: Vec<Log>,
    /// Harness failures from the run record and the fault events.
    pub(super) harness_failures: Vec<String>,
    /// Messages about missing or unreadable files.
    pub(super) warnings: Vec<String>,
    /// End of the time axis.
    pub(super) end: Micros,
}

/// The tail of a process's log.
pub(super) struct Log {
    pub(super) node: String,
    pub(super) size: u64,
    /// Number of leading bytes omitted from `text`.
    pub(super) skipped: u64,
    pub(super) text: String,
}

/// An outcome without its payload. In charts, later variants are drawn over earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum OutcomeKind {
    Done,
    Rejected,
    Unknown,
}

impl OutcomeKind {
    pub(super) const ALL: [Self; 3] = [Self::Done, Self::Rejected, Self::Unknown];

    pub(super) fn from_outcome(outcome: &Outcome<Value>) -> Self {
        match outcome {
            Outcome::Done { .. } => Self::Done,
            Outcome::Rejected { .. } => Self::Rejected,
            Outcome::Unknown { .. } => Self::Unknown,
        }
    }

    /// Returns the display name, which is also the CSS class.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Rejected => "rejected",
            Self::Unknown => "unknown",
        }
    }
}

impl Run {
    pub(super) fn load(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join("run.json");
        let text = std::fs::read_to_string(&path).with_context(|| {
            format!("{} is not a run directory: run.json not found", dir.display())
        })?;
        let record: RunRecord = serde_json::from_str(&text)
            .with_context(|| format!("invalid run record {}", path.display()))?;
        let mut warnings = Vec::new();
        let mut operations: Vec<Operation> =
            read_json_lines(&dir.join("history.jsonl"), &mut warnings);
        operations.sort_by_key(|operation| (operation.start, operation.id));
        let faults: Vec<FaultEvent> = read_json_lines(&dir.join("faults.jsonl"), &mut warnings);
        let verdicts = read_verdicts(&dir.join("verdicts.json"), &mut warnings);
        let logs = read_logs(&dir.join("logs"), &mut warnings);
        let mut harness_failures = record.harness_failures.clone();
        harness_failures.extend(unrecorded_failures(&record, &faults));
        let end = end_time(&record, &operations, &faults);
        Ok(Self { record, operations, faults, verdicts, logs, harness_failures, warnings, end })
    }

    /// Returns the run's status, consistent with its exit code.
    pub(super) fn status(&self) -> RunStatus {
        RunStatus::from_verdicts(&self.verdicts, self.harness_failures.len())
    }

    /// Groups operations by `name`, in natural sort order.
    pub(super) fn group_by<'a>(
        &'a self,
        name: impl Fn(&'a Operation) -> &'a str,
    ) -> Vec<(&'a str, Vec<&'a Operation>)> {
        let mut groups: BTreeMap<Natural<'a>, Vec<&'a Operation>> = BTreeMap::new();
        for operation in &self.operations {
            groups.entry(Natural(name(operation))).or_default().push(operation);
        }
        groups.into_iter().map(|(Natural(name), operations)| (name, operations)).collect()
    }

    /// Returns the sorted IDs of the operations that checkers flagged.
    pub(super) fn flagged(&self) -> Vec<u64> {
        let mut flagged: Vec<u64> = self
            .verdicts
            .iter()
            .filter_map(|verdict| match &verdict.result {
                CheckResult::Violated { operations, .. } => Some(operations),
                CheckResult::Held | CheckResult::Undecided { .. } => None,
            })
            .flatten()
            .copied()
            .collect();
        flagged.sort_unstable();
        flagged.dedup();
        flagged
    }
}

/// Returns failures missing from the record: failed faults and an unfinished run.
fn unrecorded_failures(record: &RunRecord, faults: &[FaultEvent]) -> Vec<String> {
    let mut failures = Vec::new();
    if record.harness_failures.is_empty() {
        failures.extend(faults.iter().filter_map(|event| {
            let failure = event.failure.as_ref()?;
            Some(format!("{}: {failure}", event.fault))
        }));
        if record.ended.is_none() {
            failures.push(
                "incomplete run record: the harness exited before the run finished".to_owned(),
            );
        }
    }
    failures
}

fn end_time(record: &RunRecord, operations: &[Operation], faults: &[FaultEvent]) -> Micros {
    let operations = operations.iter().map(|operation| operation.end);
    let faults = faults.iter().flat_map(|event| {
        [Some(event.installing), event.installed, event.healing, event.healed].into_iter().flatten()
    });
    let record = record.ended.into_iter().chain(record.healed);
    record.chain(operations).chain(faults).max().unwrap_or(0).max(1)
}

/// Reads a JSON Lines file. Invalid lines only produce a warning, because a killed harness leaves a
/// partial line.
fn read_json_lines<T: DeserializeOwned>(path: &Path, warnings: &mut Vec<String>) -> Vec<T> {
    let name = file_name(path);
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) => {
            warnings.push(format!("failed to read {name}: {error}"));
            return Vec::new();
        }
    };
    let mut items = Vec::new();
    let mut first_bad = None;
    let mut bad = 0_usize;
    for (index, line) in BufReader::new(file).split(b'\n').enumerate() {
        let item = line
            .map_err(anyhow::Error::from)
            .and_then(|line| serde_json::from_slice(&line).map_err(anyhow::Error::from));
        match item {
            Ok(item) => items.push(item),
            Err(error) => {
                bad += 1;
                first_bad.get_or_insert_with(|| format!("{name}:{}: {error}", index + 1));
            }
        }
    }
    if let Some(first) = first_bad {
        warnings.push(format!("failed to read {} of {name}; {first}", counted_lines(bad)));
    }
    items
}

fn counted_lines(number: usize) -> String {
    super::format::counted(number, "line")
}

fn read_verdicts(path: &Path, warnings: &mut Vec<String>) -> Vec<Verdict> {
    let read = std::fs::read(path)
        .map_err(anyhow::Error::from)
        .and_then(|text| serde_json::from_slice(&text).map_err(anyhow::Error::from));
    read.unwrap_or_else(|error| {
        warnings.push(format!("failed to read {}: {error}", file_name(path)));
        Vec::new()
    })
}

fn read_logs(dir: &Path, warnings: &mut Vec<String>) -> Vec<Log> {
    let list_files = || -> std::io::Result<Vec<_>> {
        let mut paths = std::fs::read_dir(dir)?
            .map(|entry| entry.map(|entry| entry.path()))
            .collect::<std::io::Result<Vec<_>>>()?;
        paths.retain(|path| path.is_file());
        paths.sort_by(|a, b| Natural(&file_name(a)).cmp(&Natural(&file_name(b))));
        Ok(paths)
    };
    let paths = match list_files() {
        Ok(paths) => paths,
        Err(error) => {
            warnings.push(format!("failed to read the log directory: {error}"));
            return Vec::new();
        }
    };
    let max_bytes = (MAX_TOTAL_LOG_BYTES / (paths.len() as u64).max(1)).min(MAX_LOG_BYTES);
    let mut logs = Vec::new();
    for path in paths {
        match read_log_tail(&path, max_bytes) {
            Ok(log) => logs.push(log),
            Err(error) => {
                warnings.push(format!("failed to read log {}: {error}", file_name(&path)))
            }
        }
    }
    logs
}

/// Reads up to the last `max_bytes` of a log, starting at a line boundary.
fn read_log_tail(path: &Path, max_bytes: u64) -> std::io::Result<Log> {
    let mut file = File::open(path)?;
    let size = file.metadata()?.len();
    let mut skipped = size.saturating_sub(max_bytes);
    file.seek(SeekFrom::Start(skipped))?;
    let mut text = Vec::new();
    file.take(max_bytes).read_to_end(&mut text)?;
    if skipped > 0
        && let Some(newline) = text.iter().position(|byte| *byte == b'\n')
    {
        text.drain(..=newline);
        skipped += newline as u64 + 1;
    }
    let node = path.file_stem().map(|stem| stem.to_string_lossy().into_owned());
    let text = String::from_utf8_lossy(&text).into_owned();
    Ok(Log { node: node.unwrap_or_default(), size, skipped, text })
}

fn file_name(path: &Path) -> String {
    path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

/// A name with natural sort order: `client-2` before `client-10`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Natural<'a>(pub(super) &'a str);

impl Natural<'_> {
    fn parts(&self) -> impl Iterator<Item = (u64, &str)> {
        self.0.split_inclusive(|c: char| !c.is_ascii_digit()).flat_map(|part| {
            let digits = part.trim_end_matches(|c: char| !c.is_ascii_digit());
            [(digits.parse().unwrap_or(0), ""), (0, &part[digits.len()..])]
        })
    }
}

impl Ord for Natural<'_> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.parts().cmp(other.parts()).then_with(|| self.0.cmp(other.0))
    }
}

impl PartialOrd for Natural<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
