//! Per-type state of a stream: subscribed, acknowledged, in-flight and rejected resources.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use envoy_types::pb::envoy::service::discovery::v3::DeltaDiscoveryRequest;

use super::client_state::ClientState;
use crate::config::{Encoded, NamedResource, ResourceType, Resources};

/// Maximum subscribed names per stream and type, far more than a proxy has services.
pub const MAX_NAMES: usize = 65_536;

/// Size limit for subscribed names and for initial resource versions, both client-controlled.
pub(super) const MAX_NAMES_BYTES: usize = 4 << 20;

/// Number of recorded NACKs above which outdated ones are pruned. That many likely share one cause.
pub(super) const MAX_REJECTED: usize = 1024;

/// Maximum stored length of a NACK message.
const MAX_ERROR_BYTES: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Subscription {
    /// Whether the first request for this type has arrived.
    subscribed: bool,
    wildcard: bool,
    names: BTreeSet<Arc<str>>,
    acked: BTreeMap<Arc<str>, ClientState>,
    /// Names that may be out of sync. An update examines only these, which bounds its cost.
    dirty: BTreeSet<Arc<str>>,
    in_flight: Option<InFlight>,
    /// Names to send even if the client already has them.
    resend: BTreeSet<Arc<str>>,
    /// Names that were reported to the client as nonexistent.
    reported_missing: BTreeSet<Arc<str>>,
    /// NACK messages by name and version. A resource may alternate between rejected versions.
    rejected: BTreeMap<Arc<str>, BTreeMap<String, String>>,
    /// Halves of rejected responses, resent in turn to isolate the invalid resources.
    bisect_queue: VecDeque<Vec<NamedResource>>,
    /// Whether the initial response was sent.
    responded: bool,
}

/// A response that awaits an ACK or NACK.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) nonce: String,
    pub(super) upserts: Vec<NamedResource>,
    pub(super) removed: Vec<Arc<str>>,
}

/// The effect of a request on the in-flight response: `None` if its nonce is missing or stale.
pub(super) enum AckStatus {
    None,
    Accepted { removed: bool },
    Rejected,
}

impl Subscription {
    /// Handles an ACK or NACK of the in-flight response.
    pub(super) fn handle_ack(&mut self, request: &DeltaDiscoveryRequest) -> AckStatus {
        let current = |in_flight: &mut InFlight| in_flight.nonce == request.response_nonce;
        let Some(in_flight) = self.in_flight.take_if(current) else { return AckStatus::None };
        match &request.error_detail {
            None => self.accept(in_flight),
            Some(error) => {
                self.reject(in_flight, &error.message);
                AckStatus::Rejected
            }
        }
    }

    fn accept(&mut self, in_flight: InFlight) -> AckStatus {
        self.dirty.extend(in_flight.upserts.iter().map(|(name, _)| name.clone()));
        let wanted = in_flight.upserts.into_iter().filter(|(name, _)| self.wants(name));
        let mut accepted: BTreeMap<_, _> =
            wanted.map(|(name, encoded)| (name, ClientState::Bytes(encoded))).collect();
        if accepted.len() > self.acked.len() {
            // `append` rebuilds the map with full nodes. Inserting one by one uses twice the
            // memory.
            self.acked.append(&mut accepted);
        } else {
            self.acked.extend(accepted);
        }
        let removed = !in_flight.removed.is_empty();
        for name in in_flight.removed {
            self.acked.remove(&name);
            self.dirty.insert(name);
        }
        AckStatus::Accepted { removed }
    }

    fn reject(&mut self, mut in_flight: InFlight, error: &str) {
        // A removal has no content to reject, so it is not resent.
        for name in &in_flight.removed {
            self.acked.remove(name);
        }
        self.dirty.extend(in_flight.removed.iter().cloned());
        self.dirty.extend(in_flight.upserts.iter().map(|(name, _)| name.clone()));
        match in_flight.upserts.len() {
            0 => {}
            1 => {
                let (name, encoded) = in_flight.upserts.remove(0);
                let error = error.chars().take(MAX_ERROR_BYTES / 4).collect();
                self.rejected.entry(name).or_default().insert(encoded.version().to_owned(), error);
            }
            len => {
                let second = in_flight.upserts.split_off(len / 2);
                self.bisect_queue.push_front(second);
                self.bisect_queue.push_front(in_flight.upserts);
            }
        }
    }

    /// Updates the subscribed names. Returns false if they exceed the limits.
    pub(super) fn subscribe(
        &mut self,
        kind: ResourceType,
        request: &DeltaDiscoveryRequest,
        target: &Resources,
    ) -> bool {
        let first = !std::mem::replace(&mut self.subscribed, true);
        if first {
            let allows_wildcard = matches!(kind, ResourceType::Cluster | ResourceType::Listener);
            self.wildcard = allows_wildcard && request.resource_names_subscribe.is_empty();
            self.load_initial_versions(request, target);
        }
        for name in &request.resource_names_subscribe {
            if name == "*" {
                self.wildcard = true;
                self.dirty.extend(target.keys().cloned());
                continue;
            }
            let name = intern(name, target);
            if !first && (self.acked.contains_key(&name) || self.is_in_flight(&name)) {
                self.resend.insert(name.clone());
            }
            self.reported_missing.remove(&name);
            self.dirty.insert(name.clone());
            self.names.insert(name);
        }
        for name in &request.resource_names_unsubscribe {
            if name == "*" {
                self.wildcard = false;
            }
            self.names.remove(&**name);
        }
        // A plain ACK does not change the subscription.
        if first || !request.resource_names_unsubscribe.is_empty() {
            self.drop_unwanted();
        }
        let bytes = || self.names.iter().map(|name| name.len()).sum::<usize>();
        request.resource_names_subscribe.is_empty()
            || self.names.len() <= MAX_NAMES && bytes() <= MAX_NAMES_BYTES
    }

    /// Records the versions that the client has from an earlier stream. Resources over the limits
    /// are resent.
    fn load_initial_versions(&mut self, request: &DeltaDiscoveryRequest, target: &Resources) {
        let mut budget = MAX_NAMES_BYTES;
        let known = request.initial_resource_versions.iter().take(MAX_NAMES);
        let known = known.take_while(|(name, version)| {
            let remaining = budget.checked_sub(name.len() + version.len());
            budget = remaining.unwrap_or_default();
            remaining.is_some()
        });
        let to_entry = |(name, version): (&String, &String)| {
            (intern(name, target), ClientState::Version(version.as_str().into()))
        };
        self.acked = known.map(to_entry).collect();
        self.dirty = self.acked.keys().chain(target.keys()).cloned().collect();
    }

    pub(super) fn unmatched_bytes(&self, target: &Resources) -> usize {
        // The overhead of a map entry.
        const ENTRY_OVERHEAD: usize = 64;
        let removed = self.in_flight.iter().flat_map(|in_flight| &in_flight.removed);
        let others =
            self.dirty.iter().chain(&self.resend).chain(&self.reported_missing).chain(removed);
        let others = others.filter(|name| !self.acked.contains_key(*name)).chain(self.acked.keys());
        let all = others.filter(|name| !self.names.contains(*name)).chain(&self.names);
        let names =
            all.filter(|name| !target.contains_key(*name)).map(|name| name.len() + ENTRY_OVERHEAD);
        let stale = self.acked.iter().filter(|(name, state)| {
            target.get(*name).is_none_or(|encoded| encoded.version() != state.version())
        });
        names.chain(stale.map(|(_, state)| state.version().len())).sum()
    }

    fn drop_unwanted(&mut self) {
        if self.wildcard {
            return;
        }
        let names = &self.names;
        self.acked.retain(|name, _| names.contains(name));
        self.resend.retain(|name| names.contains(name));
        self.reported_missing.retain(|name| names.contains(name));
    }

    pub(super) fn wants(&self, name: &str) -> bool {
        self.wildcard || self.names.contains(name)
    }

    pub(super) fn can_send(&self) -> bool {
        self.subscribed && self.in_flight.is_none()
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.subscribed
    }

    /// Returns whether the client has any version of the resource and no removal is in flight.
    pub(super) fn has(&self, name: &str) -> bool {
        self.acked.contains_key(name) && !self.is_being_removed(name)
    }

    /// Returns the client's version, unless a removal is in flight.
    pub(super) fn version(&self, name: &str) -> Option<&str> {
        self.acked.get(name).filter(|_| !self.is_being_removed(name)).map(ClientState::version)
    }

    pub(super) fn has_version(&self, name: &str, version: &str) -> bool {
        self.version(name) == Some(version)
    }

    fn is_being_removed(&self, name: &str) -> bool {
        self.in_flight
            .iter()
            .any(|in_flight| in_flight.removed.iter().any(|removed| **removed == *name))
    }

    pub(super) fn has_rejected(&self, name: &str, version: &str) -> bool {
        self.rejected.get(name).is_some_and(|versions| versions.contains_key(version))
    }

    fn is_in_flight(&self, name: &str) -> bool {
        self.in_flight().any(|(sent, _)| **sent == *name)
    }

    /// Returns whether a response other than a removal is unacknowledged.
    pub(super) fn awaits_ack(&self) -> bool {
        self.in_flight.as_ref().is_some_and(|in_flight| in_flight.removed.is_empty())
    }

    /// Returns the resources of the in-flight response.
    pub(super) fn in_flight(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<Encoded>)> {
        let upserts = self.in_flight.iter().flat_map(|in_flight| &in_flight.upserts);
        upserts.map(|(name, encoded)| (name, encoded))
    }

    /// Returns the client's resources, with their content if known. If the client reported only a
    /// version, the content comes from the matching resource in `target`.
    pub(super) fn client_resources<'a>(
        &'a self,
        target: &'a Resources,
    ) -> impl Iterator<Item = (&'a Arc<str>, Option<&'a Arc<Encoded>>)> {
        self.acked.iter().map(|(name, state)| {
            let same = target.get(name).filter(|encoded| encoded.version() == state.version());
            (name, same.or_else(|| state.encoded()))
        })
    }

    /// Returns the resources to send, in order: subscribed, not rejected, and outdated or marked
    /// for resend.
    pub(super) fn pending<'a>(
        &'a self,
        target: &'a Resources,
    ) -> impl Iterator<Item = NamedResource> + 'a {
        let is_pending = |(name, encoded): &(&Arc<str>, &Arc<Encoded>)| {
            self.subscribed
                && self.wants(name)
                && !self.has_rejected(name, encoded.version())
                && (self.resend.contains(*name) || !self.has_version(name, encoded.version()))
        };
        let dirty = self.dirty.iter().filter_map(|name| target.get_key_value(name));
        dirty.filter(is_pending).map(|(name, encoded)| (name.clone(), encoded.clone()))
    }

    /// Marks resources as changed or removed.
    pub(super) fn mark_dirty(&mut self, names: impl IntoIterator<Item = Arc<str>>) {
        self.dirty.extend(names);
    }

    /// Removes the names that are in sync from the dirty set.
    pub(super) fn prune_dirty(&mut self, target: &Resources) {
        let dirty = std::mem::take(&mut self.dirty);
        self.dirty = dirty.into_iter().filter(|name| !self.is_in_sync(name, target)).collect();
    }

    fn is_in_sync(&self, name: &Arc<str>, target: &Resources) -> bool {
        match target.get(name) {
            Some(encoded) => {
                self.has_version(name, encoded.version()) && !self.resend.contains(name)
            }
            None => {
                let is_awaited = self.names.contains(name) && !self.reported_missing.contains(name);
                !self.acked.contains_key(name) && !is_awaited
            }
        }
    }

    /// Returns whether the client has every resource in `target` and, if `exact`, no others.
    pub(super) fn has_all(&self, target: &Resources, exact: bool) -> bool {
        let differs = |name: &Arc<str>| {
            let is_extra = || exact && self.acked.contains_key(name);
            !self.is_in_sync(name, target) && (target.contains_key(name) || is_extra())
        };
        !self.dirty.iter().any(differs)
    }

    /// Returns the client's resources that are not in `target`.
    pub(super) fn stale(&self, target: &Resources) -> Vec<Arc<str>> {
        let stale =
            |name: &&Arc<str>| self.acked.contains_key(*name) && !target.contains_key(*name);
        self.dirty.iter().filter(stale).cloned().collect()
    }

    /// Returns the next part of a rejected response to retry, without obsolete resources.
    pub(super) fn next_bisect_batch(&mut self, target: &Resources) -> Option<Vec<NamedResource>> {
        while let Some(mut group) = self.bisect_queue.pop_front() {
            group.retain(|(name, encoded)| target.get(name) == Some(encoded) && self.wants(name));
            if !group.is_empty() {
                return Some(group);
            }
        }
        None
    }

    /// Returns the subscribed names that do not exist and have not been reported yet.
    pub(super) fn missing(&self, target: &Resources) -> Vec<Arc<str>> {
        let unknown = |name: &&Arc<str>| {
            !target.contains_key(*name) && !self.has(name) && !self.reported_missing.contains(*name)
        };
        let dirty = self.dirty.iter().filter(|name| self.names.contains(*name));
        dirty.filter(unknown).cloned().collect()
    }

    /// Returns whether the client expects an initial response, even an empty one.
    pub(super) fn awaits_first(&self) -> bool {
        self.wildcard && !self.responded
    }

    pub(super) fn mark_sent(&mut self, in_flight: InFlight) {
        for (name, _) in &in_flight.upserts {
            self.resend.remove(name);
            self.reported_missing.remove(name);
        }
        let missing = in_flight.removed.iter().filter(|name| self.names.contains(*name));
        self.reported_missing.extend(missing.cloned());
        self.responded = true;
        self.in_flight = Some(in_flight);
    }

    /// Forces these resources to be sent, either now or when the client subscribes to them.
    pub(super) fn mark_for_resend(&mut self, names: Vec<Arc<str>>) {
        let needs_resend = |name: &Arc<str>| {
            !self.subscribed || self.has(name) || self.is_in_flight(name) || !self.wants(name)
        };
        let names: Vec<_> = names.into_iter().filter(needs_resend).collect();
        self.dirty.extend(names.iter().cloned());
        self.resend.extend(names);
    }

    pub(super) fn rejected_count(&self) -> usize {
        self.rejected.values().map(BTreeMap::len).sum()
    }

    /// Drops NACKs of versions that are not in `target`, if more than [`MAX_REJECTED`] are
    /// recorded.
    pub(super) fn prune_rejected(&mut self, target: &Resources) {
        if self.rejected_count() > MAX_REJECTED {
            self.rejected.retain(|name, versions| {
                let Some(encoded) = target.get(name) else { return false };
                versions.retain(|version, _| version == encoded.version());
                !versions.is_empty()
            });
        }
    }

    pub(super) fn retry_rejected(&mut self) {
        self.dirty.extend(std::mem::take(&mut self.rejected).into_keys());
    }

    /// Returns the name, version and error message of each rejected resource in `target`.
    pub(super) fn rejected<'a>(
        &'a self,
        target: &'a Resources,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a str, &'a str)> {
        self.rejected.iter().filter_map(|(name, versions)| {
            let (version, error) = versions.get_key_value(target.get(name)?.version())?;
            Some((name, &**version, &**error))
        })
    }
}

/// Reuses the name's allocation from `target`, so that streams do not keep their own copies.
fn intern(name: &str, target: &Resources) -> Arc<str> {
    target.get_key_value(name).map_or_else(|| Arc::from(name), |(name, _)| name.clone())
}
