//! Server and cluster status.

use std::sync::Arc;
use std::time::Duration;

use higuma_api::cluster::{
    Cluster, Disk, Divergence, FormerSecrets, Member, MemberRole, MemberState, Secrets,
    SnapshotFile, SupportedVersions,
};
use higuma_api::{PolicyType, ResourceType, ResourceTypes, Server};
use higuma_model::{Author, Kind, Resource, Snapshot, Violation};
use serde::{Deserialize, Serialize};

use crate::api::Api;
use crate::error::{Action, ApiError};
use crate::path::read_only_reason;
use crate::response::ApiResponse;
use crate::routes::Call;

/// kumactl connects to another product only if its version contains this word.
const PREVIEW: &str = "preview";

#[derive(Deserialize)]
struct ClusterQuery {
    #[serde(default)]
    probe: bool,
}

/// Returns server information with Kuma's fields. Unauthenticated clients get only the product name.
pub(crate) async fn index(call: Call) -> ApiResponse {
    let (api, product) = (&call.api, "Higuma".to_owned());
    if call.caller().is_anonymous() {
        return respond(api, Server { product, version: PREVIEW.to_owned(), ..Server::default() });
    }
    let server = Server {
        product,
        version: format!("{}+{PREVIEW}", api.version),
        instance_id: api.store.node().to_string(),
        cluster_id: api.store.cluster_id().to_string(),
        based_on_kuma: "2.13.10".to_owned(),
        gui: "/gui".to_owned(),
        zone: api.role.zone().map(ToString::to_string),
    };
    respond(api, server)
}

/// Lists the kinds that users and proxies write.
pub(crate) async fn resource_types(Call { api, .. }: Call) -> ApiResponse {
    let describe = |kind: Kind| ResourceType {
        name: kind.to_string(),
        path: kind.path().to_owned(),
        scope: format!("{:?}", kind.scope()),
        short_name: kind.short_name().unwrap_or_default().to_owned(),
        singular_display_name: kind.to_string(),
        plural_display_name: kind.path().to_owned(),
        read_only: read_only_reason(kind).is_some() || api.role.check_writable(kind).is_err(),
        include_in_federation: kind != Kind::Zone && kind.info().author != Author::Zone,
        policy: kind.info().policy.map(|policy| PolicyType { is_target_ref: !policy.is_legacy() }),
    };
    let kinds = Kind::ALL.into_iter().filter(|kind| kind.info().author != Author::ControlPlane);
    respond(&api, ResourceTypes { resources: kinds.map(describe).collect() })
}

/// Returns the status that each member reports. With `?probe=true`, the members first test their
/// disks and their links to each other.
pub(crate) async fn cluster(Call { api, parts, .. }: Call) -> Result<ApiResponse, ApiError> {
    let query =
        axum::extract::Query::<ClusterQuery>::try_from_uri(&parts.uri).map_err(|error| {
            let violation = Violation { field: "probe".to_owned(), reason: error.body_text() };
            ApiError::invalid(Action::Get, vec![violation])
        })?;

    // Without a quorum, the tests would only add their timeouts.
    let mut cluster = api.store.cluster().await;
    if query.probe && cluster.health.failure_tolerance.is_some() {
        let probed = api.store.probe_cluster().await;
        cluster = probed.cluster;
        if let Some(error) = probed.write_error {
            let member = cluster.health.members.entry(cluster.node).or_default();
            let problem = format!("a test write through it failed: {error}");
            member.problem.get_or_insert(problem);
        }
    }
    Ok(respond(&api, describe(&api, &cluster)))
}

pub(crate) fn describe(api: &Api, cluster: &higuma_store::Cluster) -> Cluster {
    let snapshot = api.store.snapshot();
    let diverged = cluster.divergences().into_iter();
    Cluster {
        cluster_id: cluster.id.to_string(),
        node: cluster.node,
        leader: cluster.leader,
        term: cluster.term,
        version: snapshot.version(),
        epoch: format!("{:016x}", api.store.local_state().epoch),
        cluster_version: snapshot.cluster_version().0,
        failure_tolerance: cluster.health.failure_tolerance,
        members: cluster.members.iter().map(|it| member(cluster, it)).collect(),
        secrets: secrets(&snapshot),
        diverged: diverged
            .map(|it| Divergence { version: it.version, members: it.members.into_iter().collect() })
            .collect(),
    }
}

/// Summarizes the encryption of stored secrets.
fn secrets(snapshot: &Snapshot) -> Secrets {
    let key = snapshot.encryption().map(|encryption| encryption.key);
    let uses_other_key =
        |resource: &&Arc<Resource>| resource.secret().is_some_and(|s| s.key() != key);
    Secrets {
        key: key.map(|key| key.to_string()),
        number: snapshot.secrets().count(),
        otherwise: snapshot.secrets().filter(uses_other_key).count(),
    }
}

fn member(cluster: &higuma_store::Cluster, member: &higuma_store::Member) -> Member {
    let state = member.state.as_ref().ok().map(|state| MemberState {
        term: state.term,
        version: state.version,
        epoch: format!("{:016x}", state.epoch),
        lag: cluster.last_index().saturating_sub(state.applied_index),
        resources: state.resources,
        hash: state.content_hash.map(|content| format!("{content:032x}")),
        snapshot: (state.snapshot_bytes > 0).then_some(SnapshotFile {
            version: state.snapshot_version,
            bytes: state.snapshot_bytes,
        }),
        disk: Disk { free: state.disk_free, low: state.disk_low },
        secrets_keys: state.secrets_keys.iter().map(ToString::to_string).collect(),
        former_secrets: FormerSecrets {
            log: state.stale_secrets_in_log,
            snapshots: state.stale_secrets_in_snapshots,
        },
        supports: SupportedVersions {
            oldest: state.supported_versions.oldest.0,
            newest: state.supported_versions.newest.0,
        },
    });
    let role = match member.is_voter {
        _ if state.is_none() => MemberRole::Unreachable,
        _ if cluster.leader == Some(member.id) => MemberRole::Leader,
        true => MemberRole::Follower,
        false => MemberRole::Learner,
    };
    let error = member.state.as_ref().err().map(ToString::to_string);

    let health = cluster.health.members.get(&member.id).cloned().unwrap_or_default();
    Member {
        id: member.id,
        address: member.address.clone(),
        votes: member.is_voter,
        role,
        state,
        error,
        round_trip_ms: health.round_trip.map(milliseconds),
        sync_ms: health.sync_time.map(milliseconds),
        problem: health.describe_problem(),
    }
}

/// Converts a duration to milliseconds with one decimal.
fn milliseconds(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 10_000.0).round() / 10.0
}

pub(crate) fn respond(api: &Api, body: impl Serialize) -> ApiResponse {
    ApiResponse::ok(api.store.snapshot().version(), body)
}
