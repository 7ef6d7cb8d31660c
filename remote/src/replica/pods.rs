//! The tasks of a zone that runs on Kubernetes.
//!
//! A pod's proxy is registered because it has a stream, as on a VM. The API server only tells what the
//! proxy is, and the last known state stays in effect while it is down.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use higuma_kubernetes::{Cluster, Importer, POD_UID_LABEL, PodError, Progress, Target, Watcher};
use higuma_model::spec::DataplaneInsight;
use higuma_model::{Key, Kind, QuotaExceeded, Rejection, Resource, Snapshot, quota_remedy};
use higuma_rest::{Api, stateful_set};
use higuma_serve::{Readiness, Tasks, run_blocking};
use higuma_store::Store;
use higuma_xds::Versions;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::flags::RunArgs;
use crate::leader::wait_for_leadership;
use crate::replica::authn::Principal;
use crate::replica::connected::{ConnectedProxy, ProxyTable};
use crate::replica::handshake::{AdmissionError, check_document};
use crate::replica::pod_changes::{Comparison, PodChanges};
use crate::replica::registrar::plan::insight_key;
use crate::replica::verified::{VerifiedProxy, VerifyError};
use crate::zone::Zone;

/// Interval between searches for the proxies of deleted pods.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// The longest time that a pod stays ready for lack of a replacement. Shorter than the time for which `POST /drained`
/// waits.
const WAIT_TIMEOUT: Duration = Duration::from_secs(4);
/// The longest time that a pod's new port waits for an acknowledgment. The pod that it replaces must wait longer.
const ACK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a pod keeps a port that its Service no longer uses, and so its connections, identity and permissions.
const FORMER_PORT_LIFETIME: Duration = Duration::from_secs(3600);
/// Interval between searches for such ports.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between attempts to admit the changes of pods that were rejected, or whose namespace is full.
const ADMISSION_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between checks of whether changed pods are stored and acknowledged. Each acknowledgment is too often.
const CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Starts watching the cluster. Returns `None` outside Kubernetes.
pub(crate) async fn watch(
    args: &RunArgs,
    store: &Store,
    ready: &watch::Sender<Readiness>,
    tasks: &mut Tasks,
) -> anyhow::Result<Option<Watcher>> {
    if args.kubernetes.pod_index.is_some() {
        tasks.spawn("members", stateful_set::replace_members(store.clone(), tasks.token()).map(Ok));
    }
    let Some(placement) = args.kubernetes.placement(args.role(), &args.global, args.quotas())
    else {
        return Ok(None);
    };
    let watcher = Watcher::new(placement).await?;
    tasks.spawn("Kubernetes", watcher.clone().run(ready.clone(), tasks.token()));
    Ok(Some(watcher))
}

/// Keeps the connected proxies in line with their pods, until the zone stops. It applies each of the `ceilings` once
/// it knows which pods have changed before that.
pub(crate) async fn follow(
    zone: Arc<Zone>,
    ceilings: watch::Receiver<Versions>,
) -> anyhow::Result<()> {
    let following = async { follow_pods(&zone, started(&zone).await, ceilings).await };
    zone.stop.run_until_cancelled(following).await;
    Ok(())
}

/// Imports objects whenever this replica leads, until the zone stops. It must not wait for [`follow`].
pub(crate) async fn import(zone: Arc<Zone>, api: Arc<Api>) -> anyhow::Result<()> {
    let earlier_pods = pod_uids(&zone.store.snapshot());
    let leading = async { lead(&zone, started(&zone).await, &api, &earlier_pods).await };
    zone.stop.run_until_cancelled(leading).await;
    Ok(())
}

fn pod_uids(snapshot: &Snapshot) -> BTreeSet<String> {
    let kinds = Kind::ALL.into_iter().filter(|kind| kind.is_proxy());
    let proxies = kinds.flat_map(|kind| snapshot.of_kind(kind));
    proxies.filter_map(|proxy| proxy.labels.get(POD_UID_LABEL).cloned()).collect()
}

/// Waits until the zone has started. Never returns outside Kubernetes.
async fn started(zone: &Zone) -> &Watcher {
    let Some(watcher) = &zone.kubernetes else { return std::future::pending().await };
    zone.start.wait().await;
    watcher
}

/// Fails if the caller is a pod that no longer defines a proxy, and so has no identity to renew.
pub(super) fn check_current(zone: &Zone, caller: &Principal) -> Result<(), Status> {
    match VerifiedProxy::for_pod(zone, caller, Progress::Stored) {
        Some(Err(VerifyError::Pod(error @ PodError::Unknown(_)))) => {
            Err(Status::unauthenticated(error.to_string()))
        }
        Some(Err(VerifyError::Invalid(violations))) => {
            Err(Status::invalid_argument(Rejection::Invalid(violations).to_string()))
        }
        _ => Ok(()),
    }
}

async fn follow_pods(
    zone: &Zone,
    watcher: &Watcher,
    mut ceilings: watch::Receiver<Versions>,
) -> Infallible {
    let mut clusters = watcher.cluster();
    let mut tables = zone.connected.watch();
    let mut snapshots = zone.store.watch();

    let mut previous_cluster = Cluster::default();
    let mut previous_table = ProxyTable::default();
    let mut previous_time = Instant::now();
    let mut waiting = BTreeMap::<Key, Wait>::new();
    let mut not_admitted = BTreeSet::new();
    let mut queue = NamespaceQueue::default();
    let mut next_retry = Instant::now();
    let mut changes = PodChanges::new(zone.acks.clone());
    let mut next_poll = Instant::now();
    let mut next_expiry = Instant::now() + EXPIRY_INTERVAL;

    loop {
        // The cluster must be at least as new as this.
        let ceiling = *ceilings.borrow_and_update();
        let cluster = clusters.borrow_and_update().clone();
        let table = tables.borrow_and_update().clone();
        let now = Instant::now();

        let mut keys = cluster.changed_proxies(&previous_cluster);
        let omitted = cluster.changed_omitted_proxies(&previous_cluster);
        if !omitted.is_empty() {
            keys.extend(table.keys().filter(|key| omitted.contains(key.name())).cloned());
        }
        // A new stream may have been verified against an earlier state.
        keys.extend(table.changed_since(&previous_table));
        let has_new_snapshot = snapshots.borrow_and_update().has_changed();
        for (key, wait) in &waiting {
            let has_acknowledged = now >= next_poll
                && wait.progress == Progress::Stored
                && progress_before(wait.deadline, now, zone, key) != Progress::Stored;
            if has_new_snapshot
                || has_acknowledged
                || (previous_time..=now).contains(&wait.deadline)
            {
                keys.insert(key.clone());
            }
        }
        if now >= next_retry {
            keys.append(&mut not_admitted);
            next_retry = now + ADMISSION_RETRY_INTERVAL;
        }
        if now >= next_expiry {
            keys.extend(with_expired_ports(zone, &table));
            next_expiry = now + EXPIRY_INTERVAL;
        }
        if now >= next_poll {
            keys.extend(changes.poll(&zone.store.snapshot()));
            next_poll = now + CHANGE_POLL_INTERVAL;
        }

        for key in &keys {
            changes.begin(key);
        }
        zone.acks.set_ceiling(ceiling);
        queue.extend(keys);

        run_blocking(|| {
            for key in queue.next_round() {
                let deadline =
                    waiting.remove(&key).map_or(now + WAIT_TIMEOUT, |wait| wait.deadline);
                let progress = progress_before(deadline, now, zone, &key);
                let snapshot = zone.store.snapshot();
                let state = table
                    .get(&key)
                    .map_or(PodState::Settled, |proxy| refresh(zone, proxy, progress));

                let refreshed = tables.borrow().get(&key).cloned();
                let comparison = refreshed.map_or(Comparison::Absent, |proxy| {
                    compare(&proxy, state, &cluster, &snapshot)
                });
                changes.record(&key, comparison);

                if state == PodState::Waiting {
                    waiting.insert(key, Wait { deadline, progress });
                } else if state == PodState::NotAdmitted
                    || matches!(comparison, Comparison::Differs { .. })
                {
                    // Other pods may use up a quota before the registrar gets to this one.
                    not_admitted.insert(key);
                }
            }
        });
        previous_cluster = cluster;
        previous_table = table;
        previous_time = now;

        let deadlines = waiting.values().map(|wait| wait.deadline);
        let next = deadlines.filter(|deadline| now < *deadline).min();
        // Neither sender is dropped before the zone.
        tokio::select! {
            _ = clusters.changed() => {}
            _ = tables.changed() => {}
            Ok(()) = ceilings.changed() => {}
            () = sleep_until(next_poll), if !changes.is_empty() || next.is_some() => {}
            Ok(()) = snapshots.changed(), if !waiting.is_empty() => snapshots.mark_changed(),
            () = tokio::task::yield_now(), if !queue.is_empty() => {}
            () = sleep_until(next.unwrap_or(now)), if next.is_some() => {}
            () = sleep_until(next_expiry) => {}
            () = sleep_until(next_retry), if !not_admitted.is_empty() => {}
        }
    }
}

/// A pod that [waits](higuma_kubernetes::PodProxy::is_waiting).
struct Wait {
    deadline: Instant,
    /// With which it was last derived.
    progress: Progress,
}

/// Returns the progress of a pod that stops waiting at `deadline`.
fn progress_before(deadline: Instant, now: Instant, zone: &Zone, key: &Key) -> Progress {
    if now >= deadline {
        return Progress::Overdue;
    }

    let waited = WAIT_TIMEOUT.saturating_sub(deadline - now);
    match progress_of(zone, key) {
        Progress::Stored if waited >= ACK_TIMEOUT => Progress::Acknowledged,
        progress => progress,
    }
}

fn progress_of(zone: &Zone, key: &Key) -> Progress {
    let snapshot = zone.store.snapshot();
    let Some(stored) = snapshot.get(key) else { return Progress::Stored };
    let acknowledged = zone.acks.proxies().acknowledged(key);
    if acknowledged.is_none_or(|applied| applied.local < stored.modified_at) {
        return Progress::Stored;
    }

    let age_millis = u64::try_from(crate::zone::now().0 - stored.modified.0).unwrap_or_default();
    if Duration::from_millis(age_millis) < FORMER_PORT_LIFETIME {
        Progress::Acknowledged
    } else {
        Progress::Settled
    }
}

fn with_expired_ports(zone: &Zone, table: &ProxyTable) -> Vec<Key> {
    let has_expired = |key: &&Key| {
        table.get(key).is_some_and(|proxy| proxy.verified.has_former_ports())
            && progress_of(zone, key) == Progress::Settled
    };
    table.keys().filter(has_expired).cloned().collect()
}

/// The proxies to derive again. Namespaces take turns, because each decides how often its pods change.
#[derive(Default)]
struct NamespaceQueue {
    by_namespace: BTreeMap<String, VecDeque<Key>>,
    queued: BTreeSet<Key>,
}

impl NamespaceQueue {
    /// How many proxies of one namespace a round has.
    const BATCH_SIZE: usize = 8;

    fn is_empty(&self) -> bool {
        self.queued.is_empty()
    }

    fn extend(&mut self, keys: impl IntoIterator<Item = Key>) {
        for key in keys {
            if self.queued.insert(key.clone()) {
                let (_, namespace) = key.name().rsplit_once('.').unwrap_or_default();
                self.by_namespace.entry(namespace.to_owned()).or_default().push_back(key);
            }
        }
    }

    /// Removes the oldest proxies of each namespace.
    fn next_round(&mut self) -> Vec<Key> {
        let mut round = Vec::new();
        for keys in self.by_namespace.values_mut() {
            round.extend(keys.drain(..keys.len().min(Self::BATCH_SIZE)));
        }

        self.by_namespace.retain(|_, keys| !keys.is_empty());
        for key in &round {
            self.queued.remove(key);
        }
        round
    }
}

/// What a pod's proxy depends on, besides its cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PodState {
    Settled,
    /// It must be derived again when the store changes, or when it acknowledges its Dataplane.
    Waiting,
    /// It must be derived again periodically.
    NotAdmitted,
}

/// Compares the proxy of a pod with its Dataplane in `snapshot`.
fn compare(
    proxy: &ConnectedProxy,
    state: PodState,
    cluster: &Cluster,
    snapshot: &Snapshot,
) -> Comparison {
    let verified = &proxy.verified;
    let Some(pod) = verified.principal().pod() else { return Comparison::Absent };
    let Some(stored) = snapshot.get(verified.key()).filter(|_| !proxy.is_leaving()) else {
        return Comparison::Absent;
    };

    // A rejected Service has no inbound that a policy could miss.
    let has_services = state == PodState::NotAdmitted || verified.is_registered(snapshot);
    let stored_at = stored.modified_at;
    if has_services && verified.has_labels_of(stored) && !cluster.omits_pod(pod) {
        Comparison::Matches { stored_at }
    } else {
        Comparison::Differs { stored_at }
    }
}

/// Derives the proxy of a pod again.
fn refresh(zone: &Zone, proxy: &ConnectedProxy, progress: Progress) -> PodState {
    let principal = proxy.verified.principal();
    match VerifiedProxy::for_pod(zone, principal, progress).filter(|_| !proxy.is_leaving()) {
        Some(Ok(verified)) => return replace(zone, proxy, verified),
        Some(Err(VerifyError::Pod(PodError::Unknown(_)))) => remove(zone, proxy),
        Some(Err(VerifyError::Invalid(violations))) => {
            let key = proxy.verified.key();
            tracing::warn!(proxy = %key, ?violations, "a change has made a pod's proxy invalid");
            if has_released_address(zone, key) {
                remove(zone, proxy);
            }
            zone.fanout.replan(key);
        }
        _ => {}
    }
    PodState::Settled
}

/// Removes a proxy from the mesh, until its agent is admitted again.
fn remove(zone: &Zone, proxy: &ConnectedProxy) {
    zone.connected.withdraw(proxy.verified.key(), proxy.stream);
    zone.fanout.replan(proxy.verified.key());
}

fn has_released_address(zone: &Zone, key: &Key) -> bool {
    let Some(watcher) = &zone.kubernetes else { return false };
    let cluster = watcher.cluster().borrow().clone();
    zone.store.snapshot().get(key).is_some_and(|stored| cluster.has_released_address(stored))
}

fn replace(zone: &Zone, proxy: &ConnectedProxy, mut verified: Arc<VerifiedProxy>) -> PodState {
    let admission = check_document(zone, &verified.document().unpack());
    if matches!(admission, Err(AdmissionError::Rejected(_)))
        && has_released_address(zone, verified.key())
    {
        remove(zone, proxy);
        return PodState::Settled;
    }

    let mut state = PodState::Settled;
    let mut needs_plan = false;
    match admission {
        Ok(()) => {}
        Err(AdmissionError::Full(error)) => {
            Arc::make_mut(&mut verified).add_problem(over_quota_problem(&error));
            state = PodState::NotAdmitted;
            // The certificate must follow the pod's labels, even if its stored Dataplane cannot.
            needs_plan = verified.document() != proxy.verified.document();
        }
        Err(AdmissionError::Rejected(rejection)) => {
            // A running pod can lose parts of its identity, but gain none that a new pod would be denied.
            let limited = Arc::make_mut(&mut verified);
            if limited.limit_identity_to(&proxy.verified) {
                limited.add_problem(format!(
                    "the pod's new Services or labels are rejected: {rejection}"
                ));
                state = PodState::NotAdmitted;
            }
            needs_plan = verified.uris() != proxy.verified.uris();
        }
    }
    if verified.is_waiting() {
        state = PodState::Waiting;
    }

    needs_plan |= verified.problems() != proxy.verified.problems();
    zone.connected.update(proxy.stream, verified);
    if needs_plan {
        zone.fanout.replan(proxy.verified.key());
    }
    state
}

/// Omits the current total, because each change of a proxy's problems costs a plan.
fn over_quota_problem(error: &QuotaExceeded) -> String {
    let reason = match &error.account {
        Some(account) => format!(
            "{account} would exceed its {} quota of {}; {}",
            error.metric.name(),
            error.metric.format(error.limit),
            quota_remedy(account.scope, &account.name, error.metric)
        ),
        None => "the zone is full; an administrator can raise --state-quota".to_owned(),
    };
    format!("the pod's new Services or labels are rejected: {reason}")
}

async fn lead(
    zone: &Zone,
    watcher: &Watcher,
    api: &Api,
    earlier_pods: &BTreeSet<String>,
) -> Infallible {
    loop {
        wait_for_leadership(zone, true).await;
        tokio::select! {
            never = Importer::run(watcher, api) => return never,
            never = remove_withdrawn_names(zone, watcher, api) => return never,
            never = sweep(zone, watcher, api, earlier_pods) => return never,
            () = wait_for_leadership(zone, false) => {}
        }
    }
}

/// Removes the disconnected proxies of pods that were deleted or lost their IP, since their addresses will be reused.
///
/// `earlier_pods` has the UIDs that were stored when this replica started. Its list of pods cannot be too old for those,
/// so they need not wait until they count as disconnected.
async fn sweep(
    zone: &Zone,
    watcher: &Watcher,
    api: &Api,
    earlier_pods: &BTreeSet<String>,
) -> Infallible {
    let is_earlier = |proxy: &Resource| {
        proxy.labels.get(POD_UID_LABEL).is_some_and(|uid| earlier_pods.contains(uid))
    };

    loop {
        let (snapshot, cluster) = (zone.store.snapshot(), watcher.cluster().borrow().clone());
        let proxies =
            Kind::ALL.into_iter().filter(|it| it.is_proxy()).flat_map(|it| snapshot.of_kind(it));
        let own = proxies.filter(|proxy| proxy.owner == zone.role.owner());
        let gone = own.filter(|proxy| {
            let has_moved = proxy.is_silent() && cluster.has_released_address(proxy);
            has_moved
                || (cluster.is_deleted(proxy)
                    && (is_earlier(proxy) || is_offline(proxy, &snapshot)))
        });
        for proxy in gone.collect::<Vec<_>>() {
            if let Err(error) = api.delete(proxy).await {
                tracing::warn!(proxy = %proxy.key, %error, "failed to remove the proxy of a deleted pod");
            }
        }
        drop(snapshot);
        tokio::time::sleep(SWEEP_INTERVAL).await;
    }
}

/// Removes the proxies that keep a service name which their namespace has lost. A pod can prevent the update of
/// its Dataplane, by disconnecting or by making it invalid.
async fn remove_withdrawn_names(zone: &Zone, watcher: &Watcher, api: &Api) -> Infallible {
    let mut previous = Cluster::default();
    let mut found = BTreeSet::new();
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let cluster = watcher.cluster().borrow().clone();
        if found.is_empty() && cluster.has_same_namespaces(&previous) {
            continue;
        }

        // Any other pod is updated within one interval.
        let overdue = std::mem::take(&mut found);
        let snapshot = zone.store.snapshot();
        let proxies =
            snapshot.of_kind(Kind::Dataplane).filter(|proxy| cluster.has_withdrawn_name(proxy));
        for proxy in Vec::from_iter(proxies) {
            found.insert(proxy.key.clone());
            if overdue.contains(&proxy.key)
                && let Err(error) = api.delete(proxy).await
            {
                tracing::warn!(proxy = %proxy.key, %error, "failed to remove a proxy with a withdrawn name");
            }
        }
        previous = cluster;
    }
}

/// Another replica may know a pod before this one does, so a connected proxy is left to its replica.
fn is_offline(proxy: &Resource, snapshot: &Snapshot) -> bool {
    let insight = snapshot.get(&insight_key(&proxy.key));
    let insight = insight.and_then(|insight| insight.decode::<DataplaneInsight>().ok());
    proxy.is_silent() || insight.is_some_and(|it| it.subscriptions.iter().all(|it| !it.is_open()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_namespace_delays_another_by_one_batch() {
        let key = |name: &str| Key::new(Kind::Dataplane, "default", name);
        let busy = || (0..100).map(|number| key(&format!("{number}.evil")));
        let mut queue = NamespaceQueue::default();
        queue.extend(busy());
        queue.extend([key("web.shop")]);
        assert_eq!(queue.next_round()[NamespaceQueue::BATCH_SIZE..], [key("web.shop")]);

        queue.extend(busy());
        assert_eq!(queue.next_round()[0], key("8.evil"), "a queued proxy keeps its place");
    }
}
