//! Disk faults on a single node, and the checker for the node's reaction.

use serde::{Deserialize, Serialize};

use crate::run::FaultEvent;
use crate::verdict::{CheckResult, Verdict};

/// A disk fault on one node. None loses acknowledged data permanently, because Raft assumes durable
/// storage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
pub(crate) enum DiskFault {
    /// A power cut during a write leaves `bytes` of unsynced data after the synced log. The node
    /// must recover automatically.
    Torn { bytes: u32 },
    /// A byte at `percent` of the log is flipped. The node must refuse to start and name the file.
    /// Healing restores the byte.
    Flipped { percent: u8 },
    /// The data directory is removed. The node must not rejoin. Healing restores the directory.
    Wiped,
    /// Every fsync of the log fails until healed. The node must exit.
    SyncFails,
}

impl DiskFault {
    pub(crate) fn kind_name(&self) -> &'static str {
        match self {
            Self::Torn { .. } => "torn",
            Self::Flipped { .. } => "flipped",
            Self::Wiped => "wiped",
            Self::SyncFails => "syncFails",
        }
    }
}

/// The observed behavior of a node that was expected to exit with an error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FailStop {
    /// Whether the process exited on its own.
    pub(crate) exited: bool,
    /// Text that its log must contain.
    pub(crate) expected_message: String,
    /// The last lines of its log.
    pub(crate) log_tail: String,
}

impl FailStop {
    fn violation(&self) -> Option<&'static str> {
        match (self.exited, self.log_tail.contains(&self.expected_message)) {
            (false, _) => Some("kept running"),
            (true, false) => Some("exited without reporting the cause"),
            (true, true) => None,
        }
    }
}

/// Checks that nodes exited as expected. Returns `None` if no fault required an exit.
pub(crate) fn check_fail_stops(faults: &[FaultEvent]) -> Option<Verdict> {
    let fail_stops: Vec<_> =
        faults.iter().filter_map(|event| Some((event, event.fail_stop.as_ref()?))).collect();
    if fail_stops.is_empty() {
        return None;
    }
    let violation = fail_stops.iter().find_map(|(event, fail_stop)| {
        let (reason, expected_message, log_tail) =
            (fail_stop.violation()?, &fail_stop.expected_message, &fail_stop.log_tail);
        Some(format!(
            "{}: the node {reason} (expected {expected_message:?}): {log_tail}",
            event.fault
        ))
    });
    let result = match violation {
        None => CheckResult::Held,
        Some(reason) => CheckResult::Violated { reason, operations: Vec::new() },
    };
    let stats = vec![("expected exits".to_owned(), fail_stops.len().to_string())];
    Some(Verdict { checker: "fail-stop on disk faults".to_owned(), result, stats })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nemesis::Fault;

    fn check(fail_stop: Option<(bool, &str)>) -> Option<CheckResult> {
        let fail_stop = fail_stop.map(|(exited, log_tail)| FailStop {
            exited,
            expected_message: "0001.wal".to_owned(),
            log_tail: log_tail.to_owned(),
        });
        let fault = Fault::Disk { node: "global-1".to_owned(), kind: DiskFault::Wiped };
        let event = FaultEvent {
            fault,
            installing: 1,
            installed: Some(2),
            healing: None,
            healed: None,
            failure: None,
            fail_stop,
        };
        check_fail_stops(&[event]).map(|verdict| verdict.result)
    }

    #[test]
    fn detects_missing_exit_or_message() {
        assert_eq!(check(None), None);
        assert_eq!(check(Some((true, "corrupt log: 0001.wal"))), Some(CheckResult::Held));
        for fail_stop in [(true, "ended"), (false, "0001.wal")] {
            let result = check(Some(fail_stop)).unwrap();
            assert!(matches!(result, CheckResult::Violated { .. }), "{fail_stop:?}");
        }
    }
}
