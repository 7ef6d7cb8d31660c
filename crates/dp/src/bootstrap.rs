//! Client for `POST /bootstrap`, which returns Envoy's bootstrap from the zone control plane.
//! Retries until it succeeds, is permanently rejected or is canceled.

mod response;
mod retry;
mod rewrite;
mod select;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use higuma_model::{Capabilities, Kind};
use serde::Serialize;
use serde_json::Value;
use tokio::time::Instant;

use crate::envoy::Version;
use crate::health::is_own_address;
use crate::{ControlPlane, ProxyDocument};
pub use response::Rejection;
pub(crate) use retry::{LogRateLimiter, failure_backoff, rejection_delay};
pub(crate) use rewrite::{rewrite, zone_uris};
pub(crate) use select::{SelectError, Selection, select};

/// The body of `POST /bootstrap`.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Request {
    /// See [`ProxyDocument::scope`].
    pub mesh: String,
    pub name: String,
    /// Random ID that distinguishes this process from others with the same proxy name.
    pub instance: String,
    /// The document, for a Dataplane.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dataplane: Option<Value>,
    /// The document, for a ZoneIngress.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone_ingress: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone_egress: Option<Value>,
    pub admin_address: String,
    pub admin_port: u16,
    /// The replica addresses that this proxy uses, as `HOST:PORT`.
    pub control_planes: Vec<String>,
    /// Whether Envoy listens on the VIPs of `.mesh` names. See `outbounds`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub bind_outbounds: bool,
    /// The agent's metrics address, which Envoy proxies to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<SocketAddr>,
    pub version: Versions,
    /// What policies may do on this host. The zone reads it from Envoy's node metadata.
    #[serde(skip)]
    pub capabilities: Capabilities,
    /// The agent's name server for Envoy, unless the host allows local addresses.
    #[serde(skip)]
    pub resolver: Option<SocketAddr>,
    /// How many inbound connections Envoy accepts, if that is limited.
    #[serde(skip)]
    pub max_connections: Option<u64>,
    /// The `serviceAddress` values of a transparent proxy that belong to this host.
    #[serde(skip)]
    pub local_service_addresses: BTreeSet<IpAddr>,
    /// The inbound port, if the agent has picked it and other hosts can reach it.
    #[serde(skip)]
    pub automatic_port: Option<u16>,
}

/// The agent and Envoy versions.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Versions {
    pub higuma_dp: DpVersion,
    pub envoy: Version,
}

/// The agent version.
#[derive(Clone, Debug, Serialize)]
pub struct DpVersion {
    pub version: &'static str,
}

impl Request {
    /// Creates the request for a document.
    pub fn new(
        document: &ProxyDocument,
        instance: String,
        admin: Option<SocketAddr>,
        control_plane: &ControlPlane,
        envoy: Version,
    ) -> Self {
        // The zone requires an address even if the agent replaces it with a Unix socket.
        let admin = admin.unwrap_or_else(|| ([127, 0, 0, 1], 0).into());
        let value = |kind| (document.kind == kind).then(|| document.value.clone());
        Self {
            mesh: document.scope(),
            name: document.name.clone(),
            instance,
            dataplane: value(Kind::Dataplane),
            zone_ingress: value(Kind::ZoneIngress),
            zone_egress: value(Kind::ZoneEgress),
            admin_address: admin.ip().to_string(),
            admin_port: admin.port(),
            control_planes: control_plane.configured().to_vec(),
            bind_outbounds: false,
            metrics: None,
            capabilities: Capabilities::ALL,
            resolver: None,
            max_connections: None,
            automatic_port: None,
            local_service_addresses: local_service_addresses(document),
            version: Versions {
                higuma_dp: DpVersion { version: env!("CARGO_PKG_VERSION") },
                envoy,
            },
        }
    }
}

fn local_service_addresses(document: &ProxyDocument) -> BTreeSet<IpAddr> {
    let Some(dataplane) = document.dataplane() else { return BTreeSet::new() };
    if dataplane.networking.transparent().is_none() {
        return BTreeSet::new();
    }

    let inbounds = dataplane.networking.inbound.iter();
    let addresses = inbounds.filter_map(|inbound| inbound.service_address.parse().ok());
    addresses.filter(|address| is_own_address(*address)).collect()
}

/// A successful bootstrap response.
#[derive(Clone, Debug, PartialEq)]
pub struct Bootstrap {
    /// Envoy's bootstrap, a JSON object.
    pub config: Value,
    /// The replica that responded.
    pub replica: String,
}

/// Bootstrap progress, for readiness and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// A request is about to be sent.
    Requesting,
    /// No replica is available, for this reason.
    Waiting(String),
    /// The zone rejects the proxy for a reason that may be temporary.
    Rejected(String),
}

/// Tries the replicas until one returns the bootstrap. Retries indefinitely if the control plane is
/// unreachable or the mesh is unknown. Drop the future to cancel.
///
/// # Errors
/// Fails if the control plane permanently rejects the proxy.
pub async fn fetch(
    control_plane: &ControlPlane,
    request: &Request,
    mut progress: impl FnMut(Progress),
) -> Result<Bootstrap, Rejection> {
    let mut log_limiter = LogRateLimiter::default();
    let mut backoff = failure_backoff();
    loop {
        let selected =
            select(control_plane, request, |_| {}, || progress(Progress::Requesting)).await;
        let (reason, delay, rejected) = match selected {
            Ok(Selection { connection, config }) => {
                return Ok(Bootstrap { config, replica: connection.address.clone() });
            }
            Err(SelectError::Rejected(rejection)) => return Err(rejection),
            Err(SelectError::Retryable(reason)) => {
                backoff = failure_backoff();
                (reason, rejection_delay(), true)
            }
            Err(SelectError::Unavailable(reason)) => (reason, backoff.next_delay(), false),
        };
        if log_limiter.should_log(&reason, rejected, Instant::now()) {
            tracing::warn!(
                mesh = request.mesh,
                name = request.name,
                "waiting for the control plane: {reason} (retrying)"
            );
        }
        progress(if rejected { Progress::Rejected(reason) } else { Progress::Waiting(reason) });
        tokio::time::sleep(delay).await;
    }
}

#[cfg(test)]
mod tests;
