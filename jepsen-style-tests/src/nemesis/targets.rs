//! Selection of fault targets.

use anyhow::bail;

use super::schedule::{Kind, Scope};
use super::{DiskFault, Fault};
use crate::cluster::{Node, Role};
use crate::rng::Rng;

/// Probability that a process fault hits all global nodes.
const ALL_GLOBALS_PERCENT: u64 = 12;
/// Probability of picking a non-global node, if there is one.
const NON_GLOBAL_PERCENT: u64 = 45;
/// Added packet delay, from a neighboring region to a very poor link.
const DELAY_MS: (u64, u64) = (20, 300);
const LOSS_PERCENT: (u64, u64) = (5, 40);
const TORN_BYTES: (u64, u64) = (1, 4096);
/// Position of the flipped byte. Avoids the last write, where corruption looks like a torn write.
const FLIP_AT_PERCENT: (u64, u64) = (20, 70);
/// Added fsync latency, from a busy disk to a failing one.
const FSYNC_DELAY_MS: (u64, u64) = (20, 500);
/// Size of a clock jump in either direction.
const CLOCK_JUMP_SECS: (u64, u64) = (1, 7200);

/// The cluster's nodes, grouped by applicable faults.
pub(super) struct Targets {
    globals: Vec<String>,
    remotes: Vec<String>,
    /// Zone control planes with a single replica, which cannot recover lost data from a peer.
    unreplicated: Vec<String>,
    /// Zone replicas that have peers.
    replicas: Vec<String>,
    /// Nodes that run Envoy, if in scope.
    proxies: Vec<String>,
    /// The nodes of each zone, if cross-zone links are in scope.
    zones: Vec<Vec<String>>,
    scope: Scope,
}

impl Targets {
    pub(super) fn new(nodes: &[Node], scope: Scope) -> anyhow::Result<Self> {
        let by_role = |role: Role| {
            let with_role = nodes.iter().filter(move |node| node.role == role);
            with_role.map(|node| node.name.clone()).collect::<Vec<_>>()
        };
        let globals = by_role(Role::Global);
        if globals.len() < 2 {
            bail!("a nemesis needs at least 2 global nodes, got {}", globals.len());
        }
        let mut targets = Self {
            globals,
            remotes: Vec::new(),
            unreplicated: Vec::new(),
            replicas: Vec::new(),
            proxies: Vec::new(),
            zones: Vec::new(),
            scope,
        };
        if !matches!(scope, Scope::AllGlobals | Scope::OneGlobal) {
            targets.remotes = by_role(Role::Remote);
            let remotes = || nodes.iter().filter(|node| node.role == Role::Remote);
            let zone_size =
                |zone: &Option<String>| remotes().filter(|node| node.zone == *zone).count();
            let (unreplicated, replicas) =
                remotes().partition::<Vec<_>, _>(|node| zone_size(&node.zone) == 1);
            let names = |nodes: Vec<&Node>| nodes.iter().map(|node| node.name.clone()).collect();
            (targets.unreplicated, targets.replicas) = (names(unreplicated), names(replicas));
        }
        if scope == Scope::Everything {
            targets.proxies = by_role(Role::Ingress);
            targets.proxies.extend(by_role(Role::Workload));
            let mut zones: Vec<_> = nodes.iter().filter_map(|node| node.zone.as_deref()).collect();
            zones.sort_unstable();
            zones.dedup();
            let zone_nodes = |zone: &&str| {
                let members = nodes.iter().filter(|node| node.zone.as_deref() == Some(zone));
                members.map(|node| node.name.clone()).collect()
            };
            targets.zones = zones.iter().map(zone_nodes).collect();
        }
        Ok(targets)
    }

    pub(super) fn fault(&self, kind: Kind, rng: &mut Rng) -> Option<Fault> {
        Some(match kind {
            Kind::Kill => Fault::Kill { nodes: self.pick_processes(rng)? },
            Kind::Pause => Fault::Pause { nodes: self.pick_processes(rng)? },
            Kind::PowerCut => Fault::PowerCut { nodes: self.pick_control_planes(rng)? },
            Kind::Rollback => Fault::Rollback { nodes: self.globals.clone() },
            Kind::Empty => Fault::Empty { nodes: self.globals.clone() },
            Kind::Restore => Fault::Restore { nodes: self.globals.clone() },
            Kind::LoseZone => Fault::LoseZone { node: rng.choose(&self.unreplicated)?.clone() },
            Kind::Partition => {
                let (left, right) = self.pick_sides(rng)?;
                Fault::Partition { left, right }
            }
            Kind::OneWay => {
                let (left, right) = self.pick_sides(rng)?;
                let (from, to) = if rng.percent(50) { (left, right) } else { (right, left) };
                Fault::OneWay { from, to }
            }
            Kind::HalfOpen => {
                let (left, right) = self.pick_sides(rng)?;
                Fault::HalfOpen { left, right }
            }
            Kind::Slow => {
                let (left, right) = self.pick_sides(rng)?;
                let delay = rng.between(DELAY_MS.0, DELAY_MS.1);
                let jitter = rng.between(0, delay / 2);
                Fault::Slow {
                    left,
                    right,
                    delay_ms: saturating_u32(delay),
                    jitter_ms: saturating_u32(jitter),
                }
            }
            Kind::Lossy => {
                let (left, right) = self.pick_sides(rng)?;
                let percent =
                    u8::try_from(rng.between(LOSS_PERCENT.0, LOSS_PERCENT.1)).unwrap_or(u8::MAX);
                Fault::Lossy { left, right, percent }
            }
            Kind::DiskFull => Fault::DiskFull { node: self.pick_control_plane(rng)? },
            Kind::Torn => {
                let bytes = saturating_u32(rng.between(TORN_BYTES.0, TORN_BYTES.1));
                Fault::Disk { node: self.pick_control_plane(rng)?, kind: DiskFault::Torn { bytes } }
            }
            Kind::Flipped => {
                let percent = u8::try_from(rng.between(FLIP_AT_PERCENT.0, FLIP_AT_PERCENT.1))
                    .unwrap_or(u8::MAX);
                Fault::Disk {
                    node: self.pick_control_plane(rng)?,
                    kind: DiskFault::Flipped { percent },
                }
            }
            Kind::Wiped => {
                Fault::Disk { node: self.pick_control_plane(rng)?, kind: DiskFault::Wiped }
            }
            Kind::SyncFails => {
                Fault::Disk { node: self.pick_control_plane(rng)?, kind: DiskFault::SyncFails }
            }
            Kind::SlowSync => {
                let delay_ms = saturating_u32(rng.between(FSYNC_DELAY_MS.0, FSYNC_DELAY_MS.1));
                Fault::SlowSync { node: self.pick_control_plane(rng)?, delay_ms }
            }
            Kind::ClockJump => {
                let offset =
                    i64::from(saturating_u32(rng.between(CLOCK_JUMP_SECS.0, CLOCK_JUMP_SECS.1)));
                let seconds = if rng.percent(50) { offset } else { -offset };
                Fault::ClockJump { node: self.pick_control_plane(rng)?, seconds }
            }
        })
    }

    /// Takes one global node out of the cluster. Successive turns hit each node, and so the leader.
    pub(super) fn outage(&self, kind: Kind, turn: usize) -> Option<Fault> {
        let mut others = self.globals.clone();
        let nodes = vec![others.remove(turn % self.globals.len())];
        match kind {
            Kind::Kill => Some(Fault::Kill { nodes }),
            Kind::Pause => Some(Fault::Pause { nodes }),
            Kind::PowerCut => Some(Fault::PowerCut { nodes }),
            Kind::Partition => Some(Fault::Partition { left: nodes, right: others }),
            _ => None,
        }
    }

    /// Picks one node, or all global nodes, to kill or pause.
    fn pick_processes(&self, rng: &mut Rng) -> Option<Vec<String>> {
        if self.scope == Scope::AllGlobals || rng.percent(ALL_GLOBALS_PERCENT) {
            return Some(self.globals.clone());
        }
        if self.proxies.is_empty() || rng.percent(100 - NON_GLOBAL_PERCENT) {
            return Some(vec![self.pick_control_plane(rng)?]);
        }
        Some(vec![rng.choose(&self.proxies)?.clone()])
    }

    fn pick_control_planes(&self, rng: &mut Rng) -> Option<Vec<String>> {
        let all = self.scope != Scope::OneGlobal && rng.percent(ALL_GLOBALS_PERCENT);
        if self.scope == Scope::AllGlobals || all {
            return Some(self.globals.clone());
        }
        Some(vec![self.pick_control_plane(rng)?])
    }

    fn pick_control_plane(&self, rng: &mut Rng) -> Option<String> {
        let candidates = if rng.percent(NON_GLOBAL_PERCENT) && !self.remotes.is_empty() {
            &self.remotes
        } else {
            &self.globals
        };
        rng.choose(candidates).cloned()
    }

    /// Picks the two sides of a network fault.
    fn pick_sides(&self, rng: &mut Rng) -> Option<(Vec<String>, Vec<String>)> {
        let node = rng.choose(&self.globals)?.clone();
        let others: Vec<_> = self.globals.iter().filter(|name| **name != node).cloned().collect();
        let shapes = 2 + u64::from(!self.remotes.is_empty()) + u64::from(self.zones.len() > 1);
        let intra_zone = u64::from(!self.replicas.is_empty());
        Some(match rng.below(shapes + intra_zone) {
            // Isolate a zone replica from its peers.
            shape if shape == shapes => {
                let node = rng.choose(&self.replicas)?.clone();
                let others = self.replicas.iter().filter(|name| **name != node);
                (vec![node.clone()], others.cloned().collect())
            }
            // Isolate a global node from all other control planes.
            0 => (vec![node], others.into_iter().chain(self.remotes.iter().cloned()).collect()),
            // A ring, in which every node sees a different majority.
            1 => (vec![node], vec![rng.choose(&others)?.clone()]),
            // Isolate a zone control plane from the global.
            2 => (vec![rng.choose(&self.remotes)?.clone()], self.globals.clone()),
            // Isolate a zone from the other zones.
            _ => {
                let zone = rng.choose(&self.zones)?;
                let rest = self.zones.iter().filter(|other| *other != zone).flatten();
                (zone.clone(), rest.cloned().collect())
            }
        })
    }
}

fn saturating_u32(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}
