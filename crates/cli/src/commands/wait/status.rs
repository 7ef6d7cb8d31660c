//! Per-zone propagation status, derived from the control plane's progress report.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::args::WaitTarget;

/// The response to `GET /_progress`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Progress {
    pub(super) version: u64,
    zones: BTreeMap<String, Zone>,
    /// `None` if the server runs an older release that omits zones without a report.
    unreported: Option<BTreeMap<String, Unreported>>,
}

impl Progress {
    /// Returns whether the report covers all zones.
    pub(super) fn is_complete(&self) -> bool {
        self.unreported.is_some()
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Zone {
    received: u64,
    version: u64,
    proxies: u64,
    behind: u64,
    laggards: Vec<Laggard>,
    fenced: Option<String>,
    connected_version: u64,
    local_version: Option<u64>,
    silent: u64,
    removed: BTreeSet<String>,
    pending: Option<String>,
    rejected: Option<String>,
    replicas: Vec<Replica>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Replica {
    id: u64,
    silent: bool,
    received: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Laggard {
    mesh: String,
    name: String,
    version: u64,
    reason: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Unreported {
    online: bool,
    excluded: bool,
    reason: String,
}

/// The propagation status of one zone.
#[derive(Debug)]
pub(super) struct ZoneStatus {
    pub(super) zone: String,
    pub(super) state: State,
    online: bool,
    /// Number of receivers that have confirmed the change, out of `total`.
    pub(super) done: u64,
    pub(super) total: u64,
    pub(super) reasons: Vec<String>,
}

/// The propagation state. Later variants take precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum State {
    /// Disabled or never connected, and not waited for.
    Excluded,
    Confirmed,
    /// All responding receivers have the change, but at least one is not responding.
    Unknown,
    Late,
}

/// Evaluates the responses of one wait, so that the removal of a silent proxy does not turn into success.
#[derive(Default)]
pub(super) struct Tracker {
    /// By zone, the proxies that were removed before the wait began.
    removed_before: BTreeMap<String, BTreeSet<String>>,
}

impl Tracker {
    /// Returns the status of each zone, sorted by name.
    pub(super) fn statuses(
        &mut self,
        progress: &Progress,
        target: WaitTarget,
        version: u64,
    ) -> Vec<ZoneStatus> {
        let mut statuses = Vec::new();
        for (name, zone) in &progress.zones {
            let mut status = zone.status(name, target, version);
            let before =
                self.removed_before.entry(name.clone()).or_insert_with(|| zone.removed.clone());
            before.retain(|proxy| zone.removed.contains(proxy));
            for proxy in zone.removed.difference(before).filter(|_| target == WaitTarget::Proxies) {
                status.total += 1;
                status.add(State::Unknown, format!("{proxy} was removed without confirming"));
            }
            statuses.push(status);
        }
        statuses.extend(progress.unreported.iter().flatten().map(|(name, zone)| ZoneStatus {
            zone: name.clone(),
            state: if zone.excluded { State::Excluded } else { State::Unknown },
            online: zone.online,
            done: 0,
            total: 0,
            reasons: vec![zone.reason.clone()],
        }));
        statuses.sort_by(|a, b| a.zone.cmp(&b.zone));
        statuses
    }
}

impl Zone {
    fn status(&self, name: &str, target: WaitTarget, version: u64) -> ZoneStatus {
        let total = if target == WaitTarget::Zones { 1 } else { self.proxies + self.silent };
        let (zone, state) = (name.to_owned(), State::Confirmed);
        let mut status =
            ZoneStatus { zone, state, online: true, done: 0, total, reasons: Vec::new() };
        // On a zone server, `version` refers to the local store and is not comparable to global
        // versions.
        let (is_local, upstream) = match self.local_version {
            Some(_) => (true, self.received),
            None => (false, version),
        };
        if let Some(reason) = self.fenced.as_ref().filter(|_| !is_local) {
            status.add(State::Late, format!("fenced: {reason}"));
        } else if let Some(reason) = &self.rejected {
            status.add(State::Late, reason.clone());
        } else if self.received < upstream {
            status.add(State::Late, format!("control plane is at version {}", self.received));
        } else if target == WaitTarget::Proxies {
            self.check_proxies(&mut status, version, upstream);
        } else {
            self.check_replicas(&mut status, upstream);
        }
        status
    }

    fn check_replicas(&self, status: &mut ZoneStatus, version: u64) {
        for Replica { id, silent, received } in &self.replicas {
            if *silent {
                status.add(State::Unknown, format!("replica {id} is not responding"));
            } else if *received < version {
                status.add(State::Late, format!("replica {id} has version {received}"));
            }
        }
        status.done = u64::from(status.is_settled());
    }

    fn check_proxies(&self, status: &mut ZoneStatus, version: u64, upstream: u64) {
        status.done = self.proxies;
        if self.local_version.unwrap_or_else(|| self.connected_version.max(self.version)) < version
        {
            status.state = State::Late;
            let late = if self.pending.is_some() { self.proxies } else { self.behind.max(1) };
            status.done = self.proxies.saturating_sub(late);
            status.reasons.extend(self.pending.clone());
        }
        if self.silent > 0 {
            status.add(State::Unknown, format!("{} not responding", self.silent));
        }
        if !status.is_settled() {
            let behind = self.laggards.iter().filter(|laggard| laggard.version < upstream);
            status.reasons.extend(behind.map(Laggard::description));
            if status.reasons.is_empty() {
                status.reasons.push("not all proxies have confirmed yet".to_owned());
            }
        }
        // Informational only: proxies still connected to such a replica already count as silent.
        let silent = self.replicas.iter().filter(|replica| replica.silent);
        status
            .reasons
            .extend(silent.map(|replica| format!("replica {} is not responding", replica.id)));
    }
}

impl Laggard {
    fn description(&self) -> String {
        let Self { mesh, name, version, reason } = self;
        let in_mesh = if mesh.is_empty() { String::new() } else { format!(" in mesh {mesh}") };
        let at_version =
            if *version == 0 { String::new() } else { format!(" is at version {version}") };
        let description = if reason.is_empty() { "not confirmed yet" } else { reason };
        format!("{name}{in_mesh}{at_version}: {description}")
    }
}

impl ZoneStatus {
    fn add(&mut self, state: State, reason: String) {
        self.state = self.state.max(state);
        self.reasons.push(reason);
    }

    /// Returns whether the wait is over for this zone.
    pub(super) fn is_settled(&self) -> bool {
        self.state <= State::Confirmed
    }

    /// Returns all reasons on one line.
    pub(super) fn reason(&self) -> String {
        self.reasons.join("; ")
    }

    pub(super) fn to_json(&self) -> Value {
        let reason = Some(self.reason()).filter(|reason| !reason.is_empty());
        json!({"online": self.online, "arrived": self.state == State::Confirmed, "state": self.state,
            "done": self.done, "of": self.total, "reason": reason})
    }
}

impl fmt::Display for ZoneStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { zone, state, done, total, .. } = self;
        let reason = self.reasons.join("\n    ");
        match state {
            State::Excluded => write!(f, "zone {zone} was skipped: {reason}"),
            _ if *total > 1 => write!(f, "zone {zone}, {done} of {total} proxies: {reason}"),
            State::Unknown => write!(f, "zone {zone} is unconfirmed: {reason}"),
            State::Confirmed | State::Late => write!(f, "zone {zone}: {reason}"),
        }
    }
}
