//! Service membership within a mesh, and the subsets that routes select.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use higuma_model::spec::Tags;
use higuma_policy::{ANY_SERVICE, Destination, Policy};
use imbl::OrdMap;

use super::MeshWorld;
use super::service::Members;

impl MeshWorld {
    pub(super) fn is_empty(&self) -> bool {
        self.spec.is_none()
            && self.progress.is_none()
            && self.dataplanes.is_empty()
            && self.policies.is_empty()
            && self.members.is_empty()
            && self.services.is_empty()
            && self.catalog.is_empty()
            && self.virtual_outbounds.is_empty()
            && self.collectors.is_empty()
            && self.externals.is_empty()
            && self.secrets.is_empty()
            && self.stored_identities.is_empty()
            && self.trusts.is_empty()
    }

    pub(super) fn update_members(&mut self, service: &Arc<str>, update: impl FnOnce(&mut Members)) {
        let mut members = self.members.get(service).cloned().unwrap_or_default();
        update(&mut members);
        if members.is_empty() || service.is_empty() {
            self.members.remove(service);
        } else {
            self.members.insert(service.clone(), members);
        }
    }

    /// Counts the instance tags that a policy refers to, when it is added or removed.
    pub(super) fn count_references(&mut self, policy: &Policy, is_added: bool) {
        for Destination { service, tags } in policy.subsets().iter().cloned() {
            count(&mut self.route_subsets, (service, tags), is_added);
        }
        for (service, backend) in policy.redirections() {
            let backends = self.route_backends.entry(service.into()).or_default();
            count(backends, backend, is_added);
            if backends.is_empty() {
                self.route_backends.remove(service);
            }
        }
        for tags in policy.omitted_hosts() {
            count(&mut self.omitted_hosts, tags.clone(), is_added);
        }
    }

    /// Returns the tag sets that routes select for a service, by name or through `*`.
    pub(super) fn route_subsets_for(&self, service: &str) -> BTreeSet<Tags> {
        let by_name = |name: &str| {
            let from = (Arc::<str>::from(name), Tags::new());
            let name = from.0.clone();
            let range = self.route_subsets.range((Bound::Included(from), Bound::Unbounded));
            let entries = range.take_while(move |((by_name, _), _)| *by_name == name);
            entries.map(|((_, tags), _)| tags.clone()).collect::<Vec<_>>()
        };
        by_name(service).into_iter().chain(by_name(ANY_SERVICE)).collect()
    }
}

pub(super) fn count<K: Ord + Clone>(counts: &mut OrdMap<K, usize>, key: K, is_added: bool) {
    match (counts.get(&key).copied().unwrap_or(0), is_added) {
        (count, true) => counts.insert(key, count + 1),
        (0 | 1, false) => counts.remove(&key),
        (count, false) => counts.insert(key, count - 1),
    };
}
