//! Overviews: a zone or proxy with its insight, as in Kuma, plus its delivery status in the
//! `higuma` field.

mod live;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use higuma_api::progress::{Laggard, ZoneProgress};
use higuma_model::resource::labels;
use higuma_model::spec::{Dataplane, DataplaneInsight, Inbound, Mesh, Zone, ZoneInsight};
use higuma_model::{
    ClusterVersion, Key, Kind, KindSpec, Resource, Snapshot, Spec, ca_private_key_key, render,
};
use serde_json::{Map, Value, json};

use crate::api::Api;
use crate::error::{Action, ApiError};
use crate::progress::{ProxyLookup, ProxyProgress};
use crate::read;
use crate::response::ApiResponse;
use crate::routes::Call;

pub(crate) async fn list(Call { api, params, parts, .. }: Call) -> Result<ApiResponse, ApiError> {
    api.progress.refresh().await;
    let context = Context::new(&api);
    let show = |snapshot: &Snapshot, resource: &Resource| view(&context, snapshot, resource);
    let mut response =
        read::list(&api, params.kind(), params.mesh.as_deref(), &parts, show).await?;
    let items = response.body["items"].as_array_mut().map_or(&mut [][..], Vec::as_mut_slice);
    live::add(&api, params.kind(), items).await;
    Ok(response)
}

pub(crate) async fn get(Call { api, params, parts, .. }: Call) -> Result<ApiResponse, ApiError> {
    api.progress.refresh().await;
    let (snapshot, key) = (read::snapshot(&api, Action::Get, &parts.uri).await?.0, params.key());
    let resource = read::find_by_name(&snapshot, &key)?;
    let mut body = view(&Context::new(&api), &snapshot, resource);
    live::add(&api, key.kind(), std::slice::from_mut(&mut body)).await;
    Ok(ApiResponse {
        modified_at: Some(resource.modified_at),
        ..ApiResponse::ok(snapshot.version(), body)
    })
}

/// Returns Kuma's names for a kind's overview type, spec field and insight field.
pub(crate) fn field_names(kind: Kind) -> Option<[&'static str; 3]> {
    match kind {
        Kind::Zone => Some(["ZoneOverview", "zone", "zoneInsight"]),
        Kind::Dataplane => Some(["DataplaneOverview", "dataplane", "dataplaneInsight"]),
        Kind::ZoneIngress => Some(["ZoneIngressOverview", "zoneIngress", "zoneIngressInsight"]),
        Kind::ZoneEgress => Some(["ZoneEgressOverview", "zoneEgress", "zoneEgressInsight"]),
        _ => None,
    }
}

/// What the overviews of one response share.
struct Context<'a> {
    api: &'a Api,
    proxies_by_zone: Mutex<BTreeMap<String, Option<ProxyLookup<'a>>>>,
}

impl<'a> Context<'a> {
    fn new(api: &'a Api) -> Self {
        Self { api, proxies_by_zone: Mutex::default() }
    }

    fn proxy_progress(&self, key: &Key, zone: &str) -> Option<ProxyProgress> {
        let mut by_zone = self.proxies_by_zone.lock().unwrap_or_else(PoisonError::into_inner);
        let lookup =
            by_zone.entry(zone.to_owned()).or_insert_with(|| self.api.progress.proxies(zone));
        lookup.as_ref()?(key)
    }
}

fn view(context: &Context<'_>, snapshot: &Snapshot, resource: &Resource) -> Value {
    let api = context.api;
    let key = &resource.key;
    let Some([overview, spec, insight]) = field_names(key.kind()) else { return render(resource) };
    let bare = Resource { spec: Spec::Json("{}".into()), ..resource.clone() };
    let mut view = render(&bare);
    view["type"] = overview.into();
    view[spec] = spec_json(resource);
    let stored = insight_key(key).and_then(|key| snapshot.get(&key));
    if let Some(stored) = stored {
        view[insight] = spec_json(stored);
    }
    let state = match key.kind() {
        Kind::Zone => {
            let progress = api.progress.zone(key.name());
            let state = zone_state(api, snapshot, resource, progress.as_ref());
            with_drain_status(with_mesh_keys(state, snapshot, key.name()), snapshot, key.name())
        }
        _ => with_app_health(proxy_state(context, snapshot, resource, stored), resource),
    };
    view["higuma"] = json!({
        "version": state.version,
        "upToDate": state.up_to_date,
        "status": match state {
            _ if resource.is_mirror() => "Managed by Kuma",
            State { fenced: true, .. } => "Fenced",
            State { online: true, draining: true, .. } => "Draining",
            State { online: true, not_ready: None, .. } => "Online",
            State { online: true, not_ready: Some(NotReady::Some), .. } => "Partially degraded",
            State { unknown: true, .. } => "Unknown",
            _ => "Offline",
        },
        "reason": state.reason,
    });
    view
}

/// Status of a zone or proxy, rendered in the `higuma` field.
#[derive(Debug, Default, PartialEq, Eq)]
struct State {
    online: bool,
    /// The zone is connected but does not sync from this global.
    fenced: bool,
    /// Other zones avoid sending traffic to this zone.
    draining: bool,
    /// This control plane cannot determine whether it is online.
    unknown: bool,
    version: Option<u64>,
    up_to_date: Option<bool>,
    reason: Option<String>,
    /// Set if applications behind a connected proxy are not ready.
    not_ready: Option<NotReady>,
}

/// The share of a proxy's applications that are not ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NotReady {
    Some,
    All,
}

/// Adds application health to the status of a connected proxy, as Kuma does.
fn with_app_health(mut state: State, proxy: &Resource) -> State {
    let inbounds = match proxy.decode::<Dataplane>() {
        Ok(dataplane) if state.online => dataplane.networking.inbound,
        _ => return state,
    };
    let used = inbounds.iter().filter(|inbound| !inbound.is_unused());
    let not_ready = used.clone().filter(|inbound| !inbound.is_ready() || proxy.is_starting());
    let label = |inbound: &Inbound| format!("{} ({})", inbound.port, inbound.service());
    let label: Vec<String> = not_ready.map(label).collect();
    if !label.is_empty() {
        let all = label.len() == used.count();
        state.not_ready = Some(if all { NotReady::All } else { NotReady::Some });
        let suffix = state.reason.map(|reason| format!("; {reason}")).unwrap_or_default();
        state.reason = Some(format!("not ready: inbound {}{suffix}", label.join(", ")));
    }
    state
}

/// Lists the meshes whose CA key a zone still holds although zone CAs are available.
fn with_mesh_keys(mut state: State, snapshot: &Snapshot, zone: &str) -> State {
    if snapshot.cluster_version() < ClusterVersion::ZONE_CAS {
        return state;
    }
    let has_key = |mesh: &&Arc<Resource>| {
        let backends = mesh.decode::<Mesh>().ok().and_then(|mesh| Some(mesh.mtls?.backends));
        backends.into_iter().flatten().any(|ca| {
            let key = snapshot.get(&ca_private_key_key(mesh.key.name(), &ca.name));
            key.is_some_and(|key| key.audience.includes(zone))
        })
    };
    let meshes = snapshot.of_kind(Kind::Mesh).filter(has_key);
    let meshes: Vec<_> = meshes.map(|mesh| mesh.key.name()).collect();
    if !meshes.is_empty() {
        let suffix = state.reason.map(|reason| format!("; {reason}")).unwrap_or_default();
        let meshes = meshes.join(", ");
        state.reason = Some(format!(
            "zone holds the key of the CA of {meshes} until its binary is upgraded{suffix}"
        ));
    }
    state
}

/// Adds the zone's drain status.
fn with_drain_status(mut state: State, snapshot: &Snapshot, zone: &str) -> State {
    state.draining = snapshot.zone_status(zone).draining;
    if state.draining && !state.online {
        let suffix = state.reason.map(|reason| format!("; {reason}")).unwrap_or_default();
        state.reason = Some(format!("zone is draining{suffix}"));
    }
    state
}

fn zone_state(
    api: &Api,
    snapshot: &Snapshot,
    zone: &Resource,
    progress: Option<&ZoneProgress>,
) -> State {
    let offline = |reason: &str| State { reason: Some(reason.to_owned()), ..State::default() };
    let enabled = zone.decode::<Zone>().is_ok_and(|zone| zone.enabled.unwrap_or(true));
    if !enabled {
        return offline("the zone is disabled");
    }
    let Some(holder) = holder(snapshot, zone.key.name()) else {
        return offline("zone control plane is not connected");
    };
    let online = State { online: true, ..State::default() };
    match progress {
        Some(ZoneProgress { fenced: Some(cause), .. }) => {
            let reason = format!("zone does not sync from this global: {cause}");
            State { fenced: true, up_to_date: Some(false), reason: Some(reason), ..online }
        }
        Some(progress) => State {
            version: Some(progress.version),
            up_to_date: Some(progress.up_to_date),
            reason: (!progress.up_to_date).then(|| lag_reason(progress)),
            ..online
        },
        None if holder == api.store.node().to_string() => {
            State { reason: Some("zone has not reported yet".to_owned()), ..online }
        }
        None => State { reason: Some(unreachable_node_reason(&holder)), ..online },
    }
}

fn proxy_state(
    context: &Context<'_>,
    snapshot: &Snapshot,
    proxy: &Resource,
    insight: Option<&Arc<Resource>>,
) -> State {
    let api = context.api;
    let own_zone = api.role.zone().map(ToString::to_string);
    let zone =
        proxy.labels.get(labels::ZONE).cloned().or_else(|| own_zone.clone()).unwrap_or_default();
    if proxy.key.kind() == Kind::ZoneIngress
        && own_zone.as_ref().is_some_and(|own_zone| *own_zone != zone)
    {
        return remote_ingress_state(api, proxy, &zone);
    }
    if proxy.is_mirror() {
        return State::default();
    }
    if proxy.is_silent() {
        let reason = "proxy disconnected without leaving; its endpoints are tried last";
        return State { reason: Some(reason.to_owned()), ..State::default() };
    }
    let progress = context.proxy_progress(&proxy.key, &zone);
    // A zone knows its own proxies. Other control planes rely on what the zone last wrote.
    let holder = holder(snapshot, &zone);
    let is_local_zone = own_zone.as_ref() == Some(&zone);
    let zone_is_online = is_local_zone || holder.is_some();
    let online = match (proxy.key.kind(), insight) {
        // An ingress or egress has no insight: it is removed from the store after its stream closes.
        (kind, _) if kind.is_zone_proxy() && is_local_zone => progress.is_some(),
        (kind, _) if kind.is_zone_proxy() => zone_is_online,
        (_, Some(insight)) => insight.decode::<DataplaneInsight>().is_ok_and(|i| i.is_online()),
        (_, None) => false,
    };
    if !online {
        let reason = "proxy is not connected to the zone".to_owned();
        return State { reason: Some(reason), ..State::default() };
    }
    match (progress, holder) {
        (Some(ProxyProgress { version, up_to_date, reason }), _) => {
            let (version, up_to_date) = (Some(version), Some(up_to_date));
            State { online, version, up_to_date, reason, ..State::default() }
        }
        (None, _) if !zone_is_online => {
            let reason = format!("zone {zone} is offline; showing its last report");
            State { online, reason: Some(reason), ..State::default() }
        }
        (None, Some(holder)) if !is_local_zone && holder != api.store.node().to_string() => {
            State { online, reason: Some(unreachable_node_reason(&holder)), ..State::default() }
        }
        (None, _) => {
            let reason = "applied version is not reported yet".to_owned();
            State { online, reason: Some(reason), ..State::default() }
        }
    }
}

/// Returns the state of another zone's ingress. A zone knows its address but not its status.
fn remote_ingress_state(api: &Api, ingress: &Resource, zone: &str) -> State {
    let default_reason = || format!("status is known only to zone {zone} and the global");
    let reason = api.progress.ingress_problem(&ingress.key).unwrap_or_else(default_reason);
    State { unknown: true, reason: Some(reason), ..State::default() }
}

/// Returns whether a zone without a report is online, and why it has no report.
pub(crate) fn unreported(api: &Api, snapshot: &Snapshot, zone: &str) -> Option<(bool, String)> {
    let zone = snapshot.get(&Key::new(Kind::Zone, "", zone))?;
    let State { online, reason, .. } = zone_state(api, snapshot, zone, None);
    Some((online, reason.unwrap_or_default()))
}

/// Returns the global node that holds a zone's stream, or `None` if the zone is offline.
pub(crate) fn holder(snapshot: &Snapshot, zone: &str) -> Option<String> {
    let insight = snapshot.get(&Key::new(Kind::ZoneInsight, "", zone))?;
    let insight: ZoneInsight = insight.decode().ok()?;
    let open = insight.subscriptions.into_iter().rev().find(|s| s.is_open())?;
    Some(open.global_instance_id)
}

fn unreachable_node_reason(node: &str) -> String {
    format!("zone is connected to global node {node}, but no report has arrived from there")
}

fn lag_reason(progress: &ZoneProgress) -> String {
    if let Some(pending) = progress.pending.as_ref().filter(|_| progress.behind == 0) {
        return pending.clone();
    }
    let Some(Laggard { mesh, name, version, reason }) = progress.laggards.first() else {
        return format!("changes after version {} are being delivered", progress.received);
    };
    let cause = if reason.is_empty() { "not acknowledged yet" } else { reason };
    let mesh = if mesh.is_empty() { String::new() } else { format!(" of mesh {mesh}") };
    if *version == 0 {
        return format!("proxy {name}{mesh}: {cause}");
    }
    format!("the proxy furthest behind, {name}{mesh}, runs version {version}: {cause}")
}

pub(crate) fn insight_key(key: &Key) -> Option<Key> {
    match key.kind() {
        Kind::Zone => Some(Key::new(ZoneInsight::KIND, "", key.name())),
        Kind::Dataplane => Some(Key::new(DataplaneInsight::KIND, key.mesh(), key.name())),
        _ => None,
    }
}

/// Returns the spec as JSON, or an empty object if it cannot be decoded.
fn spec_json(resource: &Resource) -> Value {
    let Spec::Json(json) = &resource.spec else { return Value::Object(Map::new()) };
    serde_json::from_str(json).unwrap_or_else(|_| Value::Object(Map::new()))
}

#[cfg(test)]
mod tests;
