//! Writes on behalf of Kubernetes objects. They pass the same admission as REST requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt as _};
use higuma_api::progress::{SkippedResource, ZoneProgress};
use higuma_kubernetes::{Applied, Target, WriteError};
use higuma_model::{
    Admission, Document, Key, Kind, Origin, Precondition, Principal, Resource, Role, Snapshot,
    Transaction, TransactionBuilder,
};
use higuma_store::{Consistency, preview};
use tokio::sync::watch;

use crate::api::{Api, now};
use crate::progress::exclusion;
use crate::write::{provide_cas, random};

/// The actor in the history.
const ACTOR: &str = "kubernetes";

fn failed(error: impl std::fmt::Display) -> WriteError {
    WriteError::Failed(error.to_string())
}

impl Api {
    fn admission<'a>(&'a self, snapshot: &'a Snapshot) -> Admission<'a> {
        let now = now();
        let id = snapshot.request_id(now, random());
        let admission = Admission::new(snapshot, &self.role, id, now);
        Admission { quotas: &self.quotas, loopback: self.loopback, ..admission }
    }

    /// Returns what a report names as the zone of this control plane's resources.
    fn owner_in_reports(&self) -> &str {
        match &self.role {
            Role::Zone(zone) => zone,
            Role::Global | Role::Standalone(_) => "",
        }
    }

    /// Returns the key of a skipped resource, if this control plane owns it.
    fn own_key(&self, resource: &SkippedResource) -> Option<Key> {
        let key = Key::new(resource.r#type.parse().ok()?, &resource.mesh, &resource.name);
        (resource.zone == self.owner_in_reports()).then_some(key)
    }

    async fn write_imported(&self, transaction: Transaction) -> Result<u64, WriteError> {
        let origin =
            Origin { actor: Some(ACTOR.into()), node: self.store.node(), ..Origin::default() };
        self.store.write_with_origin(&transaction, &origin).await.map_err(failed)
    }

    async fn import(
        &self,
        documents: Vec<Document>,
        principal: Principal,
        disable_mtls: bool,
    ) -> Result<u64, WriteError> {
        let base = self.store.read(Consistency::Linearizable).await.map_err(failed)?;
        let first = Admission { principal, disable_mtls, ..self.admission(&base) };
        let mut state = Snapshot::clone(&base);
        let (mut builder, pending) =
            (TransactionBuilder::new(&first), Vec::from_iter(documents.iter().skip(1)));
        for document in &documents {
            let admission = Admission { snapshot: &state, ..first };
            let mut admitted = admission.put_imported(document.clone(), &pending)?;
            provide_cas(self, &state, &mut admitted)
                .await
                .map_err(|error| failed(error.message()))?;
            let next =
                admitted.transaction.as_ref().map(|write| preview(&state, write)).transpose();
            builder.add(&state, &document.key(), admitted)?;
            state = next.map_err(failed)?.unwrap_or(state);
        }
        let mut transaction = builder.build();
        transaction.options.quota = Some(self.state_quota(principal));
        let stored = documents.first().and_then(|document| base.get(&document.key()));
        match stored.filter(|_| transaction.operations.is_empty()) {
            Some(unchanged) => Ok(unchanged.modified_at),
            None => self.write_imported(transaction).await,
        }
    }
}

impl Target for Api {
    fn watch(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.store.watch()
    }

    fn put(
        &self,
        documents: Vec<Document>,
        principal: Principal,
        disable_mtls: bool,
    ) -> BoxFuture<'_, Result<u64, WriteError>> {
        self.import(documents, principal, disable_mtls).boxed()
    }

    fn delete<'a>(&'a self, resource: &'a Resource) -> BoxFuture<'a, Result<(), WriteError>> {
        let delete = async {
            let (snapshot, unchanged) =
                (self.store.snapshot(), Precondition::Version(resource.modified_at));
            // Deleting a mesh also deletes its policies.
            if snapshot.get(&resource.key).is_none() {
                return Ok(());
            }
            let admitted =
                self.admission(&snapshot).delete_imported(&resource.key, Some(unchanged))?;
            let Some(transaction) = admitted.transaction else { return Ok(()) };
            self.write_imported(transaction).await.map(drop)
        };
        delete.boxed()
    }

    fn applied(&self) -> BoxFuture<'_, Applied> {
        let applied = async {
            self.progress.refresh().await;
            let snapshot = self.store.snapshot();
            let stored = snapshot.of_kind(Kind::Zone).map(|zone| zone.key.name());
            let stored = stored.filter(|zone| exclusion(&snapshot, zone).is_none());
            let zones: BTreeSet<_> = stored.chain(self.role.zone().map(|zone| &**zone)).collect();

            let mut versions = Vec::new();
            let mut skipped = BTreeMap::new();
            let mut unlisted_skips = BTreeSet::new();
            let meshes = snapshot.of_kind(Kind::Mesh).map(|mesh| mesh.key.name().to_owned());
            let mut by_mesh = BTreeMap::from_iter(meshes.map(|mesh| (mesh, snapshot.version())));
            for zone in zones {
                let spec = snapshot.zone(zone);
                let Some(progress) = self.progress.zone(zone) else {
                    versions.push((0, format!("zone {zone} is not connected")));
                    by_mesh.retain(|mesh, _| !spec.may_serve(mesh));
                    continue;
                };

                let (of_all, pending) = zone_version(zone, &progress);
                versions.push((of_all, pending));
                for (mesh, version) in by_mesh.iter_mut().filter(|(mesh, _)| spec.may_serve(mesh)) {
                    let in_zone = progress.mesh_versions.get(mesh).max(of_all);
                    *version = in_zone.min(*version);
                }

                for resource in &progress.skipped {
                    let reason = format!("zone {zone} skips it: {}", resource.reason);
                    skipped.extend(self.own_key(resource).map(|key| (key, reason)));
                }
                for skips in &progress.unlisted_skips {
                    if skips.zone == self.owner_in_reports() {
                        unlisted_skips.extend(&skips.fingerprints);
                    }
                }
            }

            let lowest = versions.into_iter().min();
            let (version, pending) = lowest.unwrap_or_else(|| (snapshot.version(), String::new()));
            Applied {
                zone: self.role.zone().cloned(),
                version,
                by_mesh,
                pending,
                skipped,
                unlisted_skips,
            }
        };
        applied.boxed()
    }
}

/// Returns the version that all proxies of a zone have applied, and what later ones wait for. The
/// text has no counts, because each change of it is a write to the API server.
fn zone_version(zone: &str, progress: &ZoneProgress) -> (u64, String) {
    let fenced = progress.fenced.as_ref().filter(|_| progress.local_version.is_none());
    if let Some(reason) = fenced.or(progress.rejected.as_ref()) {
        return (0, format!("zone {zone}: {reason}"));
    }
    if progress.silent > 0 {
        return (0, format!("a proxy in zone {zone} is not responding"));
    }
    let version =
        progress.local_version.unwrap_or_else(|| progress.connected_version.max(progress.version));
    let faulty = progress.laggards.iter().find(|proxy| !proxy.reason.is_empty());
    let pending = match faulty {
        Some(proxy) => format!("proxy {} in zone {zone} has not confirmed", proxy.name),
        None => format!("not all proxies in zone {zone} have confirmed"),
    };
    (version, format!("{pending}; see `higuma inspect dataplanes`"))
}
