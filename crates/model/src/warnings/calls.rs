//! Detection of calls that a permission change denies.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use higuma_policy::plan::{Access, Caller};
use higuma_policy::{Context, MeshContext, Note, Policies, PolicyName, Protocol, Report, Services};

use crate::spec::{Dataplane, Mesh, Prometheus, SERVICE_TAG, Tags};
use crate::{Key, Kind, Owner, Resource, Snapshot};

/// Maximum number of distinct callers evaluated against each inbound.
const MAX_CALLERS: usize = 200;

/// Maximum number of (permission, inbound) evaluations per change. This bounds the analysis time
/// for meshes of any size.
pub(super) const MAX_EVALUATIONS: usize = 1_000_000;

/// The calls that a change denies.
#[derive(Default)]
pub(super) struct DeniedCalls {
    /// Pairs of caller and destination service.
    pub(super) pairs: BTreeSet<(String, String)>,
    /// Warnings about inbounds that permissions of different forms select.
    pub(super) overlaps: BTreeSet<String>,
    /// Whether the analysis stopped early because the mesh is too large.
    pub(super) truncated: bool,
}

/// The parsed permissions of a mesh.
struct Permissions {
    /// Permissions are enforced only with mTLS.
    mtls: bool,
    /// The mesh's metrics settings, and the tags of the metrics listener.
    metrics: Option<(Prometheus, Tags)>,
    policies: Policies<Key>,
}

/// The permissions of an inbound.
#[derive(Clone, PartialEq, Eq, Hash)]
struct InboundAccess {
    access: Access,
    /// One MeshTrafficPermission with `from` and one with `rules`, if both forms select the inbound.
    mixed_forms: Option<(PolicyName, PolicyName)>,
    /// The TrafficPermission that would apply without any MeshTrafficPermission.
    ignored: Option<PolicyName>,
}

/// Permissions do not depend on the instances of any service.
struct NoServices;

impl Services for NoServices {
    fn protocol(&self, _: &str) -> Option<Protocol> {
        None
    }

    fn exists(&self, _: &str) -> bool {
        false
    }

    fn runs_in(&self, _: &str, _: &str, _: Option<&str>) -> bool {
        false
    }

    fn runs_locally_outside(&self, _: &str, _: &str) -> bool {
        false
    }
}

/// Returns the calls that `before` allows and `after` denies. `budget` is the remainder of
/// [`MAX_EVALUATIONS`].
pub(super) fn newly_denied(
    before: &Snapshot,
    after: &Snapshot,
    mesh: &str,
    budget: &mut usize,
) -> DeniedCalls {
    let mut denied = DeniedCalls::default();
    let (Some(old), Some(new)) =
        (Permissions::from_snapshot(before, mesh), Permissions::from_snapshot(after, mesh))
    else {
        return denied;
    };
    let proxies: Vec<_> = after
        .in_mesh(Kind::Dataplane, mesh)
        .filter_map(|resource| Some((&**resource, resource.decode::<Dataplane>().ok()?)))
        .collect();
    let mut clients = BTreeMap::new();
    for (resource, dataplane) in &proxies {
        if clients.len() == MAX_CALLERS {
            denied.truncated = true;
            break;
        }
        let (caller, names) = caller(resource, dataplane);
        clients.entry(caller).or_insert(names);
    }
    let permissions = old.count() + new.count();
    let mut seen = HashSet::new();
    for (resource, dataplane) in &proxies {
        let inbounds = dataplane.networking.inbound.iter().enumerate();
        let inbounds = inbounds.map(|(index, inbound)| (Some(index), &inbound.tags));
        let metrics = old.metrics.as_ref().and(new.metrics.as_ref()).map(|(_, tags)| (None, tags));
        for (index, tags) in inbounds.chain(metrics) {
            let to = tags.get(SERVICE_TAG).map_or("", String::as_str);
            let Some(remaining) = budget.checked_sub(permissions) else {
                denied.truncated = true;
                return denied;
            };
            *budget = remaining;
            let accesses = [&old, &new]
                .map(|permissions| permissions.inbound_access(resource, dataplane, index));
            if accesses[0] == accesses[1] || !seen.insert((to, accesses.clone())) {
                continue;
            }
            denied.overlaps.extend(overlaps(&accesses, mesh, to));
            let [old_authorizer, new_authorizer] =
                accesses.each_ref().map(|inbound| Some(inbound.as_ref()?.access.authorizer(mesh)));
            for (caller, names) in &clients {
                let was_allowed = old_authorizer.as_ref().is_none_or(|allows| allows(caller));
                if was_allowed && !new_authorizer.as_ref().is_none_or(|allows| allows(caller)) {
                    denied.pairs.extend(names.iter().map(|from| (from.clone(), to.to_owned())));
                }
            }
        }
    }
    denied
}

/// Explains how permissions of different forms combine on an inbound of `service`, after a change.
fn overlaps(
    [before, after]: &[Option<InboundAccess>; 2],
    mesh: &str,
    service: &str,
) -> Vec<String> {
    let Some(after) = after else { return Vec::new() };
    let mut lines = Vec::new();
    if let Some((from, rules)) = &after.mixed_forms {
        lines.push(format!(
            "MeshTrafficPermissions {} (from) and {} (rules) both select {service} in mesh \
             {mesh}: {}",
            from.name,
            rules.name,
            super::effect::BOTH_FORMS
        ));
    }
    let is_new = before.as_ref().is_none_or(|before| before.ignored != after.ignored);
    if let Some(policy) = after.ignored.as_ref().filter(|_| is_new) {
        lines.push(format!(
            "TrafficPermission {} is ignored for {service} in mesh {mesh}, which a \
             MeshTrafficPermission selects",
            policy.name
        ));
    }
    lines
}

/// Returns a proxy's certificate tags and the names to show for it.
fn caller(resource: &Resource, dataplane: &Dataplane) -> (Caller, Vec<String>) {
    let inbound = dataplane.networking.inbound.iter().map(|inbound| &inbound.tags);
    let gateway = dataplane.networking.gateway.iter().map(|gateway| &gateway.tags);
    let tags = inbound.chain(gateway).flatten();
    let caller: Caller = tags.map(|(key, value)| (key.clone(), value.clone())).collect();
    if caller.is_empty() {
        // A client-only proxy is identified by its Dataplane name.
        let name = resource.name_at_owner();
        let tag = (SERVICE_TAG.to_owned(), format!("dataplane/{name}"));
        return (Caller::from([tag]), vec![format!("proxy {name}")]);
    }
    (caller, dataplane.services().map(str::to_owned).collect())
}

impl Permissions {
    fn from_snapshot(state: &Snapshot, mesh: &str) -> Option<Self> {
        let spec: Mesh = state.get(&Key::mesh_resource(mesh))?.decode().ok()?;
        let mut policies = Policies::default();
        for kind in [Kind::TrafficPermission, Kind::MeshTrafficPermission] {
            for resource in state.in_mesh(kind, mesh) {
                if let Ok(Some(policy)) = resource.to_policy() {
                    policies.insert(resource.key.clone(), Arc::new(policy));
                }
            }
        }
        let mtls = state.mtls_target(mesh)?.takes_tls;
        let metrics = spec.metrics.as_ref().and_then(|metrics| {
            let conf = metrics.enabled()?.conf.clone().unwrap_or_default();
            let tags = conf.tags();
            Some((conf, tags))
        });
        Some(Self { mtls, metrics, policies })
    }

    /// Returns the number of permissions plus one, so that an inbound always consumes budget.
    fn count(&self) -> usize {
        1 + self.policies.len()
    }

    /// Evaluates the inbound at `index`, or the metrics listener for `None`. Returns `None` if access
    /// is unrestricted.
    fn inbound_access(
        &self,
        resource: &Resource,
        dataplane: &Dataplane,
        index: Option<usize>,
    ) -> Option<InboundAccess> {
        if !self.mtls {
            return None;
        }
        let metrics = self.metrics.as_ref().map(|(_, tags)| tags);
        let zone = match &resource.owner {
            Owner::Zone(zone) => zone,
            Owner::Global => "",
        };
        let proxy = dataplane.to_proxy(resource.name_at_owner(), zone, &resource.labels, metrics);
        let index = match index {
            Some(index) => index,
            None if self.metrics.as_ref()?.0.for_proxy(dataplane).skips_mtls() => return None,
            None => proxy.inbounds.len() - 1,
        };
        let (cx, mut report) =
            (Context { mesh: &MeshContext::default(), services: &NoServices }, Report::detailed());
        let selection = self.policies.selector(&proxy).inbound(index);
        let access = selection.inbound("", Protocol::Http, cx, &mut report).access;
        let last_with = |is_from: bool| {
            let items = report.effective.iter().flatten().filter(|_| access.legacy.is_none());
            items
                .rev()
                .find(|item| item.conf.get("action").is_some() == is_from)?
                .policies
                .last()
                .cloned()
        };
        let mixed_forms = last_with(true).zip(last_with(false));
        let ignored = report.notes.into_iter().map(|Note { policy, .. }| policy).next();
        Some(InboundAccess { access, mixed_forms, ignored })
    }
}
