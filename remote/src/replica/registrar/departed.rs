//! Keeps silent proxies whose token is revoked, or whose signing key is deleted, from being used as a last
//! resort. Also removes those whose mesh is gone, and those that left and disconnected between two plans. Only the replica
//! that held the stream knows these.
//! Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use higuma_model::spec::Presence;
use higuma_model::{Check, Key, Kind, Operation, Resource, Snapshot};
use higuma_tokens::TokenError;

use super::plan::{Plan, insight_key};
use super::presence::format_stream_id;
use crate::replica::connected::{ConnectedProxy, ProxyTable};
use crate::replica::removed_meshes::is_removal_recorded;

/// The registered proxies whose last stream ended at this replica.
#[derive(Default)]
pub(super) struct DepartedProxies {
    connected: ProxyTable,
    proxies: BTreeMap<Key, ConnectedProxy>,
}

impl DepartedProxies {
    /// Adds the operations to a plan.
    pub(super) fn evict(
        &mut self,
        connected: &ProxyTable,
        snapshot: &Snapshot,
        token_error: impl Fn(&ConnectedProxy) -> Option<TokenError>,
        has_left: impl Fn(&ConnectedProxy) -> bool,
        plan: &mut Plan,
    ) {
        for key in connected.changed_since(&self.connected) {
            match (self.connected.get(&key), connected.get(&key)) {
                (Some(proxy), None) => self.proxies.insert(key, proxy.clone()),
                _ => self.proxies.remove(&key),
            };
        }
        self.connected = connected.clone();
        self.proxies.retain(|key, proxy| {
            let presence = snapshot.get(&Presence::key(key));
            let presence = presence.and_then(|presence| presence.decode::<Presence>().ok());
            let has_moved =
                presence.is_some_and(|presence| presence.stream != format_stream_id(proxy.stream));
            snapshot.get(key).is_some() && !has_moved
        });

        let written = BTreeSet::from_iter(plan.operations.iter().filter_map(super::key).cloned());
        for (key, proxy) in &self.proxies {
            let stored =
                snapshot.get(key).filter(|stored| stored.is_silent() && !written.contains(key));
            let Some(stored) = stored else { continue };

            if has_left(proxy) || is_removal_recorded(snapshot, key) {
                delete(stored, plan);
                continue;
            }

            match token_error(proxy) {
                // Only a revocation makes the agent close its listeners.
                Some(TokenError::UnknownKey(_)) if key.kind() == Kind::Dataplane => {
                    plan.mark_not_ready(stored)
                }
                Some(TokenError::UnknownKey(_) | TokenError::Revoked) => delete(stored, plan),
                _ => {}
            }
        }
    }
}

fn delete(stored: &Resource, plan: &mut Plan) {
    let key = &stored.key;
    plan.checks.push(Check::Unchanged { key: key.clone(), modified_at: stored.modified_at });
    plan.operations.extend([key.clone(), insight_key(key)].map(Operation::Delete));
}

#[cfg(test)]
mod tests {
    use higuma_model::resource::labels;
    use higuma_model::testing::{dataplane, mesh, snapshot};
    use higuma_model::{Owner, Timestamp};

    use super::*;
    use crate::replica::removed_meshes;

    fn with_mesh(proxy: Resource) -> Snapshot {
        snapshot([mesh("default").resource(Owner::Global, 1), proxy])
    }

    #[test]
    fn removes_silent_proxy_whose_leave_no_plan_has_seen() {
        let web = dataplane("web-1").tag("kuma.io/service", "web").inbound(80);
        let document = web.clone().document();
        let key = document.key();
        let mut connected = ProxyTable::default();
        connected.insert(key.clone(), ConnectedProxy::new(1, "i", document, Timestamp(0)));
        let state = with_mesh(web.label(labels::SILENT, "true").resource(Owner::zone("east"), 1));

        let mut departed = DepartedProxies::default();
        let mut plan = Plan::default();
        departed.evict(&connected, &state, |_| None, |_| false, &mut plan);
        departed.evict(&ProxyTable::default(), &state, |_| None, |_| true, &mut plan);
        assert!(plan.operations.contains(&Operation::Delete(key)));
    }

    #[test]
    fn removes_revoked_proxy_once_silent() {
        let web = || dataplane("web-1").tag("kuma.io/service", "web").inbound(80);
        let [normal, silent] = [web(), web().label(labels::SILENT, "true")]
            .map(|web| with_mesh(web.resource(Owner::zone("east"), 1)));
        let record = removed_meshes::record("default").to_resource(Owner::zone("east"));
        let orphan = web().label(labels::SILENT, "true").resource(Owner::zone("east"), 1);
        let without_mesh = snapshot([orphan, record]);
        let (mut connected, empty) = (ProxyTable::default(), ProxyTable::default());
        let key = web().document().key();
        connected.insert(key.clone(), ConnectedProxy::new(1, "i", web().document(), Timestamp(0)));
        let mut departed = DepartedProxies::default();
        for (case, proxies, state, revoked, removed) in [
            ("connected", &connected, &normal, false, false),
            ("may return with a new token", &empty, &normal, true, false),
            ("only silent", &empty, &silent, false, false),
            ("silent and revoked", &empty, &silent, true, true),
            ("silent and without a mesh", &empty, &without_mesh, false, true),
            ("reconnected", &connected, &silent, true, false),
        ] {
            let mut plan = Plan::default();
            departed.evict(
                proxies,
                state,
                |_| revoked.then_some(TokenError::Revoked),
                |_| false,
                &mut plan,
            );
            assert_eq!(
                plan.operations.contains(&Operation::Delete(key.clone())),
                removed,
                "{case}"
            );
        }
    }
}
