//! The life of one proxy's process, whatever its kind: bootstrap, Envoy, readiness, clean leave.

mod agent;
mod leave;
mod metrics;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use higuma_model::Kind;
use higuma_serve::{HttpServer, Metrics, Readiness, Tasks, diagnostics, listen};
use serde_json::Value;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::bootstrap::{Progress, Request};
use crate::envoy::{Binary, STOP_TIMEOUT, Start};
use crate::ports::{Ports, listeners};
use crate::replicas;
use crate::settings::Settings;
use crate::{Admin, BoundOutbounds, Envoy, Launcher, ProxyArgs, ProxyDocument, health, scrape};
use agent::Agent;
use leave::{LEAVE_TIMEOUT, Leave};
use metrics::ProxyMetrics;

/// Between two questions to Envoy until it is ready: what a rollout that waits for it may notice.
const PROBE_PAUSE: Duration = Duration::from_millis(200);
/// Afterwards: readiness is lost only when Envoy is stuck.
const CHECK_PAUSE: Duration = Duration::from_secs(5);
/// What a clean leave needs beyond its parts, each of which has its own bound.
const STOP_SLACK: Duration = Duration::from_secs(10);
/// The part that `/ready` names.
const ENVOY: &str = "envoy";

/// What a proxy does for the workload beside it.
#[derive(Debug, Default)]
pub struct Sidecar {
    /// Envoy listens on the addresses of `.mesh` names.
    pub outbounds: Option<BoundOutbounds>,
    /// Others get to the applications only while those answer.
    pub health_checks: bool,
}

/// Runs the Envoy of `document` until SIGTERM or SIGINT, then takes it out of the mesh: the
/// control plane is told first and the listeners drain. A second signal ends at once.
///
/// # Errors
/// A flag is wrong, there is no Envoy to run, the control plane refuses the proxy, or Envoy ended
/// by itself. The message is for the user.
pub async fn run_proxy(
    document: ProxyDocument,
    args: ProxyArgs,
    launcher: Launcher,
    sidecar: Sidecar,
) -> anyhow::Result<()> {
    let settings = Settings::new(&args, &document)?;
    let binary = Binary::find(args.envoy.as_deref()).await?;
    let setting = "--diagnostics (or HIGUMA_DIAGNOSTICS)";
    let listener = listen::bind(args.diagnostics, "the diagnostics port", setting).await?;
    // Envoy itself would say which address is taken, but not which flag changes that.
    if let Some(admin) = settings.admin {
        drop(listen::bind(admin, "Envoy's admin interface", "--admin (or HIGUMA_ADMIN)").await?);
    }
    let agent = Agent::new(&args, &settings, &document, &sidecar)?;
    let port = agent.cached_metrics_port();
    // For Envoy, which serves them to others as the mesh says.
    let metrics_for = match document.kind {
        Kind::Dataplane => {
            Some(scrape::bind(port).await.context("no port of the loopback is free")?)
        }
        _ => None,
    };
    let names = sidecar.outbounds.as_ref().map(BoundOutbounds::listener);
    let ports = Ports::take(listeners(&document).into_iter().chain(names).collect()).await?;
    listen::all_bound();
    tracing::info!(
        kind = %document.kind, mesh = document.mesh, name = document.name,
        envoy = binary.version.version, diagnostics = %args.diagnostics, "running a proxy"
    );

    let metrics = Metrics::new();
    let mut start = Readiness::default();
    start.wait(ENVOY, "it has not started");
    let (readiness, watched) = watch::channel(start);
    let mut tasks = Tasks::new();
    let metrics_at = metrics_for.as_ref().map(|(_, address)| *address);
    if let Some((listener, _)) = metrics_for {
        let server = HttpServer::new(listener, scrape::router(agent.admin.clone())?);
        tasks.spawn("metrics", server.run(tasks.token()));
    }
    let limit = LEAVE_TIMEOUT + args.drain_time + STOP_TIMEOUT + STOP_SLACK;
    let proxy = Proxy {
        instance: instance()?,
        metrics_at,
        metrics: ProxyMetrics::register(&metrics),
        stop: tasks.token(),
        document,
        args,
        binary,
        launcher,
        settings,
        readiness,
        sidecar,
        agent,
    };
    // Diagnostics answer until Envoy is gone, so that its leave can be watched.
    let over = CancellationToken::new();
    tasks.spawn("diagnostics", diagnostics::run(listener, watched, metrics.clone(), over.clone()));
    let (outcome, ended) = oneshot::channel();
    let stop = tasks.token();
    tasks.spawn("proxy", async move {
        let _over = over.drop_guard();
        // Whoever waits for it is gone only when the whole process is being ended.
        drop(outcome.send(proxy.run(ports, metrics).await));
        stop.cancel();
        Ok(())
    });
    let stopped = tasks.run_until_signal(limit).await;
    // What the proxy met is the reason; how the tasks ended follows from it.
    match ended.await {
        Ok(Err(error)) => Err(error),
        Ok(Ok(())) | Err(_) => stopped,
    }
}

/// One proxy, from its bootstrap to its end.
struct Proxy {
    document: ProxyDocument,
    /// Tells this process from another that runs a proxy of the same name.
    instance: String,
    /// Where this process has metrics.
    metrics_at: Option<SocketAddr>,
    args: ProxyArgs,
    settings: Settings,
    binary: Binary,
    launcher: Launcher,
    readiness: watch::Sender<Readiness>,
    metrics: ProxyMetrics,
    stop: CancellationToken,
    /// Held until Envoy is gone.
    sidecar: Sidecar,
    agent: Agent,
}

impl Proxy {
    /// Until the process is told to stop; every other end is an error.
    async fn run(self, ports: Ports, metrics: Metrics) -> anyhow::Result<()> {
        let request = self.request();
        let stopped = self.stop.child_token();
        let run = async {
            let _stopped = stopped.clone().drop_guard();
            tokio::select! {
                result = self.start(ports, &request) => result,
                error = self.agent.maintain(&request, &self.readiness, &metrics) => Err(error),
            }
        };
        tokio::join!(biased; self.agent.persist(&request, &stopped), run).1
    }

    /// Obtains the bootstrap, then runs Envoy and the relay.
    async fn start(&self, ports: Ports, request: &Request) -> anyhow::Result<()> {
        let progress = |progress| match progress {
            Progress::Asking => {
                self.metrics.bootstrap_requests.inc();
            }
            Progress::Waiting(why) | Progress::Rejected(why) => {
                self.wait(format!("no bootstrap yet: {why}"))
            }
        };
        let (bootstrap, cached) = tokio::select! {
            bootstrap = self.agent.bootstrap(request, progress) => bootstrap?,
            // Nothing of this proxy is known to anyone yet.
            () = self.stop.cancelled() => return Ok(()),
        };
        tokio::select! {
            result = self.live(&ports, &bootstrap) => result,
            never = self.agent.relay(request, &ports, cached, &self.stop) => match never {},
        }
    }

    async fn live(&self, ports: &Ports, bootstrap: &Value) -> anyhow::Result<()> {
        self.wait("it is starting");
        // Before Envoy, so that others hear of the proxy and of its applications at once.
        let mut applications = self
            .sidecar
            .health_checks
            .then(|| health::follow(&self.document, &self.instance, &self.settings.control_plane));
        let mut envoy = Envoy::start(&Start {
            binary: &self.binary,
            launcher: &self.launcher,
            bootstrap,
            admin: &self.agent.admin,
            concurrency: self.args.concurrency,
            drain_time: self.args.drain_time,
            log_level: &self.args.envoy_log_level,
            work_dir: self.args.work_dir.as_deref(),
        })?;
        self.metrics.up.set(1);
        tracing::info!(pid = envoy.id(), admin = %self.agent.admin, "Envoy started");
        let watching = (envoy.admin().clone(), envoy.is_dynamic());
        let replicas = replicas::follow(&self.settings.control_plane, &self.document);
        tokio::select! {
            exit = envoy.exited() => {
                self.metrics.up.set(0);
                self.wait("it has ended");
                anyhow::bail!("{}", exit?);
            }
            never = self.watch_readiness(watching.0, watching.1) => match never {},
            never = replicas => match never {},
            error = health::fault(&mut applications) => return Err(error),
            () = self.stop.cancelled() => {}
        }
        drop(applications);
        ports.drain();
        self.leave(envoy).await
    }

    fn request(&self) -> Request {
        let control_plane = &self.settings.control_plane;
        let mut request = Request::new(
            &self.document,
            self.instance.clone(),
            self.settings.admin,
            control_plane,
            self.binary.version.clone(),
        );
        request.bind_outbounds = self.sidecar.outbounds.is_some();
        request.metrics = self.metrics_at;
        request
    }

    /// Keeps `/ready` true to what Envoy says of itself.
    async fn watch_readiness(&self, admin: Admin, dynamic: bool) -> Infallible {
        let mut was = None;
        loop {
            let now = admin.ready(dynamic).await;
            if was.as_ref() != Some(&now) {
                self.agent.status.envoy_ready.send_replace(now.is_ok());
                match &now {
                    Ok(()) => {
                        tracing::info!("Envoy is ready");
                        self.metrics.ready.set(1);
                        self.readiness.send_modify(|readiness| readiness.done(ENVOY));
                    }
                    Err(why) => self.wait(why.to_string()),
                }
            }
            tokio::time::sleep(if now.is_ok() { CHECK_PAUSE } else { PROBE_PAUSE }).await;
            was = Some(now);
        }
    }

    /// The clean leave: others stop sending, then Envoy drains, then it ends.
    async fn leave(&self, mut envoy: Envoy) -> anyhow::Result<()> {
        self.wait("it is leaving");
        let leave = Leave {
            mesh: &self.document.mesh,
            name: &self.document.name,
            instance: &self.instance,
        };
        leave.tell(&self.settings.control_plane, self.agent.status.replica().as_deref()).await;
        envoy.drain(self.args.drain_time).await;
        let status = envoy.stop().await.context("cannot stop Envoy")?;
        self.metrics.up.set(0);
        tracing::info!(%status, "Envoy stopped");
        Ok(())
    }

    fn wait(&self, why: impl Into<String>) {
        self.metrics.ready.set(0);
        self.readiness.send_modify(|readiness| readiness.wait(ENVOY, why));
    }
}

/// 128 random bits in hexadecimal.
fn instance() -> anyhow::Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).context("the system has no random numbers")?;
    Ok(format!("{:032x}", u128::from_be_bytes(bytes)))
}
