//! Flags of `higuma install transparent-proxy` and its reverse.

use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU16;

use clap::Args;
use higuma_model::spec::TransparentProxying;
use ipnet::IpNet;

const EXAMPLES: &str = "\
Examples:
  Redirect a VM's traffic to a proxy that runs as the user higuma-dp:
    sudo higuma install transparent-proxy

  Add a running application without failing a call:
    sudo higuma install transparent-proxy --standby
    sudo systemctl start higuma-dp@web
    sudo higuma install transparent-proxy --wait

  Keep a node exporter and a metadata service outside the mesh:
    sudo higuma install transparent-proxy --exclude-inbound-ports 9100 \\
      --exclude-outbound-networks 169.254.169.254

  Print the rules for a container whose proxy runs as user 5678:
    higuma install transparent-proxy --proxy-user 5678 --dry-run";

/// Flags of `higuma install transparent-proxy`.
#[derive(Args, Clone, Debug)]
#[command(after_long_help = EXAMPLES)]
pub struct InstallArgs {
    /// Name or ID of the user that runs `higuma dp run`
    ///
    /// Its traffic is not redirected, so no application may run as this user.
    #[arg(long, env = "HIGUMA_PROXY_USER", value_name = "USER", default_value = "higuma-dp")]
    pub(super) proxy_user: String,
    /// Inbound ports or ranges that bypass the proxy, besides those of SSH
    #[arg(long, env = "HIGUMA_EXCLUDE_INBOUND_PORTS", value_name = "PORT,FROM-TO")]
    #[arg(value_delimiter = ',', value_parser = PortRange::parse)]
    pub(super) exclude_inbound_ports: Vec<PortRange>,
    /// Outbound ports or ranges that bypass the proxy
    #[arg(long, env = "HIGUMA_EXCLUDE_OUTBOUND_PORTS", value_name = "PORT,FROM-TO")]
    #[arg(value_delimiter = ',', value_parser = PortRange::parse)]
    pub(super) exclude_outbound_ports: Vec<PortRange>,
    /// Source addresses or networks whose connections bypass the proxy
    #[arg(long, env = "HIGUMA_EXCLUDE_INBOUND_NETWORKS", value_name = "CIDR")]
    #[arg(value_delimiter = ',', value_parser = parse_network)]
    pub(super) exclude_inbound_networks: Vec<IpNet>,
    /// Destination addresses or networks that bypass the proxy
    #[arg(long, env = "HIGUMA_EXCLUDE_OUTBOUND_NETWORKS", value_name = "CIDR")]
    #[arg(value_delimiter = ',', value_parser = parse_network)]
    pub(super) exclude_outbound_networks: Vec<IpNet>,
    /// Users whose outbound traffic and DNS queries bypass the proxy
    ///
    /// With the Higuma packages, that of the control planes, higuma, always does.
    #[arg(long, env = "HIGUMA_EXCLUDE_USERS", value_name = "USER", value_delimiter = ',')]
    pub(super) exclude_users: Vec<String>,
    /// Leave all inbound traffic alone, as a gateway needs
    #[arg(long, env = "HIGUMA_NO_INBOUND")]
    pub(super) no_inbound: bool,
    /// Leave DNS queries alone; `.mesh` names then do not resolve
    #[arg(long, env = "HIGUMA_NO_DNS")]
    pub(super) no_dns: bool,
    /// Redirect SSH connections too, which can lock you out
    #[arg(long, env = "HIGUMA_REDIRECT_SSH", hide_short_help = true)]
    pub(super) redirect_ssh: bool,
    /// The Dataplane's redirectPortInbound
    #[arg(long, env = "HIGUMA_REDIRECT_INBOUND_PORT", value_name = "PORT", hide_short_help = true)]
    #[arg(default_value_t = TransparentProxying::DEFAULT_INBOUND_PORT, value_parser = parse_port)]
    pub(super) redirect_inbound_port: u16,
    /// The Dataplane's redirectPortOutbound
    #[arg(
        long,
        env = "HIGUMA_REDIRECT_OUTBOUND_PORT",
        value_name = "PORT",
        hide_short_help = true
    )]
    #[arg(default_value_t = TransparentProxying::DEFAULT_OUTBOUND_PORT, value_parser = parse_port)]
    pub(super) redirect_outbound_port: u16,
    /// The --dns-port of `higuma dp run`
    #[arg(long, env = "HIGUMA_DNS_PORT", value_name = "PORT", hide_short_help = true)]
    #[arg(default_value_t = TransparentProxying::DEFAULT_DNS_PORT, value_parser = parse_port)]
    pub(super) dns_port: u16,
    /// Do not restore the rules at boot, even if the systemd unit is installed
    #[arg(long, env = "HIGUMA_NO_PERSIST", hide_short_help = true)]
    pub(super) no_persist: bool,
    /// Let the proxy start, but redirect no traffic until this command runs again with --wait
    #[arg(long, conflicts_with = "wait", hide_short_help = true)]
    pub(super) standby: bool,
    /// Redirect traffic only once the proxy listens, which may take up to five minutes
    #[arg(long, hide_short_help = true)]
    pub(super) wait: bool,
    /// Afterwards, wait until the pod's sidecar is ready (set by the injector)
    #[arg(long, env = "HIGUMA_AWAIT_SIDECAR", hide_short_help = true)]
    #[arg(conflicts_with_all = ["standby", "wait", "dry_run"])]
    pub await_sidecar: bool,
    /// Print the nftables rules and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
}

/// Flags of `higuma uninstall transparent-proxy`.
#[derive(Args, Clone, Debug)]
pub struct UninstallArgs {
    /// Keep redirecting until the proxy has left the mesh, and let its connections drain
    ///
    /// Stop the proxy while this command waits. Each step may take up to five minutes.
    #[arg(long)]
    pub(super) wait: bool,
    /// Print the nftables commands and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
}

/// An inclusive range of ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PortRange(pub(super) u16, pub(super) u16);

impl PortRange {
    pub(super) fn contains(self, port: u16) -> bool {
        (self.0..=self.1).contains(&port)
    }

    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (from, to) = text.split_once('-').unwrap_or((text, text));
        let (from, to) = (parse_port(from)?, parse_port(to)?);
        (from <= to).then_some(Self(from, to)).ok_or_else(|| "the range is empty".to_owned())
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == self.1 { write!(f, "{}", self.0) } else { write!(f, "{}-{}", self.0, self.1) }
    }
}

fn parse_port(text: &str) -> Result<u16, String> {
    let port = text.trim().parse::<NonZeroU16>();
    port.map(u16::from).map_err(|_| "expected a port from 1 to 65535".to_owned())
}

pub(super) fn parse_network(text: &str) -> Result<IpNet, String> {
    let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network.map_err(|_| "expected an IP address or a network such as 10.0.0.0/8".to_owned())
}
