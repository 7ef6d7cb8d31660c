//! Per-type state of a stream: desired, subscribed, acknowledged, in-flight and rejected resources.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use envoy_types::pb::envoy::service::discovery::v3::DeltaDiscoveryRequest;

use super::client_state::ClientState;
use super::in_flight::{AckStatus, InFlight};
use super::rejection::{Bisection, Certainty, InvalidResource, Rejection};
use super::table::Table;
use crate::config::{Encoded, NamedResource, ResourceType, Resources};

/// Maximum subscribed names per stream and type, far more than a proxy has services.
pub const MAX_NAMES: usize = 65_536;

/// Size limit for subscribed names and for initial resource versions, both client-controlled.
pub(super) const MAX_NAMES_BYTES: usize = 4 << 20;

/// Number of recorded NACKs above which outdated ones are pruned. That many likely share one cause.
pub(super) const MAX_REJECTED: usize = 1024;

/// Precedes the version of a resource whose acknowledgment is ignored, so that it equals no desired version.
const SENT_EARLY: &str = "unconfirmed-";

#[derive(Debug, Default)]
pub(super) struct Subscription {
    /// Whether the first request for this type has arrived.
    subscribed: bool,
    wildcard: bool,
    table: Table,
    /// Names that may be out of sync. An update examines only these, which bounds its cost.
    dirty: BTreeSet<Arc<str>>,
    in_flight: Option<InFlight>,
    /// The first name that did not fit into the last response.
    backlog: Option<Arc<str>>,
    /// Names to send even if the client already has them.
    resend: BTreeSet<Arc<str>>,
    /// Names that were reported to the client as nonexistent.
    reported_missing: BTreeSet<Arc<str>>,
    /// NACK messages by name and version. A resource may alternate between rejected versions.
    rejected: BTreeMap<Arc<str>, BTreeMap<String, Rejection>>,
    bisection: Bisection,
    /// Whether the initial response was sent.
    responded: bool,
}

impl Subscription {
    pub(super) fn table(&self) -> &Table {
        &self.table
    }

    /// Replaces the desired resources.
    pub(super) fn replace(&mut self, resources: Resources) {
        self.dirty.extend(self.table.replace(resources));
        self.prune_rejected();
    }

    /// Sets one desired resource.
    pub(super) fn set(&mut self, name: Arc<str>, encoded: Arc<Encoded>) {
        self.dirty.extend(self.table.set(name, encoded));
    }

    /// Removes one desired resource.
    pub(super) fn unset(&mut self, name: &str) {
        self.dirty.extend(self.table.unset(name));
    }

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
        for (name, encoded) in in_flight.upserts {
            if self.wants(&name) {
                self.table.set_acked(&name, Some(ClientState::Bytes(encoded)));
            }
            self.dirty.insert(name);
        }
        let removed = !in_flight.removed.is_empty();
        for name in in_flight.removed {
            self.table.set_acked(&name, None);
            self.dirty.insert(name);
        }
        AckStatus::Accepted { removed }
    }

    fn reject(&mut self, in_flight: InFlight, error: &str) {
        // A removal has no content to reject, so it is not resent.
        for name in &in_flight.removed {
            self.table.set_acked(name, None);
        }
        self.dirty.extend(in_flight.removed.iter().cloned());
        self.dirty.extend(in_flight.upserts.iter().map(|(name, _)| name.clone()));

        for invalid in self.bisection.reject(in_flight.upserts, error) {
            let InvalidResource { resource: (name, encoded), rejection } = invalid;
            self.rejected.entry(name).or_default().insert(encoded.version().to_owned(), rejection);
        }
    }

    /// Updates the subscribed names. Returns false if they exceed the limits.
    pub(super) fn subscribe(
        &mut self,
        kind: ResourceType,
        request: &DeltaDiscoveryRequest,
    ) -> bool {
        let first = !std::mem::replace(&mut self.subscribed, true);
        if first {
            let allows_wildcard = matches!(
                kind,
                ResourceType::Cluster | ResourceType::Listener | ResourceType::Hostname
            );
            self.wildcard = allows_wildcard && request.resource_names_subscribe.is_empty();
            self.load_initial_versions(request);
        }
        for name in &request.resource_names_subscribe {
            if name == "*" {
                if !self.wildcard {
                    self.dirty.extend(self.table.desired().map(|(name, _)| name.clone()));
                }
                self.wildcard = true;
                continue;
            }
            let name = self.table.intern(name);
            if !first && (self.is_acked(&name) || self.is_in_flight(&name)) {
                self.resend.insert(name.clone());
            }
            self.reported_missing.remove(&name);
            self.table.set_subscribed(&name, true);
            self.dirty.insert(name);
        }
        for name in &request.resource_names_unsubscribe {
            if name == "*" {
                self.wildcard = false;
            }
            self.table.set_subscribed(&self.table.intern(name), false);
        }
        // A plain ACK does not change the subscription.
        if first || !request.resource_names_unsubscribe.is_empty() {
            self.drop_unwanted();
        }
        let names = || self.table.subscribed();
        let bytes = || names().map(|name| name.len()).sum::<usize>();
        request.resource_names_subscribe.is_empty()
            || names().count() <= MAX_NAMES && bytes() <= MAX_NAMES_BYTES
    }

    /// Records the versions that the client has from an earlier stream. Resources over the limits
    /// are resent.
    fn load_initial_versions(&mut self, request: &DeltaDiscoveryRequest) {
        let mut budget = MAX_NAMES_BYTES;
        let known = request.initial_resource_versions.iter().take(MAX_NAMES);
        let known = known.take_while(|(name, version)| {
            let remaining = budget.checked_sub(name.len() + version.len());
            budget = remaining.unwrap_or_default();
            remaining.is_some()
        });
        for (name, version) in known {
            let name = self.table.intern(name);
            self.table.set_acked(&name, Some(ClientState::Version(version.as_str().into())));
            self.dirty.insert(name);
        }
        self.dirty.extend(self.table.desired().map(|(name, _)| name.clone()));
    }

    pub(super) fn unmatched_bytes(&self) -> usize {
        // The overhead of a map entry.
        const ENTRY_OVERHEAD: usize = 64;
        let table = &self.table;
        let removed = self.in_flight.iter().flat_map(|in_flight| &in_flight.removed);
        let others =
            self.dirty.iter().chain(&self.resend).chain(&self.reported_missing).chain(removed);
        let others =
            others.filter(|name| !self.is_acked(name)).chain(table.acked().map(|(name, ..)| name));
        let all = others.filter(|name| !table.is_subscribed(name)).chain(table.subscribed());
        let names =
            all.filter(|name| !table.is_desired(name)).map(|name| name.len() + ENTRY_OVERHEAD);
        let stale = table.acked().filter(|(name, version, _)| {
            table.get(name).is_none_or(|encoded| encoded.version() != *version)
        });
        names.chain(stale.map(|(_, version, _)| version.len())).sum()
    }

    fn drop_unwanted(&mut self) {
        if self.wildcard {
            return;
        }
        self.table.forget_unsubscribed();
        self.resend.retain(|name| self.table.is_subscribed(name));
        self.reported_missing.retain(|name| self.table.is_subscribed(name));
    }

    fn is_acked(&self, name: &str) -> bool {
        self.table.acked_version(name).is_some()
    }

    pub(super) fn wants(&self, name: &str) -> bool {
        self.wildcard || self.table.is_subscribed(name)
    }

    pub(super) fn can_send(&self) -> bool {
        self.subscribed && self.in_flight.is_none()
    }

    pub(super) fn is_bisecting(&self) -> bool {
        self.bisection.is_active()
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.subscribed
    }

    /// Returns whether the client has any version of the resource and no removal is in flight.
    pub(super) fn has(&self, name: &str) -> bool {
        self.is_acked(name) && !self.is_being_removed(name)
    }

    /// Returns the client's version, unless a removal is in flight.
    pub(super) fn version(&self, name: &str) -> Option<&str> {
        self.table.acked_version(name).filter(|_| !self.is_being_removed(name))
    }

    pub(super) fn has_version(&self, name: &str, version: &str) -> bool {
        self.version(name) == Some(version)
    }

    fn is_being_removed(&self, name: &str) -> bool {
        self.in_flight.as_ref().is_some_and(|in_flight| in_flight.removes(name))
    }

    pub(super) fn has_rejected(&self, name: &str, version: &str) -> bool {
        self.rejected.get(name).is_some_and(|versions| versions.contains_key(version))
    }

    pub(super) fn is_in_flight(&self, name: &str) -> bool {
        self.in_flight.as_ref().is_some_and(|in_flight| in_flight.get(name).is_some())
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
    /// version, the content comes from the matching desired resource.
    pub(super) fn client_resources(&self) -> impl Iterator<Item = Option<&Arc<Encoded>>> {
        self.table.acked().map(|(name, version, content)| {
            self.table.get(name).filter(|encoded| encoded.version() == version).or(content)
        })
    }

    /// Returns the resources to send, in order: subscribed, not rejected, and outdated or marked
    /// for resend.
    pub(super) fn pending(&self) -> impl Iterator<Item = NamedResource> {
        let is_pending = |(name, encoded): &(&Arc<str>, &Arc<Encoded>)| {
            self.subscribed
                && self.wants(name)
                && !self.has_rejected(name, encoded.version())
                && (self.resend.contains(*name) || !self.has_version(name, encoded.version()))
        };
        let dirty = self.dirty.iter().filter_map(|name| self.table.get_named(name));
        dirty.filter(is_pending).map(|(name, encoded)| (name.clone(), encoded.clone()))
    }

    /// Makes the [`pending`](Self::pending) resources start where the last response ended. Otherwise an owner could keep
    /// every response full of early names.
    pub(super) fn rotate_to_backlog(&self, pending: &mut [NamedResource]) {
        let Some(backlog) = &self.backlog else { return };
        let start = pending.partition_point(|(name, _)| name < backlog);
        pending.rotate_left(start);
    }

    pub(super) fn set_backlog(&mut self, name: Option<Arc<str>>) {
        self.backlog = name;
    }

    /// Removes the names that are in sync from the dirty set.
    pub(super) fn prune_dirty(&mut self) {
        let mut dirty = std::mem::take(&mut self.dirty);
        dirty.retain(|name| !self.is_in_sync(name));
        // An emptied set would keep its root node.
        if !dirty.is_empty() {
            self.dirty = dirty;
        }
    }

    pub(super) fn is_in_sync(&self, name: &Arc<str>) -> bool {
        match self.table.get(name) {
            Some(encoded) => {
                self.has_version(name, encoded.version()) && !self.resend.contains(name)
            }
            None => {
                let is_awaited =
                    self.table.is_subscribed(name) && !self.reported_missing.contains(name);
                !self.is_acked(name) && !is_awaited
            }
        }
    }

    /// Returns whether the client has every desired resource and, if `exact`, no others.
    pub(super) fn has_all(&self, exact: bool) -> bool {
        let differs = |name: &Arc<str>| {
            let is_extra = || exact && self.is_acked(name);
            !self.is_in_sync(name) && (self.table.is_desired(name) || is_extra())
        };
        !self.dirty.iter().any(differs)
    }

    /// Returns whether no resource is waiting to be sent, except those that cannot be.
    pub(super) fn is_settled(&self, is_blocked: impl Fn(&Encoded) -> bool) -> bool {
        self.pending().all(|(_, encoded)| is_blocked(&encoded))
    }

    /// Returns the client's resources that are not desired.
    pub(super) fn stale(&self) -> Vec<Arc<str>> {
        let stale = |name: &&Arc<str>| self.is_acked(name) && !self.table.is_desired(name);
        self.dirty.iter().filter(stale).cloned().collect()
    }

    /// Returns the next part of a rejected response to retry, without obsolete resources.
    pub(super) fn next_bisect_batch(&mut self) -> Option<Vec<NamedResource>> {
        while let Some(mut group) = self.bisection.next_group() {
            group.retain(|(name, encoded)| {
                self.table.get(name) == Some(encoded) && self.wants(name)
            });
            if !group.is_empty() {
                return Some(group);
            }
        }
        None
    }

    /// Returns the subscribed names that do not exist and have not been reported yet.
    pub(super) fn missing(&self) -> Vec<Arc<str>> {
        let unknown = |name: &&Arc<str>| {
            !self.table.is_desired(name)
                && !self.has(name)
                && !self.reported_missing.contains(*name)
        };
        let dirty = self.dirty.iter().filter(|name| self.table.is_subscribed(name));
        dirty.filter(unknown).cloned().collect()
    }

    /// Returns whether the client expects an initial response, even an empty one.
    pub(super) fn awaits_first(&self) -> bool {
        self.wildcard && !self.responded
    }

    pub(super) fn mark_sent(&mut self, mut in_flight: InFlight) {
        in_flight.upserts.sort_by(|(first, _), (second, _)| first.cmp(second));
        for (name, _) in &in_flight.upserts {
            self.resend.remove(name);
            self.reported_missing.remove(name);
        }
        let missing = in_flight.removed.iter().filter(|name| self.table.is_subscribed(name));
        self.reported_missing.extend(missing.cloned());
        self.responded = true;
        self.in_flight = Some(in_flight);
    }

    /// Returns the version that was [sent early](Self::mark_sent_early), unless the client has accepted one since.
    pub(super) fn early_version(&self, name: &str) -> Option<&str> {
        self.version(name)?.strip_prefix(SENT_EARLY)
    }

    /// Returns whether `encoded` is the latest unacknowledged version that was sent.
    pub(super) fn was_sent(&self, name: &str, encoded: &Arc<Encoded>) -> bool {
        match self.early_version(name) {
            Some(version) if self.resend.contains(name) => version == encoded.version(),
            _ => self.in_flight.as_ref().and_then(|in_flight| in_flight.get(name)) == Some(encoded),
        }
    }

    /// Records that a resource was sent while another response is in flight. It counts as present, but is sent again
    /// to be acknowledged.
    pub(super) fn mark_sent_early(&mut self, name: &Arc<str>, encoded: &Encoded) {
        let version = format!("{SENT_EARLY}{}", encoded.version());
        self.table.set_acked(name, Some(ClientState::Version(version.into())));
        self.resend.insert(name.clone());
    }

    /// The same for a removal. Returns false if the resource is part of the response in flight.
    pub(super) fn mark_removed_early(&mut self, name: &Arc<str>) -> bool {
        if self.is_in_flight(name) {
            return false;
        }

        self.table.set_acked(name, None);
        self.resend.remove(name);
        true
    }

    pub(super) fn is_marked_for_resend(&self, name: &str) -> bool {
        self.resend.contains(name)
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

    /// Drops the suspicion of resources that are not desired, and the NACKs of such versions if more than
    /// [`MAX_REJECTED`] are recorded.
    fn prune_rejected(&mut self) {
        self.rejected.retain(|name, versions| {
            if !self.table.is_desired(name) {
                versions.retain(|_, rejection| rejection.certainty == Certainty::Confirmed);
            }
            !versions.is_empty()
        });

        if self.rejected_count() > MAX_REJECTED {
            self.rejected.retain(|name, versions| {
                let Some(encoded) = self.table.get(name) else { return false };
                versions.retain(|version, _| version == encoded.version());
                !versions.is_empty()
            });
        }
    }

    pub(super) fn retry_rejected(&mut self) {
        self.dirty.extend(std::mem::take(&mut self.rejected).into_keys());
    }

    /// Returns the name, version and rejection of each rejected, desired resource.
    pub(super) fn rejected(&self) -> impl Iterator<Item = (&Arc<str>, &str, &Rejection)> {
        self.rejected.iter().filter_map(|(name, versions)| {
            let (version, rejection) = versions.get_key_value(self.table.get(name)?.version())?;
            Some((name, &**version, rejection))
        })
    }
}
