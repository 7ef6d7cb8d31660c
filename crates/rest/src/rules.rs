//! The effect of policies on one proxy, and the proxies that one policy selects.

use std::collections::{BTreeMap, BTreeSet};

use higuma_api::List;
use higuma_api::insight::{AffectedProxy, MatchedAttachment, MatchedPolicies};
use higuma_api::plan::ProxyRef;
use higuma_model::{Kind, Resource, rfc3339};
use http::StatusCode;
use serde_json::{Value, json};

use crate::error::{Action, ApiError};
use crate::index::{TITLE, evaluate, with_index, zone_of};
use crate::read::{self, find_by_name};
use crate::response::ApiResponse;
use crate::routes::Call;

/// Kuma's name for a Dataplane that is not a built-in gateway.
const SIDECAR: &str = "SidecarDataplane";

/// `GET …/dataplanes/{name}/_rules`
pub(crate) async fn rules(Call { api, params, parts, .. }: Call) -> Result<ApiResponse, ApiError> {
    let (state, _) = read::snapshot(&api, Action::Get, &parts.uri).await?;
    let dataplane = find_by_name(&state, &params.key())?.clone();
    let zone = zone_of(&dataplane).to_owned();
    let body = with_index(&api, &state, &zone, params.key().mesh(), move |index| {
        higuma_xds::rules(index, &dataplane)
    })
    .await?;
    let conflict = |problem| {
        ApiError::new(StatusCode::CONFLICT, TITLE, format!("{problem}")).at(state.version())
    };
    Ok(ApiResponse { body: body.map_err(conflict)?, ..ApiResponse::ok(state.version(), ()) })
}

fn meta(resource: &Resource) -> Value {
    let key = &resource.key;
    json!({"type": key.kind(), "mesh": key.mesh(), "name": key.name(), "labels": resource.labels,
        "creationTime": rfc3339(resource.created), "modificationTime": rfc3339(resource.modified)})
}

/// `GET …/dataplanes/{name}/policies`
pub(crate) async fn policies(
    Call { api, params, parts, .. }: Call,
) -> Result<ApiResponse, ApiError> {
    let (state, _) = read::snapshot(&api, Action::Get, &parts.uri).await?;
    let dataplane = find_by_name(&state, &params.key())?.clone();
    let key = dataplane.key.clone();
    let found = with_index(&api, &state, zone_of(&dataplane), dataplane.key.mesh(), move |it| {
        it.world().attachments(&key)
    })
    .await?;
    let items = found.into_iter().map(|(attachment, keys)| {
        let mut matched_policies = BTreeMap::<_, Vec<_>>::new();
        for policy in keys.iter().filter_map(|key| state.get(key)) {
            matched_policies.entry(policy.key.kind().to_string()).or_default().push(meta(policy));
        }
        MatchedAttachment { attachment, matched_policies }
    });
    let items: Vec<_> = items.collect();
    Ok(ApiResponse::ok(
        state.version(),
        MatchedPolicies { kind: SIDECAR.to_owned(), total: items.len(), items },
    ))
}

/// `GET …/{policy}/{name}/dataplanes`
pub(crate) async fn dataplanes(call: Call) -> Result<ApiResponse, ApiError> {
    let (version, List { total, items, next }) = selected(call).await?;
    Ok(ApiResponse::ok(
        version,
        List { total, items: items.into_iter().map(|(it, _)| it).collect(), next },
    ))
}

/// `GET …/{policy}/{name}/_resources/dataplanes`
pub(crate) async fn dataplane_resources(call: Call) -> Result<ApiResponse, ApiError> {
    let (version, List { total, items, next }) = selected(call).await?;
    Ok(ApiResponse::ok(
        version,
        List { total, items: items.into_iter().map(|(_, it)| it).collect(), next },
    ))
}

/// Returns a page of the Dataplanes that a policy selects, each also with its metadata.
async fn selected(
    Call { api, params, parts, .. }: Call,
) -> Result<(u64, List<(AffectedProxy, Value)>), ApiError> {
    let (state, query) = read::snapshot(&api, Action::List, &parts.uri).await?;
    let (policy, indexes) =
        (find_by_name(&state, &params.key())?.key.clone(), api.slots.indexes.clone());
    evaluate(&api, move || {
        let zones: BTreeSet<_> =
            state.in_mesh(Kind::Dataplane, policy.mesh()).map(|it| zone_of(it)).collect();
        let mut keys = Vec::new();
        for zone in zones {
            keys.extend(indexes.get(&state, zone, policy.mesh()).world().selected_by(&policy));
        }

        let proxies =
            keys.iter().filter_map(|key| state.get(key)).filter(|proxy| query.matches(proxy));
        let List { total, items, next } = read::page(&parts, &query, proxies.collect())?;
        let items = items.into_iter().map(|proxy| {
            let (key, zone) = (&proxy.key, zone_of(proxy));
            let all = indexes.get(&state, zone, key.mesh()).world().attachments(key).into_iter();
            let affected = AffectedProxy {
                kind: SIDECAR.to_owned(),
                dataplane: ProxyRef {
                    mesh: key.mesh().to_owned(),
                    zone: zone.to_owned(),
                    name: key.name().to_owned(),
                },
                display_name: proxy.name_at_owner().to_owned(),
                attachments: all
                    .filter(|(_, policies)| policies.contains(&policy))
                    .map(|(it, _)| it)
                    .collect(),
            };
            (affected, meta(proxy))
        });
        Ok((state.version(), List { total, items: items.collect(), next }))
    })
    .await?
}
