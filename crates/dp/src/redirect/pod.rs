//! Redirection in a pod, which starts in this order (ADR 0119):
//!
//! 1. The sidecar starts, and [waits for the rules](wait_for_rules).
//! 2. An init container adds them, unless the CNI plugin has, and [waits for the sidecar](wait_for_sidecar).
//! 3. The pod's own containers start.

use std::net::{Ipv4Addr, UdpSocket};
use std::num::NonZeroU16;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use higuma_model::spec::TransparentProxying;
use higuma_model::vip;
use rustix::io::Errno;
use serde::Deserialize;
use tokio::time::{sleep, timeout};

use super::args::{PortRange, parse_network};
use super::rules::{DnsCapture, Exclusions, INSTALLED_PROBE_PORT, Platform, Rules};
use super::{Stage, install_optional, ipv6};
use crate::routes::{Change, Route};

/// The user of the injected containers.
pub(crate) const PROXY_UID: u32 = 56_780;
/// Kubernetes' limit for all annotations of a pod.
pub(crate) const MAX_SETTINGS_BYTES: usize = 256 << 10;
/// `nft` runs outside the pod's limits, and takes a minute for 30,000 ports.
const MAX_LIST_ITEMS: usize = 512;

/// containerd brings up a pod's `lo` while it runs the other plugins.
const LOOPBACK_TIMEOUT: Duration = Duration::from_secs(5);
const LOOPBACK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Well below the second in which the kubelet notices that a container has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The rules respond at once. Without them, a check would wait for its own timeouts.
const CHECK_TIMEOUT: Duration = Duration::from_millis(100);
/// The rules normally follow within a second or two.
const WARNING_INTERVAL: Duration = Duration::from_secs(15);

/// Waits until connections show that the pod's rules are in effect for this user.
pub(crate) async fn wait_for_rules(settings: &TransparentProxying, dns_port: u16) {
    let mut warned = Instant::now();
    loop {
        let Err(error) = check_rules(settings, dns_port).await else { return };
        if warned.elapsed() > WARNING_INTERVAL {
            tracing::warn!("waiting for the next init container to redirect traffic: {error:#}");
            warned = Instant::now();
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn check_rules(settings: &TransparentProxying, dns_port: u16) -> Result<()> {
    // Without the route, the check's packets would leave the pod.
    ensure!(has_route(), "there are no rules yet");

    let result = timeout(CHECK_TIMEOUT, super::check(settings, dns_port)).await;
    result.context("the sidecar must run as the user that the rules exempt")?
}

/// Returns whether the VIPs are routed to `lo`, which happens just before the rules are added. Sends nothing.
pub(crate) fn has_route() -> bool {
    // The kernel routes a loopback source address to no other interface.
    let Ok(socket) = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)) else { return false };
    socket.connect((vip::RANGE.0, INSTALLED_PROBE_PORT)).is_ok()
}

/// Waits until the pod's sidecar, which runs as the user `uid`, has checked the rules, and its Envoy listens. That can
/// outlast an outage of the zone.
pub(crate) async fn wait_for_sidecar(uid: u32) -> Result<()> {
    while !Stage::Serving.is_announced(uid).context("failed to look for the sidecar")? {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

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
            platform: Platform::Pod,
            proxy_uid: PROXY_UID,
            redirects_inbound: !settings.no_inbound,
            inbound_port,
            outbound_port,
            dns_port,
            dns,
            has_local_resolver: settings.local_resolver,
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
        ipv6::add_route()?;
        run(&[nft, "-f", "-"], &self.0.script())?;
        install_optional(&self.0, |script| run(&[nft, "-f", "-"], script));
        Ok(())
    }
}

fn parse_list<T, E: std::fmt::Display, C: FromIterator<T>>(
    list: &str,
    parse: impl Fn(&str) -> Result<T, E>,
) -> Result<C> {
    let items = list.split(',').map(str::trim).filter(|item| !item.is_empty());
    ensure!(items.clone().count() <= MAX_LIST_ITEMS, "has more than {MAX_LIST_ITEMS} entries");
    items.map(|item| parse(item).map_err(|error| anyhow!("{error}"))).collect()
}

fn add_route() -> Result<(), Errno> {
    let deadline = Instant::now() + LOOPBACK_TIMEOUT;
    loop {
        match Route::REDIRECTED_VIPS.change(Change::Add) {
            Err(Errno::EXIST) => return Ok(()),
            Err(Errno::NETDOWN | Errno::INVAL) if Instant::now() < deadline => {
                std::thread::sleep(LOOPBACK_POLL_INTERVAL);
            }
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_the_entries_of_a_list() {
        let parse = |count: usize| {
            let ports = Vec::from_iter((1..=count).map(|port| port.to_string())).join(",");
            PodRules::parse(&format!(r#"{{"exclude-inbound-ports": "{ports}"}}"#))
        };

        assert!(parse(MAX_LIST_ITEMS).is_ok());
        let error = parse(MAX_LIST_ITEMS + 1).unwrap_err();
        assert_eq!(format!("{error:#}"), "exclude-inbound-ports: has more than 512 entries");
    }
}
