//! Fault definitions and scheduling. Schedules depend only on the seed, never on the clock.

mod disk_fault;
mod display;
mod drive;
mod schedule;
mod targets;

use serde::{Deserialize, Serialize};

pub(crate) use disk_fault::{DiskFault, FailStop, check_fail_stops};
pub(crate) use drive::drive;
pub(crate) use schedule::{
    ScheduledFault, environment, jumps_clocks, loses_history, names, needs_disks_or_clocks,
    schedule,
};

/// A fault to inject. Nodes are identified by their names in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
pub(crate) enum Fault {
    /// SIGKILL; healed by a restart.
    Kill { nodes: Vec<String> },
    /// SIGSTOP; healed by SIGCONT.
    Pause { nodes: Vec<String> },
    /// Shuts down the file system, discarding unsynced writes, and kills the process; healed by
    /// remounting and restarting.
    PowerCut { nodes: Vec<String> },
    /// Kills the nodes and reverts their data directories to the last copy.
    Rollback { nodes: Vec<String> },
    /// Kills the nodes and empties their data directories.
    Empty { nodes: Vec<String> },
    /// Kills the nodes and replaces them with a new cluster restored from the last backup.
    Restore { nodes: Vec<String> },
    /// Kills a zone control plane and deletes its data directory; healed by an operator replacing
    /// it with an empty one.
    LoseZone { node: String },
    /// Drops all packets between `left` and `right`.
    Partition { left: Vec<String>, right: Vec<String> },
    /// Drops packets from `from` to `to`, but not in the other direction.
    OneWay { from: Vec<String>, to: Vec<String> },
    /// Silently blackholes established connections; new ones succeed.
    HalfOpen { left: Vec<String>, right: Vec<String> },
    /// Delays every packet between `left` and `right`.
    Slow { left: Vec<String>, right: Vec<String>, delay_ms: u32, jitter_ms: u32 },
    /// Drops a percentage of the packets between `left` and `right`.
    Lossy { left: Vec<String>, right: Vec<String>, percent: u8 },
    /// Fills the node's file system.
    DiskFull { node: String },
    /// Corrupts or fails the node's storage.
    Disk { node: String, kind: DiskFault },
    /// Delays every fsync of the node's log.
    SlowSync { node: String, delay_ms: u32 },
    /// Shifts the wall clock of the node's process.
    ClockJump { node: String, seconds: i64 },
}

impl Fault {
    /// Returns the fault's kind as written in `faults.jsonl`.
    pub(crate) fn kind_name(&self) -> String {
        if let Self::Disk { kind, .. } = self {
            return kind.kind_name().to_owned();
        }
        let value = serde_json::to_value(self).unwrap_or_default();
        value["is"].as_str().unwrap_or("fault").to_owned()
    }

    /// Returns whether the global control plane loses acknowledged writes.
    pub(crate) fn loses_history(&self) -> bool {
        matches!(self, Self::Rollback { .. } | Self::Empty { .. } | Self::Restore { .. })
    }

    /// Returns whether the fault reverts to a copy taken earlier.
    pub(crate) fn needs_copy(&self) -> bool {
        matches!(self, Self::Rollback { .. } | Self::Restore { .. })
    }

    /// Returns whether the node's processes are down while the fault is active.
    pub(crate) fn kills_processes(&self) -> bool {
        matches!(
            self,
            Self::Kill { .. }
                | Self::PowerCut { .. }
                | Self::Rollback { .. }
                | Self::Empty { .. }
                | Self::Restore { .. }
                | Self::LoseZone { .. }
                | Self::Disk { .. }
        )
    }

    /// Returns whether the fault affects links rather than processes.
    pub(crate) fn is_network_fault(&self) -> bool {
        matches!(
            self,
            Self::Partition { .. }
                | Self::OneWay { .. }
                | Self::HalfOpen { .. }
                | Self::Slow { .. }
                | Self::Lossy { .. }
        )
    }

    /// Returns all affected nodes.
    pub(crate) fn nodes(&self) -> Vec<&str> {
        let (first, second): (&[String], &[String]) = match self {
            Self::Kill { nodes }
            | Self::Pause { nodes }
            | Self::PowerCut { nodes }
            | Self::Rollback { nodes }
            | Self::Empty { nodes }
            | Self::Restore { nodes } => (nodes, &[]),
            Self::Partition { left, right }
            | Self::HalfOpen { left, right }
            | Self::Slow { left, right, .. }
            | Self::Lossy { left, right, .. } => (left, right),
            Self::OneWay { from, to } => (from, to),
            Self::DiskFull { node }
            | Self::LoseZone { node }
            | Self::Disk { node, .. }
            | Self::SlowSync { node, .. }
            | Self::ClockJump { node, .. } => (std::slice::from_ref(node), &[]),
        };
        first.iter().chain(second).map(String::as_str).collect()
    }
}

#[cfg(test)]
mod tests;
