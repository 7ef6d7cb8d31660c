//! Whether the applications behind the inbounds answer: looked at from here, told to the zone's control
//! plane, which sends nobody to one that does not.
//!
//! ```text
//! applications ──Prober──► Judge (pure) ──► Findings ──POST /health──► each replica
//! ```

mod judge;
mod listening;
mod report;
mod target;

use std::convert::Infallible;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::{ControlPlane, ProxyDocument};
use judge::{Answer, Change, Judge};
use listening::is_listening;
use report::{Finding, tell};
use target::{Target, targets};

/// What is known of each application so far.
type Findings = Vec<Option<Finding>>;

/// Looks after the applications of a proxy until it is dropped.
pub(crate) fn follow(
    document: &ProxyDocument,
    instance: &str,
    control_plane: &ControlPlane,
) -> JoinSet<Infallible> {
    let mut tasks = JoinSet::new();
    let targets = targets(document);
    if targets.is_empty() {
        return tasks;
    }
    let findings = Arc::new(watch::Sender::new(vec![None; targets.len()]));
    let proxy = [&document.mesh, &document.name, instance].map(str::to_owned);
    tasks.spawn(tell_all(control_plane.clone(), proxy, findings.subscribe()));
    for (index, target) in targets.into_iter().enumerate() {
        tasks.spawn(look(target, index, findings.clone()));
    }
    tasks
}

/// Keeps all replicas up with the findings, as those come and go.
async fn tell_all(
    control_plane: ControlPlane,
    proxy: [String; 3],
    findings: watch::Receiver<Findings>,
) -> Infallible {
    let mut replicas = control_plane.watch();
    loop {
        let now = replicas.borrow_and_update().clone();
        let one =
            |address: &String| tell(&control_plane, address.clone(), &proxy, findings.clone());
        tokio::select! {
            _ = join_all(now.iter().map(one)) => {}
            // The sender is the control plane's own: it can't be gone.
            _ = replicas.changed() => {}
        }
    }
}

/// Waits for a check that ends, which none does by itself.
pub(crate) async fn fault(tasks: &mut Option<JoinSet<Infallible>>) -> anyhow::Error {
    let ended = match tasks {
        Some(tasks) => tasks.join_next().await,
        None => None,
    };
    match ended {
        Some(Ok(never)) => match never {},
        Some(Err(error)) => anyhow::anyhow!("the health checks ended: {error}"),
        None => std::future::pending().await,
    }
}

/// Looks at one application again and again.
async fn look(target: Target, index: usize, findings: Arc<watch::Sender<Findings>>) -> Infallible {
    let terms = target.terms;
    let mut judge = Judge::new(terms.healthy_threshold, terms.unhealthy_threshold);
    let mut prober = Prober::new(target.has_probe, terms.timeout);
    let mut ticks = interval(terms.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let Some(answer) = ask(&target, judge.looks_elsewhere(), &mut prober).await else {
            continue;
        };
        if let Some(change) = judge.take(answer) {
            say(&target, &change);
            findings.send_modify(|all| all[index] = Some(target.finding(&judge)));
        }
    }
}

/// Where the application answers now; none: this host is short of something, which says nothing of it.
async fn ask(target: &Target, elsewhere: bool, prober: &mut Prober) -> Option<Answer> {
    if prober.is_up(target.application).await? {
        return Some(Answer::Here);
    }
    for address in target.elsewhere.iter().filter(|_| elsewhere) {
        if prober.is_up(*address).await? {
            return Some(Answer::Elsewhere(address.ip()));
        }
    }
    Some(Answer::None)
}

/// Checks whether an application accepts connections.
///
/// Without a `serviceProbe` the application must not notice the check: MariaDB, for example, blocks
/// a host after 100 connections without a handshake.
struct Prober {
    /// The inbound has a `serviceProbe`, so every check connects.
    active: bool,
    timeout: Duration,
    /// An address that accepted a connection although this host has no listener for it.
    unobservable: Option<SocketAddr>,
}

impl Prober {
    fn new(active: bool, timeout: Duration) -> Self {
        Self { active, timeout, unobservable: None }
    }

    /// Returns `None` if the check failed for a local reason.
    async fn is_up(&mut self, address: SocketAddr) -> Option<bool> {
        if self.active {
            return connects(address, self.timeout).await;
        }
        if is_listening(address) {
            self.unobservable = None;
            return Some(true);
        }
        if self.unobservable == Some(address) {
            return Some(true);
        }
        // A refused connection is harmless, and at most one succeeds.
        let connected = connects(address, self.timeout).await?;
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
}

async fn connects(address: SocketAddr, limit: Duration) -> Option<bool> {
    match timeout(limit, TcpStream::connect(address)).await {
        // A port that nobody listens on may be drawn for this very connection, which then leads to itself.
        Ok(Ok(stream)) => Some(stream.local_addr().ok() != stream.peer_addr().ok()),
        Ok(Err(error)) => match error.kind() {
            ErrorKind::ConnectionRefused
            | ErrorKind::ConnectionReset
            | ErrorKind::HostUnreachable
            | ErrorKind::NetworkUnreachable
            | ErrorKind::TimedOut => Some(false),
            _ => {
                tracing::warn!(%address, %error, "the application can't be looked at");
                None
            }
        },
        Err(_) => Some(false),
    }
}

fn say(target: &Target, change: &Change) {
    let Target { service, port, application, .. } = target;
    match change {
        Change::Ready(Answer::Elsewhere(ip)) => tracing::warn!(
            service,
            "nothing answers on {application}, where inbound {port} leads, but {ip} does on that port: \
             Envoy calls the application there; set serviceAddress: {ip} to keep it so"
        ),
        Change::Ready(_) => {
            tracing::info!(service, port, %application, "the application answers");
        }
        Change::NotReady => tracing::warn!(
            service,
            "nothing answers on {application}, where inbound {port} leads: no traffic until it does"
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use higuma_testkit::loopback;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    #[tokio::test]
    async fn only_a_service_probe_connects_to_the_application() {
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
}
