//! Fault schedules, generated from the seed before the run starts.
//!
//! Each lane is a sequence of faults, and faults in different lanes may overlap. The first second
//! has no faults, and all are healed before the final phase, in which the system recovers under
//! load.

use std::time::Duration;

use anyhow::bail;

use super::Fault;
use super::targets::Targets;
use crate::cluster::{Environment, Node};
use crate::rng::Rng;

/// A fault with its start and end times, relative to the start of the nemesis.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ScheduledFault {
    pub(crate) at: Duration,
    pub(crate) until: Duration,
    pub(crate) fault: Fault,
}

/// The fault kinds that a nemesis chooses from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Kill,
    Pause,
    PowerCut,
    Rollback,
    Empty,
    Restore,
    LoseZone,
    Partition,
    OneWay,
    HalfOpen,
    Slow,
    Lossy,
    DiskFull,
    Torn,
    Flipped,
    Wiped,
    SyncFails,
    SlowSync,
    ClockJump,
}

/// The definition of a named nemesis.
struct Nemesis {
    name: &'static str,
    kinds: &'static [Kind],
    /// The processes and links that it may affect.
    scope: Scope,
    lanes: u8,
    environment: Environment,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Every node, and the links between zones.
    Everything,
    /// Global and zone control planes, whose faults must not fail application requests.
    ControlPlanes,
    /// All global nodes simultaneously.
    AllGlobals,
    /// One global node at a time.
    OneGlobal,
    /// Each global node in turn.
    GlobalsInTurn,
}

const NEMESES: [Nemesis; 24] = {
    use Kind::*;
    use Scope::*;
    [
        nemesis("none", &[], Everything, 0),
        nemesis("kill", &[Kill], Everything, 2),
        nemesis("pause", &[Pause], Everything, 2),
        nemesis("power", &[PowerCut], ControlPlanes, 2),
        nemesis("partition", &[Partition, OneWay, HalfOpen], Everything, 2),
        nemesis("slow", &[Slow, Lossy], Everything, 2),
        nemesis("disk", &[DiskFull], ControlPlanes, 2),
        nemesis("torn", &[Torn], OneGlobal, 1),
        nemesis("flip", &[Flipped], OneGlobal, 1),
        nemesis("wipe", &[Wiped], OneGlobal, 1),
        nemesis("sync-error", &[SyncFails], OneGlobal, 1),
        nemesis("slow-sync", &[SlowSync], OneGlobal, 1),
        nemesis("rollback", &[Rollback], AllGlobals, 1),
        nemesis("empty", &[Empty], AllGlobals, 1),
        nemesis("old-backup", &[Restore], AllGlobals, 1),
        nemesis("lost-zone", &[LoseZone], ControlPlanes, 1),
        nemesis("clock", &[ClockJump], ControlPlanes, 2),
        nemesis("restart-all", &[Kill], AllGlobals, 1),
        nemesis("power-one", &[PowerCut], OneGlobal, 1),
        nemesis("power-all", &[PowerCut], AllGlobals, 1),
        Nemesis {
            environment: Environment::Wan,
            ..nemesis("wan", &[Kill, Pause, PowerCut, Partition], GlobalsInTurn, 1)
        },
        Nemesis {
            environment: Environment::SlowDisks,
            ..nemesis("slow-disk", &[Kill, PowerCut, Partition], GlobalsInTurn, 1)
        },
        nemesis(
            "mixed",
            &[Kill, Pause, PowerCut, Partition, OneWay, HalfOpen, Slow, Lossy, DiskFull],
            ControlPlanes,
            2,
        ),
        nemesis(
            "everything",
            &[Kill, Pause, PowerCut, Partition, OneWay, HalfOpen, Slow, Lossy, DiskFull],
            Everything,
            3,
        ),
    ]
};

impl Nemesis {
    fn loses_history(&self) -> bool {
        self.kinds.iter().any(|kind| matches!(kind, Kind::Rollback | Kind::Empty | Kind::Restore))
    }
}

const fn nemesis(name: &'static str, kinds: &'static [Kind], scope: Scope, lanes: u8) -> Nemesis {
    Nemesis { name, kinds, scope, lanes, environment: Environment::Local }
}

/// Initial period without faults.
const WARMUP_MS: u64 = 1000;
/// Cap on the final phase, which is otherwise a fifth of the run.
const MAX_RECOVERY_MS: u64 = 5000;
/// Shorter runs cannot fit a fault.
const MIN_RUN_MS: u64 = 5000;
const MIN_FAULT_MS: u64 = 700;
const MAX_FAULT_MS: u64 = 6000;
/// Gap between faults in a lane. It is about as long as a fault, so that a quorum is available most
/// of the time.
const GAP_MS: (u64, u64) = (300, 4000);
/// A rollback needs operator action, so it happens only once, after some data has been written.
const ROLLBACK_AT_PERCENT: u64 = 40;
/// The share of the schedule in which a slow environment is tested without faults.
const STEADY_PERCENT: u64 = 35;
/// In a slow environment, a shorter fault could end before the failover does.
const SLOW_FAILOVER_MS: u64 = 3000;

/// Returns the names of all nemeses.
pub(crate) fn names() -> Vec<&'static str> {
    NEMESES.iter().map(|nemesis| nemesis.name).collect()
}

/// Returns the environment in which a nemesis injects its faults.
pub(crate) fn environment(nemesis: &str) -> Environment {
    let entry = NEMESES.iter().find(|entry| entry.name == nemesis);
    entry.map_or(Environment::Local, |entry| entry.environment)
}

/// Returns whether a nemesis shifts clocks.
pub(crate) fn jumps_clocks(nemesis: &str) -> bool {
    NEMESES.iter().any(|entry| entry.name == nemesis && entry.kinds.contains(&Kind::ClockJump))
}

/// Returns whether a nemesis affects disks or clocks.
pub(crate) fn needs_disks_or_clocks(nemesis: &str) -> bool {
    use Kind::*;
    let needs = |kind: &Kind| {
        let links_and_signals =
            matches!(kind, Kill | Pause | Partition | OneWay | HalfOpen | Slow | Lossy);
        !links_and_signals
    };
    NEMESES.iter().any(|entry| entry.name == nemesis && entry.kinds.iter().any(needs))
}

/// Returns whether a nemesis makes the global control plane lose acknowledged writes.
pub(crate) fn loses_history(nemesis: &str) -> bool {
    NEMESES.iter().any(|entry| entry.name == nemesis && entry.loses_history())
}

/// Generates a deterministic fault schedule for `duration`, ordered by start time.
///
/// # Errors
/// Fails if the nemesis is unknown, the run is too short, or there are too few nodes.
pub(crate) fn schedule(
    seed: u64,
    nemesis: &str,
    duration: Duration,
    nodes: &[Node],
) -> anyhow::Result<Vec<ScheduledFault>> {
    let Some(nemesis) = NEMESES.iter().find(|entry| entry.name == nemesis) else {
        bail!("unknown nemesis {nemesis:?}; expected one of {}", names().join(", "));
    };
    if nemesis.kinds.is_empty() {
        return Ok(Vec::new());
    }
    let total_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    if total_ms < MIN_RUN_MS {
        bail!("nemesis {} needs at least {} s, got {duration:?}", nemesis.name, MIN_RUN_MS / 1000);
    }
    let targets = Targets::new(nodes, nemesis.scope)?;
    let end = total_ms - (total_ms / 5).min(MAX_RECOVERY_MS);
    let mut faults = Vec::new();
    for lane in 0..nemesis.lanes {
        let mut rng = Rng::new(seed, &format!("nemesis {} {lane}", nemesis.name));
        faults.extend(schedule_lane(nemesis, &targets, &mut rng, end));
    }
    faults.sort_by_key(|entry| entry.at);
    Ok(faults)
}

fn schedule_lane(
    nemesis: &Nemesis,
    targets: &Targets,
    rng: &mut Rng,
    end: u64,
) -> Vec<ScheduledFault> {
    let once = nemesis.loses_history();
    let mut faults = Vec::new();
    let mut at = if once { WARMUP_MS.max(end * ROLLBACK_AT_PERCENT / 100) } else { WARMUP_MS };
    let max_duration = (end / 6).clamp(MIN_FAULT_MS, MAX_FAULT_MS);
    let mut min_duration = MIN_FAULT_MS;
    if nemesis.environment != Environment::Local {
        at = at.max(end * STEADY_PERCENT / 100);
        min_duration = SLOW_FAILOVER_MS.min(max_duration);
    }
    loop {
        at += rng.between(GAP_MS.0, GAP_MS.1.min(GAP_MS.0 + end / 4));
        let until = at + rng.between(min_duration, max_duration);
        if until > end {
            return faults;
        }
        let kind = rng.choose(nemesis.kinds).copied();
        let fault = kind.and_then(|kind| match nemesis.scope {
            Scope::GlobalsInTurn => targets.outage(kind, faults.len()),
            _ => targets.fault(kind, rng),
        });
        if let Some(fault) = fault {
            let (at, until) = (Duration::from_millis(at), Duration::from_millis(until));
            faults.push(ScheduledFault { at, until, fault });
        }
        if once {
            return faults;
        }
        at = until;
    }
}
