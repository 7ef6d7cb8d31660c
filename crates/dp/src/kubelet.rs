//! The plaintext port on which a pod's agent answers the kubelet. Anyone in the cluster can reach it,
//! so it makes only the requests that the pod declares, and returns only their outcome.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use higuma_model::spec::TransparentProxying;
use higuma_serve::axum::Router;
use higuma_serve::axum::extract::{Path, Query, State};
use higuma_serve::axum::routing::get;
use higuma_serve::{HttpServer, Metrics, Readiness, diagnostics, listen};
use http::{Extensions, HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use reqwest::redirect;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{Admin, AdminAddress, ControlPlane, ProxyDocument, call};

/// The kubelet needs only a few, but a burst from its address must not evict a connection before its request is read.
const MAX_CONNECTIONS: usize = 512;
/// Shorter than the timeout of the sidecar's readiness probe.
const START_TIMEOUT: Duration = Duration::from_secs(8);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The default lifetime of an HTTP connection between proxies, and 2 s for its last requests.
const CALLERS_TIMEOUT: Duration = Duration::from_secs(12);
const CALLERS_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Concurrent requests to the zone that callers of `/drained` can cause.
const MAX_DRAINS: usize = 16;
/// How long the outcome of a probe is reused. The kubelet probes at most once per second.
const REUSE_TIME: Duration = Duration::from_millis(100);
/// The kubelet's limit.
const MAX_REDIRECTS: usize = 10;
/// How much of a response the kubelet reads.
const BODY_BYTES: usize = 10 << 10;
/// As many as a sidecar forwards.
const MAX_HEADERS: usize = 1_000;

/// The flags that the injector sets.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Kubernetes (set by the injector)")]
pub struct KubeletArgs {
    /// Port on which to answer the kubelet
    #[arg(long, env = "HIGUMA_PROBE_PORT", value_name = "PORT", hide_short_help = true)]
    probe_port: Option<u16>,
    /// The application's probes, which are served as /probes/ID
    #[arg(
        long,
        env = "HIGUMA_PROBES",
        value_name = "JSON",
        requires = "probe_port",
        hide_short_help = true
    )]
    probes: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Probe {
    /// A secret, which only those who can read the pod know.
    id: String,
    protocol: Protocol,
    port: u16,
    /// The path with its query, or the service of a gRPC probe.
    path: String,
    headers: Vec<(String, String)>,
    /// In seconds.
    timeout: u64,
    #[serde(skip)]
    run: Mutex<SharedRun>,
}

/// The result of a probe, with the reason for a failure.
type Outcome = Result<(), String>;

/// The one request to the application that all callers of a probe share, so that they cannot overload it.
#[derive(Debug, Default)]
struct SharedRun {
    /// A caller that disconnects does not cancel it.
    task: JoinSet<()>,
    outcome: watch::Sender<Option<Outcome>>,
}

impl SharedRun {
    fn has_failed(&self) -> bool {
        matches!(*self.outcome.borrow(), Some(Err(_)))
    }

    /// Subscribes to the result of the in-flight probe, or else starts `probe`.
    fn join(
        &mut self,
        probe: impl Future<Output = Outcome> + Send + 'static,
    ) -> watch::Receiver<Option<Outcome>> {
        self.task.try_join_next();
        if self.task.is_empty() {
            self.outcome = watch::Sender::default();
            let outcome = self.outcome.clone();
            self.task.spawn(async move {
                outcome.send_replace(Some(probe.await));
                sleep(REUSE_TIME).await;
            });
        }
        self.outcome.subscribe()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Protocol {
    Http,
    Https,
    Tcp,
    Grpc,
}

#[derive(Deserialize)]
struct DrainQuery {
    /// The share of the pod's grace period that the hook may use, in seconds.
    timeout: Option<u32>,
    /// The position of the container's liveness probe.
    liveness: Option<usize>,
}

struct Kubelet {
    address: IpAddr,
    probes: Vec<Probe>,
    http: reqwest::Client,
    readiness: watch::Receiver<Readiness>,
    has_started: AtomicBool,
    control_plane: ControlPlane,
    admin: Admin,
    metrics_port: u16,
    /// The body of `POST /drained`.
    proxy: Value,
    drains: Semaphore,
    /// Held by the one caller of `/drained` that polls Envoy. The others wait for the same condition.
    poller: Mutex<()>,
}

impl KubeletArgs {
    pub(crate) fn is_in_pod(&self) -> bool {
        self.probe_port.is_some()
    }

    /// Binds the port, if there is one. It also serves the diagnostics.
    pub(crate) async fn server(
        &self,
        document: &ProxyDocument,
        control_plane: &ControlPlane,
        admin: &AdminAddress,
        metrics_address: Option<SocketAddr>,
        (readiness, metrics): (watch::Receiver<Readiness>, &Metrics),
    ) -> Result<Option<HttpServer>> {
        let Some((port, dataplane)) = self.probe_port.zip(document.dataplane()) else {
            return Ok(None);
        };
        let address =
            dataplane.networking.address.parse().context("--probe-port needs an IP address")?;
        let kubelet = Kubelet {
            address,
            probes: serde_json::from_str(self.probes.as_deref().unwrap_or("[]"))
                .context("--probes")?,
            http: probe_client().local_address(TransparentProxying::source_for(address)).build()?,
            readiness: readiness.clone(),
            has_started: AtomicBool::new(false),
            control_plane: control_plane.clone(),
            admin: Admin::new(admin)?,
            metrics_port: metrics_address.map_or(0, |address| address.port()),
            proxy: json!({"mesh": document.mesh, "name": document.name}),
            drains: Semaphore::new(MAX_DRAINS),
            poller: Mutex::new(()),
        };
        let probe_paths =
            Vec::from_iter(kubelet.probes.iter().map(|probe| format!("/probes/{}", probe.id)));
        let routes = Router::new()
            .route("/probes/{id}", get(probe))
            .route("/started", get(started))
            .route("/drained", get(drained))
            .with_state(Arc::new(kubelet))
            .merge(diagnostics::router(readiness, metrics.clone()));
        let listener =
            listen::bind(SocketAddr::new(address, port), "probes", "--probe-port").await?;
        Ok(Some(
            HttpServer::new(listener, routes)
                .max_connections(MAX_CONNECTIONS)
                .small_buffers()
                .turns_except_for(&probe_paths),
        ))
    }
}

/// Responds as soon as the proxy is ready, so that the pod does not wait for another probe. From then on, it succeeds.
async fn started(State(kubelet): State<Arc<Kubelet>>) -> (StatusCode, String) {
    let mut readiness = kubelet.readiness.clone();
    let has_started =
        |readiness: &Readiness| readiness.is_ready() || kubelet.has_started.load(Ordering::Relaxed);

    let mut status = StatusCode::SERVICE_UNAVAILABLE;
    if let Ok(Ok(_)) = timeout(START_TIMEOUT, readiness.wait_for(has_started)).await {
        kubelet.has_started.store(true, Ordering::Relaxed);
        status = StatusCode::OK;
    }
    (status, json!(*readiness.borrow()).to_string())
}

/// Responds once callers have stopped sending requests to the pod. It only waits and changes nothing.
async fn drained(State(kubelet): State<Arc<Kubelet>>, Query(query): Query<DrainQuery>) {
    // The kubelet runs the hook before it restarts a failing container too. That pod keeps its callers.
    if let Some(probe) = query.liveness.and_then(|index| kubelet.probes.get(index))
        && probe.run.lock().await.has_failed()
    {
        return;
    }

    let limit = Duration::from_secs(query.timeout.unwrap_or(u32::MAX).into());
    drop(timeout(limit, wait_for_drain(&kubelet)).await);
}

/// The zone's response to `POST /drained`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct DrainResponse {
    /// The pod's actual grace period, which `kubectl drain --grace-period` can shorten.
    grace_seconds: Option<u32>,
}

/// Waits until the proxies of the zone have stopped using the pod.
async fn wait_for_zone(kubelet: &Kubelet) -> DrainResponse {
    let _permit = kubelet.drains.acquire().await;
    for address in kubelet.control_plane.addresses().iter() {
        let response = kubelet.control_plane.post(address, "/drained", &kubelet.proxy).await;
        if let Ok(response) = response
            && response.status.is_success()
        {
            return serde_json::from_slice(&response.body).unwrap_or_default();
        }
    }
    DrainResponse::default()
}

async fn wait_for_drain(kubelet: &Kubelet) {
    let started = Instant::now();
    let response = timeout(DRAIN_TIMEOUT, wait_for_zone(kubelet)).await.unwrap_or_default();

    let mut deadline = Instant::now() + CALLERS_TIMEOUT;
    if let Some(seconds) = response.grace_seconds {
        deadline = deadline.min(started + Duration::from_secs(seconds.into()) / 2);
    }

    // A caller in another zone or without a proxy uses its connection until a response ends it.
    let disconnected = async {
        let _poller = kubelet.poller.lock().await;
        while kubelet.admin.has_http_callers(kubelet.metrics_port).await != Ok(false) {
            sleep(CALLERS_POLL_INTERVAL).await;
        }
    };
    drop(timeout_at(deadline, disconnected).await);
}

async fn probe(
    State(kubelet): State<Arc<Kubelet>>,
    Path(id): Path<String>,
    extensions: Extensions,
    mut headers: HeaderMap,
) -> (StatusCode, String) {
    let Some(index) = kubelet.probes.iter().position(|probe| probe.id == id) else {
        return (StatusCode::NOT_FOUND, String::new());
    };

    // Through a NodePort, others can share the kubelet's address, and their connections would evict this one.
    higuma_serve::http::authenticated(&extensions, &"kubelet".into());

    // Applications recognize probes by the kubelet's user agent, which has its version.
    let user_agent = headers.remove(header::USER_AGENT);
    let user_agent = user_agent.unwrap_or(HeaderValue::from_static("kube-probe/higuma"));
    let probe = kubelet.clone().outcome(index, user_agent);

    let mut run = kubelet.probes[index].run.lock().await.join(probe);
    let outcome = run.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
    match outcome {
        Some(Ok(())) => (StatusCode::OK, String::new()),
        Some(Err(reason)) => (StatusCode::SERVICE_UNAVAILABLE, reason),
        None => (StatusCode::SERVICE_UNAVAILABLE, "the probe was interrupted".to_owned()),
    }
}

impl Kubelet {
    async fn outcome(self: Arc<Self>, index: usize, user_agent: HeaderValue) -> Outcome {
        let probe = &self.probes[index];
        let result = timeout(Duration::from_secs(probe.timeout), self.run(probe, user_agent)).await;
        let result = result.context("timed out").flatten();
        result.map_err(|error| format!("port {}: {}", probe.port, error.root_cause()))
    }

    async fn run(&self, probe: &Probe, user_agent: HeaderValue) -> Result<()> {
        let address = SocketAddr::new(self.address, probe.port);
        let scheme = match probe.protocol {
            Protocol::Tcp => return connect(address).await.map(drop),
            Protocol::Grpc => {
                return call::check_grpc_health(connect(address).await?, &probe.path).await;
            }
            Protocol::Http => "http",
            Protocol::Https => "https",
        };
        let path = escape_invalid_path(probe.path.strip_prefix('/').unwrap_or(&probe.path));
        let request = self.http.get(format!("{scheme}://{address}/{path}"));
        let request = request.headers(probe_headers(&probe.headers, user_agent)?);
        let mut response = request.send().await.map_err(reqwest::Error::without_url)?;

        // The kubelet also fails a response that stalls in the start of its body.
        let mut bytes = 0;
        while bytes < BODY_BYTES
            && let Some(chunk) = response.chunk().await.map_err(reqwest::Error::without_url)?
        {
            bytes += chunk.len();
        }

        let status = response.status();
        ensure!(status.is_success() || status.is_redirection(), "status {status}");
        Ok(())
    }
}

/// Returns a client that writes requests as the kubelet does, and accepts the same certificates and responses.
fn probe_client() -> reqwest::ClientBuilder {
    reqwest::Client::builder()
        .no_proxy()
        .tls_danger_accept_invalid_certs(true)
        .pool_max_idle_per_host(0)
        .redirect(follow_redirects_on_host())
        .http1_title_case_headers()
        .http1_allow_obsolete_multiline_headers_in_responses(true)
        .http1_allow_spaces_after_header_name_in_responses(true)
        .http1_ignore_invalid_headers_in_responses(true)
        .http1_max_headers(MAX_HEADERS)
}

/// Like the kubelet, takes a path with an invalid escape literally, including what looks like its query.
fn escape_invalid_path(target: &str) -> String {
    let path = target.split(['?', '#']).next().unwrap_or_default();
    let starts_with_code =
        |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if path.split('%').skip(1).all(starts_with_code) {
        return target.to_owned();
    }
    target.replace('%', "%25").replace('?', "%3F").replace('#', "%23")
}

/// Returns the headers that a probe declares, and those that the kubelet adds unless it does.
fn probe_headers(declared: &[(String, String)], user_agent: HeaderValue) -> Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in declared {
        headers.append(name.parse::<HeaderName>()?, HeaderValue::from_bytes(value.as_bytes())?);
    }

    // A probe has no body, and the kubelet ignores these too.
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::TRANSFER_ENCODING);

    headers.entry(header::USER_AGENT).or_insert(user_agent);
    headers.entry(header::CONNECTION).or_insert(HeaderValue::from_static("close"));
    Ok(headers)
}

/// Like the kubelet, follows the redirects that stay on the pod's address, and treats any other as the response.
fn follow_redirects_on_host() -> redirect::Policy {
    redirect::Policy::custom(|attempt| {
        let host = attempt.previous().first().and_then(|first| first.host());
        if attempt.url().host() != host {
            attempt.stop()
        } else if attempt.previous().len() >= MAX_REDIRECTS {
            attempt.error("too many redirects")
        } else {
            attempt.follow()
        }
    })
}

/// Connects from the address that the host does not redirect to Envoy.
async fn connect(address: SocketAddr) -> Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind((TransparentProxying::source_for(address.ip()), 0).into())?;
    Ok(socket.connect(address).await?)
}

#[cfg(test)]
mod tests {
    use higuma_serve::axum::response::Redirect;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

    use super::*;

    #[tokio::test]
    async fn probe_follows_only_redirects_to_its_own_host() {
        let routes = Router::new()
            .route("/local", get(Redirect::temporary("/missing")))
            .route("/loop", get(Redirect::temporary("/loop")))
            .route("/remote", get(Redirect::temporary("http://192.0.2.1/")));
        let listener =
            tokio::net::TcpListener::bind((higuma_testkit::loopback(), 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut server = JoinSet::new();
        server.spawn(HttpServer::new(listener, routes).run(Default::default()));

        let builder = call::builder(START_TIMEOUT);
        let client = builder.redirect(follow_redirects_on_host()).build().unwrap();
        let status = async |path: &str| {
            let response = client.get(format!("http://{address}{path}")).send().await;
            response.map(|response| response.status()).ok()
        };

        assert_eq!(status("/local").await, Some(StatusCode::NOT_FOUND));
        assert_eq!(status("/remote").await, Some(StatusCode::TEMPORARY_REDIRECT));
        assert_eq!(status("/loop").await, None);
    }

    #[tokio::test]
    async fn probe_suits_a_server_that_only_the_kubelet_has_called() {
        let listener =
            tokio::net::TcpListener::bind((higuma_testkit::loopback(), 0)).await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let serve = async {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                stream.read_line(&mut head).await.unwrap();
            }
            stream.write_all(b"HTTP/1.1 200 OK\r\nBad Name: x\r\n\r\n").await.unwrap();
            head
        };

        higuma_serve::install_crypto_provider();
        let declared = [("x-token".to_owned(), "é".to_owned())];
        let headers = probe_headers(&declared, HeaderValue::from_static("kube-probe/1.34"));
        let request = probe_client().build().unwrap().get(url).headers(headers.unwrap());

        let (head, response) = tokio::join!(serve, request.send());
        assert_eq!(response.unwrap().status(), StatusCode::OK);
        for line in ["X-Token: é", "User-Agent: kube-probe/1.34", "Connection: close"] {
            assert!(head.contains(line), "{head}");
        }
    }

    #[test]
    fn escapes_only_an_invalid_path() {
        assert_eq!(escape_invalid_path("a%2Fb?c=100%"), "a%2Fb?c=100%");
        assert_eq!(escape_invalid_path("100%"), "100%25");
        assert_eq!(escape_invalid_path("a%zz?b"), "a%25zz%3Fb");
    }

    #[test]
    fn probe_announces_no_body() {
        let declared = [("Content-Length".to_owned(), "5".to_owned())];
        let headers = probe_headers(&declared, HeaderValue::from_static("kube-probe")).unwrap();
        assert!(!headers.contains_key(header::CONTENT_LENGTH));
    }

    #[tokio::test(start_paused = true)]
    async fn callers_share_a_probe_even_if_the_first_disconnects() {
        let mut run = SharedRun::default();
        let failure = || Err("down".to_owned());
        drop(run.join(async { Ok(()) }));

        let mut shared = run.join(async move { failure() });
        assert_eq!(*shared.wait_for(Option::is_some).await.unwrap(), Some(Ok(())));

        tokio::time::advance(2 * REUSE_TIME).await;
        while run.outcome.sender_count() > 1 {
            tokio::task::yield_now().await;
        }
        let mut next = run.join(async move { failure() });
        assert_eq!(*next.wait_for(Option::is_some).await.unwrap(), Some(failure()));
    }
}
