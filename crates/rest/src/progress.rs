//! How far zones and their proxies are, as whoever holds their streams knows it.
//!
//! Held in memory by those who know, never in the store: acknowledged versions would feed
//! themselves. The nodes of a global ask each other.

use std::collections::BTreeSet;

use axum::extract::State;
use futures::future::{self, BoxFuture, FutureExt as _};
use higuma_model::{Key, Kind, Snapshot};
use http::StatusCode;
use serde::Serialize;
use serde_json::{Map, json};

use crate::answer::Answer;
use crate::api::Shared;
use crate::expiry::{Expiry, Notice};
use crate::overview;

/// What this node knows of progress. Its answers are immediate; those about zones that other nodes hold
/// are as old as the last `refresh`.
pub trait Progress: Send + Sync {
    /// Asks the other nodes what they know.
    fn refresh(&self) -> BoxFuture<'_, ()> {
        future::ready(()).boxed()
    }

    /// How far a zone is; none where nobody who can be reached holds its streams.
    fn zone(&self, zone: &str) -> Option<ZoneProgress>;

    /// What a proxy of a zone runs, by the key under which it is stored here; none where that is
    /// not known here.
    fn proxy(&self, key: &Key, zone: &str) -> Option<ProxyProgress>;

    /// The expiring and rejected credentials that a zone reported.
    fn credential_notices(&self, _zone: &str) -> Vec<Notice> {
        Vec::new()
    }

    /// The credentials that proxies use at this node.
    fn proxy_credentials(&self) -> Vec<Expiry> {
        Vec::new()
    }

    /// Why this zone does not use an ingress of another.
    fn unused(&self, _ingress: &Key) -> Option<String> {
        None
    }
}

/// How far a zone is. Versions are the global's.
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
    /// Those of them that do not run `received` yet.
    pub behind: u32,
    /// The proxies furthest behind, and others with something wrong; bounded by whoever reports.
    pub laggards: Vec<Laggard>,
    /// How old this knowledge is.
    pub age_ms: u64,
    /// Whether nothing that concerns the zone's proxies was written since.
    pub up_to_date: bool,
    /// Why the zone does not follow the global; none: it does.
    pub fenced: Option<String>,
}

/// A replica of a zone's control plane.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaProgress {
    pub id: u64,
    /// It does not respond to the replica that reports.
    pub silent: bool,
    /// It has every change up to this version.
    pub received: u64,
    /// It has the same resources from the global as the replica that reports.
    pub in_sync: bool,
}

/// A proxy that has not confirmed the newest version, or that something is wrong with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Laggard {
    pub mesh: String,
    /// The name that the zone gave it.
    pub name: String,
    pub version: u64,
    /// Empty: it takes its time.
    pub reason: String,
}

/// What a proxy runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProxyProgress {
    /// It runs every change up to here, at least.
    pub version: u64,
    pub up_to_date: bool,
    /// Why it is not, or what it refused.
    pub reason: Option<String>,
}

/// Knows nothing: for a control plane that holds no streams.
pub struct NoProgress;

impl Progress for NoProgress {
    fn zone(&self, _: &str) -> Option<ZoneProgress> {
        None
    }

    fn proxy(&self, _: &Key, _: &str) -> Option<ProxyProgress> {
        None
    }
}

/// `GET /_progress`: how far each zone is, and why that is not known of the others. Any node of a global
/// answers for all zones.
pub(crate) async fn progress(State(api): Shared) -> Answer {
    api.progress.refresh().await;
    let snapshot = api.store.snapshot();
    let own = api.role.zone().map(ToString::to_string);
    let stored = snapshot.of_kind(Kind::Zone).map(|zone| zone.key.name().to_owned());
    let (mut zones, mut unreported) = (Map::new(), Map::new());
    for zone in stored.chain(own).collect::<BTreeSet<_>>() {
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
    Answer { status: StatusCode::OK, version, modified_at: None, body, replayed: false }
}

/// Why a zone is not expected to receive changes, if it is not.
fn exclusion(snapshot: &Snapshot, zone: &str) -> Option<&'static str> {
    if snapshot.is_disabled(zone) {
        return Some("the zone is disabled");
    }
    let insight = snapshot.get(&Key::new(Kind::ZoneInsight, "", zone));
    (insight.is_none() && snapshot.cursor(zone).is_none()).then_some("it has never connected")
}
