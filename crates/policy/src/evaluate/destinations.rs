//! Indexes of outbound policies by the services and routes that they name.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;

use super::Services;
use super::policies::ByName;
use super::select::owns;
use crate::destination::Destination;
use crate::policy::Policy;

/// Policies with `to` items.
#[derive(Debug, Clone, Default)]
pub(super) struct DestinationIndex {
    /// Those that may apply to any service.
    pub(super) any_service: Vec<Arc<Policy>>,
    pub(super) by_service: ByName,
    by_route: ByName,
}

impl DestinationIndex {
    pub(super) fn insert(&mut self, policy: &Arc<Policy>) {
        self.update(policy, |policies| {
            if policies.last().is_none_or(|last| !Arc::ptr_eq(last, policy)) {
                policies.push(policy.clone());
            }
        });
    }

    pub(super) fn remove(&mut self, policy: &Arc<Policy>) {
        self.update(policy, |policies| policies.retain(|other| !Arc::ptr_eq(other, policy)));
    }

    /// Changes each list that `policy` belongs in.
    fn update(&mut self, policy: &Policy, change: impl Fn(&mut Vec<Arc<Policy>>)) {
        let (index, names) = match (policy.route_names(), policy.destination_names()) {
            (Some(names), _) => (&mut self.by_route, names),
            (None, Some(names)) => (&mut self.by_service, names),
            (None, None) => return change(&mut self.any_service),
        };

        for name in names {
            let policies = index.entry(name.into()).or_default();
            change(policies);
            if policies.is_empty() {
                index.remove(name);
            }
        }
    }

    /// Returns the policies for any of these routes. Either side can have thousands, so it walks the smaller.
    pub(super) fn for_routes(&self, routes: &BTreeSet<&str>) -> Vec<&Arc<Policy>> {
        if routes.len() <= self.by_route.len() {
            return routes.iter().filter_map(|name| self.by_route.get(*name)).flatten().collect();
        }

        let named = self.by_route.iter().filter(|(name, _)| routes.contains(&***name));
        named.flat_map(|(_, policies)| policies).collect()
    }

    /// Returns any of the policies.
    fn first(&self) -> Option<&Arc<Policy>> {
        let named = self.by_service.get_min().or_else(|| self.by_route.get_min());
        named.map_or(&self.any_service, |(_, policies)| policies).first()
    }
}

/// The owner of producer policies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Producer {
    namespace: String,
    zone: Option<Arc<str>>,
}

impl Producer {
    fn of(policy: &Policy) -> Self {
        Self {
            namespace: policy.namespace().unwrap_or_default().to_owned(),
            zone: policy.id.origin.zone().cloned(),
        }
    }
}

/// Producer policies by their owners, so that a client reads only those of a destination's owners, and can
/// skip an owner at no cost.
#[derive(Debug, Clone, Default)]
pub(super) struct ProducerIndex(OrdMap<Producer, Arc<DestinationIndex>>);

impl ProducerIndex {
    pub(super) fn insert(&mut self, policy: &Arc<Policy>) {
        Arc::make_mut(self.0.entry(Producer::of(policy)).or_default()).insert(policy);
    }

    pub(super) fn remove(&mut self, policy: &Arc<Policy>) {
        let producer = Producer::of(policy);
        let Some(index) = self.0.get_mut(&producer) else { return };

        Arc::make_mut(index).remove(policy);
        if index.first().is_none() {
            self.0.remove(&producer);
        }
    }

    /// Returns the policies of those who own `service`. `is_skipped` receives one policy of each.
    pub(super) fn of_service(
        &self,
        service: &str,
        services: &dyn Services,
        mut is_skipped: impl FnMut(&Policy) -> bool,
    ) -> Vec<&DestinationIndex> {
        let mut indexes = Vec::new();
        if self.0.is_empty() {
            return indexes;
        }

        let mut namespaces = services.namespaces(service);
        namespaces.extend(Destination::namespace_of(service).map(str::to_owned));
        for namespace in namespaces {
            higuma_meter::checkpoint();
            let first = Producer { namespace, zone: None };
            let owners = self.0.range::<_, Producer>(&first..);
            for (_, index) in owners.take_while(|(owner, _)| owner.namespace == first.namespace) {
                if index
                    .first()
                    .is_some_and(|policy| !is_skipped(policy) && owns(policy, service, services))
                {
                    indexes.push(&**index);
                }
            }
        }
        indexes
    }
}
