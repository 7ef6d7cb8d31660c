//! The `traffic` workload: steady DNS queries and HTTP requests within and across zones, on reused
//! and new connections, while an operator changes permissions and routes and rotates keys.

mod check;
mod keys;
mod names;
mod operator;
mod policy;
mod timeline;

use std::collections::BTreeMap;
use std::path::Path;

use async_trait::async_trait;
use futures::future::BoxFuture;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::requests::{
    self, Lane, Pair, ZoneProgress, probe_all, progress, remotes, sleep_or_stop,
};
use super::{Context, Workload, apply, globals, recovery, restore, run_all};
use crate::client::Client;
use crate::history::{Operation, Outcome};
use crate::verdict::Verdict;
use names::Resolver;
use operator::Operator;
use policy::{Kind, Policy};

/// Interval per lane. Six lanes send about 25 requests per second.
const REQUEST_INTERVAL_MS: (u64, u64) = (180, 280);
/// Interval between progress polls on each control plane.
const POLL_INTERVAL_MS: u64 = 250;
/// Requests per lane after recovery.
const FINAL_REQUESTS: usize = 5;

/// Progress by zone, as reported by one control plane.
type ProgressReport = BTreeMap<String, ZoneProgress>;
type ProgressOp = Operation<Value, ProgressReport>;
/// Operation class of progress polls.
const PROGRESS: &str = "progress";

/// The `traffic` workload.
pub(crate) struct Traffic;

fn pairs() -> Vec<Pair> {
    requests::pairs(|workload| !workload.spare)
}

#[async_trait]
impl Workload for Traffic {
    fn name(&self) -> &'static str {
        "traffic"
    }

    async fn prepare(&self, context: &Context) -> anyhow::Result<()> {
        let (path, body) = requests::mesh();
        apply(context, &path, body).await?;
        for kind in Kind::ALL {
            apply(context, &kind.path(), Policy::permissive(kind).resource(0)).await?;
        }
        requests::wait_ready(context, &pairs()).await?;
        for mut resolver in resolvers(context) {
            resolver.wait_ready(context).await?;
        }
        Ok(())
    }

    async fn run(&self, context: &Context, stop: CancellationToken) -> anyhow::Result<()> {
        requests::record_nodes(context)?;
        let mut clients: Vec<BoxFuture<'static, anyhow::Result<()>>> = Vec::new();
        for lane in Lane::for_pairs(context, &pairs()) {
            clients.push(Box::pin(lane.run(context.clone(), REQUEST_INTERVAL_MS, stop.clone())));
        }
        for resolver in resolvers(context) {
            clients.push(Box::pin(resolver.run(context.clone(), stop.clone())));
        }
        let remotes = remotes(context).into_iter().map(|(_, node)| node.name);
        for node in remotes.chain(globals(&*context.cluster)) {
            clients.push(Box::pin(poll_progress(context.clone(), node, stop.clone())));
        }
        clients.push(Box::pin(keys::rotate(context.clone(), stop.clone())));
        let operator = Operator::new(context, 1)?;
        clients.push(Box::pin(operator.run(context.clone(), stop)));
        run_all(clients).await
    }

    async fn finish(&self, context: &Context) -> anyhow::Result<()> {
        let permissive = Kind::ALL.map(|kind| (kind.path(), Policy::permissive(kind).resource(0)));
        restore(context, &[&[requests::mesh()], &permissive[..]].concat()).await?;
        // Use sequence numbers that cannot collide with those of the fault phase.
        let operator = tokio::sync::Mutex::new(Operator::new(context, 1_000_000)?);
        recovery::wait_until(context, "permissive policies restored", || async {
            let mut operator = operator.lock().await;
            for kind in Kind::ALL {
                let changed = operator.step(context, Policy::permissive(kind)).await;
                let changed = changed.map_err(|reason| format!("{reason:#}"))?;
                changed.ok_or_else(|| format!("failed to write {}", kind.class()))?;
            }
            Ok(())
        })
        .await?;
        recovery::wait_until(context, "all keys rotated", || keys::rotate_all(context)).await?;
        let pairs = pairs();
        recovery::wait_until(context, "all services reachable", || probe_all(context, &pairs))
            .await?;
        for mut lane in Lane::for_pairs(context, &pairs) {
            for _ in 0..FINAL_REQUESTS {
                lane.request(context).await?;
            }
        }
        for mut resolver in resolvers(context) {
            for _ in 0..4 {
                resolver.resolve_next(context).await?;
            }
        }
        Ok(())
    }

    fn check(&self, dir: &Path) -> anyhow::Result<Vec<Verdict>> {
        check::check(dir)
    }
}

/// Creates a resolver per zone control plane, on the zone's first calling workload.
fn resolvers(context: &Context) -> Vec<Resolver> {
    let first_caller = |zone: &str| {
        let in_zone = |pair: &Pair| {
            let mut nodes = context.cluster.nodes().iter();
            nodes.any(|node| node.name == pair.from && node.zone.as_deref() == Some(zone))
        };
        pairs().into_iter().find(in_zone)
    };
    let resolvers = remotes(context).into_iter().filter_map(|(zone, remote)| {
        first_caller(&zone).map(|pair| Resolver::new(context, pair.from, &remote))
    });
    resolvers.collect()
}

/// Records a control plane's progress reports until `stop`.
async fn poll_progress(
    context: Context,
    node: String,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut client = Client::new(context.cluster.clone(), node.clone());
    let name = format!("progress at {node}");
    while !stop.is_cancelled() {
        let pending = context.recorder.begin(&name, &node, PROGRESS, Value::Null);
        let outcome = match progress(&mut client).await {
            Ok(zones) => Outcome::Done { response: zones.into_iter().collect::<ProgressReport>() },
            Err(reason) => Outcome::Rejected { reason },
        };
        context.recorder.end(pending, outcome)?;
        sleep_or_stop(POLL_INTERVAL_MS, &stop).await;
    }
    Ok(())
}
