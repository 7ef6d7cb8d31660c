//! Proposals that are in the leader's log, but have no outcome yet.

use futures::StreamExt as _;
use futures::stream::BoxStream;
use openraft::errors::{ClientWriteError, Fatal};
use openraft::raft::WriteResult;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::forwarding::while_leading;
use super::inflight::InflightPermit;
use super::node::{ProposalResult, Raft};
use super::types::Types;

/// The responses to a batch of proposals, in order, and the capacity that the batch occupies.
pub(super) struct Batch {
    pub(super) responses: BoxStream<'static, Result<WriteResult<Types>, Fatal<Types>>>,
    pub(super) remaining: usize,
    pub(super) _permit: InflightPermit,
}

/// The queue of batches whose callers have timed out or were cancelled. Each holds a permit, which
/// bounds its length.
#[derive(Clone)]
pub(super) struct AbandonedBatches(mpsc::UnboundedSender<Batch>);

impl AbandonedBatches {
    /// Returns the queue, and the task that releases each batch's capacity once its entries have an
    /// outcome or this node no longer leads.
    pub(super) fn new(raft: Raft) -> (Self, impl Future<Output = ()>) {
        let (sender, mut receiver) = mpsc::unbounded_channel::<Batch>();
        let task = async move {
            while let Some(mut batch) = receiver.recv().await {
                let outcomes = batch.responses.by_ref().take(batch.remaining).count();
                // Either result ends the batch.
                let _ = while_leading(&raft, *raft.node_id(), outcomes).await;
            }
        };
        (Self(sender), task)
    }
}

/// A batch that a caller waits for. If dropped early, it still counts as in flight, because its
/// entries still delay all later ones.
pub(super) struct PendingBatch<'a> {
    batch: Option<Batch>,
    abandoned: &'a AbandonedBatches,
}

impl<'a> PendingBatch<'a> {
    pub(super) fn new(batch: Batch, abandoned: &'a AbandonedBatches) -> Self {
        Self { batch: Some(batch), abandoned }
    }

    /// Returns the result of the next entry. Responses are matched by order, so after one times
    /// out, all remaining results are unknown too.
    pub(super) async fn next_result(&mut self, deadline: Instant) -> ProposalResult {
        let Some(batch) = &mut self.batch else {
            let reason = "the outcome of an earlier write in the batch is unknown";
            return ProposalResult::Unknown(reason.to_owned());
        };

        let Ok(response) = tokio::time::timeout_at(deadline, batch.responses.next()).await else {
            self.abandon();
            return ProposalResult::Unknown("timed out waiting for commit".to_owned());
        };
        let reason = match response {
            Some(Ok(result)) => {
                batch.remaining -= 1;
                return to_proposal_result(result);
            }
            Some(Err(fatal)) => fatal.to_string(),
            None => "Raft stopped".to_owned(),
        };
        self.batch = None;
        ProposalResult::Unknown(reason)
    }

    fn abandon(&mut self) {
        if let Some(batch) = self.batch.take()
            && batch.remaining > 0
        {
            // This fails only during shutdown.
            drop(self.abandoned.0.send(batch));
        }
    }
}

impl Drop for PendingBatch<'_> {
    fn drop(&mut self) {
        self.abandon();
    }
}

fn to_proposal_result(write: WriteResult<Types>) -> ProposalResult {
    match write {
        Ok(write) => match write.response.0 {
            Some(outcome) => ProposalResult::Applied { index: write.log_id.index, outcome },
            None => ProposalResult::Unknown("the entry contains no command".to_owned()),
        },
        Err(ClientWriteError::ForwardToLeader(forward)) => {
            ProposalResult::NotLeader(forward.leader_id)
        }
        Err(error) => ProposalResult::Unknown(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use higuma_model::Outcome;
    use openraft::raft::WriteResponse;

    use super::*;
    use crate::raft::types::Reply;
    use crate::raft::wire::log_id;

    /// Otherwise a late response would be attributed to the next write.
    #[tokio::test]
    async fn results_after_timeout_are_unknown() {
        let (mut raft, responses) = futures::channel::mpsc::channel(2);
        let (sender, mut abandoned) = mpsc::unbounded_channel();
        let queue = AbandonedBatches(sender);
        let batch = Batch {
            responses: responses.boxed(),
            remaining: 2,
            _permit: InflightPermit::default(),
        };
        let mut pending = PendingBatch::new(batch, &queue);

        let soon = Instant::now() + Duration::from_millis(5);
        assert!(matches!(pending.next_result(soon).await, ProposalResult::Unknown(_)));
        let response = Reply(Some(Outcome::Applied { version: 1 }));
        raft.try_send(Ok(Ok(WriteResponse { log_id: log_id(1, 1), response }))).unwrap();

        let later = Instant::now() + Duration::from_secs(60);
        assert!(matches!(pending.next_result(later).await, ProposalResult::Unknown(_)));
        assert_eq!(abandoned.try_recv().unwrap().remaining, 2);
    }
}
