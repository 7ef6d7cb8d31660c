//! The rules of a pod that has no privileged init container.

use std::num::NonZeroU16;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use higuma_model::spec::TransparentProxying;
use rustix::io::Errno;
use serde::Deserialize;

use super::args::{PortRange, parse_network};
use super::rules::{DnsCapture, Exclusions, Rules};
use crate::outbounds::{Change, RouteType, route};

/// The user of the injected containers.
pub(crate) const PROXY_UID: u32 = 5678;
/// Kubernetes' limit for all annotations of a pod.
pub(crate) const MAX_SETTINGS_BYTES: usize = 256 << 10;

/// containerd brings up a pod's `lo` while it runs the other plugins.
const LOOPBACK_TIMEOUT: Duration = Duration::from_secs(5);
const LOOPBACK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Flags of `higuma install transparent-proxy`, as the injector writes them. Lists are separated by commas.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
struct Settings {
    exclude_inbound_ports: String,
    exclude_outbound_ports: String,
    exclude_inbound_networks: String,
    exclude_outbound_networks: String,
    exclude_users: String,
    no_inbound: bool,
    no_dns: bool,
    dns_port: Option<NonZeroU16>,
    /// Whether the pod runs its own name server. The node's `resolv.conf` is not the pod's.
    local_resolver: bool,
}

/// Validated rules. They consist of numbers and addresses, so no text of a pod's author reaches `nft`.
#[derive(Debug)]
pub(crate) struct PodRules(Rules);

impl PodRules {
    /// Parses a JSON object of [`Settings`].
    ///
    /// # Errors
    /// Names the setting that is unknown or invalid.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        ensure!(text.len() <= MAX_SETTINGS_BYTES, "exceeds {MAX_SETTINGS_BYTES} bytes");
        let settings: Settings = serde_json::from_str(text)?;

        let inbound = Exclusions {
            ports: parse_list(&settings.exclude_inbound_ports, PortRange::parse)
                .context("exclude-inbound-ports")?,
            networks: parse_list(&settings.exclude_inbound_networks, parse_network)
                .context("exclude-inbound-networks")?,
        };
        let outbound = Exclusions {
            ports: parse_list(&settings.exclude_outbound_ports, PortRange::parse)
                .context("exclude-outbound-ports")?,
            networks: parse_list(&settings.exclude_outbound_networks, parse_network)
                .context("exclude-outbound-networks")?,
        };
        let excluded_uids =
            parse_list(&settings.exclude_users, str::parse::<u32>).context("exclude-users")?;

        let inbound_port = TransparentProxying::DEFAULT_INBOUND_PORT;
        let outbound_port = TransparentProxying::DEFAULT_OUTBOUND_PORT;
        let dns_port = settings.dns_port.map_or(TransparentProxying::DEFAULT_DNS_PORT, u16::from);
        ensure!(
            ![inbound_port, outbound_port].contains(&dns_port),
            "dns-port: the proxy already uses port {dns_port}"
        );
        ensure!(
            settings.no_dns || !outbound.ports.contains(&PortRange(53, 53)),
            "exclude-outbound-ports does not apply to DNS: disable kuma.io/builtin-dns instead"
        );

        let dns = if settings.no_dns {
            DnsCapture::None
        } else if settings.local_resolver {
            DnsCapture::Local
        } else {
            DnsCapture::All
        };
        Ok(Self(Rules {
            proxy_uid: PROXY_UID,
            redirects_inbound: !settings.no_inbound,
            inbound_port,
            outbound_port,
            dns_port,
            dns,
            inbound,
            outbound,
            excluded_uids,
        }))
    }

    /// Installs the rules in the current network namespace, by running `nft` through `loader`.
    /// Existing rules stay as they are, so that a running pod cannot widen its exclusions.
    pub(crate) fn install(&self, loader: &str, nft: &str) -> Result<()> {
        let run = |args: &[&str], input: &str| -> Result<String> {
            super::host::run(loader, args, input)?.with_context(|| format!("{loader} is missing"))
        };

        let tables = run(&[nft, "list", "tables"], "")?;
        if tables.lines().any(|table| table == "table inet higuma") {
            return Ok(());
        }

        add_route().context("failed to add the route for VIPs")?;
        run(&[nft, "-f", "-"], &self.0.script())?;
        Ok(())
    }

    /// Returns whether connections show that the rules are in effect. Must run as [`PROXY_UID`].
    pub(crate) async fn are_in_effect(&self) -> bool {
        let ports = TransparentProxying {
            redirect_port_inbound: self.0.inbound_port,
            redirect_port_outbound: self.0.outbound_port,
            ..TransparentProxying::default()
        };
        super::check(&ports, self.0.dns_port).await.is_ok()
    }
}

fn parse_list<T, E: std::fmt::Display, C: FromIterator<T>>(
    list: &str,
    parse: impl Fn(&str) -> Result<T, E>,
) -> Result<C> {
    let items = list.split(',').map(str::trim).filter(|item| !item.is_empty());
    items.map(|item| parse(item).map_err(|error| anyhow!("{error}"))).collect()
}

fn add_route() -> Result<(), Errno> {
    let deadline = Instant::now() + LOOPBACK_TIMEOUT;
    loop {
        match route(Change::Add, RouteType::Unicast) {
            Err(Errno::EXIST) => return Ok(()),
            Err(Errno::NETDOWN | Errno::INVAL) if Instant::now() < deadline => {
                std::thread::sleep(LOOPBACK_POLL_INTERVAL);
            }
            result => return result,
        }
    }
}
