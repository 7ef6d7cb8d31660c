//! One type of one stream: what is asked for, what the client has, what is on its way, what it refused.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use envoy_types::pb::envoy::service::discovery::v3::DeltaDiscoveryRequest;

use super::had::Had;
use crate::config::{Encoded, Named, ResourceType, Resources};

/// Names that one stream may ask for, of each type: far more than a proxy has services.
pub const MAX_NAMES: usize = 65_536;

/// Bytes of those names, and of what a stream says that it has from an earlier one: the client chooses how
/// long they are.
pub(super) const MAX_NAMES_BYTES: usize = 4 << 20;

/// Refusals kept besides those of what is to be sent: a proxy that refuses more has one cause for all.
pub(super) const MAX_REFUSED: usize = 1024;

/// Bytes kept of what a client says about a refusal.
const MAX_ERROR_BYTES: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Subscription {
    /// The first request of the type has come.
    asked: bool,
    wildcard: bool,
    names: BTreeSet<Arc<str>>,
    has: BTreeMap<Arc<str>, Had>,
    /// Names of which the client may have something else than it should. What there is to do is found
    /// among these, so that a change costs what it changes.
    open: BTreeSet<Arc<str>>,
    flight: Option<Flight>,
    /// Asked for again, or needed again: sent even if the client has it.
    again: BTreeSet<Arc<str>>,
    /// The client knows that these do not exist.
    told_missing: BTreeSet<Arc<str>>,
    /// By name and version, the client's words: a resource may go to and fro between versions that are refused.
    refused: BTreeMap<Arc<str>, BTreeMap<String, String>>,
    /// Parts of refused responses, to be sent one after another until the guilty are found.
    suspects: VecDeque<Vec<Named>>,
    /// A response has gone out, so that the client does not wait for a first one.
    responded: bool,
}

/// A response that is not answered yet.
#[derive(Debug)]
pub(super) struct Flight {
    pub(super) nonce: String,
    pub(super) upserts: Vec<Named>,
    pub(super) removed: Vec<Arc<str>>,
}

/// What a request says about the response in flight.
pub(super) enum Answer {
    /// It is about none, or an older one.
    None,
    Accepted {
        removed: bool,
    },
    Refused,
}

impl Subscription {
    /// Takes in the answer to the response in flight.
    pub(super) fn answered(&mut self, request: &DeltaDiscoveryRequest) -> Answer {
        let current = |flight: &mut Flight| flight.nonce == request.response_nonce;
        let Some(flight) = self.flight.take_if(current) else { return Answer::None };
        match &request.error_detail {
            None => self.accept(flight),
            Some(error) => {
                self.refuse(flight, &error.message);
                Answer::Refused
            }
        }
    }

    fn accept(&mut self, flight: Flight) -> Answer {
        self.open.extend(flight.upserts.iter().map(|(name, _)| name.clone()));
        let wanted = flight.upserts.into_iter().filter(|(name, _)| self.wants(name));
        let mut accepted: BTreeMap<_, _> =
            wanted.map(|(name, encoded)| (name, Had::Bytes(encoded))).collect();
        if accepted.len() > self.has.len() {
            // This makes the map anew, with full nodes. One that grew entry by entry takes twice the room.
            self.has.append(&mut accepted);
        } else {
            self.has.extend(accepted);
        }
        let removed = !flight.removed.is_empty();
        for name in flight.removed {
            self.has.remove(&name);
            self.open.insert(name);
        }
        Answer::Accepted { removed }
    }

    fn refuse(&mut self, mut flight: Flight, error: &str) {
        // A removal cannot be refused for its content: it is not repeated.
        for name in &flight.removed {
            self.has.remove(name);
        }
        self.open.extend(flight.removed.iter().cloned());
        self.open.extend(flight.upserts.iter().map(|(name, _)| name.clone()));
        match flight.upserts.len() {
            0 => {}
            1 => {
                let (name, encoded) = flight.upserts.remove(0);
                let error = error.chars().take(MAX_ERROR_BYTES / 4).collect();
                self.refused.entry(name).or_default().insert(encoded.version().to_owned(), error);
            }
            several => {
                let second = flight.upserts.split_off(several / 2);
                self.suspects.push_front(second);
                self.suspects.push_front(flight.upserts);
            }
        }
    }

    /// Takes in what is asked for; false: it is too much.
    pub(super) fn subscribe(
        &mut self,
        kind: ResourceType,
        request: &DeltaDiscoveryRequest,
        target: &Resources,
    ) -> bool {
        let first = !std::mem::replace(&mut self.asked, true);
        if first {
            let by_wildcard = matches!(kind, ResourceType::Cluster | ResourceType::Listener);
            self.wildcard = by_wildcard && request.resource_names_subscribe.is_empty();
            self.take_known(request, target);
        }
        for name in &request.resource_names_subscribe {
            if name == "*" {
                self.wildcard = true;
                self.open.extend(target.keys().cloned());
                continue;
            }
            let name = shared(name, target);
            if !first && (self.has.contains_key(&name) || self.is_in_flight(&name)) {
                self.again.insert(name.clone());
            }
            self.told_missing.remove(&name);
            self.open.insert(name.clone());
            self.names.insert(name);
        }
        for name in &request.resource_names_unsubscribe {
            if name == "*" {
                self.wildcard = false;
            }
            self.names.remove(&**name);
        }
        // An acknowledgement changes nothing of what is wanted.
        if first || !request.resource_names_unsubscribe.is_empty() {
            self.drop_unwanted();
        }
        let bytes = || self.names.iter().map(|name| name.len()).sum::<usize>();
        request.resource_names_subscribe.is_empty()
            || self.names.len() <= MAX_NAMES && bytes() <= MAX_NAMES_BYTES
    }

    /// What the client has from an earlier stream. What is forgotten of it is sent again.
    fn take_known(&mut self, request: &DeltaDiscoveryRequest, target: &Resources) {
        let mut room = MAX_NAMES_BYTES;
        let known = request.initial_resource_versions.iter().take(MAX_NAMES);
        let known = known.take_while(|(name, version)| {
            let left = room.checked_sub(name.len() + version.len());
            room = left.unwrap_or_default();
            left.is_some()
        });
        let had = |(name, version): (&String, &String)| {
            (shared(name, target), Had::Version(version.as_str().into()))
        };
        self.has = known.map(had).collect();
        self.open = self.has.keys().chain(target.keys()).cloned().collect();
    }

    pub(super) fn unmatched_bytes(&self, target: &Resources) -> usize {
        // The overhead of a map entry.
        const ENTRY: usize = 64;
        let removed = self.flight.iter().flat_map(|flight| &flight.removed);
        let others = self.open.iter().chain(&self.again).chain(&self.told_missing).chain(removed);
        let others = others.filter(|name| !self.has.contains_key(*name)).chain(self.has.keys());
        let all = others.filter(|name| !self.names.contains(*name)).chain(&self.names);
        let names = all.filter(|name| !target.contains_key(*name)).map(|name| name.len() + ENTRY);
        let stale = self.has.iter().filter(|(name, had)| {
            target.get(*name).is_none_or(|encoded| encoded.version() != had.version())
        });
        names.chain(stale.map(|(_, had)| had.version().len())).sum()
    }

    fn drop_unwanted(&mut self) {
        if self.wildcard {
            return;
        }
        let names = &self.names;
        self.has.retain(|name, _| names.contains(name));
        self.again.retain(|name| names.contains(name));
        self.told_missing.retain(|name| names.contains(name));
    }

    pub(super) fn wants(&self, name: &str) -> bool {
        self.wildcard || self.names.contains(name)
    }

    pub(super) fn may_send(&self) -> bool {
        self.asked && self.flight.is_none()
    }

    pub(super) fn is_asked(&self) -> bool {
        self.asked
    }

    /// Whether the client has some version of it, and will keep it.
    pub(super) fn has(&self, name: &str) -> bool {
        self.has.contains_key(name) && !self.is_leaving(name)
    }

    /// The version that the client has, and will keep.
    pub(super) fn version(&self, name: &str) -> Option<&str> {
        self.has.get(name).filter(|_| !self.is_leaving(name)).map(Had::version)
    }

    pub(super) fn has_version(&self, name: &str, version: &str) -> bool {
        self.version(name) == Some(version)
    }

    fn is_leaving(&self, name: &str) -> bool {
        self.flight.iter().any(|flight| flight.removed.iter().any(|removed| **removed == *name))
    }

    /// Whether these bytes were refused.
    pub(super) fn has_refused(&self, name: &str, version: &str) -> bool {
        self.refused.get(name).is_some_and(|versions| versions.contains_key(version))
    }

    fn is_in_flight(&self, name: &str) -> bool {
        self.in_flight().any(|(sent, _)| **sent == *name)
    }

    /// Whether the client has yet to say that it runs what it was sent.
    pub(super) fn awaits_answer(&self) -> bool {
        self.flight.as_ref().is_some_and(|flight| flight.removed.is_empty())
    }

    /// What is on its way to the client.
    pub(super) fn in_flight(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<Encoded>)> {
        let upserts = self.flight.iter().flat_map(|flight| &flight.upserts);
        upserts.map(|(name, encoded)| (name, encoded))
    }

    /// Everything the client has, with its bytes where they are known: it may have told only the
    /// version, which then may be that of `target`.
    pub(super) fn all<'a>(
        &'a self,
        target: &'a Resources,
    ) -> impl Iterator<Item = (&'a Arc<str>, Option<&'a Arc<Encoded>>)> {
        self.has.iter().map(|(name, had)| {
            let same = target.get(name).filter(|encoded| encoded.version() == had.version());
            (name, same.or_else(|| had.encoded()))
        })
    }

    /// What the client lacks of `target`, in order: asked for, not refused, not there or wanted again.
    pub(super) fn lacks<'a>(&'a self, target: &'a Resources) -> impl Iterator<Item = Named> + 'a {
        let lacking = |(name, encoded): &(&Arc<str>, &Arc<Encoded>)| {
            self.asked
                && self.wants(name)
                && !self.has_refused(name, encoded.version())
                && (self.again.contains(*name) || !self.has_version(name, encoded.version()))
        };
        let open = self.open.iter().filter_map(|name| target.get_key_value(name));
        open.filter(lacking).map(|(name, encoded)| (name.clone(), encoded.clone()))
    }

    /// Notes that something else is to be sent of these names, or nothing any more.
    pub(super) fn differs(&mut self, names: impl IntoIterator<Item = Arc<str>>) {
        self.open.extend(names);
    }

    /// Forgets the names of which the client has what it should.
    pub(super) fn settle(&mut self, target: &Resources) {
        let open = std::mem::take(&mut self.open);
        self.open = open.into_iter().filter(|name| !self.agrees(name, target)).collect();
    }

    fn agrees(&self, name: &Arc<str>, target: &Resources) -> bool {
        match target.get(name) {
            Some(encoded) => {
                self.has_version(name, encoded.version()) && !self.again.contains(name)
            }
            None => {
                let waits = self.names.contains(name) && !self.told_missing.contains(name);
                !self.has.contains_key(name) && !waits
            }
        }
    }

    /// Whether the client has each resource of `target`, and no other where `only`.
    pub(super) fn has_all(&self, target: &Resources, only: bool) -> bool {
        let differs = |name: &Arc<str>| {
            let other = || only && self.has.contains_key(name);
            !self.agrees(name, target) && (target.contains_key(name) || other())
        };
        !self.open.iter().any(differs)
    }

    /// What the client has and `target` has not.
    pub(super) fn stale(&self, target: &Resources) -> Vec<Arc<str>> {
        let stale = |name: &&Arc<str>| self.has.contains_key(*name) && !target.contains_key(*name);
        self.open.iter().filter(stale).cloned().collect()
    }

    /// The part of a refused response that is to be tried next, as far as it is still wanted.
    pub(super) fn next_suspects(&mut self, target: &Resources) -> Option<Vec<Named>> {
        while let Some(mut group) = self.suspects.pop_front() {
            group.retain(|(name, encoded)| target.get(name) == Some(encoded) && self.wants(name));
            if !group.is_empty() {
                return Some(group);
            }
        }
        None
    }

    /// Names asked for that do not exist, and of which the client does not know it yet.
    pub(super) fn missing(&self, target: &Resources) -> Vec<Arc<str>> {
        let unknown = |name: &&Arc<str>| {
            !target.contains_key(*name) && !self.has(name) && !self.told_missing.contains(*name)
        };
        let open = self.open.iter().filter(|name| self.names.contains(*name));
        open.filter(unknown).cloned().collect()
    }

    /// Whether the client waits for a first response even if it is empty.
    pub(super) fn awaits_first(&self) -> bool {
        self.wildcard && !self.responded
    }

    pub(super) fn sent(&mut self, flight: Flight) {
        for (name, _) in &flight.upserts {
            self.again.remove(name);
            self.told_missing.remove(name);
        }
        let missing = flight.removed.iter().filter(|name| self.names.contains(*name));
        self.told_missing.extend(missing.cloned());
        self.responded = true;
        self.flight = Some(flight);
    }

    /// Has these sent though the client may have them: now, or once it asks for them on this stream.
    pub(super) fn send_again(&mut self, names: Vec<Arc<str>>) {
        let new = |name: &Arc<str>| {
            !self.asked || self.has(name) || self.is_in_flight(name) || !self.wants(name)
        };
        let names: Vec<_> = names.into_iter().filter(new).collect();
        self.open.extend(names.iter().cloned());
        self.again.extend(names);
    }

    pub(super) fn refusals(&self) -> usize {
        self.refused.values().map(BTreeMap::len).sum()
    }

    /// Forgets refusals of what is not to be sent, if they are too many to keep for when it is again.
    pub(super) fn forgive(&mut self, target: &Resources) {
        if self.refusals() > MAX_REFUSED {
            self.refused.retain(|name, versions| {
                let Some(encoded) = target.get(name) else { return false };
                versions.retain(|version, _| version == encoded.version());
                !versions.is_empty()
            });
        }
    }

    pub(super) fn retry_refused(&mut self) {
        self.open.extend(std::mem::take(&mut self.refused).into_keys());
    }

    /// What of `target` the client refused: name, version and the client's words.
    pub(super) fn refused<'a>(
        &'a self,
        target: &'a Resources,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a str, &'a str)> {
        self.refused.iter().filter_map(|(name, versions)| {
            let (version, error) = versions.get_key_value(target.get(name)?.version())?;
            Some((name, &**version, &**error))
        })
    }
}

/// A name as the configuration has it: no stream keeps a text of its own.
fn shared(name: &str, target: &Resources) -> Arc<str> {
    target.get_key_value(name).map_or_else(|| Arc::from(name), |(name, _)| name.clone())
}
