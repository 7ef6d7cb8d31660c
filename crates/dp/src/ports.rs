//! The addresses and ports that Envoy listens on, kept from other proxies of this host. Envoys listen with
//! SO_REUSEPORT, so that one can follow another without a gap; two that meet by chance would share the
//! connections, and nobody would say so.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self, UnixListener};
use std::sync::Mutex;
use std::time::Duration;

use higuma_model::Kind;
use higuma_model::spec::ZoneIngress;
use tokio::net::TcpSocket;
use tokio::time::{Instant, sleep};

use crate::{ProxyDocument, lock};

/// How long a port may still be in use: an Envoy whose `dp run` was killed ends within a second.
const PATIENCE: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(100);

/// One listener of Envoy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Listener {
    pub(crate) address: SocketAddr,
    /// Where the document says so.
    pub(crate) field: String,
}

impl Listener {
    /// Whether a connection to that place comes to this listener.
    pub(crate) fn covers(&self, place: SocketAddr) -> bool {
        let ip = self.address.ip();
        let everywhere = ip.is_unspecified() && (ip.is_ipv6() || place.is_ipv4());
        self.address.port() == place.port() && (everywhere || ip == place.ip())
    }
}

/// What the document makes Envoy listen on. What has no IP address there has no listener.
pub(crate) fn listeners(document: &ProxyDocument) -> Vec<Listener> {
    let listener = |field: String, address: &str, port: u16| {
        let ip = address.parse::<IpAddr>().ok()?;
        Some(Listener { address: SocketAddr::new(ip, port), field })
    };
    if document.kind == Kind::ZoneIngress {
        let ingress = document.spec::<ZoneIngress>().unwrap_or_default().networking;
        let field = "networking.port".to_owned();
        return listener(field, &ingress.address, ingress.port).into_iter().collect();
    }
    let dataplane = document.dataplane().unwrap_or_default();
    let networking = dataplane.networking;
    let inbounds = networking.inbound.iter().enumerate().filter_map(|(index, inbound)| {
        let own = [&inbound.address, &networking.address].into_iter().find(|a| !a.is_empty())?;
        listener(format!("networking.inbound[{index}].port"), own, inbound.port)
    });
    let outbounds = networking.outbound.iter().enumerate().filter_map(|(index, outbound)| {
        let field = format!("networking.outbound[{index}].port");
        listener(field, outbound.bind_address(), outbound.port)
    });
    let probes = dataplane
        .probes
        .iter()
        .filter_map(|probes| listener("probes.port".to_owned(), &networking.address, probes.port));
    inbounds.chain(outbounds).chain(probes).collect()
}

/// Why Envoy does not get a port.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PortError {
    #[error(
        "port {} of {} ({field}) belongs to another proxy on this host: stop that one, or give this one \
         another port or address", address.port(), address.ip()
    )]
    Proxy { address: SocketAddr, field: String },
    #[error(
        "port {} of {} ({field}) is in use by another process: stop that one, or give the proxy another \
         port or address", address.port(), address.ip()
    )]
    Process { address: SocketAddr, field: String },
}

/// Abstract Unix sockets, one for each listener: the kernel lets one process of a network namespace have
/// the name, and frees it whichever way that ends.
#[derive(Debug)]
pub(crate) struct Ports(Mutex<Vec<Claim>>);

#[derive(Debug)]
struct Claim {
    address: SocketAddr,
    /// Added by the control plane, not by the proxy's document.
    dynamic: bool,
    socket: Option<UnixListener>,
}

impl Ports {
    /// Takes the ports for a proxy that is about to start. A predecessor that drains may still listen.
    ///
    /// # Errors
    /// Another proxy has one, or another process.
    pub(crate) async fn take(listeners: Vec<Listener>) -> Result<Self, PortError> {
        let mut taken = Vec::new();
        for Listener { address, field } in listeners {
            let Some(name) = claim(address, "") else {
                return Err(PortError::Proxy { address, field });
            };
            taken.push(Claim { address, dynamic: false, socket: Some(name) });
            let end = Instant::now() + PATIENCE;
            while is_in_use(address) && claim(address, DRAINING).is_some() {
                if Instant::now() > end {
                    return Err(PortError::Process { address, field });
                }
                sleep(PAUSE).await;
            }
        }
        Ok(Self(Mutex::new(taken)))
    }

    /// Claims the port of an Envoy listener that the control plane adds, such as the metrics listener.
    ///
    /// # Errors
    /// Another proxy on this host has the port.
    pub(crate) fn claim_listener(&self, name: &str) -> Result<(), PortError> {
        let Some(address) = inbound_address(name) else { return Ok(()) };
        let mut claims = lock(&self.0);
        if claims.iter().all(|claim| claim.address != address) {
            let taken = || PortError::Proxy { address, field: "metrics.conf.port".to_owned() };
            let socket = Some(claim(address, "").ok_or_else(taken)?);
            claims.push(Claim { address, dynamic: true, socket });
        }
        Ok(())
    }

    /// Releases a port that [`Self::claim_listener`] claimed.
    pub(crate) fn release_listener(&self, name: &str) {
        let address = inbound_address(name);
        lock(&self.0).retain(|claim| !claim.dynamic || Some(claim.address) != address);
    }

    /// Lets a successor claim the ports while this proxy's Envoy drains.
    pub(crate) fn drain(&self) {
        for held in lock(&self.0).iter_mut() {
            held.socket = claim(held.address, DRAINING);
        }
    }
}

/// The address in a listener name of the form `inbound:IP:PORT`.
fn inbound_address(name: &str) -> Option<SocketAddr> {
    let (ip, port) = name.strip_prefix("inbound:")?.rsplit_once(':')?;
    Some(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?))
}

/// Ends the names of ports whose Envoy drains.
const DRAINING: &str = " draining";

fn claim(address: SocketAddr, state: &str) -> Option<UnixListener> {
    let name = format!("higuma-proxy {address}{state}");
    let name = net::SocketAddr::from_abstract_name(name).expect("invariant: a short name");
    UnixListener::bind_addr(&name).ok()
}

/// Whether anybody listens there. Whatever else keeps Envoy from it, Envoy says itself.
fn is_in_use(address: SocketAddr) -> bool {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
    // Connections that ended lately are no reason.
    let bound = socket.and_then(|socket| {
        socket.set_reuseaddr(true)?;
        socket.bind(address)
    });
    bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

#[cfg(test)]
mod tests {
    use higuma_testkit::free_addr;
    use serde_json::json;

    use super::*;

    fn one(address: SocketAddr) -> Vec<Listener> {
        vec![Listener { address, field: "networking.inbound[0].port".to_owned() }]
    }

    #[test]
    fn inbounds_outbounds_and_ingresses_listen() {
        let of = |kind, networking| {
            let value = json!({"type": kind, "name": "a", "networking": networking});
            let (mesh, name) = (String::new(), "a".to_owned());
            let kind = if kind == "Dataplane" { Kind::Dataplane } else { Kind::ZoneIngress };
            let listeners = listeners(&ProxyDocument { kind, mesh, name, value });
            let shown = listeners.iter().map(|l| format!("{} {}", l.field, l.address));
            shown.collect::<Vec<_>>().join(", ")
        };
        let tags = json!({"kuma.io/service": "a"});
        let dataplane = json!({"address": "10.1.0.3", "inbound": [
            {"port": 80, "servicePort": 8080, "tags": tags},
            {"port": 80, "servicePort": 8080, "address": "0.0.0.0", "tags": tags}],
            "outbound": [{"port": 9000, "tags": tags}]});
        assert_eq!(
            of("Dataplane", dataplane),
            "networking.inbound[0].port 10.1.0.3:80, networking.inbound[1].port 0.0.0.0:80, \
             networking.outbound[0].port 127.0.0.1:9000"
        );
        let ingress = json!({"address": "10.1.0.2", "port": 10001});
        assert_eq!(of("ZoneIngress", ingress), "networking.port 10.1.0.2:10001");
    }

    #[tokio::test]
    async fn a_port_is_one_proxys_until_that_drains() {
        let address = free_addr();
        let first = Ports::take(one(address)).await.expect("free");
        let second = Ports::take(one(address)).await.expect_err("taken").to_string();
        let port =
            format!("port {} of {} (networking.inbound[0].port)", address.port(), address.ip());
        assert!(second.starts_with(&format!("{port} belongs to another proxy")), "{second}");

        let envoy = std::net::TcpListener::bind(address).expect("free");
        first.drain();
        let successor = Ports::take(one(address)).await.expect("its predecessor drains");
        drop((successor, first));
        let other = Ports::take(one(address)).await.expect_err("in use").to_string();
        assert!(other.starts_with(&format!("{port} is in use by another process")), "{other}");
        drop(envoy);
        Ports::take(one(address)).await.expect("free again");
    }
}
