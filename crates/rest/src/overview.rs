//! Overviews: a zone or a proxy with its insight, as Kuma shows them, and in `higuma` what it
//! runs.

use std::sync::Arc;

use higuma_model::resource::labels;
use higuma_model::spec::{Dataplane, DataplaneInsight, Inbound, Mesh, Zone, ZoneInsight};
use higuma_model::{
    ClusterVersion, Key, Kind, KindSpec, Resource, Snapshot, Spec, ca_private_key_key, render,
};
use http::request::Parts;
use http::{Method, StatusCode};
use serde_json::{Map, Value, json};

use crate::answer::Answer;
use crate::api::Api;
use crate::error::{ApiError, Doing};
use crate::path::Target;
use crate::progress::{Laggard, ProxyProgress, ZoneProgress};
use crate::read;

/// What ends the path of an overview, and Kuma's older form of it within the path.
const SUFFIX: &str = "/_overview";
const OLD_SUFFIX: &str = "+insights";

/// The resource or list that an overview is asked of; none: the path asks for no overview.
pub(crate) fn target(path: &str) -> Option<Target> {
    let path = path.trim_end_matches('/');
    let plain = match path.strip_suffix(SUFFIX) {
        Some(plain) => plain.to_owned(),
        None if path.contains(OLD_SUFFIX) => path.replacen(OLD_SUFFIX, "", 1),
        None => return None,
    };
    Target::parse(&plain).filter(|target| names(target.kind()).is_some())
}

/// Answers a request for an overview.
pub(crate) async fn answer(api: &Api, target: Target, request: &Parts) -> Result<Answer, ApiError> {
    if request.method != Method::GET {
        return Err(ApiError::not_allowed("overviews are read only: use GET"));
    }
    api.progress.refresh().await;
    match target {
        Target::All { kind, mesh } => {
            let show = |snapshot: &Snapshot, resource: &Resource| view(api, snapshot, resource);
            read::list(api, kind, mesh.as_deref(), request, show).await
        }
        Target::One(key) => {
            let snapshot = read::snapshot(api, Doing::Get, &request.uri).await?.0;
            let resource = read::found(&snapshot, &key)?;
            Ok(Answer {
                status: StatusCode::OK,
                version: snapshot.version(),
                modified_at: Some(resource.modified_at),
                body: view(api, &snapshot, resource),
                replayed: false,
            })
        }
    }
}

/// Kuma's names for a kind's overview: its type, the field of the spec, and that of the insight.
fn names(kind: Kind) -> Option<[&'static str; 3]> {
    match kind {
        Kind::Zone => Some(["ZoneOverview", "zone", "zoneInsight"]),
        Kind::Dataplane => Some(["DataplaneOverview", "dataplane", "dataplaneInsight"]),
        Kind::ZoneIngress => Some(["ZoneIngressOverview", "zoneIngress", "zoneIngressInsight"]),
        _ => None,
    }
}

fn view(api: &Api, snapshot: &Snapshot, resource: &Resource) -> Value {
    let key = &resource.key;
    let Some([overview, spec, insight]) = names(key.kind()) else { return render(resource) };
    let bare = Resource { spec: Spec::Json("{}".into()), ..resource.clone() };
    let mut view = render(&bare);
    view["type"] = overview.into();
    view[spec] = plain(resource);
    let stored = insight_key(key).and_then(|key| snapshot.get(&key));
    if let Some(stored) = stored {
        view[insight] = plain(stored);
    }
    let state = match key.kind() {
        Kind::Zone => {
            let progress = api.progress.zone(key.name());
            let state = zone_state(api, snapshot, resource, progress.as_ref());
            drained(with_mesh_keys(state, snapshot, key.name()), snapshot, key.name())
        }
        _ => with_applications(proxy_state(api, snapshot, resource, stored), resource),
    };
    view["higuma"] = json!({
        "version": state.version,
        "upToDate": state.up_to_date,
        "status": match state {
            State { fenced: true, .. } => "Fenced",
            State { online: true, draining: true, .. } => "Draining",
            State { online: true, not_ready: None, .. } => "Online",
            State { online: true, not_ready: Some(Applications::Some), .. } => "Partially degraded",
            State { unknown: true, .. } => "Unknown",
            _ => "Offline",
        },
        "reason": state.reason,
    });
    view
}

/// What `higuma` says of a zone or a proxy.
#[derive(Debug, Default, PartialEq, Eq)]
struct State {
    online: bool,
    /// Connected, but it does not follow this global.
    fenced: bool,
    /// Other zones leave it alone where they can.
    draining: bool,
    /// Nobody says here whether it is online.
    unknown: bool,
    version: Option<u64>,
    up_to_date: Option<bool>,
    reason: Option<String>,
    /// Behind a connected proxy.
    not_ready: Option<Applications>,
}

/// How many of a proxy's applications.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Applications {
    Some,
    All,
}

/// A connected proxy is as good as the applications behind it, as in Kuma.
fn with_applications(mut state: State, proxy: &Resource) -> State {
    let inbounds = match proxy.decode::<Dataplane>() {
        Ok(dataplane) if state.online => dataplane.networking.inbound,
        _ => return state,
    };
    let not_ready = inbounds.iter().filter(|inbound| !inbound.is_ready());
    let named = |inbound: &Inbound| format!("{} ({})", inbound.port, inbound.service());
    let named: Vec<String> = not_ready.map(named).collect();
    if !named.is_empty() {
        let all = named.len() == inbounds.len();
        state.not_ready = Some(if all { Applications::All } else { Applications::Some });
        let other = state.reason.map(|reason| format!("; {reason}")).unwrap_or_default();
        state.reason = Some(format!("not ready: inbound {}{other}", named.join(", ")));
    }
    state
}

/// Which meshes' own keys a zone has, if it could do without them.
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
        let other = state.reason.map(|reason| format!("; {reason}")).unwrap_or_default();
        let meshes = meshes.join(", ");
        state.reason = Some(format!(
            "it has the key of the CA of {meshes} until its program is upgraded{other}"
        ));
    }
    state
}

/// Whether other zones leave it alone.
fn drained(mut state: State, snapshot: &Snapshot, zone: &str) -> State {
    state.draining = snapshot.zone_status(zone).draining;
    if state.draining && !state.online {
        let other = state.reason.map(|reason| format!("; {reason}")).unwrap_or_default();
        state.reason = Some(format!("it is draining{other}"));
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
        return offline("its control plane is not connected");
    };
    let online = State { online: true, ..State::default() };
    match progress {
        Some(ZoneProgress { fenced: Some(why), .. }) => {
            let reason = format!("it does not follow this global: {why}");
            State { fenced: true, up_to_date: Some(false), reason: Some(reason), ..online }
        }
        Some(progress) => State {
            version: Some(progress.version),
            up_to_date: Some(progress.up_to_date),
            reason: (!progress.up_to_date).then(|| behind(progress)),
            ..online
        },
        None if holder == api.store.node().to_string() => {
            State { reason: Some("it has not reported yet".to_owned()), ..online }
        }
        None => State { reason: Some(elsewhere(&holder)), ..online },
    }
}

fn proxy_state(
    api: &Api,
    snapshot: &Snapshot,
    proxy: &Resource,
    insight: Option<&Arc<Resource>>,
) -> State {
    let own = api.role.zone().map(ToString::to_string);
    let zone = proxy.labels.get(labels::ZONE).cloned().or_else(|| own.clone()).unwrap_or_default();
    if proxy.key.kind() == Kind::ZoneIngress && own.as_ref().is_some_and(|own| *own != zone) {
        return of_another_zone(api, proxy, &zone);
    }
    if proxy.is_silent() {
        let reason = "its proxy disconnected without leaving; its endpoints are tried last";
        return State { reason: Some(reason.to_owned()), ..State::default() };
    }
    let progress = api.progress.proxy(&proxy.key, &zone);
    // A zone knows its own; elsewhere what the zone wrote last counts as long as it is there.
    let holder = holder(snapshot, &zone);
    let zone_is_here = own.as_ref() == Some(&zone);
    let zone_is_online = zone_is_here || holder.is_some();
    let online = match (proxy.key.kind(), insight) {
        // An ingress leaves the store with its stream: it has no insight of its own.
        (Kind::ZoneIngress, _) if zone_is_here => progress.is_some(),
        (Kind::ZoneIngress, _) => zone_is_online,
        (_, Some(insight)) => insight.decode::<DataplaneInsight>().is_ok_and(|i| i.is_online()),
        (_, None) => false,
    };
    if !online {
        let reason = "its proxy is not connected to the zone".to_owned();
        return State { reason: Some(reason), ..State::default() };
    }
    match (progress, holder) {
        (Some(ProxyProgress { version, up_to_date, reason }), _) => {
            let (version, up_to_date) = (Some(version), Some(up_to_date));
            State { online, version, up_to_date, reason, ..State::default() }
        }
        (None, _) if !zone_is_online => {
            let reason = format!("zone {zone} is offline; this is what it said last");
            State { online, reason: Some(reason), ..State::default() }
        }
        (None, Some(holder)) if !zone_is_here && holder != api.store.node().to_string() => {
            State { online, reason: Some(elsewhere(&holder)), ..State::default() }
        }
        (None, _) => {
            let reason = "what it runs is not reported yet".to_owned();
            State { online, reason: Some(reason), ..State::default() }
        }
    }
}

/// A zone knows of another's ingress where it is, not how it is.
fn of_another_zone(api: &Api, ingress: &Resource, zone: &str) -> State {
    let known = || format!("zone {zone} and the global know how it is");
    let reason = api.progress.unused(&ingress.key).unwrap_or_else(known);
    State { unknown: true, reason: Some(reason), ..State::default() }
}

/// Whether a zone without a report is online, and why it has none.
pub(crate) fn unreported(api: &Api, snapshot: &Snapshot, zone: &str) -> Option<(bool, String)> {
    let zone = snapshot.get(&Key::new(Kind::Zone, "", zone))?;
    let State { online, reason, .. } = zone_state(api, snapshot, zone, None);
    Some((online, reason.unwrap_or_default()))
}

/// Which node of the global holds a zone's stream; none: the zone is offline.
fn holder(snapshot: &Snapshot, zone: &str) -> Option<String> {
    let insight = snapshot.get(&Key::new(Kind::ZoneInsight, "", zone))?;
    let insight: ZoneInsight = insight.decode().ok()?;
    let open = insight.subscriptions.into_iter().rev().find(|s| s.is_open())?;
    Some(open.global_instance_id)
}

fn elsewhere(node: &str) -> String {
    format!("node {node} of the global holds the zone's stream, and does not answer this one")
}

fn behind(progress: &ZoneProgress) -> String {
    if let Some(pending) = progress.pending.as_ref().filter(|_| progress.behind == 0) {
        return pending.clone();
    }
    let Some(Laggard { mesh, name, version, reason }) = progress.laggards.first() else {
        return format!("what was written after version {} is on its way", progress.received);
    };
    let why = if reason.is_empty() { "it has not confirmed yet" } else { reason };
    let mesh = if mesh.is_empty() { String::new() } else { format!(" of mesh {mesh}") };
    if *version == 0 {
        return format!("proxy {name}{mesh}: {why}");
    }
    format!("the proxy furthest behind, {name}{mesh}, runs version {version}: {why}")
}

fn insight_key(key: &Key) -> Option<Key> {
    match key.kind() {
        Kind::Zone => Some(Key::new(ZoneInsight::KIND, "", key.name())),
        Kind::Dataplane => Some(Key::new(DataplaneInsight::KIND, key.mesh(), key.name())),
        _ => None,
    }
}

/// The spec alone. One that can't be read shows as an empty one, as everywhere.
fn plain(resource: &Resource) -> Value {
    let Spec::Json(json) = &resource.spec else { return Value::Object(Map::new()) };
    serde_json::from_str(json).unwrap_or_else(|_| Value::Object(Map::new()))
}

#[cfg(test)]
mod tests;
