//! An index of policies by the proxies that they may select.
//!
//! A mesh can have a permission for each of thousands of services, and a namespace's policies must cost the
//! proxies of other namespaces nothing.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::policies::ByName;
use crate::SERVICE_TAG;
use crate::policy::Policy;
use crate::role::{PolicyRole, split_service_tag};
use crate::tags::Tags;
use crate::target::{Proxy, TargetKind};

/// The term that every proxy has.
const ANY_PROXY: &str = "";

/// Policies by term: a name, or the value of a tag or label, that a selected proxy must have.
#[derive(Debug, Clone, Default)]
pub(super) struct TargetIndex(ByName);

impl TargetIndex {
    pub(super) fn insert(&mut self, policy: &Arc<Policy>) {
        for term in policy_terms(policy) {
            self.0.entry(term.into()).or_default().push(policy.clone());
        }
    }

    pub(super) fn remove(&mut self, policy: &Arc<Policy>) {
        for term in policy_terms(policy) {
            let Some(policies) = self.0.get_mut(&*term) else { continue };
            policies.retain(|other| !Arc::ptr_eq(other, policy));
            if policies.is_empty() {
                self.0.remove(&*term);
            }
        }
    }

    /// Returns the policies that select a proxy, in no particular order.
    pub(super) fn selecting(&self, proxy: &Proxy<'_>) -> Vec<&Arc<Policy>> {
        let mut policies = Vec::new();
        for term in proxy_terms(proxy) {
            let found = self.0.get(&*term).map_or(&[][..], Vec::as_slice);
            higuma_meter::charge(higuma_meter::STEPS_PER_VALUE + found.len());
            policies.extend(found);
        }

        policies.sort_unstable_by_key(|policy| Arc::as_ptr(policy));
        policies.dedup_by_key(|policy| Arc::as_ptr(policy));
        policies.retain(|policy| policy.selects(proxy));
        policies
    }
}

/// No tag or label has a value of this form.
fn namespace_term(namespace: &str) -> Cow<'static, str> {
    format!("namespace {namespace}").into()
}

/// Returns terms of which each selected proxy has at least one.
fn policy_terms(policy: &Policy) -> BTreeSet<Cow<'_, str>> {
    if policy.is_legacy() {
        let services = policy.selected_services().unwrap_or_else(|| vec![ANY_PROXY]);
        return services.into_iter().map(Cow::from).collect();
    }
    if matches!(policy.role, PolicyRole::Consumer | PolicyRole::WorkloadOwner) {
        return [policy.namespace().map_or(Cow::Borrowed(ANY_PROXY), namespace_term)].into();
    }

    let top = &policy.top;
    let term = match top.kind {
        TargetKind::MeshService | TargetKind::MeshServiceSubset => top.display_name(),
        TargetKind::Dataplane => top.display_name().or_else(|| rarest_value(top.labels.as_ref()?)),
        TargetKind::MeshSubset => top.tags.as_ref().and_then(rarest_value),
        _ => None,
    };
    [term.unwrap_or(ANY_PROXY).into()].into()
}

/// Guesses which value the fewest proxies have. Most of Kuma's own keys, such as the zone, have few values.
fn rarest_value(required: &Tags) -> Option<&str> {
    let rarest =
        required.iter().min_by_key(|(key, _)| (*key != SERVICE_TAG, key.contains("kuma.io/")));
    rarest.map(|(_, value)| value.as_str())
}

fn proxy_terms<'a>(proxy: &'a Proxy<'_>) -> BTreeSet<Cow<'a, str>> {
    let named = proxy.named();
    let mut terms = BTreeSet::from([ANY_PROXY, proxy.name, named.short_name()].map(Cow::from));
    terms.extend(named.namespace().map(namespace_term));
    terms.extend(proxy.labels.values().map(Cow::from));

    for inbound in &proxy.inbounds {
        higuma_meter::charge(inbound.tags.len());
        terms.extend(inbound.tags.values().map(Cow::from));
        if let Some(service) = inbound.tags.get(SERVICE_TAG) {
            terms.extend(split_service_tag(service).map(|(name, _)| Cow::from(name)));
        }
    }
    terms
}
