//! Writes of the MeshServices that the zone generates or completes. Performs no I/O.

use std::collections::BTreeMap;
use std::slice::from_ref;

use higuma_model::{Key, Kind, Labels, MESH_SERVICE_GENERATOR, Operation, labels};
use higuma_xds::{ServiceUpdate, World};
use tokio::time::Instant;

use super::vips::RETENTION;
use crate::replica::registrar::plan::Planner;

/// Maximum number of MeshServices that a zone generates in a mesh. Every other zone stores them.
const MAX_GENERATED: usize = 10_000;

/// The time at which each generated MeshService became unused.
pub(crate) type UnusedServices = BTreeMap<Key, Instant>;

impl Planner<'_> {
    /// Plans the pending updates, and returns the time at which the next MeshService expires.
    pub(crate) fn reconcile_services(&mut self, world: &World) -> Option<Instant> {
        if self.snapshot.cluster_version() < Kind::MeshService.info().since {
            return None;
        }
        let (now, previous) = (self.context.now, std::mem::take(&mut self.state.unused_services));
        let (mut counts, mut omitted) = (BTreeMap::new(), 0);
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
            let put = match self.role.labeled_draft(key.clone(), &labels, &**spec) {
                Ok(draft) => Operation::Put(draft),
                Err(violations) => {
                    tracing::error!(%key, ?violations, "generated an invalid resource");
                    continue;
                }
            };
            if stored.is_none() {
                let count = counts.entry(key.mesh().to_owned());
                let count = count.or_insert_with(|| world.own_services(key.mesh()));
                *count += 1;
                let growth = self.snapshot.growth(self.context.quota, self.growth, from_ref(&put));
                let Some(growth) = growth.ok().filter(|_| *count <= MAX_GENERATED) else {
                    omitted += 1;
                    continue;
                };
                self.growth += growth;
            }
            self.require_unchanged(key);
            self.plan.operations.push(put);
        }
        if !std::mem::replace(&mut self.state.omits_services, omitted > 0) && omitted > 0 {
            let max = MAX_GENERATED;
            tracing::warn!(omitted, max, "MeshServices exceed the limit or quota; not generated");
        }
        self.state.unused_services.values().min().map(|since| *since + RETENTION)
    }
}
