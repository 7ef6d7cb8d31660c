//! The `append` workload, after Elle's list-append (Kingsbury and Alvaro, 2020). Each transaction
//! reads several lists and appends to some, provided that none has changed. The history must be
//! strictly serializable, so its dependency graph must be acyclic.
//!
//! Long lists are replaced with new ones to keep reads small.

mod check;
mod cycle;
mod graph;
mod lists;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Context as _;
use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{
    Context, Workload, create_mesh, globals, pace, parse_outcome, permission, plain_mesh, recovery,
    run_all, wait_for_replication,
};
use crate::client::{self, Client};
use crate::history::{Operation, Outcome};
use crate::rng::Rng;
use crate::verdict::Verdict;

/// A mesh without proxies, so that writes do not affect traffic.
const MESH: &str = "append";

/// With more clients, most transactions would conflict.
const CLIENTS_PER_NODE: usize = 2;

/// Number of lists in a set.
const KEYS: u64 = 5;
/// Transactions started on a set before moving to the next. Yields about 20 values per list.
const TRANSACTIONS_PER_SET: u64 = 120;
/// Maximum lists per transaction.
const MAX_LISTS: u64 = 3;
/// Probability of appending to each list after the first, which is always appended to.
const APPEND_PERCENT: u64 = 50;
/// Large enough to return all [`KEYS`] lists in one page.
const PAGE_SIZE: u64 = 1000;

/// A client request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
enum Call {
    /// Appends if no list has changed since it was read.
    Commit { lists: Vec<List> },
    /// Reads all lists of a set at one version, from local state if `stale`.
    Read { set: u64, stale: bool },
}

/// A list in a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct List {
    key: String,
    /// The values read; empty if the list does not exist.
    read: Vec<String>,
    etag: Option<u64>,
    appends: Option<String>,
}

/// The response to a [`Call`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
enum Response {
    Applied {
        version: u64,
    },
    /// A list changed since it was read (412), so nothing was written.
    Mismatch,
    Lists {
        version: u64,
        /// The lists that exist.
        lists: BTreeMap<String, Vec<String>>,
    },
}

type Op = Operation<Call, Response>;

/// Operation classes.
const READ: &str = "read";
const STALE_READ: &str = "stale read";
const COMMIT: &str = "commit";
const CLASSES: [&str; 3] = [READ, STALE_READ, COMMIT];

/// Returns a key such as `s3-k1`, whose prefix is unique to the set.
fn key(set: u64, number: u64) -> String {
    format!("s{set}-k{number}")
}

/// The `append` workload.
pub(crate) struct Append;

#[async_trait]
impl Workload for Append {
    fn name(&self) -> &'static str {
        "append"
    }

    fn needs_zones(&self) -> bool {
        false
    }

    async fn prepare(&self, context: &Context) -> anyhow::Result<()> {
        create_mesh(context, MESH).await?;
        wait_for_replication(context, &plain_mesh(MESH).0).await
    }

    async fn run(&self, context: &Context, stop: CancellationToken) -> anyhow::Result<()> {
        let started = Arc::new(Mutex::new(0));
        let mut clients = Vec::new();
        for node in globals(&*context.cluster) {
            for number in 1..=CLIENTS_PER_NODE {
                let actor = Actor::new(context, &node, number, started.clone());
                clients.push(actor.run(stop.clone()));
            }
        }
        run_all(clients).await
    }

    /// Reads every list once more to detect lost appends.
    async fn finish(&self, context: &Context) -> anyhow::Result<()> {
        recovery::wait_for_globals(context, MESH).await?;
        let node = globals(&*context.cluster).into_iter().next().context("no global nodes")?;
        let mut actor = Actor::new(context, &node, 0, Arc::default());
        let mut set = 0;
        while actor.read_set(set, false).await? > 0 {
            set += 1;
        }
        Ok(())
    }

    fn check(&self, dir: &Path) -> anyhow::Result<Vec<Verdict>> {
        check::check(dir)
    }
}

struct Actor {
    context: Context,
    name: String,
    appended: u64,
    rng: Rng,
    client: Client,
    /// Number of transactions started by all clients.
    started: Arc<Mutex<u64>>,
}

impl Actor {
    fn new(context: &Context, node: &str, number: usize, started: Arc<Mutex<u64>>) -> Self {
        let name = format!("{node}/{number}");
        Self {
            rng: Rng::new(context.seed, &format!("append {name}")),
            client: Client::new(context.cluster.clone(), node),
            context: context.clone(),
            name,
            appended: 0,
            started,
        }
    }

    async fn run(mut self, stop: CancellationToken) -> anyhow::Result<()> {
        while !stop.is_cancelled() {
            let set = *self.started() / TRANSACTIONS_PER_SET;
            let done = match self.rng.below(100) {
                0..25 => self.read_set(set, false).await? > 0,
                25..35 => self.read_set(set, true).await? > 0,
                _ => self.transact(set).await?,
            };
            pace(&mut self.rng, done, &stop).await;
        }
        Ok(())
    }

    fn started(&self) -> std::sync::MutexGuard<'_, u64> {
        self.started.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads all lists of a set and returns how many exist.
    async fn read_set(&mut self, set: u64, stale: bool) -> anyhow::Result<usize> {
        let class = if stale { STALE_READ } else { READ };
        let consistency = if stale { "&consistency=stale" } else { "" };
        let path = format!(
            "/meshes/{MESH}/traffic-permissions?size={PAGE_SIZE}&name=s{set}-{consistency}"
        );
        let call = Call::Read { set, stale };
        let pending = self.context.recorder.begin(&self.name, self.client.node(), class, call);
        let read = client::read_outcome(self.client.call(client::Call::get(path)).await);
        let op = self.context.recorder.end(pending, parse_outcome(read, parse_lists))?;
        Ok(match op.outcome.response() {
            Some(Response::Lists { lists, .. }) => lists.len(),
            _ => 0,
        })
    }

    /// Runs one transaction and returns whether it got a definite result.
    async fn transact(&mut self, set: u64) -> anyhow::Result<bool> {
        *self.started() += 1;
        let mut numbers: Vec<u64> = (0..KEYS).collect();
        let mut lists = Vec::new();
        for position in 0..self.rng.between(1, MAX_LISTS) {
            let index = usize::try_from(self.rng.below(numbers.len() as u64))?;
            let key = key(set, numbers.swap_remove(index));
            let path = permission(MESH, &key, "", "").0;
            let read = client::read_outcome(self.client.call(client::Call::get(path)).await);
            let Outcome::Done { response } = read else { return Ok(false) };
            // The only way to guard a missing list is to create it.
            let appends =
                position == 0 || response.status == 404 || self.rng.percent(APPEND_PERCENT);
            let read = if response.status == 404 { Vec::new() } else { values(&response.body)? };
            let appends = appends.then(|| self.next_value());
            lists.push(List { key, read, etag: response.etag, appends });
        }
        let operations: Vec<Value> = lists.iter().map(operation).collect();
        let http = client::Call::post("/_transactions", json!({"operations": operations}));
        let call = Call::Commit { lists };
        let pending = self.context.recorder.begin(&self.name, self.client.node(), COMMIT, call);
        let outcome = match self.client.call(http).await {
            Ok(response) if response.status == 412 => {
                Outcome::Done { response: Response::Mismatch }
            }
            result => parse_outcome(client::write_outcome(result), parse_commit),
        };
        let op = self.context.recorder.end(pending, outcome)?;
        Ok(op.outcome.response().is_some())
    }

    /// Returns a globally unique value.
    fn next_value(&mut self) -> String {
        self.appended += 1;
        format!("{}-{}", self.name.replace('/', "-"), self.appended)
    }
}

/// Builds a conditional put. A list that is only read is written back unchanged, so that its
/// precondition is still checked.
fn operation(list: &List) -> Value {
    let (_, mut body) = permission(MESH, &list.key, "list", "");
    let values = list.read.iter().chain(&list.appends);
    body["sources"] = values.map(|value| json!({"match": {"kuma.io/service": value}})).collect();
    match list.etag {
        Some(etag) => json!({"put": body, "ifMatch": etag}),
        None => json!({"put": body, "ifAbsent": true}),
    }
}

fn values(item: &Value) -> anyhow::Result<Vec<String>> {
    let sources = item["sources"].as_array().with_context(|| format!("no list in {item}"))?;
    let value = |source: &Value| source["match"]["kuma.io/service"].as_str().map(str::to_owned);
    sources
        .iter()
        .map(value)
        .collect::<Option<Vec<_>>>()
        .with_context(|| format!("no list in {item}"))
}

fn parse_commit(response: &client::ApiResponse) -> anyhow::Result<Response> {
    Ok(Response::Applied { version: response.version.context("missing version")? })
}

fn parse_lists(response: &client::ApiResponse) -> anyhow::Result<Response> {
    let version = response.version.context("missing version")?;
    let items = response.body["items"].as_array().context("missing items")?;
    let list = |item: &Value| {
        let name = item["name"].as_str().context("item has no name")?;
        Ok((name.to_owned(), values(item)?))
    };
    let lists = items.iter().map(list).collect::<anyhow::Result<_>>()?;
    Ok(Response::Lists { version, lists })
}
