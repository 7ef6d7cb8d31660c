//! How far each zone is with a change, from what the control plane says of its progress.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::args::Receivers;

/// What `GET /_progress` answers.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Progress {
    pub(super) version: u64,
    zones: BTreeMap<String, Zone>,
    /// None: the server is of a version that says nothing of what it does not know.
    unreported: Option<BTreeMap<String, Unreported>>,
}

impl Progress {
    /// Whether it is of all zones.
    pub(super) fn is_whole(&self) -> bool {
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

/// How far a zone is.
#[derive(Debug)]
pub(super) struct Standing {
    pub(super) zone: String,
    pub(super) state: State,
    online: bool,
    /// How many receivers have confirmed the change, and how many there are.
    pub(super) done: u64,
    pub(super) of: u64,
    pub(super) reasons: Vec<String>,
}

/// In order of precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum State {
    /// Disabled or never connected, and not waited for.
    Excluded,
    Confirmed,
    /// Everything that responds has the change, but something is silent.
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
    /// Each zone, by name.
    pub(super) fn standings(
        &mut self,
        progress: &Progress,
        receivers: Receivers,
        version: u64,
    ) -> Vec<Standing> {
        let mut all = Vec::new();
        for (name, zone) in &progress.zones {
            let mut standing = zone.standing(name, receivers, version);
            let before =
                self.removed_before.entry(name.clone()).or_insert_with(|| zone.removed.clone());
            before.retain(|proxy| zone.removed.contains(proxy));
            for proxy in zone.removed.difference(before).filter(|_| receivers == Receivers::Proxies)
            {
                standing.of += 1;
                standing.add(State::Unknown, format!("{proxy} was removed without confirming"));
            }
            all.push(standing);
        }
        all.extend(progress.unreported.iter().flatten().map(|(name, zone)| Standing {
            zone: name.clone(),
            state: if zone.excluded { State::Excluded } else { State::Unknown },
            online: zone.online,
            done: 0,
            of: 0,
            reasons: vec![zone.reason.clone()],
        }));
        all.sort_by(|a, b| a.zone.cmp(&b.zone));
        all
    }
}

impl Zone {
    fn standing(&self, name: &str, receivers: Receivers, version: u64) -> Standing {
        let of = if receivers == Receivers::Zones { 1 } else { self.proxies + self.silent };
        let (zone, state) = (name.to_owned(), State::Confirmed);
        let mut standing = Standing { zone, state, online: true, done: 0, of, reasons: Vec::new() };
        // If the server is a zone, `version` is of its own store and not comparable with the global's.
        let (is_local, upstream) = match self.local_version {
            Some(_) => (true, self.received),
            None => (false, version),
        };
        if let Some(why) = self.fenced.as_ref().filter(|_| !is_local) {
            standing.add(State::Late, format!("it does not follow this global: {why}"));
        } else if let Some(why) = &self.rejected {
            standing.add(State::Late, why.clone());
        } else if self.received < upstream {
            standing.add(State::Late, format!("its control plane has version {}", self.received));
        } else if receivers == Receivers::Proxies {
            self.check_proxies(&mut standing, version, upstream);
        } else {
            self.check_replicas(&mut standing, upstream);
        }
        standing
    }

    fn check_replicas(&self, standing: &mut Standing, version: u64) {
        for Replica { id, silent, received } in &self.replicas {
            if *silent {
                standing.add(State::Unknown, format!("replica {id} does not respond"));
            } else if *received < version {
                standing.add(State::Late, format!("replica {id} has version {received}"));
            }
        }
        standing.done = u64::from(standing.is_settled());
    }

    fn check_proxies(&self, standing: &mut Standing, version: u64, upstream: u64) {
        standing.done = self.proxies;
        if self.local_version.unwrap_or_else(|| self.connected_version.max(self.version)) < version
        {
            standing.state = State::Late;
            let late = if self.pending.is_some() { self.proxies } else { self.behind.max(1) };
            standing.done = self.proxies.saturating_sub(late);
            standing.reasons.extend(self.pending.clone());
        }
        if self.silent > 0 {
            standing.add(State::Unknown, format!("{} silent", self.silent));
        }
        if !standing.is_settled() {
            let behind = self.laggards.iter().filter(|laggard| laggard.version < upstream);
            standing.reasons.extend(behind.map(Laggard::why));
            if standing.reasons.is_empty() {
                standing.reasons.push("not all proxies have confirmed yet".to_owned());
            }
        }
        // Only a remark: any proxy that is still connected to such a replica counts as silent.
        let silent = self.replicas.iter().filter(|replica| replica.silent);
        standing.reasons.extend(silent.map(|one| format!("replica {} does not respond", one.id)));
    }
}

impl Laggard {
    fn why(&self) -> String {
        let Self { mesh, name, version, reason } = self;
        let of = if mesh.is_empty() { String::new() } else { format!(" of mesh {mesh}") };
        let runs = if *version == 0 { String::new() } else { format!(" runs version {version}") };
        let why = if reason.is_empty() { "it has not confirmed yet" } else { reason };
        format!("{name}{of}{runs}: {why}")
    }
}

impl Standing {
    fn add(&mut self, state: State, reason: String) {
        self.state = self.state.max(state);
        self.reasons.push(reason);
    }

    /// Whether it is not waited for any more.
    pub(super) fn is_settled(&self) -> bool {
        self.state <= State::Confirmed
    }

    /// What is missing.
    pub(super) fn why(&self) -> String {
        self.reasons.join("; ")
    }

    pub(super) fn value(&self) -> Value {
        let reason = Some(self.why()).filter(|why| !why.is_empty());
        json!({"online": self.online, "arrived": self.state == State::Confirmed, "state": self.state,
            "done": self.done, "of": self.of, "reason": reason})
    }
}

impl fmt::Display for Standing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { zone, state, done, of, .. } = self;
        let why = self.reasons.join("\n    ");
        match state {
            State::Excluded => write!(f, "zone {zone} was not waited for: {why}"),
            _ if *of > 1 => write!(f, "zone {zone}, {done} of {of} proxies: {why}"),
            State::Unknown => write!(f, "zone {zone} is unknown: {why}"),
            State::Confirmed | State::Late => write!(f, "zone {zone}: {why}"),
        }
    }
}
