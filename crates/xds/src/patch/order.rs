//! The order in which resources are patched, which decides whose are skipped when the quota is used up.
//!
//! The proxy's own come first. Then the owners of its destinations take turns, so that one with many or large resources
//! loses patches only for those.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::ResourceKey;
use crate::config::{Config, ResourceType};
use crate::plan::{Direction, ProxyPlan};
use crate::proxy::Proxy;
use crate::world::{ServiceOwner, World};

/// An owner's position in the queue.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Turn<'a> {
    spent_bytes: usize,
    owner: ServiceOwner<'a>,
}

/// The clusters, listeners and routes of one proxy.
pub(super) struct PatchOrder<'a> {
    own: BTreeSet<ResourceKey>,
    others: BTreeMap<Turn<'a>, VecDeque<ResourceKey>>,
}

impl<'a> PatchOrder<'a> {
    pub(super) fn new(
        world: &'a World,
        proxy: &Proxy,
        plan: &'a ProxyPlan,
        config: &Config,
    ) -> Self {
        let mut own = BTreeSet::new();
        for kind in [ResourceType::Cluster, ResourceType::Listener, ResourceType::Route] {
            own.extend(config.resources(kind).keys().map(|name| (kind, name.clone())));
        }

        let mut others = BTreeMap::<_, VecDeque<_>>::new();
        for listener in
            plan.listeners.iter().filter(|listener| listener.direction == Direction::Outbound)
        {
            let Some(service) = &listener.service else { continue };
            let turn = Turn { spent_bytes: 0, owner: world.owner_of(proxy.key.mesh(), service) };
            let queue = others.entry(turn).or_default();
            for key in with_dependencies(config, listener.name().into()) {
                own.remove(&key);
                queue.push_back(key);
            }
        }
        Self { own, others }
    }

    /// Calls `patch` once for each resource. It returns the bytes that it has spent.
    pub(super) fn run(mut self, mut patch: impl FnMut(ResourceKey) -> usize) {
        for key in self.own {
            patch(key);
        }

        let mut done = BTreeSet::new();
        while let Some((mut turn, mut queue)) = self.others.pop_first() {
            let Some(key) = queue.pop_front() else { continue };
            if done.insert(key.clone()) {
                turn.spent_bytes += patch(key);
            }
            self.others.insert(turn, queue);
        }
    }
}

/// Returns a listener and the resources that it refers to, directly or not.
fn with_dependencies(config: &Config, listener: Arc<str>) -> Vec<ResourceKey> {
    let mut found = Vec::new();
    let mut remaining = vec![(ResourceType::Listener, listener)];
    while let Some((kind, name)) = remaining.pop() {
        let Some(resource) = config.resources(kind).get(&name) else { continue };
        let refs = resource.refs();
        remaining.extend(refs.clusters.iter().map(|name| (ResourceType::Cluster, name.clone())));
        remaining.extend(refs.filters.iter().map(|name| (ResourceType::Filter, name.clone())));
        remaining.extend(refs.routes.iter().map(|name| (ResourceType::Route, name.clone())));
        found.push((kind, name));
    }
    found
}
