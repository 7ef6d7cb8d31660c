//! Inspection of the host, and the programs that change it.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Write as _};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use higuma_model::vip;

use super::rules::TrackingTimeout;

const VIP_PREFIX: u32 = 4;
const MAX_FILE_BYTES: u64 = 16 << 20;
/// System programs are often missing from the `PATH` of a service or of `sudo`.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/sbin:/sbin:/usr/bin:/bin";
/// The files and directories from which distributions load their firewall.
pub(super) const SAVED_FIREWALLS: [&str; 6] = [
    "/etc/nftables.conf",
    "/etc/nftables.nft",
    "/etc/sysconfig/nftables.conf",
    "/etc/nftables",
    "/etc/nftables.d",
    "/var/lib/nftables",
];

pub(super) fn read(path: impl AsRef<Path>) -> String {
    higuma_files::read_text(path.as_ref(), MAX_FILE_BYTES).unwrap_or_default()
}

/// Runs a program and returns its output, or `None` if it is not installed.
pub(super) fn run(program: &str, args: &[&str], input: &str) -> Result<Option<String>> {
    let path = format!("{}:{SYSTEM_PATH}", std::env::var("PATH").unwrap_or_default());
    let mut command = Command::new(program);
    command.args(args).env("PATH", path.trim_start_matches(':')).env("LC_ALL", "C");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = match command.spawn() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        child => child.with_context(|| format!("failed to run {program}"))?,
    };
    // A program that exits without reading reports its own error.
    drop(child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes())));
    let output = child.wait_with_output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`{program} {}` failed: {}", args.join(" "), stderr.trim());
    Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned()))
}

pub(super) fn nft(args: &[&str], input: &str) -> Result<String> {
    run("nft", args, input)?.context("nft not found: install the nftables package")
}

pub(super) fn check_privileges() -> Result<()> {
    use rustix::thread::{CapabilitySet, capabilities};
    ensure!(
        capabilities(None)?.effective.contains(CapabilitySet::NET_ADMIN),
        "changing the firewall needs CAP_NET_ADMIN: use sudo, or run the container with \
         `--cap-add NET_ADMIN`. Nothing was changed"
    );
    Ok(())
}

/// Returns the host's rules as text, including the NAT rules of iptables-legacy, which `nft` omits.
fn ruleset() -> Result<String> {
    let mut rules = nft(&["--terse", "list", "ruleset"], "")?;
    for (tables, program) in [("ip", "iptables-legacy-save"), ("ip6", "ip6tables-legacy-save")] {
        if read(format!("/proc/net/{tables}_tables_names")).lines().any(|table| table == "nat") {
            rules += &run(program, &["-t", "nat"], "").ok().flatten().unwrap_or_default();
        }
    }
    Ok(rules)
}

/// Returns whether another program forwards ports, as container runtimes do.
pub(super) fn forwards_ports() -> Result<bool> {
    // Docker's resolver is on loopback.
    let actions = ["dnat to ", "dnat ip to ", "dnat ip6 to ", "DNAT", "redirect to ", "REDIRECT"];
    Ok(find_rules(&actions)?.iter().any(|rule| !rule.contains("127.0.0.11")))
}

/// Returns whether the rules of another table depend on the user or the group of a socket.
pub(super) fn filters_by_owner() -> Result<bool> {
    Ok(!find_rules(&["skuid", "skgid", "owner"])?.is_empty())
}

/// Returns whether some TCP connections are exempt from connection tracking.
pub(super) fn skips_tracking() -> Result<bool> {
    Ok(find_rules(&["notrack", "NOTRACK"])?.iter().any(|rule| !rule.contains("udp")))
}

/// Returns the rules outside Higuma's table that contain one of `keywords`.
fn find_rules(keywords: &[&str]) -> Result<Vec<String>> {
    let mut found = Vec::new();
    let mut is_own_table = false;
    for line in ruleset()?.lines() {
        if line.starts_with("table ") || line.starts_with('*') {
            is_own_table = line.starts_with("table inet higuma ");
        } else if !is_own_table && keywords.iter().any(|keyword| line.contains(keyword)) {
            found.push(line.to_owned());
        }
    }
    Ok(found)
}

/// Returns the user that the installed rules exempt.
pub(super) fn proxy_uid() -> Result<u32> {
    let rules = nft(&["list", "chain", "inet", "higuma", "guard"], "")?;
    let uid = rules.split_whitespace().skip_while(|word| *word != "skuid").nth(1);
    uid.and_then(|uid| uid.parse().ok()).context("the rules name no user: omit --wait")
}

/// Returns whether the last proxy has told the rules that it has left the mesh, and no earlier one can still be registered.
pub(super) fn has_proxy_left() -> bool {
    let has_elements = |set: &str| {
        let listing = nft(&["list", "set", "inet", "higuma", set], "");
        listing.is_ok_and(|listing| listing.contains("elements"))
    };
    has_elements("deregistered") && !has_elements("registered")
}

/// Returns the timeouts of this network namespace that the rules must keep.
pub(super) fn tracking_timeouts() -> Vec<TrackingTimeout> {
    /// The kernel's default. Unlike other connections, a redirected one is reset once its entry has expired.
    const MIN_ESTABLISHED_SECS: u32 = 5 * 24 * 60 * 60;
    /// How long one side can stay silent after the other has closed. The kernel's default is a minute.
    const MIN_CLOSE_WAIT_SECS: u32 = 2 * 60 * 60;
    /// The kernel's default. A half-closed connection is in this state if its FIN was repeated, as the rules can cause.
    /// Only the proxy's keepalive probes renew it then.
    const MIN_TIME_WAIT_SECS: u32 = 120;

    let mut timeouts = Vec::new();
    for state in ["syn_recv", "established", "fin_wait", "close_wait", "last_ack", "time_wait"] {
        let path = format!("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_{state}");
        if let Ok(Ok(seconds)) = std::fs::read_to_string(path).map(|text| text.trim().parse()) {
            let minimum = match state {
                "established" => MIN_ESTABLISHED_SECS,
                "close_wait" => MIN_CLOSE_WAIT_SECS,
                "time_wait" => MIN_TIME_WAIT_SECS,
                _ => 0,
            };
            timeouts.push(TrackingTimeout { state, seconds: minimum.max(seconds) });
        }
    }
    timeouts
}

/// Returns whether the table of a transparent proxy exists, even on standby.
pub(super) fn has_table() -> Result<bool> {
    let tables = nft(&["list", "tables"], "")?;
    Ok(tables.lines().any(|table| table == "table inet higuma"))
}

/// Returns whether the rules are installed, and not on standby.
pub(super) fn redirects_traffic() -> bool {
    let rules = nft(&["list", "chain", "inet", "higuma", "outbound"], "");
    rules.is_ok_and(|rules| rules.contains(" return"))
}

/// Returns a file among `paths`, or directly in one of them, to which `nft list ruleset` has saved Higuma's table.
pub(super) fn find_saved_rules(paths: &[impl AsRef<Path>]) -> Option<PathBuf> {
    let mut files = Vec::new();
    for path in paths {
        match std::fs::read_dir(path) {
            Ok(entries) => files.extend(entries.flatten().map(|entry| entry.path())),
            Err(_) => files.push(path.as_ref().to_owned()),
        }
    }

    let defines_table = |line: &str| line.starts_with("table inet higuma {");
    files.into_iter().find(|file| file.is_file() && read(file).lines().any(defines_table))
}

/// Fails if the host has a route to a part of the VIPs' range, whose connections the rules would refuse.
pub(super) fn check_vips_are_unused() -> Result<()> {
    let parse = |hex: &str| u32::from_str_radix(hex, 16).map(u32::from_be);
    for line in read("/proc/thread-self/net/route").lines() {
        let columns = Vec::from_iter(line.split_whitespace());
        let [interface, destination, _, _, _, _, _, mask, ..] = columns[..] else { continue };
        let (Ok(destination), Ok(mask)) = (parse(destination), parse(mask)) else { continue };

        let network = Ipv4Addr::from_bits(destination);
        let prefix = mask.count_ones();
        ensure!(
            !vip::is_in_range(network.into()) || network.is_broadcast() || prefix == VIP_PREFIX,
            "this host routes {network}/{prefix} through {interface}, but a transparent proxy needs all \
             of 240.0.0.0/4 for mesh names: use explicit outbounds instead. Nothing was changed"
        );
    }
    Ok(())
}

/// Fails if the kernel answers every SYN with a cookie, which the rules would drop on the proxy's ports.
pub(super) fn check_syn_cookies() -> Result<()> {
    ensure!(
        read("/proc/sys/net/ipv4/tcp_syncookies").trim() != "2",
        "this host always uses SYN cookies, with which the rules cannot tell the proxy from another \
         user: set net.ipv4.tcp_syncookies to 1"
    );
    Ok(())
}

/// Fails if Kuma's rules are installed.
pub(super) fn check_no_kuma_rules() -> Result<()> {
    let rules = ruleset()?;
    if let Some(chain) = rules.split([' ', ':', '\n']).find(|word| word.contains("MESH_OUTBOUND")) {
        bail!(
            "Kuma's transparent proxy rules are installed (chain {chain}): remove them with \
             `kumactl uninstall transparent-proxy`. Nothing was changed"
        );
    }
    Ok(())
}

/// Resolves a user name or ID.
pub(super) fn uid(user: &str) -> Result<u32> {
    let from_entry = |entry: &str| {
        let mut fields = entry.split(':');
        fields.next().filter(|name| *name == user).and_then(|_| fields.nth(1))?.parse().ok()
    };
    let from_directory = || from_entry(&run("getent", &["passwd", "--", user], "").ok()??);
    let uid = user.parse().ok().or_else(|| read("/etc/passwd").lines().find_map(from_entry));
    uid.or_else(from_directory).with_context(|| {
        format!("user {user:?} not found: create it with `useradd --system {user}`, or pass an ID")
    })
}

/// Returns port 22, the ports in sshd's configuration, and the port of the current SSH session.
pub(super) fn ssh_ports() -> BTreeSet<u16> {
    let included = Path::new("/etc/ssh/sshd_config.d").read_dir().into_iter().flatten().flatten();
    let files = included.map(|entry| entry.path()).chain(["/etc/ssh/sshd_config".into()]);
    let configured = files.flat_map(|file| sshd_ports(&read(file)));
    let session = std::env::var("SSH_CONNECTION").unwrap_or_default();
    let session = session.split(' ').nth(3).and_then(|port| port.parse().ok());
    configured.chain(session).chain([22]).collect()
}

fn sshd_ports(config: &str) -> Vec<u16> {
    let port = |line: &str| {
        let mut words = line.split([' ', '\t', '=']).filter(|word| !word.is_empty());
        match (&*words.next()?.to_ascii_lowercase(), words.next()?) {
            ("port", port) => port.parse().ok(),
            ("listenaddress", address) if address.parse::<std::net::Ipv6Addr>().is_err() => {
                address.rsplit_once(':')?.1.parse().ok()
            }
            _ => None,
        }
    };
    config.lines().filter_map(port).collect()
}

/// Returns whether applications ask systemd-resolved directly, without sending a DNS query.
pub(super) fn uses_nss_resolve() -> bool {
    let config = read("/etc/nsswitch.conf");
    let mut sources = config.lines().filter_map(|line| line.strip_prefix("hosts:"));
    sources.any(|line| line.split_whitespace().any(|source| source == "resolve"))
        && Path::new("/run/systemd/resolve/io.systemd.Resolve").exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_sshd_ports() {
        let config = "#Port 1\nPort 2222\n  port=23\nListenAddress [::1]:24\nListenAddress ::25\n\
                      ListenAddress 10.0.0.1:26\nListenAddress 10.0.0.2";
        assert_eq!(sshd_ports(config), [2222, 23, 24, 26]);
    }
}
