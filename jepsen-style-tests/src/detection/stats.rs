//! Statistics on how long the system took to detect each fault.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::{CLASS, PeerView};
use crate::history::{self, Micros, Operation};
use crate::nemesis::Fault;
use crate::run::{FaultEvent, RunDir};

type Observation = Operation<serde_json::Value, PeerView>;

/// A symptom of a fault and its detection latency, if it was observed.
type Symptom = (&'static str, Option<Micros>);

const NEW_LEADER: &str = "new leader elected";

fn is_global(op: &Observation) -> bool {
    op.outcome.response().is_some_and(|view| view.sync_state.is_none())
}

/// Returns the detection rate and latency for each fault kind and symptom. Latency is measured from
/// the start of the installation.
pub(crate) fn stats(dir: &RunDir) -> anyhow::Result<Vec<(String, String)>> {
    let observations: Vec<Observation> = history::read_classes(&dir.history(), &[CLASS])?;
    let nodes = Nodes::new(&observations);
    let mut latencies: BTreeMap<String, Vec<Option<Micros>>> = BTreeMap::new();
    for event in dir.faults()?.iter().filter(|event| event.installed.is_some()) {
        for (symptom, latency) in nodes.symptoms(event, &observations) {
            let label = format!("detected: {}: {symptom}", event.fault.kind_name());
            latencies.entry(label).or_default().push(latency);
        }
    }
    Ok(latencies.into_iter().map(|(label, times)| (label, summarize(&times))).collect())
}

fn summarize(times: &[Option<Micros>]) -> String {
    let mut detected: Vec<Micros> = times.iter().copied().flatten().collect();
    detected.sort_unstable();
    let ratio = format!("{} of {}", detected.len(), times.len());
    let seconds =
        |micros: Micros| format!("{}.{:02}", micros / 1_000_000, micros % 1_000_000 / 10_000);
    match (detected.get(detected.len() / 2), detected.last()) {
        (Some(median), Some(max)) => {
            format!("{ratio}, median {} s, max {} s", seconds(*median), seconds(*max))
        }
        _ => ratio,
    }
}

/// Names of the observed control planes.
struct Nodes {
    globals: BTreeSet<String>,
    /// The zone replicas. The first of each zone is named `remote-ZONE`.
    zones: BTreeSet<String>,
}

impl Nodes {
    fn new(observations: &[Observation]) -> Self {
        let (globals, zones): (Vec<&Observation>, Vec<&Observation>) =
            observations.iter().partition(|o| is_global(o));
        let names = |op: Vec<&Observation>| op.into_iter().map(|o| o.node.clone()).collect();
        Self { globals: names(globals), zones: names(zones) }
    }

    /// Returns the expected symptoms of a fault with their detection latencies.
    fn symptoms(&self, event: &FaultEvent, observations: &[Observation]) -> Vec<Symptom> {
        let Some(lost) = self.lost_nodes(&event.fault) else { return Vec::new() };
        let window = FaultWindow { event, observations };
        if event.fault.loses_history() {
            return self.fencing_symptoms(&window);
        }
        let survivors: BTreeSet<String> = self.globals.difference(&lost).cloned().collect();
        let mut symptoms = self.global_symptoms(&window, &lost, &survivors);
        if matches!(event.fault, Fault::DiskFull { .. }) {
            // A node with a full disk stays reachable until it exhausts its preallocated space.
            symptoms.retain(|(symptom, _)| *symptom == NEW_LEADER);
            return symptoms;
        }
        if survivors.is_empty() && self.zones.is_disjoint(&lost) && !self.zones.is_empty() {
            let unsynced = |op: &Observation, view: &PeerView| {
                self.zones.contains(&op.node) && view.sync_state.as_deref() != Some("Synced")
            };
            symptoms.push(("zone reports not synced", window.during_fault(unsynced)));
        }
        for zone in
            lost.intersection(&self.zones).filter(|_| survivors.len() * 2 > self.globals.len())
        {
            let offline = |op: &Observation, view: &PeerView| {
                survivors.contains(&op.node)
                    && view.offline.contains(zone.trim_start_matches("remote-"))
            };
            if !window.seen_before_fault(offline) {
                symptoms.push(("zone reported offline", window.during_fault(offline)));
            }
        }
        symptoms
    }

    /// Measures how long zones take to fence after a global that lost writes restarts.
    fn fencing_symptoms(&self, window: &FaultWindow<'_>) -> Vec<Symptom> {
        let Some(started) = window.event.healed.filter(|_| !self.zones.is_empty()) else {
            return Vec::new();
        };
        let fenced =
            |_: &Observation, view: &PeerView| view.sync_state.as_deref() == Some("Fenced");
        vec![("zone fenced after global restart", window.first_seen(started..Micros::MAX, fenced))]
    }

    /// Returns the symptoms that the surviving global nodes should report.
    fn global_symptoms(
        &self,
        window: &FaultWindow<'_>,
        lost: &BTreeSet<String>,
        survivors: &BTreeSet<String>,
    ) -> Vec<Symptom> {
        let mut symptoms = Vec::new();
        let missing = |op: &Observation, view: &PeerView| {
            survivors.contains(&op.node) && !view.missing.is_disjoint(lost)
        };
        let is_led_by = |leaders: &BTreeSet<String>, op: &Observation, view: &PeerView| {
            survivors.contains(&op.node)
                && view.leader.as_ref().is_some_and(|o| leaders.contains(o))
        };
        let dead = self.globals.len() - survivors.len();
        if dead == 0 || survivors.is_empty() {
            return symptoms;
        }
        if !window.seen_before_fault(missing) {
            symptoms.push(("reported unreachable", window.during_fault(missing)));
        }
        if window.seen_before_fault(|op, view| is_led_by(lost, op, view)) {
            let leaderless = |op: &Observation, view: &PeerView| {
                survivors.contains(&op.node) && view.leader.is_none()
            };
            symptoms.push(match survivors.len() > dead {
                true => (NEW_LEADER, window.during_fault(|o, s| is_led_by(survivors, o, s))),
                false => ("no leader", window.during_fault(leaderless)),
            });
        }
        symptoms
    }

    /// Returns the control planes that a fault takes down, or `None` if no symptom is expected.
    fn lost_nodes(&self, fault: &Fault) -> Option<BTreeSet<String>> {
        let is_control_plane =
            |node: &&String| self.globals.contains(*node) || self.zones.contains(*node);
        let control_planes =
            |nodes: &[String]| nodes.iter().filter(is_control_plane).cloned().collect();
        match fault {
            Fault::Kill { nodes }
            | Fault::Pause { nodes }
            | Fault::PowerCut { nodes }
            | Fault::Rollback { nodes }
            | Fault::Empty { nodes }
            | Fault::Restore { nodes } => Some(control_planes(nodes)),
            Fault::DiskFull { node } | Fault::LoseZone { node } | Fault::Disk { node, .. } => {
                Some(control_planes(std::slice::from_ref(node)))
            }
            Fault::Partition { left, right } => {
                let (left, right): (BTreeSet<String>, BTreeSet<String>) =
                    (control_planes(left), control_planes(right));
                let globals = |side: &BTreeSet<String>| side.intersection(&self.globals).count();
                let has_quorum = |side: &BTreeSet<String>| globals(side) * 2 > self.globals.len();
                match (has_quorum(&left), has_quorum(&right)) {
                    (true, false) => Some(right),
                    (false, true) => Some(left),
                    // A ring or a partition between zones fully isolates no node.
                    _ => None,
                }
            }
            Fault::OneWay { .. }
            | Fault::HalfOpen { .. }
            | Fault::Slow { .. }
            | Fault::Lossy { .. }
            | Fault::SlowSync { .. }
            | Fault::ClockJump { .. } => None,
        }
    }
}

/// The observations around one fault.
struct FaultWindow<'a> {
    event: &'a FaultEvent,
    observations: &'a [Observation],
}

impl FaultWindow<'_> {
    /// Returns the time from the start of `range` to the first matching observation in it.
    fn first_seen(
        &self,
        range: Range<Micros>,
        predicate: impl Fn(&Observation, &PeerView) -> bool,
    ) -> Option<Micros> {
        let within = self.observations.iter().filter(|op| range.contains(&op.end));
        let matching =
            within.filter(|o| o.outcome.response().is_some_and(|view| predicate(o, view)));
        matching.map(|op| op.end - range.start).min()
    }

    fn during_fault(&self, predicate: impl Fn(&Observation, &PeerView) -> bool) -> Option<Micros> {
        let until = self.event.healing.unwrap_or(Micros::MAX);
        self.first_seen(self.event.installing..until, predicate)
    }

    /// Returns whether any node already showed the symptom when the fault began.
    fn seen_before_fault(&self, predicate: impl Fn(&Observation, &PeerView) -> bool) -> bool {
        let mut last: BTreeMap<&str, &Observation> = BTreeMap::new();
        for op in self.observations.iter().filter(|op| op.end < self.event.installing) {
            last.insert(&op.node, op);
        }
        last.values().any(|o| o.outcome.response().is_some_and(|view| predicate(o, view)))
    }
}

#[cfg(test)]
mod tests;
