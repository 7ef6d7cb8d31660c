//! The `watch` workload: clients on every global node put and delete resources while others watch.
//! After a disconnect, a watcher resumes from its last version, either on the same node or, if
//! roaming, on any node.

mod check;
mod streams;
mod watcher;
mod writer;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use anyhow::Context as _;
use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::{Context, Workload, create_mesh, globals, parse_outcome, recovery, run_all, service};
use crate::client::{self, Client};
use crate::history::{Micros, Operation, Outcome};
use crate::verdict::Verdict;
use watcher::Watcher;
use writer::Writer;

/// A mesh without proxies, so that writes do not affect traffic.
const MESH: &str = "watch";
/// A mesh that the watch filter excludes.
const UNWATCHED_MESH: &str = "unwatched";

const WRITERS_PER_NODE: usize = 2;
/// Number of watchers that may resume on any node.
const ROAMING_WATCHERS: usize = 2;

/// Number of distinct resources.
const KEYS: u64 = 8;
/// Prefix of the resources that `recovery::wait_for_globals` writes.
const HARNESS_PREFIX: &str = "recovered-";

/// A client request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
enum Call {
    Put {
        key: String,
        value: String,
    },
    Delete {
        key: String,
    },
    /// Writes several keys in one transaction.
    PutAll {
        values: BTreeMap<String, String>,
    },
    /// Writes to the unwatched mesh, which produces only progress events.
    PutUnwatched {
        value: String,
    },
    /// Watches all changes after a version.
    Watch {
        from: u64,
    },
    /// The final, linearizable listing.
    List,
}

impl Call {
    fn class(&self) -> &'static str {
        match self {
            Self::Put { .. } => PUT,
            Self::Delete { .. } => DELETE,
            Self::PutAll { .. } => PUT_ALL,
            Self::PutUnwatched { .. } => PUT_UNWATCHED,
            Self::Watch { .. } => WATCH,
            Self::List => LIST,
        }
    }

    /// Returns the new value of each affected key; `None` is a deletion.
    fn edits(&self) -> Vec<(&str, Option<&str>)> {
        match self {
            Self::Put { key, value } => vec![(key, Some(value))],
            Self::Delete { key } => vec![(key, None)],
            Self::PutAll { values } => {
                values.iter().map(|(key, value)| (&**key, Some(&**value))).collect()
            }
            Self::PutUnwatched { .. } | Self::Watch { .. } | Self::List => Vec::new(),
        }
    }
}

/// The response to a [`Call`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
enum Response {
    Written {
        version: u64,
    },
    /// A batch of watch events, and the reason if the stream closed.
    Events {
        events: Vec<WatchEvent>,
        close_reason: Option<String>,
    },
    /// Values by key.
    Listed {
        version: u64,
        values: BTreeMap<String, String>,
    },
}

/// An event received by a watcher.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
enum WatchEvent {
    /// All edits of one version, received at time `at`.
    Change { version: u64, at: Micros, edits: Vec<Edit> },
    /// There are no further matching changes up to this version.
    Progress { version: u64 },
    /// History up to this version was compacted.
    Compacted { version: u64 },
}

impl WatchEvent {
    fn version(&self) -> u64 {
        let (Self::Change { version, .. }
        | Self::Progress { version }
        | Self::Compacted { version }) = self;
        *version
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Edit {
    /// The resource's name, prefixed with its type and mesh if it does not match the filter.
    key: String,
    operation: String,
    value: Option<String>,
    previous: Option<String>,
    previous_version: Option<u64>,
}

type Op = Operation<Call, Response>;

/// Operation classes.
const PUT: &str = "put";
const DELETE: &str = "delete";
const PUT_ALL: &str = "put batch";
const PUT_UNWATCHED: &str = "put unwatched";
const WATCH: &str = "watch";
const LIST: &str = "list";
const CLASSES: [&str; 6] = [PUT, DELETE, PUT_ALL, PUT_UNWATCHED, WATCH, LIST];

/// The `watch` workload.
#[derive(Default)]
pub(crate) struct Watch {
    /// Watchers to resume after healing.
    watchers: Mutex<Vec<Watcher>>,
}

#[async_trait]
impl Workload for Watch {
    fn name(&self) -> &'static str {
        "watch"
    }

    fn needs_zones(&self) -> bool {
        false
    }

    async fn prepare(&self, context: &Context) -> anyhow::Result<()> {
        create_mesh(context, UNWATCHED_MESH).await?;
        create_mesh(context, MESH).await
    }

    async fn run(&self, context: &Context, stop: CancellationToken) -> anyhow::Result<()> {
        let nodes = globals(&*context.cluster);
        // The mesh exists and is still empty.
        let (from, _) = list(context, nodes.first().context("no global nodes")?).await?;
        let mut writers = Vec::new();
        for node in &nodes {
            for number in 1..=WRITERS_PER_NODE {
                let writer = Writer::new(context, node, number);
                writers.push(writer.run(stop.clone()));
            }
        }
        let pinned = nodes.iter().map(|node| (format!("watch-{node}"), vec![node.clone()]));
        let roaming =
            (1..=ROAMING_WATCHERS).map(|number| (format!("watch-any-{number}"), nodes.clone()));
        let mut watches: JoinSet<anyhow::Result<Watcher>> = JoinSet::new();
        for (name, nodes) in pinned.chain(roaming) {
            watches.spawn(Watcher::new(context, name, nodes, from).run(stop.clone(), None));
        }
        let watching = async {
            while let Some(result) = watches.join_next().await {
                let watcher = result.context("a watch panicked")??;
                self.watchers.lock().unwrap_or_else(PoisonError::into_inner).push(watcher);
            }
            Ok::<(), anyhow::Error>(())
        };
        tokio::try_join!(run_all(writers), watching).map(drop)
    }

    async fn finish(&self, context: &Context) -> anyhow::Result<()> {
        recovery::wait_for_globals(context, MESH).await?;
        let mut last = 0;
        for node in globals(&*context.cluster) {
            let pending = context.recorder.begin("harness", &node, LIST, Call::List);
            let outcome = match list(context, &node).await {
                Ok((version, values)) => {
                    last = version.max(last);
                    Outcome::Done { response: Response::Listed { version, values } }
                }
                Err(reason) => Outcome::Rejected { reason: format!("{reason:#}") },
            };
            context.recorder.end(pending, outcome)?;
        }
        let watchers = {
            let mut guard = self.watchers.lock().unwrap_or_else(PoisonError::into_inner);
            std::mem::take(&mut *guard)
        };
        watcher::catch_up(context, watchers, last).await
    }

    fn check(&self, dir: &Path) -> anyhow::Result<Vec<Verdict>> {
        check::check(dir)
    }
}

/// Returns the version and all resources of the mesh on one node.
async fn list(context: &Context, node: &str) -> anyhow::Result<(u64, BTreeMap<String, String>)> {
    let mut client = Client::new(context.cluster.clone(), node);
    let path = format!("/meshes/{MESH}/traffic-permissions?size=1000");
    let response = client.call(client::Call::get(path)).await?;
    anyhow::ensure!(response.is_success(), "failed to list on {node}: {}", response.detail());
    let items = response.body["items"].as_array().context("missing items")?;
    let value = |item: &Value| {
        let name = item["name"].as_str().context("item has no name")?;
        let value = service(item).with_context(|| format!("no value in {item}"))?;
        Ok((name.to_owned(), value.to_owned()))
    };
    let values = items.iter().map(value).collect::<anyhow::Result<_>>()?;
    Ok((response.version.context("missing version")?, values))
}
