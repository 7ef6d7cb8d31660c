//! Delivery progress of zones and their proxies.
//!
//! The node that holds a stream keeps its progress in memory, because storing an acknowledgment
//! would create another version to acknowledge. Global nodes query each other.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::{self, BoxFuture, FutureExt as _};
use higuma_api::progress::{MeshVersions, Notice, Propagation, UnreportedZone, ZoneProgress};
use higuma_api::query::{Query, QueryError, Reply, parse};
use higuma_model::{Key, Kind, Role, Snapshot};
use serde::de::DeserializeOwned;

use crate::api::Api;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::expiry::Expiry;
use crate::overview;
use crate::response::ApiResponse;
use crate::roles::MeshScope;
use crate::routes::Call;

/// A source of delivery progress. Lookups do not block. Data about zones connected to other nodes
/// is as old as the last `refresh`.
pub trait Progress: Send + Sync {
    /// Fetches progress from the other nodes.
    fn refresh(&self) -> BoxFuture<'_, ()> {
        future::ready(()).boxed()
    }

    /// Sends a query to a zone. The caller applies the timeout.
    fn query<'a>(&'a self, _zone: &'a str, _query: &'a Query) -> BoxFuture<'a, Reply> {
        future::ready(Err(QueryError::ZoneUnavailable)).boxed()
    }

    /// Returns a zone's progress, or `None` if no reachable node holds its streams.
    fn zone(&self, zone: &str) -> Option<ZoneProgress>;

    /// Returns the progress of a zone's proxies, if known. Call it once for a whole list.
    fn proxies(&self, zone: &str) -> Option<ProxyLookup<'_>>;

    /// Returns the expiring and rejected credentials that a zone reported.
    fn credential_notices(&self, _zone: &str) -> Vec<Notice> {
        Vec::new()
    }

    /// Returns the warnings about the TLS files of the other global nodes, by node ID.
    fn peer_credential_warnings(&self) -> BTreeMap<u64, Vec<String>> {
        BTreeMap::new()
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

    fn proxies(&self, _: &str) -> Option<ProxyLookup<'_>> {
        None
    }
}

/// A function from the key of a proxy on this control plane to its progress, if known.
pub type ProxyLookup<'a> = Box<dyn Fn(&Key) -> Option<ProxyProgress> + Send + 'a>;

impl Api {
    /// Queries a zone, within the query's timeout.
    pub(crate) async fn query<T: DeserializeOwned>(
        &self,
        zone: &str,
        query: &Query,
    ) -> Result<T, QueryError> {
        let reply = tokio::time::timeout(query.timeout(), self.progress.query(zone, query)).await;
        higuma_serve::run_blocking(|| parse(reply.unwrap_or(Err(QueryError::Timeout))))
    }
}

/// `GET /_progress`. Any global node reports on all zones.
pub(crate) async fn progress(call: Call) -> Result<ApiResponse, ApiError> {
    call.api.progress.refresh().await;
    let mut propagation = propagation(&call.api);

    let caller = call.caller();
    for (name, zone) in &mut propagation.zones {
        if !caller.can_read(&Key::new(Kind::Zone, "", name)) {
            redact(zone, &caller);
        }
    }
    for meshes in propagation.served_meshes.values_mut().chain([&mut propagation.pending_secrets]) {
        meshes.retain(|mesh| caller.has_access_in(&MeshScope::Mesh(mesh.clone())));
    }
    Ok(ApiResponse::ok(propagation.version, propagation))
}

/// Removes the names and reasons that the caller has no access to. What is unconfirmed stays so.
fn redact(zone: &mut ZoneProgress, caller: &Caller) {
    const HIDDEN: &str =
        "a change is not in effect; an administrator can see why with `higuma check`";

    let is_visible = |mesh: &str| caller.has_access_in(&MeshScope::Mesh(mesh.to_owned()));
    zone.mesh_versions.0.retain(|mesh, _| mesh == MeshVersions::ALL || is_visible(mesh));
    zone.removed
        .retain(|proxy| proxy.rsplit_once(" of mesh ").is_none_or(|(_, mesh)| is_visible(mesh)));
    zone.laggards.retain(|proxy| caller.can_read(&Key::proxy(&proxy.mesh, &proxy.name)));
    zone.skipped.retain_mut(|skipped| {
        let Ok(kind) = skipped.r#type.parse() else { return false };
        let key = Key::new(kind, &skipped.mesh, &skipped.name);
        if caller.can_read(&key) {
            return true;
        }

        // A role must learn that its change has broken something in its mesh, even what it cannot read.
        skipped.name = format!("hidden-{:016x}", key.fingerprint());
        HIDDEN.clone_into(&mut skipped.reason);
        skipped.namespace.is_empty() && key.owning_mesh().is_some_and(is_visible)
    });
    zone.unlisted_skips.retain(|skips| is_visible(&skips.mesh));

    for reason in [&mut zone.pending, &mut zone.rejected, &mut zone.fenced].into_iter().flatten() {
        HIDDEN.clone_into(reason);
    }
}

pub(crate) fn propagation(api: &Api) -> Propagation {
    let snapshot = api.store.snapshot();
    let own_zone = api.role.zone().map(ToString::to_string);
    let stored = snapshot.of_kind(Kind::Zone).map(|zone| zone.key.name().to_owned());
    let mut all = Propagation {
        version: snapshot.version(),
        zones: BTreeMap::new(),
        unreported: BTreeMap::new(),
        served_meshes: BTreeMap::new(),
        pending_secrets: Vec::new(),
    };
    for zone in stored.chain(own_zone).collect::<BTreeSet<_>>() {
        let meshes = snapshot.zone(&zone).meshes;
        if api.role == Role::Global && !meshes.is_empty() {
            all.served_meshes.insert(zone.clone(), meshes);
        }

        if let Some(progress) = api.progress.zone(&zone) {
            all.zones.insert(zone, progress);
        } else if let Some((online, reason)) = overview::unreported(api, &snapshot, &zone) {
            let excluded = exclusion(&snapshot, &zone);
            let reason = excluded.map_or(reason, str::to_owned);
            all.unreported
                .insert(zone, UnreportedZone { online, excluded: excluded.is_some(), reason });
        }
    }

    if api.role == Role::Global {
        all.pending_secrets = higuma_serve::run_blocking(|| pending_secrets(&snapshot, &all));
    }
    all
}

/// Returns the meshes in which a zone may skip an external service only because its Secrets are still to be sent.
fn pending_secrets(snapshot: &Snapshot, propagation: &Propagation) -> Vec<String> {
    let mut meshes = BTreeSet::new();
    for zone in propagation.zones.values() {
        for skipped in &zone.skipped {
            if skipped.r#type.ends_with(Kind::ExternalService.name()) {
                meshes.insert(&skipped.mesh);
            }
        }
        meshes.extend(zone.unlisted_skips.iter().map(|skips| &skips.mesh));
    }

    meshes.retain(|mesh| !higuma_model::secret_updates(snapshot, mesh).is_empty());
    meshes.into_iter().cloned().collect()
}

/// Returns the reason if a zone is not expected to receive changes.
pub(crate) fn exclusion(snapshot: &Snapshot, zone: &str) -> Option<&'static str> {
    if snapshot.is_disabled(zone) {
        return Some("the zone is disabled");
    }
    let insight = snapshot.get(&Key::new(Kind::ZoneInsight, "", zone));
    (insight.is_none() && snapshot.cursor(zone).is_none()).then_some("it has never connected")
}
