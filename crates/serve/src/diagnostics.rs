//! The diagnostics port: `/healthy`, `/ready` and `/metrics`, for probes and scrapers. It is
//! read-only and exposes status and metrics, but no configuration.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use prometheus_client::registry::Registry;
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::HttpServer;
use crate::Json;

/// Connection limit. A process has only a few probes and scrapers.
const MAX_CONNECTIONS: usize = 64;
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The readiness of a process, which is ready when no component is waiting.
///
/// Each process has one `watch::Sender<Readiness>`. Components call `send_modify` with
/// [`Readiness::wait`] and [`Readiness::done`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Readiness {
    /// Components that are not ready, with the reason.
    waiting: BTreeMap<&'static str, String>,
    /// Components that are degraded but ready, with the reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    notes: BTreeMap<&'static str, String>,
}

impl Readiness {
    /// Marks `component` as not ready.
    pub fn wait(&mut self, component: &'static str, reason: impl Into<String>) {
        self.waiting.insert(component, reason.into());
    }

    /// Marks `component` as ready but degraded.
    pub fn note(&mut self, component: &'static str, reason: impl Into<String>) {
        self.waiting.remove(component);
        self.notes.insert(component, reason.into());
    }

    /// Marks `component` as ready.
    pub fn done(&mut self, component: &'static str) {
        self.waiting.remove(component);
        self.notes.remove(component);
    }

    /// Returns whether all components are ready.
    pub fn is_ready(&self) -> bool {
        self.waiting.is_empty()
    }
}

/// The shared metrics registry of a process.
#[derive(Clone, Default)]
pub struct Metrics(Arc<Mutex<Registry>>);

impl Metrics {
    /// Creates an empty registry.
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers metrics; the closure must only register, since a scrape waits for it.
    pub fn register<R>(&self, register: impl FnOnce(&mut Registry) -> R) -> R {
        // A panic during registration leaves the registry consistent.
        register(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Encodes all metrics in the OpenMetrics text format.
    ///
    /// # Errors
    /// Fails if a metric cannot be encoded.
    pub fn encode(&self) -> Result<String, std::fmt::Error> {
        let registry = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry)?;
        Ok(text)
    }
}

/// Serves the port until `stop` is canceled. If the sender is dropped, readiness keeps its last
/// value.
///
/// # Errors
/// See [`HttpServer::run`].
pub async fn run(
    listener: TcpListener,
    readiness: watch::Receiver<Readiness>,
    metrics: Metrics,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    HttpServer::new(listener, router(readiness, metrics))
        .max_connections(MAX_CONNECTIONS)
        .small_buffers()
        .turns_by_address()
        .run(stop)
        .await
}

/// Returns the router for the diagnostics endpoints.
pub fn router(readiness: watch::Receiver<Readiness>, metrics: Metrics) -> Router {
    Router::new()
        .route("/healthy", get(|| async { "healthy\n" }))
        .route("/ready", get(ready).with_state(readiness))
        .route("/metrics", get(scrape).with_state(metrics))
}

#[derive(Serialize)]
struct ReadyResponse {
    ready: bool,
    #[serde(flatten)]
    readiness: Readiness,
}

async fn ready(State(readiness): State<watch::Receiver<Readiness>>) -> impl IntoResponse {
    let readiness = readiness.borrow().clone();
    let ready = readiness.is_ready();
    let status = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, Json(ReadyResponse { ready, readiness }))
}

async fn scrape(State(metrics): State<Metrics>) -> impl IntoResponse {
    match metrics.encode() {
        Ok(text) => (StatusCode::OK, [(header::CONTENT_TYPE, OPEN_METRICS)], text),
        Err(_) => (
            StatusCode::INTERNAL_SERVER_ERROR,
            [(header::CONTENT_TYPE, "text/plain")],
            "failed to encode metrics\n".to_owned(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use axum::body::{Body, to_bytes};
    use axum::http::Request;
    use prometheus_client::metrics::counter::Counter;
    use tower::ServiceExt as _;

    use super::*;

    async fn call(router: &Router, path: &str) -> (StatusCode, String, String) {
        let request = Request::get(path).body(Body::empty()).expect("request");
        let response = router.clone().oneshot(request).await.expect("infallible");
        let status = response.status();
        let content_type =
            response.headers()[header::CONTENT_TYPE].to_str().expect("text").to_owned();
        let body = to_bytes(response.into_body(), 64 * 1024).await.expect("body");
        (status, content_type, String::from_utf8(body.to_vec()).expect("text"))
    }

    #[tokio::test]
    async fn ready_reports_waiting_components() {
        let (readiness, receiver) = watch::channel(Readiness::default());
        let router = router(receiver, Metrics::new());
        readiness.send_modify(|r| r.wait("store", "no leader is known"));
        let (status, _, body) = call(&router, "/ready").await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(body, r#"{"ready":false,"waiting":{"store":"no leader is known"}}"#);

        readiness.send_modify(|r| r.done("store"));
        let (status, _, body) = call(&router, "/ready").await;
        assert_eq!((status, body.as_str()), (StatusCode::OK, r#"{"ready":true,"waiting":{}}"#));
        assert_eq!(call(&router, "/healthy").await.0, StatusCode::OK);
    }

    #[tokio::test]
    async fn metrics_use_open_metrics_format() {
        let metrics = Metrics::new();
        let writes = Counter::<u64>::default();
        metrics.register(|registry| registry.register("writes", "Entries", writes.clone()));
        writes.inc();
        let (_, receiver) = watch::channel(Readiness::default());
        let (status, content_type, body) = call(&router(receiver, metrics), "/metrics").await;
        assert_eq!(status, StatusCode::OK);
        assert_eq!(content_type, OPEN_METRICS);
        assert!(body.contains("writes_total 1\n") && body.ends_with("# EOF\n"), "{body}");
    }
}
