//! Planning of the writes that reconcile the store with the connected proxies. Each replica plans
//! for its own proxies; the leader also handles disconnected ones (`leader/gc.rs`) and VIPs
//! (`leader/vips.rs`). Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use higuma_kubernetes::POD_UID_LABEL;
use higuma_model::resource::labels;
use higuma_model::spec::{
    Dataplane, DataplaneInsight, DiscoverySubscription, Health, Inbound, Presence, SERVICE_TAG,
};
use higuma_model::vip::Services;
use higuma_model::{
    Admission, Check, Document, Draft, Key, Kind, KindSpec, Labels, Loopback, Operation, Quotas,
    Rejection, RequestId, Resource, Role, Snapshot, Timestamp, canonical_spec, rfc3339,
};
use serde::Serialize;
use tokio::time::Instant;

use super::credentials::credential_label;
use super::input::{Dependencies, Input};
use super::presence::format_stream_id;
use super::rates::{ChangeRates, Turns};
use crate::leader::services::{ServiceRetries, UnusedServices};
use crate::leader::vips::{AllocationInputs, UnclaimedNames};
use crate::replica::connected::{ConnectedProxy, ProxyTable};
use crate::replica::peers::ReplicaView;
use crate::replica::{health, removed_meshes};
use crate::view::View;

/// Delay before retrying a registration that exceeded the quota.
const QUOTA_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The time at which each registered proxy lost its stream.
type Absences = BTreeMap<Key, Instant>;

/// In-memory state carried between plans.
#[derive(Debug, Default)]
pub(crate) struct PlannerState {
    /// Inputs of the last plan; `None` forces a full replan.
    last_inputs: Option<LastInputs>,
    dependencies: Dependencies,
    /// `None` if the services changed since allocation last ran.
    pub(crate) settled_vips: Option<AllocationInputs>,
    pub(crate) unused_services: UnusedServices,
    pub(crate) service_retries: ServiceRetries,
    /// Whether the last plan could not generate all MeshServices.
    pub(crate) omits_services: bool,
    pub(crate) absences: Absences,
    /// Times at which to replan proxies even if nothing changes.
    deadlines: BTreeMap<Key, Instant>,
    pub(crate) unclaimed_names: UnclaimedNames,
    pub(crate) vip_deadline: Option<Instant>,
    /// Streams that this replica recorded in a Presence. If the record now differs, another replica
    /// took over.
    pub(super) claimed: BTreeMap<Key, u64>,
    /// Number of tag sets not advertised to other zones.
    pub(super) omitted_tag_sets: usize,
    rates: ChangeRates,
}

#[derive(Debug)]
struct LastInputs {
    connected: ProxyTable,
    snapshot: Arc<Snapshot>,
    services: Services,
}

impl PlannerState {
    /// Returns the services as of the last plan.
    pub(crate) fn services(&self) -> Option<&Services> {
        self.last_inputs.as_ref().map(|last_inputs| &last_inputs.services)
    }

    /// Records the claims of a plan that was written.
    pub(crate) fn commit_claims(&mut self, claims: Vec<(Key, u64)>) {
        self.claimed.extend(claims);
    }

    /// Forces a full replan, for example after a failed write.
    pub(crate) fn invalidate(&mut self) {
        self.last_inputs = None;
    }
}

/// The time and the replica for which a plan is computed.
pub(crate) struct PlanContext<'a> {
    pub(crate) now: Instant,
    /// End of the startup grace period. Until then, only proxies seen to disconnect are marked
    /// offline.
    pub(crate) settled_at: Instant,
    pub(crate) time: Timestamp,
    /// Instance ID of this process, recorded in insights.
    pub(crate) instance: &'a str,
    pub(crate) quotas: &'a Quotas,
    /// The proxies whose credentials are rejected, but that may still serve traffic.
    pub(crate) rejected: BTreeSet<Key>,
    /// Returns whether Kubernetes reports a stored proxy's pod as running.
    pub(crate) has_running_pod: Box<dyn Fn(&Resource) -> bool + Send + Sync + 'a>,
    /// Whether this replica handles disconnected proxies and allocates VIPs.
    pub(crate) is_leader: bool,
    /// `None` in a single-replica zone.
    pub(crate) replicas: Option<ReplicaView>,
}

/// One transaction, and the time of the next plan.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Plan {
    pub(crate) checks: Vec<Check>,
    pub(crate) operations: Vec<Operation>,
    /// The streams that the transaction claims.
    pub(crate) claims: Vec<(Key, u64)>,
    pub(crate) wake_at: Option<Instant>,
}

impl Plan {
    /// Takes the traffic from a Dataplane that may still run. Deleting it instead would free its name for another
    /// proxy, and confirm changes that it does not have.
    pub(crate) fn mark_not_ready(&mut self, stored: &Resource) {
        let Ok(mut dataplane) = stored.decode::<Dataplane>() else { return };
        let inbounds = &mut dataplane.networking.inbound;
        if !inbounds.iter().any(Inbound::is_ready) {
            return;
        }

        for inbound in inbounds {
            inbound.health = Some(Health { ready: false });
        }
        let Ok(spec) = canonical_spec(&dataplane) else { return };

        let Resource { key, audience, labels, status, modified_at, .. } = stored.clone();
        self.checks.push(Check::Unchanged { key: key.clone(), modified_at });
        self.operations.push(Operation::Put(Draft { key, audience, labels, spec, status }));
    }
}

pub(crate) fn plan(
    role: &Role,
    view: &View,
    connected: &ProxyTable,
    state: &mut PlannerState,
    context: &PlanContext<'_>,
) -> Plan {
    let mut changed = Vec::from_iter(changed_proxies(view, connected, state, context.now));
    // Those that have waited longest go first.
    changed.sort_by_cached_key(|key| {
        state.deadlines.get(key).map_or(context.now, |deadline| context.now.min(*deadline))
    });

    let mut turns = Turns::default();
    let snapshot = &Input::new(&view.snapshot);
    let mut planner = Planner { role, snapshot, context, state, plan: Plan::default() };
    for key in &changed {
        let member = connected.get(key).filter(|proxy| !proxy.is_leaving());
        if member.is_some_and(|proxy| !turns.try_add(&proxy.verified)) {
            planner.replan_at(key, context.now);
            continue;
        }

        planner.state.deadlines.remove(key);
        // The name may have been written by an operator or another replica since the stream was admitted.
        let covers = |proxy: &ConnectedProxy| {
            proxy.verified.principal().covers_stored(&snapshot.subset(&[key]))
        };
        match connected.get(key).filter(|proxy| covers(proxy)) {
            Some(proxy) if !planner.holds(key, proxy) => {}
            Some(proxy) if proxy.is_leaving() => {
                // If another replica registers the proxy afterwards, this one must not delete it again.
                planner
                    .plan
                    .claims
                    .extend(planner.is_registered(key).then(|| (key.clone(), proxy.stream)));
                planner.deregister(key);
            }
            Some(proxy) => {
                planner.state.absences.remove(key);
                if key.kind() != Kind::ZoneIngress {
                    planner.register(key, proxy);
                }
                planner.claim(key, proxy);
            }
            None => {
                planner.state.claimed.remove(key);
                if context.is_leader {
                    planner.handle_disconnected(key)
                } else {
                    planner.handle_stream_closed(key)
                }
            }
        }
        let reads = snapshot.take_reads();
        if connected.get(key).is_some() || view.snapshot.get(key).is_some() {
            planner.state.dependencies.insert(key, reads);
        } else {
            planner.state.dependencies.remove(key);
        }
    }
    planner.register_ingresses(connected, &view.world);
    let mut expiry = None;
    if context.is_leader {
        planner.record_removed_meshes(&view.snapshot, &changed);
        expiry = planner.reconcile_services(view);
        planner.allocate_vips(&view.world);
    } else {
        // A deadline left over from leadership would never be cleared and would cause a busy loop.
        (planner.state.unclaimed_names, planner.state.vip_deadline) = Default::default();
        (planner.state.settled_vips, planner.state.unused_services) = Default::default();
    }
    let deadlines = planner.state.deadlines.values().chain(&planner.state.vip_deadline);
    planner.plan.wake_at = deadlines.chain(&expiry).min().copied();
    planner.plan
}

/// Returns the proxies whose inputs changed since the last plan, or whose deadline passed.
/// Incremental.
fn changed_proxies(
    view: &View,
    connected: &ProxyTable,
    state: &mut PlannerState,
    now: Instant,
) -> BTreeSet<Key> {
    let snapshot = &view.snapshot;
    let due = state.deadlines.iter().filter(|(_, at)| **at <= now).map(|(key, _)| key.clone());
    let mut proxies: BTreeSet<Key> = due.collect();
    let services = match state.last_inputs.take() {
        None => {
            (state.dependencies, state.settled_vips) = Default::default();
            proxies.extend(snapshot.iter().filter_map(|resource| proxy_of(&resource.key)));
            proxies.extend(connected.keys().cloned());
            Services::from_snapshot(snapshot)
        }
        Some(LastInputs { connected: before, snapshot: earlier, mut services }) => {
            proxies.extend(connected.changed_since(&before));
            for key in snapshot.since(&earlier).keys() {
                proxies.extend(state.dependencies.readers(key).chain(proxy_of(key)));
                let [old, new] =
                    [&earlier, snapshot].map(|source| source.get(key).map(Arc::as_ref));
                if key.kind() == Kind::Mesh && new.is_none() {
                    let orphans = snapshot.in_mesh(Kind::Dataplane, key.name());
                    proxies.extend(orphans.map(|orphan| orphan.key.clone()));
                }
                if services.replace(old, new) {
                    state.settled_vips = None;
                }
            }
            services
        }
    };
    state.last_inputs =
        Some(LastInputs { connected: connected.clone(), snapshot: snapshot.clone(), services });
    proxies
}

/// Returns the proxy that a stored resource represents. This defines which proxies exist, not what
/// their plans depend on.
pub(super) fn proxy_of(key: &Key) -> Option<Key> {
    match key.kind() {
        kind if kind.is_proxy() => Some(key.clone()),
        Kind::Presence => Presence::proxy(key),
        _ => None,
    }
}

/// Builder of a [`Plan`].
pub(crate) struct Planner<'a> {
    pub(crate) role: &'a Role,
    pub(crate) snapshot: &'a Input<'a>,
    pub(crate) context: &'a PlanContext<'a>,
    pub(crate) state: &'a mut PlannerState,
    pub(crate) plan: Plan,
}

/// Returns what can still be stored of a Dataplane that exceeds a quota, so that its health stays current:
/// first without its new services, and then also without its new tags.
fn without_growth(document: Document, stored: &Resource) -> Vec<Document> {
    let Ok(stored) = stored.decode::<Dataplane>() else { return Vec::new() };
    let wanted =
        document.spec.get("networking").and_then(|networking| networking["inbound"].as_array());
    let Some(wanted) = wanted else { return Vec::new() };

    let mut with_new_tags = Vec::new();
    let mut with_stored_tags = Vec::new();
    for inbound in wanted {
        let service = inbound["tags"][SERVICE_TAG].as_str();
        let known =
            stored.networking.inbound.iter().filter(|known| Some(known.service()) == service);
        let known = known.min_by_key(|known| inbound["port"] != known.port);
        let Some(known) = known else { continue };

        let mut inbound = inbound.clone();
        with_new_tags.push(inbound.clone());
        inbound["tags"] = serde_json::json!(known.tags);
        with_stored_tags.push(inbound);
    }

    let with_inbounds = |inbounds: Vec<serde_json::Value>| {
        let mut document = document.clone();
        document.spec["networking"]["inbound"] = inbounds.into();
        document
    };
    vec![with_inbounds(with_new_tags), with_inbounds(with_stored_tags)]
}

/// Keeps traffic away from a proxy that does not listen yet. One that gets none anyway is spared the second write.
pub(super) fn set_starting_label(document: &mut Document, proxy: &ConnectedProxy) {
    if proxy.starting && (document.kind.is_zone_proxy() || health::has_ready_inbound(document)) {
        document.labels.insert(labels::STARTING.to_owned(), "true".to_owned());
    } else {
        // A pod's document may be a copy of the stored one.
        document.labels.remove(labels::STARTING);
    }
}

impl Planner<'_> {
    /// Stores a proxy, unless its owner has to wait.
    fn register(&mut self, key: &Key, proxy: &ConnectedProxy) {
        let delay = self.state.rates.delay(&proxy.verified);
        if !delay.is_zero() {
            tracing::debug!(proxy = %key, ?delay, "delaying a proxy whose owner exceeds its rate of changes");
            self.replan_at(key, self.context.now + delay);
            return;
        }

        let earlier = self.plan.operations.len();
        self.register_now(key, proxy);
        self.state.rates.charge(
            self.context.quotas,
            &proxy.verified,
            &self.plan.operations[earlier..],
        );
    }

    fn register_now(&mut self, key: &Key, proxy: &ConnectedProxy) {
        let snapshot = &self.snapshot.subset(&[key, &Key::mesh_resource(key.mesh())]);
        let (role, now) = (self.role, self.context.time);
        let id = RequestId { at: now, random: 0 };
        // The addresses were validated when the stream opened, and quotas need the whole state.
        let admission = Admission {
            strict: false,
            loopback: Loopback::Allowed,
            ..Admission::new(snapshot, role, id, now)
        };
        let mut document = self.document(key, proxy);
        if key.kind().is_zone_proxy() {
            document.labels.extend(credential_label(proxy));
        }

        // Each proxy fit the quota when its stream opened, but together they may not, and a pod can grow.
        let mut result = self.put_proxy(&admission, document.clone());
        if let Err(Rejection::QuotaExceeded(error)) = &result {
            tracing::warn!(proxy = %key, %error, "proxy exceeds a quota");
            self.replan_at(key, self.context.now + QUOTA_RETRY_DELAY);

            let Some(stored) = snapshot.get(key) else { return };
            for smaller in without_growth(document, stored) {
                result = result.or_else(|_| self.put_proxy(&admission, smaller));
            }
        }
        if let Err(error) = result {
            tracing::warn!(proxy = %key, %error, "connected proxy no longer passes admission");
            return;
        }

        if key.kind() != Kind::Dataplane {
            return;
        }
        let subscription = DiscoverySubscription {
            id: format_stream_id(proxy.stream),
            control_plane_instance_id: self.context.instance.to_owned(),
            connect_time: Some(rfc3339(proxy.connected)),
            ..DiscoverySubscription::default()
        };
        let insight = DataplaneInsight { subscriptions: vec![subscription], mtls: None };
        self.put_labeled(insight_key(key), &credential_label(proxy), &insight);
    }

    fn put_proxy(
        &mut self,
        admission: &Admission<'_>,
        document: Document,
    ) -> Result<(), Rejection> {
        let key = document.key();
        let Some(transaction) = admission.register(document)?.transaction else { return Ok(()) };
        self.snapshot.charge(self.context.quotas, &self.role.owner(), &transaction.operations)?;

        self.require_unchanged(key);
        self.plan.checks.extend(transaction.checks);
        self.plan.operations.extend(transaction.operations);
        Ok(())
    }

    /// Returns a proxy's document with its application's health, and the label `starting` if it is due.
    fn document(&mut self, key: &Key, proxy: &ConnectedProxy) -> Document {
        let mut document = proxy.verified.document().unpack();
        let mut report = proxy.report.clone();

        // After a restart, the stored health holds until the agent reports. That of a pod comes from Kubernetes.
        let settled_at = self.context.settled_at;
        let is_pod = document.labels.contains_key(POD_UID_LABEL);
        if report.is_none() && self.context.now < settled_at && !is_pod {
            report = self.snapshot.get(key).map(|stored| health::stored_report(stored).into());
        }

        let report = report.unwrap_or_default();
        if let Some(with_health) = health::apply(&document, &report) {
            document = with_health;
            if proxy.report.is_none() {
                self.replan_at(key, settled_at);
            }
        }

        set_starting_label(&mut document, proxy);
        if health::is_starting(&report) {
            document.labels.insert(labels::STARTING.to_owned(), "true".to_owned());
        }
        document
    }

    fn record_removed_meshes(&mut self, snapshot: &Snapshot, proxies: &[Key]) {
        let orphans = proxies.iter().filter(|key| removed_meshes::needs_record(snapshot, key));
        for mesh in BTreeSet::from_iter(orphans.map(Key::mesh)) {
            self.plan.operations.push(Operation::Put(removed_meshes::record(mesh)));
        }
    }

    /// Stores a proxy's insight with its subscriptions closed. See [`close_subscriptions`] for `all`.
    pub(crate) fn close_insight(&mut self, proxy: &Key, all: bool) {
        let key = insight_key(proxy);
        let Some(stored) = self.snapshot.get(&key) else { return };
        let Some(closed) = close_subscriptions(stored, self.context, all) else { return };

        let mut kept = stored.labels.clone();
        kept.retain(|label, _| label == labels::CREDENTIAL);
        self.put_labeled(key, &kept, &closed);
    }

    pub(crate) fn replan_at(&mut self, key: &Key, at: Instant) {
        let earliest = self.state.deadlines.entry(key.clone()).or_insert(at);
        *earliest = at.min(*earliest);
    }

    /// Returns whether the proxy is stored and belongs to this zone.
    pub(crate) fn is_registered(&self, key: &Key) -> bool {
        self.snapshot.get(key).is_some_and(|resource| resource.owner == self.role.owner())
    }

    fn deregister(&mut self, key: &Key) {
        if self.is_registered(key) {
            self.require_unchanged(key.clone());
            self.delete(key);
        }
    }

    pub(crate) fn delete(&mut self, key: &Key) {
        let insight = insight_key(key);
        self.plan.operations.push(Operation::Delete(key.clone()));
        if self.snapshot.get(&insight).is_some() {
            self.plan.operations.push(Operation::Delete(insight));
        }
        self.delete_presence(key);
    }

    /// Adds a put unless an identical resource is stored. Returns whether it was added.
    pub(crate) fn put<T: KindSpec + Serialize>(
        &mut self,
        mesh: &str,
        name: &str,
        spec: &T,
    ) -> bool {
        self.put_labeled(Key::new(T::KIND, mesh, name), &Labels::new(), spec)
    }

    pub(super) fn put_labeled<T: KindSpec + Serialize>(
        &mut self,
        key: Key,
        labels: &Labels,
        spec: &T,
    ) -> bool {
        match self.role.labeled_draft(key, labels, spec) {
            Ok(draft) if !is_stored(self.snapshot.get(&draft.key).map(AsRef::as_ref), &draft) => {
                self.plan.operations.push(Operation::Put(draft));
                true
            }
            Ok(_) => false,
            Err(violations) => {
                tracing::error!(?violations, "generated an invalid resource");
                false
            }
        }
    }
}

fn is_stored(resource: Option<&Resource>, draft: &Draft) -> bool {
    resource.is_some_and(|resource| {
        resource.spec == draft.spec
            && resource.labels == draft.labels
            && resource.audience == draft.audience
    })
}

pub(crate) fn insight_key(proxy: &Key) -> Key {
    Key::new(Kind::DataplaneInsight, proxy.mesh(), proxy.name())
}

/// Returns the insight with the open subscriptions of this process closed, or those of every
/// process if `all` is set. Returns `None` if nothing changes.
fn close_subscriptions(
    insight: &Resource,
    context: &PlanContext<'_>,
    all: bool,
) -> Option<DataplaneInsight> {
    let mut insight: DataplaneInsight = insight.decode().ok()?;
    let mut changed = false;
    for subscription in insight.subscriptions.iter_mut().filter(|s| s.is_open()) {
        if all || subscription.control_plane_instance_id == context.instance {
            subscription.disconnect_time = Some(rfc3339(context.time));
            changed = true;
        }
    }
    changed.then_some(insight)
}

#[cfg(test)]
mod tests;
