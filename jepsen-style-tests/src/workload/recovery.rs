//! Recovery checks that run after all faults are healed.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::{Value, json};

use super::{Context, globals, permission};
use crate::client::{self, CallError, Client};
use crate::detection;
use crate::history::{self, Operation, Outcome};
use crate::run::{FaultEvent, RunDir};
use crate::verdict::{CheckResult, Verdict};

/// Operation class of recovery waits.
pub(crate) const CLASS: &str = "recovery";

/// Restart, election and catch-up take seconds; the rest is margin for a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Shorter, because some mutants leave a cluster that never recovers.
pub(crate) const MUTANT_TIMEOUT: Duration = Duration::from_secs(20);

/// After this time a dead process ends the wait, since nothing will restart it.
const DEAD_PROCESS_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Polls `check` until it succeeds or the recovery timeout expires, and records the wait as an
/// operation of class [`CLASS`].
pub(crate) async fn wait_until<F>(
    context: &Context,
    condition: &str,
    check: impl FnMut() -> F,
) -> anyhow::Result<()>
where
    F: Future<Output = Result<(), String>>,
{
    wait_ignoring(context, &[], condition, check).await
}

/// Like [`wait_until`], but tolerates dead processes on the `ignored` nodes.
pub(crate) async fn wait_ignoring<F>(
    context: &Context,
    ignored: &[String],
    condition: &str,
    mut check: impl FnMut() -> F,
) -> anyhow::Result<()>
where
    F: Future<Output = Result<(), String>>,
{
    let started = Instant::now();
    let pending = context.recorder.begin("harness", "all", CLASS, condition.to_owned());
    let outcome = loop {
        match check().await {
            Ok(()) => break Outcome::Done { response: Value::Null },
            Err(reason) if started.elapsed() > context.recovery_timeout => {
                break Outcome::Rejected { reason };
            }
            Err(reason) if started.elapsed() > DEAD_PROCESS_TIMEOUT => {
                match dead_processes(context, ignored).await?.first() {
                    Some(dead) => {
                        break Outcome::Rejected { reason: format!("{reason}; dead: {dead}") };
                    }
                    None => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    };
    context.recorder.end(pending, outcome)?;
    Ok(())
}

/// Waits until every global node accepts a write and has applied the others' writes.
pub(crate) async fn wait_for_globals(context: &Context, mesh: &str) -> anyhow::Result<()> {
    wait_for_nodes(context, mesh, &globals(&*context.cluster)).await
}

/// Like [`wait_for_globals`], but only for `nodes`.
pub(crate) async fn wait_for_nodes(
    context: &Context,
    mesh: &str,
    nodes: &[String],
) -> anyhow::Result<()> {
    wait_until(context, "global nodes accept writes and converge", || async {
        let mut newest = 0;
        for (index, node) in nodes.iter().enumerate() {
            let mut client = Client::new(context.cluster.clone(), node.clone());
            let name = format!("recovered-{index}");
            let (path, body) = permission(mesh, &name, "recovered", node);
            let result = client.call(client::Call::put(path, body)).await;
            let written = client::write_outcome(result);
            let version = written.response().and_then(|response| response.version);
            newest = version.ok_or_else(|| format!("{node}: {written:?}"))?.max(newest);
        }
        for node in nodes {
            let mut client = Client::new(context.cluster.clone(), node.clone());
            let path = format!("/meshes/{mesh}?consistency=stale");
            let read = client::read_outcome(client.call(client::Call::get(path)).await);
            let version = read.response().and_then(|response| response.version);
            if version.is_none_or(|version| version < newest) {
                return Err(format!("{node} is at {version:?}, others at {newest}"));
            }
        }
        for node in nodes {
            let mut client = Client::new(context.cluster.clone(), node.clone());
            check_not_diverged(node, client.call(client::Call::get("/_cluster")).await)?;
        }
        Ok(())
    })
    .await
}

/// Checks that `node` reports no state divergence.
fn check_not_diverged(
    node: &str,
    result: Result<client::ApiResponse, CallError>,
) -> Result<(), String> {
    let response = result.map_err(|error| format!("{node}: {error}"))?;
    match response.body["diverged"].as_array() {
        Some(diverged) if diverged.is_empty() => Ok(()),
        Some(diverged) => Err(format!("nodes diverged at the same version: {diverged:?}")),
        None => Err(format!("{node}: response is missing `diverged`")),
    }
}

/// Checks that all recovery waits succeeded.
pub(crate) fn verdict(dir: &Path) -> anyhow::Result<Verdict> {
    let waits: Vec<Operation> = history::read_classes(&RunDir::open(dir).history(), &[CLASS])?;
    let mut result = CheckResult::Held;
    if waits.is_empty() {
        result = CheckResult::Undecided { reason: "no recovery wait was recorded".to_owned() };
    }
    let unhealed = |event: &&FaultEvent| event.installed.is_some() && event.healed.is_none();
    let faults = RunDir::open(dir).faults()?;
    let active_fault = faults.iter().find(unhealed).map(|event| event.fault.to_string());
    let mut stats = Vec::new();
    for wait in &waits {
        let condition = wait.call.as_str().unwrap_or_default();
        let elapsed_ms = (wait.end - wait.start) / 1000;
        stats.push((
            condition.to_owned(),
            format!("{}.{:03} s", elapsed_ms / 1000, elapsed_ms % 1000),
        ));
        if let Outcome::Rejected { reason } | Outcome::Unknown { reason } = &wait.outcome {
            let reason =
                format!("not recovered {elapsed_ms} ms after healing: {condition}: {reason}");
            result = match &active_fault {
                None => CheckResult::Violated { reason, operations: vec![wait.id] },
                Some(fault) => CheckResult::Undecided {
                    reason: format!("{reason}; `{fault}` could not be healed"),
                },
            };
        }
    }
    stats.extend(detection::stats(&RunDir::open(dir))?);
    Ok(Verdict { checker: "recovers".to_owned(), result, stats })
}

/// Operation class of the final liveness check.
const ALIVE: &str = "alive";

/// Records the processes that exited unexpectedly.
pub(crate) async fn record_alive(context: &Context) -> anyhow::Result<()> {
    let pending = context.recorder.begin("harness", "all", ALIVE, Value::Null);
    let response = dead_processes(context, &[]).await?;
    context.recorder.end(pending, Outcome::Done { response })?;
    Ok(())
}

/// Operation class of the load average sample.
const LOAD: &str = "load";

/// Above this load, CPU starvation makes elections fail. A single run on two cores stays below half
/// of it.
const MAX_LOAD_PER_CORE: f64 = 4.0;

/// Records the one-minute load average.
pub(crate) fn record_load(context: &Context) -> anyhow::Result<()> {
    let pending = context.recorder.begin("harness", "all", LOAD, Value::Null);
    let text = std::fs::read_to_string("/proc/loadavg").context("failed to read /proc/loadavg")?;
    let load: f64 = text.split(' ').next().unwrap_or_default().parse()?;
    let cores = std::thread::available_parallelism()?.get();
    let response = json!({"load": load, "cores": cores});
    context.recorder.end(pending, Outcome::Done { response })?;
    Ok(())
}

/// Describes the load if it was too high for timings to be meaningful.
pub(crate) fn overload(dir: &RunDir) -> anyhow::Result<Option<String>> {
    let loads: Vec<Operation> = history::read_classes(&dir.history(), &[LOAD])?;
    let sample = loads.last().and_then(|op| op.outcome.response());
    let Some(sample) = sample else { return Ok(None) };
    let (load, cores) = (sample["load"].as_f64(), sample["cores"].as_f64());
    let (Some(load), Some(cores)) = (load, cores) else { return Ok(None) };
    Ok((load > MAX_LOAD_PER_CORE * cores).then(|| format!("a load of {load} on {cores} cores")))
}

/// Returns the nodes with dead processes, and their last log lines.
async fn dead_processes(context: &Context, ignored: &[String]) -> anyhow::Result<Vec<Value>> {
    let alive = context.cluster.alive().await?;
    let dead =
        alive.iter().filter(|status| !status.dead.is_empty() && !ignored.contains(&status.node));
    Ok(dead.map(|node| json!({"node": node.node, "dead": node.dead})).collect())
}

/// Checks that no process exited unexpectedly.
pub(crate) fn check_alive(dir: &Path) -> anyhow::Result<Verdict> {
    let checks: Vec<Operation> = history::read_classes(&RunDir::open(dir).history(), &[ALIVE])?;
    let result = match checks.last().map(|check| (check, check.outcome.response())) {
        Some((_, Some(Value::Array(dead)))) if dead.is_empty() => CheckResult::Held,
        Some((check, Some(Value::Array(dead)))) => {
            let names: Vec<String> = dead.iter().map(ToString::to_string).collect();
            let reason = format!("exited unexpectedly: {}", names.join("; "));
            CheckResult::Violated { reason, operations: vec![check.id] }
        }
        _ => CheckResult::Undecided { reason: "no liveness check was recorded".to_owned() },
    };
    Ok(Verdict { checker: "no unexpected exits".to_owned(), result, stats: Vec::new() })
}
