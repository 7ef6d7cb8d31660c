//! `higuma demo-app`: a service that reports its identity and calls other services through its
//! outbounds.
//!
//! Like a real application, it is unaware of the mesh. The lab and the demo use it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use higuma_serve::axum::Router;
use higuma_serve::axum::extract::{Path, State};
use higuma_serve::axum::http::{HeaderMap, StatusCode, Uri};
use higuma_serve::axum::response::IntoResponse;
use higuma_serve::axum::routing::{any, get};
use higuma_serve::{HttpServer, Json, Tasks, listen};
use reqwest::Url;
use serde_json::{Value, json};
use tokio::time::Instant;

/// Timeout for an upstream call. Longer than any proxy timeout in the lab.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum upstream response size. A demo-app response is a few hundred bytes.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// The demo's load is tens of connections.
const MAX_CONNECTIONS: usize = 512;
/// Time allowed for in-flight calls to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, clap::Args)]
#[command(override_usage = "higuma demo-app [OPTIONS] --bind <ADDR:PORT> --service <NAME> \\
         --version <V> --zone <ZONE> --instance <NAME>")]
#[command(after_long_help = "\
Examples:
  higuma demo-app --bind 127.77.1.10:8080 --service web --version v1 --zone east --instance web-1 \\
    --upstream backend=http://127.77.1.10:10001
  curl http://127.77.1.10:8080/                 # show this instance's identity
  curl http://127.77.1.10:8080/call/backend     # call backend")]
pub(crate) struct DemoAppArgs {
    /// Address to listen on
    #[arg(long, value_name = "ADDR:PORT")]
    bind: SocketAddr,
    /// Service name to report in responses
    #[arg(long, value_name = "NAME")]
    service: String,
    /// Version to report in responses
    #[arg(long = "version", value_name = "V", id = "app_version")]
    version: String,
    /// Zone name to report in responses
    #[arg(long)]
    zone: String,
    /// Instance name to report in responses
    #[arg(long, value_name = "NAME")]
    instance: String,
    /// Upstream service and its outbound URL (repeatable)
    #[arg(long, value_name = "NAME=URL")]
    upstream: Vec<Upstream>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Upstream {
    name: String,
    url: Url,
}

impl FromStr for Upstream {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("invalid upstream {text:?}: expected NAME=http://ADDR:PORT");
        let (name, url) = text.split_once('=').ok_or_else(invalid)?;
        let url = Url::parse(url).ok().filter(|url| url.scheme() == "http").ok_or_else(invalid)?;
        if name.is_empty() || name.contains('/') {
            return Err(invalid());
        }
        Ok(Self { name: name.to_owned(), url })
    }
}

struct App {
    args: DemoAppArgs,
    upstreams: BTreeMap<String, Url>,
    http: reqwest::Client,
}

/// Serves until a shutdown signal arrives.
pub(crate) async fn run(args: DemoAppArgs) -> anyhow::Result<()> {
    let bind = args.bind;
    let router = router(args)?;
    let listener = listen::bind(bind, "demo-app", "--bind").await?;
    tracing::info!(%bind, "serving");
    let mut tasks = Tasks::new();
    let server = HttpServer::new(listener, router).http2().max_connections(MAX_CONNECTIONS);
    tasks.spawn("HTTP", server.run(tasks.token()));
    tasks.run_until_signal(DRAIN_TIMEOUT).await
}

fn router(args: DemoAppArgs) -> anyhow::Result<Router> {
    let upstreams: BTreeMap<_, _> = args
        .upstream
        .iter()
        .map(|upstream| (upstream.name.clone(), upstream.url.clone()))
        .collect();
    if upstreams.len() < args.upstream.len() {
        anyhow::bail!("duplicate service name in --upstream");
    }
    let http = crate::client::builder(upstreams.values())
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .timeout(CALL_TIMEOUT)
        .build()
        .context("failed to create HTTP client")?;
    let app = Arc::new(App { args, upstreams, http });
    Ok(Router::new()
        .route("/call/{name}", get(call))
        .route("/call/{name}/{*path}", get(call_path))
        .fallback(any(identity))
        .with_state(app))
}

/// Returns this instance's identity. With `?headers`, also returns the request headers, including
/// those added by proxies.
async fn identity(State(app): State<Arc<App>>, uri: Uri, headers: HeaderMap) -> Json<Value> {
    let args = &app.args;
    let mut reply = json!({
        "service": args.service,
        "version": args.version,
        "zone": args.zone,
        "instance": args.instance,
        "path": uri.path(),
    });
    if uri.query().is_some_and(|query| query.split('&').any(|part| part == "headers")) {
        let to_text = |value: &higuma_serve::axum::http::HeaderValue| {
            String::from_utf8_lossy(value.as_bytes()).into_owned()
        };
        let headers: BTreeMap<_, _> =
            headers.iter().map(|(name, value)| (name.to_string(), to_text(value))).collect();
        reply["headers"] = json!(headers);
    }
    Json(reply)
}

async fn call(State(app): State<Arc<App>>, Path(name): Path<String>) -> impl IntoResponse {
    app.call(&name, "").await
}

async fn call_path(
    State(app): State<Arc<App>>,
    Path((name, path)): Path<(String, String)>,
) -> impl IntoResponse {
    app.call(&name, &path).await
}

impl App {
    /// Returns 200 if the upstream responded with any status, and 502 otherwise.
    async fn call(&self, name: &str, path: &str) -> (StatusCode, Json<Value>) {
        let Some(upstream) = self.upstreams.get(name) else {
            let known: Vec<_> = self.upstreams.keys().collect();
            let error = format!("upstream {name:?} not found; available: {known:?}");
            return (StatusCode::NOT_FOUND, Json(json!({ "error": error })));
        };
        let mut url = upstream.clone();
        url.set_path(path);
        let started = Instant::now();
        let result = self.fetch(url).await;
        let duration_ms = started.elapsed().as_secs_f64() * 1_000.0;
        match result {
            Ok((status, body)) => {
                let reply = json!({"status": status, "body": body, "duration_ms": duration_ms});
                (StatusCode::OK, Json(reply))
            }
            Err(error) => {
                let reply = json!({"status": 0, "error": error, "duration_ms": duration_ms});
                (StatusCode::BAD_GATEWAY, Json(reply))
            }
        }
    }

    async fn fetch(&self, url: Url) -> Result<(u16, Value), String> {
        let root_cause = |error: &reqwest::Error| crate::client::call::reason(error);
        let mut response = self.http.get(url).send().await.map_err(|error| root_cause(&error))?;
        let status = response.status().as_u16();
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| root_cause(&error))? {
            if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
                return Err(format!("response exceeds {MAX_RESPONSE_BYTES} bytes"));
            }
            body.extend_from_slice(&chunk);
        }
        let text = || Value::String(String::from_utf8_lossy(&body).into_owned());
        Ok((status, serde_json::from_slice(&body).unwrap_or_else(|_| text())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(service: &str, bind: SocketAddr, upstream: Vec<Upstream>) -> DemoAppArgs {
        let text = |text: &str| text.to_owned();
        DemoAppArgs {
            bind,
            service: text(service),
            version: text("v1"),
            zone: text("east"),
            instance: text("i-1"),
            upstream,
        }
    }

    #[test]
    fn parses_upstreams() {
        assert_eq!("a=http://127.0.0.1:1".parse::<Upstream>().unwrap().name, "a");
        for invalid in ["a", "=http://x", "a=b", "a=https://x", "a/b=http://x"] {
            assert!(invalid.parse::<Upstream>().unwrap_err().contains("NAME=http"), "{invalid}");
        }
    }

    #[tokio::test]
    async fn calls_upstream_and_reports_failures() {
        higuma_serve::install_crypto_provider();
        let upstream = |name: &str, addr: SocketAddr| {
            format!("{name}=http://{addr}").parse::<Upstream>().unwrap()
        };
        let listener =
            tokio::net::TcpListener::bind((higuma_testkit::loopback(), 0)).await.unwrap();
        let addr = listener.local_addr().unwrap();
        let dead = higuma_testkit::free_addr();
        let app = args("web", addr, vec![upstream("me", addr), upstream("dead", dead)]);
        let mut tasks = tokio::task::JoinSet::new();
        let stop = tokio_util::sync::CancellationToken::new();
        tasks.spawn(HttpServer::new(listener, router(app).unwrap()).run(stop.clone()));

        let fetch = |path: &str| {
            let url = format!("http://{addr}{path}");
            async move {
                let response = reqwest::get(url).await.unwrap();
                (response.status().as_u16(), response.json::<Value>().await.unwrap())
            }
        };
        let (status, reply) = fetch("/a/b").await;
        assert_eq!(
            (status, &reply["service"], &reply["path"]),
            (200, &json!("web"), &json!("/a/b"))
        );
        assert!(reply.get("headers").is_none());
        assert_eq!(fetch("/?headers").await.1["headers"]["host"], json!(addr.to_string()));
        let (status, reply) = fetch("/call/me/x/y").await;
        assert_eq!((status, &reply["status"]), (200, &json!(200)));
        assert_eq!(reply["body"]["path"], "/x/y");
        assert!(reply["duration_ms"].as_f64().unwrap() > 0.0);
        let (status, reply) = fetch("/call/dead").await;
        assert_eq!((status, &reply["error"]), (502, &json!("connection refused")));
        assert_eq!(fetch("/call/nobody").await.0, 404);
        stop.cancel();
        while tasks.join_next().await.is_some() {}
    }
}
