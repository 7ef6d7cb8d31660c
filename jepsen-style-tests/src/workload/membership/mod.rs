//! The `membership` workload: an operator adds, replaces and removes global nodes and transfers
//! leadership, while clients run the `register` workload.
//!
//! There are more hosts than members. A removed node's host is wiped and reused with a new node ID,
//! as described in `docs/operations/membership.md`. The operator occasionally tries the old ID, which must be
//! rejected.

mod check;
mod finish;
mod hosts;
mod model;
mod operator;

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::{Context, Workload, create_mesh, register, run_all};
use crate::history::Operation;
use crate::verdict::Verdict;
use operator::Operator;

/// Allows one member to be replaced while a previously removed one has not yet exited.
const SPARES: u8 = 2;

/// Not all 5 hosts run a member, so concurrency stays below 10 and the linearizability search is
/// fast.
const CLIENTS_PER_NODE: usize = 2;

/// Nemeses that sometimes leave a quorum and never destroy data. Losing acknowledged data on one
/// node while another is replaced exceeds Raft's guarantees.
const NEMESES: [&str; 12] = [
    "none",
    "kill",
    "pause",
    "power",
    "partition",
    "slow",
    "disk",
    "restart-all",
    "power-all",
    "wan",
    "mixed",
    "everything",
];

/// A Raft node ID.
type NodeId = u64;

/// An operator action or observation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
enum Call {
    /// Adds the node waiting on `host`. A replacement may reuse the old node's address.
    Add {
        id: NodeId,
        host: String,
        replaces: Option<NodeId>,
    },
    /// Promotes a learner, optionally removing another member in the same change.
    Promote {
        id: NodeId,
        replaces: Option<NodeId>,
    },
    Remove {
        id: NodeId,
    },
    Transfer {
        to: NodeId,
    },
    /// Destroys the node and its data.
    LoseDisk {
        id: NodeId,
    },
    /// Observes whether a removed node exited.
    Exit {
        id: NodeId,
    },
    /// Reads the final member list from one member.
    Members,
}

impl Call {
    const CLASSES: [&'static str; 7] =
        ["add", "promote", "remove", "transfer", "lose", "exit", "members"];

    fn class(&self) -> &'static str {
        match self {
            Self::Add { .. } => "add",
            Self::Promote { .. } => "promote",
            Self::Remove { .. } => "remove",
            Self::Transfer { .. } => "transfer",
            Self::LoseDisk { .. } => "lose",
            Self::Exit { .. } => "exit",
            Self::Members => "members",
        }
    }
}

/// The response to a [`Call`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
enum Response {
    Applied,
    /// The process exited on its own.
    Exited {
        log_tail: String,
    },
    Members {
        members: Vec<Member>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Member {
    id: NodeId,
    is_voter: bool,
    /// State version; `None` if the member did not respond.
    version: Option<u64>,
    /// Hash of the entire state.
    hash: Option<String>,
}

type Op = Operation<Call, Response>;

/// The `membership` workload.
#[derive(Default)]
pub(crate) struct Membership {
    /// The operator's view of the hosts, carried over to `finish`.
    hosts: operator::SharedHosts,
}

#[async_trait]
impl Workload for Membership {
    fn name(&self) -> &'static str {
        "membership"
    }

    fn needs_zones(&self) -> bool {
        false
    }

    fn spares(&self) -> u8 {
        SPARES
    }

    fn incompatibility(&self, nemesis: &str) -> Option<String> {
        (!NEMESES.contains(&nemesis)).then(|| {
            format!(
                "test membership does not support nemesis {nemesis}: data loss and clock \
                 faults require fixed membership; use one of {}",
                NEMESES.join(", ")
            )
        })
    }

    async fn prepare(&self, context: &Context) -> anyhow::Result<()> {
        create_mesh(context, register::MESH).await
    }

    async fn run(&self, context: &Context, stop: CancellationToken) -> anyhow::Result<()> {
        let (operator, cleanup_context) =
            (Operator::new(context, self.hosts.clone()), context.clone());
        let shared = Arc::clone(&operator.shared);
        let (context, token) = (context.clone(), stop.clone());
        let clients = async move {
            register::run_clients(&context, &token, (CLIENTS_PER_NODE, shared)).await
        };
        let tasks: Vec<BoxFuture<'static, anyhow::Result<()>>> =
            vec![Box::pin(clients), Box::pin(operator.run(stop))];
        let result = run_all(tasks).await;
        if result.is_err() {
            // The harness aborted, so removed or joining nodes must not be reported as crashed.
            let voters = operator::lock(&self.hosts).voters();
            finish::stop_non_voters(&cleanup_context, &voters).await?;
        }
        result
    }

    async fn finish(&self, context: &Context) -> anyhow::Result<()> {
        finish::finish(context, self.hosts.clone()).await
    }

    fn check(&self, dir: &Path) -> anyhow::Result<Vec<Verdict>> {
        check::check(dir)
    }
}
