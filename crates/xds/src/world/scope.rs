//! The services that each transparent proxy can reach, and therefore receives.
//!
//! A scope only saves work: the destination's proxy enforces permissions. So it may include a
//! service that denies the caller, but must never omit one that allows it.

use std::collections::BTreeSet;
use std::sync::Arc;

use higuma_model::spec::{Dataplane, SERVICE_TAG, Tags, ZONE_TAG};
use higuma_model::{Key, vip};
use higuma_policy::plan::{Access, Caller, Client};
use higuma_policy::{
    ANY_SERVICE, Context, Destination, Inbound, Labels, NAMESPACE_LABEL, Protocol, Proxy, Report,
    Selection,
};

use super::affected::{Affected, ServiceKey};
use super::service::Members;
use super::{MeshWorld, World};

/// Maximum number of callers that a zone lists for a service. More are published as any caller.
const MAX_PUBLISHED_CALLERS: usize = 32;

/// How a transparent proxy's destinations are chosen.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// By `reachableServices`.
    Listed(BTreeSet<String>),
    /// By the permissions for this identity.
    Permitted(Caller),
}

/// The clients that at least one instance of a service may accept.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Callers {
    access: Vec<Access>,
    /// The services that other zones have published as callers.
    remote: BTreeSet<String>,
    /// The calling services of permissions that other zones cannot evaluate: they have neither this
    /// zone's policies nor its Dataplanes.
    pub(super) published: BTreeSet<String>,
}

impl Scope {
    /// Returns `None` unless the proxy is transparent.
    pub(super) fn new(key: &Key, dataplane: &Dataplane) -> Option<Self> {
        let listed = &dataplane.networking.transparent()?.reachable_services;
        if !listed.is_empty() {
            return Some(Self::Listed(listed.iter().cloned().collect()));
        }
        let networking = &dataplane.networking;
        let inbounds = networking.inbound.iter().map(|inbound| &inbound.tags);
        let tags = inbounds.chain(networking.gateway.iter().map(|gateway| &gateway.tags)).flatten();
        let mut caller: Caller = tags.map(|(key, value)| (key.clone(), value.clone())).collect();
        if caller.is_empty() {
            // The path of its SPIFFE ID.
            caller.insert((SERVICE_TAG.to_owned(), format!("dataplane/{}", key.name())));
        }
        Some(Self::Permitted(caller))
    }
}

impl Callers {
    fn includes(&self, mesh: &str, caller: &Caller) -> bool {
        let mut services = caller.iter().filter(|(key, _)| key == SERVICE_TAG);
        self.remote.contains(ANY_SERVICE)
            || services.any(|(_, service)| self.remote.contains(service))
            || self.access.iter().any(|access| access.authorizer(mesh)(caller))
    }
}

impl MeshWorld {
    /// Returns whether every inbound enforces permissions on every caller.
    pub(crate) fn is_strict(&self) -> bool {
        self.mtls.takes_tls && !self.mtls.takes_plain
    }

    /// Returns the services with host names that a transparent proxy can reach.
    pub(crate) fn reachable<'a>(&'a self, key: &'a Key) -> impl Iterator<Item = &'a Arc<str>> {
        let scope = self.scopes.get(key);
        let services = self.callers.keys();
        services.filter(move |to| scope.is_some_and(|scope| self.reaches(key.mesh(), scope, to)))
    }

    fn reaches(&self, mesh: &str, scope: &Scope, service: &str) -> bool {
        let caller = match scope {
            _ if !self.callers.contains_key(service) => return false,
            Scope::Listed(services) => return services.contains(service),
            Scope::Permitted(_) if !self.is_strict() => return true,
            Scope::Permitted(caller) => caller,
        };
        let allows = |to: &str| self.callers.get(to).is_some_and(|all| all.includes(mesh, caller));
        let names = [Some(service), Destination::short_name(service), Some(ANY_SERVICE)];
        let routes = names.into_iter().flatten().filter_map(|name| self.route_backends.get(name));
        allows(service) || routes.flat_map(|backends| backends.keys()).any(|to| allows(to))
    }

    fn access(&self, service: &str, selection: &Selection) -> Access {
        let cx = Context { mesh: &self.context, services: self };
        selection.inbound(service, Protocol::Tcp, cx, &mut Report::default()).access
    }

    /// Selects the inbound policies of an instance of which only the tags are known.
    fn select_by_tags(&self, zone: &str, tags: &Tags) -> Selection {
        let labels = [NAMESPACE_LABEL, ZONE_TAG].into_iter();
        let labels: Labels =
            labels.filter_map(|key| Some((key.to_owned(), tags.get(key)?.clone()))).collect();
        let inbounds = vec![Inbound { port: 0, name: "", tags }];
        let proxy = Proxy { name: "", zone, labels: &labels, is_gateway: false, inbounds };
        self.policies.selector(&proxy).inbound(0)
    }

    fn compute_callers(&self, zone: &str, service: &str) -> Callers {
        let mut callers = Callers::default();
        if !self.is_strict() {
            return callers;
        }
        let (none, mut selections) = (Members::default(), Vec::<Selection>::new());
        let members = self.members.get(service).unwrap_or(&none);
        let mut seen = Vec::new();
        for ((key, index), instance) in &members.instances {
            let Some(dataplane) = self.dataplanes.get(key) else { continue };
            let proxy = self.proxy(zone, key, dataplane);
            let found = (self.policies.selector(&proxy).inbound(*index), &instance.tags);
            if seen.contains(&found) {
                continue;
            }
            // No zone has an empty name, so this omits the policies of all zones.
            if found.0 != self.select_by_tags("", &instance.tags) {
                let access = self.access(service, &found.0);
                let allowed = access.allowed().into_iter();
                callers.published.extend(allowed.map(|set| calling_service(set.include)));
            }
            selections.push(found.0.clone());
            seen.push(found);
        }
        for remote in members.remotes.values() {
            selections.extend(remote.sets.iter().map(|(tags, _)| self.select_by_tags("", tags)));
            callers.remote.extend(remote.callers.iter().cloned());
        }
        if members.is_empty() {
            let tags = Tags::from([(SERVICE_TAG.to_owned(), service.to_owned())]);
            selections.push(self.select_by_tags(zone, &tags));
        }
        selections.dedup();
        for access in selections.iter().map(|selection| self.access(service, selection)) {
            if !callers.access.contains(&access) {
                callers.access.push(access);
            }
        }
        let published = &mut callers.published;
        if published.len() > MAX_PUBLISHED_CALLERS || published.contains(ANY_SERVICE) {
            *published = [ANY_SERVICE.to_owned()].into();
        }
        callers
    }
}

/// Returns the one service that a matcher requires, or [`ANY_SERVICE`].
fn calling_service(client: &Client) -> String {
    let service = match client {
        Client::Any | Client::Spiffe { is_prefix: true, .. } => None,
        Client::Tagged(tags) => tags.get(SERVICE_TAG).map(String::as_str),
        Client::Spiffe { id, .. } => id.splitn(4, '/').nth(3),
    };
    service.unwrap_or(ANY_SERVICE).to_owned()
}

impl World {
    /// Recomputes the callers of `stale`, and adds the transparent proxies that this affects or that
    /// reach a service in `renamed`.
    pub(super) fn refresh_scopes(
        &mut self,
        stale: &BTreeSet<ServiceKey>,
        renamed: &BTreeSet<ServiceKey>,
        affected: &mut Affected,
    ) {
        let mut services = BTreeSet::new();
        for (name, service) in stale {
            if **service != *ANY_SERVICE {
                services.insert((name.clone(), service.clone()));
                continue;
            }
            let known = self.mesh(name).into_iter().flat_map(|mesh| mesh.callers.keys().cloned());
            let owners = self.vips.values().filter_map(|vip| vip.services.get(&**name));
            let all = known.chain(owners.map(|owner| owner.as_str().into()));
            services.extend(all.map(|service| (name.clone(), service)));
        }
        services.iter().for_each(|(mesh, service)| self.refresh_callers(mesh, service, affected));
        renamed.iter().for_each(|(mesh, service)| self.add_clients(mesh, service, affected));
    }

    /// Recomputes the callers of a service, and adds the proxies that gain or lose a destination.
    fn refresh_callers(
        &mut self,
        mesh_name: &Arc<str>,
        service: &Arc<str>,
        affected: &mut Affected,
    ) {
        let holds = |name: String| self.vips.get(&*name)?.services.get(&**mesh_name).cloned();
        let has_vip = vip::names(service).filter_map(holds).any(|owner| owner == **service);
        let name = mesh_name;
        let Some(mesh) = self.meshes.get_mut(name) else { return };
        let exists = mesh.members.contains_key(service) || has_vip && mesh.spec.is_some();
        let after = exists.then(|| Arc::new(mesh.compute_callers(&self.zone, service)));
        let before = match after.clone() {
            after if after.as_ref() == mesh.callers.get(service) => return,
            Some(after) => mesh.callers.insert(service.clone(), after),
            None => mesh.callers.remove(service),
        };
        let is_strict = mesh.is_strict();
        let includes = |callers: &Option<Arc<Callers>>, scope: &Scope| {
            callers.as_ref().is_some_and(|callers| match scope {
                Scope::Listed(services) => services.contains(&**service),
                Scope::Permitted(caller) => !is_strict || callers.includes(name, caller),
            })
        };
        let is_new_or_gone = before.is_some() != after.is_some();
        let is_changed = |scope: &Scope| {
            includes(&before, scope) != includes(&after, scope)
                || is_new_or_gone && mesh.is_routed(service) && matches!(scope, Scope::Permitted(_))
        };
        let changed = mesh.scopes.iter().filter(|(_, scope)| is_changed(scope));
        affected.proxies.extend(changed.map(|(key, _)| key.clone()));
    }

    /// Adds the transparent proxies that reach a service, whose host names or ports have changed.
    fn add_clients(&self, name: &str, service: &str, affected: &mut Affected) {
        let Some(mesh) = self.mesh(name) else { return };
        let clients = mesh.scopes.iter().filter(|(_, scope)| mesh.reaches(name, scope, service));
        affected.proxies.extend(clients.map(|(key, _)| key.clone()));
    }
}

impl MeshWorld {
    /// Returns whether a route sends a service's traffic to another service.
    fn is_routed(&self, service: &str) -> bool {
        let names = [Some(service), Destination::short_name(service), Some(ANY_SERVICE)];
        names.into_iter().flatten().any(|name| self.route_backends.contains_key(name))
    }
}
