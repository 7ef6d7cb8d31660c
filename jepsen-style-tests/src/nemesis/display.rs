//! Human-readable fault descriptions.

use std::fmt;

use super::{DiskFault, Fault};

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |nodes: &[String]| nodes.join(", ");
        match self {
            Self::Kill { nodes } => write!(f, "kill {}", list(nodes)),
            Self::Pause { nodes } => write!(f, "pause {}", list(nodes)),
            Self::PowerCut { nodes } => write!(f, "power cut on {}", list(nodes)),
            Self::Rollback { nodes } => write!(f, "roll back {}", list(nodes)),
            Self::Empty { nodes } => write!(f, "empty {}", list(nodes)),
            Self::Restore { nodes } => write!(f, "restore {} from an old backup", list(nodes)),
            Self::LoseZone { node } => write!(f, "disk loss on {node}"),
            Self::Partition { left, right } => {
                write!(f, "partition {} | {}", list(left), list(right))
            }
            Self::OneWay { from, to } => write!(f, "partition {} → {}", list(from), list(to)),
            Self::HalfOpen { left, right } => {
                write!(f, "half-open connections {} | {}", list(left), list(right))
            }
            Self::Slow { left, right, delay_ms, .. } => {
                write!(f, "{delay_ms} ms delay {} | {}", list(left), list(right))
            }
            Self::Lossy { left, right, percent } => {
                write!(f, "{percent}% packet loss {} | {}", list(left), list(right))
            }
            Self::DiskFull { node } => write!(f, "disk full on {node}"),
            Self::Disk { node, kind: DiskFault::Torn { bytes } } => {
                write!(f, "torn write of {bytes} bytes on {node}")
            }
            Self::Disk { node, kind: DiskFault::Flipped { percent } } => {
                write!(f, "byte flip at {percent}% of the log on {node}")
            }
            Self::Disk { node, kind: DiskFault::Wiped } => write!(f, "wipe {node}"),
            Self::Disk { node, kind: DiskFault::SyncFails } => {
                write!(f, "fsync errors on {node}")
            }
            Self::SlowSync { node, delay_ms } => write!(f, "{delay_ms} ms fsync delay on {node}"),
            Self::ClockJump { node, seconds } => write!(f, "clock jump of {seconds:+} s on {node}"),
        }
    }
}
