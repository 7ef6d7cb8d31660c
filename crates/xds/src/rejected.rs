//! The external services that an egress rejects.
//!
//! All meshes share the egress. Its configuration leaves out what it has rejected, so that it can go on
//! confirming the changes of the others. A mesh could bring further invalid services with each configuration, so
//! after repeated rejections its untried services have to wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::config::Encoded;
use crate::{Certainty, Nack, PlanState, Session, names};

const MAX_ERROR_CHARS: usize = 500;

/// After this many rejected configurations, a mesh's new and previously rejected services wait.
const STRIKES_TO_HOLD_NEW: u32 = 2;
/// After this many, so do its changed ones. Only a mesh that keeps breaking services that worked gets here.
const STRIKES_TO_HOLD_CHANGED: u32 = 4;

const HELD: &str = "it is not tried until the next retry, in about 30 seconds, because the egress keeps rejecting \
    services of its mesh";

/// What an egress has rejected.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RejectedServices {
    /// The last rejection of the cluster or route table of each external service, by their common name.
    nacks: BTreeMap<Arc<str>, Nack>,
    /// By mesh.
    backoffs: BTreeMap<Arc<str>, Backoff>,
}

/// The recent rejections of one mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Backoff {
    /// The number of configurations in which the egress rejected something.
    strikes: u32,
    /// The calls of [`RejectedServices::retry`] since the last of them.
    retries: u32,
    /// The version of each cluster that it did not reject then.
    usable: BTreeMap<Arc<str>, String>,
}

impl Backoff {
    fn holds(&self, name: &str, cluster: &Encoded) -> bool {
        match self.usable.get(name) {
            None => self.strikes >= STRIKES_TO_HOLD_NEW,
            Some(version) => {
                self.strikes >= STRIKES_TO_HOLD_CHANGED && version != cluster.version()
            }
        }
    }
}

impl RejectedServices {
    /// Takes in Envoy's responses to the configuration with this `state`. Returns whether the proxy must
    /// be configured again.
    pub(crate) fn update(&mut self, state: &PlanState, session: &Session) -> bool {
        let retries_suspects = self.forget_outdated(state);

        let mut has_grown = false;
        let mut min_strikes = BTreeMap::new();
        for mut nack in session.nacks() {
            if !names::is_at_egress(&nack.name) || self.nacks.contains_key(&nack.name) {
                continue;
            }

            let cluster = session.desired_cluster(&nack.name);
            if let Some(mesh) = cluster.and_then(|cluster| cluster.refs().mesh.clone()) {
                let strikes = min_strikes.entry(mesh).or_default();
                if nack.certainty == Certainty::Suspected {
                    *strikes = STRIKES_TO_HOLD_NEW;
                }
            }
            nack.error = nack.error.chars().take(MAX_ERROR_CHARS).collect();
            self.nacks.insert(nack.name.clone(), nack);
            has_grown = true;
        }

        for (mesh, strikes) in min_strikes {
            self.strike(mesh, strikes, session);
        }
        has_grown || retries_suspects
    }

    /// Forgets the rejections of services that have changed or are gone. Returns whether that clears others of suspicion.
    fn forget_outdated(&mut self, state: &PlanState) -> bool {
        let outdated = self.nacks.extract_if(.., |name, _| !state.rejected.contains(name));
        let certainties = BTreeSet::from_iter(outdated.map(|(_, nack)| nack.certainty));
        if !certainties.contains(&Certainty::Confirmed) {
            return false;
        }

        let count = self.nacks.len();
        self.nacks.retain(|_, nack| nack.certainty == Certainty::Confirmed);
        self.nacks.len() < count
    }

    fn strike(&mut self, mesh: Arc<str>, min_strikes: u32, session: &Session) {
        let mut usable = BTreeMap::new();
        for (name, cluster) in session.desired_clusters() {
            if cluster.refs().mesh.as_ref() == Some(&mesh) && !self.nacks.contains_key(name) {
                usable.insert(name.clone(), cluster.version().to_owned());
            }
        }

        let backoff = self.backoffs.entry(mesh).or_default();
        let strikes = min_strikes.max(backoff.strikes + 1);
        *backoff = Backoff { strikes, retries: 0, usable };
    }

    /// Lets each mesh try one further configuration. To be called every 30 seconds. Returns whether the proxy must be
    /// configured again.
    pub fn retry(&mut self, session: &Session) -> bool {
        let mut has_released = false;
        for backoff in self.backoffs.values_mut() {
            backoff.retries += 1;
            // The other meshes first get some time to have their changes confirmed.
            if backoff.strikes >= STRIKES_TO_HOLD_NEW
                && (session.is_synced() || backoff.retries > 1)
            {
                backoff.strikes = STRIKES_TO_HOLD_NEW - 1;
                has_released = true;
            }
        }

        self.backoffs.retain(|_, backoff| backoff.retries <= 2);
        has_released
    }

    /// Returns why the service `name` of `mesh` is skipped, if it is. `encode` returns its cluster and its route table.
    pub(crate) fn error(
        &self,
        mesh: &str,
        name: &str,
        encode: impl FnOnce() -> [Arc<Encoded>; 2],
    ) -> Option<&str> {
        let nack = self.nacks.get(name);
        let backoff = self.backoffs.get(mesh);
        if nack.is_none() && backoff.is_none() {
            return None;
        }

        let [cluster, routes] = encode();
        if let Some(nack) = nack
            && [cluster.version(), routes.version()].contains(&nack.version.as_str())
        {
            return Some(&nack.error);
        }
        backoff.is_some_and(|backoff| backoff.holds(name, &cluster)).then_some(HELD)
    }
}

#[cfg(test)]
mod tests {
    use envoy_types::pb::envoy::config::cluster::v3::Cluster;

    use super::*;
    use crate::Versions;
    use crate::config::{Config, References};

    fn cluster(content: &str) -> Arc<Encoded> {
        let refs = References { mesh: Some("a".into()), ..References::default() };
        Encoded::new(Cluster { name: content.to_owned(), ..Cluster::default() }, refs)
    }

    #[test]
    fn repeated_rejections_hold_new_and_then_changed_services_until_a_retry() {
        let mut config = Config::default();
        config.clusters.insert("known".into(), cluster("1"));
        let mut session = Session::new();
        session.on_config(config, Versions::default());

        let held = |rejected: &RejectedServices, mesh: &str| {
            [("known", "1"), ("known", "2"), ("new", "1")].map(|(name, content)| {
                rejected.error(mesh, name, || [cluster(content), cluster("routes")]).is_some()
            })
        };
        let mut rejected = RejectedServices::default();
        for expected in
            [[false; 3], [false, false, true], [false, false, true], [false, true, true]]
        {
            rejected.strike("a".into(), 0, &session);
            assert_eq!(held(&rejected, "a"), expected);
            assert_eq!(held(&rejected, "b"), [false; 3]);
        }

        assert!(!rejected.retry(&session), "the egress has not confirmed a configuration yet");
        assert!(rejected.retry(&session));
        assert_eq!(held(&rejected, "a"), [false; 3]);

        rejected.strike("a".into(), 0, &session);
        assert_eq!(held(&rejected, "a"), [false, false, true]);
    }
}
