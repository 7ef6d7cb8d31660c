//! What is to be written so that the store agrees with the live proxies: each replica speaks for those that it holds,
//! the leader also for those that nobody holds (`leader/gone.rs`, `leader/vips.rs`). Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use higuma_model::spec::{
    AvailableService, DataplaneInsight, DiscoverySubscription, Presence, Vip, ZoneIngress,
};
use higuma_model::vip::Services;
use higuma_model::{
    Admission, Check, Document, Draft, Key, Kind, KindSpec, Loopback, Operation, RequestId,
    Resource, Role, Snapshot, Timestamp, rfc3339,
};
use higuma_xds::{World, offered};
use imbl::OrdMap;
use serde::Serialize;
use tokio::time::Instant;

use super::input::{Dependencies, Input};
use super::presence::shown;
use crate::leader::vips::Waiting;
use crate::replica::health;
use crate::replica::live::{LiveProxies, LiveProxy};
use crate::replica::others::Standpoint;
use crate::view::View;

/// How long a running proxy waits that could not be registered: there may be room later.
const REFUSED_AGAIN: Duration = Duration::from_secs(5);

/// Since when registered proxies have no stream.
type Absences = BTreeMap<Key, Instant>;

/// What the registrar knows beside the state.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    /// What was looked at last; none: all is to be looked at.
    seen: Option<Seen>,
    dependencies: Dependencies,
    /// The VIPs that allocation last ran on; `None` if the services changed since.
    pub(crate) settled_vips: Option<OrdMap<Arc<str>, Arc<Vip>>>,
    pub(crate) absences: Absences,
    /// When to look at a proxy again though nothing changes.
    again: BTreeMap<Key, Instant>,
    pub(crate) names: Waiting,
    pub(crate) names_again: Option<Instant>,
    /// The streams that were written down as the proxies' own. One that is not any more was taken over.
    pub(super) claimed: BTreeMap<Key, u64>,
    /// Tag sets that other zones are not told of.
    not_offered: usize,
}

#[derive(Debug)]
struct Seen {
    live: LiveProxies,
    snapshot: Arc<Snapshot>,
    services: Services,
}

impl Memory {
    /// The services of the last look.
    pub(crate) fn services(&self) -> Option<&Services> {
        self.seen.as_ref().map(|seen| &seen.services)
    }

    /// What was planned is written.
    pub(crate) fn written(&mut self, claims: Vec<(Key, u64)>) {
        self.claimed.extend(claims);
    }

    /// What was planned is not written: the next plan looks at everything.
    pub(crate) fn forget(&mut self) {
        self.seen = None;
    }
}

/// When and by whom a plan is made.
pub(crate) struct Moment<'a> {
    pub(crate) now: Instant,
    /// Nobody is called offline before, unless its stream was seen.
    pub(crate) settled_at: Instant,
    pub(crate) time: Timestamp,
    /// This process, in insights.
    pub(crate) instance: &'a str,
    /// What all resources may take, for proxies that are new.
    pub(crate) quota: u64,
    /// Whether this replica speaks for proxies that nobody holds, and gives host names their addresses.
    pub(crate) leads: bool,
    /// None: it is the zone's only one.
    pub(crate) replicas: Option<Standpoint>,
}

/// One transaction, and when to look again.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Plan {
    pub(crate) checks: Vec<Check>,
    pub(crate) operations: Vec<Operation>,
    /// The streams that are written down with it.
    pub(crate) claims: Vec<(Key, u64)>,
    pub(crate) wake_at: Option<Instant>,
}

pub(crate) fn plan(
    role: &Role,
    view: &View,
    live: &LiveProxies,
    memory: &mut Memory,
    moment: &Moment<'_>,
) -> Plan {
    let changed = look(view, live, memory, moment.now);
    let snapshot = &Input::new(&view.snapshot);
    let mut planner = Planner { role, snapshot, moment, memory, plan: Plan::default(), growth: 0 };
    for key in &changed {
        planner.memory.again.remove(key);
        // The name may have been written by an operator or another replica since the stream was admitted.
        let covers =
            |proxy: &LiveProxy| proxy.verified.principal().covers_stored(&snapshot.subset(&[key]));
        match live.get(key).filter(|proxy| covers(proxy)) {
            Some(proxy) if !planner.holds(key, proxy) => {}
            Some(proxy) if proxy.leaving => planner.leaves(key),
            Some(proxy) => {
                planner.memory.absences.remove(key);
                if key.kind() != Kind::ZoneIngress {
                    planner.register(key, proxy);
                }
                planner.claim(key, proxy);
            }
            None => {
                planner.memory.claimed.remove(key);
                if moment.leads { planner.absent(key) } else { planner.ended(key) }
            }
        }
        let reads = snapshot.take_reads();
        if live.get(key).is_some() || view.snapshot.get(key).is_some() {
            planner.memory.dependencies.insert(key, reads);
        } else {
            planner.memory.dependencies.remove(key);
        }
    }
    planner.register_ingresses(live, &view.world);
    if moment.leads {
        planner.give_names(&view.world);
    } else {
        // A deadline left from leading would never be cleared, and would wake this in a loop.
        (planner.memory.names, planner.memory.names_again) = Default::default();
        planner.memory.settled_vips = None;
    }
    let again = planner.memory.again.values().chain(&planner.memory.names_again);
    planner.plan.wake_at = again.min().copied();
    planner.plan
}

/// The proxies whose input changed since the last plan, or whose deadline passed. Costs only the change.
fn look(view: &View, live: &LiveProxies, memory: &mut Memory, now: Instant) -> BTreeSet<Key> {
    let snapshot = &view.snapshot;
    let due = memory.again.iter().filter(|(_, at)| **at <= now).map(|(key, _)| key.clone());
    let mut proxies: BTreeSet<Key> = due.collect();
    let services = match memory.seen.take() {
        None => {
            (memory.dependencies, memory.settled_vips) = Default::default();
            proxies.extend(snapshot.iter().filter_map(|resource| proxy_of(&resource.key)));
            proxies.extend(live.keys().cloned());
            Services::of(snapshot)
        }
        Some(Seen { live: before, snapshot: earlier, mut services }) => {
            proxies.extend(live.changed_since(&before));
            for key in snapshot.since(&earlier).keys() {
                proxies.extend(memory.dependencies.readers(key).chain(proxy_of(key)));
                let [old, new] = [&earlier, snapshot].map(|state| state.get(key).map(Arc::as_ref));
                if services.replace(old, new) {
                    memory.settled_vips = None;
                }
            }
            services
        }
    };
    memory.seen = Some(Seen { live: live.clone(), snapshot: snapshot.clone(), services });
    proxies
}

/// The proxy that a stored resource stands for. This defines which proxies exist, not what their plans depend on.
fn proxy_of(key: &Key) -> Option<Key> {
    match key.kind() {
        Kind::Dataplane | Kind::ZoneIngress => Some(key.clone()),
        Kind::Presence => Presence::proxy(key),
        _ => None,
    }
}

/// A plan in the making.
pub(crate) struct Planner<'a> {
    pub(crate) role: &'a Role,
    pub(crate) snapshot: &'a Input<'a>,
    pub(crate) moment: &'a Moment<'a>,
    pub(crate) memory: &'a mut Memory,
    pub(crate) plan: Plan,
    /// Bytes that proxies add.
    growth: u64,
}

impl Planner<'_> {
    fn register(&mut self, key: &Key, proxy: &LiveProxy) {
        let snapshot = &self.snapshot.subset(&[key, &Key::mesh_resource(key.mesh())]);
        let (role, now) = (self.role, self.moment.time);
        let id = RequestId { at: now, random: 0 };
        // Its addresses were judged when its stream opened.
        let (strict, disable_mtls, loopback) = (false, false, Loopback::Allowed);
        let admission = Admission { snapshot, role, id, now, strict, disable_mtls, loopback };
        match admission.register(self.document(key, proxy)) {
            Ok(admitted) => {
                if let Some(transaction) = admitted.transaction {
                    let operations = &transaction.operations;
                    // Each had room when its stream opened; all together may have none.
                    match self.snapshot.growth(self.moment.quota, self.growth, operations) {
                        Ok(growth) => self.growth += growth,
                        Err(why) => {
                            self.again(key, self.moment.now + REFUSED_AGAIN);
                            return tracing::warn!(proxy = %key, %why, "a proxy is not registered");
                        }
                    }
                    self.unless_others_write(key.clone());
                    self.plan.checks.extend(transaction.checks);
                    self.plan.operations.extend(transaction.operations);
                }
            }
            Err(why) => {
                tracing::warn!(proxy = %key, %why, "a running proxy can't be registered any more");
                return;
            }
        }
        let subscription = DiscoverySubscription {
            id: shown(proxy.stream),
            control_plane_instance_id: self.moment.instance.to_owned(),
            connect_time: Some(rfc3339(proxy.connected)),
            ..DiscoverySubscription::default()
        };
        let insight = DataplaneInsight { subscriptions: vec![subscription], mtls: None };
        self.put(key.mesh(), key.name(), &insight);
    }

    /// What a proxy came with, and what is known of its applications. After a start that is what the state
    /// says, until the proxy's process has spoken.
    fn document(&mut self, key: &Key, proxy: &LiveProxy) -> Document {
        let settled_at = self.moment.settled_at;
        let document = proxy.verified.document().unpack();
        if let Some(report) = &proxy.report {
            return health::apply(&document, report).unwrap_or(document);
        }
        if self.moment.now < settled_at {
            let known = self.snapshot.get(key).map(|stored| health::known(stored));
            if let Some(document) = known.and_then(|known| health::apply(&document, &known)) {
                self.again(key, settled_at);
                return document;
            }
        }
        document
    }

    pub(crate) fn again(&mut self, key: &Key, at: Instant) {
        let earliest = self.memory.again.entry(key.clone()).or_insert(at);
        *earliest = at.min(*earliest);
    }

    /// All ingresses of the zone say what other zones reach through them.
    fn register_ingresses(&mut self, live: &LiveProxies, world: &World) {
        let ingresses = live.ingresses().filter_map(|key| Some((key, live.get(key)?)));
        let ingresses = ingresses.filter(|(key, proxy)| !proxy.leaving && self.holds(key, proxy));
        let ingresses: Vec<_> = ingresses.map(|(_, ingress)| ingress).collect();
        if ingresses.is_empty() {
            return;
        }
        let offered = offered(world);
        if offered.left_out > 0 && offered.left_out != self.memory.not_offered {
            let (offered, left_out) = (offered.services.len(), offered.left_out);
            tracing::warn!(
                offered,
                left_out,
                "an ingress can't say of so many tag sets: other zones do not reach those that are left \
                 out; give services fewer or shorter tags"
            );
        }
        self.memory.not_offered = offered.left_out;
        for ingress in ingresses {
            self.register_ingress(ingress, &offered.services);
        }
    }

    fn register_ingress(&mut self, proxy: &LiveProxy, services: &[AvailableService]) {
        let spec = serde_json::Value::Object(proxy.verified.document().unpack().spec);
        match serde_json::from_value::<ZoneIngress>(spec) {
            Ok(mut ingress) => {
                ingress.zone = self.role.zone().map_or_else(String::new, |zone| zone.to_string());
                ingress.available_services = services.to_vec();
                self.put("", proxy.verified.document().name(), &ingress);
            }
            Err(why) => {
                tracing::warn!(name = proxy.verified.document().name(), %why, "unreadable ingress")
            }
        }
    }

    /// A proxy of this zone that is in the state.
    pub(crate) fn is_registered(&self, key: &Key) -> bool {
        self.snapshot.get(key).is_some_and(|resource| resource.owner == self.role.owner())
    }

    fn leaves(&mut self, key: &Key) {
        if self.is_registered(key) {
            self.unless_others_write(key.clone());
            self.delete(key);
        }
    }

    pub(crate) fn delete(&mut self, key: &Key) {
        let insight = insight_key(key);
        self.plan.operations.push(Operation::Delete(key.clone()));
        if self.snapshot.get(&insight).is_some() {
            self.plan.operations.push(Operation::Delete(insight));
        }
        self.forget_presence(key);
    }

    /// Puts a resource unless it is there already; false: it is.
    pub(crate) fn put<T: KindSpec + Serialize>(
        &mut self,
        mesh: &str,
        name: &str,
        spec: &T,
    ) -> bool {
        match self.role.draft(mesh, name, spec) {
            Ok(draft) if !stored(self.snapshot.get(&draft.key).map(AsRef::as_ref), &draft) => {
                self.plan.operations.push(Operation::Put(draft));
                true
            }
            Ok(_) => false,
            Err(violations) => {
                tracing::error!(?violations, "the zone made a resource that is not valid");
                false
            }
        }
    }
}

fn stored(resource: Option<&Resource>, draft: &Draft) -> bool {
    resource.is_some_and(|resource| {
        resource.spec == draft.spec
            && resource.labels == draft.labels
            && resource.audience == draft.audience
    })
}

pub(crate) fn insight_key(proxy: &Key) -> Key {
    Key::new(Kind::DataplaneInsight, proxy.mesh(), proxy.name())
}

/// The insight with its subscriptions closed, if one is open that is over: it was a stream of this process; or `all` are,
/// since earlier ones had their time to come back.
pub(crate) fn closed(
    insight: &Resource,
    moment: &Moment<'_>,
    all: bool,
) -> Option<DataplaneInsight> {
    let mut insight: DataplaneInsight = insight.decode().ok()?;
    let mut over = false;
    for subscription in insight.subscriptions.iter_mut().filter(|s| s.is_open()) {
        if all || subscription.control_plane_instance_id == moment.instance {
            subscription.disconnect_time = Some(rfc3339(moment.time));
            over = true;
        }
    }
    over.then_some(insight)
}

#[cfg(test)]
mod tests;
