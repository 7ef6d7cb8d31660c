//! `GET /_check`: the health of the deployment, as far as this node can see it. It needs no quorum.

mod clocks;
mod global_access;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use higuma_api::check::{Check, Checks, Finding, Status};
use higuma_api::cluster::{Cluster, Member};
use higuma_api::progress::{Laggard, Notice, Propagation, SkippedResource, ZoneProgress};
use higuma_api::query::{Query, QueryError, RetainedResources, Versions, ZoneHealth};
use higuma_api::quota::QuotaUsage;
use higuma_kubernetes::Watcher;
use higuma_model::spec::ZoneInsight;
use higuma_model::{
    Key, Kind, Owner, Role, Snapshot, labels, unenforced_permissions, unmatched_references,
};
use higuma_store::{ProbedCluster, WriteError};

use crate::api::{Api, now};
use crate::error::ApiError;
use crate::index::{evaluate, zone_of};
use crate::response::ApiResponse;
use crate::routes::Call;
use crate::{cluster, expiry, progress};

/// Maximum number of findings listed per check.
const MAX_FINDINGS: usize = 20;
/// The lag in log entries from which a member is reported. Less is normal under load.
const MAX_LAG: u64 = 1_000;
/// The sum of a member's round trip and sync time, in milliseconds, from which it is reported. A
/// write through a follower can take twice as long, and times out after five seconds.
const SLOW_MEMBER_MS: f64 = 1_000.0;
/// The free part of the state quota, in bytes, below which a typical resource no longer fits.
const MIN_FREE_QUOTA: u64 = 1 << 10;
/// The length to which a problem that a zone reports is shortened.
const MAX_PROBLEM_CHARS: usize = 300;
const OFFLINE_ZONE_FIX: &str = "start its control plane and check its log; if the zone was revoked, issue it a new certificate or delete it";

type HealthReply = Result<ZoneHealth, QueryError>;

/// The checks whose results do not depend on the caller. Concurrent requests share them.
#[derive(Clone)]
pub(crate) struct Measurement {
    /// The version of the state that they refer to.
    version: u64,
    checks: Vec<Check>,
}

fn finding(status: Status, message: String, fix: &str) -> Finding {
    Finding { status, message, fix: Some(fix.to_owned()).filter(|fix| !fix.is_empty()) }
}

pub(crate) async fn check(call: Call) -> Result<ApiResponse, ApiError> {
    let api = &call.api;
    let Measurement { version, mut checks } = api.slots.check.run(measure(api), has_failed).await?;

    let mut findings = credentials(expiry::notices(api, &call.caller()));
    if let Some(error) = &api.roles.borrow().reload_error {
        let reason = if call.caller().is_admin() {
            error.to_string()
        } else {
            "failed to load roles".to_owned()
        };
        let message = format!("node {}: {reason}", api.store.node());
        findings.push(finding(
            Status::Fail,
            message,
            "correct the file; until then the previous roles apply",
        ));
    }
    checks.push(summarize("credentials", "no credential is rejected or about to expire", findings));

    let status = checks.iter().map(|check| check.status).max().unwrap_or(Status::Pass);
    Ok(ApiResponse::ok(version, Checks { status, checks }))
}

fn has_failed(result: &Result<Measurement, ApiError>) -> bool {
    let Ok(measurement) = result else { return true };
    measurement.checks.iter().any(|check| check.status > Status::Warning)
}

async fn measure(api: &Api) -> Result<Measurement, ApiError> {
    let started = now();
    let state = api.store.snapshot();
    let policies = evaluate(api, {
        let state = state.clone();
        let safe_mode = api.safe_mode;
        move || if safe_mode { vec![safe_mode_finding()] } else { policies(&state) }
    });
    let (probed, (), versions, health, global_access, policies) = tokio::join!(
        api.store.probe_cluster(),
        api.progress.refresh(),
        versions(api, &state),
        zone_health(api, &state),
        global_access::check(api, &state),
        policies
    );
    let ProbedCluster { cluster, write_error } = probed;

    let clocks = clocks::check(api, &cluster, &health, &(started..=now()));
    let cluster = cluster::describe(api, &cluster);
    let propagation = progress::propagation(api);
    let checks = vec![
        summarize(
            "quorum",
            "the control plane commits writes and has all of its members",
            quorum(&cluster, write_error.as_deref()),
        ),
        summarize(
            "storage",
            "no member's state has diverged, and the members have free disk space",
            [storage(&cluster), quota(api, &state)].concat(),
        ),
        summarize("clocks", "the clocks of all control planes agree", clocks),
        summarize(
            "zones",
            "every zone is online and in sync",
            [zones(api, &propagation, health), global_access].concat(),
        ),
        summarize(
            "ingresses",
            "every zone with proxies has a connected ingress",
            ingresses(api, &state),
        ),
        summarize(
            "versions",
            "all components run the same version",
            [member_versions(&cluster), versions].concat(),
        ),
        summarize(
            "proxies",
            "every proxy is connected and has accepted its configuration",
            proxies(&propagation),
        ),
        summarize(
            "resources",
            "every stored resource is in effect",
            [
                skipped(&propagation),
                unsynced(api, &state),
                unwatched(api),
                undeleted(api, &state),
                leftovers(api, &state),
            ]
            .concat(),
        ),
        summarize(
            "quotas",
            "no mesh, zone or namespace is near a quota",
            tenant_quotas(api, &state),
        ),
        summarize(
            "policies",
            "the services, tags and proxies that policies select exist",
            policies?,
        ),
    ];
    Ok(Measurement { version: state.version(), checks })
}

/// Builds a check that lists the worst findings.
fn summarize(name: &str, description: &str, mut findings: Vec<Finding>) -> Check {
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.status));
    let omitted = findings.split_off(findings.len().min(MAX_FINDINGS));
    if let Some(worst) = omitted.first() {
        findings.push(finding(worst.status, format!("and {} more", omitted.len()), ""));
    }

    let status = findings.first().map_or(Status::Pass, |finding| finding.status);
    Check { name: name.to_owned(), description: description.to_owned(), status, findings }
}

fn quorum(cluster: &Cluster, write_error: Option<&WriteError>) -> Vec<Finding> {
    let voters = || cluster.members.iter().filter(|member| member.votes);
    let (total, reachable) = (voters().count(), voters().filter(|it| it.state.is_some()).count());
    let mut findings = Vec::new();
    if 2 * reachable <= total {
        let message =
            format!("only {reachable} of {total} voting members are reachable, so writes fail");
        findings.push(finding(
            Status::Fail,
            message,
            "start the other members; if they are lost, see `higuma cluster force-new`",
        ));
    } else if !voters().any(|member| member.state.is_some() && cluster.leader == Some(member.id)) {
        findings.push(finding(
            Status::Fail,
            "there is no leader".to_owned(),
            "an election takes about a second: check again",
        ));
    }

    if let Some(error) = write_error {
        let message = format!("a test write through node {} failed: {error}", cluster.node);
        findings.push(finding(Status::Fail, message, "run `higuma cluster status` for details"));
    }
    if let Some(tolerance) = cluster.failure_tolerance {
        let message = match tolerance {
            1 => "the cluster tolerates 1 failure".to_owned(),
            _ => format!("the cluster tolerates {tolerance} failures"),
        };
        if tolerance == 0 && total > 1 {
            let fix = "a cluster needs three healthy voters to survive a failure";
            findings.push(finding(Status::Warning, message, fix));
        } else {
            findings.push(finding(Status::Pass, message, ""));
        }
    }
    findings.extend(cluster.members.iter().filter_map(member_health));
    findings
}

fn member_health(member: &Member) -> Option<Finding> {
    let Member { id, address, .. } = member;
    let Some(state) = &member.state else {
        let error = member.error.as_deref().unwrap_or_default();
        let message = format!("node {id} ({address}) is unreachable: {error}");
        let fix = "start it, or replace it with `higuma cluster replace`";
        return Some(finding(Status::Fail, message, fix));
    };

    let mut status = Status::Pass;
    let mut details = Vec::new();
    if let Some(round_trip) = member.round_trip_ms {
        details.push(format!("round trip {round_trip} ms"));
    }
    if let Some(sync) = member.sync_ms {
        details.push(format!("sync {sync} ms"));
    }
    if member.round_trip_ms.unwrap_or(0.0) + member.sync_ms.unwrap_or(0.0) > SLOW_MEMBER_MS {
        status = Status::Warning;
    }
    if state.lag > MAX_LAG {
        status = Status::Warning;
        details.push(format!("{} log entries behind", state.lag));
    }
    if let Some(problem) = &member.problem {
        status = if member.votes { Status::Fail } else { Status::Warning };
        details.push(problem.clone());
    }
    if details.is_empty() {
        return None;
    }

    let fix = if status == Status::Pass { "" } else { "check its disk and network" };
    Some(finding(status, format!("node {id}: {}", details.join(", ")), fix))
}

fn quota(api: &Api, state: &Snapshot) -> Vec<Finding> {
    let free = api.quotas.total().saturating_sub(state.bytes());
    if free >= api.quotas.total() / 10 {
        return Vec::new();
    }

    let status = if free < MIN_FREE_QUOTA { Status::Fail } else { Status::Warning };
    let message = format!(
        "resources use {} of the quota of {} bytes, and writes that exceed it fail",
        state.bytes(),
        api.quotas.total()
    );
    vec![finding(status, message, "delete unused resources, or raise --state-quota")]
}

fn storage(cluster: &Cluster) -> Vec<Finding> {
    let diverged = cluster.diverged.iter().map(|it| {
        let message = format!("nodes {:?} differ at version {}", it.members, it.version);
        finding(
            Status::Fail,
            message,
            "take a backup, then replace the node that differs from the others",
        )
    });
    let low =
        cluster.members.iter().filter(|member| member.state.as_ref().is_some_and(|it| it.disk.low));
    let low = low.map(|it| {
        finding(
            Status::Fail,
            format!("the disk of node {} is nearly full", it.id),
            "free some space",
        )
    });
    diverged.chain(low).collect()
}

/// Asks the leader of each zone for its problems.
async fn zone_health(api: &Api, state: &Snapshot) -> BTreeMap<String, HealthReply> {
    let mut queries = Vec::new();
    for zone in expiry::zones(api, state) {
        queries.push(async move {
            let reply = api.query(&zone, &Query::Health).await;
            (zone, reply)
        });
    }
    join_all(queries).await.into_iter().collect()
}

/// Reports the problems of a zone's link to the global, as seen from inside that zone.
fn global_link(name: &str, health: HealthReply) -> Option<Finding> {
    let health = match health {
        Ok(health) => health,
        Err(error) => return Some(unknown_health(name, &error)),
    };

    if let Some(reason) = &health.fenced {
        return Some(fenced(name, reason));
    }
    let Some(error) = &health.global_error else {
        return match &health.sync_problem {
            Some(problem) => Some(out_of_sync(name, problem)),
            None => retained(name, &health),
        };
    };
    let message = format!("cannot sync with the global control plane: {error}");
    let fix = "proxies keep working, but policies and other zones are not updated until it is back";
    Some(finding(Status::Fail, message, fix))
}

fn out_of_sync(name: &str, problem: &str) -> Finding {
    let message = format!("zone {name} is not in sync: {}", shorten(problem));
    let fix = "check again after a large change or an outage; otherwise, see the zone's log";
    finding(Status::Fail, message, fix)
}

/// Returns the Kubernetes watches of a global node. A zone reports on its own with its health.
fn global_watcher(api: &Api) -> Option<&Watcher> {
    api.kubernetes.as_ref().filter(|_| api.role.zone().is_none())
}

fn unwatched(api: &Api) -> Vec<Finding> {
    let Some(problem) = global_watcher(api).and_then(Watcher::problem) else {
        return Vec::new();
    };
    let message = format!("node {}: {}", api.store.node(), shorten(&problem));
    vec![finding(Status::Fail, message, "check that `kubectl get KIND --all-namespaces` works")]
}

/// A standalone zone reports the same as a part of its health.
fn undeleted(api: &Api, state: &Snapshot) -> Vec<Finding> {
    let Some(watcher) = global_watcher(api) else { return Vec::new() };
    let Some(problem) = watcher.undeleted_mesh(state) else { return Vec::new() };
    vec![finding(Status::Fail, problem, "also delete the policies that zones own in it")]
}

fn leftovers(api: &Api, state: &Snapshot) -> Vec<Finding> {
    let Some(watcher) = &api.kubernetes else { return Vec::new() };
    let Some(leftovers) = watcher.leftovers(state) else { return Vec::new() };
    vec![finding(Status::Fail, leftovers.problem, &leftovers.remedy)]
}

/// Reports resources that the zone still uses, although their owners may have deleted them.
fn retained(name: &str, health: &ZoneHealth) -> Option<Finding> {
    let message = shorten(&health.retained.describe(name)?);
    Some(finding(Status::Warning, message, &RetainedResources::remedy(name)))
}

fn unknown_health(name: &str, error: &QueryError) -> Finding {
    let error = shorten(&error.to_string());
    let message = format!("the leader of zone {name} did not report its health: {error}");
    finding(Status::Unknown, message, "run `higuma check` at the zone's leader")
}

fn shorten(text: &str) -> String {
    text.chars().take(MAX_PROBLEM_CHARS).collect()
}

fn fenced(name: &str, reason: &str) -> Finding {
    let message = format!("zone {name} is fenced: {reason}");
    finding(Status::Fail, message, "review and run `higuma zone adopt`")
}

/// Reports a zone's failed replicas. Without its health, only the silent ones are known.
fn replicas(name: &str, progress: &ZoneProgress, health: Option<&ZoneHealth>) -> Vec<Finding> {
    let fix = "run `higuma check` in the zone";

    let mut findings = Vec::new();
    if let Some(error) = health.and_then(|health| health.write_error.as_ref()) {
        let message = format!("a test write in zone {name} failed: {}", shorten(error));
        findings.push(finding(Status::Fail, message, fix));
    }

    for replica in &progress.replicas {
        let id = replica.id;
        if replica.silent {
            let message = format!("replica {id} of zone {name} is not responding");
            findings.push(finding(Status::Fail, message, "start or replace it"));
        } else if let Some(problem) = health.and_then(|health| health.replica_problems.get(&id)) {
            let message = format!("replica {id} of zone {name}: {}", shorten(problem));
            findings.push(finding(Status::Fail, message, fix));
        }
    }
    findings
}

fn zones(
    api: &Api,
    propagation: &Propagation,
    mut health: BTreeMap<String, HealthReply>,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    // The check of the quorum covers this node's own replicas.
    if let Some(name) = api.role.zone()
        && let Some(own) = health.remove(&**name)
    {
        findings.extend(global_link(name, own));
    }

    for (name, zone) in propagation.unreported.iter() {
        let (status, state) = match (zone.excluded, zone.online) {
            (true, _) => (Status::Warning, "is not connected"),
            (_, true) => (Status::Unknown, "has no report"),
            (_, false) => (Status::Fail, "is offline"),
        };
        let fix = if status == Status::Fail { OFFLINE_ZONE_FIX } else { "" };
        findings.push(finding(status, format!("zone {name} {state}: {}", zone.reason), fix));
    }
    for (name, zone) in &propagation.zones {
        if api.role == Role::Global
            && let Some(reason) = &zone.fenced
        {
            findings.push(fenced(name, reason));
        }
        if let Some(rejected) = &zone.rejected {
            findings.push(finding(Status::Fail, format!("zone {name}: {rejected}"), ""));
        }

        let health = match health.get(name) {
            Some(Ok(health)) => Some(health),
            // An older release lacks the query, and the check of the versions reports that release.
            Some(Err(QueryError::Unsupported)) | None => None,
            // A fenced zone answers no queries.
            Some(Err(_)) if api.role == Role::Global && zone.fenced.is_some() => None,
            Some(Err(error)) => {
                findings.push(unknown_health(name, error));
                None
            }
        };
        findings.extend(replicas(name, zone, health));
        findings.extend(health.and_then(|health| retained(name, health)));

        if let Some(health) = health.filter(|health| health.fenced.is_none())
            && let Some(problem) = &health.sync_problem
        {
            findings.push(out_of_sync(name, problem));
        }
    }
    findings
}

fn ingresses(api: &Api, state: &Snapshot) -> Vec<Finding> {
    let zones = |kind| {
        state
            .of_kind(kind)
            .filter(|it| !it.is_silent())
            .map(|it| zone_of(it))
            .collect::<BTreeSet<_>>()
    };
    let (with_proxies, with_ingress) = (zones(Kind::Dataplane), zones(Kind::ZoneIngress));
    let is_multizone =
        with_proxies.union(&with_ingress).count() > 1 && !matches!(api.role, Role::Standalone(_));
    let missing = with_proxies.difference(&with_ingress).filter(|_| is_multizone);
    let describe = |zone| {
        format!("zone {zone} has no connected ingress, so other zones cannot call its services")
    };
    missing
        .map(|zone| {
            finding(Status::Warning, describe(zone), "run `higuma ingress run` in the zone")
        })
        .collect()
}

fn member_versions(cluster: &Cluster) -> Vec<Finding> {
    let supported =
        || cluster.members.iter().filter_map(|it| Some((it.id, it.state.as_ref()?.supports)));
    let newest = supported().map(|(_, versions)| versions.newest).max();
    let older = supported().filter(|(_, versions)| Some(versions.newest) < newest);
    older
        .map(|(id, _)| {
            finding(
                Status::Warning,
                format!("node {id} runs an older release than its peers"),
                "upgrade it",
            )
        })
        .collect()
}

async fn versions(api: &Api, state: &Arc<Snapshot>) -> Vec<Finding> {
    let own = api.version;
    let skew = |message| {
        finding(
            Status::Warning,
            message,
            "upgrade the global control plane, then the zones, then the proxies",
        )
    };
    let replies = expiry::zones(api, state)
        .into_iter()
        .map(|zone| async move { (api.query(&zone, &Query::Versions).await, zone) });
    let (mut findings, mut envoys) = (Vec::new(), BTreeMap::<String, usize>::new());
    for (reply, zone) in join_all(replies).await {
        let insight = state
            .get(&Key::new(Kind::ZoneInsight, "", &zone))
            .and_then(|it| it.decode::<ZoneInsight>().ok());
        let version =
            insight.and_then(|mut it| Some(it.subscriptions.pop()?.version?.kuma_cp.version));
        findings.extend(
            version
                .filter(|it| it != own)
                .map(|it| skew(format!("zone {zone} runs {it}, and this node {own}"))),
        );
        // The check of the zones reports one that is known to be offline.
        let silent = || finding(Status::Unknown, format!("zone {zone} did not answer in time"), "");
        findings.extend((reply == Err(QueryError::Timeout)).then(silent));
        let Ok(Versions { agents, envoys: more }) = reply else { continue };
        let others = agents.into_iter().filter(|(version, _)| version != own);
        findings.extend(others.map(|(it, count)| {
            skew(format!("{count} proxies in zone {zone} run {it}, and this node {own}"))
        }));
        for (version, count) in more {
            let total = envoys.entry(version).or_default();
            *total = total.saturating_add(count);
        }
    }
    if envoys.len() > 1 {
        let all: Vec<_> = envoys
            .iter()
            .take(MAX_FINDINGS)
            .map(|(version, count)| format!("{version} ({count})"))
            .collect();
        findings.push(finding(
            Status::Warning,
            format!("the proxies run different Envoys: {}", all.join(", ")),
            "",
        ));
    }
    findings
}

fn credentials(notices: Vec<Notice>) -> Vec<Finding> {
    let describe = |Notice { zone, proxy, message, rejected, .. }| {
        let status = if rejected || message.contains(" expired at ") {
            Status::Fail
        } else {
            Status::Warning
        };
        let place = match (&*zone, &*proxy) {
            ("", _) => String::new(),
            (_, "") => format!("zone {zone}: "),
            _ => format!("proxy {proxy} in zone {zone}: "),
        };
        finding(status, place + &message, "")
    };
    notices.into_iter().map(describe).collect()
}

/// Reports a proxy that has a fault or no configuration. One that is only behind is normal during
/// a change.
fn laggard(zone: &str, proxy: &Laggard) -> Option<Finding> {
    let reason = match proxy.reason.as_str() {
        "" if proxy.version > 0 => return None,
        "" => "has not accepted its configuration yet",
        reason => reason,
    };
    let status = if Laggard::is_stuck(reason) { Status::Fail } else { Status::Warning };
    let message = match proxy.mesh.as_str() {
        "" => format!("proxy {} in zone {zone}: {reason}", proxy.name),
        mesh => format!("proxy {} of mesh {mesh} in zone {zone}: {reason}", proxy.name),
    };
    Some(finding(status, message, ""))
}

fn proxies(propagation: &Propagation) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, zone) in &propagation.zones {
        findings.extend(zone.laggards.iter().filter_map(|proxy| laggard(name, proxy)));
        let message =
            format!("zone {name} has {} registered proxies that are not connected", zone.silent);
        findings.extend((zone.silent > 1).then(|| {
            finding(Status::Warning, message, "list them with `higuma inspect dataplanes`")
        }));
    }
    findings
}

fn skipped(propagation: &Propagation) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut zones_by_resource = BTreeMap::<String, Vec<&str>>::new();
    for (name, zone) in &propagation.zones {
        for resource in &zone.skipped {
            if resource.r#type == SkippedResource::NAMESPACE {
                let message =
                    format!("namespace {} of zone {name}: {}", resource.name, resource.reason);
                let fix = "resolve what it names, and then restart the pods that lack a sidecar as the Kubernetes guide describes";
                findings.push(finding(Status::Warning, message, fix));
                continue;
            }
            zones_by_resource.entry(resource.to_string()).or_default().push(name);
        }
    }

    let describe = |(resource, zones): (String, Vec<&str>)| {
        let message = format!("skipped in zone {}: {resource}", zones.join(", "));
        finding(Status::Warning, message, "correct or delete it at its owner")
    };
    findings.extend(zones_by_resource.into_iter().map(describe));
    findings
}

/// Finds the resources that an earlier release has stored with a label that keeps them from every zone.
fn unsynced(api: &Api, state: &Snapshot) -> Vec<Finding> {
    if api.role != Role::Global {
        return Vec::new();
    }

    let mut findings = Vec::new();
    for resource in state.iter().filter(|resource| resource.owner == Owner::Global) {
        if resource.labels.get(labels::KDS_SYNC).is_some_and(|value| value == "disabled") {
            let message = format!("{} is sent to no zone", resource.key);
            let fix = format!("remove its label {}", labels::KDS_SYNC);
            findings.push(finding(Status::Warning, message, &fix));
        }
    }
    findings
}

fn tenant_quotas(api: &Api, state: &Snapshot) -> Vec<Finding> {
    let mut findings = Vec::new();
    for QuotaUsage { scope, name, metric, used, limit, .. } in api.quota_usages(state, |_| true) {
        // Tenants stop at seven eighths of a zone's limits.
        if used >= limit - limit / 5 {
            let message = format!("{scope} {name} uses {used} of its {metric} quota of {limit}");
            let fix = format!("delete unused resources, or raise --quota {scope}/{name}.{metric}");
            findings.push(finding(Status::Warning, message, &fix));
        }
    }
    findings
}

fn safe_mode_finding() -> Finding {
    let message = "this control plane runs in safe mode, and evaluates no resources".to_owned();
    finding(Status::Fail, message, "delete the faulty resource, then restart without --safe-mode")
}

fn policies(state: &Snapshot) -> Vec<Finding> {
    /// The specs of 30,000 Dataplanes of about 500 bytes. The largest meshes are checked last.
    const MAX_PROXY_BYTES: usize = 16 << 20;

    let proxy_bytes = |mesh: &str| -> usize {
        let specs = state.in_mesh(Kind::Dataplane, mesh).filter_map(|proxy| proxy.spec.json());
        specs.map(str::len).sum()
    };
    let mut meshes = Vec::from_iter(state.of_kind(Kind::Mesh).map(|mesh| mesh.key.name()));
    meshes.sort_by_cached_key(|mesh| proxy_bytes(mesh));

    let mut findings = Vec::new();
    let mut total_bytes = 0;
    for mesh in meshes {
        if let Some(message) = unenforced_permissions(state, mesh) {
            findings.push(finding(Status::Warning, message, "set mtls.enabledBackend in the Mesh"));
        }

        total_bytes += proxy_bytes(mesh);
        if total_bytes > MAX_PROXY_BYTES {
            let message =
                format!("the Dataplanes of mesh {mesh} are too large to check its policies");
            findings.push(finding(
                Status::Warning,
                message,
                "`higuma inspect quotas` shows the largest owners",
            ));
            continue;
        }

        let (lines, is_complete) = unmatched_references(state, mesh);
        findings.extend(
            lines
                .into_iter()
                .map(|line| finding(Status::Warning, format!("mesh {mesh}: {line}"), "")),
        );
        let partial = || {
            finding(
                Status::Warning,
                format!("mesh {mesh} has too many policies to check them all"),
                "",
            )
        };
        findings.extend((!is_complete).then(partial));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_mesh_is_skipped_alone() {
        use higuma_model::{Owner, Resource, Spec, testing};

        let mesh = |name| testing::mesh(name).resource(Owner::Global, 1);
        let proxy = testing::dataplane("web").resource(Owner::zone("east"), 1);
        let huge = Resource { spec: Spec::Json(" ".repeat(17 << 20).into()), ..proxy };

        let findings = policies(&testing::snapshot([mesh("default"), mesh("other"), huge]));
        assert_eq!(findings.len(), 1);
        assert!(findings[0].message.contains("mesh default are too large"));
    }

    #[test]
    fn zone_without_health_report_is_unknown() {
        let finding = global_link("east", Err(QueryError::Timeout)).expect("a finding");

        assert_eq!(finding.status, Status::Unknown);
        assert!(finding.message.contains("zone east did not report"), "{}", finding.message);
    }

    #[test]
    fn reports_proxy_without_configuration_but_not_one_that_is_behind() {
        let starting = Laggard { name: "egress-1".to_owned(), ..Laggard::default() };
        let finding = laggard("east", &starting).expect("a finding");
        assert_eq!(finding.status, Status::Warning);
        assert_eq!(
            finding.message,
            "proxy egress-1 in zone east: has not accepted its configuration yet"
        );

        let behind = Laggard { version: 7, ..starting };
        assert!(laggard("east", &behind).is_none());
    }
}
