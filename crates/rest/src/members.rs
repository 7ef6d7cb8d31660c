//! The flags for Raft membership and timing, and TLS between the members of a store.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::map_request;
use higuma_serve::{ClientAuth, HttpServer, Peer, Transport};
use higuma_store::{MemberNames, NodeId, PING_INTERVAL, PING_TIMEOUT, Serve, Timers, Tls};

/// The Raft timers of a global node or a zone replica.
#[derive(Debug, Clone, clap::Args)]
pub struct TimerFlags {
    /// Leader heartbeat interval in milliseconds.
    ///
    /// It does not limit the round trip between members. Use the same timers on all members.
    #[arg(
        long,
        env = "HIGUMA_HEARTBEAT_MS",
        value_name = "MS",
        default_value_t = Self::default().heartbeat_ms,
        help_heading = "Raft timing",
        hide_short_help = true
    )]
    heartbeat_ms: u32,
    /// Minimum election timeout in milliseconds.
    ///
    /// A follower requests votes after a random time without heartbeats, between the minimum and
    /// the maximum. Must be at least twice the heartbeat interval.
    #[arg(
        long,
        env = "HIGUMA_ELECTION_MIN_MS",
        value_name = "MS",
        default_value_t = Self::default().election_min_ms,
        help_heading = "Raft timing",
        hide_short_help = true
    )]
    election_min_ms: u32,
    /// Maximum election timeout in milliseconds.
    ///
    /// Above 1000, the timeouts of reads and writes grow in proportion. At most 1500 in a zone.
    #[arg(
        long,
        env = "HIGUMA_ELECTION_MAX_MS",
        value_name = "MS",
        default_value_t = Self::default().election_max_ms,
        help_heading = "Raft timing",
        hide_short_help = true
    )]
    election_max_ms: u32,
}

impl Default for TimerFlags {
    fn default() -> Self {
        let Timers { heartbeat, election_min, election_max } = Timers::default();
        let [heartbeat_ms, election_min_ms, election_max_ms] =
            [heartbeat, election_min, election_max]
                .map(|time| u32::try_from(time.as_millis()).unwrap_or(u32::MAX));
        Self { heartbeat_ms, election_min_ms, election_max_ms }
    }
}

/// The flags of [`TimerFlags`] contradict each other.
#[derive(Debug, thiserror::Error)]
#[error(
    "invalid timers: expected 0 < 2 × --heartbeat-ms ≤ --election-min-ms < --election-max-ms, got \
     {}, {} and {}", .0.heartbeat_ms, .0.election_min_ms, .0.election_max_ms
)]
pub struct TimersError(TimerFlags);

impl TimerFlags {
    /// Returns the timers.
    ///
    /// # Errors
    /// Fails unless two heartbeats fit into the shortest election timeout.
    pub fn timers(&self) -> Result<Timers, TimersError> {
        let [heartbeat, election_min, election_max] =
            [self.heartbeat_ms, self.election_min_ms, self.election_max_ms]
                .map(|ms| Duration::from_millis(ms.into()));
        if heartbeat.is_zero() || heartbeat * 2 > election_min || election_min >= election_max {
            return Err(TimersError(self.clone()));
        }
        Ok(Timers { heartbeat, election_min, election_max })
    }
}

/// Configures mutual TLS between members. If `names` is set, peer certificates must carry them.
pub fn members_tls(transport: &Transport, names: Option<MemberNames>) -> Tls {
    let (client, server) = (transport.grpc_client(), transport.grpc_server(ClientAuth::Required));
    let serve: Serve = Box::new(|listener, routes, revocation, stop| {
        let router = routes.prepare().into_axum_router().layer(map_request(attach_certificate));
        let task = HttpServer::new(listener, router)
            .http2()
            .tls_with_revocation(server, revocation)
            .authenticated_by_transport()
            .pings(PING_INTERVAL, PING_TIMEOUT)
            .run(stop);
        let task = async {
            if let Err(error) = task.await {
                tracing::error!(%error, "Raft server failed");
            }
        };
        Box::pin(task) as _
    });
    Tls { serve, client, names }
}

/// Exposes the peer certificate to the store, which does not depend on the server's types.
async fn attach_certificate(mut request: Request) -> Request {
    let extensions = request.extensions_mut();
    if let Some(certificate) = extensions.get::<Peer>().and_then(|peer| peer.certificate.clone()) {
        extensions.insert(certificate);
    }
    request
}

/// A member in the form `N=HOST:PORT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberFlag {
    pub id: NodeId,
    pub address: String,
}

impl FromStr for MemberFlag {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid =
            || format!("invalid member {text:?}: expected N=HOST:PORT, such as 1=10.0.0.1:5684");
        let (id, address) = text.split_once('=').ok_or_else(invalid)?;
        let id = id.trim().parse().ok().filter(|id| *id > 0).ok_or_else(invalid)?;
        let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
        if host.is_empty() || port.parse::<u16>().is_err() {
            return Err(invalid());
        }
        Ok(Self { id, address: address.trim().to_owned() })
    }
}

/// An invalid member list.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembersError {
    #[error("--members lists the address {0} twice")]
    DuplicateAddress(String),
    #[error("--members lists node {0} twice")]
    DuplicateNode(NodeId),
}

/// Returns the members by node ID.
///
/// # Errors
/// Fails on a duplicate node ID or address.
pub fn member_list(flags: &[MemberFlag]) -> Result<BTreeMap<NodeId, String>, MembersError> {
    let mut members = BTreeMap::new();
    for MemberFlag { id, address } in flags {
        if members.values().any(|existing| existing == address) {
            return Err(MembersError::DuplicateAddress(address.clone()));
        }
        if members.insert(*id, address.clone()).is_some() {
            return Err(MembersError::DuplicateNode(*id));
        }
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_member_flag() {
        let parse = str::parse::<MemberFlag>;
        let member = parse("2=10.0.0.2:5684").unwrap();
        assert_eq!((member.id, member.address.as_str()), (2, "10.0.0.2:5684"));
        for invalid in ["", "2", "x=a:1", "0=a:1", "1=a", "1=:5684", "1=a:99999"] {
            assert!(parse(invalid).unwrap_err().contains("N=HOST:PORT"), "{invalid}");
        }
    }
}
