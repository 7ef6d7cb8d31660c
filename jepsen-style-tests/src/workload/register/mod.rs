//! The `register` workload: clients on every global node read, write and compare-and-set a few
//! resources. Values are unique, so each read identifies the write it saw.
//!
//! Clients are pinned to a node, so a paused node stalls only its own clients. Keys are replaced
//! after [`OPERATIONS_PER_KEY`] operations to bound the linearizability search.

pub(super) mod check;
mod linear;
mod shrink;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Context as _;
use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::{
    Context, Workload, create_mesh, globals, pace, parse_outcome, permission, recovery, run_all,
    service,
};
use crate::client::{self, Client};
use crate::cluster::Shape;
use crate::history::{Operation, Outcome};
use crate::rng::Rng;
use crate::verdict::Verdict;

/// A mesh without proxies, so that writes do not affect traffic.
pub(super) const MESH: &str = "register";

/// With 3 nodes, concurrency stays below 10 and the linearizability search is fast.
const CLIENTS_PER_NODE: usize = 3;

const KEYS: u64 = 4;

/// The checker handles 10,000 operations in half a second.
const OPERATIONS_PER_KEY: u64 = 3000;

/// A client request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
enum Call {
    Read {
        key: String,
    },
    /// Reads the node's local state.
    StaleRead {
        key: String,
    },
    /// Reads at or after `version`, which some node has acknowledged.
    ReadSince {
        key: String,
        version: u64,
    },
    Write {
        key: String,
        value: String,
    },
    /// Replaces `from`, identified by `etag`, with `value`.
    Swap {
        key: String,
        from: String,
        etag: u64,
        value: String,
    },
}

impl Call {
    fn key(&self) -> &str {
        match self {
            Self::Read { key }
            | Self::StaleRead { key }
            | Self::ReadSince { key, .. }
            | Self::Write { key, .. }
            | Self::Swap { key, .. } => key,
        }
    }

    fn class(&self) -> &'static str {
        match self {
            Self::Read { .. } => "read",
            Self::StaleRead { .. } => "stale read",
            Self::ReadSince { .. } => "read since",
            Self::Write { .. } => "write",
            Self::Swap { .. } => "swap",
        }
    }

    /// Returns the value to write, if any.
    fn value(&self) -> Option<&str> {
        match self {
            Self::Write { value, .. } | Self::Swap { value, .. } => Some(value),
            Self::Read { .. } | Self::StaleRead { .. } | Self::ReadSince { .. } => None,
        }
    }
}

/// The response to a [`Call`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
enum Response {
    /// The value at `version`, or `None` if the resource does not exist.
    Value { version: u64, found: Option<TaggedValue> },
    /// The write was applied.
    Written { version: u64, etag: u64 },
    /// The ETag did not match (412), so nothing was written.
    Mismatch,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct TaggedValue {
    value: String,
    etag: u64,
}

type Op = Operation<Call, Response>;

/// The `register` workload.
pub(crate) struct Register;

/// State shared by all clients: the latest acknowledged version and ETags.
#[derive(Debug, Default)]
pub(super) struct SharedState {
    /// Nodes outside the cluster, whose clients stay idle.
    pub(super) non_members: BTreeSet<String>,
    acknowledged: u64,
    /// The latest observed value of each key.
    last: BTreeMap<String, TaggedValue>,
    /// Number of operations started per key slot.
    started: BTreeMap<u64, u64>,
}

#[async_trait]
impl Workload for Register {
    fn name(&self) -> &'static str {
        "register"
    }

    fn needs_zones(&self) -> bool {
        false
    }

    async fn prepare(&self, context: &Context) -> anyhow::Result<()> {
        create_mesh(context, MESH).await
    }

    async fn run(&self, context: &Context, stop: CancellationToken) -> anyhow::Result<()> {
        run_clients(context, &stop, (CLIENTS_PER_NODE, Arc::default())).await
    }

    async fn finish(&self, context: &Context) -> anyhow::Result<()> {
        recovery::wait_for_globals(context, MESH).await
    }

    fn check(&self, dir: &Path) -> anyhow::Result<Vec<Verdict>> {
        check::check(dir)
    }
}

/// The `register` workload on the three replicas of a standalone zone.
pub(crate) struct ZoneRegister;

#[async_trait]
impl Workload for ZoneRegister {
    fn name(&self) -> &'static str {
        "zone-register"
    }

    fn shape(&self, _west_replicas: u8) -> Shape {
        Shape::StandaloneZone
    }

    fn incompatibility(&self, nemesis: &str) -> Option<String> {
        const NEMESES: [&str; 3] = ["wan", "slow-disk", "mixed"];
        if NEMESES.contains(&nemesis) {
            return None;
        }
        Some(format!("test zone-register supports only the nemeses {}", NEMESES.join(", ")))
    }

    async fn prepare(&self, context: &Context) -> anyhow::Result<()> {
        Register.prepare(context).await
    }

    async fn run(&self, context: &Context, stop: CancellationToken) -> anyhow::Result<()> {
        Register.run(context, stop).await
    }

    async fn finish(&self, context: &Context) -> anyhow::Result<()> {
        Register.finish(context).await
    }

    fn check(&self, dir: &Path) -> anyhow::Result<Vec<Verdict>> {
        Register.check(dir)
    }
}

/// Runs `per_node` clients on each global node until `stop`.
pub(super) async fn run_clients(
    context: &Context,
    stop: &CancellationToken,
    (per_node, shared): (usize, Arc<Mutex<SharedState>>),
) -> anyhow::Result<()> {
    let mut clients = Vec::new();
    for node in globals(&*context.cluster) {
        for number in 1..=per_node {
            let name = format!("{node}/{number}");
            let rng = Rng::new(context.seed, &format!("register {name}"));
            let client = Client::new(context.cluster.clone(), node.clone());
            let actor = Actor { name, written: 0, rng, client, shared: shared.clone() };
            clients.push(actor.run(context.clone(), stop.clone()));
        }
    }
    run_all(clients).await
}

/// One client.
struct Actor {
    name: String,
    written: u64,
    rng: Rng,
    client: Client,
    shared: Arc<Mutex<SharedState>>,
}

impl Actor {
    async fn run(mut self, context: Context, stop: CancellationToken) -> anyhow::Result<()> {
        while !stop.is_cancelled() {
            if self.is_non_member() {
                pace(&mut self.rng, false, &stop).await;
                continue;
            }
            let call = self.next_call();
            let pending =
                context.recorder.begin(&self.name, self.client.node(), call.class(), call.clone());
            let outcome = execute(&mut self.client, &call).await;
            self.observe(&call, &outcome);
            let done = matches!(outcome, Outcome::Done { .. });
            context.recorder.end(pending, outcome)?;
            pace(&mut self.rng, done, &stop).await;
        }
        Ok(())
    }

    fn is_non_member(&self) -> bool {
        let shared = self.shared.lock().unwrap_or_else(PoisonError::into_inner);
        shared.non_members.contains(self.client.node())
    }

    fn next_call(&mut self) -> Call {
        let slot = self.rng.below(KEYS);
        let mut shared = self.shared.lock().unwrap_or_else(PoisonError::into_inner);
        let started = shared.started.entry(slot).or_default();
        let key = format!("r{slot}-{}", *started / OPERATIONS_PER_KEY);
        *started += 1;
        let version = shared.acknowledged;
        let last = shared.last.get(&key).cloned();
        drop(shared);
        match (self.rng.below(100), last) {
            (0..40, _) => Call::Read { key },
            (40..48, _) => Call::StaleRead { key },
            (48..55, _) => Call::ReadSince { key, version },
            (55..75, Some(TaggedValue { value: from, etag })) => {
                Call::Swap { key, from, etag, value: self.next_value() }
            }
            _ => Call::Write { key, value: self.next_value() },
        }
    }

    /// Returns a globally unique value that is valid as a tag value.
    fn next_value(&mut self) -> String {
        self.written += 1;
        format!("{}-{}", self.name.replace('/', "-"), self.written)
    }

    fn observe(&self, call: &Call, outcome: &Outcome<Response>) {
        let mut shared = self.shared.lock().unwrap_or_else(PoisonError::into_inner);
        let (version, found) = match outcome.response() {
            Some(Response::Value { version, found }) if matches!(call, Call::Read { .. }) => {
                (*version, found.clone())
            }
            Some(Response::Written { version, etag }) => {
                let value = call.value().unwrap_or_default().to_owned();
                (*version, Some(TaggedValue { value, etag: *etag }))
            }
            _ => return,
        };
        shared.acknowledged = shared.acknowledged.max(version);
        let Some(found) = found else { return };
        let last = shared.last.entry(call.key().to_owned()).or_insert_with(|| found.clone());
        if last.etag < found.etag {
            *last = found;
        }
    }
}

async fn execute(client: &mut Client, call: &Call) -> Outcome<Response> {
    let key = call.key();
    let (path, body) = permission(MESH, key, key, call.value().unwrap_or_default());
    let http = match call {
        Call::Read { .. } => client::Call::get(path),
        Call::StaleRead { .. } => client::Call::get(path + "?consistency=stale"),
        Call::ReadSince { version, .. } => {
            client::Call::get(format!("{path}?min-version={version}"))
        }
        Call::Write { .. } => client::Call::put(path, body),
        Call::Swap { etag, .. } => client::Call::put(path, body).if_match(*etag),
    };
    let result = client.call(http).await;
    if call.value().is_none() {
        return parse_outcome(client::read_outcome(result), parse_read);
    }
    match result {
        Ok(response) if response.status == 412 && matches!(call, Call::Swap { .. }) => {
            Outcome::Done { response: Response::Mismatch }
        }
        result => parse_outcome(client::write_outcome(result), parse_write),
    }
}

/// Reads every key from each node. A slot's keys are numbered consecutively, so the first missing
/// key ends the scan.
pub(super) async fn read_all(context: &Context, nodes: &[String]) -> anyhow::Result<()> {
    for node in nodes {
        let mut client = Client::new(context.cluster.clone(), node.clone());
        for slot in 0..KEYS {
            for key in (0..).map(|number| format!("r{slot}-{number}")) {
                let mut exists = false;
                for call in [Call::StaleRead { key: key.clone() }, Call::Read { key }] {
                    let pending =
                        context.recorder.begin("harness", node, call.class(), call.clone());
                    let outcome = execute(&mut client, &call).await;
                    exists =
                        matches!(outcome.response(), Some(Response::Value { found: Some(_), .. }));
                    context.recorder.end(pending, outcome)?;
                }
                if !exists {
                    break;
                }
            }
        }
    }
    Ok(())
}

fn parse_read(response: &client::ApiResponse) -> anyhow::Result<Response> {
    let version = response.version.context("missing version")?;
    if response.status == 404 {
        return Ok(Response::Value { version, found: None });
    }
    let value = service(&response.body);
    let value = value.with_context(|| format!("no value in {}", response.body))?.to_owned();
    let etag = response.etag.context("missing ETag")?;
    Ok(Response::Value { version, found: Some(TaggedValue { value, etag }) })
}

fn parse_write(response: &client::ApiResponse) -> anyhow::Result<Response> {
    let version = response.version.context("missing version")?;
    Ok(Response::Written { version, etag: response.etag.context("missing ETag")? })
}
