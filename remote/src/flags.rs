//! The flags of `remote run`.

mod replicas;

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use clap::Args;
use higuma_model::{Document, Loopback, QuotaSetting, Quotas, Rejection, Role};
use higuma_serve::flags::{RestFlags, SecretsFlags, TlsFlags, byte_size, plaintext_ip};
use higuma_store::Timers;
use higuma_tokens::OfflineKeys;
use serde_json::json;

use crate::replica::authn::DataplaneAuth;
use crate::replica::peers::PARTITIONED_AFTER;
pub use replicas::ReplicaFlags;
pub(crate) use replicas::zone_uris;

/// An 8192-bit key is about 6 KiB.
const MAX_KEY_BYTES: u64 = 64 << 10;

/// Run a zone control plane.
///
/// The zone syncs from the global control plane, and keeps serving from local data while the global
/// is unreachable. Without --global, the zone runs standalone.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = EXAMPLES)]
pub struct RunArgs {
    /// Zone name: 1 to 63 characters of a-z, 0-9 and '-'.
    #[arg(long, env = "HIGUMA_ZONE", value_name = "NAME")]
    pub zone: String,
    /// Data directory; created if it does not exist.
    #[arg(long, env = "HIGUMA_DATA_DIR", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// KDS addresses of all global nodes.
    ///
    /// The port defaults to 5685, and a name may resolve to several nodes. Without this flag the zone
    /// is standalone: meshes and policies are written through its own REST API, and there are no
    /// other zones.
    #[arg(long, env = "HIGUMA_GLOBAL", value_name = "HOST[:PORT],…", value_delimiter = ',', value_parser = kds_address)]
    pub global: Vec<String>,
    #[command(flatten)]
    pub replicas: ReplicaFlags,
    #[command(flatten)]
    pub timers: higuma_rest::TimerFlags,
    /// Address to listen on.
    ///
    /// Plaintext REST and diagnostics use it only if it is a loopback address, and 127.0.0.1
    /// otherwise.
    #[arg(long, env = "HIGUMA_BIND", value_name = "IP", default_value = "127.0.0.1")]
    pub bind: IpAddr,
    /// Port for proxy bootstrap and ADS.
    #[arg(
        long,
        env = "HIGUMA_PROXY_PORT",
        value_name = "PORT",
        default_value_t = 5678,
        hide_short_help = true
    )]
    pub proxy_port: u16,
    /// DNS port (UDP and TCP) for the `mesh` domain.
    ///
    /// Queries for other domains are forwarded to the name servers in /etc/resolv.conf.
    #[arg(
        long,
        env = "HIGUMA_DNS_PORT",
        value_name = "PORT",
        default_value_t = 5653,
        hide_short_help = true
    )]
    pub dns_port: u16,
    /// Meshes whose host names in other domains the DNS server answers for.
    ///
    /// These are the names of external services and generated host names, for workloads with
    /// --bind-outbounds. The writers of these meshes can redirect any name for every client of the
    /// server. Transparent proxies resolve the names of their own mesh without this flag.
    #[arg(
        long,
        env = "HIGUMA_DNS_TRUSTED_MESHES",
        value_name = "MESH,…",
        value_parser = mesh_name,
        value_delimiter = ',',
        hide_short_help = true
    )]
    pub dns_trusted_meshes: Vec<String>,
    /// Port of the plaintext REST API, on loopback only.
    #[arg(
        long,
        env = "HIGUMA_REST_PORT",
        value_name = "PORT",
        default_value_t = 5681,
        hide_short_help = true
    )]
    pub rest_port: u16,
    /// Port for metrics and health checks.
    #[arg(
        long,
        env = "HIGUMA_DIAGNOSTICS_PORT",
        value_name = "PORT",
        default_value_t = 5680,
        hide_short_help = true
    )]
    pub diagnostics_port: u16,
    /// Address of the diagnostics listener.
    ///
    /// Overrides --bind and 127.0.0.1. Use an address that the metrics scraper can reach, or
    /// 0.0.0.0. Plain HTTP without authentication; exposes metrics and status only.
    #[arg(long, env = "HIGUMA_DIAGNOSTICS_BIND", value_name = "IP", hide_short_help = true)]
    pub diagnostics_bind: Option<IpAddr>,
    /// Accept proxies and ingresses with loopback addresses.
    ///
    /// Use this only if the entire mesh runs on one host.
    #[arg(long, env = "HIGUMA_ALLOW_LOOPBACK_ADDRESSES", hide_short_help = true)]
    pub allow_loopback_addresses: bool,
    /// Whether proxies and ingresses must present a token.
    ///
    /// Proxies use `higuma generate dataplane-token`, ingresses `higuma generate zone-token`.
    #[arg(
        long,
        env = "HIGUMA_DATAPLANE_AUTH",
        value_name = "MODE",
        default_value = "required",
        hide_short_help = true
    )]
    pub dataplane_auth: DataplaneAuth,
    /// Allow `--dataplane-auth none` on a non-loopback --bind.
    ///
    /// Any client that can connect can then impersonate any proxy and obtain its certificate.
    #[arg(long, env = "HIGUMA_TRUST_THE_NETWORK", hide_short_help = true)]
    pub trust_the_network: bool,
    /// Public keys (PEM) for tokens signed offline.
    ///
    /// Applies to proxy and ingress tokens. NAME is the key ID in the tokens and must not be a
    /// number. Create a key with `higuma generate signing-key`.
    #[arg(
        long,
        env = "HIGUMA_TOKEN_KEY",
        value_name = "NAME=FILE,…",
        value_delimiter = ',',
        hide_short_help = true
    )]
    pub token_key: Vec<String>,
    #[command(flatten)]
    pub tls: TlsFlags,
    /// Maximum total size of all resources.
    ///
    /// Resources are kept in memory. Above this limit, operator writes and new proxies are
    /// rejected; deletes still work.
    #[arg(long, env = "HIGUMA_STATE_QUOTA", value_name = "SIZE", default_value = "512MiB", value_parser = byte_size,
        hide_short_help = true)]
    pub state_quota: u64,
    /// Limits for meshes, zones, namespaces and users, comma-separated.
    ///
    /// For example, `namespace.services=500,zone/east.policies=32MiB`. `higuma inspect quotas` shows
    /// the current limits and their use.
    #[arg(
        long,
        env = "HIGUMA_QUOTA",
        value_name = "SCOPE[/NAME].METRIC=LIMIT",
        value_delimiter = ',',
        hide_short_help = true
    )]
    pub quota: Vec<QuotaSetting>,
    /// Run only the store, the sync and the REST API, and serve no proxies.
    ///
    /// Use it to delete a resource that keeps the control plane from starting.
    #[arg(long, env = "HIGUMA_SAFE_MODE", hide_short_help = true)]
    pub safe_mode: bool,
    #[command(flatten)]
    pub secrets: SecretsFlags,
    #[command(flatten)]
    pub rest: RestFlags,
    #[command(flatten)]
    pub kubernetes: higuma_kubernetes::KubernetesFlags,
}

/// Default KDS port of the global control plane.
const KDS_PORT: u16 = 5685;

/// Appends the default port if there is none, because gRPC would use 443.
fn kds_address(value: &str) -> Result<String, String> {
    let value = value.trim();
    if value.is_empty() || value.contains('/') {
        return Err("must be HOST:PORT".to_owned());
    }
    if value.parse::<Ipv6Addr>().is_ok() {
        return Ok(format!("[{value}]:{KDS_PORT}"));
    }
    let after_host = value.rsplit_once(']').map_or(value, |(_, rest)| rest);
    Ok(if after_host.contains(':') { value.to_owned() } else { format!("{value}:{KDS_PORT}") })
}

const EXAMPLES: &str = "\
Examples:
  # Run zone east with a three-node global control plane
  higuma remote run --zone east --data-dir /var/lib/higuma --bind 10.1.0.1 \\
    --global 10.0.0.1:5685,10.0.0.2:5685,10.0.0.3:5685 \\
    --tls-ca ca.pem --tls-cert east.pem --tls-key east.key

  # Run the first of three replicas of a zone
  higuma remote run --zone east --data-dir /var/lib/higuma --bind 10.1.0.1 \\
    --node-id 1 --members 1=10.1.0.1:5684,2=10.1.0.2:5684,3=10.1.0.3:5684 \\
    --global 10.0.0.1:5685,10.0.0.2:5685,10.0.0.3:5685 \\
    --tls-ca ca.pem --tls-cert zone-east.pem --tls-key zone-east-key.pem

  # Run a standalone zone
  higuma remote run --zone solo --data-dir /var/lib/higuma --bind 10.1.0.1 \\
    --tls-ca ca.pem --tls-cert solo.pem --tls-key solo.key";

fn mesh_name(name: &str) -> Result<String, Rejection> {
    let mesh =
        Document::parse(json!({"type": "Mesh", "name": name})).map_err(Rejection::Invalid)?;
    higuma_model::check(&mesh, true).map_err(Rejection::Invalid)?;
    Ok(mesh.name)
}

impl RunArgs {
    pub(crate) fn quotas(&self) -> Arc<Quotas> {
        Arc::new(Quotas::new(self.state_quota, self.quota.clone()))
    }

    /// Returns the Raft timers. A failover takes up to three times the maximum election timeout.
    pub(crate) fn timers(&self) -> anyhow::Result<Timers> {
        let (timers, max) = (self.timers.timers()?, PARTITIONED_AFTER / 3);
        anyhow::ensure!(
            timers.election_max <= max,
            "--election-max-ms is at most {} in a zone, or replicas would disconnect their proxies \
             during an election",
            max.as_millis()
        );
        Ok(timers)
    }

    /// Returns the zone's role: standalone unless `--global` is set.
    pub(crate) fn role(&self) -> Role {
        let zone = self.zone.as_str().into();
        if self.global.is_empty() { Role::Standalone(zone) } else { Role::Zone(zone) }
    }

    /// Sets the node ID of a StatefulSet's pod.
    pub(crate) fn with_pod_node(mut self) -> anyhow::Result<Self> {
        if let Some(index) = self.kubernetes.pod_index {
            let (node, joins) = higuma_rest::stateful_set::node(index, &self.data_dir)?;
            (self.replicas.node_id, self.replicas.join) = (Some(node), joins);
            self.replicas.members.retain(|_| !joins);
        }
        Ok(self)
    }

    /// Requires `--trust-the-network` to disable authentication on a non-loopback address, and
    /// rejects that flag if authentication is enabled.
    pub(crate) fn check_auth(&self) -> anyhow::Result<()> {
        match (self.dataplane_auth, self.trust_the_network) {
            (DataplaneAuth::None, false) if !self.bind.is_loopback() => anyhow::bail!(
                "--dataplane-auth none: any client that reaches {} could impersonate any \
                 proxy and obtain its certificate. Issue tokens to proxies (`higuma generate \
                 dataplane-token`) and remove the flag; or, on a fully trusted network, add \
                 --trust-the-network",
                self.proxy_address()
            ),
            (DataplaneAuth::Optional | DataplaneAuth::Required, true) => anyhow::bail!(
                "--trust-the-network has no effect without --dataplane-auth none; remove it"
            ),
            _ => Ok(()),
        }
    }

    /// Loads the public keys for tokens signed offline.
    pub(crate) fn offline_keys(&self) -> anyhow::Result<OfflineKeys> {
        let mut keys = OfflineKeys::default();
        if !self.token_key.is_empty() && self.dataplane_auth == DataplaneAuth::None {
            anyhow::bail!(
                "--token-key has no effect with --dataplane-auth none; remove one of them"
            );
        }
        for value in &self.token_key {
            let (kid, file) = value.split_once('=').context("--token-key: must be NAME=FILE")?;
            let flag = || format!("--token-key {value}");
            // Anyone who can write this file controls authentication.
            higuma_files::check_permissions(Path::new(file)).with_context(flag)?;
            let pem = higuma_files::read_text(Path::new(file), MAX_KEY_BYTES).with_context(flag)?;
            keys.add(kid, &pem).with_context(flag)?;
        }
        Ok(keys)
    }

    /// Returns whether proxies may advertise loopback addresses.
    pub(crate) fn loopback(&self) -> Loopback {
        if self.allow_loopback_addresses { Loopback::Allowed } else { Loopback::Denied }
    }

    pub(crate) fn proxy_address(&self) -> SocketAddr {
        SocketAddr::new(self.bind, self.proxy_port)
    }

    pub(crate) fn dns_address(&self) -> SocketAddr {
        SocketAddr::new(self.bind, self.dns_port)
    }

    pub(crate) fn rest_address(&self) -> SocketAddr {
        SocketAddr::new(plaintext_ip(self.bind), self.rest_port)
    }

    pub(crate) fn diagnostics_address(&self) -> SocketAddr {
        let ip = self.diagnostics_bind.unwrap_or_else(|| plaintext_ip(self.bind));
        SocketAddr::new(ip, self.diagnostics_port)
    }

    /// Validates the zone name, which is used as a DNS label and in resource names.
    pub(crate) fn check_zone(&self) -> anyhow::Result<()> {
        let is_allowed = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'-';
        if self.zone.is_empty() || self.zone.len() > 63 || !self.zone.bytes().all(is_allowed) {
            anyhow::bail!(
                "invalid --zone {:?}: expected 1 to 63 characters of a-z, 0-9 and '-'",
                self.zone
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(clap::Parser)]
    struct Remote {
        #[command(flatten)]
        args: RunArgs,
    }

    #[test]
    fn validates_timers() {
        let timers = |flags: &str| {
            let flags =
                "remote --zone=east --data-dir=data".split(' ').chain(flags.split_whitespace());
            let Remote { args } = clap::Parser::try_parse_from(flags).unwrap();
            args.timers().map_err(|error| error.to_string())
        };
        assert_eq!(timers(""), Ok(Timers::default()));
        let slow = timers("--heartbeat-ms=500 --election-min-ms=1000 --election-max-ms=1500");
        assert_eq!(slow.unwrap().heartbeat.as_millis(), 500);
        assert!(timers("--heartbeat-ms=351").unwrap_err().contains("got 351, 700 and 1000"));
        assert!(timers("--election-max-ms=1501").unwrap_err().contains("at most 1500"));
    }

    #[test]
    fn global_address_defaults_to_kds_port() {
        for (value, expected) in [
            ("10.0.0.1", "10.0.0.1:5685"),
            ("10.0.0.1:1", "10.0.0.1:1"),
            ("global.example", "global.example:5685"),
            ("::1", "[::1]:5685"),
            ("[::1]", "[::1]:5685"),
            ("[::1]:1", "[::1]:1"),
        ] {
            assert_eq!(kds_address(value).as_deref(), Ok(expected), "{value}");
        }
        assert!(kds_address("grpcs://10.0.0.1").is_err() && kds_address("").is_err());
    }
}
