//! Storage of batches from the global. Each batch is written with its position in one transaction.

use std::sync::Arc;

use higuma_kds::batch::{Batch, Verdict};
use higuma_kds::inbox::{ClientInbox, Inbox, InboxError};
use higuma_model::spec::DataplaneInsight;
use higuma_model::{Adoption, Draft, Operation, Resource, Role, ZoneRevocations, rfc3339};
use higuma_store::{Consistency, WriteError};

use crate::progress::Rejected;
use crate::replica::revoked;
use crate::zone::{Zone, now};

/// The receiving end of the stream from the global.
pub(crate) struct ZoneInbox(pub(crate) Arc<Zone>);

impl Drop for ZoneInbox {
    /// A former leader does not learn when a rejected resource is replaced.
    fn drop(&mut self) {
        self.0.rejected.send_replace(Rejected::default());
    }
}

#[tonic::async_trait]
impl Inbox for ZoneInbox {
    async fn apply(&self, batch: Batch) -> Result<(), InboxError> {
        self.0.rejected.send_modify(|rejected| rejected.record(&batch));
        let replaces = batch.replaces;
        let (batch, rejected) = batch.into_received();
        for rejection in &rejected {
            let (kind, name, reason) = (&rejection.r#type, &rejection.name, &rejection.reason);
            tracing::warn!(
                kind,
                name,
                reason,
                "rejected resource from the global; keeping the previous version"
            );
        }
        let (position, builds_on) = (batch.position, batch.base_version);
        let (upserts, removed) = (batch.upserts.len(), batch.removed.len());
        let operation = match replaces {
            Some(replaces) => Operation::Adopt(Adoption { replaces, batch }),
            None => Operation::Receive(batch),
        };
        self.0.write_batch(vec![operation]).await.map_err(inbox_error)?;
        tracing::info!(
            cluster = %position.cluster,
            epoch = format!("{:016x}", position.epoch),
            version = position.version,
            from = builds_on,
            upserts,
            removed,
            "synced from the global"
        );
        Ok(())
    }

    async fn read_index(&self) -> Option<u64> {
        let read = self.0.store.read(Consistency::Linearizable).await;
        read.ok().map(|snapshot| snapshot.version())
    }
}

#[tonic::async_trait]
impl ClientInbox for ZoneInbox {
    fn set_rejected_by_global(&self, verdicts: &[Verdict]) {
        self.0.rejected.send_if_modified(|rejected| rejected.set_by_global(verdicts));
    }

    async fn answer(&self, query: Vec<u8>) -> Vec<u8> {
        crate::query::answer_global(&self.0, &query).await
    }

    async fn revoke(&self, revocations: ZoneRevocations) -> Result<(), InboxError> {
        revoked::store(&self.0, revocations).await.map_err(inbox_error)
    }

    async fn recover_owned(&self, owned: Vec<Resource>) -> Result<(), InboxError> {
        let drafts = owned.into_iter().map(|resource| offline_draft(&self.0.role, resource));
        let operations = drafts.map(Operation::Put).collect();
        self.0.write_batch(operations).await.map(drop).map_err(inbox_error)
    }
}

/// Converts a resource restored from the global to a draft, closing an insight's open
/// subscriptions.
fn offline_draft(role: &Role, resource: Resource) -> Draft {
    let insight = resource.decode::<DataplaneInsight>().ok();
    let closed = insight.and_then(|mut insight| {
        for subscription in insight.subscriptions.iter_mut().filter(|s| s.is_open()) {
            subscription.disconnect_time = Some(rfc3339(now()));
        }
        role.draft(resource.key.mesh(), resource.key.name(), &insight).ok()
    });
    let Resource { key, audience, labels, spec, status, .. } = resource;
    closed.unwrap_or(Draft { key, audience, labels, spec, status })
}

fn inbox_error(error: WriteError) -> InboxError {
    match error {
        WriteError::Rejected(_) | WriteError::TooLarge(_) => {
            InboxError::Rejected(error.to_string())
        }
        WriteError::NoLeader(_)
        | WriteError::NoSecretsKey(_)
        | WriteError::Busy(_)
        | WriteError::UpgradeRequired { .. }
        | WriteError::Unknown(_) => InboxError::Unavailable(error.to_string()),
    }
}
