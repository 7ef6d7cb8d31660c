//! Tells the rules which connections must reach the proxy, even if the host forwards their port or does not track it.
//!
//! The agent has no privileges to change rules. It changes their sets by sending empty datagrams, which they drop.
//! Until it does, they send every connection to the proxy.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Mutex;

use bytes::Bytes;
use prost::{DecodeError, Message};

use crate::lock;
use crate::ports::inbound_address;
use crate::relay::wire::{LISTENER, Response, TypedResource};

/// Starts the name of the filter chain that passes the connections to undeclared ports through.
const PASSTHROUGH_CHAIN: &str = "inbound:passthrough:";

/// A set of the rules that the agent maintains.
#[derive(Debug, Clone, Copy)]
pub(super) enum InboundSet {
    /// The ports of the inbounds.
    Ports,
    /// Those of them that accept only mTLS.
    StrictPorts,
    /// A flag, which has an element while the proxy accepts plaintext for all other ports.
    Permissive,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Operation {
    Add,
    Delete,
}

impl InboundSet {
    pub(super) const ALL: [Self; 3] = [Self::Ports, Self::StrictPorts, Self::Permissive];

    /// Returns the destination of the datagrams that apply `operation` to their port.
    pub(super) fn address(self, operation: Operation) -> Ipv4Addr {
        Ipv4Addr::new(127, 150, 7 + self as u8, 1 + operation as u8)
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
    #[prost(bytes = "bytes", optional, tag = "6")]
    transport_socket: Option<Bytes>,
    #[prost(string, tag = "7")]
    name: String,
}

/// What an inbound listener accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Accepts {
    OnlyMtls,
    Plaintext,
    /// The listener to which connections are redirected, unless it closes those to undeclared ports.
    UndeclaredPorts,
}

impl Listener {
    fn accepts(&self) -> Accepts {
        let chains = &self.filter_chains;
        if chains.iter().any(|chain| chain.name.starts_with(PASSTHROUGH_CHAIN)) {
            Accepts::UndeclaredPorts
        } else if chains.iter().any(|chain| chain.transport_socket.is_none()) {
            Accepts::Plaintext
        } else {
            Accepts::OnlyMtls
        }
    }
}

/// The inbound listeners of a transparent proxy.
#[derive(Debug, Default)]
pub(crate) struct Inbounds {
    /// By port, then by name. A port without listeners has yet to be deleted from the sets.
    listeners: Mutex<BTreeMap<u16, BTreeMap<String, Accepts>>>,
}

impl Inbounds {
    /// Announces the listeners in a response for Envoy, so that the rules follow them before they are acknowledged.
    pub(crate) fn record(&self, response: &Response) -> Result<(), DecodeError> {
        if response.type_url != LISTENER {
            return Ok(());
        }

        let mut listeners = lock(&self.listeners);
        for name in &response.removed {
            if let Some(address) = inbound_address(name) {
                listeners.entry(address.port()).or_default().remove(name);
            }
        }
        for resource in &response.resources {
            let TypedResource { name, any } = TypedResource::decode(resource.clone())?;
            let Some((address, any)) = inbound_address(&name).zip(any) else { continue };
            let accepts = Listener::decode(any.value)?.accepts();
            listeners.entry(address.port()).or_default().insert(name, accepts);
        }
        drop(listeners);

        self.announce();
        Ok(())
    }

    /// Brings the sets up to date.
    pub(super) fn announce(&self) {
        let Ok(socket) = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)) else { return };
        let update = |set: InboundSet, port: u16, is_member: bool| {
            let operation = if is_member { Operation::Add } else { Operation::Delete };
            // The rules drop the datagram, so even success is an error.
            drop(socket.send_to(&[], (set.address(operation), port)));
        };

        let mut listeners = lock(&self.listeners);
        let mut is_permissive = false;
        for (port, by_name) in listeners.iter() {
            let has_any = |wanted| by_name.values().any(|accepts| *accepts == wanted);
            is_permissive |= has_any(Accepts::UndeclaredPorts);
            update(InboundSet::Ports, *port, !by_name.is_empty());
            update(InboundSet::StrictPorts, *port, has_any(Accepts::OnlyMtls));
        }
        // The flag ignores the port.
        update(InboundSet::Permissive, 1, is_permissive);
        listeners.retain(|_, by_name| !by_name.is_empty());
    }
}
