//! Network faults, as iptables rules in the receiver's namespace so that senders see no error.
//!
//! `filter INPUT` is rewritten on every change. The lab delays packets before they reach it, so a
//! delayed packet is lost if its link fails in the meantime.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use anyhow::Result;
use higuma_lab::{Lab, Link, Network};

use crate::nemesis::Fault;

/// The state of one node's inbound links.
#[derive(Debug, Default)]
pub(super) struct Links {
    /// The rules of each half-open fault, which match the connections open at its installation.
    half_open: Vec<(Fault, String)>,
    /// The links that faults delay, by sender.
    delays: BTreeMap<String, Link>,
}

impl Links {
    /// Recreates the delays after a restart. A container's new namespace inherits only the rules.
    pub(super) fn reattach(&mut self, lab: &Lab, node: &str) -> Result<()> {
        let delays = self.delays.clone();
        self.set_delays(lab, node, BTreeMap::new())?;
        self.set_delays(lab, node, delays)
    }

    fn set_delays(&mut self, lab: &Lab, node: &str, delays: BTreeMap<String, Link>) -> Result<()> {
        for sender in self.delays.keys().filter(|sender| !delays.contains_key(*sender)) {
            lab.set_one_way_links(sender, node, Link::default())?;
        }
        for (sender, link) in &delays {
            if self.delays.get(sender) != Some(link) {
                lab.set_one_way_links(sender, node, *link)?;
            }
        }
        self.delays = delays;
        Ok(())
    }

    /// Replaces the delays and rules of `node` with those for `faults`.
    pub(super) fn reconcile(&mut self, lab: &Lab, node: &str, faults: &[Fault]) -> Result<()> {
        self.set_delays(lab, node, total_delays(faults, node))?;

        let network = lab.network(node)?;
        let mut filter = String::new();
        self.half_open.retain(|(fault, _)| faults.contains(fault));
        for fault in faults {
            let sources = senders(fault, node).iter().map(|peer| lab.addresses(peer));
            let is_new = !self.half_open.iter().any(|(known, _)| known == fault);
            for source in sources.collect::<Result<Vec<_>>>()?.concat() {
                match fault {
                    Fault::HalfOpen { .. } if is_new => {
                        self.half_open.push((fault.clone(), blackhole_rules(&network, source)?));
                    }
                    Fault::HalfOpen { .. } | Fault::Slow { .. } => {}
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

        let rules = format!("*filter\n-F INPUT\n{filter}COMMIT\n");
        network.configure("iptables-restore --noflush --wait 60", &rules)
    }
}

/// Adds up the delays that `faults` impose on packets to `node`, by sender.
fn total_delays(faults: &[Fault], node: &str) -> BTreeMap<String, Link> {
    let mut links = BTreeMap::<String, Link>::new();
    for fault in faults {
        let Fault::Slow { delay_ms, jitter_ms, .. } = *fault else { continue };
        for sender in senders(fault, node) {
            let link = links.entry(sender.clone()).or_default();
            link.delay += Duration::from_millis(delay_ms.into());
            link.jitter += Duration::from_millis(jitter_ms.into());
        }
    }
    links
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
