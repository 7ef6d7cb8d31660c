//! The MeshPassthrough matches that depend on the first bytes of a connection.
//!
//! Envoy runs a listener's inspectors before it hands a connection to the listener of a service, which would delay
//! every protocol whose server speaks first. So only the connections that nothing else takes are inspected, by an
//! internal listener.

use std::sync::Arc;

use super::{
    Address, ClusterPlan, Direction, Discovery, Handler, ListenerPlan, Sidecar, Unmatched,
};
use crate::names;
use crate::proxy::ListenerRevision;

impl Sidecar<'_> {
    /// Moves the matches that need inspection to an internal listener. Returns what remains for the one at `address`.
    pub(super) fn defer_inspection(&mut self, address: Address, mut all: Unmatched) -> Unmatched {
        if self.proxy.revision < ListenerRevision::V2 {
            return all;
        }
        let inspected = all.allowed.extract_if(.., |(entry, _)| Unmatched::needs_inspection(entry));
        let allowed = Vec::from_iter(inspected);
        if allowed.is_empty() {
            return all;
        }

        let name = Arc::<str>::from(names::inspection(address.0));
        let cluster = ClusterPlan {
            discovery: Discovery::InternalListener,
            ..ClusterPlan::original_destination(&name)
        };
        self.plan.clusters.push(self.world.cache().clusters.intern(&cluster));

        let others = std::mem::replace(&mut all.others, Ok(name));
        let handler = Handler::Redirected(Unmatched { closed: Arc::default(), allowed, others });
        let listener = ListenerPlan {
            is_internal: true,
            ..ListenerPlan::new(self.proxy, Direction::Outbound, address, handler)
        };
        self.plan.listeners.push(self.world.cache().listeners.intern(&listener));
        all
    }
}
