//! The thread that holds back one node's inbound packets.

use std::collections::{HashMap, VecDeque};
use std::io::{self, ErrorKind, Write as _};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nfq::{Message, Queue, Verdict};
use tokio::sync::watch;

use super::Link;
use crate::Network;

/// `nfq` does not expose its socket, so the thread cannot wait for a packet and a deadline at once.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The kernel drops packets beyond this limit, which exceeds 1 Gbit/s at a delay of 150 ms.
const MAX_QUEUED_PACKETS: u32 = 16_384;
/// The longest wait for bandwidth. It corresponds to the buffer of a router.
const MAX_BACKLOG: Duration = Duration::from_millis(100);
const IPV4_HEADER_BYTES: u16 = 20;

type LinksBySource = HashMap<Ipv4Addr, Link>;

/// How a queue receives the bursts of up to 64 KiB that TCP sends with segmentation offload (GSO).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Bursts {
    /// On a fast link, segments would overflow the socket's buffer, which holds about 200 packets.
    #[default]
    Whole,
    /// A whole burst would exceed the buffer of a narrow link, which would then drop even heartbeats.
    Segmented,
}

/// A handle to the thread that serves one NFQUEUE. Dropping it releases all packets.
#[derive(Debug)]
pub(super) struct PacketQueue(watch::Sender<LinksBySource>);

impl PacketQueue {
    pub(super) fn start(network: &Network, number: u16, bursts: Bursts) -> Result<Self> {
        let mut queue = network.enter(Queue::open).context("failed to open an NFQUEUE socket")?;
        queue.bind(number).context("failed to bind the NFQUEUE socket")?;
        queue.set_queue_max_len(number, MAX_QUEUED_PACKETS)?;
        queue.set_copy_range(number, IPV4_HEADER_BYTES)?;
        queue.set_recv_gso(number, bursts == Bursts::Whole)?;
        queue.set_nonblocking(true);

        let (sender, links) = watch::channel(LinksBySource::new());
        std::thread::Builder::new().name("link".into()).spawn(move || {
            // Without this thread no packet arrives, so a test cannot pass unnoticed.
            if let Err(error) = serve(queue, &links) {
                let _ = writeln!(io::stderr(), "link emulation failed: {error:#}");
            }
        })?;
        Ok(Self(sender))
    }

    /// Replaces the links for all packets that arrive from now on.
    pub(super) fn set_links(&self, links: LinksBySource) {
        self.0.send_replace(links);
    }
}

fn serve(mut queue: Queue, links: &watch::Receiver<LinksBySource>) -> Result<()> {
    let mut wires = HashMap::<Ipv4Addr, Wire>::new();

    while links.has_changed().is_ok() {
        while let Some(mut message) = receive(&mut queue)? {
            let source = source_address(message.get_payload()).context("truncated IP header")?;
            let link = links.borrow().get(&source).copied().unwrap_or_default();
            let wire = wires.entry(source).or_default();

            if let Some(due) = wire.transmit(link, message.get_original_len(), Instant::now()) {
                wire.in_flight.push_back(Packet { due, message });
            } else {
                message.set_verdict(Verdict::Drop);
                queue.verdict(message)?;
            }
        }

        let now = Instant::now();
        let mut wake_at = now + POLL_INTERVAL;
        for wire in wires.values_mut() {
            let arrived = wire.in_flight.iter().take_while(|packet| packet.due <= now).count();
            for packet in wire.in_flight.drain(..arrived) {
                queue.verdict(packet.message)?;
            }
            if let Some(next) = wire.in_flight.front() {
                wake_at = wake_at.min(next.due);
            }
        }
        std::thread::sleep(wake_at.saturating_duration_since(Instant::now()));
    }

    for packet in wires.into_values().flat_map(|wire| wire.in_flight) {
        queue.verdict(packet.message)?;
    }
    Ok(())
}

/// The state of the link from one source.
#[derive(Default)]
struct Wire {
    /// Released in order, because TCP treats reordering as loss.
    in_flight: VecDeque<Packet>,
    /// The time until which earlier packets use all of the bandwidth.
    busy_until: Option<Instant>,
}

struct Packet {
    due: Instant,
    message: Message,
}

impl Wire {
    /// Returns the arrival time of a packet of `bytes` that is sent at `now`, or `None` if it is lost.
    fn transmit(&mut self, link: Link, bytes: usize, now: Instant) -> Option<Instant> {
        let is_too_large = link.mtu.is_some_and(|mtu| bytes > mtu);
        if is_too_large || rand::random_range(0..100) < link.loss_percent {
            return None;
        }

        let mut sent_at = now;
        if let Some(bits_per_second) = link.bits_per_second {
            let start = self.busy_until.unwrap_or(now).max(now);
            if start - now > MAX_BACKLOG {
                return None;
            }
            sent_at = start + Duration::from_nanos(bytes as u64 * 8_000_000_000 / bits_per_second);
            self.busy_until = Some(sent_at);
        }

        let shortest = link.delay.saturating_sub(link.jitter);
        let longest = link.delay + link.jitter;
        Some(sent_at + rand::random_range(shortest..=longest))
    }
}

fn receive(queue: &mut Queue) -> io::Result<Option<Message>> {
    match queue.recv() {
        Ok(message) => Ok(Some(message)),
        Err(error) => match error.kind() {
            // `NotFound` answers a verdict on a packet that the kernel discarded with its interface.
            ErrorKind::WouldBlock | ErrorKind::Interrupted | ErrorKind::NotFound => Ok(None),
            _ => Err(error),
        },
    }
}

fn source_address(ipv4_header: &[u8]) -> Option<Ipv4Addr> {
    let octets: [u8; 4] = ipv4_header.get(12..16)?.try_into().ok()?;
    Some(octets.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends 10,000 packets of 10,000 bits at once, and returns the delays of those that arrive.
    fn burst(link: Link) -> Vec<Duration> {
        let now = Instant::now();
        let mut wire = Wire::default();
        let arrivals = (0..10_000).filter_map(|_| wire.transmit(link, 1250, now));
        arrivals.map(|arrival| arrival - now).collect()
    }

    #[test]
    fn jitter_spreads_around_delay() {
        let distant = Link::with_round_trip(Duration::from_millis(200));
        let delays = burst(Link { jitter: Duration::from_millis(10), ..distant });

        assert_eq!(delays.len(), 10_000);
        assert_eq!(delays.iter().min().unwrap().as_millis(), 90);
        assert!((109..=110).contains(&delays.iter().max().unwrap().as_millis()));
    }

    #[test]
    fn loses_given_share_of_packets() {
        let lost = 10_000 - burst(Link { loss_percent: 1, ..Link::default() }).len();

        // Seven standard deviations.
        assert!((30..=170).contains(&lost), "{lost}");
    }

    #[test]
    fn bandwidth_paces_packets_and_drops_overflow() {
        let delays = burst(Link { bits_per_second: Some(10_000_000), ..Link::default() });

        let expected: Vec<_> = (1..=101).map(Duration::from_millis).collect();
        assert_eq!(delays, expected);
    }
}
