//! Control planes that share a host with the proxy.
//!
//! A policy could block their connections if those were redirected, and no change could then arrive to undo it.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::host;
use super::rules::Rules;

/// The user of the packaged control planes.
pub(super) const PACKAGED_USER: &str = "higuma";

const SOCKET_TABLES: [&str; 2] = ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"];
/// `TCP_LISTEN` in a socket table.
const LISTENING: &str = "0A";

/// A control plane in this network namespace.
struct ControlPlane {
    uid: u32,
    /// The TCP ports on which other hosts can reach it.
    ports: BTreeSet<u16>,
}

/// Returns a warning for each running control plane whose connections `rules` would redirect.
pub(super) fn warnings(rules: &Rules) -> Vec<String> {
    let mut warnings = Vec::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(control_plane) = ControlPlane::inspect(&entry.path()) else { continue };
        let flags = control_plane.missing_flags(rules);
        if !flags.is_empty() {
            warnings.push(format!(
                "warning: a control plane runs on this host (process {}). Strict mTLS or restricted \
                 passthrough would cut it off, and with it the change that undoes that. Unless \
                 applications share its user, add {}",
                entry.file_name().display(),
                flags.join(" ")
            ));
        }
    }
    warnings
}

impl ControlPlane {
    /// Reads the directory of a process in `/proc`. Returns `None` for any other program.
    fn inspect(process: &Path) -> Option<Self> {
        if host::read(process.join("comm")).trim_end() != "higuma" {
            return None;
        }
        let command_line = host::read(process.join("cmdline"));
        let arguments = Vec::from_iter(command_line.split('\0'));
        let is_run = |pair: &[&str; 2]| matches!(pair, ["global" | "remote", "run"]);
        if !arguments.array_windows().any(is_run) {
            return None;
        }

        let own_network = fs::read_link("/proc/thread-self/ns/net").ok()?;
        if fs::read_link(process.join("ns/net")).ok()? != own_network {
            return None;
        }
        Some(Self { uid: fs::metadata(process).ok()?.uid(), ports: public_ports(process) })
    }

    fn missing_flags(&self, rules: &Rules) -> Vec<String> {
        let mut flags = Vec::new();
        if self.uid != rules.proxy_uid && !rules.excluded_uids.contains(&self.uid) {
            flags.push(format!("--exclude-users {}", self.uid));
        }

        let mut redirected = Vec::new();
        for port in &self.ports {
            if !rules.inbound.ports.iter().any(|range| range.contains(*port)) {
                redirected.push(port.to_string());
            }
        }
        if rules.redirects_inbound && !redirected.is_empty() {
            flags.push(format!("--exclude-inbound-ports {}", redirected.join(",")));
        }
        flags
    }
}

/// Returns the TCP ports on which a process listens, other than on a loopback address.
fn public_ports(process: &Path) -> BTreeSet<u16> {
    let mut files = BTreeSet::new();
    for descriptor in fs::read_dir(process.join("fd")).into_iter().flatten().flatten() {
        files.extend(fs::read_link(descriptor.path()));
    }

    let mut ports = BTreeSet::new();
    for table in SOCKET_TABLES {
        for line in host::read(table).lines() {
            let columns = Vec::from_iter(line.split_whitespace());
            let [_, local, _, LISTENING, _, _, _, _, _, inode, ..] = columns[..] else { continue };
            let Some((address, port)) = local.split_once(':') else { continue };
            if files.contains(Path::new(&format!("socket:[{inode}]"))) && !is_loopback(address) {
                ports.extend(u16::from_str_radix(port, 16));
            }
        }
    }
    ports
}

/// Tests an address of a socket table, which consists of little-endian words in hexadecimal.
fn is_loopback(address: &str) -> bool {
    let is_ipv4_loopback = address.len() == 8 && address.ends_with("7F");
    is_ipv4_loopback || address == "00000000000000000000000001000000"
}
