//! The `churn` workload: proxies join and leave both zones while clients send requests to their
//! services.

mod check;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Mutex, OnceLock, PoisonError};

use async_trait::async_trait;
use futures::future::BoxFuture;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::requests::{self, Lane, Pair, WORKLOADS, probe_all, remotes, sleep_or_stop};
use super::{Context, Workload, apply, globals, recovery, restore, run_all};
use crate::client::{self, Client};
use crate::history::{Operation, Outcome};
use crate::rng::Rng;
use crate::verdict::Verdict;

/// Interval between requests in one lane.
const REQUEST_INTERVAL_MS: (u64, u64) = (200, 320);
/// Interval between Dataplane listings on each control plane.
const POLL_INTERVAL_MS: u64 = 400;
/// Sometimes exceeds the deadline for a new proxy to receive traffic.
const UPTIME_MS: (u64, u64) = (6000, check::JOIN_DEADLINE / 1000 + 3000);
/// Sometimes exceeds the deadline for the proxy's Dataplane to be deleted.
const DOWNTIME_MS: (u64, u64) = (500, check::LEAVE_DEADLINE / 1000 + 3000);
/// Requests per lane after recovery.
const FINAL_REQUESTS: usize = 5;

const CHANGE_CLASSES: [&str; 2] = ["join", "leave"];
const LIST: &str = "dataplanes";
const FINAL_LIST: &str = "final dataplanes";

/// A join (`true`) or leave (`false`). The operation's node is the proxy's workload.
type ChangeOp = Operation<bool, Value>;
/// A listing of Dataplane names. The call holds the expected names, if known.
type ListOp = Operation<Option<BTreeSet<String>>, BTreeSet<String>>;

/// The `churn` workload.
#[derive(Default)]
pub(crate) struct Churn {
    /// The running spare workloads.
    joined: Mutex<BTreeSet<&'static str>>,
    /// Preexisting Dataplanes that belong to no workload, such as the lab's gateway, by zone.
    unmanaged: OnceLock<BTreeMap<String, BTreeSet<String>>>,
}

impl Churn {
    fn joined(&self) -> BTreeSet<&'static str> {
        self.joined.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Repeatedly starts and stops one spare workload.
    async fn churn(
        &self,
        context: &Context,
        spare: &'static str,
        stop: &CancellationToken,
    ) -> anyhow::Result<()> {
        let mut rng = Rng::new(context.seed, &format!("churn {spare}"));
        while !stop.is_cancelled() {
            sleep_or_stop(rng.between(DOWNTIME_MS.0, DOWNTIME_MS.1), stop).await;
            if stop.is_cancelled() {
                break;
            }
            self.change(context, spare, true).await?;
            let leaving = stop.child_token();
            let traffic = send_requests(context, spare, leaving.clone());
            let timer = async {
                sleep_or_stop(rng.between(UPTIME_MS.0, UPTIME_MS.1), stop).await;
                leaving.cancel();
                Ok(())
            };
            futures::try_join!(traffic, timer)?;
            if stop.is_cancelled() {
                break;
            }
            self.change(context, spare, false).await?;
        }
        Ok(())
    }

    async fn change(
        &self,
        context: &Context,
        spare: &'static str,
        joins: bool,
    ) -> anyhow::Result<()> {
        let client = format!("churn {spare}");
        let pending =
            context.recorder.begin(&client, spare, CHANGE_CLASSES[usize::from(!joins)], joins);
        if joins {
            context.cluster.join(spare).await?;
        } else {
            context.cluster.leave(spare).await?;
        }
        let mut joined = self.joined.lock().unwrap_or_else(PoisonError::into_inner);
        if joins {
            joined.insert(spare);
        } else {
            joined.remove(spare);
        }
        drop(joined);
        context.recorder.end(pending, Outcome::Done { response: Value::Null })?;
        Ok(())
    }

    /// Returns the caller and service pairs of all running workloads.
    fn pairs(&self) -> Vec<Pair> {
        let joined = self.joined();
        requests::pairs(|workload| !workload.spare || joined.contains(workload.name))
    }

    /// Returns the expected Dataplanes of one zone, or of all zones.
    fn running(&self, context: &Context, zone: Option<&str>) -> BTreeSet<String> {
        let joined = self.joined();
        let is_running = |name: &str| {
            WORKLOADS.iter().any(|w| w.name == name && (!w.spare || joined.contains(w.name)))
        };
        let nodes = context.cluster.nodes().iter().filter(|node| {
            is_running(&node.name) && (zone.is_none() || node.zone.as_deref() == zone)
        });
        let unmanaged = self.unmanaged.get().into_iter().flatten();
        let unmanaged =
            unmanaged.filter(|(owner, _)| zone.is_none_or(|zone| zone == owner.as_str()));
        let unmanaged = unmanaged.flat_map(|(_, names)| names.iter().cloned());
        nodes.map(|node| node.name.clone()).chain(unmanaged).collect()
    }

    /// Returns the expected Dataplanes for each control plane.
    fn expected(&self, context: &Context) -> Vec<(String, BTreeSet<String>)> {
        let all = self.running(context, None);
        let zones = remotes(context).into_iter();
        let zones = zones.map(|(zone, node)| (node.name, self.running(context, Some(&zone))));
        let globals = globals(&*context.cluster).into_iter().map(|node| (node, all.clone()));
        zones.chain(globals).collect()
    }
}

#[async_trait]
impl Workload for Churn {
    fn name(&self) -> &'static str {
        "churn"
    }

    async fn prepare(&self, context: &Context) -> anyhow::Result<()> {
        let (path, body) = requests::mesh();
        apply(context, &path, body).await?;
        let (path, body) = requests::allow_all();
        apply(context, &path, body).await?;
        requests::wait_ready(context, &self.pairs()).await?;
        let mut unmanaged = BTreeMap::new();
        for (zone, node) in remotes(context) {
            let listed = list(&mut Client::new(context.cluster.clone(), node.name.clone())).await;
            let mut names = listed.map_err(|reason| anyhow::anyhow!("{}: {reason}", node.name))?;
            names.retain(|name| WORKLOADS.iter().all(|workload| workload.name != name));
            unmanaged.insert(zone, names);
        }
        // `prepare` runs only once.
        self.unmanaged.get_or_init(|| unmanaged);
        Ok(())
    }

    async fn run(&self, context: &Context, stop: CancellationToken) -> anyhow::Result<()> {
        requests::record_nodes(context)?;
        let mut clients: Vec<BoxFuture<'static, anyhow::Result<()>>> = Vec::new();
        for lane in Lane::for_pairs(context, &self.pairs()) {
            clients.push(Box::pin(lane.run(context.clone(), REQUEST_INTERVAL_MS, stop.clone())));
        }
        let remotes = remotes(context).into_iter().map(|(_, node)| node.name);
        for node in remotes.chain(globals(&*context.cluster)) {
            clients.push(Box::pin(poll_dataplanes(context.clone(), node, stop.clone())));
        }
        let exists = |name: &str| context.cluster.nodes().iter().any(|node| node.name == name);
        let spares = WORKLOADS.iter().filter(|w| w.spare && exists(w.name));
        let churning = spares.map(|w| self.churn(context, w.name, &stop));
        futures::try_join!(run_all(clients), futures::future::try_join_all(churning))?;
        Ok(())
    }

    async fn finish(&self, context: &Context) -> anyhow::Result<()> {
        restore(context, &[requests::mesh(), requests::allow_all()]).await?;
        recovery::wait_until(context, "Dataplanes match running proxies", || async {
            for (node, expected) in self.expected(context) {
                let mut client = Client::new(context.cluster.clone(), node.clone());
                let listed =
                    list(&mut client).await.map_err(|reason| format!("{node}: {reason}"))?;
                if listed != expected {
                    return Err(format!("{node} has {listed:?}, expected {expected:?}"));
                }
            }
            Ok(())
        })
        .await?;
        let pairs = self.pairs();
        recovery::wait_until(context, "all services reachable", || probe_all(context, &pairs))
            .await?;
        for mut lane in Lane::for_pairs(context, &pairs) {
            for _ in 0..FINAL_REQUESTS {
                lane.request(context).await?;
            }
        }
        for (node, expected) in self.expected(context) {
            let mut client = Client::new(context.cluster.clone(), node.clone());
            record(context, &mut client, FINAL_LIST, Some(expected)).await?;
        }
        Ok(())
    }

    fn check(&self, dir: &Path) -> anyhow::Result<Vec<Verdict>> {
        check::check(dir)
    }
}

/// Sends requests from a new workload, from its first success until it leaves.
async fn send_requests(
    context: &Context,
    spare: &'static str,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let pairs = requests::pairs(|workload| workload.name == spare);
    if pairs.is_empty() {
        return Ok(());
    }
    while probe_all(context, &pairs).await.is_err() {
        if stop.is_cancelled() {
            return Ok(());
        }
        sleep_or_stop(POLL_INTERVAL_MS, &stop).await;
    }
    let lanes = Lane::for_pairs(context, &pairs).into_iter();
    let running = lanes.map(|lane| lane.run(context.clone(), REQUEST_INTERVAL_MS, stop.clone()));
    futures::future::try_join_all(running).await?;
    Ok(())
}

async fn poll_dataplanes(
    context: Context,
    node: String,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut client = Client::new(context.cluster.clone(), node);
    while !stop.is_cancelled() {
        record(&context, &mut client, LIST, None).await?;
        sleep_or_stop(POLL_INTERVAL_MS, &stop).await;
    }
    Ok(())
}

async fn record(
    context: &Context,
    client: &mut Client,
    class: &str,
    expected: Option<BTreeSet<String>>,
) -> anyhow::Result<()> {
    let name = format!("dataplanes at {}", client.node());
    let pending = context.recorder.begin(&name, client.node(), class, expected);
    let outcome = match list(client).await {
        Ok(response) => Outcome::Done { response },
        Err(reason) => Outcome::Rejected { reason },
    };
    context.recorder.end(pending, outcome)?;
    Ok(())
}

/// Lists Dataplanes by their zone-local names. Excludes those labeled silent: a proxy that could
/// not deregister is retained as a last resort for a few minutes.
async fn list(client: &mut Client) -> Result<BTreeSet<String>, String> {
    let path = format!("/meshes/{}/dataplanes?size=1000&consistency=stale", requests::MESH);
    let response =
        client.call(client::Call::get(path)).await.map_err(|reason| reason.to_string())?;
    if !response.is_success() {
        return Err(response.detail());
    }
    let items = response.body["items"].as_array().ok_or("missing items")?;
    let active = items.iter().filter(|item| item["labels"]["higuma.io/silent"].is_null());
    let names = active.map(|item| {
        let name =
            item["labels"]["kuma.io/display-name"].as_str().or_else(|| item["name"].as_str());
        name.map(str::to_owned).ok_or_else(|| "Dataplane has no name".to_owned())
    });
    names.collect()
}
