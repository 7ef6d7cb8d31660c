//! The effect of a change on proxies, settings and calls, for `higuma plan`. It compares the plans that
//! would configure Envoy.

mod calls;
mod outages;
mod settings;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use higuma_api::plan::{CallChange, Plan, ProxyRef};
use higuma_api::query::ZoneTraffic;
use higuma_model::spec::{Dataplane, Tags};
use higuma_model::{Key, labels};
use higuma_policy::Policy;

use crate::Proxy;
use crate::plan::{self, ProxyPlan};
use crate::world::{MeshWorld, World};
use calls::Calls;
use settings::{Settings, Transitions};

/// The maximum length of each list in a [`Plan`].
const MAX_LISTED: usize = 500;
/// Listeners compared per plan, which takes about a second.
const MAX_LISTENERS: usize = 200_000;
/// The matchers of permissions that take as long as one listener.
const MATCHERS_PER_LISTENER: usize = 4;

/// One zone before and after a change.
pub struct ZoneChange<'a> {
    pub worlds: [&'a World; 2],
    /// Its current traffic in the mesh.
    pub traffic: &'a ZoneTraffic,
}

impl ZoneChange<'_> {
    fn meshes(&self, name: &str) -> Option<[&MeshWorld; 2]> {
        Some([self.worlds[0].mesh(name)?, self.worlds[1].mesh(name)?])
    }
}

/// The effect on one mesh. Zones are added one at a time, because each index can be large.
#[derive(Default)]
pub struct MeshImpact<'a> {
    mesh: &'a str,
    settings: Settings,
    calls: Calls,
    outages: Vec<CallChange>,
    compared_listeners: usize,
    unchecked_proxies: usize,
}

impl<'a> MeshImpact<'a> {
    pub fn new(mesh: &'a str) -> Self {
        Self { mesh, ..Self::default() }
    }

    /// Compares the proxies of a zone, and lists those that change in `plan`.
    pub fn add_zone(&mut self, zone: &ZoneChange<'_>, plan: &mut Plan) {
        let mesh = self.mesh;
        let Some(meshes) = zone.meshes(mesh) else {
            let is_deleted = zone.worlds[1].mesh(mesh).is_none() && !zone.traffic.edges.is_empty();
            plan.unchecked
                .extend(is_deleted.then(|| format!("the calls of mesh {mesh}, which is deleted")));
            return;
        };

        let classes = classes(zone, meshes);
        self.calls.add_zone(zone, meshes, &classes);

        let mut transitions = Transitions::default();
        let mut changed = Vec::new();
        for keys in &classes {
            if self.compared_listeners > MAX_LISTENERS {
                self.unchecked_proxies += keys.len();
                continue;
            }
            let proxy = Proxy {
                bind_outbounds: zone.traffic.bind_outbounds.contains(meshes[1].name_of(keys[0])),
                system_roots: Some("".into()),
                metrics: Some(([127, 0, 0, 1], 1).into()),
                ..Proxy::new(keys[0].clone(), zone.worlds[0].zone().into())
            };
            let plans = zone.worlds.map(|world| plan::plan_without_vips(world, &proxy));
            let permissions = plans.iter().flat_map(|plan| &plan.listeners).flat_map(|it| &it.mtls);
            let matchers: usize = permissions.map(|mtls| mtls.access.matchers()).sum();
            self.compared_listeners += plans[1].listeners.len() + matchers / MATCHERS_PER_LISTENER;
            if is_same(&plans[0], &plans[1]) {
                continue;
            }
            transitions.add(&proxy, keys.len(), meshes, &plans);
            changed.push(keys[0]);
            plan.total_proxies += keys.len();
            let listed = keys.iter().take(MAX_LISTED.saturating_sub(plan.proxies.len()));
            plan.proxies.extend(listed.map(|key| ProxyRef {
                mesh: mesh.to_owned(),
                zone: proxy.zone.to_string(),
                name: meshes[1].name_of(key).to_owned(),
            }));
        }

        self.settings.add_zone(mesh, meshes, transitions);
        self.outages.extend(outages::find(mesh, zone, meshes[0], &changed, plan));
    }

    /// Adds the changed calls and settings of all zones to `plan`.
    pub fn finish(self, plan: &mut Plan) {
        let Self { mesh, unchecked_proxies, .. } = self;
        self.calls.finish(mesh, plan);
        outages::add(self.outages, plan);

        if unchecked_proxies > 0 {
            plan.unchecked.push(format!(
                "mesh {mesh} is too large: {unchecked_proxies} proxies were not compared"
            ));
        }
        plan.proxies.sort();
        self.settings.finish(mesh, plan);
    }
}

fn is_same(old: &ProxyPlan, new: &ProxyPlan) -> bool {
    fn all_equal<T: PartialEq>(
        old: &[impl std::ops::Deref<Target = T>],
        new: &[impl std::ops::Deref<Target = T>],
    ) -> bool {
        old.iter().map(|it| &**it).eq(new.iter().map(|it| &**it))
    }
    let endpoints = |plan: &'_ ProxyPlan| {
        plan.endpoints.iter().map(|it| it.localities.clone()).collect::<Vec<_>>()
    };
    let whole = |plan: &'_ ProxyPlan| plan.whole.as_ref().map(|whole| whole.settings.clone());
    let is_shared = old.endpoints.iter().map(Arc::as_ptr).eq(new.endpoints.iter().map(Arc::as_ptr));
    all_equal(&old.listeners, &new.listeners)
        && all_equal(&old.routes, &new.routes)
        && all_equal(&old.filters, &new.filters)
        && all_equal(&old.clusters, &new.clusters)
        && (is_shared || endpoints(old) == endpoints(new))
        && whole(old) == whole(new)
}

/// Everything about a proxy that decides how a change affects it.
#[derive(PartialEq, Eq, Hash)]
struct Class<'a> {
    policies: Vec<*const Policy>,
    labels: Vec<(&'a String, &'a String)>,
    inbounds: Vec<(u16, &'a str, &'a Tags)>,
    /// Its outbounds and transparent proxy settings, as JSON.
    destinations: String,
    is_gateway: bool,
    binds_outbounds: bool,
}

/// Groups the proxies on which a change has the same effect, so that one can stand for all.
fn classes<'a>(zone: &ZoneChange<'_>, [old, new]: [&'a MeshWorld; 2]) -> Vec<Vec<&'a Key>> {
    let all = old.policies.values().chain(new.policies.values());
    let mut seen = BTreeSet::new();
    // The other fields of a class decide whether the remaining policies select it.
    let policies: Vec<_> =
        all.filter(|it| it.may_select_by_name() && seen.insert(Arc::as_ptr(it))).collect();
    let class = |key: &'a Key, dataplane: &'a Dataplane| {
        let proxy = new.proxy(zone.worlds[1].zone(), key, dataplane);
        let selecting = policies.iter().filter(|policy| policy.selects(&proxy));
        let destinations = (new.outbounds(key), dataplane.networking.transparent());
        Class {
            policies: selecting.map(|policy| Arc::as_ptr(policy)).collect(),
            labels: proxy.labels.iter().filter(|(key, _)| *key != labels::DISPLAY_NAME).collect(),
            inbounds: proxy.inbounds.iter().map(|it| (it.port, it.name, it.tags)).collect(),
            destinations: serde_json::to_string(&destinations).unwrap_or_default(),
            is_gateway: proxy.is_gateway,
            binds_outbounds: zone.traffic.bind_outbounds.contains(proxy.name),
        }
    };
    let mut classes = HashMap::<_, Vec<_>>::new();
    for (key, dataplane) in &new.dataplanes {
        classes.entry(class(key, dataplane)).or_default().push(key);
    }
    let mut classes: Vec<_> = classes.into_values().collect();
    classes.sort();
    classes
}
