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
const FAILURES_TO_HOLD_NEW: u32 = 2;
/// After this many, so do its changed ones. Only a mesh that keeps breaking services that worked gets here.
const FAILURES_TO_HOLD_CHANGED: u32 = 4;

const HELD: &str = "it is not tried until the next retry, in about 30 seconds, because the egress keeps rejecting \
    services of its mesh";

/// What an egress has rejected.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RejectedServices {
    /// The last rejection of the cluster or route table of each external service, by their common name.
    services: BTreeMap<Arc<str>, RejectedService>,
    /// By mesh.
    backoffs: BTreeMap<Arc<str>, Backoff>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct RejectedService {
    /// `None` if the service was no longer in the configuration.
    mesh: Option<Arc<str>>,
    nack: Nack,
}

/// The recent rejections of one mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Backoff {
    /// The number of configurations in which the egress rejected something.
    failures: u32,
    /// The calls of [`RejectedServices::retry`] since the last of them.
    retries: u32,
    /// The version of each cluster that it did not reject then.
    usable: BTreeMap<Arc<str>, String>,
}

impl Backoff {
    fn holds(&self, name: &str, cluster: &Encoded) -> bool {
        match self.usable.get(name) {
            None => self.failures >= FAILURES_TO_HOLD_NEW,
            Some(version) => {
                self.failures >= FAILURES_TO_HOLD_CHANGED && version != cluster.version()
            }
        }
    }
}

impl RejectedServices {
    /// Takes in Envoy's responses to the configuration with this `state`. Returns whether the proxy must
    /// be configured again.
    pub(crate) fn update(&mut self, state: &PlanState, session: &Session) -> bool {
        let retries_untried = self.forget_outdated(&state.rejected);

        let mut has_grown = false;
        let mut min_failures = BTreeMap::new();
        for mut nack in session.nacks() {
            if !names::is_at_egress(&nack.name) || self.services.contains_key(&nack.name) {
                continue;
            }

            let cluster = session.desired_cluster(&nack.name);
            let mesh = cluster.and_then(|cluster| cluster.refs().mesh.clone());
            if let Some(mesh) = &mesh {
                let failures = min_failures.entry(mesh.clone()).or_default();
                if nack.certainty == Certainty::Suspected {
                    *failures = FAILURES_TO_HOLD_NEW;
                }
            }
            nack.error = nack.error.chars().take(MAX_ERROR_CHARS).collect();
            self.services.insert(nack.name.clone(), RejectedService { mesh, nack });
            has_grown = true;
        }

        for (mesh, failures) in min_failures {
            self.record_failure(mesh, failures, session);
        }
        has_grown || retries_untried
    }

    /// Forgets the rejections of services that have changed or are gone, and so are no longer `skipped`. Returns
    /// whether that lets the egress try the untried services of their meshes.
    fn forget_outdated(&mut self, skipped: &BTreeSet<Arc<str>>) -> bool {
        let mut corrected_meshes = BTreeSet::new();
        for (_, service) in self.services.extract_if(.., |name, _| !skipped.contains(name)) {
            if service.nack.certainty == Certainty::Confirmed {
                corrected_meshes.insert(service.mesh);
            }
        }

        let count = self.services.len();
        self.services.retain(|_, service| {
            service.nack.certainty == Certainty::Confirmed
                || !corrected_meshes.contains(&service.mesh)
        });
        self.services.len() < count
    }

    fn record_failure(&mut self, mesh: Arc<str>, min_failures: u32, session: &Session) {
        let mut usable = BTreeMap::new();
        for (name, cluster) in session.desired_clusters() {
            if cluster.refs().mesh.as_ref() == Some(&mesh) && !self.services.contains_key(name) {
                usable.insert(name.clone(), cluster.version().to_owned());
            }
        }

        let backoff = self.backoffs.entry(mesh).or_default();
        let failures = min_failures.max(backoff.failures + 1);
        *backoff = Backoff { failures, retries: 0, usable };
    }

    /// Lets each mesh try one further configuration. To be called every 30 seconds. Returns whether the proxy must be
    /// configured again.
    pub fn retry(&mut self, session: &Session) -> bool {
        let mut has_released = false;
        for backoff in self.backoffs.values_mut() {
            backoff.retries += 1;
            // The other meshes first get some time to have their changes confirmed.
            if backoff.failures >= FAILURES_TO_HOLD_NEW
                && (session.is_synced() || backoff.retries > 1)
            {
                backoff.failures = FAILURES_TO_HOLD_NEW - 1;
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
        let nack = self.services.get(name).map(|service| &service.nack);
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
    use higuma_model::message;

    use super::*;
    use crate::config::{Config, References};
    use crate::{ResourceType, Versions};

    fn cluster(content: &str) -> Arc<Encoded> {
        let refs = References { mesh: Some("a".into()), ..References::default() };
        Encoded::new(message!(Cluster { name: content.to_owned() }), refs)
    }

    #[test]
    fn correction_retries_only_its_own_mesh() {
        let mut rejected = RejectedServices::default();
        for mesh in ["a", "b"] {
            for certainty in [Certainty::Confirmed, Certainty::Suspected] {
                let nack = Nack {
                    kind: ResourceType::Cluster,
                    name: format!("{mesh} {certainty:?}").into(),
                    version: "1".to_owned(),
                    error: "invalid".to_owned(),
                    certainty,
                };
                let service = RejectedService { mesh: Some(mesh.into()), nack };
                rejected.services.insert(service.nack.name.clone(), service);
            }
        }

        let skipped = ["a Suspected", "b Confirmed", "b Suspected"].map(Arc::from);
        assert!(rejected.forget_outdated(&skipped.into()));
        let remaining = Vec::from_iter(rejected.services.keys().map(|name| &**name));
        assert_eq!(remaining, ["b Confirmed", "b Suspected"]);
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
            rejected.record_failure("a".into(), 0, &session);
            assert_eq!(held(&rejected, "a"), expected);
            assert_eq!(held(&rejected, "b"), [false; 3]);
        }

        assert!(!rejected.retry(&session), "the egress has not confirmed a configuration yet");
        assert!(rejected.retry(&session));
        assert_eq!(held(&rejected, "a"), [false; 3]);

        rejected.record_failure("a".into(), 0, &session);
        assert_eq!(held(&rejected, "a"), [false, false, true]);
    }
}
