//! Calls through the mesh, and expectations about them.
//!
//! An expectation is a list of `fact=value` separated by spaces. `-` stands for an absent fact.
//!
//! | Fact | Value |
//! |---|---|
//! | `status`, `grpc` | The status. Without a response, `status` is `closed` or `pending` |
//! | `instance`, `service`, `version`, `track` | The instance that responded, and its tags |
//! | `repeat` | Whether that instance also responded to the previous call |
//! | `body` | `complete`, or `cut` if the response ended early |
//! | `slow` | Whether the call took [`SLOW`] or longer |
//! | `response.NAME` | A response header |
//! | `path`, `host`, `request.NAME`, `bytes` | The request as that instance received it |
//! | `trace-flags` | The last field of the `traceparent` that it received: `01` if sampled |
//! | `attempts`, `receivers` | How many requests the applications received, and which instances |
//! | `then` | Whether a TCP connection was `open` or `closed` after `idle` |
//! | `counted`, `grew` | How much `counter` grew during the probe, and whether it did |
//! | `exit`, `output` | The exit code of `run`, and the words that it printed, separated by commas |

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::try_join_all;
use higuma_e2e::*;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::{http1, http2};
use hyper::{HeaderMap, Request};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde::Deserialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::application::{CALL_HEADER, Script};
use super::mesh::Mesh;

const HOST: &str = "service.test";
const SLOW: Duration = Duration::from_secs(1);
/// The time after which a call or a mirrored request counts as lost. Short, because every row runs.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// A correct split deviates by more than this many standard deviations once in 1.7 million runs.
const TOLERANCE: f64 = 5.0;

type Facts = BTreeMap<String, String>;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Probe {
    /// `CALLER SERVICE [METHOD] [PATH]`. The service determines the protocol.
    call: String,
    /// A [command](Mesh::shell) that makes the call instead.
    run: Option<String>,
    headers: BTreeMap<String, String>,
    /// The size of the request body.
    bytes: usize,
    /// Text to send instead of an HTTP request.
    raw: Option<String>,
    /// Milliseconds for which a TCP connection stays idle after the first exchange.
    idle: Option<u64>,
    /// Milliseconds after which the caller gives up.
    deadline: Option<u64>,
    app: Script,
    /// The number of calls, which are sent one after another. The default is 1.
    times: Option<usize>,
    /// Sends all calls at once instead.
    concurrent: bool,
    /// `NODE REGEX`, which selects Envoy counters.
    counter: Option<String>,
    /// What must hold for every call.
    expect: String,
    /// The percentage of calls for which each expectation holds. One must hold for every call.
    shares: BTreeMap<String, f64>,
}

/// A completed call. Applications may still receive mirrored copies.
#[derive(Debug)]
pub(super) struct Call {
    id: usize,
    pub(super) facts: Facts,
}

impl Probe {
    pub(super) fn name(&self) -> &str {
        self.run.as_ref().unwrap_or(&self.call)
    }

    /// Returns whether concurrent probes would distort the distribution of this probe's calls.
    pub(super) fn is_series(&self) -> bool {
        self.times.is_some()
    }

    /// Sends the calls and checks the expectations.
    pub(super) async fn verify(&self, mesh: &Mesh) -> Result<()> {
        let calls = self.send(mesh).await?;
        if self.expect.contains("receivers=") {
            let check = || async { self.check(mesh, &calls) };
            return eventually_within(CALL_TIMEOUT, "all copies arrive", check).await;
        }
        self.check(mesh, &calls)
    }

    pub(super) async fn send(&self, mesh: &Mesh) -> Result<Vec<Call>> {
        let initial = self.count(mesh).await?;
        let pending = (0..self.times.unwrap_or(1)).map(|_| self.send_one(mesh));
        let mut calls = Vec::new();
        if self.concurrent {
            calls = try_join_all(pending).await?;
        } else {
            for call in pending {
                calls.push(call.await?);
            }
        }

        let counted = self.count(mesh).await?.saturating_sub(initial);
        let mut previous = None;
        for Call { facts, .. } in &mut calls {
            let instance = facts.get("instance").cloned();
            facts.extend(fact("repeat", previous == instance));
            facts.extend(fact("counted", counted));
            facts.extend(fact("grew", counted > 0));
            previous = instance;
        }
        Ok(calls)
    }

    async fn send_one(&self, mesh: &Mesh) -> Result<Call> {
        let id = mesh.applications.register(self.app.clone());
        if let Some(command) = &self.run {
            let output = mesh.shell(command)?.run().await?;
            let mut facts = fact("exit", output.code.unwrap_or(-1));
            facts
                .extend(fact("output", Vec::from_iter(output.stdout.split_whitespace()).join(",")));
            // Failures always show the status.
            facts.extend(fact("status", output.stderr.trim()));
            return Ok(Call { id, facts });
        }

        let start = Instant::now();
        let deadline = self.deadline.map_or(CALL_TIMEOUT, Duration::from_millis);
        let mut facts = match timeout(deadline, self.call(mesh, id)).await {
            Ok(facts) => facts.with_context(|| self.call.clone())?,
            Err(_) => fact("status", "pending"),
        };
        facts.extend(fact("slow", start.elapsed() >= SLOW));
        Ok(Call { id, facts })
    }

    pub(super) fn check(&self, mesh: &Mesh, calls: &[Call]) -> Result<()> {
        let all = BTreeMap::from([(self.expect.clone(), 100.0)]);
        let shares = if self.shares.is_empty() { &all } else { &self.shares };
        let expected: Vec<_> = shares.keys().map(|text| parse(text)).collect::<Result<_>>()?;
        let mut names: BTreeSet<_> = expected.iter().flatten().map(|(name, _)| *name).collect();
        names.insert("status");

        let (mut counts, mut seen) = (vec![0.0; expected.len()], BTreeMap::<String, usize>::new());
        let mut holds = true;
        for facts in calls.iter().map(|call| call.all_facts(mesh)) {
            let value = |name: &str| facts.get(name).map_or("-", String::as_str);
            match expected.iter().position(|pairs| pairs.iter().all(|(k, v)| value(k) == *v)) {
                Some(index) => counts[index] += 1.0,
                None => holds = false,
            }
            let summary: Vec<_> =
                names.iter().map(|name| format!("{name}={}", value(name))).collect();
            *seen.entry(summary.join(" ")).or_default() += 1;
        }
        for (count, percent) in counts.into_iter().zip(shares.values()) {
            let (mean, rest) = (calls.len() as f64 * percent / 100.0, 1.0 - percent / 100.0);
            holds &= count > 0.0 && (count - mean).abs() <= TOLERANCE * (mean * rest).sqrt();
        }
        ensure!(holds, "{}: expected (%) {shares:?}, but saw (calls) {seen:?}", self.name());
        Ok(())
    }

    async fn count(&self, mesh: &Mesh) -> Result<u64> {
        let Some(counter) = &self.counter else { return Ok(0) };
        let (node, filter) = counter.split_once(' ').context("expected `NODE REGEX`")?;
        Ok(mesh.lab.envoy_stats(node, filter).await?.values().sum())
    }

    async fn call(&self, mesh: &Mesh, id: usize) -> Result<Facts> {
        let words: Vec<_> = self.call.split(' ').collect();
        let (caller, service, method, path) = match words[..] {
            [caller, service] => (caller, service, "GET", "/"),
            [caller, service, path] => (caller, service, "GET", path),
            [caller, service, method, path] => (caller, service, method, path),
            _ => bail!("expected `CALLER SERVICE [METHOD] [PATH]`"),
        };
        let stream = mesh.lab.upstream(caller, service)?.connect().await?;
        let request = Request::builder().method(method).header(CALL_HEADER, id);
        let mut request = match mesh.protocol(service) {
            protocol if protocol == "tcp" || self.raw.is_some() => {
                return Ok(self.tcp(stream).await);
            }
            "http" => request.uri(path).header("host", HOST),
            "http2" => request.uri(format!("http://{HOST}{path}")),
            _ => request
                .method("POST")
                .uri(format!("http://{HOST}{path}"))
                .header("content-type", "application/grpc"),
        };
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        http(stream, request.body(Full::from(vec![b'x'; self.bytes]))?).await
    }

    async fn tcp(&self, mut stream: TcpStream) -> Facts {
        let message = self.raw.as_deref().unwrap_or("ping");
        let Some(reply) = exchange(&mut stream, message).await else {
            return fact("status", "closed");
        };
        let mut facts = match reply.strip_prefix("HTTP/1.1 ").and_then(|rest| rest.get(..3)) {
            Some(status) => fact("status", status),
            None => fact("instance", reply),
        };
        if let Some(idle) = self.idle {
            // The read ends early if the connection closes.
            let _ = timeout(Duration::from_millis(idle), stream.read_u8()).await;
            let reply = exchange(&mut stream, message).await;
            facts.extend(fact("then", reply.map_or("closed", |_| "open")));
        }
        facts
    }
}

impl Call {
    /// Returns what the caller and the applications observed.
    fn all_facts(&self, mesh: &Mesh) -> Facts {
        let (mut facts, attempts) = (self.facts.clone(), mesh.applications.attempts(self.id));
        let instance = self.facts.get("instance").map_or("", String::as_str);
        if let Some(responder) = mesh.instances.iter().find(|known| known.name == instance) {
            facts.extend(fact("service", &responder.service));
            facts.extend(responder.tags.clone());
        }
        let receivers: BTreeSet<_> = attempts.iter().map(|attempt| attempt.instance).collect();
        facts.extend(fact("receivers", Vec::from_iter(receivers).join(",")));
        facts.extend(fact("attempts", attempts.len()));
        if let Some(attempt) = attempts.iter().rfind(|attempt| attempt.instance == instance) {
            facts.extend(header_facts("request", &attempt.head.headers));
            facts.extend(facts.get("request.host").map(|host| ("host".into(), host.clone())));
            let parent = facts.get("request.traceparent").and_then(|value| value.rsplit_once('-'));
            facts.extend(parent.map(|(_, flags)| ("trace-flags".to_owned(), flags.to_owned())));
            facts.extend(fact("path", &attempt.head.uri));
            facts.extend(fact("bytes", attempt.body_bytes));
        }
        facts
    }
}

/// Sends a request, over HTTP/2 if its URI is absolute.
async fn http(stream: TcpStream, request: Request<Full<Bytes>>) -> Result<Facts> {
    let (io, mut driver) = (TokioIo::new(stream), JoinSet::new());
    let response = if request.uri().scheme().is_some() {
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), io).await?;
        driver.spawn(connection);
        sender.send_request(request).await
    } else {
        let (mut sender, connection) = http1::handshake(io).await?;
        driver.spawn(connection);
        sender.send_request(request).await
    };
    let Ok(response) = response else { return Ok(fact("status", "closed")) };
    let mut facts = header_facts("response", response.headers());
    for (name, header) in [("instance", "response.x-instance"), ("grpc", "response.grpc-status")] {
        facts.extend(facts.get(header).map(|value| (name.into(), value.clone())));
    }
    facts.extend(fact("status", response.status().as_u16()));
    facts.extend(fact("body", response.collect().await.map_or("cut", |_| "complete")));
    Ok(facts)
}

async fn exchange(stream: &mut TcpStream, message: &str) -> Option<String> {
    let mut reply = Vec::new();
    stream.write_all(message.as_bytes()).await.ok()?;
    stream.read_buf(&mut reply).await.ok()?;
    (!reply.is_empty()).then(|| String::from_utf8_lossy(&reply).into_owned())
}

fn fact(name: &str, value: impl ToString) -> Facts {
    Facts::from([(name.to_owned(), value.to_string())])
}

fn header_facts(prefix: &str, headers: &HeaderMap) -> Facts {
    let join = |name| {
        let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
        (format!("{prefix}.{name}"), values.collect::<Vec<_>>().join(","))
    };
    headers.keys().map(join).collect()
}

fn parse(expectation: &str) -> Result<Vec<(&str, &str)>> {
    let pairs = expectation.split(' ').map(|pair| pair.split_once('='));
    pairs.collect::<Option<_>>().with_context(|| format!("invalid expectation {expectation:?}"))
}
