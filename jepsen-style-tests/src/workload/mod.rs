//! Client workloads and their checkers.

mod admission;
mod append;
pub(crate) mod availability;
mod churn;
mod membership;
mod order;
pub(crate) mod recovery;
mod register;
mod requests;
mod set;
pub(crate) mod slow_disk;
mod steady;
mod traffic;
mod transaction;
mod watch;
mod zones;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use async_trait::async_trait;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub(crate) use self::requests::WORKLOADS;
use crate::client::{self, Client};
use crate::cluster::{Cluster, Environment, Role, Shape};
use crate::history::{Operation, Outcome, Recorder};
use crate::nemesis;
use crate::rng::Rng;
use crate::verdict::{CheckResult, Verdict};

/// The environment in which a workload runs.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) recorder: Recorder,
    pub(crate) seed: u64,
    /// Time allowed for the system to recover after healing.
    pub(crate) recovery_timeout: Duration,
}

/// A test scenario and its checkers. See [`all`] for the implementations.
#[async_trait]
pub(crate) trait Workload: Send + Sync {
    fn name(&self) -> &'static str;

    /// Returns whether the workload needs zones and proxies in addition to global nodes.
    fn needs_zones(&self) -> bool {
        true
    }

    /// Returns the number of spare hosts needed for additional global nodes.
    fn spares(&self) -> u8 {
        0
    }

    /// Returns the nodes to start.
    fn shape(&self, west_replicas: u8) -> Shape {
        if self.needs_zones() {
            Shape::Zones { west_replicas }
        } else {
            Shape::Globals { spares: self.spares() }
        }
    }

    /// Returns the reason the workload cannot run under `nemesis`, if any.
    fn incompatibility(&self, nemesis: &str) -> Option<String> {
        if self.needs_zones() && nemesis::environment(nemesis) != Environment::Local {
            return Some(format!(
                "nemesis {nemesis} is incompatible with test {}, whose deadlines assume fast links \
                 and disks; use the zone-register test",
                self.name()
            ));
        }

        let lost = nemesis::loses_history(nemesis) && !self.needs_zones();
        lost.then(|| {
            format!(
                "nemesis {nemesis} loses acknowledged writes by design and is incompatible \
                 with test {}; use the zones test",
                self.name()
            )
        })
    }

    /// Creates the required resources before any fault. An error is a harness failure.
    async fn prepare(&self, context: &Context) -> anyhow::Result<()>;

    /// Runs the clients under faults until `stop`. An error is a harness failure.
    async fn run(&self, context: &Context, stop: CancellationToken) -> anyhow::Result<()>;

    /// Waits for quiescence after healing, records the wait as a `recovery` operation, and performs
    /// the final reads.
    async fn finish(&self, context: &Context) -> anyhow::Result<()>;

    /// Checks a run directory (`crate::run`) without contacting the cluster.
    fn check(&self, dir: &Path) -> anyhow::Result<Vec<Verdict>>;
}

/// Returns all workloads.
pub(crate) fn all() -> Vec<Box<dyn Workload>> {
    vec![
        Box::new(register::Register),
        Box::new(register::ZoneRegister),
        Box::new(admission::Admission),
        Box::new(membership::Membership::default()),
        Box::new(set::Set),
        Box::new(transaction::Transaction),
        Box::new(append::Append),
        Box::new(watch::Watch::default()),
        Box::new(zones::Zones),
        Box::new(traffic::Traffic),
        Box::new(churn::Churn::default()),
    ]
}

/// Time allowed for a healthy cluster to accept a setup write.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the names of the global nodes.
pub(crate) fn globals(cluster: &dyn Cluster) -> Vec<String> {
    let globals = cluster.nodes().iter().filter(|node| node.role == Role::Global);
    globals.map(|node| node.name.clone()).collect()
}

/// Applies a resource during setup, retrying until a global node accepts it.
pub(crate) async fn apply(context: &Context, path: &str, body: Value) -> anyhow::Result<()> {
    let started = Instant::now();
    while let Err(last_error) = apply_once(context, path, &body).await {
        if started.elapsed() > PREPARE_TIMEOUT {
            bail!("{path} was not accepted within {} s: {last_error}", PREPARE_TIMEOUT.as_secs());
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

/// Tries each global node once. Returns the last error if all fail.
async fn apply_once(context: &Context, path: &str, body: &Value) -> Result<(), String> {
    call_any_global(context, client::Call::put(path, body.clone())).await.map(drop)
}

async fn call_any_global(context: &Context, call: client::Call) -> Result<u16, String> {
    let mut last_error = "no global nodes".to_owned();
    for node in globals(&*context.cluster) {
        let mut client = Client::new(context.cluster.clone(), node.clone());
        let result = client.call(call.clone()).await;
        // A 404 counts as a successful read.
        let outcome = match call.is_read() {
            true => client::read_outcome(result),
            false => client::write_outcome(result),
        };
        match outcome {
            Outcome::Done { response } => return Ok(response.status),
            Outcome::Rejected { reason } | Outcome::Unknown { reason } => {
                last_error = format!("{node}: {reason}")
            }
        }
    }
    Err(last_error)
}

/// Reapplies the `required` (path, body) pairs lost to a rollback or wipe, then makes fenced zones
/// adopt the global.
async fn restore(context: &Context, required: &[(String, Value)]) -> anyhow::Result<()> {
    recovery::wait_until(context, "required resources restored", || async {
        for (path, body) in required {
            if call_any_global(context, client::Call::get(path)).await? == 404 {
                apply_once(context, path, body).await?;
            }
        }
        Ok(())
    })
    .await?;
    zones::adopt_fenced_zones(context).await
}

/// Creates a mesh for resources that match no proxy.
async fn create_mesh(context: &Context, name: &str) -> anyhow::Result<()> {
    let (path, body) = plain_mesh(name);
    apply(context, &path, body).await
}

/// Waits until `path` is visible on every global node, even to stale reads.
async fn wait_for_replication(context: &Context, path: &str) -> anyhow::Result<()> {
    let started = Instant::now();
    for node in globals(&*context.cluster) {
        let mut client = Client::new(context.cluster.clone(), node.clone());
        // A linearizable read waits until the node has caught up with the leader.
        while !client
            .call(client::Call::get(path))
            .await
            .is_ok_and(|response| response.is_success())
        {
            if started.elapsed() > PREPARE_TIMEOUT {
                bail!("{node} did not serve {path} within {} s", PREPARE_TIMEOUT.as_secs());
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
    Ok(())
}

fn plain_mesh(name: &str) -> (String, Value) {
    (format!("/meshes/{name}"), json!({"type": "Mesh", "name": name}))
}

/// Returns the path and body of a TrafficPermission that matches no proxy and stores `value` as its
/// source service.
fn permission(mesh: &str, name: &str, key: &str, value: &str) -> (String, Value) {
    let body = json!({
        "type": "TrafficPermission", "mesh": mesh, "name": name,
        "sources": [{"match": {"kuma.io/service": value}}],
        "destinations": [{"match": {"kuma.io/service": key}}],
    });
    (format!("/meshes/{mesh}/traffic-permissions/{name}"), body)
}

/// Returns the value stored by [`permission`].
fn service(item: &Value) -> Option<&str> {
    item["sources"][0]["match"]["kuma.io/service"].as_str()
}

/// Prefix of the reason recorded for a malformed response.
const MALFORMED: &str = "malformed response";

/// Parses a successful response. A malformed one violates the API and is recorded as unknown, so
/// that [`check_well_formed`] reports it.
fn parse_outcome<A>(
    outcome: Outcome<client::ApiResponse>,
    parse: fn(&client::ApiResponse) -> anyhow::Result<A>,
) -> Outcome<A> {
    match outcome {
        Outcome::Done { response } => match parse(&response) {
            Ok(response) => Outcome::Done { response },
            Err(reason) => Outcome::Unknown { reason: format!("{MALFORMED}: {reason:#}") },
        },
        Outcome::Rejected { reason } => Outcome::Rejected { reason },
        Outcome::Unknown { reason } => Outcome::Unknown { reason },
    }
}

/// Checks that no response was malformed.
fn check_well_formed<C, A>(ops: &[Operation<C, A>]) -> Verdict {
    let malformed = ops.iter().find_map(|op| match &op.outcome {
        Outcome::Unknown { reason } if reason.starts_with(MALFORMED) => Some((op.id, reason)),
        _ => None,
    });
    let result = match malformed {
        None => CheckResult::Held,
        Some((id, reason)) => {
            CheckResult::Violated { reason: reason.clone(), operations: vec![id] }
        }
    };
    Verdict { checker: "well-formed responses".to_owned(), result, stats: Vec::new() }
}

/// A violation and the operations that demonstrate it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Violation {
    reason: String,
    operations: Vec<u64>,
}

/// Combines violations into a result that carries the operations of the first.
fn to_result(violations: &[Violation]) -> CheckResult {
    const MAX_REPORTED: usize = 5;
    match violations.first() {
        None => CheckResult::Held,
        Some(first) => CheckResult::Violated {
            reason: violations
                .iter()
                .take(MAX_REPORTED)
                .map(|v| &*v.reason)
                .collect::<Vec<_>>()
                .join(". "),
            operations: first.operations.clone(),
        },
    }
}

/// Sleeps between calls, backing off after a failure to avoid flooding the node.
async fn pace(rng: &mut Rng, done: bool, stop: &CancellationToken) {
    let millis = if done { rng.between(5, 25) } else { rng.between(50, 150) };
    let delay = tokio::time::sleep(Duration::from_millis(millis));
    tokio::select! {
        () = delay => {}
        () = stop.cancelled() => {}
    }
}

/// Runs all clients to completion. The first error or panic aborts the rest.
pub(crate) async fn run_all<F>(clients: Vec<F>) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    let mut tasks: JoinSet<anyhow::Result<()>> = clients.into_iter().collect();
    while let Some(result) = tasks.join_next().await {
        result.context("a client panicked")??;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn client_failure_aborts_other_clients() {
        async fn client(number: u8) -> anyhow::Result<()> {
            match number {
                0 => std::future::pending().await,
                1 => panic!("harness bug"),
                _ => bail!("no connection"),
            }
        }
        let error = run_all(vec![client(0), client(1)]).await.unwrap_err().to_string();
        assert!(error.contains("panicked"), "{error}");
        let error = run_all(vec![client(0), client(2)]).await.unwrap_err().to_string();
        assert_eq!(error, "no connection");
        run_all(Vec::<std::future::Ready<anyhow::Result<()>>>::new()).await.unwrap();
    }
}
