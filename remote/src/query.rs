//! Answers [queries](Query) from REST, the global control plane and the zone's other replicas.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{join_all, select_ok};
use higuma_api::insight::Edge;
use higuma_api::query::{
    GlobalAccess, ProxyId, ProxyStatus, Query, QueryError, Reply, RetainedResources, Versions,
    ZoneHealth, ZoneTraffic, decode_reply, encode, parse,
};
use higuma_kds::{ClientState, retained_resources};
use higuma_model::spec::Presence;
use higuma_model::{Key, Kind};
use higuma_store::NodeId;
use higuma_store::ProbedCluster;
use prost::bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};

use crate::leader::global::GlobalSync;
use crate::view::View;
use crate::zone::Zone;

/// The part of a query's timeout that is left after the other replicas have had their time.
const REPLY_RESERVE: Duration = Duration::from_secs(1);
/// Half the timeout of a health query.
const INDEX_TIMEOUT: Duration = Duration::from_secs(4);
/// Leaves room for escaping within the limit of a KDS message.
const MAX_REPLY_BYTES: usize = 6 << 20;
/// The number of retained resources that are named. The rest are only counted.
const MAX_RETAINED_NAMES: usize = 3;

fn key(ProxyId { scope, name }: &ProxyId) -> Key {
    Key::proxy(scope, name)
}

pub(crate) fn serve_peers(zone: &Arc<Zone>) {
    // The zone owns the store, so a strong reference would be a cycle.
    let weak = Arc::downgrade(zone);
    zone.store.set_call_handler(move |request: Bytes| {
        let (zone, query) = (weak.upgrade(), serde_json::from_slice::<Query>(&request).ok());
        async move {
            let Some(zone) = zone else { return Bytes::new() };
            let Some(query) = query else {
                return zone.mirroring.answer_peer(&request).unwrap_or_default().into();
            };
            encode(&answer_locally(&zone, &query).await).into()
        }
    });
}

pub(crate) async fn answer_global(zone: &Arc<Zone>, query: &[u8]) -> Vec<u8> {
    let Ok(query) = serde_json::from_slice::<Query>(query) else { return Vec::new() };
    let reply =
        timeout(query.timeout(), answer(zone, &query)).await.unwrap_or(Err(QueryError::Timeout));
    let too_large = QueryError::Failed("the reply is too large".to_owned());
    encode(&reply.and_then(|it| (it.len() <= MAX_REPLY_BYTES).then_some(it).ok_or(too_large)))
        .into_bytes()
}

/// Answers for the whole zone.
pub(crate) async fn answer(zone: &Arc<Zone>, query: &Query) -> Reply {
    match query {
        Query::Trace(_) | Query::Receive(_) | Query::ProbeGlobal | Query::Retained => {
            answer_locally(zone, query).await
        }
        Query::Health | Query::Uploaded => match zone.store.leader() {
            Some(leader) if leader != zone.store.node() => {
                let reply = zone.store.call_peer(leader, encode(query).into()).await;
                decode_reply(&reply.ok_or(QueryError::ZoneUnavailable)?)
            }
            _ => answer_locally(zone, query).await,
        },
        Query::Agent(proxy, _) if zone.agents.get(&key(proxy)).is_some() => {
            answer_locally(zone, query).await
        }
        Query::Agent(..) => {
            let calls = peers(zone).into_iter().map(|peer| {
                Box::pin(async move {
                    let reply = call_peer(zone, peer, query).await;
                    Some(reply).filter(|it| *it != Err(QueryError::ProxyUnavailable)).ok_or(())
                })
            });
            let calls: Vec<_> = calls.collect();
            let found = if calls.is_empty() { None } else { select_ok(calls).await.ok() };
            found.map_or(Err(QueryError::ProxyUnavailable), |(reply, _)| reply)
        }
        Query::Proxies(_) => Ok(encode(&gather::<Vec<ProxyStatus>>(zone, query).await?.concat())),
        Query::GlobalAccess => {
            let replicas = gather_by_node::<GlobalAccess>(zone, query).await?;
            Ok(encode(&BTreeMap::from_iter(replicas)))
        }
        Query::Versions => {
            let mut total = Versions::default();
            for Versions { agents, envoys } in gather(zone, query).await? {
                for (all, part) in [(&mut total.agents, agents), (&mut total.envoys, envoys)] {
                    part.into_iter()
                        .for_each(|(version, count)| *all.entry(version).or_default() += count);
                }
            }
            Ok(encode(&total))
        }
        Query::Traffic(mesh) => {
            let (responders, parts): (Vec<_>, _) =
                gather_by_node(zone, query).await?.into_iter().unzip();
            let mut total = merge_traffic(parts);
            total.unreported += proxies_elsewhere(zone, mesh, &responders);
            Ok(encode(&total))
        }
        Query::ZoneToken(request, user) => {
            let api = zone.api.get().and_then(Weak::upgrade).ok_or(QueryError::ZoneUnavailable)?;
            Box::pin(higuma_rest::zone_token_for_global(&api, request.clone(), user)).await
        }
    }
}

fn merge_traffic(parts: Vec<ZoneTraffic>) -> ZoneTraffic {
    let (mut total, mut edges) = (ZoneTraffic::default(), BTreeMap::<_, Edge>::new());
    for part in parts {
        total.bind_outbounds.extend(part.bind_outbounds);
        total.unreported += part.unreported;
        for edge in part.edges {
            let add = |known: &mut Edge| {
                known.rates += edge.rates;
                known.to_zones.extend(edge.to_zones.iter().cloned());
            };
            edges.entry((edge.from.clone(), edge.to.clone())).and_modify(add).or_insert(edge);
        }
    }
    ZoneTraffic { edges: edges.into_values().collect(), ..total }
}

/// Returns the other replicas that respond.
pub(crate) fn peers(zone: &Zone) -> Vec<NodeId> {
    let peers = zone.replicas.as_ref().map(|replicas| replicas.view().peers).unwrap_or_default();
    peers.iter().filter(|(_, peer)| !peer.is_silent(Instant::now())).map(|(id, _)| *id).collect()
}

pub(crate) async fn call_peer(zone: &Zone, peer: NodeId, query: &Query) -> Reply {
    let reply = zone.store.call_peer(peer, encode(query).into()).await;
    decode_reply(&reply.ok_or(QueryError::ProxyUnavailable)?)
}

/// Counts the proxies of a mesh that are connected to none of these replicas, but to another.
fn proxies_elsewhere(zone: &Zone, mesh: &str, replicas: &[NodeId]) -> usize {
    let snapshot = zone.store.snapshot();
    let proxies = snapshot.in_mesh(Kind::Dataplane, mesh);
    let streams =
        proxies.filter_map(|it| snapshot.get(&Presence::key(&it.key))?.decode::<Presence>().ok());
    streams.filter(|stream| !replicas.contains(&NodeId::from(stream.replica))).count()
}

async fn gather<T: DeserializeOwned>(
    zone: &Arc<Zone>,
    query: &Query,
) -> Result<Vec<T>, QueryError> {
    Ok(gather_by_node(zone, query).await?.into_iter().map(|(_, result)| result).collect())
}

/// Returns the results of this replica and of the peers that answer in time.
async fn gather_by_node<T: DeserializeOwned>(
    zone: &Arc<Zone>,
    query: &Query,
) -> Result<Vec<(NodeId, T)>, QueryError> {
    let peer_timeout = query.timeout().saturating_sub(REPLY_RESERVE);
    let others = peers(zone).into_iter().map(|peer| async move {
        Some((peer, timeout(peer_timeout, call_peer(zone, peer, query)).await.ok()?))
    });
    let (own, others) = tokio::join!(answer_locally(zone, query), join_all(others));
    let others =
        others.into_iter().flatten().filter_map(|(peer, reply)| Some((peer, parse(reply).ok()?)));
    Ok([(zone.store.node(), parse(own)?)].into_iter().chain(others).collect())
}

/// Answers for this replica and the proxies that are connected to it.
async fn answer_locally(zone: &Arc<Zone>, query: &Query) -> Reply {
    match query {
        Query::Agent(proxy, inner) => {
            let agent = zone.agents.get(&key(proxy)).ok_or(QueryError::ProxyUnavailable)?;
            let reply = timeout(query.timeout(), agent.query(inner)).await;
            reply.unwrap_or(Err(QueryError::Timeout))
        }
        Query::Health => Ok(encode(&health(zone).await)),
        Query::ProbeGlobal => {
            let global = zone.global.get().ok_or(QueryError::Unsupported)?;
            Ok(encode(&global.can_sync(&zone.name).await))
        }
        Query::Uploaded => {
            let global = zone.global.get().ok_or(QueryError::Unsupported)?;
            Ok(encode(&global.has_uploaded(zone).await))
        }
        Query::GlobalAccess => {
            let global = zone.global.get().ok_or(QueryError::Unsupported)?;
            let access = global.access(zone).await;
            Ok(encode(&access.map_err(|error| QueryError::Failed(error.to_string()))?))
        }
        _ => evaluate(zone, query).await,
    }
}

/// Makes a test write and returns the zone's problems. Only the leader knows all of them.
async fn health(zone: &Zone) -> ZoneHealth {
    let sync_problem = async { zone.global.get()?.confirm_sync(zone).await.err() };
    let (probed, sync_problem, index_problem) =
        tokio::join!(zone.store.probe_cluster(), Box::pin(sync_problem), index_problem(zone));
    let watch_problem = zone.kubernetes.as_ref().and_then(|watcher| {
        watcher.problem().or_else(|| watcher.undeleted_mesh(&zone.store.snapshot()))
    });
    let sync_problem = sync_problem.or(index_problem).or(watch_problem);

    let sync_problem = zone.safe_mode.then(|| crate::start::SAFE_MODE.to_owned()).or(sync_problem);

    let ProbedCluster { cluster, write_error } = probed;
    let write_error = write_error.map(|error| error.to_string());
    let retained = retained(zone);
    let mut health = ZoneHealth { write_error, sync_problem, retained, ..ZoneHealth::default() };

    match zone.global.get().and_then(GlobalSync::state) {
        Some(ClientState::Connecting { last_error }) => health.global_error = last_error,
        Some(ClientState::Fenced { reason }) => health.fenced = Some(reason),
        Some(ClientState::Syncing | ClientState::Synced { .. }) | None => {}
    }

    for (id, time) in cluster.wall_times() {
        health.replica_times.insert(id, time.0);
    }
    for (id, member) in cluster.health.members {
        if let Some(problem) = member.describe_problem() {
            health.replica_problems.insert(id, problem);
        }
    }
    health
}

/// Waits until the stored changes are indexed. Until then, no proxy counts as behind.
async fn index_problem(zone: &Zone) -> Option<String> {
    let stored = zone.store.snapshot().version();
    let mut views = zone.views.clone();
    let late_part = |view: &View| {
        let versions = view.versions();
        if versions.latest.local < stored {
            return Some("the zone".to_owned());
        }
        let (mesh, _) = versions.detached.iter().find(|(_, versions)| versions.local < stored)?;
        Some(format!("mesh {mesh}"))
    };

    timeout(INDEX_TIMEOUT, views.wait_for(|view| late_part(view).is_none())).await.err()?;
    let part = late_part(&views.borrow())?;
    Some(format!(
        "it has been indexing a change of {part} for over {INDEX_TIMEOUT:?}, and updates none of its proxies meanwhile; \
         `higuma inspect quotas` shows the largest owners"
    ))
}

fn retained(zone: &Zone) -> RetainedResources {
    let snapshot = zone.store.snapshot();
    let mut retained = RetainedResources::default();
    for resource in retained_resources(&zone.name, &snapshot) {
        retained.total += 1;
        if retained.first.len() < MAX_RETAINED_NAMES {
            let kind = resource.key.kind();
            let name = resource.display_name();
            retained.first.push(format!("{kind} {name} of {}", resource.owner));
        }
    }
    retained
}

/// Answers a query about the proxies or the resources on the blocking pool.
async fn evaluate(zone: &Arc<Zone>, query: &Query) -> Reply {
    let (zone, query) = (zone.clone(), query.clone());
    let evaluation = higuma_rest::run_limited(move || {
        let view = zone.views.borrow().clone();
        Ok(match &query {
            Query::Trace(call) => {
                encode(&view.world.trace(&Key::new(Kind::Dataplane, &call.mesh, &call.proxy), call))
            }
            Query::Receive(arrival) => encode(&view.world.receive(arrival)),
            Query::Proxies(ids) => {
                let status = |id| Some(zone.agents.get(&key(id))?.status(&view.world));
                encode(&ids.iter().filter_map(status).collect::<Vec<_>>())
            }
            Query::Traffic(mesh) => encode(&zone.agents.traffic(&view.world, mesh)),
            Query::Versions => encode(&zone.agents.versions()),
            Query::Retained => encode(&retained(&zone)),
            Query::Agent(..)
            | Query::ZoneToken(..)
            | Query::Health
            | Query::ProbeGlobal
            | Query::Uploaded
            | Query::GlobalAccess => {
                return Err(QueryError::Unsupported);
            }
        })
    });
    evaluation.await.map_err(|error| QueryError::Failed(error.to_string()))?
}
