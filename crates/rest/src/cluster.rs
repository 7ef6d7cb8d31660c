//! What the control plane says of itself.

use std::sync::Arc;

use axum::extract::{Request, State};
use higuma_model::{Resource, Snapshot};
use higuma_store::{Cluster, Member};
use http::StatusCode;
use serde_json::{Value, json};

use crate::answer::Answer;
use crate::api::Shared;
use crate::caller::Caller;

/// `GET /`: who answers. Kuma's fields; strangers learn no more than what it is.
pub(crate) async fn index(State(api): Shared, request: Request) -> Answer {
    if Caller::of(&request.into_parts().0).is_anonymous() {
        return answer(&api, json!({"product": "Higuma"}));
    }
    let body = json!({
        "product": "Higuma",
        "version": api.version,
        "instanceId": api.store.node().to_string(),
        "clusterId": api.store.cluster_id().to_string(),
        "basedOnKuma": "2.13.10",
    });
    answer(&api, body)
}

/// `GET /_cluster`: every member as it says it is.
pub(crate) async fn cluster(State(api): Shared) -> Answer {
    let cluster = api.store.cluster().await;
    let ahead = cluster.last_index();
    let members: Vec<Value> =
        cluster.members.iter().map(|member| described(&cluster, member, ahead)).collect();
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
        "epoch": format!("{:016x}", api.store.own_state().epoch),
        "clusterVersion": snapshot.cluster_version().0,
        "members": members,
        "secrets": secrets(&snapshot),
        "diverged": diverged,
    });
    answer(&api, body)
}

/// How secrets are stored.
fn secrets(snapshot: &Snapshot) -> Value {
    let key = snapshot.encryption().map(|encryption| encryption.key);
    let otherwise = |resource: &&Arc<Resource>| resource.secret().is_some_and(|s| s.key() != key);
    json!({
        "key": key.map(|key| key.to_string()),
        "number": snapshot.secrets().count(),
        "otherwise": snapshot.secrets().filter(otherwise).count(),
    })
}

fn described(cluster: &Cluster, member: &Member, ahead: u64) -> Value {
    match &member.state {
        Ok(state) => json!({
            "id": member.id,
            "address": member.address,
            "votes": member.votes,
            "role": role(cluster, member),
            "term": state.term,
            "version": state.version,
            "epoch": format!("{:016x}", state.epoch),
            "lag": ahead.saturating_sub(state.applied_index),
            "resources": state.resources,
            "hash": state.content.map(|content| format!("{content:032x}")),
            "snapshot": (state.snapshot_bytes > 0)
                .then(|| json!({"version": state.snapshot_version, "bytes": state.snapshot_bytes})),
            "disk": {"free": state.disk_free, "low": state.disk_low},
            "secretsKeys": state.secrets_keys.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "formerSecrets": {
                "log": state.former_secrets_in_log,
                "snapshots": state.former_secrets_in_snapshots,
            },
            "supports": {"oldest": state.supports.oldest.0, "newest": state.supports.newest.0},
            "error": null,
        }),
        Err(why) => json!({
            "id": member.id,
            "address": member.address,
            "votes": member.votes,
            "role": "unreachable",
            "error": why.to_string(),
        }),
    }
}

fn role(cluster: &Cluster, member: &Member) -> &'static str {
    match member {
        _ if cluster.leader == Some(member.id) => "leader",
        Member { votes: true, .. } => "follower",
        Member { votes: false, .. } => "learner",
    }
}

pub(crate) fn answer(api: &crate::Api, body: Value) -> Answer {
    let version = api.store.snapshot().version();
    Answer { status: StatusCode::OK, version, modified_at: None, body, replayed: false }
}
