//! Tells the rules which connections must reach the proxy, even if the host forwards their port or does not track it.
//! While the proxy accepts plaintext, those to other ports bypass it.
//!
//! The agent has no privileges to change rules. It changes their sets by sending tiny datagrams, which they drop.
//! The elements expire unless it repeats that. Without them, the rules send every connection to the proxy.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Mutex;
use std::time::Duration;

use prost::{DecodeError, Message};
use tokio::net::{TcpListener, TcpStream};

use crate::health::listener_owner;
use crate::lock;
use crate::ports::inbound_address;
use crate::relay::wire::{LISTENER, Response, TypedResource};

/// Bounds how long forwarded ports are closed after the rules are restored.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// Well within the time after which the rules forget [`Announcement::Listening`].
const LISTENING_INTERVAL: Duration = Duration::from_millis(500);
const LOOPBACK_ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
/// The agent keeps a connection to this address. The kernel closes that however the agent exits, and the rules then ignore
/// [`Announcement::Listening`] at once, before another user can take the ports.
pub(super) const LIVENESS_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 150, 6, 8);
/// No other connection of the proxy has this, so that no other user can make it send the same signal.
pub(super) const LIVENESS_TTL: u32 = 1;
/// Starts the name of the filter chain that passes the connections to undeclared ports through.
const PASSTHROUGH_CHAIN: &str = "inbound:passthrough:";
/// Starts the name of a filter chain for mTLS.
const MTLS_CHAIN: &str = "mtls-";
/// The discard port. The mode needs no particular destination.
const NOWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9);

/// The meaning of a datagram. The value is the length of its payload, which no other datagram of the proxy has.
#[derive(Debug, Clone, Copy)]
pub(super) enum Announcement {
    /// Its destination is an inbound.
    AddInbound = 1,
    DeleteInbound,
    /// The proxy accepts plaintext for all other destinations.
    Permissive,
    Strict,
    /// Other proxies may call this one, even after it has crashed.
    Registered,
    /// The zone has confirmed the deregistration of this proxy. This does not expire.
    Deregistered,
    /// The proxy holds the destination's port in that address family, so no other user can.
    Listening,
    /// No inbound waits for a TLS handshake, so none drops a connection that closes meanwhile.
    WithoutTls,
    WithTls,
}

impl Announcement {
    pub(super) fn payload_bytes(self) -> usize {
        self as usize
    }

    fn send(self, destination: SocketAddr) {
        let any: IpAddr = match destination {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };

        // The rules drop the datagram, so even success is an error.
        if let Ok(socket) = UdpSocket::bind((any, 0)) {
            drop(socket.send_to(&vec![0; self.payload_bytes()], destination));
        }
    }
}

/// `envoy.config.listener.v3.Listener`
#[derive(Message)]
struct Listener {
    #[prost(message, repeated, tag = "3")]
    filter_chains: Vec<FilterChain>,
}

/// `envoy.config.listener.v3.FilterChain`
#[derive(Message)]
struct FilterChain {
    #[prost(string, tag = "7")]
    name: String,
}

#[derive(Debug)]
struct InboundListener {
    address: SocketAddr,
    /// Whether it passes the connections to undeclared ports through.
    passes_through: bool,
    accepts_tls: bool,
}

/// The inbound listeners of a transparent proxy.
#[derive(Debug)]
pub(crate) struct Inbounds {
    /// By name.
    listeners: Mutex<BTreeMap<String, InboundListener>>,
    /// The destination of registration announcements. Its port is a hash of the proxy's name.
    identity: SocketAddr,
}

impl Inbounds {
    pub(crate) fn new(mesh: &str, name: &str) -> Self {
        let [high, low, ..] = crc32fast::hash(format!("{mesh}/{name}").as_bytes()).to_be_bytes();
        let port = u16::from_be_bytes([high, low]).max(1);
        Self { listeners: Mutex::default(), identity: SocketAddr::new(NOWHERE.ip(), port) }
    }

    /// Announces the listeners in a response for Envoy, so that the rules follow them before they are acknowledged.
    pub(crate) fn record(&self, response: &Response) -> Result<(), DecodeError> {
        if response.type_url != LISTENER {
            return Ok(());
        }

        let mut listeners = lock(&self.listeners);
        for resource in &response.resources {
            let TypedResource { name, any } = TypedResource::decode(resource.clone())?;
            let Some((address, any)) = inbound_address(&name).zip(any) else { continue };

            let chains = Listener::decode(any.value)?.filter_chains;
            let passes_through =
                chains.iter().any(|chain| chain.name.starts_with(PASSTHROUGH_CHAIN));
            let accepts_tls = chains.iter().any(|chain| chain.name.starts_with(MTLS_CHAIN));
            listeners.insert(name, InboundListener { address, passes_through, accepts_tls });
        }

        let removed =
            Vec::from_iter(response.removed.iter().filter_map(|name| listeners.remove(name)));
        // An evicted proxy loses all listeners. Its application must not get their connections instead.
        if !removed.is_empty() && listeners.is_empty() {
            Announcement::Strict.send(NOWHERE);
        }
        for listener in removed {
            Announcement::DeleteInbound.send(listener.address);
        }
        announce(&listeners);
        Ok(())
    }

    /// Keeps the sets of the rules from expiring, and fills those of new rules.
    pub(crate) async fn keep_announced(&self) -> Infallible {
        loop {
            tokio::time::sleep(ANNOUNCE_INTERVAL).await;
            announce(&lock(&self.listeners));
            self.announce_registration();
        }
    }

    /// Makes `higuma uninstall` fail until [`announce_deregistration`](Self::announce_deregistration).
    pub(crate) fn announce_registration(&self) {
        if !lock(&self.listeners).is_empty() {
            Announcement::Registered.send(self.identity);
        }
    }

    pub(crate) fn announce_deregistration(&self) {
        Announcement::Deregistered.send(self.identity);
    }
}

/// Lets each of the `ports` use SYN cookies while this user listens on it, until the future is dropped or the process
/// is killed. Without them, one client's flood of handshakes would block all redirected connections.
pub(crate) async fn allow_syn_cookies(ports: &[u16]) -> Infallible {
    let mut addresses = Vec::new();
    for ip in LOOPBACK_ADDRESSES {
        addresses.extend(ports.iter().map(|port| SocketAddr::new(ip, *port)));
    }

    let connection = open_liveness_connection().await;
    if let Err(error) = &connection {
        tracing::warn!(%error, "redirected connections get no SYN cookies");
        addresses.clear();
    }

    let uid = rustix::process::geteuid().as_raw();
    loop {
        for address in &addresses {
            if listener_owner(*address) == Some(uid) {
                Announcement::Listening.send(*address);
            }
        }
        tokio::time::sleep(LISTENING_INTERVAL).await;
    }
}

/// Returns both ends of a connection to [`LIVENESS_ADDRESS`].
async fn open_liveness_connection() -> io::Result<[TcpStream; 2]> {
    let listener = TcpListener::bind((LIVENESS_ADDRESS, 0)).await?;
    let client = TcpStream::connect(listener.local_addr()?).await?;
    client.set_ttl(LIVENESS_TTL)?;
    loop {
        let (server, peer) = listener.accept().await?;
        if peer == client.local_addr()? {
            return Ok([client, server]);
        }
    }
}

fn announce(listeners: &BTreeMap<String, InboundListener>) {
    // A predecessor's announcements stay in effect while this proxy starts.
    if listeners.is_empty() {
        return;
    }

    for listener in listeners.values() {
        Announcement::AddInbound.send(listener.address);
    }
    if listeners.values().any(|listener| listener.passes_through) {
        Announcement::Permissive.send(NOWHERE);
    } else {
        Announcement::Strict.send(NOWHERE);
    }

    if listeners.values().any(|listener| listener.accepts_tls) {
        Announcement::WithTls.send(NOWHERE);
    } else {
        Announcement::WithoutTls.send(NOWHERE);
    }
}
