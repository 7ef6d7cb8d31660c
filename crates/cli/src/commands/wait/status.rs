//! Per-zone propagation status, derived from the control plane's progress report.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use higuma_api::progress::{MeshVersions, SkippedResource, UnlistedSkips};
use higuma_model::Key;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::args::WaitTarget;

const OTHER_MESHES: &str = "did not wait for the proxies of other meshes, which this change does \
    not affect; see `higuma check`";

/// The response to `GET /_progress`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Progress {
    pub(super) version: u64,
    zones: BTreeMap<String, Zone>,
    /// `None` if the server runs an older release that omits zones without a report.
    unreported: Option<BTreeMap<String, Unreported>>,
    served_meshes: BTreeMap<String, BTreeSet<String>>,
    pub(super) pending_secrets: BTreeSet<String>,
}

impl Progress {
    /// Returns whether the report covers all zones.
    pub(super) fn is_complete(&self) -> bool {
        self.unreported.is_some()
    }

    /// Returns the version that a zone has confirmed in the mesh of the server's resource `key`, unless the zone skips
    /// that resource or has not reported.
    pub(super) fn version_without_skip(&self, zone: &str, key: &Key) -> Option<u64> {
        let report = self.zones.get(zone)?;
        let status = report.status(zone, WaitTarget::Proxies, &Scope::AllMeshes, self.version);
        let is_listed = status.skipped.iter().any(|resource| status.is_written_here(resource, key));
        if is_listed || status.skips_unlisted(key) {
            return None;
        }
        Some(report.mesh_versions.get(key.owning_mesh().unwrap_or(MeshVersions::ALL)))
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
    mesh_versions: MeshVersions,
    silent: u64,
    removed: BTreeSet<String>,
    pending: Option<String>,
    rejected: Option<String>,
    replicas: Vec<Replica>,
    skipped: Vec<SkippedResource>,
    unlisted_skips: Vec<UnlistedSkips>,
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
    pub(super) skipped: Vec<SkippedResource>,
    unlisted_skips: Vec<UnlistedSkips>,
    /// Whether the server is this zone's own control plane, and has a global.
    is_local: bool,
}

/// The propagation state. Later variants take precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum State {
    /// Disabled, never connected or closed to the change, and not waited for.
    Excluded,
    Confirmed,
    /// All responding receivers have the change, but at least one is not responding.
    Unknown,
    Late,
}

/// The proxies that must confirm a change.
#[derive(Debug, Clone, Default)]
pub(super) enum Scope {
    #[default]
    AllMeshes,
    /// The proxies of these meshes, and the ingresses and egresses.
    Meshes(BTreeSet<String>),
}

impl Scope {
    /// Returns the scope of a change to these resources.
    pub(super) fn of(changed: &[Key]) -> Self {
        let meshes = changed.iter().map(|key| key.owning_mesh().map(str::to_owned));
        match meshes.collect::<Option<BTreeSet<_>>>() {
            Some(meshes) if !meshes.is_empty() => Self::Meshes(meshes),
            _ => Self::AllMeshes,
        }
    }

    /// Returns whether a zone has confirmed `version` for the meshes that the change is limited to.
    fn is_confirmed(&self, versions: &MeshVersions, version: u64) -> bool {
        match self {
            Self::AllMeshes => false,
            Self::Meshes(meshes) => meshes.iter().all(|mesh| versions.get(mesh) >= version),
        }
    }

    fn includes(&self, key: &Key) -> bool {
        match self {
            Self::AllMeshes => true,
            Self::Meshes(meshes) => key.owning_mesh().is_some_and(|mesh| meshes.contains(mesh)),
        }
    }

    /// Returns whether the scope includes an item of [`Zone::removed`].
    fn includes_removed(&self, proxy: &str) -> bool {
        match (self, proxy.rsplit_once(" of mesh ")) {
            (Self::Meshes(meshes), Some((_, mesh))) => meshes.contains(mesh),
            _ => true,
        }
    }
}

/// Evaluates the responses of one wait, so that the removal of a silent proxy does not turn into success.
#[derive(Default)]
pub(super) struct Tracker {
    scope: Scope,
    /// By zone, the proxies that were removed before the wait began.
    removed_before: BTreeMap<String, BTreeSet<String>>,
}

impl Tracker {
    pub(super) fn new(scope: Scope) -> Self {
        Self { scope, removed_before: BTreeMap::new() }
    }

    /// Returns the status of each zone, sorted by name.
    pub(super) fn statuses(
        &mut self,
        progress: &Progress,
        target: WaitTarget,
        version: u64,
    ) -> Vec<ZoneStatus> {
        let mut statuses = Vec::new();
        for (name, zone) in &progress.zones {
            let mut status = zone.status(name, target, &self.scope, version);
            let before =
                self.removed_before.entry(name.clone()).or_insert_with(|| zone.removed.clone());
            before.retain(|proxy| zone.removed.contains(proxy));
            let removed = zone.removed.difference(before);
            let removed = removed.filter(|proxy| self.scope.includes_removed(proxy));
            for proxy in removed.filter(|_| target == WaitTarget::Proxies) {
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
            skipped: Vec::new(),
            unlisted_skips: Vec::new(),
            is_local: false,
        }));

        for status in statuses.iter_mut().filter(|status| !status.is_settled()) {
            if let Scope::Meshes(changed) = &self.scope
                && let Some(served) = progress.served_meshes.get(&status.zone)
                && served.is_disjoint(changed)
            {
                status.state = State::Excluded;
                status.reasons = vec!["it may not serve the changed meshes".to_owned()];
            }
        }
        statuses.sort_by(|a, b| a.zone.cmp(&b.zone));
        statuses
    }
}

impl Zone {
    fn status(&self, name: &str, target: WaitTarget, scope: &Scope, version: u64) -> ZoneStatus {
        let total = if target == WaitTarget::Zones { 1 } else { self.proxies + self.silent };
        let mut status = ZoneStatus {
            zone: name.to_owned(),
            state: State::Confirmed,
            online: true,
            done: 0,
            total,
            reasons: Vec::new(),
            skipped: Vec::new(),
            unlisted_skips: Vec::new(),
            is_local: self.local_version.is_some(),
        };
        // Until the proxies have a change, they may still report what it corrects.
        if target == WaitTarget::Proxies {
            status.skipped.clone_from(&self.skipped);
            status.unlisted_skips.clone_from(&self.unlisted_skips);
        }

        // On a zone server, `version` refers to the local store and is not comparable to global
        // versions.
        let (is_local, upstream) = match self.local_version {
            Some(_) => (true, self.received),
            None => (false, version),
        };
        let is_scope_confirmed = scope.is_confirmed(&self.mesh_versions, version);
        if let Some(reason) = self.fenced.as_ref().filter(|_| !is_local) {
            status.add(State::Late, format!("fenced: {reason}"));
        } else if let Some(reason) = self.rejected.as_ref().filter(|_| !is_scope_confirmed) {
            status.add(State::Late, reason.clone());
        } else if self.received < upstream {
            status.add(State::Late, format!("control plane is at version {}", self.received));
        } else if target == WaitTarget::Proxies {
            self.check_proxies(&mut status, version, upstream);
            if !status.is_settled() && is_scope_confirmed {
                status.state = State::Confirmed;
                status.done = status.total;
                status.reasons = vec![OTHER_MESHES.to_owned()];
            }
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

    /// Returns whether `resource` is the one that the server stores under `key`, and not one with the
    /// same name at another owner.
    pub(super) fn is_written_here(&self, resource: &SkippedResource, key: &Key) -> bool {
        resource.zone == self.server_zone()
            && resource.r#type == key.kind().name()
            && resource.mesh == key.mesh()
            && resource.name == key.name()
    }

    /// Returns the listed resources in `scope` that were written at the server. Those of Kubernetes namespaces are left
    /// out, so that a tenant cannot fail the waits of others.
    pub(super) fn skipped_keys(&self, scope: &Scope) -> Vec<Key> {
        let mut keys = Vec::new();
        for resource in &self.skipped {
            let Ok(kind) = resource.r#type.parse() else { continue };
            let key = Key::new(kind, &resource.mesh, &resource.name);
            if resource.zone == self.server_zone()
                && resource.namespace.is_empty()
                && scope.includes(&key)
            {
                keys.push(key);
            }
        }
        keys
    }

    /// Returns whether the zone skips the server's resource `key` without listing it.
    pub(super) fn skips_unlisted(&self, key: &Key) -> bool {
        self.unlisted_skips.iter().any(|skips| {
            skips.zone == self.server_zone()
                && skips.mesh == key.mesh()
                && skips.fingerprints.contains(&key.fingerprint())
        })
    }

    /// Returns what the report names as the zone of the server's own resources.
    fn server_zone(&self) -> &str {
        if self.is_local { &self.zone } else { "" }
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
            "done": self.done, "of": self.total, "reason": reason, "skipped": self.skipped})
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
