//! Application traffic through the proxies, shared by `traffic` and `churn`.

pub(crate) mod check;
pub(crate) mod path;

use std::time::{Duration, Instant};

use anyhow::bail;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::Context;
use crate::client::request::{Caller, ConnectionMode};
use crate::client::{self, CallError, Client};
use crate::cluster::Role;
use crate::history::{Operation, Outcome};
use crate::rng::Rng;
use path::NodeInfo;

/// The mesh of all workloads.
pub(crate) const MESH: &str = "default";

/// Time allowed for a proxy to start and receive its first configuration.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// An application instance.
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    pub(crate) service: &'static str,
    pub(crate) zone: &'static str,
    /// Does not run until it joins.
    pub(crate) spare: bool,
    /// The services that it calls, by name.
    pub(crate) calls: &'static [&'static str],
}

impl Workload {
    /// Returns whether permissions decide which services the proxy gets. The others list theirs, so
    /// that the destinations' proxies deny calls too.
    pub(crate) fn is_scoped(&self) -> bool {
        self.service != "billing"
    }
}

pub(crate) const WORKLOADS: [Workload; 8] = {
    const FROM_WEB: &[&str] = &["backend", "billing"];
    const FROM_BILLING: &[&str] = &["backend"];
    [
        workload("web", "web", "east", false, FROM_WEB),
        workload("backend-v1", "backend", "east", false, &[]),
        workload("backend-v2", "backend", "west", false, &[]),
        workload("billing", "billing", "west", false, FROM_BILLING),
        workload("web-2", "web", "east", true, FROM_WEB),
        workload("backend-v1-2", "backend", "east", true, &[]),
        workload("backend-v2-2", "backend", "west", true, &[]),
        workload("billing-2", "billing", "west", true, FROM_BILLING),
    ]
};

const fn workload(
    name: &'static str,
    service: &'static str,
    zone: &'static str,
    spare: bool,
    calls: &'static [&'static str],
) -> Workload {
    Workload { name, service, zone, spare, calls }
}

/// A caller and its target service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pair {
    pub(crate) from: &'static str,
    pub(crate) service: &'static str,
}

impl Pair {
    fn caller(self, context: &Context, mode: ConnectionMode) -> Caller {
        Caller::new(context.cluster.clone(), self.from, &format!("{}.mesh", self.service), mode)
    }
}

/// Returns the pairs of the selected workloads.
pub(crate) fn pairs(selected: impl Fn(&Workload) -> bool) -> Vec<Pair> {
    let selected = WORKLOADS.iter().filter(|workload| selected(workload));
    let calls = selected.flat_map(|workload| {
        workload.calls.iter().map(|&service| Pair { from: workload.name, service })
    });
    calls.collect()
}

/// One operation class per target service.
const CLASSES: [(&str, &str); 2] =
    [("backend", "request to backend"), ("billing", "request to billing")];

fn class(service: &str) -> &'static str {
    let found = CLASSES.iter().find(|(name, _)| *name == service);
    found.map_or("request", |(_, class)| class)
}

/// Returns all request classes.
pub(crate) fn classes() -> Vec<&'static str> {
    CLASSES.iter().map(|(_, class)| *class).collect()
}

/// An application request. The operation's node is the caller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Request {
    pub(crate) service: String,
    /// Whether the connection is reused.
    pub(crate) keep_alive: bool,
}

/// An HTTP response. The instance fields are empty if a proxy generated it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Response {
    pub(crate) status: u16,
    #[serde(default)]
    pub(crate) instance: String,
    #[serde(default)]
    pub(crate) version: String,
    #[serde(default)]
    pub(crate) zone: String,
}

pub(crate) type RequestOp = Operation<Request, Response>;

/// One caller of one service.
pub(crate) struct Lane {
    pub(crate) pair: Pair,
    mode: ConnectionMode,
    client: String,
    caller: Caller,
    rng: Rng,
}

impl Lane {
    pub(crate) fn new(context: &Context, pair: Pair, mode: ConnectionMode) -> Self {
        let kind = if mode == ConnectionMode::KeepAlive { "open" } else { "new" };
        let client = format!("{} to {} ({kind})", pair.from, pair.service);
        let caller = pair.caller(context, mode);
        let rng = Rng::new(context.seed, &client);
        Self { pair, mode, client, caller, rng }
    }

    /// Creates two lanes per pair, one for each connection mode.
    pub(crate) fn for_pairs(context: &Context, pairs: &[Pair]) -> Vec<Self> {
        let kinds = [ConnectionMode::KeepAlive, ConnectionMode::PerRequest];
        let lanes = pairs.iter().flat_map(|pair| kinds.map(|kind| Self::new(context, *pair, kind)));
        lanes.collect()
    }

    /// Sends and records one request.
    pub(crate) async fn request(&mut self, context: &Context) -> anyhow::Result<RequestOp> {
        let service = self.pair.service.to_owned();
        let call = Request { service, keep_alive: self.mode == ConnectionMode::KeepAlive };
        let (class, recorder) = (class(self.pair.service), &context.recorder);
        let pending = recorder.begin(&self.client, self.pair.from, class, call);
        let outcome = match self.caller.get().await {
            Ok(response) => Outcome::Done { response: to_response(&response) },
            Err(CallError::NotSent(reason)) => Outcome::Rejected { reason },
            Err(CallError::NoResponse(reason)) => Outcome::Unknown { reason },
        };
        recorder.end(pending, outcome)
    }

    /// Sends requests at random intervals until `stop`.
    pub(crate) async fn run(
        mut self,
        context: Context,
        interval_ms: (u64, u64),
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        while !stop.is_cancelled() {
            self.request(&context).await?;
            sleep_or_stop(self.rng.between(interval_ms.0, interval_ms.1), &stop).await;
        }
        Ok(())
    }
}

/// Sleeps for `millis`, or until `stop`.
pub(crate) async fn sleep_or_stop(millis: u64, stop: &CancellationToken) {
    let delay = tokio::time::sleep(Duration::from_millis(millis));
    tokio::select! {
        () = delay => {}
        () = stop.cancelled() => {}
    }
}

fn to_response(response: &client::ApiResponse) -> Response {
    let text = |field: &str| response.body[field].as_str().unwrap_or_default().to_owned();
    Response {
        status: response.status,
        instance: text("instance"),
        version: text("version"),
        zone: text("zone"),
    }
}

/// Sends one request per pair on a new connection and returns the first failure.
pub(crate) async fn probe_all(context: &Context, pairs: &[Pair]) -> Result<(), String> {
    for pair in pairs {
        let mut caller = pair.caller(context, ConnectionMode::PerRequest);
        let failure = match caller.get().await {
            Ok(response) if response.status == 200 => continue,
            Ok(response) => response.status.to_string(),
            Err(reason) => reason.to_string(),
        };
        return Err(format!("request from {} to {} failed: {failure}", pair.from, pair.service));
    }
    Ok(())
}

/// Returns the path and body of the mesh, with mTLS enabled.
pub(crate) fn mesh() -> (String, Value) {
    let body = json!({
        "type": "Mesh", "name": MESH,
        "mtls": {"enabledBackend": "ca-1", "backends": [{"name": "ca-1", "type": "builtin"}]},
    });
    (format!("/meshes/{MESH}"), body)
}

/// Returns the path and body of a TrafficPermission that allows all traffic.
pub(crate) fn allow_all() -> (String, Value) {
    let any = json!([{"match": {"kuma.io/service": "*"}}]);
    let body = json!({
        "type": "TrafficPermission", "mesh": MESH, "name": "who-may-call",
        "sources": any, "destinations": any,
    });
    (format!("/meshes/{MESH}/traffic-permissions/who-may-call"), body)
}

/// Waits during setup until requests succeed for every pair.
pub(crate) async fn wait_ready(context: &Context, pairs: &[Pair]) -> anyhow::Result<()> {
    let started = Instant::now();
    while let Err(reason) = probe_all(context, pairs).await {
        if started.elapsed() > READY_TIMEOUT {
            bail!("not ready after {} s: {reason}", READY_TIMEOUT.as_secs());
        }
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    Ok(())
}

/// Operation class of the recorded node list.
const NODES: &str = "nodes";

/// Records the cluster's nodes for the checkers.
pub(crate) fn record_nodes(context: &Context) -> anyhow::Result<()> {
    let pending = context.recorder.begin("harness", "all", NODES, Value::Null);
    let nodes: Vec<NodeInfo> = context.cluster.nodes().iter().map(NodeInfo::from_node).collect();
    context.recorder.end(pending, Outcome::Done { response: nodes })?;
    Ok(())
}

/// A zone's configuration progress, as reported by a control plane.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ZoneProgress {
    /// The version that all connected proxies have applied.
    pub(crate) version: u64,
    pub(crate) proxies: usize,
}

/// Fetches the progress of each zone from `GET /_progress`.
pub(crate) async fn progress(client: &mut Client) -> Result<Vec<(String, ZoneProgress)>, String> {
    let response = client.call(client::Call::get("/_progress")).await.map_err(|e| e.to_string())?;
    if !response.is_success() {
        return Err(response.detail());
    }
    let zones = response.body["zones"].as_object().ok_or("response is missing `zones`")?;
    let entries = zones.iter().map(|(zone, status)| {
        let number =
            |field: &str| status[field].as_u64().ok_or_else(|| format!("{field} is not a number"));
        let proxies = usize::try_from(number("proxies")?).map_err(|e| e.to_string())?;
        Ok((zone.clone(), ZoneProgress { version: number("version")?, proxies }))
    });
    entries.collect()
}

/// Returns the zone name and node of each zone control plane.
pub(crate) fn remotes(context: &Context) -> Vec<(String, crate::cluster::Node)> {
    let nodes = context.cluster.nodes().iter();
    let remotes = nodes.filter(|node| node.role == Role::Remote);
    remotes.filter_map(|node| Some((node.zone.clone()?, node.clone()))).collect()
}
