//! What may never be, looked at after each step; and whether all have come to the same in the end.

use std::collections::BTreeMap;
use std::sync::Arc;

use higuma_model::{ClusterId, Key, Kind, Loopback, Resource, Snapshot};
use higuma_xds::{Identity, Proxy, ProxyKind, ResourceType, World, configure};

use crate::identity;
use crate::operator::{MESH, WRITE};
use crate::record::{GLOBALS, Record, ZONES};

type Found<T = ()> = Result<T, String>;

/// What was seen so far.
#[derive(Default)]
pub(crate) struct Judge {
    /// The cluster that operators write to.
    home: Option<ClusterId>,
    /// The last state of each host.
    last: BTreeMap<String, Arc<Snapshot>>,
    /// What members have at each version.
    contents: BTreeMap<u64, u128>,
    /// At which version each write was applied, by operator and number.
    applied: BTreeMap<(u64, u64), u64>,
}

/// A policy of an operator: whose, which write it is of, and at which version that was applied.
fn written(policy: &Resource) -> Found<(u64, u64, u64)> {
    let node = policy.display_name().strip_prefix("of-").and_then(|node| node.parse().ok());
    let number = policy.labels.get(WRITE).and_then(|number| number.parse().ok());
    let unknown = || format!("{} is a policy that nobody wrote", policy.key);
    Ok((node.ok_or_else(unknown)?, number.ok_or_else(unknown)?, policy.version))
}

fn policies(state: &Snapshot) -> impl Iterator<Item = Found<(u64, u64, u64)>> {
    state.of_kind(Kind::MeshTimeout).map(|policy| written(policy))
}

impl Judge {
    /// Looks at each state that is new.
    ///
    /// # Errors
    /// What must not be.
    pub(crate) fn look(&mut self, record: &mut Record) -> Found {
        if let Some(wrong) = record.wrong.take() {
            return Err(wrong);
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
            if is_global && *self.home.get_or_insert_with(|| state.cluster()) != state.cluster() {
                continue;
            }
            record.tell(&format!("{host} is at {} {:032x}", state.version(), state.content()));
            let judged = match is_global {
                true => self.global(&state, before.as_deref(), record),
                false => self.zone(&state, before.as_deref(), record),
            };
            judged.map_err(|why| format!("{host}: {why}"))?;
            self.last.insert(host, state);
        }
        Ok(())
    }

    /// A host begins anew: a member of the global may know less at first than before it ended.
    pub(crate) fn ended(&mut self, host: &str) {
        if GLOBALS.contains(&host) {
            self.last.remove(host);
        }
    }

    fn global(&mut self, state: &Snapshot, before: Option<&Snapshot>, record: &Record) -> Found {
        let version = state.version();
        if let Some(before) = before.filter(|before| before.version() > version) {
            return Err(format!("it went back from version {} to {version}", before.version()));
        }
        let content = *self.contents.entry(version).or_insert_with(|| state.content());
        if content != state.content() {
            return Err(format!("another member has other content at version {version}"));
        }
        let mut has = BTreeMap::new();
        for policy in policies(state) {
            let (node, number, at) = policy?;
            let first = *self.applied.entry((node, number)).or_insert(at);
            if first != at {
                return Err(format!("write {number} of {node} was applied at {first} and at {at}"));
            }
            if record.writes[&node].refused.contains(&number) {
                return Err(format!("write {number} of {node} is there, and was refused"));
            }
            has.insert(node, at);
        }
        lost(&has, version, record)
    }

    fn zone(&mut self, state: &Snapshot, before: Option<&Snapshot>, record: &Record) -> Found {
        let position = state.upstream();
        let version = position.map_or(0, |position| position.version);
        if let Some(position) = position
            && Some(position.cluster) != self.home
        {
            return Err(format!("it follows another cluster, {}", position.cluster));
        }
        let mut has = BTreeMap::new();
        for policy in policies(state) {
            let (node, number, at) = policy?;
            if self.applied.get(&(node, number)).is_some_and(|applied| *applied != at) {
                return Err(format!("write {number} of {node} is there as of version {at}"));
            }
            has.insert(node, at);
        }
        if let Some(before) = before {
            let was = before.upstream().map_or(0, |position| position.version);
            if was > version {
                return Err(format!("it went back from version {was} to {version}"));
            }
            for policy in policies(before) {
                let (node, _, at) = policy?;
                if has.get(&node).is_none_or(|now| *now < at) {
                    return Err(format!("it lost the policy of {node} that it had as of {at}"));
                }
            }
        }
        lost(&has, version, record)
    }

    /// What is not yet as it is to be in the end; nothing: all have come to the same.
    pub(crate) fn unsettled(&self, record: &Record) -> Option<String> {
        let states: Vec<&Arc<Snapshot>> =
            GLOBALS.iter().filter_map(|host| self.last.get(*host)).collect();
        let [first, others @ ..] = &*states else { return Some("no global runs".to_owned()) };
        if others.len() + 1 < GLOBALS.len()
            || ZONES.iter().any(|zone| !self.last.contains_key(*zone))
        {
            return Some("not all hosts run".to_owned());
        }
        if others.iter().any(|other| other.version() != first.version()) {
            return Some("the members of the global are at different versions".to_owned());
        }
        let wanted: Vec<_> = policies(first).collect();
        ZONES.iter().find_map(|zone| {
            let state = &self.last[*zone];
            let mut has: Vec<_> = policies(state).collect();
            has.sort();
            if has != wanted {
                return Some(format!("{zone} has policies {has:?}, and the global {wanted:?}"));
            }
            unconfigured(zone, state, record).or_else(|| record.identities.pending())
        })
    }
}

/// A write that was acknowledged at a version that the state has reached, and is not in it.
fn lost(has: &BTreeMap<u64, u64>, version: u64, record: &Record) -> Found {
    for (node, writes) in &record.writes {
        let Some((number, at)) = writes.acknowledged.filter(|(_, at)| *at <= version) else {
            continue;
        };
        if has.get(node).is_none_or(|has| *has < at) {
            return Err(format!(
                "write {number} of {node}, acknowledged at {at}, is lost at {version}"
            ));
        }
    }
    Ok(())
}

/// A proxy of a zone that does not run what follows from the zone's state.
fn unconfigured(zone: &str, state: &Snapshot, record: &Record) -> Option<String> {
    let world = World::new(zone, Loopback::Refused, state);
    let proxies = record.proxies.iter().filter(|((of, _), _)| of == zone);
    for ((_, name), held) in proxies {
        let key = Key::new(Kind::Dataplane, MESH, name);
        if state.get(&key).is_none() {
            return Some(format!("{zone} does not know its proxy {name}"));
        }
        let kind = ProxyKind::Sidecar;
        let proxy = Proxy { key, kind, zone: zone.into(), bind_outbounds: false, metrics: None };
        let config = configure(&world, &proxy, &Identity::default()).config;
        for kind in ResourceType::ALL {
            for (resource, wanted) in config.of(kind) {
                let wanted = wanted.version().to_owned();
                let has = held.resources.get(&kind).and_then(|has| has.get(&**resource));
                let version = has.map(|has| has.version.clone());
                let refused = held.refused.contains(&(resource.to_string(), wanted.clone()));
                if version.as_ref() != Some(&wanted) && !(refused && version.is_some()) {
                    return Some(format!(
                        "{zone}/{name} runs {kind:?} {resource} {version:?}, and not {wanted}"
                    ));
                }
            }
        }
    }
    None
}
