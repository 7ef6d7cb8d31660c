//! What the generators look up, kept up to date at the cost of each change.
//!
//! ```text
//! Snapshot, Delta ──update──► World ── services (instances, other zones' offers) ──► subsets, doors
//!                                   ── dataplanes, ingresses, policies
//! ```
//!
//! A clone shares everything (persistent maps): one task updates, and publishes clones to the tasks of the
//! proxies. Not here: what a proxy makes of it (`plan`).

mod address;
mod doors;
mod drain;
mod follow;
mod members;
mod offers;
mod service;
mod subset;
mod touch;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::ops::Bound;
use std::sync::Arc;

use higuma_model::spec::Vip;
use higuma_model::spec::{Dataplane, Mesh, MtlsProgress, Prometheus, Tags};
use higuma_model::spec::{TrafficPermission, TrafficRoute, ZoneIngress, ZoneStatus};
use higuma_model::{ClusterVersion, Delta, Key, Kind, Loopback, Resource, Snapshot, vip};
use higuma_policy::legacy::Legacy;
use higuma_policy::{Labels, Policies, Proxy};
use imbl::{OrdMap, OrdSet};

pub use address::Hosts;
pub use drain::{Undrained, undrained};
pub use offers::{Offered, offered};
pub use touch::{ServiceKey, Touched};

pub(crate) use doors::Door;
pub(crate) use service::Terms;
pub(crate) use subset::{Endpoint, Localities, Subset};
pub(crate) use touch::tags;

use crate::envoy::Shared;
use crate::proxy::Problem;
use service::{Members, Service};

/// The only cluster version at which a zone can have replicas that reject ECDS subscriptions: earlier
/// zones have a single control plane.
const REPLICAS_WITHOUT_ECDS: ClusterVersion = ClusterVersion(8);

/// Where a configuration stands: the owner's version (the global's, as far as this zone has
/// followed it) and the local one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Versions {
    pub owner: u64,
    pub local: u64,
}

impl Versions {
    pub fn of(snapshot: &Snapshot) -> Self {
        let owner = snapshot.upstream().map_or(0, |upstream| upstream.version);
        Self { owner, local: snapshot.version() }
    }
}

/// What the configurations of a zone's proxies are made of.
#[derive(Debug, Clone)]
pub struct World {
    zone: Arc<str>,
    loopback: Loopback,
    versions: Versions,
    ecds: bool,
    meshes: OrdMap<Arc<str>, MeshWorld>,
    ingresses: OrdMap<Key, Arc<Ingress>>,
    /// How zones are to be treated of which something is said.
    statuses: OrdMap<Arc<str>, ZoneStatus>,
    /// Host names of services, with their addresses and holders.
    vips: OrdMap<Arc<str>, Arc<Vip>>,
    /// The addresses of the DNS names that proxies have in place of an IP address.
    hosts: Arc<Hosts>,
    /// Who has which.
    named_hosts: OrdSet<(Key, Arc<str>)>,
    /// What single resources got wrong, whoever asks.
    faults: OrdMap<Key, Arc<[Problem]>>,
    /// Messages that proxies have in common, made from the rest.
    shared: Arc<Shared>,
}

/// Whom a host name leads to that a service asks for.
pub(crate) enum Held {
    /// It has the name, at this address.
    At(Ipv4Addr),
    /// Another service of the mesh has it.
    By(String),
}

/// One mesh.
#[derive(Debug, Clone, Default)]
pub(crate) struct MeshWorld {
    pub(crate) spec: Option<Arc<Mesh>>,
    /// How far its proxies have followed its mTLS, where that is written down.
    progress: Option<Arc<MtlsProgress>>,
    /// How they talk to each other now.
    pub(crate) mtls: Arc<MtlsProgress>,
    /// What permissions know the proxies' metrics by. None: they serve none.
    metrics_tags: Option<Arc<Tags>>,
    pub(crate) dataplanes: OrdMap<Key, Arc<Dataplane>>,
    /// The labels of each of them.
    labels: OrdMap<Key, Arc<Resource>>,
    /// The services that each of them stands for.
    stand_for: OrdSet<(Arc<str>, Key)>,
    pub(crate) permissions: OrdMap<Key, Arc<Legacy<TrafficPermission>>>,
    pub(crate) routes: OrdMap<Key, Arc<Legacy<TrafficRoute>>>,
    /// Those with a targetRef.
    pub(crate) policies: Policies<Key>,
    services: OrdMap<Arc<str>, Arc<Service>>,
    members: OrdMap<Arc<str>, Members>,
    /// Services and tag sets that routes name as destinations, with the number of times.
    named: OrdMap<(Arc<str>, Tags), usize>,
}

/// A ZoneIngress and the zone that it leads into.
#[derive(Debug)]
pub(crate) struct Ingress {
    pub(crate) key: Key,
    pub(crate) zone: Arc<str>,
    pub(crate) spec: ZoneIngress,
    pub(crate) silent: bool,
}

impl World {
    /// The world of a zone over a whole snapshot. Where all proxies are on one host, they may have
    /// loopback addresses.
    pub fn new(zone: &str, loopback: Loopback, snapshot: &Snapshot) -> Self {
        let mut world = Self {
            zone: zone.into(),
            loopback,
            versions: Versions::default(),
            ecds: snapshot.cluster_version() != REPLICAS_WITHOUT_ECDS,
            meshes: OrdMap::new(),
            ingresses: OrdMap::new(),
            statuses: OrdMap::new(),
            vips: OrdMap::new(),
            hosts: Arc::default(),
            named_hosts: OrdSet::new(),
            faults: OrdMap::new(),
            shared: Arc::default(),
        };
        let delta = Delta { upserts: snapshot.iter().cloned().collect(), removed: Vec::new() };
        world.take_in(&delta);
        world.versions = Versions::of(snapshot);
        world
    }

    /// Follows `delta` to `snapshot`, and says whose configuration that may alter. The cost follows the delta;
    /// a change of a Mesh concerns all services of the mesh.
    pub fn update(&mut self, snapshot: &Snapshot, delta: &Delta) -> Touched {
        let mut touched = self.apply(delta);
        let ecds = snapshot.cluster_version() != REPLICAS_WITHOUT_ECDS;
        if std::mem::replace(&mut self.ecds, ecds) != ecds {
            touched.meshes.extend(self.meshes.keys().cloned());
        }
        self.versions = Versions::of(snapshot);
        touched
    }

    pub fn zone(&self) -> &str {
        &self.zone
    }

    /// The versions of the snapshot that the world stands at.
    pub fn versions(&self) -> Versions {
        self.versions
    }

    /// Everything that is wrong with single resources, whichever proxy they concern.
    pub fn problems(&self) -> impl Iterator<Item = &Problem> {
        self.faults.values().flat_map(|problems| problems.iter())
    }

    /// How the proxies of a mesh talk to each other; those that take or send mTLS need an
    /// [`Identity`](crate::Identity).
    pub fn mtls(&self, mesh: &str) -> Option<&MtlsProgress> {
        self.mesh(mesh).map(|mesh| &*mesh.mtls)
    }

    /// The meshes whose proxies are to take a step, and which one. The first is to write down where they stand.
    pub fn mtls_steps(&self) -> impl Iterator<Item = (&Arc<str>, MtlsProgress)> {
        self.meshes.iter().filter_map(|(name, mesh)| {
            let goal = MtlsProgress::goal(mesh.spec.as_ref()?);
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

    pub(crate) fn shared(&self) -> &Shared {
        &self.shared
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

    /// [`vips`](Self::vips) as a value that is cheap to clone and to compare with an earlier one.
    pub fn vip_table(&self) -> &OrdMap<Arc<str>, Arc<Vip>> {
        &self.vips
    }

    /// All host names of services, with their addresses and holders.
    pub fn vips(&self) -> impl Iterator<Item = (&str, &Vip)> + Clone {
        self.vips.iter().map(|(name, vip)| (&**name, &**vip))
    }

    /// The host names of a service, as far as the zone has given them addresses.
    pub(crate) fn addresses(
        &self,
        mesh: &str,
        service: &str,
    ) -> impl Iterator<Item = (String, Held)> {
        vip::names(service).filter_map(move |name| {
            let vip = self.vips.get(&*name)?;
            let held = match vip.services.get(mesh) {
                Some(holder) if holder != service => Held::By(holder.clone()),
                _ => Held::At(vip.address),
            };
            Some((name, held))
        })
    }

    /// What is wrong with a resource itself.
    pub fn faults(&self, key: &Key) -> &[Problem] {
        self.faults.get(key).map_or(&[], |problems| problems)
    }

    /// What is wrong with the policies of a mesh.
    pub(crate) fn policy_faults<'a>(&'a self, mesh: &'a str) -> impl Iterator<Item = &'a Problem> {
        let policy = |kind: Kind| {
            matches!(kind, Kind::TrafficPermission | Kind::TrafficRoute)
                || kind.info().policy.is_some()
        };
        let of_mesh = move |key: &Key| {
            key.mesh() == mesh && policy(key.kind()) || *key == Key::mesh_resource(mesh)
        };
        self.faults.iter().filter(move |(key, _)| of_mesh(key)).flat_map(|(_, found)| found.iter())
    }

    /// A service that nobody has.
    pub(crate) fn nobody(&self, mesh: &str, service: &str) -> Service {
        let empty = MeshWorld::default();
        let terms = self.terms(&mesh.into(), self.mesh(mesh).unwrap_or(&empty));
        Service::new(&service.into(), &terms, Members::default(), BTreeSet::new())
    }

    fn terms(&self, name: &Arc<str>, mesh: &MeshWorld) -> Terms {
        Terms {
            mesh: name.clone(),
            zone: self.zone.clone(),
            mtls: mesh.mtls.sends_tls,
            local_first: mesh.spec.as_ref().is_some_and(|spec| spec.prefers_local_zone()),
        }
    }
}

impl MeshWorld {
    /// Works out what follows from the Mesh, and from how far proxies have followed it.
    fn settle(&mut self) {
        let goal = || self.spec.as_ref().map(|mesh| Arc::new(MtlsProgress::goal(mesh)));
        self.mtls = self.progress.clone().or_else(goal).unwrap_or_default();
        let metrics = self.spec.as_ref().and_then(|mesh| mesh.metrics.as_ref()?.enabled());
        let tags = |conf: Option<&Prometheus>| conf.cloned().unwrap_or_default().tags();
        self.metrics_tags = metrics.map(|backend| Arc::new(tags(backend.conf.as_ref())));
    }

    /// How a proxy serves metrics, if it does.
    pub(crate) fn metrics(&self, dataplane: &Dataplane) -> Option<(Prometheus, &Arc<Tags>)> {
        let enabled = self.spec.as_ref()?.metrics.as_ref()?.enabled()?;
        let conf = enabled.conf.clone().unwrap_or_default();
        Some((conf.for_proxy(dataplane), self.metrics_tags.as_ref()?))
    }

    pub(crate) fn service(&self, name: &str) -> Option<&Arc<Service>> {
        self.services.get(name)
    }

    pub(crate) fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services.values()
    }

    /// A proxy as policies see it. Its metrics are its last inbound, if it serves any.
    pub(crate) fn proxy<'a>(&'a self, key: &'a Key, dataplane: &'a Dataplane) -> Proxy<'a> {
        static NONE: Labels = Labels::new();
        let resource = self.labels.get(key);
        let name = resource.map_or_else(|| key.name(), |resource| resource.name_at_owner());
        let labels = resource.map_or(&NONE, |resource| &resource.labels);
        dataplane.to_proxy(name, labels, self.metrics_tags.as_deref())
    }

    /// The proxies of a service.
    fn standing_for<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a Key> {
        let from = (Arc::<str>::from(service), Key::new(Kind::ALL[0], "", ""));
        let range = self.stand_for.range((Bound::Included(from), Bound::Unbounded));
        range.take_while(move |(of, _)| **of == *service).map(|(_, key)| key)
    }
}
