//! Service membership within a mesh, and the subsets that routes select.

use std::collections::BTreeSet;
use std::sync::Arc;

use higuma_model::spec::Tags;
use higuma_policy::{ANY_SERVICE, Destination, Policy, PolicyRole};
use imbl::OrdMap;

use super::MeshWorld;
use super::scope::RouteReach;
use super::service::{Members, includes};

/// Every service has a copy of the first subsets of `*`, up to this many tags. It gets further ones only if it
/// has such instances.
const MAX_UNMATCHED_TAGS: usize = 16;
/// The limit for both. Clients build the remaining subsets themselves.
const MAX_COPIED_TAGS: usize = 64;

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
        let members = self.members.entry(service.clone()).or_default();
        update(members);
        if members.is_empty() || service.is_empty() {
            self.members.remove(service);
        }
    }

    /// Counts the instance tags that a policy refers to, when it is added or removed.
    pub(super) fn count_references(&mut self, policy: &Policy, is_added: bool) {
        for Destination { service, tags } in policy.subsets().iter().cloned() {
            // Only a TrafficRoute adds a subset to every service. A zone or a namespace must not.
            if *service != *ANY_SERVICE || policy.is_legacy() {
                count(&mut self.route_subsets, (service, tags), is_added);
            }
        }
        for (service, backend) in policy.redirections() {
            let key = (Arc::from(service), RouteReach::of(policy));
            let backends = self.route_backends.entry(key.clone()).or_default();
            count(backends, backend, is_added);
            if backends.is_empty() {
                self.route_backends.remove(&key);
            }
        }
        for tags in policy.omitted_hosts() {
            count(&mut self.omitted_hosts, tags.clone(), is_added);
        }
        if policy.needs_tags_header() {
            let namespace = policy.namespace().filter(|_| policy.role() != PolicyRole::System);
            count(&mut self.tag_readers, namespace.map(str::to_owned), is_added);
        }
    }

    /// Returns whether an instance of `service` may have a policy that reads its callers' tags.
    pub(crate) fn may_read_tags(&self, service: &str) -> bool {
        if self.tag_readers.contains_key(&None) {
            return true;
        }

        let Some(facts) = self.facts(service) else { return false };
        // A resource without a namespace can select the instances of any.
        facts.port.is_some() && facts.namespaces.is_empty()
            || facts
                .namespaces
                .iter()
                .any(|(namespace, _)| self.tag_readers.contains_key(&Some(namespace.clone())))
    }

    /// Returns the tag sets that routes select for a service, by name or through `*`.
    pub(super) fn route_subsets_for(&self, service: &str, members: &Members) -> BTreeSet<Tags> {
        let by_name = |name: Arc<str>| {
            let range = self.route_subsets.range((name.clone(), Tags::new())..);
            range.take_while(move |((found, _), _)| *found == name).map(|((_, tags), _)| tags)
        };

        let has_instances = |tags: &Tags| {
            let remote = members.remotes.values().flat_map(|remote| &remote.sets);
            let mut sets = members.sets.keys().chain(remote.map(|(set, _)| set));
            sets.any(|set| includes(set, tags))
        };

        let mut subsets = BTreeSet::from_iter(by_name(service.into()).cloned());
        let mut copied_tags = 0;
        for tags in by_name(ANY_SERVICE.into()) {
            let total = copied_tags + tags.len();
            if total <= MAX_UNMATCHED_TAGS || total <= MAX_COPIED_TAGS && has_instances(tags) {
                copied_tags = total;
                subsets.insert(tags.clone());
            }
        }
        subsets
    }
}

pub(super) fn count<K: Ord + Clone>(counts: &mut OrdMap<K, usize>, key: K, is_added: bool) {
    match (counts.get(&key).copied().unwrap_or(0), is_added) {
        (count, true) => counts.insert(key, count + 1),
        (0 | 1, false) => counts.remove(&key),
        (count, false) => counts.insert(key, count - 1),
    };
}
