//! Application health checks. The agent reports the results to the zone control plane, which stops
//! routing traffic to unhealthy inbounds.
//!
//! ```text
//! applications ──Prober──► HealthTracker ──► Statuses ──POST /health──► each replica
//! ```

mod conflict;
mod listening;
mod report;
mod request;
mod target;
mod tracker;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use higuma_model::spec::TransparentProxying;
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::expiry::Expiry;
use crate::ports::is_claimed;
use crate::redirect::{self, Bypass, Stage};
use crate::{ControlPlane, ProxyDocument};
use conflict::Conflict;
pub(crate) use listening::{
    accept_queue_length, is_listening, is_own_address, listener_owner, listens_only_on_ipv4,
};
use report::{InboundHealth, report_loop};
use request::{Accepted, ProbeRequest};
use target::{Target, targets};
use tracker::{Change, HealthTracker, ProbeResult};

/// The health of each inbound, or `None` before its first check.
type Statuses = Vec<Option<InboundHealth>>;

/// Spawns a proxy's health checks. They stop when the returned set is dropped.
///
/// Without redirection, other proxies would send mTLS to the application itself. So all inbounds are unhealthy while
/// `on_standby` is set, and later any that is not redirected while the proxy has `certificates`.
pub(crate) fn spawn(
    document: &ProxyDocument,
    instance: &str,
    control_plane: &ControlPlane,
    on_standby: &watch::Receiver<bool>,
    certificates: &watch::Receiver<Vec<Expiry>>,
) -> JoinSet<Infallible> {
    let mut tasks = JoinSet::new();
    let targets = targets(document);
    if targets.is_empty() {
        return tasks;
    }
    let statuses = Arc::new(watch::Sender::new(vec![None; targets.len()]));
    let proxy = [&document.mesh, &document.name, instance].map(str::to_owned);
    tasks.spawn(report_to_all(control_plane.clone(), proxy, statuses.subscribe()));
    for (index, target) in targets.into_iter().enumerate() {
        tasks.spawn(monitor(
            target,
            index,
            statuses.clone(),
            on_standby.clone(),
            certificates.clone(),
        ));
    }
    tasks
}

/// Reports to every replica, tracking changes of the replica set.
async fn report_to_all(
    control_plane: ControlPlane,
    proxy: [String; 3],
    statuses: watch::Receiver<Statuses>,
) -> Infallible {
    let mut replicas = control_plane.watch();
    loop {
        let addresses = replicas.borrow_and_update().clone();
        let report_to = |address: &String| {
            report_loop(&control_plane, address.clone(), &proxy, statuses.clone())
        };
        tokio::select! {
            _ = join_all(addresses.iter().map(report_to)) => {}
            // Cannot fail, because `control_plane` owns the sender.
            _ = replicas.changed() => {}
        }
    }
}

/// Resolves only if a health check task fails.
pub(crate) async fn wait_for_failure(tasks: &mut Option<JoinSet<Infallible>>) -> anyhow::Error {
    let result = match tasks {
        Some(tasks) => tasks.join_next().await,
        None => None,
    };
    match result {
        Some(Ok(never)) => match never {},
        Some(Err(error)) => anyhow::anyhow!("health check task failed: {error}"),
        None => std::future::pending().await,
    }
}

/// Checks one application periodically.
async fn monitor(
    target: Target,
    index: usize,
    statuses: Arc<watch::Sender<Statuses>>,
    mut on_standby: watch::Receiver<bool>,
    certificates: watch::Receiver<Vec<Expiry>>,
) -> Infallible {
    let settings = target.settings;
    let mut tracker = HealthTracker::new(settings.healthy_threshold, settings.unhealthy_threshold);
    // Envoy calls such an application from a loopback address, which cannot follow its address to another host.
    let local_application = Some(target.application.ip()).filter(|ip| is_own_address(*ip));
    // A restart must not let an instance take over calls that it has never served.
    let is_transparent = target.redirected.is_some() || *on_standby.borrow();
    let mut joining = is_transparent.then(|| Stage::Joining.announce());
    if *on_standby.borrow() {
        let health = InboundHealth { is_starting: true, ..target.health(&tracker) };
        statuses.send_modify(|all| all[index] = Some(health));
        // An error means that the proxy is exiting.
        drop(on_standby.wait_for(|on_standby| !on_standby).await);
    }

    let mut prober = Prober {
        redirected: target.redirected,
        request: target.request.clone(),
        ..Prober::new(target.has_probe, settings.timeout)
    };
    let mut ticks = interval(settings.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut logged_conflict = None;
    loop {
        ticks.tick().await;

        let has_mtls = !certificates.borrow().is_empty();
        let mut bypass = find_host_fault(&target, local_application).await;
        if bypass.is_none() && has_mtls && target.redirected.is_some() {
            bypass = redirect::find_bypass(target.port).await;
        }

        let result = match bypass {
            Some(_) => Some(ProbeResult::Down),
            None => probe(&target, tracker.should_try_fallbacks(), &mut prober).await,
        };
        let Some(mut result) = result else { continue };

        let conflict = find_conflict(&target, &tracker, result).await;
        if let Some(conflict) = conflict {
            result = ProbeResult::Down;
            // Otherwise the conflict would outlast a server that cannot be seen.
            prober.unobservable = None;
            if logged_conflict != Some(conflict) {
                let Target { service, port, .. } = &target;
                tracing::error!(service, "inbound {port} receives no traffic, because {conflict}");
            }
        }
        logged_conflict = conflict;

        if let Some(change) = tracker.record(result) {
            if conflict.is_none() {
                log_change(&target, &change, bypass);
            }
            if tracker.is_ready() {
                joining = None;
            }
            let health =
                InboundHealth { is_starting: joining.is_some(), ..target.health(&tracker) };
            statuses.send_modify(|all| all[index] = Some(health));
        }
    }
}

/// Returns why the host cannot carry a transparent proxy's calls to `target`, whatever its rules redirect.
async fn find_host_fault(target: &Target, local_application: Option<IpAddr>) -> Option<Bypass> {
    let address = target.redirected?;
    if !is_own_address(address) {
        return Some(Bypass::LostAddress);
    }
    if local_application.is_some_and(|ip| !is_own_address(ip)) {
        return Some(Bypass::LostServiceAddress);
    }

    let IpAddr::V6(application) = target.application.ip() else { return None };
    redirect::ipv6::check_path(application).await.err().map(Bypass::Ipv6)
}

/// Finds the address on which the application is up. Returns `None` if the check failed for a local
/// reason.
async fn probe(target: &Target, try_fallbacks: bool, prober: &mut Prober) -> Option<ProbeResult> {
    if prober.is_up(target.application).await? {
        return Some(ProbeResult::Primary);
    }
    for address in target.fallbacks.iter().filter(|_| try_fallbacks) {
        if prober.is_up(*address).await? {
            return Some(ProbeResult::Fallback(address.ip()));
        }
    }
    Some(ProbeResult::Down)
}

/// Looks for a conflict if `result` is the application's first address, or a different one. An application that stays
/// on its address is not affected by what others do on theirs.
async fn find_conflict(
    target: &Target,
    tracker: &HealthTracker,
    result: ProbeResult,
) -> Option<Conflict> {
    if result == tracker.last_success() {
        return None;
    }
    let address = match result {
        ProbeResult::Primary => target.application,
        ProbeResult::Fallback(ip) => SocketAddr::new(ip, target.application.port()),
        ProbeResult::Down => return None,
    };
    Conflict::find(target, address).await
}

/// Checks whether an application accepts connections.
///
/// Without a `serviceProbe` the application must not notice the check: MariaDB, for example, blocks
/// a host after 100 connections without a handshake.
struct Prober {
    /// The inbound has a `serviceProbe`, so every check connects.
    active: bool,
    request: Option<ProbeRequest>,
    timeout: Duration,
    /// An address that accepted a connection although this host has no listener for it.
    unobservable: Option<SocketAddr>,
    /// Addresses that were logged as belonging to a proxy.
    claimed: BTreeSet<SocketAddr>,
    /// See [`Target::redirected`].
    redirected: Option<IpAddr>,
}

/// A request, and the responses that pass.
struct Expected<'a> {
    request: &'a ProbeRequest,
    accepted: Accepted,
}

impl Prober {
    fn new(active: bool, timeout: Duration) -> Self {
        Self {
            active,
            request: None,
            timeout,
            unobservable: None,
            claimed: BTreeSet::new(),
            redirected: None,
        }
    }

    /// Returns `None` if the check failed for a local reason.
    async fn is_up(&mut self, address: SocketAddr) -> Option<bool> {
        // Forwarding to a proxy's listener could send traffic in a loop. Any user can forge a claim, so it does not
        // count where this proxy gets the connections anyway.
        if self.redirected != Some(address.ip()) && is_claimed(address) {
            if self.claimed.insert(address) {
                tracing::warn!(
                    "{address} belongs to a proxy, not to the application; change the local port \
                     of that proxy's --upstream (or outbound), or this --port (or servicePort)"
                );
            }
            return Some(false);
        }
        self.claimed.remove(&address);
        let ip = address.ip();
        let hides_source = self.redirected.is_some() && !ip.is_loopback() && is_own_address(ip);
        let source = hides_source.then(|| TransparentProxying::source_for(ip));
        if self.active {
            return self.passes_probe(address, source).await;
        }
        if is_listening(address) {
            self.unobservable = None;
            return Some(true);
        }
        if self.unobservable == Some(address) {
            return Some(true);
        }
        // A refused connection is harmless, and at most one succeeds.
        let connected = try_connect(address, source, None, self.timeout).await?;
        if connected && !is_listening(address) {
            tracing::warn!(
                %address,
                "the application has no listening socket on this host and is assumed to stay \
                 healthy; add a serviceProbe to the inbound to check it with TCP connections"
            );
            self.unobservable = Some(address);
        }
        Some(connected)
    }

    /// The application sees all callers at one address, so one of them can use up its limit for that client. A request
    /// that fails is therefore repeated from another address, which the application may send to a login page.
    async fn passes_probe(&self, address: SocketAddr, callers: Option<IpAddr>) -> Option<bool> {
        let with = |accepted| self.request.as_ref().map(|request| Expected { request, accepted });
        let is_up = try_connect(address, callers, with(Accepted::AnyHealthy), self.timeout).await?;
        if is_up || self.request.is_none() || !address.is_ipv4() || !is_own_address(address.ip()) {
            return Some(is_up);
        }

        // With a shorter timeout, probes could arrive faster than a busy application answers them.
        let source = Some(TransparentProxying::PROBE_SOURCE);
        let repeated = try_connect(address, source, with(Accepted::Success), self.timeout).await;
        Some(repeated == Some(true))
    }
}

/// Connects and makes the `request`, if there is one. Returns `None` if that failed for a local reason.
async fn try_connect(
    address: SocketAddr,
    source: Option<IpAddr>,
    request: Option<Expected<'_>>,
    limit: Duration,
) -> Option<bool> {
    let connect = async {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        source.map(|ip| socket.bind((ip, 0).into())).transpose()?;
        let stream = socket.connect(address).await?;

        // The kernel may pick the unused target port as the source port, causing a TCP
        // self-connect.
        if stream.local_addr().ok() == stream.peer_addr().ok() {
            return Ok(false);
        }
        match request {
            Some(Expected { request, accepted }) => Ok(request.passes(stream, accepted).await),
            None => std::io::Result::Ok(true),
        }
    };
    match timeout(limit, connect).await {
        Ok(Ok(is_up)) => Some(is_up),
        Ok(Err(error)) => match error.kind() {
            ErrorKind::ConnectionRefused
            | ErrorKind::ConnectionReset
            | ErrorKind::HostUnreachable
            | ErrorKind::NetworkUnreachable
            | ErrorKind::TimedOut => Some(false),
            _ => {
                tracing::warn!(%address, %error, "failed to run health check");
                None
            }
        },
        Err(_) => Some(false),
    }
}

fn log_change(target: &Target, change: &Change, bypass: Option<Bypass>) {
    let Target { service, port, application, .. } = target;
    if let Some(reason) = bypass {
        tracing::error!(service, "inbound {port} receives no traffic, because {reason}");
        return;
    }

    match change {
        Change::Ready(ProbeResult::Fallback(ip)) => tracing::warn!(
            service,
            "application of inbound {port} is listening on {ip} instead of {application}; \
             using that address (set serviceAddress: {ip} or --service-address {ip} to make it \
             explicit). It sees all callers as local, so it needs strict mTLS if it trusts those"
        ),
        Change::Ready(_) => {
            tracing::info!(service, port, %application, "application is healthy");
        }
        Change::NotReady => {
            let failure = match &target.request {
                Some(request) => format!("fails {request}"),
                None => "is not listening".to_owned(),
            };
            let is_private = target.redirected.is_some()
                && !is_listening(*application)
                && is_listening((Ipv4Addr::LOCALHOST, application.port()).into());
            let hint = if listens_only_on_ipv4(*application) {
                ". It listens only on IPv4: give the proxy an IPv4 address"
            } else if is_private {
                ". It listens only on 127.0.0.1: to expose it, set serviceAddress or --service-address"
            } else {
                ""
            };
            tracing::warn!(
                service,
                "application {failure} on {application}; reporting inbound {port} as unhealthy{hint}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use higuma_model::spec::Protocol;
    use higuma_testkit::loopback;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    #[tokio::test]
    async fn connects_only_with_service_probe() {
        let ip = loopback();
        for bind in [format!("{ip}:0"), "0.0.0.0:0".to_owned()] {
            let application = TcpListener::bind(&bind).unwrap();
            application.set_nonblocking(true).unwrap();
            let address = SocketAddr::from((ip, application.local_addr().unwrap().port()));

            let mut passive = Prober::new(false, TIMEOUT);
            assert_eq!(passive.is_up(address).await, Some(true), "{bind}");
            assert_eq!(application.accept().unwrap_err().kind(), ErrorKind::WouldBlock, "{bind}");
            assert!(!is_listening(([198, 51, 100, 1], address.port()).into()), "another host");

            assert_eq!(Prober::new(true, TIMEOUT).is_up(address).await, Some(true), "{bind}");
            application.set_nonblocking(false).unwrap();
            let _established = application.accept().unwrap();

            // Not `drop`: a process that another test forks may briefly keep the socket open.
            rustix::net::shutdown(&application, rustix::net::Shutdown::Both).unwrap();
            assert_eq!(passive.is_up(address).await, Some(false), "{bind}");
        }
    }

    /// Responds to the probe's own address and to all others with these statuses, or not at all.
    async fn serve(
        listener: tokio::net::TcpListener,
        to_probe: Option<u16>,
        to_callers: Option<u16>,
    ) {
        let mut open = Vec::new();
        loop {
            let (mut stream, client) = listener.accept().await.unwrap();
            let is_probe = client.ip() == TransparentProxying::PROBE_SOURCE;
            if let Some(status) = if is_probe { to_probe } else { to_callers } {
                stream.read_buf(&mut Vec::with_capacity(1024)).await.unwrap();
                let response = format!("HTTP/1.1 {status} Any\r\ncontent-length: 0\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
            open.push(stream);
        }
    }

    #[tokio::test]
    async fn limit_for_the_address_of_the_callers_does_not_fail_a_probe() {
        let request = ProbeRequest::Http { path: "/".to_owned(), protocol: Protocol::Http };
        let mut prober = Prober { request: Some(request), ..Prober::new(true, TIMEOUT) };

        for (to_probe, to_callers, is_up) in [
            (Some(200), Some(503), true),
            (Some(200), None, true),
            (None, Some(302), true),
            (Some(302), Some(503), false),
            (Some(503), Some(503), false),
        ] {
            let listener = tokio::net::TcpListener::bind((loopback(), 0)).await.unwrap();
            let address = listener.local_addr().unwrap();
            let result = tokio::select! {
                () = serve(listener, to_probe, to_callers) => None,
                result = prober.is_up(address) => result,
            };
            assert_eq!(result, Some(is_up), "{to_probe:?} and {to_callers:?}");
        }
    }
}
