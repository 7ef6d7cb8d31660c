//! Tests of `run_proxy` in a subprocess against a recording control plane: signals, diagnostics and
//! shutdown.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use crate::support::{self, TIMEOUT, helper_command, static_bootstrap, wait_until_exited};
use clap::Parser;
use higuma_dp::{ProxyDocument, RunArgs, Sidecar, run_proxy};
use higuma_model::Kind;
use higuma_serve::axum::Router;
use higuma_serve::axum::extract::State;
use higuma_serve::axum::routing::post;
use higuma_serve::{HttpServer, Json};
use higuma_testkit::{free_addr, loopback, poll_until, wait_for};
use http::StatusCode;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// The path that the control plane configures for TCP access logs.
const PIPE: &str = "/proc/self/fd/0";

/// Subprocess entry point for the tests below. Does nothing in a normal test run.
#[test]
fn proxy_helper() {
    #[derive(Parser)]
    struct Run {
        #[command(flatten)]
        args: RunArgs,
    }
    let Some(argv) = support::helper_args() else { return };
    let args = Run::parse_from(["run".to_owned()].into_iter().chain(argv)).args;
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let result = runtime.block_on(async {
        let document = ProxyDocument::read(
            &args.dataplane_file.expect("a file"),
            Kind::Dataplane,
            &args.proxy.variables()?,
        )?;
        let sidecar = Sidecar { health_checks: !args.no_health_checks, ..Sidecar::default() };
        run_proxy(document, args.proxy, support::launcher(), sidecar).await
    });
    drop(runtime);
    if let Err(error) = result {
        eprintln!("error: {error:#}");
        std::process::exit(1);
    }
}

/// The control plane's canned responses and recorded requests.
#[derive(Clone)]
struct FakeControlPlane {
    bootstrap: watch::Sender<(StatusCode, Value)>,
    /// `None` never responds.
    leave: Option<StatusCode>,
    bootstraps: watch::Sender<Vec<Value>>,
    leaves: watch::Sender<Vec<Value>>,
    /// The `inbounds` of the latest health report.
    health: watch::Sender<Value>,
}

async fn bootstrap(
    State(fake): State<Arc<FakeControlPlane>>,
    Json(body): Json<Value>,
) -> (StatusCode, Json<Value>) {
    fake.bootstraps.send_modify(|all| all.push(body));
    let (status, body) = fake.bootstrap.borrow().clone();
    (status, Json(body))
}

async fn leave(State(fake): State<Arc<FakeControlPlane>>, Json(body): Json<Value>) -> StatusCode {
    fake.leaves.send_modify(|all| all.push(body));
    match fake.leave {
        Some(status) => status,
        None => std::future::pending().await,
    }
}

async fn health(State(fake): State<Arc<FakeControlPlane>>, Json(body): Json<Value>) -> Json<Value> {
    fake.health.send_replace(body["inbounds"].clone());
    Json(json!({}))
}

struct Run {
    fake: Arc<FakeControlPlane>,
    process: Child,
    dir: TempDir,
    admin: SocketAddr,
    listener: SocketAddr,
    diagnostics: SocketAddr,
    _server: JoinSet<anyhow::Result<()>>,
}

impl Run {
    /// Starts a proxy whose mesh the control plane does not know yet.
    async fn start(leave_status: Option<StatusCode>) -> Self {
        Self::start_with_app(SocketAddr::new(loopback(), 80), leave_status).await
    }

    /// Like `start`, for an application at the given address.
    async fn start_with_app(application: SocketAddr, leave_status: Option<StatusCode>) -> Self {
        let unknown = json!({"title": "Mesh not found", "detail": "mesh default does not exist"});
        let fake = Arc::new(FakeControlPlane {
            bootstrap: watch::Sender::new((StatusCode::NOT_FOUND, unknown)),
            leave: leave_status,
            bootstraps: watch::Sender::default(),
            leaves: watch::Sender::default(),
            health: watch::Sender::default(),
        });
        let router = Router::new()
            .route("/bootstrap", post(bootstrap))
            .route("/leave", post(leave))
            .route("/health", post(health))
            .with_state(fake.clone());
        let control_plane = TcpListener::bind((loopback(), 0)).await.expect("bind");
        let cp = control_plane.local_addr().expect("address").to_string();
        let mut server = JoinSet::new();
        server.spawn(HttpServer::new(control_plane, router).http2().run(CancellationToken::new()));

        let dir = tempfile::tempdir().expect("tempdir");
        let file = dir.path().join("web.json");
        let inbound = json!({"port": 8080, "servicePort": application.port(),
            "tags": {"kuma.io/service": "web"}, "serviceProbe": {"interval": "0.1s"}});
        let networking = json!({"address": application.ip(), "inbound": [inbound]});
        let dataplane = json!({"type": "Dataplane", "name": "web-1", "networking": networking});
        std::fs::write(&file, dataplane.to_string()).expect("write");
        let (admin, diagnostics) = (free_addr(), free_addr());
        let text = |path: &std::path::Path| path.to_str().expect("UTF-8").to_owned();
        let process = helper_command(
            "run::proxy_helper",
            &[
                "--plaintext",
                "--drain-time=1s",
                &format!("--dataplane-file={}", text(&file)),
                &format!("--cp={cp}"),
                &format!("--envoy={}", text(&support::binary().await.path)),
                &format!("--admin={admin}"),
                &format!("--diagnostics={diagnostics}"),
                &format!("--work-dir={}", text(&dir.path().join("work"))),
            ],
        );
        let mut process = Command::from(process);
        let process = process.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let process = process.spawn().expect("spawn");
        let listener = free_addr();
        Self { fake, process, dir, admin, listener, diagnostics, _server: server }
    }

    /// Serves the bootstrap and waits until the proxy is ready.
    async fn make_ready(&self) {
        let config = static_bootstrap(self.admin, self.listener);
        self.fake.bootstrap.send_replace((StatusCode::OK, config));
        self.wait_for_ready(|(status, _)| *status == 200).await;
    }

    /// Polls `/ready` until its status and body match. The status is 0 while it is unreachable.
    async fn wait_for_ready(&self, predicate: impl FnMut(&(u16, String)) -> bool) {
        let probe = || async {
            let Ok(response) = get(self.diagnostics, "/ready").await else {
                return (0, String::new());
            };
            response
        };
        poll_until("a matching /ready response", TIMEOUT, probe, predicate)
            .await
            .expect("readiness");
    }

    async fn envoy_pid(&self) -> u32 {
        let (_, body) = get(self.diagnostics, "/metrics").await.expect("metrics");
        assert!(body.contains("higuma_dp_envoy_up 1\n"), "{body}");
        assert!(body.contains("higuma_dp_envoy_ready 1\n"), "{body}");
        let children = format!("/proc/{0}/task", self.pid());
        let tasks = std::fs::read_dir(children).expect("a running process");
        let children = tasks.map(|task| {
            let path = task.expect("entry").path().join("children");
            std::fs::read_to_string(path).expect("CONFIG_PROC_CHILDREN")
        });
        let children: String = children.collect();
        children.trim().parse().unwrap_or_else(|_| panic!("expected one child, found `{children}`"))
    }

    fn pid(&self) -> u32 {
        self.process.id().expect("process is not reaped")
    }

    fn signal(&self, name: &str) {
        support::signal(self.pid(), name);
    }

    async fn wait_for_leave(&self) -> Vec<Value> {
        let mut leaves = self.fake.leaves.subscribe();
        wait_for(&mut leaves, "a leave request", TIMEOUT, |all| !all.is_empty())
            .await
            .expect("left")
    }

    /// Waits until the proxy reports this inbound health.
    async fn wait_for_health(&self, inbound: Value) {
        let mut health = self.fake.health.subscribe();
        let expected = json!([inbound]);
        wait_for(&mut health, "a report", TIMEOUT, |reported| *reported == expected)
            .await
            .expect("reported");
    }

    /// Returns the exit status and stderr, and asserts that no Envoy or files are leaked.
    async fn wait_for_exit(self, envoy: Option<u32>) -> (ExitStatus, String) {
        let output = tokio::time::timeout(TIMEOUT, self.process.wait_with_output());
        let output = output.await.expect("process exits").expect("status");
        if let Some(envoy) = envoy {
            wait_until_exited(envoy).await;
        }
        let leftover = std::fs::read_dir(self.dir.path().join("work")).map_or(0, Iterator::count);
        assert_eq!(leftover, 0, "leaked files");
        (output.status, String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

async fn get(address: SocketAddr, path: &str) -> Result<(u16, String), reqwest::Error> {
    higuma_serve::install_crypto_provider();
    let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).build()?;
    let response = client.get(format!("http://{address}{path}")).send().await?;
    Ok((response.status().as_u16(), response.text().await?))
}

#[tokio::test]
async fn waits_for_mesh_serves_and_leaves_gracefully() {
    let run = Run::start(Some(StatusCode::NO_CONTENT)).await;
    let waiting = "no bootstrap yet: Mesh not found: mesh default does not exist";
    run.wait_for_ready(|(status, body)| *status == 503 && body.contains(waiting)).await;
    run.make_ready().await;
    let envoy = run.envoy_pid().await;

    run.signal("TERM");
    let leaves = run.wait_for_leave().await;
    // Diagnostics report the shutdown until Envoy exits.
    run.wait_for_ready(|(status, body)| *status == 503 && body.contains("leaving the mesh")).await;
    let bootstraps = run.fake.bootstraps.borrow().clone();
    let request = bootstraps.last().expect("a request");
    assert_eq!(request["dataplane"]["networking"]["inbound"][0]["port"], 8080);
    let want = json!({"mesh": "default", "name": "web-1", "instance": request["instance"], "confirmAll": false});
    assert_eq!(leaves, [want]);
    let (status, stderr) = run.wait_for_exit(Some(envoy)).await;
    assert!(status.success(), "{stderr}");
}

#[tokio::test]
async fn forwards_access_logs_until_exit() {
    let mut run = Run::start(Some(StatusCode::NO_CONTENT)).await;
    let collector = TcpListener::bind((loopback(), 0)).await.expect("bind");
    let address = collector.local_addr().expect("address");
    let logger = |path: &str, format: Value| {
        json!({"name": "file", "typed_config": {
            "@type": "type.googleapis.com/envoy.extensions.access_loggers.file.v3.FileAccessLog",
            "path": path,
            "log_format": format,
        }})
    };
    let text = |format: &str| json!({"text_format_source": {"inline_string": format}});
    let record = |message| json!({"json_format": {"address": address, "message": message}});
    let mut config = static_bootstrap(run.admin, run.listener);
    let filter = &mut config["static_resources"]["listeners"][0]["filter_chains"][0]["filters"][0];
    filter["typed_config"]["access_log"] = json!([
        logger(PIPE, record(json!("plain %REQ(:PATH)%\n"))),
        logger(PIPE, record(json!({"path": "%REQ(:PATH)%"}))),
        logger(PIPE, text("no collector\n")),
        logger("/dev/stdout", text("output %REQ(:PATH)%\n")),
    ]);
    run.fake.bootstrap.send_replace((StatusCode::OK, config));
    run.wait_for_ready(|(status, _)| *status == 200).await;
    get(run.listener, "/first").await.expect("response");
    let metrics = || async { get(run.diagnostics, "/metrics").await.expect("metrics").1 };
    let dropped = "higuma_dp_access_log_dropped_lines_total{reason=\"malformed\"} 1\n";
    poll_until(dropped, TIMEOUT, metrics, |body| body.contains(dropped)).await.expect("counted");

    get(run.listener, "/last").await.expect("response");
    let mut stdout = run.process.stdout.take().expect("piped");
    run.signal("TERM");
    let (status, stderr) = run.wait_for_exit(None).await;
    assert!(status.success(), "{stderr}");
    let (mut received, mut output) = (String::new(), String::new());
    let accepted = tokio::time::timeout(TIMEOUT, collector.accept()).await.expect("a connection");
    accepted.expect("accept").0.read_to_string(&mut received).await.expect("read");
    let expected = ["plain /first", r#"{"path":"/first"}"#, "plain /last", r#"{"path":"/last"}"#];
    assert_eq!(received.lines().collect::<Vec<_>>(), expected);
    stdout.read_to_string(&mut output).await.expect("read");
    assert!(output.contains("output /first\noutput /last\n"), "{output}");
}

#[tokio::test]
async fn failed_leave_does_not_block_shutdown() {
    let run = Run::start(Some(StatusCode::SERVICE_UNAVAILABLE)).await;
    run.make_ready().await;
    let envoy = run.envoy_pid().await;
    run.signal("INT");
    run.wait_for_leave().await;
    let (status, stderr) = run.wait_for_exit(Some(envoy)).await;
    assert!(status.success(), "{stderr}");
}

#[tokio::test]
async fn second_signal_exits_immediately() {
    let run = Run::start(None).await;
    run.make_ready().await;
    let envoy = run.envoy_pid().await;
    run.signal("TERM");
    run.wait_for_leave().await;
    let started = std::time::Instant::now();
    run.signal("TERM");
    let (status, stderr) = run.wait_for_exit(Some(envoy)).await;
    assert!(started.elapsed() < Duration::from_secs(4), "waited for the leave response");
    assert_eq!(status.code(), Some(1));
    assert!(stderr.contains("interrupted by a second SIGTERM"), "{stderr}");
}

#[tokio::test]
async fn exits_on_signal_during_bootstrap() {
    let run = Run::start(None).await;
    run.wait_for_ready(|(status, body)| *status == 503 && body.contains("Mesh not found")).await;
    run.signal("TERM");
    let fake = run.fake.clone();
    let (status, stderr) = run.wait_for_exit(None).await;
    assert!(status.success(), "{stderr}");
    assert!(fake.leaves.borrow().is_empty(), "the proxy was never registered");
}

#[tokio::test]
async fn reports_application_health() {
    let application = std::net::TcpListener::bind((loopback(), 0)).expect("bind");
    let address = application.local_addr().expect("address");
    let run = Run::start_with_app(address, None).await;
    run.make_ready().await;
    run.wait_for_health(json!({"port": 8080, "ready": true})).await;
    drop(application);
    run.wait_for_health(json!({"port": 8080, "ready": false})).await;
    let restarted = std::net::TcpListener::bind(address).expect("bind");
    run.wait_for_health(json!({"port": 8080, "ready": true})).await;
    drop(restarted);
    run.signal("KILL");
}

#[tokio::test]
async fn detects_application_on_loopback() {
    let application = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("bind");
    let port = application.local_addr().expect("address").port();
    let run = Run::start_with_app(SocketAddr::new(loopback(), port), None).await;
    run.make_ready().await;
    let found = json!({"port": 8080, "ready": true, "serviceAddress": "127.0.0.1"});
    run.wait_for_health(found).await;
    run.signal("KILL");
}

#[tokio::test]
async fn port_is_exclusive_until_predecessor_drains() {
    let application = SocketAddr::new(loopback(), 80);
    let first = Run::start_with_app(application, None).await;
    first.make_ready().await;
    let (status, stderr) = Run::start_with_app(application, None).await.wait_for_exit(None).await;
    assert_eq!(status.code(), Some(1));
    let conflict = format!("error: port 8080 of {} (networking.inbound[0].port)", application.ip());
    assert!(
        stderr.contains(&conflict) && stderr.contains("another proxy on this host"),
        "{stderr}"
    );

    first.signal("TERM");
    first.wait_for_leave().await;
    let successor = Run::start_with_app(application, None).await;
    successor.make_ready().await;
    for run in [first, successor] {
        run.signal("KILL");
    }
}

#[tokio::test]
async fn exits_on_name_conflict() {
    let run = Run::start(None).await;
    let conflict = json!({"title": "Name in use", "detail": "web-1 is already running"});
    run.fake.bootstrap.send_replace((StatusCode::CONFLICT, conflict));
    let (status, stderr) = run.wait_for_exit(None).await;
    assert_eq!(status.code(), Some(1));
    let expected = "error: the control plane rejected this proxy (409 Conflict): Name in use: \
        web-1 is already running";
    assert!(stderr.contains(expected), "{stderr}");
}

#[tokio::test]
async fn exits_when_envoy_exits() {
    let run = Run::start(None).await;
    run.make_ready().await;
    let envoy = run.envoy_pid().await;
    support::signal(envoy, "KILL");
    let (status, stderr) = run.wait_for_exit(Some(envoy)).await;
    assert_eq!(status.code(), Some(1));
    assert!(stderr.contains("error: Envoy exited (signal: 9 (SIGKILL))"), "{stderr}");
}
