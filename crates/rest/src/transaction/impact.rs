//! `POST /_plan`: what a transaction would do to proxies and calls. Nothing is written.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_api::PolicyRef;
use higuma_api::plan::Plan;
use higuma_api::query::ZoneTraffic;
use higuma_model::{
    Key, Kind, MAX_BULK_OPERATIONS, MAX_OPERATIONS, Origin, Resource, Role, Snapshot, labels,
    plan_warnings,
};
use higuma_store::Consistency;
use higuma_xds::{MeshImpact, ZoneChange};
use serde::Deserialize;

use super::{ACTION, Query, TransactionRequest, authorize, request, violation};
use crate::api::now;
use crate::error::ApiError;
use crate::index::{Indexes, evaluate, zone_of};
use crate::insight::{traffic, traffic_gap};
use crate::permission::RequiredPermission;
use crate::response::ApiResponse;
use crate::roles::MeshScope;
use crate::routes::Call;
use crate::{body, read};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PlanQuery {
    #[serde(default)]
    strict: bool,
    /// A mesh whose stored shadow policies count as enforced.
    shadow: Option<String>,
}

/// The traffic of each zone, by mesh.
type Traffic = BTreeMap<String, BTreeMap<String, ZoneTraffic>>;

pub(crate) async fn plan(call: Call) -> Result<ApiResponse, ApiError> {
    let (caller, Call { api, parts, body, .. }) = (call.caller(), call);
    let invalid = |violations| ApiError::invalid(ACTION, violations);
    let query = axum::extract::Query::try_from_uri(&parts.uri)
        .map_err(|it| invalid(vec![violation("", it.body_text())]))?;
    let PlanQuery { strict, shadow } = query.0;
    body::require_json(&parts.headers)?;
    let body = body::read(body).await?;

    let _turn = api.start_change(&caller, body.len()).await?;
    let body = body::json(&body)?;
    let limit = if caller.is_admin() { MAX_BULK_OPERATIONS } else { MAX_OPERATIONS };
    let ops = match shadow.is_some() && body == serde_json::json!({"operations": []}) {
        true => Vec::new(),
        false => request::parse(body, &api.role, strict, limit).map_err(invalid)?,
    };
    authorize(&caller, &ops)?;
    let written: Vec<Key> = ops.iter().map(|op| op.key.clone()).collect();
    let meshes: BTreeSet<&str> =
        written.iter().filter_map(Key::owning_mesh).chain(shadow.as_deref()).collect();
    let missing = meshes.iter().find_map(|it| {
        RequiredPermission::inspect(&MeshScope::Mesh((*it).to_owned())).missing(&caller)
    });
    missing.map_or(Ok(()), |reason| Err(ApiError::forbidden(&caller, reason)))?;

    let before =
        api.store.read(Consistency::Linearizable).await.map_err(|error| (ACTION, error))?;
    shadow.as_ref().map(|mesh| read::require_mesh(&before, mesh)).transpose()?;
    let mut plan = Plan { version: before.version(), ..Plan::default() };
    let mut after = Snapshot::clone(&before);
    if !ops.is_empty() {
        let query = Query { dry_run: true, strict, disable_mtls: true, bulk: false };
        let request = TransactionRequest {
            caller: caller.clone(),
            ops,
            query,
            idempotency_key: None,
            origin: Origin::default(),
        };
        let admitted = request.plan(&api, &before, now()).await?;
        plan.operations = admitted.preview(&request, &before)?.0;
        (after, plan.warnings) = (admitted.after, admitted.warnings);
    }
    if !caller.is_admin() {
        // The effect would reveal whether the new value equals the stored one.
        let secrets = written.iter().filter(|key| key.kind() == Kind::Secret);
        for stored in secrets.filter_map(|key| before.get(key)) {
            after.put(Arc::new(Resource {
                modified_at: after.version(),
                ..Resource::clone(stored)
            }));
            plan.unchecked
                .push(format!("the effect of {}, which only administrators can read", stored.key));
        }
    }
    plan.shadow = enforce_shadow(&mut after, |key| {
        written.contains(key) || shadow.as_deref() == Some(key.mesh())
    });
    let mut by_mesh = Traffic::new();
    for mesh in meshes {
        let zones = traffic(&api, &before, mesh).await;
        let gaps = zones.iter().filter_map(|(zone, it)| {
            Some(format!("the traffic of zone {zone}: {}", traffic_gap(it)?))
        });
        plan.unchecked.extend(gaps);
        by_mesh.insert(
            mesh.to_owned(),
            zones.into_iter().map(|(zone, it)| (zone, it.unwrap_or_default())).collect(),
        );
    }
    if matches!(api.role, Role::Zone(_)) {
        plan.unchecked.push(
            "the proxies of other zones, and their calls: run the plan at the global control plane. \
             For a zone's own policy, apply it here as a shadow policy, and use `plan --shadow` there"
                .to_owned(),
        );
    }
    let unscoped = written.iter().filter(|key| key.owning_mesh().is_none());
    plan.unchecked
        .extend(unscoped.map(|key| format!("the effect of {key}, which belongs to no mesh")));
    let indexes = api.slots.indexes.clone();
    let plan =
        evaluate(&api, move || compare(&indexes, [&before, &after], (&written, &by_mesh), plan))
            .await?;
    Ok(ApiResponse::ok(plan.version, plan))
}

fn compare(
    indexes: &Indexes,
    [before, after]: [&Snapshot; 2],
    (written, traffic): (&[Key], &Traffic),
    mut plan: Plan,
) -> Plan {
    for (mesh, zones) in traffic {
        let mut impact = MeshImpact::new(mesh);
        for (zone, traffic) in zones {
            let old = indexes.get(before, zone, mesh);
            let new = old.advance(after);
            impact.add_zone(&ZoneChange { worlds: [old.world(), new.world()], traffic }, &mut plan);
        }
        impact.finish(&mut plan);
    }
    plan.warnings.extend(plan_warnings(before, after, written));
    plan
}

/// Removes the shadow label from the selected policies, and returns them.
fn enforce_shadow(state: &mut Snapshot, is_selected: impl Fn(&Key) -> bool) -> Vec<PolicyRef> {
    let kinds = Kind::ALL.into_iter().filter(|kind| kind.info().is_target_ref_policy());
    let policies = kinds
        .flat_map(|kind| state.of_kind(kind))
        .filter(|it| it.has_shadow_label() && is_selected(&it.key));
    let policies: Vec<Resource> = policies.map(|policy| Resource::clone(policy)).collect();
    let enforce = |mut policy: Resource| {
        let (name, zone) = (
            policy.name_at_owner().to_owned(),
            Some(zone_of(&policy).to_owned()).filter(|it| !it.is_empty()),
        );
        let reference = PolicyRef { r#type: policy.key.kind().to_string(), name, zone };
        policy.labels.remove(labels::EFFECT);
        state.put(Arc::new(policy));
        reference
    };
    policies.into_iter().map(enforce).collect()
}
