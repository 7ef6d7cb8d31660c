//! Writes of the MeshServices that the zone generates or completes. Performs no I/O.

use std::collections::BTreeMap;
use std::slice::from_ref;

use higuma_model::{Key, Kind, Labels, MESH_SERVICE_GENERATOR, Operation, QuotaExceeded, labels};
use higuma_xds::{MeshService, ServiceUpdate, World};
use tokio::time::Instant;

use super::vips::RETENTION;
use crate::replica::registrar::plan::Planner;

/// The time at which each generated MeshService became unused.
pub(crate) type UnusedServices = BTreeMap<Key, Instant>;

impl Planner<'_> {
    /// Plans the pending updates, and returns the time at which the next MeshService expires.
    pub(crate) fn reconcile_services(&mut self, world: &World) -> Option<Instant> {
        if self.snapshot.cluster_version() < Kind::MeshService.info().since {
            return None;
        }
        let (now, previous) = (self.context.now, std::mem::take(&mut self.state.unused_services));
        let mut exceeded = None;
        for (key, update) in world.service_updates() {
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
            let generated = [(labels::MANAGED_BY.to_owned(), MESH_SERVICE_GENERATOR.to_owned())];
            let labels =
                stored.map_or_else(|| Labels::from(generated), |stored| stored.labels.clone());
            let Err(error) = self.put_service(&key, &labels, spec) else { continue };
            exceeded = Some(error);

            // Other zones must still learn whether it is available.
            if let Some(Ok(current)) = stored.map(|stored| stored.decode::<MeshService>())
                && current.state != spec.state
            {
                let mut smaller = MeshService { state: spec.state, ..current };
                if smaller.identities.is_empty() {
                    smaller.identities.extend(spec.identities.first().cloned());
                }
                exceeded = self.put_service(&key, &labels, &smaller).err().or(exceeded);
            }
        }
        let was_exceeded = std::mem::replace(&mut self.state.omits_services, exceeded.is_some());
        if let Some(error) = exceeded.filter(|_| !was_exceeded) {
            tracing::warn!(%error, "some MeshServices are not generated");
        }
        self.state.unused_services.values().min().map(|since| *since + RETENTION)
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
