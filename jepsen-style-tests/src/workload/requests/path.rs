//! Request paths, and the periods in which a fault exempts a failed request.
//!
//! A request goes from the caller's proxy to a service instance, directly within a zone or through
//! the target's zone ingress. Only faults on these nodes and links exempt a failure; control plane
//! faults do not.

use std::collections::BTreeSet;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{NODES, WORKLOADS};
use crate::cluster::{Node, Role};
use crate::history::{self, Micros, Operation};
use crate::nemesis::Fault;
use crate::run::{FaultEvent, RunDir};

/// Extends an exemption past healing, so that proxies can restart and reconnect and outlier
/// detection can restore endpoints, even on a busy machine.
pub(crate) const GRACE_PERIOD: Micros = 10_000_000;

/// A node as recorded in the history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NodeInfo {
    pub(crate) name: String,
    pub(crate) role: String,
    pub(crate) zone: Option<String>,
}

impl NodeInfo {
    pub(crate) fn from_node(node: &Node) -> Self {
        let role = match node.role {
            Role::Global => "global",
            Role::Remote => "remote",
            Role::Ingress => "ingress",
            Role::Workload => "workload",
        };
        Self { name: node.name.clone(), role: role.to_owned(), zone: node.zone.clone() }
    }
}

/// The nodes of a run, with their roles and zones.
#[derive(Debug, Clone)]
pub(crate) struct Topology {
    pub(crate) nodes: Vec<NodeInfo>,
}

/// The nodes and links that an operation depends on.
#[derive(Debug, Clone, Default)]
pub(crate) struct Path {
    nodes: BTreeSet<String>,
    links: Vec<(String, String)>,
    /// Whether a full disk on one of the nodes affects the path.
    needs_disks: bool,
}

impl Topology {
    /// Reads the topology from a run's history.
    pub(crate) fn read(dir: &RunDir) -> anyhow::Result<Self> {
        let recorded: Vec<Operation<Value, Vec<NodeInfo>>> =
            history::read_classes(&dir.history(), &[NODES])?;
        let first = recorded.first().and_then(|operation| operation.outcome.response());
        Ok(Self { nodes: first.context("node list not found in the history")?.clone() })
    }

    pub(crate) fn zone(&self, node: &str) -> Option<&str> {
        self.nodes.iter().find(|info| info.name == node)?.zone.as_deref()
    }

    fn with_role<'a>(&'a self, role: &'a str) -> impl Iterator<Item = &'a NodeInfo> {
        self.nodes.iter().filter(move |info| info.role == role)
    }

    /// Returns all instances of a service, including spares.
    fn instances(&self, service: &str) -> Vec<&NodeInfo> {
        let serves = |name: &str| WORKLOADS.iter().any(|w| w.name == name && w.service == service);
        self.with_role("workload").filter(|info| serves(&info.name)).collect()
    }

    /// Returns the zones that have instances of a service.
    pub(crate) fn zones_of(&self, service: &str) -> BTreeSet<&str> {
        self.instances(service).iter().filter_map(|info| info.zone.as_deref()).collect()
    }

    /// Returns the number of proxies in a zone, excluding spares.
    pub(crate) fn proxies(&self, zone: &str) -> usize {
        let spare = |name: &str| WORKLOADS.iter().any(|w| w.name == name && w.spare);
        let with_envoy = self.with_role("workload").chain(self.with_role("ingress"));
        with_envoy.filter(|p| p.zone.as_deref() == Some(zone) && !spare(&p.name)).count()
    }

    /// Returns every node and link that a request from `from` to `service` may use.
    pub(crate) fn request_path(&self, from: &str, service: &str) -> Path {
        let mut path = Path::default();
        path.nodes.insert(from.to_owned());
        for instance in self.instances(service) {
            path.nodes.insert(instance.name.clone());
            if instance.zone.as_deref() == self.zone(from) {
                path.links.push((from.to_owned(), instance.name.clone()));
                continue;
            }
            for ingress in self.with_role("ingress").filter(|info| info.zone == instance.zone) {
                path.nodes.insert(ingress.name.clone());
                path.links.push((from.to_owned(), ingress.name.clone()));
                path.links.push((ingress.name.clone(), instance.name.clone()));
            }
        }
        path
    }

    /// Returns the path from a node to its zone control plane.
    pub(crate) fn control_path(&self, node: &str) -> Path {
        let mut path = Path { needs_disks: true, ..Path::default() };
        path.nodes.insert(node.to_owned());
        let zone = self.zone(node);
        for remote in self.with_role("remote").filter(|info| info.zone.as_deref() == zone) {
            path.nodes.insert(remote.name.clone());
            path.links.push((node.to_owned(), remote.name.clone()));
        }
        path
    }

    /// Returns the path that a zone needs to sync with the global.
    pub(crate) fn global_path(&self, zone: &str) -> Path {
        let mut path = Path { needs_disks: true, ..Path::default() };
        let globals: Vec<&NodeInfo> = self.with_role("global").collect();
        path.nodes.extend(globals.iter().map(|info| info.name.clone()));
        for (index, global) in globals.iter().enumerate() {
            let others = globals.iter().skip(index + 1);
            path.links.extend(others.map(|other| (global.name.clone(), other.name.clone())));
        }
        for remote in self.with_role("remote").filter(|info| info.zone.as_deref() == Some(zone)) {
            path.nodes.insert(remote.name.clone());
            let links = globals.iter().map(|info| (remote.name.clone(), info.name.clone()));
            path.links.extend(links);
        }
        path
    }

    /// Returns the periods in which faults affect `path`, including the grace period.
    pub(crate) fn exemptions(&self, path: &Path, faults: &[FaultEvent]) -> Exemptions {
        let relevant = faults.iter().filter(|event| path.is_affected_by(&event.fault));
        let spans = relevant.map(|event| (event.installing, self.effect_end(event, faults)));
        Exemptions(spans.collect())
    }

    /// Returns when a fault's effect ends. A killed or paused node recovers only once it can reach
    /// its control plane again.
    fn effect_end(&self, event: &FaultEvent, faults: &[FaultEvent]) -> Micros {
        let mut end = event.healed.unwrap_or(Micros::MAX);
        if let Fault::Kill { nodes } | Fault::Pause { nodes } | Fault::PowerCut { nodes } =
            &event.fault
        {
            let controls: Vec<Path> = nodes.iter().map(|node| self.control_path(node)).collect();
            let mut last = 0;
            while last != end {
                last = end;
                for other in faults {
                    let overlaps = other.installing <= end.saturating_add(GRACE_PERIOD);
                    if overlaps && controls.iter().any(|path| path.is_affected_by(&other.fault)) {
                        end = end.max(other.healed.unwrap_or(Micros::MAX));
                    }
                }
            }
        }
        end.saturating_add(GRACE_PERIOD)
    }
}

impl Path {
    /// Returns the union of two paths.
    pub(crate) fn merge(mut self, other: Self) -> Self {
        self.nodes.extend(other.nodes);
        self.links.extend(other.links);
        self.needs_disks |= other.needs_disks;
        self
    }

    fn is_affected_by(&self, fault: &Fault) -> bool {
        let includes_any = |nodes: &[String]| nodes.iter().any(|node| self.nodes.contains(node));
        match fault {
            Fault::Kill { nodes }
            | Fault::Pause { nodes }
            | Fault::PowerCut { nodes }
            | Fault::Rollback { nodes }
            | Fault::Empty { nodes }
            | Fault::Restore { nodes } => includes_any(nodes),
            Fault::Partition { left, right }
            | Fault::OneWay { from: left, to: right }
            | Fault::HalfOpen { left, right }
            | Fault::Slow { left, right, .. }
            | Fault::Lossy { left, right, .. } => self.crosses(left, right),
            Fault::DiskFull { node } => self.needs_disks && self.nodes.contains(node),
            Fault::LoseZone { node } | Fault::Disk { node, .. } => self.nodes.contains(node),
            Fault::SlowSync { .. } | Fault::ClockJump { .. } => false,
        }
    }

    fn crosses(&self, left: &[String], right: &[String]) -> bool {
        self.links.iter().any(|(a, b)| {
            (left.contains(a) && right.contains(b)) || (left.contains(b) && right.contains(a))
        })
    }
}

/// Periods in which failures are tolerated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Exemptions(Vec<(Micros, Micros)>);

impl Exemptions {
    /// Returns whether any period overlaps `start..=end`.
    pub(crate) fn cover(&self, start: Micros, end: Micros) -> bool {
        self.0.iter().any(|&(from, to)| from <= end && start <= to)
    }
}

#[cfg(test)]
pub(crate) mod tests;
