//! Writes of the MeshServices that the zone generates or completes. Performs no I/O.

use std::collections::BTreeMap;
use std::slice::from_ref;
use std::time::Duration;

use higuma_model::{
    Key, Kind, Labels, MESH_SERVICE_GENERATOR, Operation, QuotaExceeded, Resource, labels,
};
use higuma_xds::{Availability, MeshService, ServiceUpdate};
use serde::Deserialize;
use tokio::time::Instant;

use super::vips::RETENTION;
use crate::replica::registrar::plan::Planner;
use crate::view::View;

/// The time at which each generated MeshService became unused.
pub(crate) type UnusedServices = BTreeMap<Key, Instant>;

/// The earliest time at which to try each MeshService again that exceeded a quota, or is very large.
pub(crate) type ServiceRetries = BTreeMap<Key, Instant>;

/// The identities of one mesh's MeshServices in one plan, so that other meshes' proxies do not wait for them all.
const IDENTITIES_PER_TURN: usize = 4096;
const MAX_ORDINARY_WEIGHT: usize = 1024;
/// How long a MeshService that exceeds a quota waits, and how much longer for each of its identities.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(5);
const RETRY_DELAY_PER_IDENTITY: Duration = Duration::from_millis(25);

/// Returns the work of writing a MeshService, in identities. The rest of an ordinary one takes as long as a few.
fn weight(update: &ServiceUpdate) -> usize {
    match update {
        ServiceUpdate::Put(spec) => spec.identities.len() + spec.ports.len(),
        ServiceUpdate::Unused => 0,
    }
}

/// Reads only the state, because that is compared in every plan while a MeshService exceeds a quota.
fn stored_state(stored: &Resource) -> Option<Availability> {
    #[derive(Deserialize)]
    struct State {
        state: Option<Availability>,
    }

    serde_json::from_str::<State>(stored.spec.json()?).ok()?.state
}

impl Planner<'_> {
    /// Plans the pending updates, and returns the time at which the next MeshService expires or is due.
    pub(crate) fn reconcile_services(&mut self, view: &View) -> Option<Instant> {
        if self.snapshot.cluster_version() < Kind::MeshService.info().since {
            return None;
        }
        let (now, previous) = (self.context.now, std::mem::take(&mut self.state.unused_services));
        let mut exceeded = None;
        let retries = std::mem::take(&mut self.state.service_retries);
        let mut used_by_mesh = BTreeMap::<String, usize>::new();
        let mut wake_at = None;

        // New ones go before retries, and small ones before large ones.
        let mut updates = Vec::from_iter(view.world.service_updates());
        updates.sort_by_cached_key(|(key, update)| (retries.get(key).copied(), weight(update)));

        for (key, update) in updates {
            // The update was derived from an earlier version, and would undo a write.
            if !view.is_indexed(&key) {
                if let Some(retry_at) = retries.get(&key).filter(|at| now < **at) {
                    self.state.service_retries.insert(key, *retry_at);
                }
                continue;
            }

            let stored = self.snapshot.get(&key);
            let has_mesh = self.snapshot.get(&Key::mesh_resource(key.mesh())).is_some();
            let ServiceUpdate::Put(spec) = update else {
                let since = previous.get(&key).copied().unwrap_or(now);
                if has_mesh && now < since + RETENTION {
                    self.state.unused_services.insert(key, since);
                } else {
                    self.require_unchanged(key.clone());
                    self.plan.operations.push(Operation::Delete(key));
                }
                continue;
            };

            let retry_at = retries.get(&key).copied();
            let used = used_by_mesh.entry(key.mesh().to_owned()).or_default();
            if *used >= IDENTITIES_PER_TURN {
                wake_at = Some(now);
                self.state.service_retries.extend(retry_at.map(|at| (key, at)));
                continue;
            }

            let generated = [(labels::MANAGED_BY.to_owned(), MESH_SERVICE_GENERATOR.to_owned())];
            let labels =
                stored.map_or_else(|| Labels::from(generated), |stored| stored.labels.clone());
            if let Some(retry_at) = retry_at.filter(|at| now < *at) {
                self.state.service_retries.insert(key.clone(), retry_at);
            } else {
                *used += weight(update);
                let result = self.put_service(&key, &labels, spec);
                let is_planned = result.is_ok();
                exceeded = result.err().or(exceeded);

                let identities = u32::try_from(spec.identities.len()).unwrap_or(u32::MAX);
                let delay = MIN_RETRY_DELAY + RETRY_DELAY_PER_IDENTITY * identities;
                // A large one may also turn out to be too large to write.
                if !is_planned || weight(update) > MAX_ORDINARY_WEIGHT {
                    self.state.service_retries.insert(key.clone(), now + delay);
                }
                if is_planned {
                    continue;
                }
            }

            // Other zones must still learn whether it is available.
            if let Some(stored) = stored
                && stored_state(stored) != spec.state
                && let Ok(current) = stored.decode::<MeshService>()
            {
                let mut smaller = MeshService { state: spec.state, ..current };
                if smaller.identities.is_empty() {
                    smaller.identities.extend(spec.identities.first().cloned());
                }
                exceeded = self.put_service(&key, &labels, &smaller).err().or(exceeded);
            }
        }
        let is_exceeded = !self.state.service_retries.is_empty();
        let was_exceeded = std::mem::replace(&mut self.state.omits_services, is_exceeded);
        if let Some(error) = exceeded.filter(|_| !was_exceeded) {
            tracing::warn!(%error, "some MeshServices are not generated");
        }

        let expiries = self.state.unused_services.values().map(|since| *since + RETENTION);
        expiries.chain(self.state.service_retries.values().copied()).chain(wake_at).min()
    }

    fn put_service(
        &mut self,
        key: &Key,
        labels: &Labels,
        spec: &MeshService,
    ) -> Result<(), QuotaExceeded> {
        let put = match self.role.labeled_draft(key.clone(), labels, spec) {
            Ok(draft) => Operation::Put(draft),
            Err(violations) => {
                tracing::error!(%key, ?violations, "generated an invalid resource");
                return Ok(());
            }
        };

        self.snapshot.charge(self.context.quotas, &self.role.owner(), from_ref(&put))?;
        self.require_unchanged(key.clone());
        self.plan.operations.push(put);
        Ok(())
    }
}
