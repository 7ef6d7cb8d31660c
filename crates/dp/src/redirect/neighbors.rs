//! The other Higuma processes on a host with a transparent proxy, whose connections must bypass it.
//!
//! Strict mTLS closes their ports and restricted passthrough blocks their calls. For a control plane, no change could
//! then arrive to undo that.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::host;
use super::rules::Rules;

/// The user of the packaged control planes.
pub(super) const PACKAGED_USER: &str = "higuma";

const SOCKET_TABLES: [&str; 2] = ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"];
/// `TCP_LISTEN` in a socket table.
const LISTENING: &str = "0A";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    ControlPlane,
    /// A sidecar, an ingress or an egress.
    Proxy,
}

/// A Higuma process in this network namespace.
struct Neighbor {
    role: Role,
    pid: String,
    uid: u32,
    /// The TCP ports on which other hosts can reach it or its Envoy.
    ports: BTreeSet<u16>,
}

/// Returns a warning for each running control plane or proxy whose connections `rules` would redirect.
pub(super) fn warnings(rules: &Rules) -> Vec<String> {
    let mut warnings = Vec::new();
    for process in processes() {
        if let Some(neighbor) = Neighbor::inspect(&process) {
            warnings.extend(neighbor.warning(rules));
        }
    }
    warnings
}

/// Returns the entries of `/proc`, among which are the processes.
fn processes() -> impl Iterator<Item = PathBuf> {
    fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path())
}

impl Neighbor {
    /// Reads the directory of a process in `/proc`. Returns `None` for any other program.
    fn inspect(process: &Path) -> Option<Self> {
        if host::read(process.join("comm")).trim_end() != "higuma" {
            return None;
        }
        let command_line = host::read(process.join("cmdline"));
        let arguments = Vec::from_iter(command_line.split('\0'));
        let role = arguments.array_windows().find_map(|pair| match pair {
            ["global" | "remote", "run"] => Some(Role::ControlPlane),
            ["dp" | "ingress" | "egress", "run"] => Some(Role::Proxy),
            _ => None,
        })?;

        let own_network = fs::read_link("/proc/thread-self/ns/net").ok()?;
        if fs::read_link(process.join("ns/net")).ok()? != own_network {
            return None;
        }

        let pid = process.file_name()?.to_str()?.to_owned();
        let mut ports = public_ports(process);
        let parent_line = format!("PPid:\t{pid}");
        for other in processes() {
            if host::read(other.join("status")).lines().any(|line| line == parent_line) {
                ports.extend(public_ports(&other));
            }
        }
        Some(Self { role, pid, uid: fs::metadata(process).ok()?.uid(), ports })
    }

    fn warning(&self, rules: &Rules) -> Option<String> {
        let Self { pid, uid, .. } = self;
        let is_proxy_user = *uid == rules.proxy_uid;
        let mut remedies = Vec::new();
        match self.role {
            Role::ControlPlane => {
                if !is_proxy_user && !rules.excluded_uids.contains(uid) {
                    remedies.push(format!("--exclude-users {uid}"));
                }
                remedies.extend(self.port_exclusion(rules));
                (!remedies.is_empty()).then(|| format!(
                    "warning: a control plane runs on this host (process {pid}). Strict mTLS or restricted \
                     passthrough would cut it off, and with it the change that undoes that. Unless \
                     applications share its user, add {}",
                    remedies.join(" ")
                ))
            }
            // This is the transparent proxy.
            Role::Proxy if self.ports.contains(&rules.inbound_port) => None,
            Role::Proxy => {
                if !is_proxy_user {
                    remedies.push(format!("run it as user {}", rules.proxy_uid));
                }
                remedies.extend(self.port_exclusion(rules).map(|flag| format!("add {flag}")));
                (!remedies.is_empty()).then(|| format!(
                    "warning: another proxy runs on this host (process {pid}). Calls through it would \
                     fail with mTLS or restricted passthrough: first {}",
                    remedies.join(", and ")
                ))
            }
        }
    }

    /// Returns the flag for the ports that `rules` redirect, if there are any.
    fn port_exclusion(&self, rules: &Rules) -> Option<String> {
        let mut redirected = Vec::new();
        for port in &self.ports {
            if !rules.inbound.ports.iter().any(|range| range.contains(*port)) {
                redirected.push(port.to_string());
            }
        }
        let is_needed = rules.redirects_inbound && !redirected.is_empty();
        is_needed.then(|| format!("--exclude-inbound-ports {}", redirected.join(",")))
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
