//! A simulated operator that changes policies sequentially.
//!
//! Each change is conditional on the previous `ETag`. A change with an unknown outcome can
//! therefore apply only until the next one is acknowledged, which gives the checker a total order.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::policy::{Kind, Policy, parse_seq};
use crate::client::{self, Call, Client};
use crate::cluster::Cluster;
use crate::history::{Operation, Outcome};
use crate::rng::Rng;
use crate::workload::requests::sleep_or_stop;
use crate::workload::{Context, globals};

/// Leaves zones time to apply each change.
const CHANGE_INTERVAL_MS: (u64, u64) = (700, 2500);

/// An operator request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
pub(super) enum Action {
    /// Replaces the policy if it is unchanged since the operator last saw it.
    Change { seq: u64, policy: Policy },
    /// A linearizable read of the current policy.
    Read { kind: Kind },
}

impl Action {
    pub(super) fn kind(&self) -> Kind {
        match self {
            Self::Change { policy, .. } => policy.kind(),
            Self::Read { kind } => *kind,
        }
    }

    fn class(&self) -> &'static str {
        match self {
            Self::Change { policy, .. } => policy.kind().class(),
            Self::Read { .. } => READ,
        }
    }
}

const READ: &str = "read policy";

/// Returns the classes of all operator actions.
pub(super) fn classes() -> Vec<&'static str> {
    Kind::ALL.map(Kind::class).into_iter().chain([READ]).collect()
}

/// The sequence number of the stored policy, and the version that wrote it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PolicyState {
    pub(super) seq: u64,
    pub(super) version: u64,
}

pub(super) type ActionOp = Operation<Action, PolicyState>;

/// The only writer of policies during a run.
pub(super) struct Operator {
    cluster: Arc<dyn Cluster>,
    nodes: Vec<String>,
    client: Client,
    rng: Rng,
    next_seq: u64,
    /// The last known `ETag` of each policy kind.
    etags: [Option<u64>; 2],
}

impl Operator {
    /// Creates an operator whose changes are numbered from `first_seq`. `prepare` uses 0.
    pub(super) fn new(context: &Context, first_seq: u64) -> anyhow::Result<Self> {
        let nodes = globals(&*context.cluster);
        let node = nodes.first().ok_or_else(|| anyhow::anyhow!("no global nodes"))?;
        Ok(Self {
            cluster: context.cluster.clone(),
            client: Client::new(context.cluster.clone(), node.clone()),
            rng: Rng::new(context.seed, "operator"),
            nodes,
            next_seq: first_seq,
            etags: [None; 2],
        })
    }

    pub(super) async fn run(
        mut self,
        context: Context,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        while !stop.is_cancelled() {
            let kind = if self.rng.percent(60) { Kind::Permission } else { Kind::Route };
            let policy = Policy::random(kind, &mut self.rng);
            let wait = self.rng.between(CHANGE_INTERVAL_MS.0, CHANGE_INTERVAL_MS.1);
            self.step(&context, policy).await?;
            sleep_or_stop(wait, &stop).await;
        }
        Ok(())
    }

    /// Applies `policy`, first reading the current `ETag` if necessary. Returns the new version if
    /// the change was acknowledged.
    pub(super) async fn step(
        &mut self,
        context: &Context,
        policy: Policy,
    ) -> anyhow::Result<Option<u64>> {
        let kind = policy.kind();
        let index = kind as usize;
        if self.etags[index].is_none() {
            let current = self.record(context, Action::Read { kind }).await?;
            self.etags[index] = current.map(|state| state.version);
        }
        if self.etags[index].is_none() {
            return Ok(None);
        }
        let change = Action::Change { seq: self.next_seq, policy };
        self.next_seq += 1;
        let applied = self.record(context, change).await?;
        self.etags[index] = applied.as_ref().map(|state| state.version);
        Ok(self.etags[index])
    }

    /// Executes and records an action. Switches to a random node after a failure.
    async fn record(
        &mut self,
        context: &Context,
        action: Action,
    ) -> anyhow::Result<Option<PolicyState>> {
        let recorder = &context.recorder;
        let pending =
            recorder.begin("operator", self.client.node(), action.class(), action.clone());
        let outcome = self.execute(&action).await;
        let state = recorder.end(pending, outcome)?.outcome.response().cloned();
        if state.is_none()
            && let Some(node) = self.rng.choose(&self.nodes)
        {
            self.client = Client::new(self.cluster.clone(), node.clone());
        }
        Ok(state)
    }

    async fn execute(&mut self, action: &Action) -> Outcome<PolicyState> {
        let path = action.kind().path();
        match action {
            Action::Change { seq, policy } => {
                let mut call = Call::put(path, policy.resource(*seq));
                if let Some(etag) = self.etags[action.kind() as usize] {
                    call = call.if_match(etag);
                }
                to_outcome(client::write_outcome(self.client.call(call).await), |_| Some(*seq))
            }
            Action::Read { .. } => {
                let read = client::read_outcome(self.client.call(Call::get(path)).await);
                to_outcome(read, |response| parse_seq(&response.body))
            }
        }
    }
}

fn to_outcome(
    result: Outcome<client::ApiResponse>,
    seq: impl Fn(&client::ApiResponse) -> Option<u64>,
) -> Outcome<PolicyState> {
    match result {
        Outcome::Done { response } => match (seq(&response), response.etag.or(response.version)) {
            (Some(seq), Some(version)) => Outcome::Done { response: PolicyState { seq, version } },
            _ => Outcome::Unknown {
                reason: format!("incomplete response with status {}", response.status),
            },
        },
        Outcome::Rejected { reason } => Outcome::Rejected { reason },
        Outcome::Unknown { reason } => Outcome::Unknown { reason },
    }
}
