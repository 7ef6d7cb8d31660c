//! Packet delay. The kernel passes packets to a thread (NFQUEUE), which releases them when due.

use std::collections::{HashMap, VecDeque};
use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use higuma_lab::Network;
use nfq::{Message, Queue};

use crate::rng::Rng;

const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Packets beyond this limit pass without delay.
const MAX_QUEUED_PACKETS: u32 = 4096;
const HEADER_BYTES: u16 = 64;

/// Delay and jitter in milliseconds, by source address.
pub(super) type Delays = HashMap<Ipv4Addr, (u32, u32)>;

/// A handle to the thread that serves one queue. Dropping it releases all packets.
#[derive(Debug)]
pub(super) struct DelayQueue(mpsc::Sender<Delays>);

impl DelayQueue {
    pub(super) fn start(network: &Network, number: u16) -> Result<Self> {
        let mut queue = network.enter(Queue::open).context("failed to open an NFQUEUE socket")?;
        queue.bind(number).context("failed to bind the NFQUEUE socket")?;
        queue.set_queue_max_len(number, MAX_QUEUED_PACKETS)?;
        queue.set_fail_open(number, true)?;
        queue.set_copy_range(number, HEADER_BYTES)?;
        queue.set_nonblocking(true);
        let (sender, updates) = mpsc::channel();
        std::thread::Builder::new().name("delay".into()).spawn(move || {
            if let Err(error) = serve(queue, &updates) {
                tracing::error!(%error, "packet delay failed");
            }
        })?;
        Ok(Self(sender))
    }

    /// Replaces the delays. Fails if the thread has stopped delaying packets.
    pub(super) fn set(&self, delays: Delays) -> Result<()> {
        self.0.send(delays).context("the packet delay thread has exited")
    }
}

fn serve(mut queue: Queue, updates: &mpsc::Receiver<Delays>) -> io::Result<()> {
    // One FIFO per source preserves packet order, since TCP treats reordering as loss.
    let mut pending = HashMap::<Option<Ipv4Addr>, VecDeque<(Instant, Message)>>::new();
    let (mut delays, mut rng) = (Delays::new(), Rng::new(0, "jitter"));
    loop {
        match updates.recv_timeout(POLL_INTERVAL) {
            Ok(update) => delays = update,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        while let Some(packet) = receive(&mut queue)? {
            let source = source_address(packet.get_payload());
            let (delay, jitter) = source.and_then(|ip| delays.get(&ip).copied()).unwrap_or((0, 0));
            let millis = rng.between(delay.saturating_sub(jitter).into(), (delay + jitter).into());
            let due = Instant::now() + Duration::from_millis(millis);
            pending.entry(source).or_default().push_back((due, packet));
        }
        for packets in pending.values_mut() {
            let ready = packets.iter().take_while(|(due, _)| *due <= Instant::now()).count();
            packets.drain(..ready).try_for_each(|(_, packet)| queue.verdict(packet))?;
        }
    }
    pending.into_values().flatten().try_for_each(|(_, packet)| queue.verdict(packet))
}

fn receive(queue: &mut Queue) -> io::Result<Option<Message>> {
    match queue.recv() {
        Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(None),
        result => result.map(Some),
    }
}

fn source_address(ipv4_header: &[u8]) -> Option<Ipv4Addr> {
    <[u8; 4]>::try_from(ipv4_header.get(12..16)?).ok().map(Ipv4Addr::from)
}
