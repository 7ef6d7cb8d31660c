//! Emulation of distant, lossy and narrow network links.
//!
//! The receiver's kernel passes each IP packet to a thread (NFQUEUE), which releases it when it is
//! due. Handshakes and retransmissions thus behave as on a real link, even on kernels without netem.

mod queue;

use std::collections::HashMap;
use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::{Lab, Network, lock};
use queue::{Bursts, PacketQueue};

/// The properties of one direction of a link. The default is a link without emulation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Link {
    /// The one-way delay. The emulation adds up to a millisecond.
    pub delay: Duration,
    /// The largest deviation from `delay`, drawn uniformly for each packet. Packets stay in order.
    pub jitter: Duration,
    /// The percentage of packets that are dropped at random.
    pub loss_percent: u8,
    /// The bandwidth, or `None` for no limit. The link buffers 100 ms of packets and drops the rest.
    pub bits_per_second: Option<u64>,
    /// The size in bytes above which packets are dropped without an ICMP error.
    pub mtu: Option<usize>,
}

impl Link {
    /// Returns a link that has the given round-trip time if both directions use it.
    pub fn with_round_trip(round_trip: Duration) -> Self {
        Self { delay: round_trip / 2, ..Self::default() }
    }
}

impl Lab {
    /// Emulates `link` in both directions between each node of `left` and each other node of `right`.
    /// See [`Lab::set_one_way_links`].
    pub fn set_links(&self, left: &str, right: &str, link: Link) -> Result<()> {
        self.set_one_way_links(left, right, link)?;
        self.set_one_way_links(right, left, link)
    }

    /// Emulates `link` from each node of `from` to each other node of `to`, replacing their previous
    /// links. It applies at once, also to open connections, and is independent of partitions.
    ///
    /// # Errors
    /// Fails on loopback, if the kernel lacks NFQUEUE, or if the bandwidth is zero.
    pub fn set_one_way_links(&self, from: &str, to: &str, link: Link) -> Result<()> {
        ensure!(link.bits_per_second != Some(0), "the bandwidth must be positive");
        let senders = self.nodes(from)?;

        for receiver in self.nodes(to)? {
            let network = self.backend.network(&receiver)?;
            ensure!(network.path().is_some(), "links need a backend with network namespaces");

            let mut links = lock(&self.links);
            let inbound = links.entry(receiver.name.clone()).or_default();
            for sender in senders.iter().filter(|sender| **sender != receiver) {
                for address in self.backend.addresses(sender) {
                    inbound.by_source.insert(address, link);
                }
            }
            inbound.apply(&network)?;
        }
        Ok(())
    }
}

/// The emulated links that end at one node.
#[derive(Debug, Default)]
pub(crate) struct InboundLinks {
    by_source: HashMap<Ipv4Addr, Link>,
    queue: Option<PacketQueue>,
    bursts: Bursts,
    /// Numbers are not reused, because child processes inherit a queue's socket and keep it bound.
    queue_number: u16,
}

impl InboundLinks {
    /// Updates the queue and the rules in `mangle INPUT` that feed it.
    fn apply(&mut self, network: &Network) -> Result<()> {
        self.by_source.retain(|_, link| *link != Link::default());

        let is_narrow = self.by_source.values().any(|link| link.bits_per_second.is_some());
        let bursts = if is_narrow { Bursts::Segmented } else { Bursts::Whole };
        // It must serve until the rules have changed.
        let _replaced = self.queue.take_if(|_| bursts != self.bursts);
        self.bursts = bursts;

        if self.queue.is_none() && !self.by_source.is_empty() {
            self.queue_number = self.queue_number.wrapping_add(1);
            self.queue = Some(PacketQueue::start(network, self.queue_number, bursts)?);
        }
        if let Some(queue) = &self.queue {
            queue.set_links(self.by_source.clone());
        }

        let mut rules = String::from("*mangle\n-F INPUT\n");
        for source in self.by_source.keys() {
            writeln!(rules, "-A INPUT -s {source} -j NFQUEUE --queue-num {}", self.queue_number)?;
        }
        rules.push_str("COMMIT\n");
        network.configure("iptables-restore --noflush --wait 60", &rules)?;

        if self.by_source.is_empty() {
            self.queue = None;
        }
        Ok(())
    }
}
