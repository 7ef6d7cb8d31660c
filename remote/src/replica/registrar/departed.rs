//! Removes a silent proxy early if its credential is revoked, so that it is not kept as a last resort. Only the
//! replica that held its stream knows the credential. Pure.

use std::collections::BTreeMap;

use higuma_model::spec::Presence;
use higuma_model::{Check, Key, Operation, Snapshot};

use super::plan::{Plan, insight_key};
use super::presence::shown;
use crate::replica::live::{LiveProxies, LiveProxy};

/// The registered proxies whose last stream ended at this replica.
#[derive(Default)]
pub(super) struct Departed {
    live: LiveProxies,
    proxies: BTreeMap<Key, LiveProxy>,
}

impl Departed {
    /// Adds the deletions to a plan.
    pub(super) fn evict(
        &mut self,
        live: &LiveProxies,
        snapshot: &Snapshot,
        is_revoked: impl Fn(&LiveProxy) -> bool,
        plan: &mut Plan,
    ) {
        for key in live.changed_since(&self.live) {
            match (self.live.get(&key), live.get(&key)) {
                (Some(proxy), None) => self.proxies.insert(key, proxy.clone()),
                _ => self.proxies.remove(&key),
            };
        }
        self.live = live.clone();
        self.proxies.retain(|key, proxy| {
            let presence = snapshot.get(&Presence::key(key));
            let presence = presence.and_then(|presence| presence.decode::<Presence>().ok());
            let has_moved = presence.is_some_and(|presence| presence.stream != shown(proxy.stream));
            snapshot.get(key).is_some() && !has_moved
        });
        for (key, proxy) in &self.proxies {
            let Some(stored) = snapshot.get(key).filter(|stored| stored.is_silent()) else {
                continue;
            };
            if is_revoked(proxy) && !plan.operations.contains(&Operation::Delete(key.clone())) {
                plan.checks
                    .push(Check::Unchanged { key: key.clone(), modified_at: stored.modified_at });
                plan.operations.extend([key.clone(), insight_key(key)].map(Operation::Delete));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::resource::labels;
    use higuma_model::testing::{dataplane, snapshot};
    use higuma_model::{Owner, Timestamp};

    use super::*;

    #[test]
    fn a_revoked_proxy_is_removed_once_it_is_silent() {
        let web = || dataplane("web-1").tag("kuma.io/service", "web").inbound(80);
        let [usual, silent] = [web(), web().label(labels::SILENT, "true")]
            .map(|web| snapshot([web.resource(Owner::zone("east"), 1)]));
        let (mut connected, nobody) = (LiveProxies::default(), LiveProxies::default());
        let key = web().document().key();
        connected.insert(key.clone(), LiveProxy::new(1, "i", web().document(), Timestamp(0)));
        let mut departed = Departed::default();
        for (what, live, state, revoked, removed) in [
            ("connected", &connected, &usual, false, false),
            ("may return with a new token", &nobody, &usual, true, false),
            ("only silent", &nobody, &silent, false, false),
            ("silent and revoked", &nobody, &silent, true, true),
            ("reconnected", &connected, &silent, true, false),
        ] {
            let mut plan = Plan::default();
            departed.evict(live, state, |_| revoked, &mut plan);
            assert_eq!(
                plan.operations.contains(&Operation::Delete(key.clone())),
                removed,
                "{what}"
            );
        }
    }
}
