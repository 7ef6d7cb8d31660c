//! Network faults, as iptables rules in the receiver's namespace so that senders see no error.
//!
//! Both `INPUT` chains are rewritten on every change. `mangle` delays packets before `filter` drops
//! them, so a delayed packet is lost if its link fails in the meantime.

use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddrV4};

use anyhow::Result;
use higuma_lab::{Lab, Network};

use super::delay::{DelayQueue, Delays};
use crate::nemesis::Fault;

/// The state of one node's inbound links.
#[derive(Debug, Default)]
pub(super) struct Links {
    faults: Vec<Fault>,
    /// The rules of each half-open fault, which match the connections open at its installation.
    half_open: Vec<(Fault, String)>,
    queue: Option<DelayQueue>,
    /// Numbers are not reused, because child processes inherit a queue's socket and keep it bound.
    queue_number: u16,
}

impl Links {
    /// Rebinds the delay queue after a restart. A container's new namespace inherits only the rules.
    pub(super) fn reattach(&mut self, lab: &Lab, node: &str) -> Result<()> {
        self.queue.take().map_or(Ok(()), |_| self.reconcile(lab, node, &self.faults.clone()))
    }

    /// Replaces the rules of `node` with those for `faults`.
    pub(super) fn reconcile(&mut self, lab: &Lab, node: &str, faults: &[Fault]) -> Result<()> {
        self.faults = faults.into();
        let network = lab.network(node)?;
        let (mut filter, mut mangle, mut delays) = (String::new(), String::new(), Delays::new());
        self.half_open.retain(|(fault, _)| faults.contains(fault));
        for fault in faults {
            let sources = senders(fault, node).iter().map(|peer| lab.addresses(peer));
            let is_new = !self.half_open.iter().any(|(known, _)| known == fault);
            for source in sources.collect::<Result<Vec<_>>>()?.concat() {
                match fault {
                    Fault::HalfOpen { .. } if is_new => {
                        self.half_open.push((fault.clone(), blackhole_rules(&network, source)?));
                    }
                    Fault::HalfOpen { .. } => {}
                    Fault::Slow { delay_ms, jitter_ms, .. } => {
                        let total = delays.entry(source).or_default();
                        *total = (total.0 + delay_ms, total.1 + jitter_ms);
                    }
                    Fault::Lossy { percent, .. } => writeln!(
                        filter,
                        "-A INPUT -s {source} -m statistic --mode random --probability {} -j DROP",
                        f64::from(*percent) / 100.0
                    )?,
                    _ => writeln!(filter, "-A INPUT -s {source} -j DROP")?,
                }
            }
        }
        filter.extend(self.half_open.iter().map(|(_, rules)| rules.as_str()));
        if self.queue.is_none() && !delays.is_empty() {
            self.queue_number = self.queue_number.wrapping_add(1);
            self.queue = Some(DelayQueue::start(&network, self.queue_number)?);
        }
        let target = format!("NFQUEUE --queue-num {} --queue-bypass", self.queue_number);
        delays
            .keys()
            .try_for_each(|source| writeln!(mangle, "-A INPUT -s {source} -j {target}"))?;
        self.queue.as_ref().map(|queue| queue.set(delays)).transpose()?;
        let rules =
            format!("*mangle\n-F INPUT\n{mangle}COMMIT\n*filter\n-F INPUT\n{filter}COMMIT\n");
        network.configure("iptables-restore --noflush --wait 60", &rules)?;
        if mangle.is_empty() {
            self.queue = None;
        }
        Ok(())
    }
}

/// Returns the nodes whose packets to `node` are affected by `fault`.
fn senders<'a>(fault: &'a Fault, node: &str) -> &'a [String] {
    let is_in = |side: &[String]| side.iter().any(|name| name == node);
    match fault {
        Fault::OneWay { from, to } if is_in(to) => from,
        Fault::Partition { left, right }
        | Fault::HalfOpen { left, right }
        | Fault::Lossy { left, right, .. }
        | Fault::Slow { left, right, .. } => match (is_in(left), is_in(right)) {
            (true, _) => right,
            (_, true) => left,
            _ => &[],
        },
        _ => &[],
    }
}

/// Returns rules that drop the packets of all current TCP connections with `peer`.
fn blackhole_rules(network: &Network, peer: Ipv4Addr) -> Result<String> {
    let table = network.enter(|| std::fs::read_to_string("/proc/thread-self/net/tcp"))?;
    let rule = |line: &str| {
        let mut addresses = line.split_whitespace().skip(1).map(parse_address);
        let (local, remote) = (addresses.next()??, addresses.next()??);
        let ports = format!("--sport {} --dport {}", remote.port(), local.port());
        (*remote.ip() == peer).then(|| format!("-A INPUT -p tcp -s {peer} {ports} -j DROP\n"))
    };
    Ok(table.lines().filter_map(rule).collect())
}

/// Parses an address in `/proc/net/tcp`, such as `0100007F:1F90` for 127.0.0.1:8080.
fn parse_address(text: &str) -> Option<SocketAddrV4> {
    let (ip, port) = text.split_once(':')?;
    let ip = u32::from_str_radix(ip, 16).ok()?.to_ne_bytes();
    Some(SocketAddrV4::new(ip.into(), u16::from_str_radix(port, 16).ok()?))
}
