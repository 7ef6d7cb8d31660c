//! An incrementally updated index of a zone's state, the input for planning proxies.
//!
//! ```text
//! Snapshot, Delta ──update──► World ── services (local and remote endpoints) ──► subsets, SNI routes
//!                                   ── dataplanes, ingresses, policies
//! ```
//!
//! Clones are cheap because the maps are persistent. One task applies updates and publishes clones
//! to the per-proxy tasks, which pass them to `plan`.

mod address;
mod affected;
mod available;
mod catalog;
mod cluster;
mod detached;
mod drain;
mod egress;
mod external;
mod generated;
mod hostnames;
mod members;
mod mesh;
mod owner;
mod permissions;
mod pods;
mod refresh;
mod scope;
mod service;
mod sni_routes;
mod subset;
mod tag_index;
mod traffic;
mod update;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use higuma_meter::Limits;
use higuma_model::spec::{MeshedPods, MtlsProgress, Vip, ZoneIngress, ZoneStatus};
use higuma_model::{ClusterVersion, Delta, Key, Loopback, Quotas, Resource, Snapshot, vip};
use imbl::{OrdMap, OrdSet};

pub use address::Hosts;
pub use affected::{Affected, ServiceKey};
pub use available::{AvailableServices, available_services};
pub use drain::{UndrainedService, undrained};
pub use generated::ServiceUpdate;
pub use hostnames::HostClaim;

pub(crate) use catalog::lookup_key;
pub(crate) use cluster::{ClusterAddress, IpsByPorts};
pub(crate) use egress::RouteBudget;
pub(crate) use external::{External, Takeover};
pub(crate) use hostnames::InterceptedName;
pub(crate) use mesh::MeshWorld;
pub(crate) use owner::ServiceOwner;
pub(crate) use pods::PodsByPorts;
pub(crate) use service::{Instance, MeshSettings, Service, ServiceFacts, includes};
pub(crate) use sni_routes::{Demand, Fallback, SniRoute};
pub(crate) use subset::{
    Endpoint, EndpointChoice, Endpoints, Preference, Subset, UnmeshedUse, remote_endpoints,
};

use crate::plan::PlanCache;
use crate::proxy::{Impact, Problem};
use hostnames::Generators;
use service::Members;

/// The only cluster version at which a zone can have replicas that reject ECDS subscriptions: earlier
/// zones have a single control plane.
const REPLICAS_WITHOUT_ECDS: ClusterVersion = ClusterVersion(8);

/// The versions behind a configuration: the last global version synced to this zone (`owner`), and
/// the local version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Versions {
    pub owner: u64,
    pub local: u64,
    /// The calls of [`World::merge`], which change a configuration without a new version of the store.
    pub merges: u64,
}

impl Versions {
    pub fn from_snapshot(snapshot: &Snapshot) -> Self {
        let owner = snapshot.upstream().map_or(0, |upstream| upstream.version);
        Self { owner, local: snapshot.version(), merges: 0 }
    }
}

/// The indexed state from which a zone's proxies are configured.
#[derive(Debug, Clone)]
pub struct World {
    zone: Arc<str>,
    loopback: Loopback,
    quotas: Arc<Quotas>,
    versions: Versions,
    ecds: bool,
    meshes: OrdMap<Arc<str>, MeshWorld>,
    coverage: detached::Coverage,
    ingresses: OrdMap<Key, Arc<Ingress>>,
    /// This zone's egresses, by key.
    egresses: Arc<[egress::Egress]>,
    /// Whether to index endpoints as if no mesh used an egress, to see which zones they lead to.
    bypasses_egresses: bool,
    /// The status of each zone that has one.
    zone_statuses: OrdMap<Arc<str>, ZoneStatus>,
    /// Service host names, with their VIPs and owners.
    vips: OrdMap<Arc<str>, Arc<Vip>>,
    /// The keys of `vips` that are not under `.mesh` or `.mesh.local`.
    public_names: OrdSet<Arc<str>>,
    generators: Generators,
    host_claims: OrdSet<HostClaim>,
    cluster_services: cluster::ClusterServices,
    /// By namespace.
    meshed_pods: OrdMap<Arc<str>, Arc<MeshedPods>>,
    /// Resolved addresses of the DNS names that proxies use instead of an IP address.
    hosts: Arc<Hosts>,
    /// The DNS names that each proxy uses.
    host_refs: OrdSet<(Key, Arc<str>)>,
    /// Problems of individual resources, independent of any proxy.
    problems: OrdMap<Key, Arc<[Problem]>>,
    /// The plans that proxies share.
    cache: Arc<PlanCache>,
}

/// The result of a service's claim to a host name.
pub(crate) enum VipClaim {
    /// The service owns the name, which has this VIP.
    Owned(Ipv4Addr),
    /// Another service in the mesh owns the name.
    TakenBy(String),
}

/// Whether an ingress or an egress is known to accept connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    Serving,
    /// It does not listen yet. While another one serves, it is omitted: it would fail a health check, and get no
    /// traffic until the next one.
    Starting,
    /// It lost contact with its control plane, and may or may not be running.
    Silent,
}

impl Presence {
    fn of(proxy: &Resource) -> Self {
        if proxy.is_starting() {
            Self::Starting
        } else if proxy.is_silent() {
            Self::Silent
        } else {
            Self::Serving
        }
    }

    fn is_last_resort(self) -> bool {
        self != Self::Serving
    }
}

/// A ZoneIngress and the zone that it belongs to.
#[derive(Debug)]
pub(crate) struct Ingress {
    pub(crate) key: Key,
    pub(crate) zone: Arc<str>,
    pub(crate) spec: ZoneIngress,
    pub(crate) presence: Presence,
}

impl World {
    /// Indexes a full snapshot for `zone`. `loopback` can allow loopback addresses for single-host
    /// deployments.
    pub fn new(zone: &str, loopback: Loopback, snapshot: &Snapshot) -> Self {
        let mut world = Self {
            zone: zone.into(),
            loopback,
            quotas: Arc::default(),
            versions: Versions::default(),
            ecds: snapshot.cluster_version() != REPLICAS_WITHOUT_ECDS,
            meshes: OrdMap::new(),
            coverage: detached::Coverage::Except(OrdSet::new()),
            ingresses: OrdMap::new(),
            egresses: Arc::default(),
            bypasses_egresses: false,
            zone_statuses: OrdMap::new(),
            vips: OrdMap::new(),
            generators: Generators::new(),
            host_claims: OrdSet::new(),
            public_names: OrdSet::new(),
            cluster_services: Default::default(),
            meshed_pods: OrdMap::new(),
            hosts: Arc::default(),
            host_refs: OrdSet::new(),
            problems: OrdMap::new(),
            cache: Arc::default(),
        };
        let delta = Delta { upserts: snapshot.iter().cloned().collect(), removed: Vec::new() };
        world.index(&delta);
        world.versions = Versions::from_snapshot(snapshot);
        world
    }

    /// Replaces the default limits. Call it before planning any proxy.
    #[must_use]
    pub fn with_quotas(self, quotas: Arc<Quotas>) -> Self {
        Self { quotas, ..self }
    }

    pub(crate) fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    /// Applies `delta`, which results in `snapshot`, and returns the affected proxies. The cost is
    /// proportional to the delta, except that a Mesh change affects all of its services.
    pub fn update(&mut self, snapshot: &Snapshot, delta: &Delta) -> Affected {
        self.advance(snapshot, delta.clone(), self.hosts.clone(), None)
    }

    /// Combines [`update`](Self::update) and [`resolve`](Self::resolve). A mesh whose part exceeds `limits` stays as it
    /// was, and is [detached](Self::detached_meshes).
    pub fn advance(
        &mut self,
        snapshot: &Snapshot,
        mut delta: Delta,
        hosts: Arc<Hosts>,
        limits: Option<Limits>,
    ) -> Affected {
        // After a zone has lost its store, its running ingresses and egresses need all meshes at once.
        let limits = limits.filter(|_| !self.meshes.is_empty());
        self.set_hosts(hosts, snapshot, &mut delta);
        let mut affected = self.apply(&delta, limits);

        let ecds = snapshot.cluster_version() != REPLICAS_WITHOUT_ECDS;
        if std::mem::replace(&mut self.ecds, ecds) != ecds {
            affected.meshes.extend(self.meshes.keys().cloned());
        }
        self.versions =
            Versions { merges: self.versions.merges, ..Versions::from_snapshot(snapshot) };
        affected
    }

    pub fn zone(&self) -> &str {
        &self.zone
    }

    /// Returns the versions of the last applied snapshot.
    pub fn versions(&self) -> Versions {
        self.versions
    }

    /// Returns the problems of all individual resources.
    pub fn problems(&self) -> impl Iterator<Item = &Problem> {
        self.problems.values().flat_map(|problems| problems.iter())
    }

    /// Returns the problems of the resources that are skipped for every proxy.
    pub fn skipped(&self) -> impl Iterator<Item = Problem> {
        let invalid = self.problems().filter(|problem| problem.impact == Impact::Skipped).cloned();
        let trusts = self.meshes.values().flat_map(|mesh| mesh.skipped_trusts(&self.zone));
        let permissions =
            self.meshes.iter().flat_map(|(name, mesh)| mesh.skipped_permissions(name, &self.zone));
        let outbounds = self.meshes.values().flat_map(MeshWorld::skipped_outbounds);
        let unenforced =
            self.meshes.iter().flat_map(|(name, mesh)| mesh.skipped_without_mtls(name, &self.zone));
        invalid.chain(trusts).chain(permissions).chain(outbounds).chain(unenforced)
    }

    /// Returns a mesh's mTLS state. Proxies that accept or send mTLS need an
    /// [`Identity`](crate::Identity).
    pub fn mtls(&self, mesh: &str) -> Option<&MtlsProgress> {
        self.mesh(mesh).map(|mesh| &*mesh.mtls)
    }

    /// Returns the next mTLS rollout step of each mesh that has one. The first step records the
    /// current state.
    pub fn mtls_steps(&self) -> impl Iterator<Item = (&Arc<str>, MtlsProgress)> {
        self.meshes.iter().filter_map(|(name, mesh)| {
            let goal = mesh.mtls_target()?;
            let step = match &mesh.progress {
                Some(progress) => progress.next(&goal)?,
                None => goal,
            };
            Some((name, step))
        })
    }

    pub(crate) fn serves_ecds(&self) -> bool {
        self.ecds
    }

    pub(crate) fn cache(&self) -> &PlanCache {
        &self.cache
    }

    pub(crate) fn mesh(&self, mesh: &str) -> Option<&MeshWorld> {
        self.meshes.get(mesh)
    }

    pub(crate) fn meshes(&self) -> impl Iterator<Item = (&Arc<str>, &MeshWorld)> {
        self.meshes.iter()
    }

    pub(crate) fn ingress(&self, key: &Key) -> Option<&Arc<Ingress>> {
        self.ingresses.get(key)
    }

    /// Returns [`vips`](Self::vips) as a map that is cheap to clone and compare.
    pub fn vip_table(&self) -> &OrdMap<Arc<str>, Arc<Vip>> {
        &self.vips
    }

    /// Returns all service host names, with their VIPs and owners.
    pub fn vips(&self) -> impl Iterator<Item = (&str, &Vip)> + Clone {
        self.vips.iter().map(|(name, vip)| (&**name, &**vip))
    }

    /// Returns the service's host names that have been allocated a VIP.
    pub(crate) fn vip_claims(
        &self,
        mesh: &str,
        service: &str,
    ) -> impl Iterator<Item = (String, VipClaim)> {
        vip::names(service).filter_map(move |name| {
            let vip = self.vips.get(&*name)?;
            let claim = match vip.services.get(mesh) {
                Some(owner) if owner != service => VipClaim::TakenBy(owner.clone()),
                _ => VipClaim::Owned(vip.address),
            };
            Some((name, claim))
        })
    }

    /// Returns whether another service of the mesh owns one of this service's host names. If their names differ only in
    /// case, that one also gets their SNI, so a new service cannot take over existing traffic.
    pub(crate) fn has_lost_host_name(&self, mesh: &str, service: &str) -> bool {
        self.vip_claims(mesh, service).any(|(_, claim)| matches!(claim, VipClaim::TakenBy(_)))
    }

    /// Returns the problems of one resource.
    pub fn problems_for(&self, key: &Key) -> &[Problem] {
        self.problems.get(key).map_or(&[], |problems| problems)
    }

    /// Returns the problems of a mesh and its policies.
    pub(crate) fn policy_problems<'a>(
        &'a self,
        mesh: &'a str,
    ) -> impl Iterator<Item = &'a Problem> {
        let in_mesh = move |key: &Key| {
            key.mesh() == mesh && key.kind().info().policy.is_some()
                || *key == Key::mesh_resource(mesh)
        };
        self.problems
            .iter()
            .filter(move |(key, _)| in_mesh(key))
            .flat_map(|(_, problems)| problems.iter())
    }

    /// Returns a service without instances.
    pub(crate) fn empty_service(&self, mesh: &str, service: &str) -> Service {
        let empty = MeshWorld::default();
        let settings = self.settings(&mesh.into(), self.mesh(mesh).unwrap_or(&empty));
        Service::new(&service.into(), &settings, Members::default(), BTreeSet::new(), OrdMap::new())
    }

    fn settings(&self, name: &Arc<str>, mesh: &MeshWorld) -> MeshSettings {
        MeshSettings {
            mesh: name.clone(),
            zone: self.zone.clone(),
            mtls: mesh.mtls.sends_tls,
            uses_egress: self.uses_egress(mesh),
            locality_aware: mesh.spec.as_ref().is_some_and(|spec| spec.prefers_local_zone()),
        }
    }
}
