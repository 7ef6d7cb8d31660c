//! Detection of calls that a permission change denies.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use higuma_policy::identity::Identities;
use higuma_policy::plan::{Access, Caller};
use higuma_policy::{
    Context, MeshContext, Note, Policies, PolicyName, Protocol, Proxy, Report, Services,
};

use crate::spec::{Dataplane, Mesh, Prometheus, SERVICE_TAG, Tags};
use crate::{Key, Kind, Owner, Resource, Snapshot};

/// Maximum number of distinct callers evaluated against each inbound.
const MAX_CALLERS: usize = 200;

/// Maximum number of (permission, inbound) evaluations per change. This bounds the analysis time
/// for meshes of any size.
pub(super) const MAX_EVALUATIONS: usize = 1_000_000;

/// Maximum number of denied pairs of services that are collected.
const MAX_PAIRS: usize = 50_000;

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
    identities: Identities,
    policies: Policies<Key>,
}

/// The names in a proxy's certificate. A change to a MeshIdentity makes them differ.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Client {
    before: Caller,
    after: Caller,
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

    fn namespaces(&self, _: &str) -> BTreeSet<String> {
        BTreeSet::new()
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
        let client = Client {
            before: old.caller(resource, dataplane),
            after: new.caller(resource, dataplane),
        };
        clients.entry(client).or_insert_with(|| display_names(resource, dataplane));
    }

    let changes_identities = clients.keys().any(|client| client.before != client.after);
    let permissions = old.count() + new.count();
    let mut seen = HashSet::new();
    for (resource, dataplane) in &proxies {
        let inbounds = dataplane.networking.inbound.iter().enumerate();
        let inbounds = inbounds.map(|(index, inbound)| (Some(index), &inbound.tags));
        let metrics = old.metrics.as_ref().and(new.metrics.as_ref()).map(|(_, tags)| (None, tags));
        for (index, tags) in inbounds.chain(metrics) {
            let to = tags.get(SERVICE_TAG).map_or("", String::as_str);
            let has_room = denied.pairs.len() < MAX_PAIRS;
            let Some(remaining) = budget.checked_sub(permissions).filter(|_| has_room) else {
                denied.truncated = true;
                return denied;
            };
            *budget = remaining;
            let accesses = [&old, &new]
                .map(|permissions| permissions.inbound_access(resource, dataplane, index));
            let matchers = accesses.iter().flatten().map(|inbound| inbound.access.matchers());
            *budget = budget.saturating_sub(matchers.sum());

            let changes_access = accesses[0] != accesses[1];
            if !(changes_access || changes_identities) || !seen.insert((to, accesses.clone())) {
                continue;
            }

            if changes_access {
                denied.overlaps.extend(overlaps(&accesses, mesh, to));
            }

            let [old_authorizer, new_authorizer] =
                accesses.each_ref().map(|inbound| Some(inbound.as_ref()?.access.authorizer(mesh)));
            for (client, names) in &clients {
                let was_allowed =
                    old_authorizer.as_ref().is_none_or(|allows| allows(&client.before));
                let is_allowed = new_authorizer.as_ref().is_none_or(|allows| allows(&client.after));
                if was_allowed && !is_allowed {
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

/// Returns the names to show for a caller: its services, or else its own name.
fn display_names(resource: &Resource, dataplane: &Dataplane) -> Vec<String> {
    let services: Vec<String> = dataplane.services().map(str::to_owned).collect();
    if services.is_empty() {
        return vec![format!("proxy {}", resource.name_at_owner())];
    }
    services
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
        Some(Self { mtls, metrics, identities: state.identities(mesh), policies })
    }

    fn proxy<'a>(&'a self, resource: &'a Resource, dataplane: &'a Dataplane) -> Proxy<'a> {
        let metrics = self.metrics.as_ref().map(|(_, tags)| tags);
        let zone = match &resource.owner {
            Owner::Zone(zone) => zone,
            Owner::Global => "",
        };
        dataplane.to_proxy(resource.name_at_owner(), zone, &resource.labels, metrics)
    }

    /// Returns the names in a proxy's certificate, once every MeshIdentity is in effect.
    fn caller(&self, resource: &Resource, dataplane: &Dataplane) -> Caller {
        let proxy = self.proxy(resource, dataplane);
        let selected = self.identities.select(&proxy, |_| true);
        let id =
            selected.and_then(|(_, identity)| identity.spiffe_id(resource.key.mesh(), &proxy).ok());
        dataplane.to_caller(proxy.name, id)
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
        let proxy = self.proxy(resource, dataplane);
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
