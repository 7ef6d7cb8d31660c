//! Where batches from the global go: one transaction each, with the position they lead to.

use std::sync::Arc;

use higuma_kds::batch::Batch;
use higuma_kds::inbox::{Inbox, InboxError, ZoneEnd};
use higuma_model::spec::DataplaneInsight;
use higuma_model::{Adopted, Draft, Operation, Resource, Role, ZoneRevocations, rfc3339};
use higuma_store::{Consistency, WriteError};

use crate::progress::Rejected;
use crate::replica::revoked;
use crate::zone::{Zone, now};

/// The zone's end of the downward stream.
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
        let (received, refused) = batch.into_received();
        for verdict in &refused {
            let (kind, name, reason) = (&verdict.r#type, &verdict.name, &verdict.reason);
            tracing::warn!(
                kind,
                name,
                reason,
                "the global sent what can't be used; kept as it was"
            );
        }
        let (position, builds_on) = (received.position, received.builds_on);
        let (upserts, removed) = (received.upserts.len(), received.removed.len());
        let operation = match replaces {
            Some(replaces) => Operation::Adopt(Adopted { replaces, received }),
            None => Operation::Receive(received),
        };
        self.0.write(Vec::new(), vec![operation]).await.map_err(unwritten)?;
        tracing::info!(
            cluster = %position.cluster,
            epoch = format!("{:016x}", position.epoch),
            version = position.version,
            from = builds_on,
            upserts,
            removed,
            "followed the global"
        );
        Ok(())
    }

    async fn proof(&self) -> Option<u64> {
        let read = self.0.store.read(Consistency::Linearizable).await;
        read.ok().map(|snapshot| snapshot.version())
    }
}

#[tonic::async_trait]
impl ZoneEnd for ZoneInbox {
    async fn revoke(&self, revocations: ZoneRevocations) -> Result<(), InboxError> {
        revoked::store(&self.0, revocations).await.map_err(unwritten)
    }

    async fn take_back(&self, owned: Vec<Resource>) -> Result<(), InboxError> {
        let drafts = owned.into_iter().map(|resource| offline(&self.0.role, resource));
        let operations = drafts.map(Operation::Put).collect();
        self.0.write(Vec::new(), operations).await.map(drop).map_err(unwritten)
    }
}

/// What is taken back as it is written here: an insight says that nobody is connected.
fn offline(role: &Role, resource: Resource) -> Draft {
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

fn unwritten(error: WriteError) -> InboxError {
    match error {
        WriteError::Refused(_) | WriteError::TooLarge(_) => InboxError::Refused(error.to_string()),
        WriteError::NoLeader(_)
        | WriteError::NoSecretsKey(_)
        | WriteError::Busy(_)
        | WriteError::TooNew { .. }
        | WriteError::Unknown(_) => InboxError::Unavailable(error.to_string()),
    }
}
