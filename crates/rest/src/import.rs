//! Writes on behalf of Kubernetes objects. They pass the same admission as REST requests.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt as _};
use higuma_api::progress::ZoneProgress;
use higuma_kubernetes::{Target, WriteError};
use higuma_model::{
    Admission, Document, Kind, Origin, Precondition, Resource, Snapshot, Transaction,
    TransactionBuilder,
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
    fn admission<'a>(&'a self, snapshot: &'a Snapshot, disable_mtls: bool) -> Admission<'a> {
        let (now, role, loopback) = (now(), &self.role, self.loopback);
        let id = snapshot.request_id(now, random());
        Admission { snapshot, role, id, now, strict: true, disable_mtls, loopback }
    }

    async fn write_imported(&self, mut transaction: Transaction) -> Result<u64, WriteError> {
        transaction.options.quota = Some(self.quota);
        let origin =
            Origin { actor: Some(ACTOR.into()), node: self.store.node(), ..Origin::default() };
        self.store.write_with_origin(&transaction, &origin).await.map_err(failed)
    }

    async fn import(
        &self,
        documents: Vec<Document>,
        disable_mtls: bool,
    ) -> Result<u64, WriteError> {
        let base = self.store.read(Consistency::Linearizable).await.map_err(failed)?;
        let (first, mut state) = (self.admission(&base, disable_mtls), Snapshot::clone(&base));
        let (mut builder, pending) =
            (TransactionBuilder::new(&first), Vec::from_iter(documents.iter().skip(1)));
        for document in &documents {
            let admission = Admission { snapshot: &state, ..first };
            let mut admitted = admission.put_imported(document.clone(), &pending)?;
            provide_cas(self, &mut admitted).await.map_err(|error| failed(error.message()))?;
            let next =
                admitted.transaction.as_ref().map(|write| preview(&state, write)).transpose();
            builder.add(&state, &document.key(), admitted)?;
            state = next.map_err(failed)?.unwrap_or(state);
        }
        let (transaction, stored) =
            (builder.build(), documents.first().and_then(|it| base.get(&it.key())));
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
        disable_mtls: bool,
    ) -> BoxFuture<'_, Result<u64, WriteError>> {
        self.import(documents, disable_mtls).boxed()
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
                self.admission(&snapshot, false).delete_imported(&resource.key, Some(unchanged))?;
            let Some(transaction) = admitted.transaction else { return Ok(()) };
            self.write_imported(transaction).await.map(drop)
        };
        delete.boxed()
    }

    fn applied(&self) -> BoxFuture<'_, (u64, String)> {
        let applied = async {
            self.progress.refresh().await;
            let snapshot = self.store.snapshot();
            let stored = snapshot.of_kind(Kind::Zone).map(|zone| zone.key.name());
            let stored = stored.filter(|zone| exclusion(&snapshot, zone).is_none());
            let zones: BTreeSet<_> = stored.chain(self.role.zone().map(|zone| &**zone)).collect();
            let versions = zones.into_iter().map(|zone| match self.progress.zone(zone) {
                Some(progress) => zone_version(zone, &progress),
                None => (0, format!("zone {zone} is not connected")),
            });
            versions.min().unwrap_or_else(|| (snapshot.version(), String::new()))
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
