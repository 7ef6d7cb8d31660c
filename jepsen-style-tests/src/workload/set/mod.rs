//! The `set` workload: clients on every global node add unique resources and remove some of their
//! own. Each node's final listing must reflect all acknowledged writes and no rejected ones.

mod check;

use std::path::Path;

use anyhow::{Context as _, bail};
use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::{Context, Workload, create_mesh, globals, pace, permission, recovery, run_all};
use crate::client::{self, Client};
use crate::history::{Operation, Outcome};
use crate::rng::Rng;
use crate::verdict::Verdict;

/// A mesh without proxies, so that writes do not affect traffic.
const MESH: &str = "set";

const CLIENTS_PER_NODE: usize = 2;

/// The API's maximum page size.
const PAGE_SIZE: usize = 1000;

/// A client request. Elements are resource names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
enum Call {
    Add {
        element: String,
    },
    /// Removes an element that the same client added successfully.
    Remove {
        element: String,
    },
    /// The final, linearizable listing.
    List,
}

impl Call {
    fn class(&self) -> &'static str {
        match self {
            Self::Add { .. } => "add",
            Self::Remove { .. } => "remove",
            Self::List => "list",
        }
    }
}

/// The response to a [`Call`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
enum Response {
    Written { version: Option<u64> },
    Listed { elements: Vec<String> },
}

type Op = Operation<Call, Response>;

/// The `set` workload.
pub(crate) struct Set;

#[async_trait]
impl Workload for Set {
    fn name(&self) -> &'static str {
        "set"
    }

    fn needs_zones(&self) -> bool {
        false
    }

    async fn prepare(&self, context: &Context) -> anyhow::Result<()> {
        create_mesh(context, MESH).await
    }

    async fn run(&self, context: &Context, stop: CancellationToken) -> anyhow::Result<()> {
        let mut clients = Vec::new();
        for node in globals(&*context.cluster) {
            for number in 1..=CLIENTS_PER_NODE {
                let name = format!("{node}/{number}");
                let rng = Rng::new(context.seed, &format!("set {name}"));
                let client = Client::new(context.cluster.clone(), node.clone());
                let actor = Actor { name, rng, client, added: 0, owned: Vec::new() };
                clients.push(actor.run(context.clone(), stop.clone()));
            }
        }
        run_all(clients).await
    }

    async fn finish(&self, context: &Context) -> anyhow::Result<()> {
        recovery::wait_for_globals(context, MESH).await?;
        for node in globals(&*context.cluster) {
            let pending = context.recorder.begin("harness", &node, Call::List.class(), Call::List);
            let outcome = match list(context, &node).await {
                Ok(elements) => Outcome::Done { response: Response::Listed { elements } },
                Err(reason) => Outcome::Rejected { reason: format!("{reason:#}") },
            };
            context.recorder.end(pending, outcome)?;
        }
        Ok(())
    }

    fn check(&self, dir: &Path) -> anyhow::Result<Vec<Verdict>> {
        check::check(dir)
    }
}

struct Actor {
    name: String,
    rng: Rng,
    client: Client,
    added: u64,
    /// Elements that this client added and has not removed.
    owned: Vec<String>,
}

impl Actor {
    async fn run(mut self, context: Context, stop: CancellationToken) -> anyhow::Result<()> {
        while !stop.is_cancelled() {
            let call = self.next_call();
            let pending =
                context.recorder.begin(&self.name, self.client.node(), call.class(), call.clone());
            let outcome = self.execute(&call).await;
            let done = matches!(outcome, Outcome::Done { .. });
            if let (Call::Add { element }, true) = (call, done) {
                self.owned.push(element);
            }
            context.recorder.end(pending, outcome)?;
            pace(&mut self.rng, done, &stop).await;
        }
        Ok(())
    }

    fn next_call(&mut self) -> Call {
        if self.rng.percent(20) && !self.owned.is_empty() {
            let index = self.rng.below(self.owned.len() as u64);
            let element = self.owned.swap_remove(usize::try_from(index).unwrap_or_default());
            return Call::Remove { element };
        }
        self.added += 1;
        Call::Add { element: format!("{}-{}", self.name.replace('/', "-"), self.added) }
    }

    async fn execute(&mut self, call: &Call) -> Outcome<Response> {
        let http = match call {
            Call::Add { element } => {
                let (path, body) = permission(MESH, element, "set", element);
                client::Call::put(path, body)
            }
            Call::Remove { element } => client::Call::delete(permission(MESH, element, "", "").0),
            Call::List => {
                return Outcome::Rejected { reason: "only the harness lists elements".to_owned() };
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
}

/// Lists all elements on one node.
async fn list(context: &Context, node: &str) -> anyhow::Result<Vec<String>> {
    let mut client = Client::new(context.cluster.clone(), node);
    let mut elements = Vec::new();
    let mut version = None;
    loop {
        let path = format!(
            "/meshes/{MESH}/traffic-permissions?size={PAGE_SIZE}&offset={}",
            elements.len()
        );
        let response = client.call(client::Call::get(path)).await?;
        if !response.is_success() {
            bail!("failed to list on {node}: {}", response.detail());
        }
        let items = response.body["items"].as_array().context("missing items")?;
        let names = items.iter().map(|item| item["name"].as_str().map(str::to_owned));
        elements.extend(names.collect::<Option<Vec<_>>>().context("item has no name")?);
        // This mesh no longer changes, but writes from zones can still advance the version.
        version = version.max(response.version);
        if response.body["next"].is_null() {
            tracing::debug!(node, elements = elements.len(), ?version, "listed");
            elements.retain(|name| !name.starts_with("recovered-"));
            return Ok(elements);
        }
    }
}
