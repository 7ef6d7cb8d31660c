//! Server and cluster status.

use std::sync::Arc;

use axum::extract::{Request, State};
use higuma_model::{Resource, Snapshot};
use higuma_store::{Cluster, Member};
use http::StatusCode;
use serde_json::{Value, json};

use crate::api::Shared;
use crate::caller::Caller;
use crate::response::ApiResponse;

/// `GET /`: server information with Kuma's fields. Unauthenticated clients get only the product
/// name.
pub(crate) async fn index(State(api): Shared, request: Request) -> ApiResponse {
    if Caller::from_request(&request.into_parts().0).is_anonymous() {
        return respond(&api, json!({"product": "Higuma"}));
    }
    let body = json!({
        "product": "Higuma",
        "version": api.version,
        "instanceId": api.store.node().to_string(),
        "clusterId": api.store.cluster_id().to_string(),
        "basedOnKuma": "2.13.10",
    });
    respond(&api, body)
}

/// `GET /_cluster`: the status that each member reports.
pub(crate) async fn cluster(State(api): Shared) -> ApiResponse {
    let cluster = api.store.cluster().await;
    let last_index = cluster.last_index();
    let members: Vec<Value> =
        cluster.members.iter().map(|member| member_json(&cluster, member, last_index)).collect();
    let diverged = cluster.divergences();
    let diverged: Vec<Value> =
        diverged.iter().map(|d| json!({"version": d.version, "members": d.members})).collect();
    let snapshot = api.store.snapshot();
    let body = json!({
        "clusterId": cluster.id.to_string(),
        "node": cluster.node,
        "leader": cluster.leader,
        "term": cluster.term,
        "version": snapshot.version(),
        "epoch": format!("{:016x}", api.store.local_state().epoch),
        "clusterVersion": snapshot.cluster_version().0,
        "members": members,
        "secrets": secrets(&snapshot),
        "diverged": diverged,
    });
    respond(&api, body)
}

/// Summarizes the encryption of stored secrets.
fn secrets(snapshot: &Snapshot) -> Value {
    let key = snapshot.encryption().map(|encryption| encryption.key);
    let uses_other_key =
        |resource: &&Arc<Resource>| resource.secret().is_some_and(|s| s.key() != key);
    json!({
        "key": key.map(|key| key.to_string()),
        "number": snapshot.secrets().count(),
        "otherwise": snapshot.secrets().filter(uses_other_key).count(),
    })
}

fn member_json(cluster: &Cluster, member: &Member, last_index: u64) -> Value {
    match &member.state {
        Ok(state) => json!({
            "id": member.id,
            "address": member.address,
            "votes": member.is_voter,
            "role": role(cluster, member),
            "term": state.term,
            "version": state.version,
            "epoch": format!("{:016x}", state.epoch),
            "lag": last_index.saturating_sub(state.applied_index),
            "resources": state.resources,
            "hash": state.content_hash.map(|content| format!("{content:032x}")),
            "snapshot": (state.snapshot_bytes > 0)
                .then(|| json!({"version": state.snapshot_version, "bytes": state.snapshot_bytes})),
            "disk": {"free": state.disk_free, "low": state.disk_low},
            "secretsKeys": state.secrets_keys.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "formerSecrets": {
                "log": state.stale_secrets_in_log,
                "snapshots": state.stale_secrets_in_snapshots,
            },
            "supports": {"oldest": state.supported_versions.oldest.0, "newest": state.supported_versions.newest.0},
            "error": null,
        }),
        Err(error) => json!({
            "id": member.id,
            "address": member.address,
            "votes": member.is_voter,
            "role": "unreachable",
            "error": error.to_string(),
        }),
    }
}

fn role(cluster: &Cluster, member: &Member) -> &'static str {
    match member {
        _ if cluster.leader == Some(member.id) => "leader",
        Member { is_voter: true, .. } => "follower",
        Member { is_voter: false, .. } => "learner",
    }
}

pub(crate) fn respond(api: &crate::Api, body: Value) -> ApiResponse {
    let version = api.store.snapshot().version();
    ApiResponse { status: StatusCode::OK, version, modified_at: None, body, replayed: false }
}
