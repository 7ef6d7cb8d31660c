//! Command-line flags of `global run`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use higuma_model::{ClusterName, QuotaSetting, Quotas};
use higuma_rest::{MemberFlag, TimerFlags, member_list, stateful_set};
use higuma_serve::Transport;
use higuma_serve::flags::{RestFlags, SecretsFlags, TlsFlags, byte_size, plaintext_ip};
use higuma_serve::transport::TransportError;
use higuma_store::{MemberNames, NodeId};

use crate::authn::{ZoneAuth, ZoneAuthenticator};

/// Run a global control plane node.
///
/// To create a cluster, start every node with the same --members list. The cluster bootstraps
/// automatically once all of them are running. To add a node to an existing cluster, use --join
/// instead.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = EXAMPLES)]
pub struct RunArgs {
    /// ID of this node.
    ///
    /// Must be listed in --members or, with --join, never have been used in the cluster.
    #[arg(long, env = "HIGUMA_NODE_ID", value_name = "N")]
    #[arg(required = false, required_unless_present = "pod_index")]
    #[arg(default_value_if("pod_index", clap::builder::ArgPredicate::IsPresent, "0"))]
    pub node_id: NodeId,
    /// Data directory, created if missing.
    #[arg(long, env = "HIGUMA_DATA_DIR", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// IDs and Raft addresses of all nodes, including this one.
    #[arg(
        long,
        env = "HIGUMA_MEMBERS",
        value_name = "ID=HOST:PORT,…",
        value_delimiter = ',',
        required_unless_present = "join"
    )]
    pub members: Vec<MemberFlag>,
    /// Join an existing cluster.
    ///
    /// With an empty data directory, wait for `higuma cluster add` or `higuma cluster replace`.
    /// Otherwise, rejoin using the stored membership.
    #[arg(long, env = "HIGUMA_JOIN")]
    pub join: bool,
    /// Address to listen on.
    ///
    /// Plaintext REST and diagnostics use 127.0.0.1 unless this is a loopback address.
    #[arg(long, env = "HIGUMA_BIND", value_name = "IP", default_value = "127.0.0.1")]
    pub bind: IpAddr,
    /// Port of the plaintext REST API (loopback only).
    #[arg(
        long,
        env = "HIGUMA_REST_PORT",
        value_name = "PORT",
        default_value_t = 5681,
        hide_short_help = true
    )]
    pub rest_port: u16,
    /// Listen address for Raft [default: --bind].
    #[arg(long, env = "HIGUMA_RAFT_BIND", value_name = "IP", hide_short_help = true)]
    pub raft_bind: Option<IpAddr>,
    /// Port for Raft traffic between nodes.
    #[arg(
        long,
        env = "HIGUMA_RAFT_PORT",
        value_name = "PORT",
        default_value_t = 5684,
        hide_short_help = true
    )]
    pub raft_port: u16,
    /// Port that zones connect to (KDS).
    #[arg(
        long,
        env = "HIGUMA_KDS_PORT",
        value_name = "PORT",
        default_value_t = 5685,
        hide_short_help = true
    )]
    pub kds_port: u16,
    /// Port for metrics and health checks.
    #[arg(
        long,
        env = "HIGUMA_DIAGNOSTICS_PORT",
        value_name = "PORT",
        default_value_t = 5680,
        hide_short_help = true
    )]
    pub diagnostics_port: u16,
    /// Listen address for diagnostics [default: loopback].
    ///
    /// Set it to an address that your metrics scraper can reach, or 0.0.0.0. The endpoint is plain
    /// HTTP without authentication and exposes only metrics and status.
    #[arg(long, env = "HIGUMA_DIAGNOSTICS_BIND", value_name = "IP", hide_short_help = true)]
    pub diagnostics_bind: Option<IpAddr>,
    #[command(flatten)]
    pub tls: TlsFlags,
    /// Cluster name required in node certificates.
    ///
    /// If set, the certificates of this node and its peers must contain
    /// higuma://cluster/NAME/node/N. Otherwise, any certificate signed by the CA is accepted.
    /// Generate certificates with `higuma generate cluster-tls`.
    #[arg(long, env = "HIGUMA_CLUSTER_NAME", value_name = "NAME", requires = "tls_ca")]
    pub cluster_name: Option<ClusterName>,
    /// Zone certificate check [default: required].
    ///
    /// Controls whether a zone's certificate must contain its name. Requires --cluster-name.
    #[arg(
        long,
        env = "HIGUMA_ZONE_AUTH",
        value_name = "MODE",
        requires = "cluster_name",
        hide_short_help = true
    )]
    pub zone_auth: Option<ZoneAuth>,
    /// Directory with ca.pem and ca-key.pem, to renew zones' certificates.
    ///
    /// A zone on Kubernetes exchanges its certificate for a new one before it expires.
    #[arg(
        long,
        env = "HIGUMA_CA_DIR",
        value_name = "DIR",
        requires = "cluster_name",
        hide_short_help = true
    )]
    pub ca_dir: Option<PathBuf>,
    /// Maximum total size of all resources.
    ///
    /// Resources are kept in memory. Above this limit, API writes are rejected; deletes still work.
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
    /// Run only the store and the REST API, and serve no zones.
    ///
    /// Use it to delete a resource that keeps the control plane from starting.
    #[arg(long, env = "HIGUMA_SAFE_MODE", hide_short_help = true)]
    pub safe_mode: bool,
    #[command(flatten)]
    pub secrets: SecretsFlags,
    #[command(flatten)]
    pub rest: RestFlags,
    #[command(flatten)]
    pub timers: TimerFlags,
    #[command(flatten)]
    pub kubernetes: higuma_kubernetes::KubernetesFlags,
}

const EXAMPLES: &str = "\
Examples:
  # Run a single local node for testing
  higuma global run --node-id 1 --data-dir ./global-1 --members 1=127.0.0.1:5684

  # Run the first node of a three-node cluster
  higuma global run --node-id 1 --data-dir /var/lib/higuma --bind 10.0.0.1 \\
    --members 1=10.0.0.1:5684,2=10.0.0.2:5684,3=10.0.0.3:5684 \\
    --tls-ca pki/ca.pem --tls-cert pki/node-1.pem --tls-key pki/node-1-key.pem \\
    --cluster-name prod

  # Start a fourth node and add it to the cluster
  higuma global run --node-id 4 --data-dir /var/lib/higuma --bind 10.0.0.4 --join \\
    --tls-ca pki/ca.pem --tls-cert pki/node-4.pem --tls-key pki/node-4-key.pem \\
    --cluster-name prod
  higuma cluster add 4 --address 10.0.0.4:5684

  # Generate the cluster's certificates (see `higuma generate cluster-tls --help`)
  higuma generate cluster-tls --cluster-name prod --out pki \\
    --nodes 1=10.0.0.1,2=10.0.0.2,3=10.0.0.3";

impl RunArgs {
    pub(crate) fn quotas(&self) -> Arc<Quotas> {
        Arc::new(Quotas::new(self.state_quota, self.quota.clone()))
    }

    /// Returns the zone authenticator, or `None` if the cluster has no name.
    pub(crate) fn zone_authenticator(&self) -> Option<ZoneAuthenticator> {
        let cluster_name = self.cluster_name.clone()?;
        let auth = self.zone_auth.unwrap_or(ZoneAuth::Required);
        Some(ZoneAuthenticator { cluster_name, auth, warnings: Arc::default() })
    }

    pub(crate) fn members(&self) -> anyhow::Result<BTreeMap<NodeId, String>> {
        if self.members.is_empty() != self.join {
            anyhow::bail!(
                "specify exactly one of --members (create a cluster) and --join (join an \
                 existing cluster)"
            );
        }
        Ok(member_list(&self.members)?)
    }

    /// Loads the TLS configuration for Raft and KDS.
    ///
    /// # Errors
    /// Fails if the files are invalid, if plaintext is used on a non-loopback address, or if the
    /// cluster has a name and the certificate does not identify this node.
    pub(crate) fn transport(&self) -> Result<Option<Transport>, TransportError> {
        let transport = self.tls.transport(&[self.raft_address(), self.kds_address()])?;
        match (transport, &self.cluster_name) {
            (Some(transport), Some(name)) if self.kubernetes.pod_index.is_some() => {
                transport.require_uri(&name.global_uri()).map(Some)
            }
            (Some(transport), Some(name)) => {
                transport.require_uri(&name.node_uri(self.node_id)).map(Some)
            }
            (transport, _) => Ok(transport),
        }
    }

    /// Returns the URIs that the members' certificates must have.
    pub(crate) fn member_names(&self) -> Option<MemberNames> {
        let name = self.cluster_name.clone()?;
        Some(match self.kubernetes.pod_index {
            Some(_) => MemberNames::Shared(name.global_uri().into()),
            None => MemberNames::Nodes(name),
        })
    }

    /// Sets the node ID of a StatefulSet's pod.
    pub(crate) fn with_pod_node(mut self) -> anyhow::Result<Self> {
        if let Some(index) = self.kubernetes.pod_index {
            (self.node_id, self.join) = stateful_set::node(index, &self.data_dir)?;
            self.members.retain(|_| !self.join);
        }
        Ok(self)
    }

    pub(crate) fn raft_address(&self) -> SocketAddr {
        SocketAddr::new(self.raft_bind.unwrap_or(self.bind), self.raft_port)
    }

    pub(crate) fn kds_address(&self) -> SocketAddr {
        SocketAddr::new(self.bind, self.kds_port)
    }

    pub(crate) fn rest_address(&self) -> SocketAddr {
        SocketAddr::new(plaintext_ip(self.bind), self.rest_port)
    }

    pub(crate) fn diagnostics_address(&self) -> SocketAddr {
        let ip = self.diagnostics_bind.unwrap_or_else(|| plaintext_ip(self.bind));
        SocketAddr::new(ip, self.diagnostics_port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(clap::Parser)]
    struct Global {
        #[command(flatten)]
        run: RunArgs,
    }

    #[test]
    fn diagnostics_bind_to_loopback_by_default() {
        use clap::Parser as _;
        let base = ["global", "--node-id", "1", "--data-dir", "x", "--members", "1=a:5684"];
        let addresses = |extra: &[&str]| {
            let args = Global::try_parse_from(base.iter().chain(extra)).unwrap().run;
            (args.diagnostics_address().to_string(), args.rest_address().to_string())
        };
        let expected = |diagnostics: &str, rest: &str| (diagnostics.to_owned(), rest.to_owned());
        let loopback = expected("127.0.0.1:5680", "127.0.0.1:5681");
        assert_eq!(addresses(&[]), loopback);
        assert_eq!(addresses(&["--bind", "10.0.0.1"]), loopback);
        let explicit = ["--bind", "10.0.0.1", "--diagnostics-bind", "0.0.0.0"];
        assert_eq!(addresses(&explicit), expected("0.0.0.0:5680", "127.0.0.1:5681"));
    }

    #[test]
    fn requires_either_members_or_join() {
        let parse = |args: &[&str]| {
            let args = ["global", "--node-id=4", "--data-dir=d"].iter().chain(args).copied();
            let Global { run } = clap::Parser::try_parse_from(args)?;
            run.members()
        };
        assert!(parse(&["--join"]).unwrap().is_empty());
        assert_eq!(parse(&["--members=4=a:1"]).unwrap().len(), 1);
        for invalid in [&[][..], &["--join", "--members=4=a:1"]] {
            assert!(parse(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn raft_bind_overrides_bind() {
        let parse = |extra: &[&str]| {
            let required =
                ["global", "--node-id=1", "--data-dir=d", "--members=1=a:1", "--bind=0.0.0.0"];
            let args = required.iter().chain(extra);
            let Global { run } = clap::Parser::try_parse_from(args).expect("valid");
            (run.raft_address().to_string(), run.kds_address().to_string())
        };
        assert_eq!(parse(&[]), ("0.0.0.0:5684".to_owned(), "0.0.0.0:5685".to_owned()));
        assert_eq!(parse(&["--raft-bind=10.0.0.1"]).0, "10.0.0.1:5684");
    }
}
