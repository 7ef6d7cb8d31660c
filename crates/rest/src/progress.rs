//! Delivery progress of zones and their proxies.
//!
//! The node that holds a stream keeps its progress in memory, because storing an acknowledgment
//! would create another version to acknowledge. Global nodes query each other.

use std::collections::BTreeSet;

use axum::extract::State;
use futures::future::{self, BoxFuture, FutureExt as _};
use higuma_model::{Key, Kind, Snapshot};
use http::StatusCode;
use serde::Serialize;
use serde_json::{Map, json};

use crate::api::Shared;
use crate::expiry::{Expiry, Notice};
use crate::overview;
use crate::response::ApiResponse;

/// A source of delivery progress. Lookups do not block. Data about zones connected to other nodes
/// is as old as the last `refresh`.
pub trait Progress: Send + Sync {
    /// Fetches progress from the other nodes.
    fn refresh(&self) -> BoxFuture<'_, ()> {
        future::ready(()).boxed()
    }

    /// Returns a zone's progress, or `None` if no reachable node holds its streams.
    fn zone(&self, zone: &str) -> Option<ZoneProgress>;

    /// Returns the progress of the proxy stored under `key` on this control plane, if known.
    fn proxy(&self, key: &Key, zone: &str) -> Option<ProxyProgress>;

    /// Returns the expiring and rejected credentials that a zone reported.
    fn credential_notices(&self, _zone: &str) -> Vec<Notice> {
        Vec::new()
    }

    /// Returns the credentials that proxies use at this node.
    fn proxy_credentials(&self) -> Vec<Expiry> {
        Vec::new()
    }

    /// Returns the reason this zone does not use another zone's ingress.
    fn ingress_problem(&self, _ingress: &Key) -> Option<String> {
        None
    }
}

/// Delivery progress of a zone, in versions of the global.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ZoneProgress {
    /// The zone's control plane has every change up to here, except `rejected`.
    pub received: u64,
    /// Every change up to here is in effect at every registered proxy. 0 while a proxy is silent or a
    /// change is pending.
    pub version: u64,
    /// Like `version`, over the connected proxies only.
    pub connected_version: u64,
    /// Like `connected_version`, in versions of the zone's own store. Set only by a zone that has a global.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_version: Option<u64>,
    /// Registered proxies without a stream. Their configuration is unknown.
    pub silent: u32,
    /// The proxies most recently removed while silent, as `NAME of mesh MESH`, or `NAME` for an ingress.
    pub removed: Vec<String>,
    /// Describes a change that the zone has received but that is not in effect yet.
    pub pending: Option<String>,
    /// Describes the resources that the zone received but rejects. Set only by a global.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rejected: Option<String>,
    /// Empty if the zone runs an older release.
    pub replicas: Vec<ReplicaProgress>,
    /// Proxies whose streams are open.
    pub proxies: u32,
    /// Connected proxies that have not applied `received` yet.
    pub behind: u32,
    /// The proxies furthest behind, and others with faults. The reporter limits the length.
    pub laggards: Vec<Laggard>,
    /// Age of this report.
    pub age_ms: u64,
    /// Whether no later write affects the zone's proxies.
    pub up_to_date: bool,
    /// The reason the zone is fenced, if it is.
    pub fenced: Option<String>,
}

/// A replica of a zone's control plane.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaProgress {
    pub id: u64,
    /// Whether the reporting replica cannot reach this one.
    pub silent: bool,
    /// The version up to which this replica has received every change.
    pub received: u64,
    /// Whether its resources from the global match the reporting replica's.
    pub in_sync: bool,
}

/// A proxy that has not confirmed the latest version, or that has a fault.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Laggard {
    pub mesh: String,
    /// The proxy's name in its zone.
    pub name: String,
    pub version: u64,
    /// The fault; empty if the proxy is only slow.
    pub reason: String,
}

/// Delivery progress of a proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProxyProgress {
    /// The proxy has applied every change up to at least this version.
    pub version: u64,
    pub up_to_date: bool,
    /// The reason the proxy is behind, or the configuration that it rejected.
    pub reason: Option<String>,
}

/// An empty progress source, for a control plane without streams.
pub struct NoProgress;

impl Progress for NoProgress {
    fn zone(&self, _: &str) -> Option<ZoneProgress> {
        None
    }

    fn proxy(&self, _: &Key, _: &str) -> Option<ProxyProgress> {
        None
    }
}

/// `GET /_progress`: the progress of each zone, or the reason it is unknown. Any global node
/// reports on all zones.
pub(crate) async fn progress(State(api): Shared) -> ApiResponse {
    api.progress.refresh().await;
    let snapshot = api.store.snapshot();
    let own_zone = api.role.zone().map(ToString::to_string);
    let stored = snapshot.of_kind(Kind::Zone).map(|zone| zone.key.name().to_owned());
    let (mut zones, mut unreported) = (Map::new(), Map::new());
    for zone in stored.chain(own_zone).collect::<BTreeSet<_>>() {
        if let Some(progress) = api.progress.zone(&zone) {
            zones.insert(zone, json!(progress));
        } else if let Some((online, reason)) = overview::unreported(&api, &snapshot, &zone) {
            let excluded = exclusion(&snapshot, &zone);
            let reason = excluded.map_or(reason, str::to_owned);
            let state = json!({"online": online, "excluded": excluded.is_some(), "reason": reason});
            unreported.insert(zone, state);
        }
    }
    let version = snapshot.version();
    let body = json!({"version": version, "zones": zones, "unreported": unreported});
    ApiResponse { status: StatusCode::OK, version, modified_at: None, body, replayed: false }
}

/// Returns the reason if a zone is not expected to receive changes.
pub(crate) fn exclusion(snapshot: &Snapshot, zone: &str) -> Option<&'static str> {
    if snapshot.is_disabled(zone) {
        return Some("the zone is disabled");
    }
    let insight = snapshot.get(&Key::new(Kind::ZoneInsight, "", zone));
    (insight.is_none() && snapshot.cursor(zone).is_none()).then_some("it has never connected")
}
