//! Applications that follow a script for each call and record what they receive.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use higuma_e2e::*;
use http_body_util::{BodyExt as _, Either, StreamBody};
use hyper::body::{Body, Frame, Incoming};
use hyper::http::request::Parts;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use serde::Deserialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// The request header that identifies a call, including its retries and mirrored copies.
pub(super) const CALL_HEADER: &str = "x-call";
/// An instance whose name ends with this responds to `/health` with 503.
const UNHEALTHY_SUFFIX: &str = "-unhealthy";

/// How HTTP applications respond to a call. Lists have one item per attempt, and the last repeats.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Script {
    /// The HTTP status. 0 closes the connection instead.
    status: Vec<u16>,
    /// The gRPC status.
    grpc: Vec<u16>,
    /// Milliseconds before the response headers.
    delay: Vec<u64>,
    /// Milliseconds before each additional byte of the response body.
    pauses: Vec<u64>,
    headers: BTreeMap<String, String>,
    /// Limits the script to instances with this name prefix. The others respond with 200.
    only: String,
}

/// A request as an application received it.
#[derive(Debug, Clone)]
pub(super) struct Attempt {
    pub(super) instance: &'static str,
    pub(super) head: Parts,
    pub(super) body_bytes: usize,
}

#[derive(Debug)]
struct Call {
    script: Script,
    attempts: Vec<Attempt>,
}

/// The calls of all applications, indexed by ID.
#[derive(Debug, Clone, Default)]
pub(super) struct Applications(Arc<Mutex<Vec<Call>>>);

impl Applications {
    /// Registers a call and returns its ID.
    pub(super) fn register(&self, script: Script) -> usize {
        let mut calls = self.0.lock().expect("not poisoned");
        calls.push(Call { script, attempts: Vec::new() });
        calls.len() - 1
    }

    pub(super) fn attempts(&self, id: usize) -> Vec<Attempt> {
        self.0.lock().expect("not poisoned")[id].attempts.clone()
    }

    pub(super) async fn serve(self, instance: &'static str, protocol: &str, listener: TcpListener) {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            if protocol == "tcp" {
                connections.spawn(serve_tcp(instance, stream));
            } else {
                connections.spawn(self.clone().serve_http(instance, stream));
            }
            while connections.try_join_next().is_some() {}
        }
    }

    async fn serve_http(self, instance: &'static str, stream: TcpStream) -> Result<()> {
        stream.set_nodelay(true)?;
        let service = service_fn(move |request: Request<Incoming>| {
            let applications = self.clone();
            async move {
                if request.uri().path() == "/grpc.health.v1.Health/Check" {
                    return Ok(grpc_health(instance, request).await.map(Either::Left));
                }
                anyhow::Ok(applications.respond(instance, request).await?.map(Either::Right))
            }
        });
        let server = auto::Builder::new(TokioExecutor::new());
        server
            .serve_connection(TokioIo::new(stream), service)
            .await
            .map_err(anyhow::Error::from_boxed)
    }

    async fn respond(
        self,
        instance: &'static str,
        request: Request<Incoming>,
    ) -> Result<Response<impl Body<Data = Bytes, Error = anyhow::Error>>> {
        let (head, body) = request.into_parts();
        let is_grpc = head.headers.get("content-type").is_some_and(|v| v == "application/grpc");
        let is_failing_check = head.uri.path() == "/health" && instance.ends_with(UNHEALTHY_SUFFIX);
        let body_bytes = body.collect().await?.to_bytes().len();
        let (script, attempt) =
            self.record(Attempt { instance, head, body_bytes }).unwrap_or_default();
        delay(nth(&script.delay, attempt).unwrap_or(0)).await;

        let status =
            nth(&script.status, attempt).unwrap_or(if is_failing_check { 503 } else { 200 });
        ensure!(status != 0, "closing the connection");
        let mut response = Response::builder().status(status).header("x-instance", instance);
        for (name, value) in &script.headers {
            response = response.header(name, value);
        }
        if is_grpc {
            let status = nth(&script.grpc, attempt).unwrap_or(0);
            response =
                response.header("content-type", "application/grpc").header("grpc-status", status);
        }
        let first = (!is_grpc).then(|| Bytes::from(json!({"instance": instance}).to_string()));
        let rest = stream::iter(script.pauses).then(delay).map(|()| Bytes::from(" "));
        let frames = stream::iter(first).chain(rest).map(|data| Ok(Frame::data(data)));
        Ok(response.body(StreamBody::new(frames))?)
    }

    /// Returns the script that applies to an attempt, and how many attempts preceded it.
    fn record(&self, attempt: Attempt) -> Option<(Script, usize)> {
        let id: usize = attempt.head.headers.get(CALL_HEADER)?.to_str().ok()?.parse().ok()?;
        let Call { script, attempts } = &mut self.0.lock().expect("not poisoned")[id];
        let applies = attempt.instance.starts_with(&script.only);
        attempts.push(attempt);
        applies.then(|| (script.clone(), attempts.len() - 1))
    }
}

#[derive(prost::Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(prost::Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// Reports that only the gRPC service with the instance's name is serving.
async fn grpc_health(
    instance: &'static str,
    request: Request<Incoming>,
) -> Response<tonic::body::Body> {
    const SERVING: i32 = 1;
    const NOT_SERVING: i32 = 2;

    let check = tower::service_fn(move |request: tonic::Request<HealthCheckRequest>| {
        let status = if request.get_ref().service == instance { SERVING } else { NOT_SERVING };
        std::future::ready(Ok(tonic::Response::new(HealthCheckResponse { status })))
    });
    tonic::server::Grpc::new(tonic_prost::ProstCodec::default()).unary(check, request).await
}

/// Responds to every message with the name of the instance.
async fn serve_tcp(instance: &'static str, mut stream: TcpStream) -> Result<()> {
    while stream.read(&mut [0; 1024]).await? > 0 {
        stream.write_all(instance.as_bytes()).await?;
    }
    Ok(())
}

/// Simulates a slow application.
async fn delay(milliseconds: u64) {
    if milliseconds > 0 {
        sleep_until(Instant::now() + Duration::from_millis(milliseconds)).await;
    }
}

fn nth<T: Copy>(items: &[T], index: usize) -> Option<T> {
    items.get(index).or_else(|| items.last()).copied()
}
