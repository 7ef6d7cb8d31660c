//! The `zones` workload: writers change policies on the global while readers poll each zone. A zone
//! must never regress or lose a resource that was not deleted. After healing, zones and global must
//! converge in both directions.
//!
//! Each key has a single writer and increasing values, and is never recreated. A key is abandoned
//! after a write with an unknown outcome, which may still apply at any time.

mod check;
mod heal;
mod view;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::{
    Context, Workload, apply, create_mesh, globals, permission, plain_mesh, recovery, requests,
    restore, run_all,
};
use crate::client::{self, Client};
use crate::history::{Operation, Outcome};
use crate::rng::Rng;
use crate::verdict::Verdict;
pub(super) use heal::adopt_fenced_zones;
use view::Reader;

/// A mesh without proxies, so that writes do not affect traffic.
const MESH: &str = "zones";

/// Approximate number of live keys per writer.
const KEYS: usize = 30;

const WRITE_INTERVAL_MS: (u64, u64) = (20, 80);

/// A client request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
enum Call {
    Put {
        key: String,
        value: u64,
    },
    Delete {
        key: String,
    },
    /// Recreates the mesh after the global lost it, so that there are new writes that a fenced zone
    /// must ignore.
    Restore,
    /// Reads the state of a zone control plane.
    View {
        zone: String,
    },
    /// Makes a fenced zone adopt the global.
    Adopt {
        zone: String,
        reason: String,
    },
    /// The final comparison between a zone and the global.
    Compare {
        zone: String,
    },
}

impl Call {
    const CLASSES: [&'static str; 6] = ["put", "delete", "restore", "view", "adopt", "compare"];

    fn class(&self) -> &'static str {
        match self {
            Self::Put { .. } => "put",
            Self::Delete { .. } => "delete",
            Self::Restore => "restore",
            Self::View { .. } => "view",
            Self::Adopt { .. } => "adopt",
            Self::Compare { .. } => "compare",
        }
    }
}

/// Keys and values.
type Values = BTreeMap<String, u64>;

/// The response to a [`Call`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
enum Response {
    Written {
        version: Option<u64>,
    },
    /// The changes since this reader's previous view.
    Viewed {
        /// The zone's local state version.
        version: u64,
        changed: Values,
        missing: Vec<String>,
    },
    Adopted,
    /// Descriptions of the differences; empty if the zone has converged.
    Compared {
        resources: usize,
        differences: Vec<String>,
    },
}

type Op = Operation<Call, Response>;

/// The `zones` workload.
pub(crate) struct Zones;

#[async_trait]
impl Workload for Zones {
    fn name(&self) -> &'static str {
        "zones"
    }

    async fn prepare(&self, context: &Context) -> anyhow::Result<()> {
        let (path, body) = requests::mesh();
        apply(context, &path, body).await?;
        create_mesh(context, MESH).await?;
        heal::wait_for_convergence(context, "initial zone sync").await
    }

    async fn run(&self, context: &Context, stop: CancellationToken) -> anyhow::Result<()> {
        let mut clients: Vec<BoxFuture<'static, anyhow::Result<()>>> = Vec::new();
        for node in globals(&*context.cluster) {
            let rng = Rng::new(context.seed, &format!("zones {node}"));
            let client = Client::new(context.cluster.clone(), node);
            let writer =
                Writer { rng, client, created: 0, value: 0, keys: Vec::new(), mesh_is_lost: false };
            clients.push(Box::pin(writer.run(context.clone(), stop.clone())));
        }
        for (zone, node) in requests::remotes(context) {
            let reader = Reader::new(context, zone, node.name);
            clients.push(Box::pin(reader.run(context.clone(), stop.clone())));
        }
        run_all(clients).await
    }

    async fn finish(&self, context: &Context) -> anyhow::Result<()> {
        restore(context, &[requests::mesh(), plain_mesh(MESH)]).await?;
        recovery::wait_for_globals(context, MESH).await?;
        heal::wait_for_convergence(context, "zones and global converged").await?;
        heal::compare_all(context).await
    }

    fn check(&self, dir: &Path) -> anyhow::Result<Vec<Verdict>> {
        check::check(dir)
    }
}

struct Writer {
    rng: Rng,
    client: Client,
    created: u64,
    value: u64,
    /// Live keys whose writes all have known outcomes.
    keys: Vec<String>,
    mesh_is_lost: bool,
}

impl Writer {
    async fn run(mut self, context: Context, stop: CancellationToken) -> anyhow::Result<()> {
        while !stop.is_cancelled() {
            let (call, is_new) =
                if self.mesh_is_lost { (Call::Restore, false) } else { self.next_call() };
            let node = self.client.node().to_owned();
            let pending = context.recorder.begin(&node, &node, call.class(), call.clone());
            let outcome = self.execute(&call).await;
            self.observe(&call, is_new, &outcome);
            context.recorder.end(pending, outcome)?;
            requests::sleep_or_stop(
                self.rng.between(WRITE_INTERVAL_MS.0, WRITE_INTERVAL_MS.1),
                &stop,
            )
            .await;
        }
        Ok(())
    }

    /// Returns the next call and whether it creates a key.
    fn next_call(&mut self) -> (Call, bool) {
        let at_capacity = self.keys.len() > KEYS;
        if self.keys.is_empty() || (!at_capacity && self.rng.percent(30)) {
            self.created += 1;
            self.value += 1;
            let key = format!("{}-{}", self.client.node(), self.created);
            return (Call::Put { key, value: self.value }, true);
        }
        let index = usize::try_from(self.rng.below(self.keys.len() as u64)).unwrap_or_default();
        let key = self.keys[index].clone();
        if at_capacity || self.rng.percent(15) {
            return (Call::Delete { key }, false);
        }
        self.value += 1;
        (Call::Put { key, value: self.value }, false)
    }

    async fn execute(&mut self, call: &Call) -> Outcome<Response> {
        let http = match call {
            Call::Put { key, value } => {
                let (path, body) = permission(MESH, key, "zones", &view::service(*value));
                client::Call::put(path, body)
            }
            Call::Delete { key } => client::Call::delete(permission(MESH, key, "", "").0),
            Call::Restore => {
                let (path, body) = plain_mesh(MESH);
                client::Call::put(path, body)
            }
            Call::View { .. } | Call::Adopt { .. } | Call::Compare { .. } => {
                return Outcome::Rejected { reason: "not a write".to_owned() };
            }
        };
        match client::write_outcome(self.client.call(http).await) {
            Outcome::Done { response } => {
                Outcome::Done { response: Response::Written { version: response.version } }
            }
            Outcome::Rejected { reason } => Outcome::Rejected { reason },
            Outcome::Unknown { reason } => Outcome::Unknown { reason },
        }
    }

    /// Updates the live keys from a call's outcome.
    fn observe(&mut self, call: &Call, is_new: bool, outcome: &Outcome<Response>) {
        self.mesh_is_lost = match (call, outcome) {
            (Call::Put { .. }, Outcome::Rejected { reason }) => reason.starts_with("404 mesh"),
            (Call::Restore, Outcome::Rejected { .. }) => true,
            _ => false,
        };
        match (call, outcome) {
            (Call::Put { key, .. }, Outcome::Done { .. }) if is_new => self.keys.push(key.clone()),
            (Call::Delete { key }, Outcome::Done { .. } | Outcome::Unknown { .. })
            | (Call::Put { key, .. }, Outcome::Unknown { .. }) => {
                self.keys.retain(|k| k != key);
            }
            // The key was lost in a rollback. Abandon it, since keys are never recreated.
            (Call::Delete { key }, Outcome::Rejected { reason }) if reason.starts_with("404") => {
                self.keys.retain(|k| k != key);
            }
            _ => {}
        }
    }
}

/// Interval between a reader's views.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
