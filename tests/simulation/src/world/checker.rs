//! Safety invariants, checked after each step, and the final convergence check.

use std::collections::BTreeMap;
use std::sync::Arc;

use higuma_model::{ClusterId, Key, Kind, Loopback, Resource, Snapshot};
use higuma_testkit::XdsType;
use higuma_xds::{Identity, Proxy, ResourceType, World, configure};

use crate::identity;
use crate::operator::{MESH, WRITE_LABEL};
use crate::record::{GLOBALS, SimState, ZONES};

type CheckResult<T = ()> = Result<T, String>;

/// Invariant checker, with the observations made so far.
#[derive(Default)]
pub(crate) struct Checker {
    /// The cluster that operators write to.
    cluster: Option<ClusterId>,
    /// The last state of each host.
    last: BTreeMap<String, Arc<Snapshot>>,
    /// The state digest of the global nodes at each version.
    digests: BTreeMap<u64, u128>,
    /// The version at which each write was applied, by operator and sequence number.
    applied: BTreeMap<(u64, u64), u64>,
}

/// Returns the operator, sequence number and version of the write that produced a policy.
fn parse_write(policy: &Resource) -> CheckResult<(u64, u64, u64)> {
    let node = policy.display_name().strip_prefix("of-").and_then(|node| node.parse().ok());
    let seq = policy.labels.get(WRITE_LABEL).and_then(|seq| seq.parse().ok());
    let unknown = || format!("policy {} was not written by any operator", policy.key);
    Ok((node.ok_or_else(unknown)?, seq.ok_or_else(unknown)?, policy.version))
}

fn policies(state: &Snapshot) -> impl Iterator<Item = CheckResult<(u64, u64, u64)>> {
    state.of_kind(Kind::MeshTimeout).map(|policy| parse_write(policy))
}

impl Checker {
    /// Checks every state that changed since the last call.
    ///
    /// # Errors
    /// Returns the first invariant violation.
    pub(crate) fn check(&mut self, record: &mut SimState) -> CheckResult {
        if let Some(violation) = record.violation.take() {
            return Err(violation);
        }
        identity::check(record)?;
        let running: Vec<(String, Arc<Snapshot>)> = record
            .stores
            .iter()
            .map(|(host, state)| (host.clone(), state.borrow().clone()))
            .collect();
        for (host, state) in running {
            let before = self.last.get(&host).cloned();
            if before.as_ref().is_some_and(|before| Arc::ptr_eq(before, &state)) {
                continue;
            }
            let is_global = GLOBALS.contains(&&*host);
            if is_global && *self.cluster.get_or_insert_with(|| state.cluster()) != state.cluster()
            {
                continue;
            }
            record.log(&format!("{host} is at {} {:032x}", state.version(), state.content_hash()));
            let result = match is_global {
                true => self.check_global(&state, before.as_deref(), record),
                false => self.check_zone(&state, before.as_deref(), record),
            };
            result.map_err(|error| format!("{host}: {error}"))?;
            self.last.insert(host, state);
        }
        Ok(())
    }

    /// Forgets a crashed global node's state, since it may restart at an earlier version.
    pub(crate) fn on_crash(&mut self, host: &str) {
        if GLOBALS.contains(&host) {
            self.last.remove(host);
        }
    }

    fn check_global(
        &mut self,
        state: &Snapshot,
        before: Option<&Snapshot>,
        record: &SimState,
    ) -> CheckResult {
        let version = state.version();
        if let Some(before) = before.filter(|before| before.version() > version) {
            return Err(format!("regressed from version {} to {version}", before.version()));
        }
        let content = *self.digests.entry(version).or_insert_with(|| state.content_hash());
        if content != state.content_hash() {
            return Err(format!("state differs from another node at version {version}"));
        }
        let mut actual = BTreeMap::new();
        for policy in policies(state) {
            let (node, seq, at) = policy?;
            let first = *self.applied.entry((node, seq)).or_insert(at);
            if first != at {
                return Err(format!("write {seq} of {node} was applied at {first} and at {at}"));
            }
            if record.writes[&node].rejected.contains(&seq) {
                return Err(format!("write {seq} of {node} was rejected but applied"));
            }
            actual.insert(node, at);
        }
        check_no_lost_writes(&actual, version, record)
    }

    fn check_zone(
        &mut self,
        state: &Snapshot,
        before: Option<&Snapshot>,
        record: &SimState,
    ) -> CheckResult {
        let position = state.upstream();
        let version = position.map_or(0, |position| position.version);
        if let Some(position) = position
            && Some(position.cluster) != self.cluster
        {
            return Err(format!("synced from foreign cluster {}", position.cluster));
        }
        let mut actual = BTreeMap::new();
        for policy in policies(state) {
            let (node, seq, at) = policy?;
            if self.applied.get(&(node, seq)).is_some_and(|applied| *applied != at) {
                return Err(format!("write {seq} of {node} has unexpected version {at}"));
            }
            actual.insert(node, at);
        }
        if let Some(before) = before {
            let previous = before.upstream().map_or(0, |position| position.version);
            if previous > version {
                return Err(format!("regressed from version {previous} to {version}"));
            }
            for policy in policies(before) {
                let (node, _, at) = policy?;
                if actual.get(&node).is_none_or(|now| *now < at) {
                    return Err(format!("lost the policy written by {node} at version {at}"));
                }
            }
        }
        check_no_lost_writes(&actual, version, record)
    }

    /// Describes the first remaining difference, or returns `None` if all hosts have converged.
    pub(crate) fn divergence(&self, record: &SimState) -> Option<String> {
        let states: Vec<&Arc<Snapshot>> =
            GLOBALS.iter().filter_map(|host| self.last.get(*host)).collect();
        let [first, others @ ..] = &*states else {
            return Some("no global node is running".to_owned());
        };
        if others.len() + 1 < GLOBALS.len()
            || ZONES.iter().any(|zone| !self.last.contains_key(*zone))
        {
            return Some("not all hosts are running".to_owned());
        }
        if others.iter().any(|other| other.version() != first.version()) {
            return Some("the global nodes are at different versions".to_owned());
        }
        let expected: Vec<_> = policies(first).collect();
        ZONES.iter().find_map(|zone| {
            let state = &self.last[*zone];
            let mut actual: Vec<_> = policies(state).collect();
            actual.sort();
            if actual != expected {
                return Some(format!("{zone} has policies {actual:?}, expected {expected:?}"));
            }
            stale_proxy(zone, state, record).or_else(|| record.identities.pending())
        })
    }
}

/// Checks that the state includes the writes acknowledged at or before `version`.
fn check_no_lost_writes(
    actual: &BTreeMap<u64, u64>,
    version: u64,
    record: &SimState,
) -> CheckResult {
    for (node, writes) in &record.writes {
        let Some((seq, at)) = writes.acknowledged.filter(|(_, at)| *at <= version) else {
            continue;
        };
        if actual.get(node).is_none_or(|actual| *actual < at) {
            return Err(format!(
                "write {seq} of {node}, acknowledged at {at}, is lost at {version}"
            ));
        }
    }
    Ok(())
}

/// Describes a proxy whose configuration does not match its zone's state, if any.
fn stale_proxy(zone: &str, state: &Snapshot, record: &SimState) -> Option<String> {
    let world = World::new(zone, Loopback::Denied, state);
    let proxies = record.proxies.iter().filter(|((proxy_zone, _), _)| proxy_zone == zone);
    for ((_, name), applied) in proxies {
        let key = Key::new(Kind::Dataplane, MESH, name);
        if state.get(&key).is_none() {
            return Some(format!("proxy {name} is not registered in {zone}"));
        }
        let proxy = Proxy::new(key, zone.into());
        let config = configure(&world, &proxy, &Identity::default()).config;
        for kind in ResourceType::ALL {
            for (resource, expected) in config.resources(kind) {
                let expected = expected.version().to_owned();
                let actual = XdsType::from_url(&kind.url())
                    .and_then(|kind| applied.client.resources(kind).get(&**resource));
                let version = actual.map(|actual| actual.version.clone());
                let rejected = applied.rejected.contains(&(resource.to_string(), expected.clone()));
                if version.as_ref() != Some(&expected) && !(rejected && version.is_some()) {
                    return Some(format!(
                        "{zone}/{name} has {kind:?} {resource} {version:?}, expected \
                         {expected}"
                    ));
                }
            }
        }
    }
    None
}
