//! A watch client that resumes after each disconnect.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Call, Edit, MESH, Response, WATCH, WatchEvent, service};
use crate::client::events::{self, Event, Events, WatchResponse};
use crate::history::{Micros, Outcome};
use crate::rng::Rng;
use crate::workload::{Context, MALFORMED, recovery};

/// A roaming watcher reconnects after this long. Writes are continuous, and a progress event is
/// sent every second.
const ROAMING_IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// A pinned watcher waits for the keepalive comment, which is sent every 10 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Each batch is recorded as one operation.
const MAX_BATCH_EVENTS: usize = 200;
const MAX_BATCH_DURATION: Duration = Duration::from_secs(2);
/// Probability of deliberately disconnecting after a batch.
const DISCONNECT_PERCENT: u64 = 25;
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// One logical watch, spanning any number of connections.
pub(super) struct Watcher {
    context: Context,
    name: String,
    /// The nodes that it may connect to.
    nodes: Vec<String>,
    rng: Rng,
    /// The last version received.
    last: u64,
}

impl Watcher {
    pub(super) fn new(context: &Context, name: String, nodes: Vec<String>, from: u64) -> Self {
        let rng = Rng::new(context.seed, &format!("watch {name}"));
        Self { context: context.clone(), name, nodes, rng, last: from }
    }

    /// Watches until `stop`, or until version `until` is reached.
    pub(super) async fn run(
        mut self,
        stop: CancellationToken,
        until: Option<u64>,
    ) -> anyhow::Result<Self> {
        let is_done = |last: u64| stop.is_cancelled() || until.is_some_and(|until| last >= until);
        while !is_done(self.last) {
            let node = self.rng.choose(&self.nodes).cloned().unwrap_or_default();
            let mut stream = None;
            while !is_done(self.last) {
                if !self.record_batch(&node, &mut stream, &stop, until).await? {
                    break;
                }
                if self.rng.percent(DISCONNECT_PERCENT) {
                    break;
                }
            }
            tokio::select! {
                () = tokio::time::sleep(RECONNECT_DELAY) => {}
                () = stop.cancelled() => {}
            }
        }
        Ok(self)
    }

    /// Records one batch of events and returns whether the connection is still open.
    async fn record_batch(
        &mut self,
        node: &str,
        stream: &mut Option<Events>,
        stop: &CancellationToken,
        until: Option<u64>,
    ) -> anyhow::Result<bool> {
        let call = Call::Watch { from: self.last };
        let pending = self.context.recorder.begin(&self.name, node, WATCH, call);
        let opened = match stream.take() {
            Some(events) => Ok(events),
            None => self.connect(node).await,
        };
        let outcome = match opened {
            Err(outcome) => outcome,
            Ok(mut events) => {
                let (batch, close_reason) = self.read_batch(&mut events, stop, until).await;
                *stream = close_reason.is_none().then_some(events);
                Outcome::Done { response: Response::Events { events: batch, close_reason } }
            }
        };
        self.context.recorder.end(pending, outcome)?;
        Ok(stream.is_some())
    }

    /// Opens a stream, or returns the outcome to record instead.
    async fn connect(&mut self, node: &str) -> Result<Events, Outcome<Response>> {
        let path = format!("/_watch?from={}&type=TrafficPermission&mesh={MESH}", self.last);
        let response = match events::open(&*self.context.cluster, node, path).await {
            Ok(WatchResponse::Events(events)) => return Ok(*events),
            Ok(WatchResponse::Rejected(response)) => response,
            Err(reason) => return Err(Outcome::Rejected { reason: reason.to_string() }),
        };
        let reason = response.detail();
        match response.body["compacted"].as_u64().filter(|_| response.status == 410) {
            None => Err(Outcome::Rejected { reason }),
            Some(version) => {
                self.last = version;
                let events = vec![WatchEvent::Compacted { version }];
                Err(Outcome::Done {
                    response: Response::Events { events, close_reason: Some(reason) },
                })
            }
        }
    }

    /// Reads a batch of events. Also returns the reason if the stream closed.
    async fn read_batch(
        &mut self,
        events: &mut Events,
        stop: &CancellationToken,
        until: Option<u64>,
    ) -> (Vec<WatchEvent>, Option<String>) {
        let idle_timeout = if self.nodes.len() > 1 { ROAMING_IDLE_TIMEOUT } else { IDLE_TIMEOUT };
        let deadline = Instant::now() + MAX_BATCH_DURATION;
        let mut batch = Vec::new();
        while batch.len() < MAX_BATCH_EVENTS && until.is_none_or(|until| self.last < until) {
            let event = tokio::select! {
                event = events.next(idle_timeout) => event,
                () = tokio::time::sleep_until(deadline) => break,
                () = stop.cancelled() => break,
            };
            let parsed = match event {
                Err(reason) => return (batch, Some(reason.to_string())),
                Ok(event) => parse_event(&event, self.context.recorder.now()),
            };
            match parsed {
                Err(reason) => return (batch, Some(format!("{MALFORMED}: {reason:#}"))),
                Ok(parsed) => {
                    self.last = parsed.version();
                    let compacted = matches!(parsed, WatchEvent::Compacted { .. });
                    batch.push(parsed);
                    if compacted {
                        return (batch, Some("compacted".to_owned()));
                    }
                }
            }
        }
        (batch, None)
    }
}

fn parse_event(event: &Event, at: Micros) -> anyhow::Result<WatchEvent> {
    let Event { id, name, data } = event;
    let number =
        |field: &str| data[field].as_u64().with_context(|| format!("no {field} in {data}"));
    if name == "compacted" {
        return Ok(WatchEvent::Compacted { version: number("compacted")? });
    }
    let version = number("version")?;
    anyhow::ensure!(*id == Some(version), "event for version {version} has ID {id:?}");
    match &**name {
        "progress" => Ok(WatchEvent::Progress { version }),
        "change" => {
            let changes =
                data["changes"].as_array().context("change event is missing `changes`")?;
            let edits = changes.iter().map(parse_edit).collect::<anyhow::Result<_>>()?;
            Ok(WatchEvent::Change { version, at, edits })
        }
        _ => anyhow::bail!("unknown event {name:?}"),
    }
}

fn parse_edit(change: &Value) -> anyhow::Result<Edit> {
    let text = |field: &str| change[field].as_str().unwrap_or_default();
    let name = text("name");
    let matches_filter = text("type") == "TrafficPermission" && text("mesh") == MESH;
    let key = match matches_filter {
        true => name.to_owned(),
        false => format!("{}/{}/{name}", text("type"), text("mesh")),
    };
    let value = |field: &str| service(&change[field]).map(str::to_owned);
    anyhow::ensure!(!name.is_empty(), "no name in {change}");
    Ok(Edit {
        key,
        operation: text("operation").to_owned(),
        value: value("value"),
        previous: value("previous"),
        previous_version: change["previousVersion"].as_u64(),
    })
}

/// Resumes all watchers until each has reached `version`.
pub(super) async fn catch_up(
    context: &Context,
    watchers: Vec<Watcher>,
    version: u64,
) -> anyhow::Result<()> {
    let stop = CancellationToken::new();
    let waiting: BTreeSet<String> = watchers.iter().map(|watcher| watcher.name.clone()).collect();
    let waiting = Arc::new(Mutex::new(waiting));
    let mut tasks: JoinSet<anyhow::Result<()>> = JoinSet::new();
    for watcher in watchers {
        let (stop, waiting) = (stop.clone(), waiting.clone());
        tasks.spawn(async move {
            let finished = watcher.run(stop, Some(version)).await?;
            if finished.last >= version {
                let mut waiting = waiting.lock().unwrap_or_else(PoisonError::into_inner);
                waiting.remove(&finished.name);
            }
            Ok(())
        });
    }
    let condition = "all watchers caught up";
    recovery::wait_until(context, condition, || async {
        let waiting = waiting.lock().unwrap_or_else(PoisonError::into_inner);
        match waiting.first() {
            None => Ok(()),
            Some(first) => Err(format!("{} watchers are behind, including {first}", waiting.len())),
        }
    })
    .await?;
    stop.cancel();
    while let Some(finished) = tasks.join_next().await {
        finished.context("a watch panicked")??;
    }
    Ok(())
}
