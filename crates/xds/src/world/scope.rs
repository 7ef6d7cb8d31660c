//! The services that each transparent proxy can reach, and therefore receives.
//!
//! A scope only saves work: the destination's proxy enforces permissions. So it may include a
//! service that denies the caller, but must never omit one that allows it.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use higuma_meter::{STEPS_PER_VALUE, Steps};
use higuma_model::spec::{Dataplane, MeshServicesMode, SERVICE_TAG, Tags, ZONE_TAG};
use higuma_model::{Backing, Key, vip};
use higuma_policy::plan::{Access, Caller, Client};
use higuma_policy::services::{ServiceId, ServiceRef};
use higuma_policy::{
    ANY_SERVICE, BackendName, Destination, Inbound, Labels, NAMESPACE_LABEL, Policy, PolicyRole,
    Proxy, Selection, Services as _,
};
use imbl::OrdMap;

use super::affected::{Affected, MATCHING_STEPS};
use super::permissions::PermissionCache;
use super::pods::has_direct_access;
use super::refresh::Stale;
use super::service::Members;
use super::{MeshWorld, World};

/// Maximum number of callers that a zone lists for a service. More are published as any caller.
const MAX_PUBLISHED_CALLERS: usize = 32;
const MAX_PUBLISHED_CALLER_BYTES: usize = 4 << 10;

/// Larger permissions are taken to allow every caller, because each service would keep a copy of them.
const MAX_SCOPING_PERMISSION_BYTES: usize = 16 << 10;

/// A service is also taken to allow every caller if its distinct permissions have more matchers.
const MAX_SCOPING_MATCHERS: usize = 1024;

/// The same if finding its callers takes too many steps. In one update, the services of a mesh each have an
/// equal part of `SCOPING_STEPS`, about a second in total, and share as many again.
const SCOPING_STEPS: u64 = 32 << 20;
const MAX_STEPS_PER_SERVICE: u64 = 2 << 20;

/// A service with more backends in one owner's routes, or with more producers, is taken to be reachable, instead of checking each.
const MAX_CHECKED_BACKENDS: usize = 64;

/// The calls that a route can redirect.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RouteReach {
    Mesh,
    FromNamespace(Arc<str>),
    ToNamespace(Arc<str>),
}

impl RouteReach {
    pub(super) fn of(policy: &Policy) -> Self {
        match (policy.role(), policy.namespace()) {
            (PolicyRole::System, _) | (_, None) => Self::Mesh,
            (PolicyRole::Producer, Some(namespace)) => Self::ToNamespace(namespace.into()),
            (_, Some(namespace)) => Self::FromNamespace(namespace.into()),
        }
    }

    pub(super) fn includes_client(&self, client: &Scope) -> bool {
        match self {
            Self::FromNamespace(namespace) => client.namespace.as_ref() == Some(namespace),
            Self::Mesh | Self::ToNamespace(_) => true,
        }
    }

    fn includes_service(&self, mesh: &MeshWorld, service: &str) -> bool {
        let Self::ToNamespace(namespace) = self else { return true };
        Destination::namespace_of(service) == Some(namespace)
            || mesh.runs_in(service, namespace, None)
    }
}

/// The previous callers of a service, or `None` if it did not exist.
type Replaced = Option<Arc<Callers>>;

/// A change of a service that can affect transparent proxies.
enum ServiceChange<'a> {
    Callers {
        service: &'a str,
        before: Replaced,
    },
    /// Its host names or ports have changed.
    Names {
        service: &'a str,
    },
}

/// What decides a transparent proxy's destinations.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Scope {
    /// The identity whose permissions decide where no list does.
    caller: Caller,
    namespace: Option<Arc<str>>,
    /// `reachableServices`
    services: Option<BTreeSet<String>>,
    /// `reachableBackends`
    backends: Option<Vec<ServiceRef>>,
    /// See [`has_direct_access`].
    pub(super) has_direct_access: bool,
}

/// The clients that at least one instance of a service may accept.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Callers {
    access: Vec<Arc<Access>>,
    /// The calling services that `access` may allow. Rules out most proxies without evaluating it.
    candidates: BTreeSet<String>,
    /// The services that other zones have published as callers.
    remote: BTreeSet<String>,
    /// The calling services of permissions that other zones cannot evaluate: they have neither this
    /// zone's policies nor its Dataplanes.
    pub(super) published: BTreeSet<String>,
}

/// Returns the list that lets every service call.
pub(super) fn any_caller() -> Arc<BTreeSet<String>> {
    Arc::new(BTreeSet::from([ANY_SERVICE.to_owned()]))
}

/// Returns the callers that another zone has published, or any caller if there are too many.
pub(super) fn bounded_callers(callers: BTreeSet<String>) -> Arc<BTreeSet<String>> {
    let bytes: usize = callers.iter().map(String::len).sum();
    if callers.len() > MAX_PUBLISHED_CALLERS || bytes > MAX_PUBLISHED_CALLER_BYTES {
        any_caller()
    } else {
        Arc::new(callers)
    }
}

impl Scope {
    /// Returns `None` unless the proxy is transparent.
    fn new(
        proxy: &Proxy<'_>,
        dataplane: &Dataplane,
        caller: impl FnOnce() -> Caller,
    ) -> Option<Self> {
        let settings = dataplane.networking.transparent()?;
        let services = Some(&settings.reachable_services).filter(|listed| !listed.is_empty());
        let services = services.map(|listed| listed.iter().cloned().collect());
        let backends = settings.reachable_backends.as_ref().map(|backends| {
            backends.refs.iter().filter_map(|backend| backend.to_service_ref(proxy)).collect()
        });
        let namespace = proxy.labels.get(NAMESPACE_LABEL).map(|name| name.as_str().into());
        let has_direct_access = has_direct_access(dataplane);
        Some(Self { caller: caller(), namespace, services, backends, has_direct_access })
    }
}

impl Callers {
    fn everyone() -> Self {
        let any = BTreeSet::from([ANY_SERVICE.to_owned()]);
        Self { remote: any.clone(), published: any, ..Self::default() }
    }

    fn includes(&self, mesh: &str, caller: &Caller) -> bool {
        higuma_meter::charge(2 * caller.len());
        let is_in = |names: &BTreeSet<String>| {
            let mut services = caller.iter().filter(|(key, _)| key == SERVICE_TAG);
            names.contains(ANY_SERVICE) || services.any(|(_, service)| names.contains(service))
        };
        is_in(&self.remote)
            || is_in(&self.candidates)
                && self.access.iter().any(|access| access.authorizer(mesh)(caller))
    }
}

impl MeshWorld {
    /// Computes the scope of a proxy, if it is transparent.
    pub(super) fn update_scope(&mut self, zone: &str, key: &Key) {
        let Some(dataplane) = self.dataplanes.get(key) else { return };
        let scope = Scope::new(&self.proxy(zone, key, dataplane), dataplane, || {
            self.caller(zone, key, dataplane)
        });
        self.scopes.extend(scope.map(|scope| (key.clone(), Arc::new(scope))));
    }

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

    /// Returns whether a transparent proxy's `reachableServices` or `reachableBackends` omit a service.
    pub(crate) fn is_unlisted(&self, key: &Key, service: &str) -> bool {
        self.scopes.get(key).is_some_and(|scope| self.listed(scope, service) == Some(false))
    }

    fn reaches(&self, mesh: &str, scope: &Scope, service: &str) -> bool {
        higuma_meter::checkpoint();
        let allows = |to: &str| {
            higuma_meter::checkpoint();
            self.callers.get(to).is_some_and(|callers| callers.includes(mesh, &scope.caller))
        };
        let allows_backend = |backend: &BackendName| match backend {
            BackendName::Tag(to) => allows(to),
            // Resolving labels takes a search of all services.
            BackendName::Resource(to) if to.required_name().is_none() => true,
            BackendName::Resource(to) => self.catalog.resolve(to).is_some_and(|to| allows(&to.id)),
        };
        self.callers.contains_key(service)
            && self.listed(scope, service).unwrap_or_else(|| {
                !self.is_strict()
                    || allows(service)
                    || self.may_redirect(scope, service, allows_backend)
            })
    }

    /// Returns whether a proxy's lists include a service, or `None` if permissions decide.
    fn listed(&self, Scope { services, backends, .. }: &Scope, service: &str) -> Option<bool> {
        let mode = self.services_mode();
        match (self.catalog.port(service), services, backends) {
            (Some(port), _, Some(backends)) => Some(backends.iter().any(|to| to.matches(port))),
            (Some(_), ..) => {
                (services.is_some() || mode == MeshServicesMode::ReachableBackends).then_some(false)
            }
            (None, Some(services), _) => Some(services.contains(service)),
            (None, ..) => {
                (backends.is_some() && mode == MeshServicesMode::Exclusive).then_some(false)
            }
        }
    }

    /// Returns whether a route may send a client's calls of `service` to a backend that `is_wanted`.
    fn may_redirect(
        &self,
        client: &Scope,
        service: &str,
        is_wanted: impl Fn(&BackendName) -> bool,
    ) -> bool {
        if self.route_backends.is_empty() {
            return false;
        }

        let has_wanted = |backends: &OrdMap<BackendName, usize>| {
            backends.len() > MAX_CHECKED_BACKENDS || backends.keys().any(&is_wanted)
        };
        for name in Destination::names(service).chain([ANY_SERVICE.into()]) {
            higuma_meter::checkpoint();
            let name = Arc::<str>::from(name);
            let own = client.namespace.clone().map(RouteReach::FromNamespace);
            for reach in own.into_iter().chain([RouteReach::Mesh]) {
                if self.route_backends.get(&(name.clone(), reach)).is_some_and(has_wanted) {
                    return true;
                }
            }

            let first = (name.clone(), RouteReach::ToNamespace("".into()));
            let producers =
                self.route_backends.range(first..).take_while(|((called, _), _)| *called == name);
            for (index, ((_, reach), backends)) in producers.enumerate() {
                higuma_meter::checkpoint();
                if index == MAX_CHECKED_BACKENDS
                    || reach.includes_service(self, service) && has_wanted(backends)
                {
                    return true;
                }
            }
        }
        false
    }

    fn scoping_access(
        &self,
        service: &str,
        selection: &Selection,
        cache: &mut PermissionCache,
    ) -> Arc<Access> {
        if is_used_for_scoping(selection) {
            cache.access(service, selection).get(self).clone()
        } else {
            Arc::new(Access::allow_all())
        }
    }

    /// Selects the inbound policies of an instance of which only the tags are known.
    pub(crate) fn select_by_tags(&self, zone: &str, tags: &Tags) -> Selection {
        with_proxy(zone, tags, |proxy| self.policies.inbound_selector(proxy).inbound(0))
    }

    /// Returns the tags that a service without instances is expected to have.
    fn expected_tags(&self, service: &str) -> Tags {
        let mut tags = match self.catalog.backing(service) {
            Some(Backing::Local(selector)) => selector.dataplane_tags.clone().unwrap_or_default(),
            Some(Backing::Remote { tags, .. }) => tags.clone(),
            _ => Tags::new(),
        };
        higuma_meter::charge(tags.len() * STEPS_PER_VALUE);

        let name = ServiceId::parse(service).map_or(service, |id| id.name);
        tags.entry(SERVICE_TAG.to_owned()).or_insert_with(|| name.to_owned());
        tags
    }

    /// Returns whether a policy may select an instance of a service.
    fn is_selected(&self, zone: &str, service: &str, policy: &Policy) -> bool {
        let by_tags = |tags: &Tags| with_proxy(zone, tags, |proxy| policy.selects(proxy));
        let Some(members) = self.members.get(service) else {
            return by_tags(&self.expected_tags(service));
        };
        let mut local = members
            .instances
            .keys()
            .filter_map(|(key, _)| Some(self.proxy(zone, key, self.dataplanes.get(key)?)));
        let remote =
            members.remotes.values().flat_map(|remote| &remote.sets).map(|(tags, _)| &**tags);
        local.any(|proxy| policy.selects(&proxy))
            || members.sets.keys().map(|tags| &**tags).chain(remote).any(by_tags)
    }

    /// Returns the one service that a matcher requires, or [`ANY_SERVICE`].
    fn calling_service(&self, client: &Client) -> String {
        higuma_meter::checkpoint();
        let service = match client {
            Client::Tagged(tags) => tags.get(SERVICE_TAG).map(String::as_str),
            // The ID from a MeshIdentity says nothing about the service.
            Client::Spiffe { id, is_prefix: false } if self.stored_identities.is_empty() => {
                id.splitn(4, '/').nth(3)
            }
            Client::Any | Client::Spiffe { .. } => None,
        };
        service.unwrap_or(ANY_SERVICE).to_owned()
    }

    fn compute_callers(&self, zone: &str, service: &str, cache: &mut PermissionCache) -> Callers {
        let mut callers = Callers::default();
        if !self.is_strict() {
            return callers;
        }
        // No permission applies to an unmeshed endpoint.
        if self.facts(service).is_some_and(|facts| !facts.unmeshed.is_empty()) {
            callers.remote.insert(ANY_SERVICE.to_owned());
        }

        let (none, mut selections) = (Members::default(), Vec::<Selection>::new());
        let members = self.members.get(service).unwrap_or(&none);

        let mut seen = HashSet::new();
        let mut published = HashSet::new();
        for (id, instance) in &members.instances {
            let Some(selection) = cache.select_local(self, zone, id) else { continue };
            higuma_meter::charge(selection.policies().count() + instance.tags.len());
            if !seen.insert((selection.clone(), &instance.tags)) {
                continue;
            }

            // No zone has an empty name, so this omits the policies of all zones.
            let in_other_zones = self.select_by_tags("", &instance.tags);
            if selection != in_other_zones && published.insert(selection.clone()) {
                let access = self.scoping_access(service, &selection, cache);
                let allowed = access.allowed().into_iter();
                callers.published.extend(allowed.map(|set| self.calling_service(set.include)));
            }
            selections.push(selection);
        }
        for remote in members.remotes.values() {
            for (tags, _) in &remote.sets {
                let selection = cache.select_remote(self, tags);
                higuma_meter::charge(STEPS_PER_VALUE + selection.policies().count());
                selections.push(selection);
            }
            if callers.remote.len() > 2 * MAX_PUBLISHED_CALLERS {
                callers.remote.insert(ANY_SERVICE.to_owned());
            } else {
                callers.remote.extend(remote.callers.iter().cloned());
            }
        }
        let externals = self.facts(service).map_or(&[][..], |facts| &facts.externals);
        if members.is_empty() && externals.is_empty() {
            selections.push(self.select_by_tags(zone, &self.expected_tags(service)));
        }
        let mut distinct = HashSet::new();
        selections.retain(|selection| distinct.insert(selection.clone()));
        let of_instances =
            selections.iter().map(|selection| self.scoping_access(service, selection, cache));
        let of_externals = externals.iter().map(|external| {
            if is_used_for_scoping(&external.selection) {
                external.access.get(self).clone()
            } else {
                Arc::new(Access::allow_all())
            }
        });
        let mut matchers = 0;
        for access in of_instances.chain(of_externals) {
            if !callers.access.contains(&access) {
                matchers += access.matchers();
                if matchers > MAX_SCOPING_MATCHERS {
                    return Callers::everyone();
                }

                let allowed = access.allowed().into_iter();
                callers.candidates.extend(allowed.map(|set| self.calling_service(set.include)));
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

fn is_used_for_scoping(selection: &Selection) -> bool {
    selection.permission_bytes() <= MAX_SCOPING_PERMISSION_BYTES
}

/// Calls `select` with a proxy of which only the tags of one inbound are known.
fn with_proxy<T>(zone: &str, tags: &Tags, select: impl FnOnce(&Proxy<'_>) -> T) -> T {
    higuma_meter::checkpoint();
    let labels = [NAMESPACE_LABEL, ZONE_TAG].into_iter();
    let labels: Labels =
        labels.filter_map(|key| Some((key.to_owned(), tags.get(key)?.clone()))).collect();
    let inbounds = vec![Inbound::without_port(tags)];
    select(&Proxy { name: "", zone, labels: &labels, is_gateway: false, inbounds })
}

impl World {
    /// Recomputes the callers that may have changed, and adds the transparent proxies that this
    /// affects or that reach a service with other host names.
    pub(super) fn refresh_scopes(&mut self, name: &str, stale: &Stale, affected: &mut Affected) {
        let Some(mesh) = self.mesh(name) else { return };
        let mut renamed = stale.names.clone();
        for holder in &stale.names {
            renamed.extend(mesh.catalog.services_of(holder));
        }

        let mut services = &stale.services | &renamed;
        if stale.all_services {
            services.extend(self.scoped_services(name));
        } else {
            services.extend(self.selected_services(name, &stale.permissions));
        }

        let mut changes = self.refresh_all_callers(name, &services);
        changes.extend(renamed.iter().map(|service| ServiceChange::Names { service }));
        if !stale.is_initial {
            self.add_affected_clients(name, changes, affected);
        }
    }

    /// Returns the services of a mesh that have callers or hold a host name.
    fn scoped_services(&self, name: &str) -> Vec<Arc<str>> {
        let known = self.mesh(name).into_iter().flat_map(|mesh| mesh.callers.keys().cloned());
        let owners = self.vips.values().filter_map(|vip| vip.services.get(name));
        known.chain(owners.map(|owner| owner.as_str().into())).collect()
    }

    /// Returns the services of a mesh whose callers `policies` may decide.
    fn selected_services(&self, name: &str, policies: &[Arc<Policy>]) -> Vec<Arc<str>> {
        let Some(mesh) = self.mesh(name).filter(|mesh| mesh.is_strict() && !policies.is_empty())
        else {
            return Vec::new();
        };

        let is_selected = |service: &&Arc<str>| {
            policies.iter().any(|policy| mesh.is_selected(&self.zone, service, policy))
        };
        let mut steps = MATCHING_STEPS;
        let selected = steps.run(|| mesh.callers.keys().filter(is_selected).cloned().collect());
        selected.unwrap_or_else(|| self.scoped_services(name))
    }

    /// Recomputes the callers of some services of a mesh, and returns the changes.
    fn refresh_all_callers<'a>(
        &mut self,
        mesh: &str,
        services: &'a BTreeSet<Arc<str>>,
    ) -> Vec<ServiceChange<'a>> {
        let guaranteed = SCOPING_STEPS / services.len().max(1) as u64;
        let mut available = SCOPING_STEPS;
        let mut cache = PermissionCache::default();

        let mut changes = Vec::new();
        for service in services {
            available += guaranteed;
            let mut steps = Steps(available.min(MAX_STEPS_PER_SERVICE));
            available -= steps.0;

            if let Some(before) = self.refresh_callers(mesh, service, &mut steps, &mut cache) {
                changes.push(ServiceChange::Callers { service, before });
            }
            available += steps.0;
        }
        changes
    }

    /// Adds the transparent proxies of a mesh that `changes` may affect.
    fn add_affected_clients(
        &self,
        name: &str,
        changes: Vec<ServiceChange<'_>>,
        affected: &mut Affected,
    ) {
        let Some(mesh) = self.mesh(name) else { return };

        let mut steps = MATCHING_STEPS;
        let matched = steps.run(|| {
            for change in changes {
                match change {
                    ServiceChange::Callers { service, before } => {
                        self.add_changed_clients((name, service), before.as_deref(), affected);
                    }
                    ServiceChange::Names { service } => self.add_clients(name, service, affected),
                }
            }
        });
        if matched.is_none() {
            affected.proxies.extend(mesh.scopes.keys().cloned());
        }
    }

    /// Recomputes the callers of a service. If they changed, returns the previous value.
    fn refresh_callers(
        &mut self,
        name: &str,
        service: &Arc<str>,
        steps: &mut Steps,
        cache: &mut PermissionCache,
    ) -> Option<Replaced> {
        let has_vip = vip::names(service).any(|host| self.held_vip(name, service, &host).is_some());
        let mesh = self.meshes.get_mut(name)?;
        let exists = mesh.services.contains_key(service) || has_vip && mesh.spec.is_some();
        let compute = || {
            let callers = steps.run(|| mesh.compute_callers(&self.zone, service, cache));
            Arc::new(callers.unwrap_or_else(Callers::everyone))
        };
        match exists.then(compute) {
            after if after.as_ref() == mesh.callers.get(service) => None,
            Some(after) => Some(mesh.callers.insert(service.clone(), after)),
            None => Some(mesh.callers.remove(service)),
        }
    }

    /// Adds the proxies that gain or lose a destination, because a service's callers have changed.
    fn add_changed_clients(
        &self,
        (name, service): (&str, &str),
        before: Option<&Callers>,
        affected: &mut Affected,
    ) {
        let Some(mesh) = self.mesh(name) else { return };
        let after = mesh.callers.get(service).map(Arc::as_ref);
        let is_new_or_gone = before.is_some() != after.is_some();
        let is_routed = |scope: &Scope| mesh.may_redirect(scope, service, |_| true);
        let is_changed = |scope: &Scope| {
            higuma_meter::checkpoint();
            let allows =
                |all: Option<&Callers>| all.is_some_and(|all| all.includes(name, &scope.caller));
            // Even if a list decides on this service, it may be the backend of another.
            scope.services.is_none() && allows(before) != allows(after)
                || is_new_or_gone
                    && mesh
                        .listed(scope, service)
                        .unwrap_or_else(|| is_routed(scope) || !mesh.is_strict())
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
