//! Selection of the policies for one inbound or outbound of a proxy.

use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use super::destinations::{DestinationIndex, ProducerIndex};
use super::{Report, Services, Severity};
use crate::destination::Destination;
use crate::kind::Phase;
use crate::policy::Policy;
use crate::role::PolicyRole;
use crate::selector::Rank;
use crate::services::ServiceId;
use crate::target::Proxy;

/// The policies that select one proxy.
#[derive(Debug)]
pub struct Selector<'a> {
    pub(super) proxy: &'a Proxy<'a>,
    pub(super) inbound: Vec<&'a Arc<Policy>>,
    pub(super) any_service: Vec<&'a Arc<Policy>>,
    pub(super) outbound: &'a DestinationIndex,
    pub(super) producers: &'a ProducerIndex,
}

/// The policies that may apply to one inbound or outbound. Plans depend on a proxy only through
/// this, so proxies with equal selections can share them. Policies are compared by identity.
#[derive(Debug, Clone, Default)]
pub struct Selection(pub(super) Vec<Arc<Policy>>);

impl Selection {
    pub fn policies(&self) -> impl Iterator<Item = &Policy> + Clone {
        self.0.iter().map(|policy| &**policy)
    }

    /// Returns the selection without the policies for which `is_removed` holds.
    #[must_use]
    pub fn without(&self, is_removed: impl Fn(&Policy) -> bool) -> Self {
        Self(self.0.iter().filter(|policy| !is_removed(policy)).cloned().collect())
    }

    /// Returns the policies that apply to `service`, and reports the producer policies that would
    /// also configure calls to the instances of another zone.
    pub(super) fn agreed(
        &self,
        service: &str,
        services: &dyn Services,
        report: &mut Report,
    ) -> Self {
        let mut agreed = Vec::new();
        let mut disputed = Vec::new();
        for policy in &self.0 {
            match dissenting_zone(policy, service, self.policies(), services) {
                Some(zone) => disputed.push((&policy.id, zone)),
                None => agreed.push(policy.clone()),
            }
        }

        // A selection is ordered by address, which differs between replicas.
        disputed.sort();
        for (policy, zone) in disputed {
            let message = format!(
                "not applied to traffic to {service:?}, which also runs in zone {zone}: create the \
                 same policy there, or apply it on the global control plane"
            );
            report.note(policy, Severity::Skipped, message);
        }
        Self(agreed)
    }
}

impl PartialEq for Selection {
    fn eq(&self, other: &Self) -> bool {
        self.0.iter().map(Arc::as_ptr).eq(other.0.iter().map(Arc::as_ptr))
    }
}

impl Eq for Selection {}

impl Hash for Selection {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.iter().for_each(|policy| Arc::as_ptr(policy).hash(state));
    }
}

impl Selector<'_> {
    /// Selects the policies for the proxy's inbound at `index`, and for all that share its listener.
    pub fn inbound(&self, index: usize) -> Selection {
        let Some(inbound) = self.proxy.inbounds.get(index) else { return Selection::default() };
        let mut selection = Builder::default();
        let others = self.proxy.inbounds.iter().filter(|other| {
            other.port != 0 && (other.address, other.port) == (inbound.address, inbound.port)
        });
        let inbounds = Vec::from_iter([inbound].into_iter().chain(others));
        for policy in &self.inbound {
            if policy.kind.is_legacy() {
                let ranks = inbounds.iter().filter_map(|inbound| policy.inbound_rank(inbound));
                match ranks.max() {
                    Some(_) if policy.kind.inbound_is_additive => selection.add(policy),
                    rank => selection.add_legacy(policy, rank),
                }
            } else if inbounds.iter().any(|inbound| policy.selects_inbound(self.proxy, inbound)) {
                selection.add(policy);
            }
        }
        selection.build()
    }

    /// Selects the policies for the proxy's traffic to `service`.
    pub fn outbound(&self, service: &str, services: &dyn Services) -> Selection {
        self.outbound_except(service, services, |_| false)
    }

    /// Like [`outbound`](Self::outbound), but without the producer policies of some owners. `is_skipped`
    /// receives one policy of each.
    pub fn outbound_except(
        &self,
        service: &str,
        services: &dyn Services,
        is_skipped: impl FnMut(&Policy) -> bool,
    ) -> Selection {
        let producers = self.producers.of_service(service, services, is_skipped);
        let indexes = producers.iter().copied().chain([self.outbound]);

        let mut candidates = self.any_service.clone();
        candidates.extend(producers.iter().flat_map(|index| &index.any_service));
        for name in Destination::names(service) {
            candidates
                .extend(indexes.clone().filter_map(|index| index.by_service.get(&*name)).flatten());
        }

        // As in Kuma, legacy policies apply only to services that are defined by their tag.
        let is_tag = ServiceId::parse(service).is_none();
        let mut selection = Builder::default();
        let mut routes = BTreeSet::new();
        for policy in candidates {
            if policy.kind.is_legacy() {
                selection.add_legacy(
                    policy,
                    policy.outbound_rank(self.proxy, service).filter(|_| is_tag),
                );
            } else if policy.selects(self.proxy) {
                selection.add(policy);
                if policy.kind.phase == Phase::Routes {
                    routes.extend([&*policy.id.name, policy.named().short_name()]);
                }
            }
        }

        for index in indexes {
            for policy in index.for_routes(&routes) {
                if policy.selects(self.proxy) {
                    selection.add(policy);
                }
            }
        }
        selection.build()
    }
}

/// Returns whether a producer policy comes from a namespace and zone that run the service.
pub(super) fn owns(policy: &Policy, service: &str, services: &dyn Services) -> bool {
    let Some(namespace) = policy.namespace() else { return false };
    let zone = policy.id.origin.zone().map(|zone| &**zone);
    // Another zone cannot take over a local service by declaring an instance with its name.
    if zone.is_some() && services.runs_locally_outside(service, namespace) {
        return false;
    }
    // Without instances, only the name says whose service it is.
    services.runs_in(service, namespace, zone)
        || Destination::namespace_of(service) == Some(namespace) && !services.exists(service)
}

/// For a producer policy of another zone, returns a zone that also runs the service and has no equal
/// policy among `others`. A zone must not decide what its clients send to the instances of another.
pub(super) fn dissenting_zone<'a>(
    policy: &Policy,
    service: &str,
    others: impl Iterator<Item = &'a Policy> + Clone,
    services: &dyn Services,
) -> Option<Arc<str>> {
    higuma_meter::charge(1);
    let origin = policy.id.origin.zone().filter(|_| policy.role == PolicyRole::Producer)?;
    let agrees = |zone: &Arc<str>| {
        let mut own = others.clone().filter(|other| {
            higuma_meter::charge(1);
            other.id.origin.zone() == Some(zone)
        });
        own.any(|other| other.has_same_effect(policy))
    };
    services.other_zones(service, origin).into_iter().find(|zone| !agrees(zone))
}

#[derive(Default)]
pub(super) struct Builder<'a> {
    policies: Vec<Arc<Policy>>,
    /// The best match of each legacy kind.
    legacy: Vec<(Rank, &'a Arc<Policy>)>,
}

impl<'a> Builder<'a> {
    pub(super) fn add(&mut self, policy: &Arc<Policy>) {
        self.policies.push(policy.clone());
    }

    pub(super) fn add_legacy(&mut self, policy: &'a Arc<Policy>, rank: Option<Rank>) {
        let Some(rank) = rank else { return };
        match self.legacy.iter_mut().find(|(_, best)| best.kind == policy.kind) {
            Some(best) if (rank, policy.tie_breaker()) > (best.0, best.1.tie_breaker()) => {
                *best = (rank, policy);
            }
            Some(_) => {}
            None => self.legacy.push((rank, policy)),
        }
    }

    pub(super) fn build(mut self) -> Selection {
        higuma_meter::charge(self.policies.len() * higuma_meter::STEPS_PER_VALUE);
        self.policies.extend(self.legacy.into_iter().map(|(_, policy)| policy.clone()));
        // Any fixed order makes selections comparable. Evaluation sorts by precedence.
        self.policies.sort_unstable_by_key(Arc::as_ptr);
        self.policies.dedup_by_key(|policy| Arc::as_ptr(policy));
        Selection(self.policies)
    }
}
