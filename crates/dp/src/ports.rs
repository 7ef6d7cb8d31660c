//! Exclusive claims on Envoy's listen addresses among the proxies of a host. Envoy uses
//! `SO_REUSEPORT` for gapless handovers, so two unrelated proxies on one port would silently share
//! its connections.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self, UnixDatagram, UnixListener};
use std::sync::Mutex;
use std::time::Duration;

use higuma_model::spec::ZoneIngress;
use tokio::net::{TcpSocket, UnixStream};
use tokio::time::{Instant, sleep};

use crate::health::accept_queue_length;
use crate::{ProxyDocument, lock};

/// Time to wait for a port to be released. Envoy exits within a second after its agent is killed.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The range of automatic ports, which is below Linux's ephemeral ports.
const AUTOMATIC_PORTS: std::ops::Range<u16> = 20_000..30_000;

/// An Envoy listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Listener {
    pub(crate) address: SocketAddr,
    /// The document field that defines it.
    pub(crate) field: String,
}

impl Listener {
    /// Returns whether this listener accepts connections to `addr`.
    pub(crate) fn covers(&self, addr: SocketAddr) -> bool {
        let ip = self.address.ip();
        let is_wildcard = ip.is_unspecified() && (ip.is_ipv6() || addr.is_ipv4());
        self.address.port() == addr.port() && (is_wildcard || ip == addr.ip())
    }
}

/// Returns the listeners that the document defines, skipping those without an IP address.
pub(crate) fn listeners(document: &ProxyDocument) -> Vec<Listener> {
    let listener = |field: String, address: &str, port: u16| {
        let ip = address.parse::<IpAddr>().ok()?;
        Some(Listener { address: SocketAddr::new(ip, port), field })
    };
    if document.kind.is_zone_proxy() {
        // An egress has a subset of these fields.
        let ingress = document.spec::<ZoneIngress>().unwrap_or_default().networking;
        let field = "networking.port".to_owned();
        return listener(field, &ingress.address, ingress.port).into_iter().collect();
    }
    let dataplane = document.dataplane().unwrap_or_default();
    let networking = dataplane.networking;
    let inbounds = networking.inbound.iter().enumerate().filter_map(|(index, inbound)| {
        let address =
            [&inbound.address, &networking.address].into_iter().find(|a| !a.is_empty())?;
        listener(format!("networking.inbound[{index}].port"), address, inbound.port)
    });
    let outbounds = networking.outbound.iter().enumerate().filter_map(|(index, outbound)| {
        let field = format!("networking.outbound[{index}].port");
        listener(field, outbound.bind_address(), outbound.port)
    });
    let probes = dataplane
        .probes
        .iter()
        .filter_map(|probes| listener("probes.port".to_owned(), &networking.address, probes.port));
    // A transparent proxy gets connections to other addresses by redirection.
    let transparent = networking.transparent();
    let is_bound = |own: &Listener| transparent.is_none() || own.address.ip().is_loopback();
    let redirects = transparent.into_iter().flat_map(|settings| settings.listeners());
    let redirects = redirects.map(|(_, ip, port)| Listener {
        address: SocketAddr::new(ip, port),
        field: "networking.transparentProxying".to_owned(),
    });
    inbounds.chain(outbounds).filter(is_bound).chain(probes).chain(redirects).collect()
}

/// Returns the addresses without which a sidecar cannot serve its callers, or a transparent one its host.
pub(crate) fn essential_listeners(document: &ProxyDocument) -> Vec<SocketAddr> {
    let networking = document.dataplane().unwrap_or_default().networking;
    if let Some(settings) = networking.transparent() {
        return settings.listeners().map(|(_, ip, port)| SocketAddr::new(ip, port)).collect();
    }

    let mut addresses = Vec::new();
    for inbound in networking.inbound.iter().filter(|inbound| !inbound.is_unused()) {
        let host = if inbound.address.is_empty() { &networking.address } else { &inbound.address };
        if let Ok(ip) = host.parse() {
            addresses.push(SocketAddr::new(ip, inbound.port));
        }
    }
    addresses
}

/// A port conflict.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PortError {
    #[error(
        "port {} of {} ({field}) belongs to another proxy on this host: stop it, or choose \
         another port or address{}", address.port(), address.ip(), flag_hint(.field)
    )]
    Proxy { address: SocketAddr, field: String },
    #[error(
        "port {} of {} ({field}) is in use by another process: stop it, or choose another \
         port or address{}", address.port(), address.ip(), flag_hint(.field)
    )]
    Process { address: SocketAddr, field: String },
    #[error(
        "another sidecar on this host serves the application at {address}, and the transparent one \
         would intercept the other's calls to it: stop that sidecar, or set `serviceAddress: \
         127.0.0.1` in the one that is not transparent"
    )]
    Application { address: SocketAddr },
}

/// Names the flag that sets `field` in a generated Dataplane.
fn flag_hint(field: &str) -> &'static str {
    match field.split('[').next() {
        Some("networking.inbound") => " (with --service, set --inbound-port)",
        Some("networking.outbound") => " (with --service, change the port of --upstream)",
        Some("metrics.conf.port") => " (with --service, set --metrics-port)",
        _ => "",
    }
}

/// Port claims, each held as an abstract Unix socket. The name is exclusive within a network
/// namespace, and the kernel releases it however the process exits.
#[derive(Debug)]
pub(crate) struct Ports {
    claims: Mutex<Vec<Claim>>,
    /// The ports of inbounds that Envoy does not bind, because it gets their connections by
    /// redirection.
    redirected: Vec<u16>,
    /// See [`Self::claim_applications`].
    applications: Mutex<Vec<ClaimSocket>>,
}

#[derive(Debug)]
struct Claim {
    address: SocketAddr,
    /// Added by the control plane, not by the proxy's document.
    dynamic: bool,
    socket: Option<ClaimSocket>,
}

#[derive(Debug)]
struct ClaimSocket {
    /// Lets [`is_claimed`] see the claim without competing for it or queuing connections.
    _marker: Option<UnixDatagram>,
    _exclusive: UnixListener,
}

impl Ports {
    /// Claims the ports before Envoy starts. A draining predecessor may still be listening.
    ///
    /// # Errors
    /// Fails if another proxy or process uses one of the ports.
    pub(crate) async fn acquire(listeners: Vec<Listener>) -> Result<Self, PortError> {
        let mut claims = Vec::new();
        for Listener { address, field } in listeners {
            let Some(name) = claim(address, "") else {
                return Err(PortError::Proxy { address, field });
            };
            claims.push(Claim { address, dynamic: false, socket: Some(name) });
            let deadline = Instant::now() + RELEASE_TIMEOUT;
            while is_blocked(address) {
                if Instant::now() > deadline {
                    return Err(PortError::Process { address, field });
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(Self {
            claims: Mutex::new(claims),
            redirected: Vec::new(),
            applications: Mutex::default(),
        })
    }

    /// Excludes the inbounds of a transparent proxy from [`Self::claim_listener`].
    pub(crate) fn except_redirected(self, document: &ProxyDocument) -> Self {
        let networking = document.dataplane().unwrap_or_default().networking;
        let inbounds = networking.inbound.iter().filter(|_| networking.transparent().is_some());
        Self { redirected: inbounds.map(|inbound| inbound.port).collect(), ..self }
    }

    /// Keeps a transparent sidecar and an ordinary one of the same user from serving one application. The rules send that
    /// user's connections to an inbound's address through the inbound, and strict mTLS rejects the ordinary one's.
    ///
    /// # Errors
    /// Fails if a sidecar of the other kind is running for one of the applications.
    pub(crate) async fn claim_applications(
        &self,
        document: &ProxyDocument,
    ) -> Result<(), PortError> {
        let networking = document.dataplane().unwrap_or_default().networking;
        let is_transparent = networking.transparent().is_some();
        let uid = rustix::process::geteuid().as_raw();
        let (redirected, called) = (format!(" redirected {uid}"), format!(" called {uid}"));
        let (own, other) = if is_transparent { (redirected, called) } else { (called, redirected) };

        for inbound in &networking.inbound {
            let mut hosts = vec![&inbound.address, &networking.address];
            let mut port = inbound.port;
            if !is_transparent {
                hosts.insert(0, &inbound.service_address);
                port = inbound.application_port();
            }
            let mut addresses = hosts.into_iter().filter_map(|host| host.parse::<IpAddr>().ok());
            let Some(ip) = addresses.find(|ip| !ip.is_unspecified()) else { continue };
            if ip.is_loopback() {
                continue;
            }

            let address = SocketAddr::new(ip, port);
            if is_held_by(address, &other, uid).await {
                return Err(PortError::Application { address });
            }
            // Several ordinary sidecars may serve it.
            lock(&self.applications).extend(claim(address, &own));
        }
        Ok(())
    }

    /// Claims the port of an Envoy listener that the control plane adds, such as the metrics listener.
    ///
    /// # Errors
    /// Another proxy on this host has the port.
    pub(crate) fn claim_listener(&self, name: &str) -> Result<(), PortError> {
        let address = inbound_address(name).filter(|at| !self.redirected.contains(&at.port()));
        let Some(address) = address else { return Ok(()) };
        let mut claims = lock(&self.claims);
        if claims.iter().all(|claim| claim.address != address) {
            let conflict = || PortError::Proxy { address, field: "metrics.conf.port".to_owned() };
            let socket = Some(claim(address, "").ok_or_else(conflict)?);
            claims.push(Claim { address, dynamic: true, socket });
        }
        Ok(())
    }

    /// Releases a port that [`Self::claim_listener`] claimed.
    pub(crate) fn release_listener(&self, name: &str) {
        let address = inbound_address(name);
        lock(&self.claims).retain(|claim| !claim.dynamic || Some(claim.address) != address);
    }

    /// Returns how many connections to these ports Envoy has yet to accept. It is a lower bound.
    pub(crate) fn waiting_connections(&self) -> u32 {
        let claims = lock(&self.claims);
        claims.iter().map(|claim| accept_queue_length(claim.address)).sum()
    }

    /// Lets a successor claim the ports while this proxy's Envoy drains.
    pub(crate) fn drain(&self) {
        lock(&self.applications).clear();
        for entry in lock(&self.claims).iter_mut() {
            entry.socket = claim(entry.address, DRAINING_SUFFIX);
        }
    }
}

/// An automatically selected port, which no other proxy on this host selects while it is held.
#[derive(Debug)]
pub struct ReservedPort {
    pub(crate) port: u16,
    socket: Mutex<Option<ClaimSocket>>,
}

impl ReservedPort {
    /// Reserves a free port of `ip`. The search starts at a hash of `proxy`, so that a restarted
    /// proxy keeps its port and can use its cached configuration.
    pub(crate) async fn find(ip: IpAddr, proxy: &str, excluded: &[u16]) -> Option<Self> {
        let start = crc32fast::hash(proxy.as_bytes()) as usize % AUTOMATIC_PORTS.len();
        let candidates = AUTOMATIC_PORTS.cycle().skip(start).take(AUTOMATIC_PORTS.len());
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        for port in candidates.filter(|port| !excluded.contains(port)) {
            let address = SocketAddr::new(ip, port);
            let Some(socket) = claim(address, " reserved") else { continue };
            // The Envoy of a killed predecessor may still be exiting.
            while is_blocked(address) && Instant::now() < deadline {
                sleep(POLL_INTERVAL).await;
            }
            if !is_blocked(address) && claim(address, "").is_some() {
                return Some(Self { port, socket: Mutex::new(Some(socket)) });
            }
        }
        None
    }

    /// Lets a successor select the same port. Call it after [`Ports::drain`].
    pub(crate) fn release(&self) {
        *lock(&self.socket) = None;
    }
}

/// Parses the address from a listener name of the form `inbound:IP:PORT`.
pub(crate) fn inbound_address(name: &str) -> Option<SocketAddr> {
    let (ip, port) = name.strip_prefix("inbound:")?.rsplit_once(':')?;
    Some(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?))
}

/// Suffix of the claim name while Envoy drains.
const DRAINING_SUFFIX: &str = " draining";

fn socket_name(role: &str, address: SocketAddr, state: &str) -> net::SocketAddr {
    net::SocketAddr::from_abstract_name(format!("higuma-{role} {address}{state}"))
        .expect("invariant: the name fits a socket address")
}

fn claim(address: SocketAddr, state: &str) -> Option<ClaimSocket> {
    let exclusive = UnixListener::bind_addr(&socket_name("proxy", address, state)).ok()?;
    let marker = UnixDatagram::bind_addr(&socket_name("marker", address, state)).ok();
    Some(ClaimSocket { _marker: marker, _exclusive: exclusive })
}

/// Returns whether a running or draining proxy on this host has claimed `address`.
pub(crate) fn is_claimed(address: SocketAddr) -> bool {
    let Ok(socket) = UnixDatagram::unbound() else { return false };
    ["", DRAINING_SUFFIX]
        .into_iter()
        .any(|state| socket.connect_addr(&socket_name("marker", address, state)).is_ok())
}

/// Returns whether a proxy of the user `uid` has claimed `address`, which no other user can forge.
///
/// Each call queues a connection at the claim, so use [`is_claimed`] for periodic checks.
pub(crate) async fn is_claimed_by(address: SocketAddr, uid: u32) -> bool {
    is_held_by(address, "", uid).await || is_held_by(address, DRAINING_SUFFIX, uid).await
}

async fn is_held_by(address: SocketAddr, state: &str, uid: u32) -> bool {
    let name = socket_name("proxy", address, state).into();
    let Ok(stream) = UnixStream::connect_addr(&name).await else { return false };
    stream.peer_cred().is_ok_and(|owner| owner.uid() == uid)
}

/// Returns whether anything but a draining proxy uses `address`.
fn is_blocked(address: SocketAddr) -> bool {
    bind_error(address) == Some(ErrorKind::AddrInUse) && claim(address, DRAINING_SUFFIX).is_some()
}

/// Returns the reason that this process cannot bind `address`, if any.
pub(crate) fn bind_error(address: SocketAddr) -> Option<ErrorKind> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
    // Ignore connections in TIME_WAIT.
    let bound = socket.and_then(|socket| {
        socket.set_reuseaddr(true)?;
        socket.bind(address)
    });
    bound.err().map(|error| error.kind())
}

#[cfg(test)]
mod tests {
    use higuma_model::Kind;

    use higuma_testkit::free_addr;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn transparent_and_ordinary_sidecar_do_not_share_an_application() {
        let port = free_addr().port();
        let start = async |mut inbound: serde_json::Value, transparent: serde_json::Value| {
            inbound["tags"] = json!({"kuma.io/service": "a"});
            let networking = json!({"address": "192.0.2.1", "inbound": [inbound],
                "transparentProxying": transparent});
            let value = json!({"type": "Dataplane", "name": "a", "networking": networking});
            let (mesh, name) = ("default".to_owned(), "a".to_owned());
            let document = ProxyDocument { kind: Kind::Dataplane, mesh, name, value };
            let ports = Ports::acquire(Vec::new()).await?;
            ports.claim_applications(&document).await.map(|()| ports)
        };
        let redirects = json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
        let transparent = || start(json!({"port": port}), redirects.clone());
        let ordinary = |service_address: &str| {
            let inbound =
                json!({"port": 1, "servicePort": port, "serviceAddress": service_address});
            start(inbound, json!(null))
        };

        let first = ordinary("").await.unwrap();
        ordinary("").await.unwrap();
        assert!(matches!(transparent().await, Err(PortError::Application { .. })));

        first.drain();
        let _successor = transparent().await.unwrap();
        assert!(matches!(ordinary("").await, Err(PortError::Application { .. })));
        ordinary("127.0.0.1").await.unwrap();
    }

    fn single_listener(address: SocketAddr) -> Vec<Listener> {
        vec![Listener { address, field: "networking.inbound[0].port".to_owned() }]
    }

    #[test]
    fn lists_dataplane_and_ingress_listeners() {
        let describe = |kind, networking| {
            let value = json!({"type": kind, "name": "a", "networking": networking});
            let (mesh, name) = (String::new(), "a".to_owned());
            let kind = if kind == "Dataplane" { Kind::Dataplane } else { Kind::ZoneIngress };
            let listeners = listeners(&ProxyDocument { kind, mesh, name, value });
            let lines = listeners.iter().map(|l| format!("{} {}", l.field, l.address));
            lines.collect::<Vec<_>>().join(", ")
        };
        let tags = json!({"kuma.io/service": "a"});
        let dataplane = json!({"address": "10.1.0.3", "inbound": [
            {"port": 80, "servicePort": 8080, "tags": tags},
            {"port": 80, "servicePort": 8080, "address": "0.0.0.0", "tags": tags}],
            "outbound": [{"port": 9000, "tags": tags}]});
        assert_eq!(
            describe("Dataplane", dataplane),
            "networking.inbound[0].port 10.1.0.3:80, networking.inbound[1].port 0.0.0.0:80, \
             networking.outbound[0].port 127.0.0.1:9000"
        );
        let ingress = json!({"address": "10.1.0.2", "port": 10001});
        assert_eq!(describe("ZoneIngress", ingress), "networking.port 10.1.0.2:10001");
    }

    #[tokio::test]
    async fn claim_belongs_to_its_user() {
        let address = free_addr();
        let uid = rustix::process::geteuid().as_raw();
        assert!(!is_claimed_by(address, uid).await);

        let ports = Ports::acquire(single_listener(address)).await.expect("free");
        assert!(is_claimed_by(address, uid).await);
        assert!(!is_claimed_by(address, uid + 1).await);

        ports.drain();
        assert!(is_claimed_by(address, uid).await);
    }

    #[tokio::test]
    async fn port_is_exclusive_until_drain() {
        let address = free_addr();
        let first = Ports::acquire(single_listener(address)).await.expect("free");
        let second = Ports::acquire(single_listener(address)).await.expect_err("taken").to_string();
        let port =
            format!("port {} of {} (networking.inbound[0].port)", address.port(), address.ip());
        assert!(second.starts_with(&format!("{port} belongs to another proxy")), "{second}");

        let envoy = std::net::TcpListener::bind(address).expect("free");
        first.drain();
        let successor =
            Ports::acquire(single_listener(address)).await.expect("predecessor is draining");
        drop((successor, first));
        let other = Ports::acquire(single_listener(address)).await.expect_err("in use").to_string();
        assert!(other.starts_with(&format!("{port} is in use by another process")), "{other}");
        drop(envoy);
        Ports::acquire(single_listener(address)).await.expect("free again");
    }

    #[tokio::test]
    async fn reserves_stable_free_ports() {
        let ip = higuma_testkit::loopback();
        let find = async |excluded: &[u16]| ReservedPort::find(ip, "api", excluded).await.unwrap();
        let first = find(&[]).await;
        let port = first.port;
        assert_ne!(find(&[]).await.port, port, "reserved");
        drop(first);
        assert_eq!(find(&[]).await.port, port);
        assert_ne!(find(&[port]).await.port, port, "excluded");
        let _listener = std::net::TcpListener::bind((ip, port)).unwrap();
        assert_ne!(find(&[]).await.port, port, "in use");
    }
}
