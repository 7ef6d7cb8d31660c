//! The lifecycle of a sidecar or ingress: bootstrap, Envoy supervision, readiness and graceful
//! shutdown.

mod agent;
mod leave;
mod metrics;
mod unsent;

use std::convert::Infallible;
use std::io::PipeWriter;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures::FutureExt as _;
use futures::future::OptionFuture;
use higuma_api::enforcement::Enforcement;
use higuma_model::Kind;
use higuma_serve::{HttpServer, Metrics, Readiness, Tasks, diagnostics, listen};
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::access_log::AccessLogs;
use crate::admin::AdminError;
use crate::bootstrap::{Progress, Request};
use crate::envoy::{Binary, STOP_TIMEOUT, StartOptions};
use crate::ports::{Ports, ReservedPort, essential_listeners, listeners};
use crate::redirect::ipv6::Families;
use crate::redirect::{Inbounds, Stage};
use crate::settings::Settings;
use crate::upstream_limit::ProcessLimits;
use crate::{
    Admin, BoundOutbounds, Envoy, KubeletArgs, Launcher, ProxyArgs, ProxyDocument, health, scrape,
};
use crate::{host, lock, log_rotation, overload, redirect, replicas};
use agent::Agent;
use leave::{
    Departure, LEAVE_TIMEOUT, LeaveRequest, MIRROR_GRACE, MIRROR_TIMEOUT, RECONNECT_TIMEOUT,
};
use metrics::ProxyMetrics;

/// Poll interval until Envoy is ready. Short, because a rollout may be waiting.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Poll interval once Envoy is ready. It loses readiness only if it hangs.
const READY_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long the zone has to replace a rejected listener, as it does if a patch has broken that.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeouts of the steps of a graceful shutdown, other than draining.
const SHUTDOWN_STEPS: Duration = LEAVE_TIMEOUT
    .saturating_add(RECONNECT_TIMEOUT)
    .saturating_add(MIRROR_TIMEOUT)
    .saturating_add(MIRROR_GRACE)
    .saturating_add(STOP_TIMEOUT);
/// Extra time for graceful shutdown, on top of the timeouts of its steps.
const SHUTDOWN_MARGIN: Duration = Duration::from_secs(10);
/// How long the service manager is kept waiting for an egress's Envoy. An outage of the control
/// plane must not exceed systemd's default startup timeout of 90 s.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(60);
/// The component name in `/ready`.
const ENVOY: &str = "envoy";

/// Features that apply only to sidecars.
#[derive(Debug, Default)]
pub struct Sidecar {
    /// Set if Envoy listens on the VIPs of `.mesh` names.
    pub outbounds: Option<BoundOutbounds>,
    /// Whether inbounds receive traffic only while their application is healthy.
    pub health_checks: bool,
    /// The automatic port of `--service`, held until the proxy drains.
    pub reserved_port: Option<ReservedPort>,
    /// See [`Request::automatic_port`].
    pub automatic_port: Option<u16>,
    /// The port of the DNS proxy. Set for a transparent proxy.
    pub dns_port: Option<u16>,
    /// The address families of a transparent proxy.
    pub families: Families,
    /// Overrides the limit that memory and open files allow.
    pub max_inbound_connections: Option<u32>,
    pub kubelet: KubeletArgs,
}

async fn bind_diagnostics(
    args: &ProxyArgs,
    settings: &Settings,
) -> anyhow::Result<tokio::net::TcpListener> {
    let setting = "--diagnostics (or HIGUMA_DIAGNOSTICS)";
    let listener = listen::bind(args.diagnostics, "the diagnostics port", setting).await?;
    // Envoy would report the address conflict, but not the flag that fixes it.
    if let Some(admin) = settings.admin {
        drop(listen::bind(admin, "Envoy's admin interface", "--admin (or HIGUMA_ADMIN)").await?);
    }
    Ok(listener)
}

/// Serves metrics on loopback. Envoy exposes them according to the mesh's settings.
async fn serve_metrics(
    agent: &Agent,
    sidecar: &Sidecar,
    tasks: &mut Tasks,
) -> anyhow::Result<SocketAddr> {
    let bound = scrape::bind(agent.cached_metrics_port()).await;
    let (listener, address) = bound.context("failed to bind a loopback port for metrics")?;
    let is_transparent = sidecar.dns_port.is_some();
    let router = scrape::router(agent.admin.clone(), agent.scrapes.clone(), is_transparent)?;
    tasks.spawn("metrics", HttpServer::new(listener, router).run(tasks.token()));
    Ok(address)
}

/// Runs Envoy for `document` until SIGTERM or SIGINT, then notifies the control plane and drains
/// the listeners. A second signal exits immediately.
///
/// # Errors
/// Returns a user-facing error if a flag is invalid, Envoy is missing, the control plane rejects
/// the proxy, or Envoy exits unexpectedly.
pub async fn run_proxy(
    document: ProxyDocument,
    args: ProxyArgs,
    launcher: Launcher,
    sidecar: Sidecar,
) -> anyhow::Result<()> {
    // The first process of a container ignores a signal for which it has no handler yet.
    let pod_deletion = sidecar.kubelet.is_in_pod().then(|| signal(SignalKind::terminate()));
    let pod_deletion = pod_deletion.transpose().context("failed to handle SIGTERM")?;

    if sidecar.dns_port.is_none() {
        redirect::warn_if_redirected(&listeners(&document)).await;
    }

    let settings = Settings::new(&args, &document)?;
    let binary = Binary::find(args.envoy.as_deref()).await?;
    let listener = bind_diagnostics(&args, &settings).await?;
    let agent = Agent::new(&args, &settings, &document, &sidecar)?;
    let vip_listener = sidecar.outbounds.as_ref().map(BoundOutbounds::listener);
    let ports =
        Ports::acquire(listeners(&document).into_iter().chain(vip_listener).collect()).await?;
    let ports = ports.except_redirected(&document);
    ports.claim_applications(&document).await?;
    // A sidecar may be started before its mesh exists, so its start must not wait for Envoy.
    if document.kind != Kind::ZoneEgress {
        listen::notify_ready();
    }
    tracing::info!(
        kind = %document.kind, mesh = document.mesh, name = document.name,
        envoy = binary.version.version, diagnostics = %listener.local_addr()?, "starting proxy"
    );

    let metrics = Metrics::new();
    let mut initial = Readiness::default();
    initial.wait(ENVOY, "not started");
    let (readiness, readiness_rx) = watch::channel(initial);
    let mut tasks = Tasks::new();
    let metrics_addr = match document.kind {
        Kind::Dataplane => Some(serve_metrics(&agent, &sidecar, &mut tasks).await?),
        _ => None,
    };
    // Serve diagnostics until Envoy exits, so that the shutdown is observable.
    let done = CancellationToken::new();
    log_rotation::start(&agent.admin, &mut tasks, done.clone())?;
    let status = (readiness_rx.clone(), &metrics);
    let probes = sidecar.kubelet.server(
        &document,
        &settings.control_plane,
        &agent.admin,
        metrics_addr,
        status,
    );
    if let Some(server) = probes.await? {
        tasks.spawn("probes", server.run(done.clone()));
    }

    if let Some(port) = sidecar.dns_port {
        if let Some(dataplane) = document.dataplane()
            && let Some(transparent) = dataplane.networking.transparent()
            && let Some(mut deletion) = pod_deletion
        {
            tokio::select! {
                biased;
                _ = deletion.recv() => return Ok(()),
                () = redirect::pod::wait_for_rules(transparent, port) => {}
            }
        }
        crate::dns::start(port, agent.names(), &args.cp, &metrics, (&mut tasks, &done))?;
    }
    let resolver = host::start_resolver(args.capabilities, &mut tasks, done.clone()).await?;
    let shutdown_timeout = args.drain_time + SHUTDOWN_STEPS + SHUTDOWN_MARGIN;
    let proxy = Proxy {
        instance: new_instance_id()?,
        metrics_addr,
        resolver,
        metrics: ProxyMetrics::register(&metrics),
        stop: tasks.token(),
        stage: Mutex::default(),
        on_standby: watch::Sender::new(false),
        document,
        args,
        binary,
        launcher,
        settings,
        readiness,
        sidecar,
        agent,
    };
    tasks.spawn(
        "diagnostics",
        diagnostics::run(listener, readiness_rx, metrics.clone(), done.clone()),
    );
    let (result_tx, result_rx) = oneshot::channel();
    let stop = tasks.token();
    tasks.spawn("proxy", async move {
        let _done = done.drop_guard();
        // The receiver is dropped only if the process is exiting.
        drop(result_tx.send(proxy.run(ports, metrics).await));
        stop.cancel();
        Ok(())
    });
    let stopped = tasks.run_until_signal(shutdown_timeout).await;
    // Prefer the proxy's error, which is the root cause.
    match result_rx.await {
        Ok(Err(error)) => Err(error),
        Ok(Ok(())) | Err(_) => stopped,
    }
}

/// The runtime state of one proxy.
struct Proxy {
    document: ProxyDocument,
    /// Distinguishes this process from others with the same proxy name.
    instance: String,
    metrics_addr: Option<SocketAddr>,
    /// The address of the name server for Envoy, if the agent runs one.
    resolver: Option<SocketAddr>,
    args: ProxyArgs,
    settings: Settings,
    binary: Binary,
    launcher: Launcher,
    readiness: watch::Sender<Readiness>,
    metrics: ProxyMetrics,
    stop: CancellationToken,
    /// The socket that announces the [`Stage`] of a transparent proxy.
    stage: Mutex<Option<UdpSocket>>,
    /// Whether the host has yet to start redirecting traffic to this transparent proxy.
    on_standby: watch::Sender<bool>,
    /// Held until Envoy exits.
    sidecar: Sidecar,
    agent: Agent,
}

impl Proxy {
    /// Runs until shutdown is requested. Any other exit is an error.
    async fn run(self, ports: Ports, metrics: Metrics) -> anyhow::Result<()> {
        let request = self.request();
        let stopped = self.stop.child_token();
        let run = async {
            let _stopped = stopped.clone().drop_guard();
            tokio::select! {
                result = self.start(ports, &request, &metrics) => result,
                error = self.agent.maintain(&request, &self.readiness, &metrics) => Err(error),
                never = self.notify_when_listening(), if self.document.kind == Kind::ZoneEgress => {
                    match never {}
                }
            }
        };
        tokio::join!(biased; self.agent.persist(&request, &stopped), run).1
    }

    /// Completes `systemctl start` once Envoy is listening, so that the next egress can be restarted.
    async fn notify_when_listening(&self) -> Infallible {
        let mut envoy_ready = self.agent.status.envoy_ready.subscribe();
        let listening = envoy_ready.wait_for(|is_ready| *is_ready);
        if tokio::time::timeout(NOTIFY_TIMEOUT, listening).await.is_err() {
            tracing::warn!("Envoy is not listening after {NOTIFY_TIMEOUT:?}; see /ready");
        }

        listen::notify_ready();
        std::future::pending().await
    }

    /// Obtains the bootstrap, then runs Envoy and the relay.
    async fn start(
        &self,
        ports: Ports,
        request: &Request,
        metrics: &Metrics,
    ) -> anyhow::Result<()> {
        let progress = |progress| match progress {
            Progress::Requesting => {
                self.metrics.bootstrap_requests.inc();
            }
            Progress::Waiting(reason) | Progress::Rejected(reason) => {
                self.set_not_ready(format!("no bootstrap yet: {reason}"))
            }
        };
        let (bootstrap, cached) = tokio::select! {
            bootstrap = self.agent.bootstrap(request, progress) => bootstrap?,
            // The proxy is not registered yet, so there is nothing to clean up.
            () = self.stop.cancelled() => return Ok(()),
        };
        let (mut access_logs, pipe) = AccessLogs::start(metrics, self.args.capabilities)
            .context("failed to create the access log pipe")?;
        let result = tokio::select! {
            result = self.supervise(&ports, &bootstrap, pipe) => result,
            never = self.agent.relay(request, &ports, cached, &self.stop) => match never {},
            panic = access_logs.failed() => Err(panic).context("failed to forward access logs"),
        };
        access_logs.flush().await;
        result
    }

    fn enforcement(&self) -> anyhow::Result<Enforcement> {
        if self.args.close_denied_connections {
            anyhow::ensure!(
                self.document.kind != Kind::ZoneIngress,
                "an ingress checks no permissions: set --close-denied-connections on the sidecars instead"
            );
            anyhow::ensure!(
                self.binary.checks_handshakes,
                "--close-denied-connections needs Envoy 1.40 or later"
            );
            return Ok(Enforcement::Connection);
        }
        if self.binary.checks_handshakes {
            return Ok(Enforcement::Handshake);
        }

        tracing::warn!(
            "denied TCP callers can connect to their servers: upgrade Envoy to 1.40 or later"
        );
        Ok(Enforcement::FirstByte)
    }

    async fn supervise(
        &self,
        ports: &Ports,
        bootstrap: &Value,
        access_logs: PipeWriter,
    ) -> anyhow::Result<()> {
        self.set_not_ready("starting");
        if self.sidecar.dns_port.is_some() {
            self.on_standby.send_replace(!redirect::is_active().await);
        }
        // Start before Envoy, so that the proxy's health is known when it registers.
        let mut health_checks = self.sidecar.health_checks.then(|| {
            let on_standby = self.on_standby.subscribe();
            let certificates = self.agent.status.certificates.subscribe();
            let control_plane = &self.settings.control_plane;
            health::spawn(&self.document, &self.instance, control_plane, &on_standby, &certificates)
        });
        let mut envoy = Envoy::start(StartOptions {
            binary: &self.binary,
            launcher: &self.launcher,
            bootstrap,
            admin: &self.agent.admin,
            concurrency: self.args.concurrency,
            enforcement: self.enforcement()?,
            drain_time: self.args.drain_time,
            log_level: &self.args.envoy_log_level,
            work_dir: self.args.work_dir.as_deref(),
            access_logs,
        })?;
        self.metrics.up.set(1);
        tracing::info!(pid = envoy.id(), admin = %self.agent.admin, "Envoy started");
        let probe = (envoy.admin().clone(), envoy.is_dynamic());
        let rejections =
            overload::report(envoy.admin().clone(), self.metrics.rejected_connections.clone());
        let replicas = replicas::discover(&self.settings.control_plane, &self.document);
        let announcements = self.agent.inbounds.as_ref().map(Inbounds::keep_announced);
        let limiter = self
            .agent
            .upstreams
            .as_ref()
            .map(|upstreams| upstreams.run(envoy.id(), envoy.admin().clone()));
        let mut limiter = std::pin::pin!(OptionFuture::from(limiter).fuse());
        let vip_rules = self.sidecar.outbounds.as_ref().map(BoundOutbounds::maintain);
        tokio::select! {
            exit = envoy.exited() => {
                self.metrics.up.set(0);
                self.set_not_ready("exited");
                anyhow::bail!("{}", exit?);
            }
            error = self.watch_readiness(probe.0, probe.1) => return Err(error.into()),
            never = rejections => match never {},
            never = replicas => match never {},
            Some(never) = &mut limiter => match never {},
            Some(never) = OptionFuture::from(announcements) => match never {},
            never = self.allow_syn_cookies(), if self.agent.inbounds.is_some() => match never {},
            never = self.monitor_redirection(), if self.sidecar.dns_port.is_some() => {
                match never {}
            }
            Some(never) = OptionFuture::from(vip_rules) => match never {},
            error = health::wait_for_failure(&mut health_checks) => return Err(error),
            () = self.stop.cancelled() => {}
        }
        drop(health_checks);
        ports.drain();
        if let Some(port) = &self.sidecar.reserved_port {
            port.release();
        }
        tokio::select! {
            result = self.leave(envoy) => result,
            Some(never) = limiter => match never {},
        }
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
        request.automatic_port = self.sidecar.automatic_port;
        request.metrics = self.metrics_addr;
        request.capabilities = self.args.capabilities;
        request.resolver = self.resolver;
        request.max_connections = match self.sidecar.max_inbound_connections {
            Some(count) => Some(count.into()),
            None => ProcessLimits::inherited().map(ProcessLimits::downstream_connections),
        };
        request
    }

    /// Tells `higuma install` and `uninstall` when they can change the redirect rules.
    fn announce(&self, stage: Stage) {
        match stage.announce() {
            Ok(socket) => *lock(&self.stage) = Some(socket),
            Err(error) => tracing::warn!(%error, ?stage, "failed to announce the proxy's stage"),
        }
    }

    /// Lets the ports of a transparent proxy on a VM use SYN cookies, until the future is dropped.
    async fn allow_syn_cookies(&self) -> Infallible {
        let mut ports = Vec::from_iter(self.sidecar.dns_port);
        if let Some(dataplane) = self.document.dataplane()
            && let Some(settings) = dataplane.networking.transparent()
        {
            ports.extend([settings.redirect_port_inbound, settings.redirect_port_outbound]);
        }
        redirect::allow_syn_cookies(&ports).await
    }

    /// Monitors the redirect rules once they are active.
    async fn monitor_redirection(&self) -> Infallible {
        let mut on_standby = self.on_standby.subscribe();
        // Cannot fail, because the proxy owns the sender.
        drop(on_standby.wait_for(|on_standby| !on_standby).await);
        redirect::monitor(&self.readiness, self.sidecar.families).await
    }

    /// Mirrors Envoy's readiness in `/ready`. Resolves only if Envoy has lost one of its ports to another process since the
    /// agent checked them, because it would not try again.
    async fn watch_readiness(&self, admin: Admin, dynamic: bool) -> AdminError {
        let mut unconfirmed = essential_listeners(&self.document);
        let mut listen_deadline = None;
        let mut previous = None;
        loop {
            let mut current = admin.ready(dynamic).await;
            if current.is_ok() && !unconfirmed.is_empty() {
                current = admin.check_listening(&unconfirmed).await;
            }
            match &current {
                Ok(()) => unconfirmed.clear(),
                Err(error @ AdminError::NotListening(_)) => {
                    let now = Instant::now();
                    if now > *listen_deadline.get_or_insert(now + LISTEN_TIMEOUT) {
                        return error.clone();
                    }
                }
                Err(_) => {}
            }

            if previous.as_ref() != Some(&current) {
                if current.is_ok() && self.sidecar.dns_port.is_some() {
                    if let Some(inbounds) = &self.agent.inbounds {
                        inbounds.announce_registration();
                    }
                    self.announce(Stage::Serving);
                    redirect::wait_until_active(&self.readiness).await;
                    self.on_standby.send_replace(false);
                }
                self.agent.status.envoy_ready.send_replace(current.is_ok());
                match &current {
                    Ok(()) => {
                        tracing::info!("Envoy is ready");
                        self.metrics.ready.set(1);
                        self.readiness.send_modify(|readiness| readiness.done(ENVOY));
                    }
                    Err(reason) => self.set_not_ready(reason.to_string()),
                }
            }
            tokio::time::sleep(if current.is_ok() {
                READY_POLL_INTERVAL
            } else {
                STARTUP_POLL_INTERVAL
            })
            .await;
            previous = Some(current);
        }
    }

    /// Shuts down gracefully: deregisters the proxy, then drains and stops Envoy.
    async fn leave(&self, mut envoy: Envoy) -> anyhow::Result<()> {
        self.set_not_ready("leaving the mesh");
        let has_inbounds =
            self.document.dataplane().is_some_and(|it| !it.networking.inbound.is_empty());
        let is_transparent_vm =
            self.sidecar.dns_port.is_some() && !self.sidecar.kubelet.is_in_pod();
        let leave = LeaveRequest {
            mesh: &self.document.scope(),
            name: &self.document.name,
            instance: &self.instance,
            // Only `higuma uninstall` depends on that.
            confirm_all: is_transparent_vm && has_inbounds,
        };
        let departure = leave.send(&self.settings.control_plane, &self.agent.status).await;
        if has_inbounds && self.settings.control_plane.is_mirrored() {
            leave.wait_unmirrored(&self.settings.control_plane).await;
        }
        if self.sidecar.dns_port.is_some() {
            if let Some(inbounds) = &self.agent.inbounds
                && (departure == Departure::Confirmed || !has_inbounds)
            {
                inbounds.announce_deregistration();
            }
            self.announce(Stage::Draining);
        }
        tokio::select! {
            () = envoy.drain(self.args.drain_time) => {}
            () = self.wait_for_stranded_callers(), if self.sidecar.kubelet.is_in_pod() => {
                tracing::info!("closing the idle connections to the application, which has exited");
            }
        }
        let status = envoy.stop().await.context("failed to stop Envoy")?;
        self.metrics.up.set(0);
        tracing::info!(%status, "Envoy stopped");
        Ok(())
    }

    /// Waits until only idle HTTP connections remain. The kubelet stops a sidecar after its application, so their next
    /// request would get a 503. Once they are closed, their clients connect to another pod.
    ///
    /// Another proxy closes its connection itself, once its application has read the last response.
    async fn wait_for_stranded_callers(&self) {
        let Ok(admin) = Admin::new(&self.agent.admin) else { return std::future::pending().await };
        let metrics_port = self.metrics_addr.map_or(0, |address| address.port());
        while admin.has_http_callers(metrics_port).await != Ok(true)
            || admin.is_idle().await != Ok(true)
            || admin.has_proxy_callers().await != Ok(false)
            || unsent::has_unsent_data()
        {
            tokio::time::sleep(STARTUP_POLL_INTERVAL).await;
        }
    }

    fn set_not_ready(&self, reason: impl Into<String>) {
        self.metrics.ready.set(0);
        self.readiness.send_modify(|readiness| readiness.wait(ENVOY, reason));
    }
}

/// Returns 128 random bits in hexadecimal.
fn new_instance_id() -> anyhow::Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).context("failed to generate an instance ID")?;
    Ok(format!("{:032x}", u128::from_be_bytes(bytes)))
}
