//! Summaries of meshes and services, and the graph of their traffic.

mod networking;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use higuma_api::insight::{Graph, MeshInsight, Node, ProxyCounts, ServiceInsight, Total};
use higuma_api::query::{Query, QueryError, ZoneTraffic};
use higuma_model::spec::{DataplaneInsight, PROTOCOL_TAG, SERVICE_TAG, ZoneIngress};
use higuma_model::{Key, Kind, Resource, Snapshot, rfc3339};
use http::StatusCode;
use serde_json::Value;

use crate::api::Api;
use crate::error::{Action, ApiError};
use crate::index::{evaluate, zone_of};
use crate::overview::holder;
use crate::read;
use crate::response::ApiResponse;
use crate::routes::Call;
use networking::{Networking, ServiceTags};

/// The proxies and services of a mesh.
#[derive(Default)]
struct Census {
    proxies: ProxyCounts,
    services: BTreeMap<String, Service>,
    /// The proxies without a service, by name and zone.
    clients: BTreeMap<(String, String), ProxyCounts>,
}

#[derive(Default)]
struct Service {
    /// An external service has one entry, with an empty zone.
    zones: BTreeMap<String, ProxyCounts>,
    protocols: BTreeSet<String>,
    kind: Option<&'static str>,
}

/// Counts a proxy, of whose inbounds `ready` of `total` get traffic.
fn count(counts: &mut ProxyCounts, is_connected: bool, (ready, total): (usize, usize)) {
    counts.total += 1;
    *match ready {
        _ if !is_connected => &mut counts.offline,
        _ if ready == total => &mut counts.online,
        0 => &mut counts.offline,
        _ => &mut counts.partially_degraded,
    } += 1;
}

impl Census {
    /// `own_zone` is the zone whose state this is. It knows other zones only by their ingresses.
    fn new(state: &Snapshot, own_zone: Option<&str>, mesh: &str) -> Self {
        let (mut census, mut online_zones) = (Self::default(), BTreeMap::new());
        for proxy in state.in_mesh(Kind::Dataplane, mesh) {
            let Some(networking) = Networking::of(proxy) else { continue };
            let zone = zone_of(proxy);
            let is_zone_online = *online_zones
                .entry(zone)
                .or_insert_with(|| own_zone.is_some() || holder(state, zone).is_some());
            let insight = state.get(&Key::new(Kind::DataplaneInsight, mesh, proxy.key.name()));
            let is_open = insight
                .is_some_and(|it| it.decode::<DataplaneInsight>().is_ok_and(|it| it.is_online()));
            let is_connected = is_zone_online
                && (is_open || proxy.is_mirror())
                && !proxy.is_silent()
                && !proxy.is_starting();
            let health = |service: Option<&str>| {
                let inbounds = networking.inbound.iter().filter(|it| !it.is_unused());
                let inbounds = inbounds
                    .filter(|it| service.is_none() || it.tags.service.as_deref() == service);
                (inbounds.clone().filter(|it| it.is_ready()).count(), inbounds.count())
            };
            count(&mut census.proxies, is_connected, health(None));
            let mut seen = BTreeSet::new();
            let inbounds = networking.inbound.iter().map(|it| (&it.tags, None));
            for (tags, kind) in inbounds
                .chain(networking.gateway.iter().map(|it| (&it.tags, Some("gateway_delegated"))))
            {
                let name = tags.service.as_deref();
                if let Some(counts) = census.add(tags, zone, kind).filter(|_| seen.insert(name)) {
                    count(counts, is_connected, health(name));
                }
            }
            if seen.is_empty() {
                let counts =
                    census.clients.entry((proxy.name_at_owner().to_owned(), zone.to_owned()));
                count(counts.or_default(), is_connected, (0, 0));
            }
        }
        let is_remote =
            |ingress: &&Arc<Resource>| own_zone.is_some_and(|own| own != zone_of(ingress));
        for ingress in state.of_kind(Kind::ZoneIngress).filter(is_remote) {
            let available =
                ingress.decode::<ZoneIngress>().map(|it| it.available_services).unwrap_or_default();
            for service in available.iter().filter(|service| service.mesh == mesh) {
                let tag = |name| service.tags.get(name).cloned();
                let tags = ServiceTags { service: tag(SERVICE_TAG), protocol: tag(PROTOCOL_TAG) };
                census.add(&tags, zone_of(ingress), None);
            }
        }
        for external in [Kind::ExternalService, Kind::MeshExternalService]
            .into_iter()
            .flat_map(|it| state.in_mesh(it, mesh))
        {
            let spec: Value = external
                .spec
                .json()
                .and_then(|it| serde_json::from_str(it).ok())
                .unwrap_or_default();
            let name =
                spec["tags"][SERVICE_TAG].as_str().unwrap_or_else(|| external.name_at_owner());
            let protocol =
                spec["tags"][PROTOCOL_TAG].as_str().or_else(|| spec["match"]["protocol"].as_str());
            let tags = ServiceTags {
                service: Some(name.to_owned()),
                protocol: protocol.map(str::to_owned),
            };
            census.add(&tags, "", Some("external"));
        }
        census
    }

    fn add(
        &mut self,
        tags: &ServiceTags,
        zone: &str,
        kind: Option<&'static str>,
    ) -> Option<&mut ProxyCounts> {
        let service = self.services.entry(tags.service.clone()?).or_default();
        service.protocols.insert(tags.protocol.as_deref().unwrap_or("tcp").to_owned());
        service.kind = service.kind.or(kind);
        Some(service.zones.entry(zone.to_owned()).or_default())
    }
}

async fn census(api: &Api, state: &Arc<Snapshot>, mesh: &str) -> Result<Census, ApiError> {
    let (state, zone, mesh) = (state.clone(), api.role.zone().cloned(), mesh.to_owned());
    evaluate(api, move || Census::new(&state, zone.as_deref(), &mesh)).await
}

async fn mesh_insight(
    api: &Api,
    state: &Arc<Snapshot>,
    mesh: &Resource,
) -> Result<MeshInsight, ApiError> {
    let (name, kinds) =
        (mesh.key.name(), Kind::ALL.into_iter().filter(|kind| kind.info().policy.is_some()));
    let policies =
        kinds.map(|kind| (kind.to_string(), Total { total: state.in_mesh(kind, name).count() }));
    let Census { proxies, services, .. } = census(api, state, name).await?;
    Ok(MeshInsight {
        r#type: "MeshInsight".to_owned(),
        name: name.to_owned(),
        creation_time: rfc3339(mesh.created),
        modification_time: rfc3339(mesh.modified),
        dataplanes: proxies,
        policies: policies.filter(|(_, count)| count.total > 0).collect(),
        services: Total { total: services.len() },
        mtls_mode: state
            .mtls_target(name)
            .and_then(|it| it.mode())
            .map(|it| format!("{it:?}").to_uppercase()),
    })
}

/// `GET /mesh-insights` and `GET /mesh-insights/{mesh}`
pub(crate) async fn meshes(call: Call) -> Result<ApiResponse, ApiError> {
    let (caller, Call { api, params, parts, .. }) = (call.caller(), call);
    let (state, query) = read::snapshot(&api, Action::List, &parts.uri).await?;
    if let Some(mesh) = &params.mesh {
        return Ok(ApiResponse::ok(
            state.version(),
            mesh_insight(&api, &state, read::require_mesh(&state, mesh)?).await?,
        ));
    }
    let can_read = |mesh: &Key| {
        caller.can_read(mesh) && caller.can_read(&Key::new(Kind::Dataplane, mesh.name(), ""))
    };
    let meshes =
        state.of_kind(Kind::Mesh).filter(|mesh| can_read(&mesh.key) && query.matches(mesh));
    let page = read::page(&parts, &query, meshes.collect())?;
    let mut items = Vec::new();
    for mesh in page.items {
        items.push(mesh_insight(&api, &state, mesh).await?);
    }
    Ok(ApiResponse::ok(
        state.version(),
        higuma_api::List { total: page.total, items, next: page.next },
    ))
}

/// `GET /meshes/{mesh}/service-insights` and `GET /meshes/{mesh}/service-insights/{name}`
pub(crate) async fn services(
    Call { api, params, parts, .. }: Call,
) -> Result<ApiResponse, ApiError> {
    let (state, query) = read::snapshot(&api, Action::List, &parts.uri).await?;
    let mesh = read::require_mesh(&state, params.mesh())?;
    let all = census(&api, &state, params.mesh()).await?.services.into_iter();
    let mut all = all.filter(|(name, _)| name.contains(&query.name)).map(|(name, service)| {
        let dataplanes =
            service.zones.values().fold(ProxyCounts::default(), |sum, it| ProxyCounts {
                total: sum.total + it.total,
                online: sum.online + it.online,
                offline: sum.offline + it.offline,
                partially_degraded: sum.partially_degraded + it.partially_degraded,
            });
        ServiceInsight {
            r#type: "ServiceInsight".to_owned(),
            mesh: params.mesh().to_owned(),
            name,
            creation_time: rfc3339(mesh.created),
            modification_time: rfc3339(mesh.modified),
            status: dataplanes.status(),
            dataplanes,
            service_type: service.kind.unwrap_or("internal").to_owned(),
            zones: service.zones.into_keys().filter(|zone| !zone.is_empty()).collect(),
            protocols: service.protocols,
        }
    });
    let Some(name) = &params.name else {
        return Ok(ApiResponse::ok(state.version(), read::page(&parts, &query, all.collect())?));
    };
    let missing = || ApiError::new(StatusCode::NOT_FOUND, Action::Get.title(), "Not found");
    Ok(ApiResponse::ok(
        state.version(),
        all.find(|service| service.name == *name).ok_or_else(missing)?,
    ))
}

/// Returns the traffic of each zone that has Dataplanes in a mesh.
pub(crate) async fn traffic(
    api: &Api,
    state: &Snapshot,
    mesh: &str,
) -> BTreeMap<String, Result<ZoneTraffic, QueryError>> {
    let zones: BTreeSet<_> =
        state.in_mesh(Kind::Dataplane, mesh).map(|it| zone_of(it).to_owned()).collect();
    let query = &Query::Traffic(mesh.to_owned());
    let replies = zones.into_iter().map(|zone| async move {
        let mut traffic = api.query::<ZoneTraffic>(&zone, query).await;
        // A zone cannot speak for another.
        traffic
            .iter_mut()
            .flat_map(|it| &mut it.edges)
            .for_each(|edge| edge.zone.clone_from(&zone));
        (zone, traffic)
    });
    join_all(replies).await.into_iter().collect()
}

/// Returns why a zone's traffic is unknown or incomplete.
pub(crate) fn traffic_gap(traffic: &Result<ZoneTraffic, QueryError>) -> Option<String> {
    match traffic {
        Ok(ZoneTraffic { unreported: 0, .. }) => None,
        Ok(ZoneTraffic { unreported, .. }) => {
            Some(format!("{unreported} proxies need a newer agent to report it"))
        }
        Err(error) => Some(error.to_string()),
    }
}

/// `GET /meshes/{mesh}/_graph`
pub(crate) async fn graph(Call { api, params, .. }: Call) -> Result<ApiResponse, ApiError> {
    let (state, mesh) = (api.store.snapshot(), params.mesh());
    read::require_mesh(&state, mesh)?;
    let (census, traffic) = tokio::join!(census(&api, &state, mesh), traffic(&api, &state, mesh));
    let Census { services, clients, .. } = census?;
    let services = services.into_iter().flat_map(|(name, it)| {
        it.zones.into_iter().map(move |(zone, it)| ((name.clone(), zone), it))
    });
    let node = |((service, zone), dataplanes): (_, ProxyCounts)| Node {
        service,
        zone,
        status: dataplanes.status(),
        dataplanes,
    };
    let graph = Graph {
        nodes: services.chain(clients).map(node).collect(),
        unreported: traffic
            .iter()
            .filter_map(|(zone, it)| Some((zone.clone(), traffic_gap(it)?)))
            .collect(),
        edges: traffic.into_values().flatten().flat_map(|traffic| traffic.edges).collect(),
    };
    Ok(ApiResponse::ok(state.version(), graph))
}
