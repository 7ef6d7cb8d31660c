//! Generation of a Dataplane from `--service` and related flags.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::num::NonZeroU16;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use higuma_model::spec::{PROTOCOL_TAG, SERVICE_TAG, TransparentProxying};
use higuma_model::{DEFAULT_MESH, Document, Kind, Violation, check};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use crate::ProxyDocument;
use crate::control_plane::{ControlPlaneError, server_name};
use crate::health::listens_only_on_ipv4;
use crate::ports::{ReservedPort, bind_error};

/// Leaves room for the address and port in a generated name.
const MAX_NAME_PREFIX_CHARS: usize = 100;
const DETECT_INTERVAL: Duration = Duration::from_secs(1);

/// Flags that describe a workload without a Dataplane file.
///
/// Their variables start with `HIGUMA_DP_`, because container platforms set names such as
/// `HIGUMA_PORT` for other purposes.
#[derive(Args, Clone, Debug)]
#[group(conflicts_with_all = ["dataplane_file", "dataplane_var", "dataplane_var_file"])]
pub struct ServiceArgs {
    /// Service name and mTLS identity
    #[arg(long, env = "HIGUMA_DP_SERVICE", value_name = "NAME")]
    #[arg(required_unless_present = "dataplane_file")]
    pub service: Option<String>,
    /// Port that the application listens on
    ///
    /// Omit it for a client-only service. Its proxy registers as a delegated gateway, which has an
    /// identity but receives no traffic.
    #[arg(long, env = "HIGUMA_DP_PORT", value_parser = parse_port)]
    port: Option<u16>,
    /// Reach SERVICE on local PORT (repeatable)
    ///
    /// The proxy listens on 127.0.0.1:PORT. Choose any free local port, not the service's own.
    #[arg(long, env = "HIGUMA_DP_UPSTREAM", value_name = "SERVICE:PORT")]
    #[arg(value_delimiter = ',', value_parser = parse_upstream)]
    upstream: Vec<(String, u16)>,
    /// Reach every permitted service as SERVICE.mesh
    ///
    /// Requires `higuma install transparent-proxy` on this host.
    #[arg(long, env = "HIGUMA_DP_TRANSPARENT")]
    transparent: bool,
    /// Protocol of --port: tcp (default), http, http2 or grpc
    #[arg(long, env = "HIGUMA_DP_PROTOCOL", requires = "port", hide_possible_values = true)]
    #[arg(value_parser = ["tcp", "http", "http2", "grpc"])]
    protocol: Option<String>,
    /// Take the instance out of service while GET PATH fails
    ///
    /// The agent requests it every second, and expects a status from 200 to 399, or 429.
    #[arg(long, env = "HIGUMA_DP_HEALTH_PATH", value_name = "PATH", hide_short_help = true)]
    #[arg(requires = "port", conflicts_with = "no_health_checks")]
    health_path: Option<String>,
    /// Take the instance out of service while its gRPC health service is not SERVING
    ///
    /// The agent calls grpc.health.v1.Health/Check every second.
    #[arg(long, env = "HIGUMA_DP_HEALTH_GRPC", hide_short_help = true)]
    #[arg(requires = "port", conflicts_with_all = ["no_health_checks", "health_path"])]
    health_grpc: bool,
    /// Like --health-grpc, but ask about one gRPC service instead of the whole server
    #[arg(
        long,
        env = "HIGUMA_DP_HEALTH_GRPC_SERVICE",
        value_name = "NAME",
        hide_short_help = true
    )]
    #[arg(requires = "port", conflicts_with_all = ["no_health_checks", "health_path"])]
    health_grpc_service: Option<String>,
    /// Tag for policies to select (repeatable)
    #[arg(long, env = "HIGUMA_DP_TAG", value_name = "KEY=VALUE")]
    #[arg(value_delimiter = ',', value_parser = parse_tag)]
    tag: Vec<(String, String)>,
    /// Mesh to join
    #[arg(long, env = "HIGUMA_DP_MESH", default_value = DEFAULT_MESH)]
    pub mesh: String,
    /// Name of the Dataplane
    ///
    /// Defaults to SERVICE-ADDRESS-PORT, such as api-10-1-0-3-8080. A loopback address is omitted,
    /// and a client-only service uses its lowest upstream port.
    #[arg(long, env = "HIGUMA_DP_NAME", hide_short_help = true)]
    name: Option<String>,
    /// Address of this host that other proxies connect to
    ///
    /// Defaults to the source address of the route to the control plane. Set it to restart from
    /// --state-dir while --cp does not resolve or has no route.
    #[arg(long, env = "HIGUMA_DP_ADDRESS", value_name = "IP", hide_short_help = true)]
    address: Option<IpAddr>,
    /// Port that other proxies connect to
    ///
    /// Defaults to a free port from 20000 to 29999, derived from the name.
    #[arg(long, env = "HIGUMA_DP_INBOUND_PORT", value_name = "PORT", hide_short_help = true)]
    #[arg(requires = "port", value_parser = parse_port)]
    inbound_port: Option<u16>,
    /// Address that the application listens on
    ///
    /// By default, health checks find the application on --address or on loopback.
    #[arg(long, env = "HIGUMA_DP_SERVICE_ADDRESS", value_name = "IP", hide_short_help = true)]
    #[arg(requires = "port")]
    service_address: Option<IpAddr>,
    /// Port for Prometheus metrics, instead of the one in the Mesh
    ///
    /// Needed if the mesh enables metrics and several proxies share an --address.
    #[arg(long, env = "HIGUMA_DP_METRICS_PORT", value_name = "PORT", hide_short_help = true)]
    #[arg(value_parser = parse_port)]
    metrics_port: Option<u16>,
}

impl ServiceArgs {
    /// Validates the flags without contacting a control plane.
    ///
    /// # Errors
    /// Returns an error that names the invalid flag.
    pub fn validate(&self, bind_outbounds: bool) -> Result<()> {
        ensure!(
            self.port.is_some() || !self.upstream.is_empty() || self.transparent || bind_outbounds,
            "--service needs --port to receive traffic, or --upstream to call another service"
        );
        let (mut ports, mut keys) = (BTreeSet::new(), BTreeSet::new());
        for port in self.ports() {
            ensure!(
                ports.insert(port),
                "port {port} is used twice: --port, --inbound-port, --metrics-port and each \
                 --upstream need different local ports"
            );
        }
        for (key, _) in &self.tag {
            ensure!(keys.insert(key), "--tag {key} is set twice");
        }
        let address = self.address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let placeholder = (1..u16::MAX).find(|port| !ports.contains(port)).unwrap_or_default();
        let checked = Document::parse(self.dataplane(address, placeholder))
            .and_then(|document| check(&document, true));
        checked.map(drop).map_err(|violations| {
            anyhow!(violations.iter().map(describe).collect::<Vec<_>>().join("\n  "))
        })
    }

    /// Returns the Dataplane for validated flags, and a reservation to hold while the proxy runs.
    pub(crate) async fn document(
        &self,
        cp: &[String],
        dns_port: u16,
    ) -> Result<(ProxyDocument, ReservedPort)> {
        // Without an exemption, resolving --cp would hang.
        if let Some(settings) = self.transparent_proxying() {
            crate::redirect::check(&settings, dns_port).await?;
        }
        let address = match self.address {
            Some(address) => address,
            None if self.transparent => {
                let _relay = crate::dns::relay_while_starting(dns_port, cp)?;
                wait_for_address(cp).await?
            }
            None => wait_for_address(cp).await?,
        };
        UdpSocket::bind((address, 0))
            .with_context(|| format!("--address: {address} is not an address of this host"))?;
        self.check_address_family(address)?;

        let loopback = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let upstreams = self.upstream.iter().map(|(_, port)| ("--upstream", loopback, *port));
        let inbound = self.inbound_port.map(|port| ("--inbound-port", address, port));
        for (flag, ip, port) in inbound.into_iter().chain(upstreams) {
            ensure!(
                bind_error(SocketAddr::new(ip, port)) != Some(ErrorKind::PermissionDenied),
                "{flag}: no permission to listen on local port {port}; choose a port above 1023"
            );
        }
        let (mesh, name) = (self.mesh.clone(), self.name(address));
        let reserved = ReservedPort::find(address, &format!("{mesh}/{name}"), &self.ports()).await;
        let reserved = reserved.context("no free port from 20000 to 29999")?;
        let value = self.dataplane(address, reserved.port);
        Ok((ProxyDocument { kind: Kind::Dataplane, mesh, name, value }, reserved))
    }

    /// Rejects an IPv6 address for an application without IPv6. Its callers fall back to IPv4 when they are
    /// refused, but a transparent proxy would accept their connections and then fail them.
    fn check_address_family(&self, address: IpAddr) -> Result<()> {
        let Some(port) = self.port else { return Ok(()) };
        if !self.transparent || self.service_address.is_some() {
            return Ok(());
        }

        ensure!(
            !listens_only_on_ipv4(SocketAddr::new(address, port)),
            "the proxy's address is {address}, but the application on port {port} listens only \
             on IPv4: set --address to an IPv4 address of this host"
        );
        Ok(())
    }

    fn transparent_proxying(&self) -> Option<TransparentProxying> {
        self.transparent.then(|| TransparentProxying {
            redirect_port_inbound: TransparentProxying::DEFAULT_INBOUND_PORT,
            redirect_port_outbound: TransparentProxying::DEFAULT_OUTBOUND_PORT,
            ..TransparentProxying::default()
        })
    }

    fn ports(&self) -> Vec<u16> {
        let own = [self.port, self.inbound_port, self.metrics_port].into_iter().flatten();
        own.chain(self.upstream.iter().map(|(_, port)| *port)).collect()
    }

    fn name(&self, address: IpAddr) -> String {
        if let Some(name) = &self.name {
            return name.clone();
        }
        let service = self.service.iter().flat_map(|service| service.chars());
        let service: String = service.take(MAX_NAME_PREFIX_CHARS).collect();
        let host = if address.is_loopback() { String::new() } else { address.to_string() };
        let port = self.port.or_else(|| self.upstream.iter().map(|(_, port)| *port).min());
        let port = port.map(|port| port.to_string()).unwrap_or_default();
        let text = format!("{service}-{host}-{port}").to_ascii_lowercase();
        let words = text.split(|c: char| !c.is_ascii_alphanumeric());
        words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-")
    }

    fn dataplane(&self, address: IpAddr, reserved_port: u16) -> Value {
        let mut tags: Value = self.tag.iter().cloned().collect();
        tags[SERVICE_TAG] = json!(self.service);
        let outbound = |(name, port): &(_, _)| json!({"port": port, "tags": {SERVICE_TAG: name}});
        let outbounds: Value = self.upstream.iter().map(outbound).collect();
        let mut networking = json!({"address": address, "outbound": outbounds});
        if self.address.is_none() && address == Ipv4Addr::LOCALHOST {
            // All proxies of a mesh share its metrics port, so each needs its own address.
            let [high, low] = reserved_port.to_be_bytes();
            networking["address"] = json!(Ipv4Addr::new(127, 0, high, low));
        }
        if let Some(settings) = self.transparent_proxying() {
            networking["transparentProxying"] = json!(settings);
        }
        if let Some(service_port) = self.port {
            tags[PROTOCOL_TAG] = json!(self.protocol.as_deref().unwrap_or("tcp"));
            let shares_port = self.transparent && !address.is_loopback();
            let port =
                self.inbound_port.unwrap_or(if shares_port { service_port } else { reserved_port });
            let mut inbound = json!({"address": address, "port": port, "servicePort": service_port, "tags": tags});
            // The instances' inbound ports can differ, so MeshServices and policies need a name that all share.
            if port != service_port {
                inbound["name"] = json!(service_port.to_string());
            }
            if let Some(service_address) = self.service_address {
                inbound["serviceAddress"] = json!(service_address);
            }
            if let Some(path) = &self.health_path {
                inbound["serviceProbe"] = json!({"http": {"path": path}});
            }
            if self.health_grpc || self.health_grpc_service.is_some() {
                let service = self.health_grpc_service.as_deref().unwrap_or_default();
                inbound["serviceProbe"] = json!({"grpc": {"service": service}});
            }
            networking["inbound"] = json!([inbound]);
        } else {
            networking["gateway"] = json!({"type": "DELEGATED", "tags": tags});
        }
        let (mesh, name) = (&self.mesh, self.name(address));
        let mut dataplane =
            json!({"type": "Dataplane", "mesh": mesh, "name": name, "networking": networking});
        if let Some(port) = self.metrics_port {
            dataplane["metrics"] = json!({"type": "prometheus", "conf": {"port": port}});
        }
        dataplane
    }
}

/// Describes a violation in terms of the flag that set the field.
fn describe(Violation { field, reason }: &Violation) -> String {
    let flags = [
        ("networking.outbound", "--upstream"),
        (SERVICE_TAG, "--service"),
        (".tags", "--tag"),
        ("serviceProbe.grpc", "--health-grpc"),
        ("serviceProbe", "--health-path"),
        (".address", "--address"),
        ("mesh", "--mesh"),
        ("name", "--name"),
    ];
    let flag = flags.iter().find(|(part, _)| field.contains(part));
    format!("invalid {}: {reason}", flag.map_or(field.as_str(), |(_, flag)| flag))
}

/// Validates `cp`, then retries [`detect_address`] until it succeeds.
async fn wait_for_address(cp: &[String]) -> Result<IpAddr> {
    if let Some(invalid) = cp.iter().find(|name| server_name(name.trim()).is_none()) {
        return Err(ControlPlaneError::Address(invalid.clone()).into());
    }
    let retry = async {
        let mut logged = String::new();
        loop {
            let reason = match detect_address(cp).await {
                Ok(address) => break address,
                Err(error) => error.to_string(),
            };
            if reason != logged {
                tracing::warn!("{reason}; retrying (check --cp, or set --address)");
                // An outage must not exceed the service manager's startup timeout.
                higuma_serve::listen::notify_ready();
                logged = reason;
            }
            tokio::time::sleep(DETECT_INTERVAL).await;
        }
    };
    // Only PID 1 needs handlers to stop. They would discard signals during the rest of startup.
    if std::process::id() != 1 {
        return Ok(retry.await);
    }
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        address = retry => return Ok(address),
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    bail!("interrupted while detecting this host's address")
}

/// Returns the source address of the first route to a control plane.
async fn detect_address(cp: &[String]) -> Result<IpAddr> {
    // Connecting a UDP socket selects a route without sending anything.
    let source = |target: SocketAddr| {
        let any: IpAddr = match target {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        Some(socket.connect(target).and_then(|()| socket.local_addr()).ok()?.ip())
    };
    let mut reason = String::new();
    for name in cp {
        match tokio::net::lookup_host(name.trim()).await.map(|all| all.filter_map(source).min()) {
            Ok(Some(address)) => return Ok(address),
            Ok(None) => reason = format!("no route to {name}"),
            Err(error) => reason = format!("{name}: {error}"),
        }
    }
    Err(anyhow!("failed to detect this host's address: {reason}"))
}

fn parse_port(text: &str) -> Result<u16, &'static str> {
    text.parse().map(NonZeroU16::get).map_err(|_| "expected a port from 1 to 65535")
}

fn parse_upstream(text: &str) -> Result<(String, u16), &'static str> {
    let (service, port) = text.rsplit_once(':').ok_or("expected SERVICE:PORT, such as api:9000")?;
    if service.contains(':') {
        return Err("expected SERVICE:PORT with only the local port, such as api:9000");
    }
    Ok((service.to_owned(), parse_port(port)?))
}

fn parse_tag(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once('=').ok_or("expected KEY=VALUE, such as version=v1")? {
        (SERVICE_TAG, _) => Err("set this tag with --service"),
        (PROTOCOL_TAG, _) => Err("set this tag with --protocol"),
        (key, value) => Ok((key.to_owned(), value.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches as _};

    use super::*;
    use crate::args::RunArgs;

    #[test]
    fn health_flags_set_the_probe() {
        for (flags, expected) in [
            ("--health-path /ready", json!({"http": {"path": "/ready"}})),
            ("--health-grpc", json!({"grpc": {"service": ""}})),
            ("--health-grpc-service shop.Api", json!({"grpc": {"service": "shop.Api"}})),
        ] {
            let line = format!(
                "run --cp 127.0.0.1:5678 --service api --port 8080 --protocol grpc {flags}"
            );
            let matches =
                RunArgs::augment_args(Command::new("run")).get_matches_from(line.split(' '));
            let args = RunArgs::from_arg_matches(&matches).unwrap();

            let dataplane = args.service.dataplane(Ipv4Addr::LOCALHOST.into(), 10_000);
            assert_eq!(dataplane["networking"]["inbound"][0]["serviceProbe"], expected, "{flags}");
        }
    }
}
