//! Who may call whom, by the permissions of a mesh: what changes when those change.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use higuma_policy::legacy::{Legacy, callers};
use higuma_policy::{Access, Caller, Policies, Value};

use crate::spec::{Dataplane, Mesh, Prometheus, SERVICE_TAG, Selector, Tags, TrafficPermission};
use crate::{Key, Kind, Resource, Snapshot};

/// Different callers that are held against each inbound.
const MAX_CALLERS: usize = 200;

/// How often a permission is held against an inbound for one change: it bounds the time that this takes, in meshes of any
/// size.
pub(super) const MAX_WORK: usize = 1_000_000;

/// Calls that a change ends.
#[derive(Default)]
pub(super) struct Ended {
    /// Who called, and the service that was called.
    pub(super) pairs: BTreeSet<(String, String)>,
    /// Warnings about inbounds that permissions of different forms select.
    pub(super) overlaps: BTreeSet<String>,
    /// The mesh is too large to look at all of it.
    pub(super) are_some: bool,
}

/// The permissions of a mesh, parsed.
struct Permissions {
    /// Without it nobody is asked who they are.
    mtls: bool,
    /// The mesh's metrics settings, and the tags of the metrics listener.
    metrics: Option<(Prometheus, Tags)>,
    legacy: Vec<Legacy<TrafficPermission>>,
    policies: Policies<Key>,
}

/// What one inbound asks of its callers; none: nothing.
type Door = Option<(Value<Vec<Selector>>, Access)>;

/// Pairs of which the first could call the second before, and can't afterwards. `left`: of [`MAX_WORK`].
pub(super) fn ended(before: &Snapshot, after: &Snapshot, mesh: &str, left: &mut usize) -> Ended {
    let mut ended = Ended::default();
    let (Some(was), Some(is)) = (Permissions::of(before, mesh), Permissions::of(after, mesh))
    else {
        return ended;
    };
    let proxies: Vec<_> = after
        .in_mesh(Kind::Dataplane, mesh)
        .filter_map(|resource| Some((&**resource, resource.decode::<Dataplane>().ok()?)))
        .collect();
    let mut clients = BTreeMap::new();
    for (resource, dataplane) in &proxies {
        if clients.len() == MAX_CALLERS {
            ended.are_some = true;
            break;
        }
        let (caller, names) = caller(resource, dataplane);
        clients.entry(caller).or_insert(names);
    }
    let permissions = was.count() + is.count();
    let mut seen = HashSet::new();
    for (resource, dataplane) in &proxies {
        let inbounds = dataplane.networking.inbound.iter().enumerate();
        let inbounds = inbounds.map(|(at, inbound)| (Some(at), &inbound.tags));
        let metrics = was.metrics.as_ref().and(is.metrics.as_ref()).map(|(_, tags)| (None, tags));
        for (at, tags) in inbounds.chain(metrics) {
            let to = tags.get(SERVICE_TAG).map_or("", String::as_str);
            let Some(rest) = left.checked_sub(permissions) else {
                ended.are_some = true;
                return ended;
            };
            *left = rest;
            let doors = [&was, &is].map(|one| one.door(resource, dataplane, at));
            if doors[0] == doors[1] || !seen.insert((to, doors.clone())) {
                continue;
            }
            ended.overlaps.extend(overlaps(&doors, mesh, to));
            let [was_open, is_open] = [&doors[0], &doors[1]].map(|door| {
                let (older, access) = door.as_ref()?;
                Some(access.lets_in(older, mesh))
            });
            for (caller, names) in &clients {
                let could = was_open.as_ref().is_none_or(|lets_in| lets_in(caller));
                if could && !is_open.as_ref().is_none_or(|lets_in| lets_in(caller)) {
                    ended.pairs.extend(names.iter().map(|from| (from.clone(), to.to_owned())));
                }
            }
        }
    }
    ended
}

/// Explains how permissions of different forms combine on an inbound of `service`, after a change.
fn overlaps([before, after]: &[Door; 2], mesh: &str, service: &str) -> Vec<String> {
    let Some((legacy, access)) = after else { return Vec::new() };
    let mut lines = Vec::new();
    if let Some((from, rules)) = access.mixed_forms() {
        lines.push(format!(
            "MeshTrafficPermissions {} (from) and {} (rules) both select {service} in mesh {mesh}: {}",
            from.name, rules.name, super::effect::BOTH_FORMS
        ));
    }
    let is_new = before.as_ref().is_none_or(|(was, access)| was != legacy || access.is_silent());
    if let Some(by) = legacy.by().filter(|_| is_new && !access.is_silent()) {
        lines.push(format!(
            "TrafficPermission {} is ignored for {service} in mesh {mesh}, which a MeshTrafficPermission selects",
            by.name
        ));
    }
    lines
}

/// What the certificate of a proxy says, and what people call it.
fn caller(resource: &Resource, dataplane: &Dataplane) -> (Caller, Vec<String>) {
    let inbound = dataplane.networking.inbound.iter().map(|inbound| &inbound.tags);
    let gateway = dataplane.networking.gateway.iter().map(|gateway| &gateway.tags);
    let tags = inbound.chain(gateway).flatten();
    let caller: Caller = tags.map(|(key, value)| (key.clone(), value.clone())).collect();
    if caller.is_empty() {
        // A client alone is known by its own name.
        let name = resource.name_at_owner();
        let own = (SERVICE_TAG.to_owned(), format!("dataplane/{name}"));
        return (Caller::from([own]), vec![format!("proxy {name}")]);
    }
    (caller, dataplane.services().map(str::to_owned).collect())
}

impl Permissions {
    fn of(state: &Snapshot, mesh: &str) -> Option<Self> {
        let spec: Mesh = state.get(&Key::mesh_resource(mesh))?.decode().ok()?;
        let legacy =
            state.in_mesh(Kind::TrafficPermission, mesh).filter_map(|one| one.to_legacy().ok());
        let mut policies = Policies::default();
        for resource in state.in_mesh(Kind::MeshTrafficPermission, mesh) {
            if let Ok(Some(policy)) = resource.to_policy() {
                policies.insert(resource.key.clone(), policy);
            }
        }
        let mtls = spec.enabled_backend().is_some();
        let metrics = spec.metrics.as_ref().and_then(|metrics| {
            let conf = metrics.enabled()?.conf.clone().unwrap_or_default();
            let tags = conf.tags();
            Some((conf, tags))
        });
        Some(Self { mtls, metrics, legacy: legacy.collect(), policies })
    }

    /// At least one.
    fn count(&self) -> usize {
        1 + self.legacy.len() + self.policies.len()
    }

    /// `at` is the index of an inbound, or `None` for the metrics listener.
    fn door(&self, resource: &Resource, dataplane: &Dataplane, at: Option<usize>) -> Door {
        if !self.mtls {
            return None;
        }
        let metrics = self.metrics.as_ref().map(|(_, tags)| tags);
        let proxy = dataplane.to_proxy(resource.name_at_owner(), &resource.labels, metrics);
        let at = match at {
            Some(at) => at,
            None if self.metrics.as_ref()?.0.for_proxy(dataplane).is_open() => return None,
            None => proxy.inbounds.len() - 1,
        };
        let older = callers(self.legacy.iter(), proxy.inbounds[at].tags);
        Some((older, self.policies.selecting(&proxy).inbound(at, true).access))
    }
}
