//! Flags of a zone with several replicas.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use anyhow::Context as _;
use clap::Args;
use higuma_rest::{MemberFlag, member_list};
use higuma_serve::Transport;
use higuma_store::{MemberNames, NodeId};

/// Node ID of a zone's only replica.
const DEFAULT_NODE_ID: NodeId = 1;

/// Raft membership flags, equivalent to those of a global node.
#[derive(Debug, Clone, Default, Args)]
pub struct ReplicaFlags {
    /// Node ID of this replica in a replicated zone.
    ///
    /// Must be listed in --members, or never have been used in this zone.
    #[arg(long, env = "HIGUMA_NODE_ID", value_name = "N")]
    pub node_id: Option<NodeId>,
    /// Raft addresses of all replicas, including this one.
    ///
    /// Without this flag or --join, the zone has a single replica. To add replicas to such a zone,
    /// first restart its replica with a list that contains only itself.
    #[arg(long, env = "HIGUMA_MEMBERS", value_name = "ID=HOST:PORT,…", value_delimiter = ',')]
    pub members: Vec<MemberFlag>,
    /// Join an existing zone as a replica.
    ///
    /// With an empty data directory, waits for `higuma cluster add` at the zone's REST API.
    /// Otherwise, rejoins the members recorded in the data directory.
    #[arg(long, env = "HIGUMA_JOIN")]
    pub join: bool,
    /// Address to listen on for Raft [default: --bind].
    #[arg(long, env = "HIGUMA_RAFT_BIND", value_name = "IP", hide_short_help = true)]
    pub raft_bind: Option<IpAddr>,
    /// Port to listen on for Raft [default: 5684].
    #[arg(long, env = "HIGUMA_RAFT_PORT", value_name = "PORT", hide_short_help = true)]
    pub raft_port: Option<u16>,
}

/// Default Raft port.
const RAFT_PORT: u16 = 5684;

impl ReplicaFlags {
    /// Returns whether this replica belongs to, or is joining, a replicated zone.
    pub(crate) fn is_replicated(&self) -> bool {
        self.join || !self.members.is_empty()
    }

    pub(crate) fn node(&self) -> NodeId {
        self.node_id.unwrap_or(DEFAULT_NODE_ID)
    }

    pub(crate) fn raft_address(&self, bind: IpAddr) -> SocketAddr {
        SocketAddr::new(self.raft_bind.unwrap_or(bind), self.raft_port.unwrap_or(RAFT_PORT))
    }

    /// Validates the flags and returns the members by node ID. The map is empty with `--join`.
    pub(crate) fn members(&self) -> anyhow::Result<BTreeMap<NodeId, String>> {
        if self.join && !self.members.is_empty() {
            anyhow::bail!(
                "--members and --join are mutually exclusive: use --members to create a \
                 zone, or --join to add this replica to a running one"
            );
        }
        if self.is_replicated() && self.node_id.is_none() {
            anyhow::bail!("--node-id is required with --members or --join");
        }
        // A Presence records it.
        anyhow::ensure!(u32::try_from(self.node()).is_ok(), "--node-id is at most {}", u32::MAX);
        if !self.is_replicated() && (self.raft_bind.is_some() || self.raft_port.is_some()) {
            anyhow::bail!(
                "--raft-bind and --raft-port have no effect without --members or --join; \
                 remove them"
            );
        }
        Ok(member_list(&self.members)?)
    }

    /// Returns the transport bound to the zone's URI, and the name that peer certificates must
    /// carry. An accepted peer has access to all of the zone's data.
    ///
    /// # Errors
    /// Fails if the certificate does not name the zone.
    pub(crate) fn peer_tls(
        &self,
        transport: Transport,
        zone: &str,
    ) -> anyhow::Result<(Transport, Option<MemberNames>)> {
        if !self.is_replicated() {
            return Ok((transport, None));
        }
        let uri = zone_uris(transport.uris(), zone).next().with_context(|| {
            format!(
                "replicas authenticate each other with the zone's certificate, but \
                 --tls-cert does not name zone {zone}: create one for all replicas with \
                 `higuma generate cluster-tls --zones {zone}=ADDRESS,{zone}=ADDRESS …`"
            )
        })?;
        Ok((transport.require_uri(&uri)?, Some(MemberNames::Shared(uri.into()))))
    }
}

/// Returns the certificate URIs that identify `zone`.
pub(crate) fn zone_uris(uris: Vec<String>, zone: &str) -> impl Iterator<Item = String> {
    let suffix = format!("/zone/{zone}");
    uris.into_iter()
        .filter(move |uri| uri.starts_with("higuma://cluster/") && uri.ends_with(&suffix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(clap::Parser)]
    struct Replica {
        #[command(flatten)]
        flags: ReplicaFlags,
    }

    #[test]
    fn validates_membership_flags() {
        let members = |args: &[&str]| {
            let args = ["replica"].iter().chain(args);
            let Replica { flags } = clap::Parser::try_parse_from(args).unwrap();
            (flags.is_replicated(), flags.members().map(|members| members.len()).ok())
        };
        assert_eq!(members(&[]), (false, Some(0)));
        assert_eq!(members(&["--node-id=2", "--join"]), (true, Some(0)));
        assert_eq!(members(&["--node-id=1", "--members=1=a:1,2=b:1"]), (true, Some(2)));
        for invalid in [
            &["--join"][..],
            &["--members=1=a:1"],
            &["--node-id=1", "--join", "--members=1=a:1"],
            &["--raft-port=9"],
        ] {
            assert_eq!(members(invalid).1, None, "{invalid:?}");
        }
    }
}
