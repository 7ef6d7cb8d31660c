//! The host names that HostnameGenerators and VirtualOutbounds give to services.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use higuma_meter::Steps;
use higuma_model::spec::{Tags, Vip};
use higuma_model::{Key, vip};
use higuma_policy::services::{HostnameGenerator, ServiceId, ServiceMeta};
use imbl::ordset::DiffItem;
use imbl::{OrdMap, OrdSet};

use super::affected::ServiceKey;
use super::service::Service;
use super::{MeshWorld, VipClaim, World};
use crate::proxy::Problem;

/// Maximum number of generated host names and ports of one service. Each is a listener.
const MAX_HOSTS: usize = 256;
/// A service can always have this many. Those of a mesh share as many more as the zone has VIPs.
const GUARANTEED_HOSTS: usize = 16;
const MAX_EXTRA_HOSTS: usize = vip::MAX_VIPS;
/// The work that VirtualOutbounds may spend on a service grows with the sum of its tag sets and of those that name it,
/// not with their product. A typical name takes 100 steps.
const STEPS_PER_TAG_SET: usize = 4_000;
const STEPS_PER_OUTBOUND: usize = 10_000;
/// Each report of progress compares this many services with the VirtualOutbounds.
const MAX_REPORTED_SERVICES: usize = 256;

/// A host name and port that lead to a subset of a service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Host {
    pub(crate) name: Arc<str>,
    pub(crate) port: u16,
    pub(crate) tags: Tags,
}

/// A generated host name that needs a VIP.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostClaim {
    pub mesh: Arc<str>,
    service: Arc<str>,
    pub hostname: Arc<str>,
    /// The zone that runs the service, unless this one does.
    pub zone: Option<Arc<str>>,
}

/// The host name of an ExternalService's server, which transparent proxies resolve to a VIP.
pub(crate) struct InterceptedName {
    pub(crate) name: Arc<str>,
    pub(crate) address: Ipv4Addr,
    /// The ports that ExternalServices declare.
    pub(crate) ports: BTreeSet<u16>,
}

impl HostClaim {
    /// Returns the service, or for a port its resource, that would hold the name.
    pub fn holder(&self) -> &str {
        holder(&self.service)
    }
}

impl Service {
    pub(super) fn extra_hosts(&self) -> usize {
        self.hosts.len().saturating_sub(GUARANTEED_HOSTS)
    }
}

impl MeshWorld {
    /// Returns the problems of the VirtualOutbounds that select a service that lacks some of its hosts.
    pub(super) fn skipped_outbounds(&self) -> impl Iterator<Item = Problem> {
        self.virtual_outbounds.iter().filter_map(|(key, outbound)| {
            let mut services = self.lacking_hosts.iter().take(MAX_REPORTED_SERVICES);
            let service = services.find(|service| outbound.may_select(service))?;
            let message = format!(
                "some host names of service {service:?} are omitted: a service can have {MAX_HOSTS}, a mesh \
                 {MAX_EXTRA_HOSTS}, and their evaluation is limited; use fewer or simpler templates"
            );
            Some(Problem::skipped(key, message))
        })
    }
}

fn holder(service: &str) -> &str {
    ServiceId::parse(service).map_or(service, |id| id.resource)
}

/// The stored HostnameGenerators and the built-in ones.
#[derive(Debug, Clone, Default)]
pub(super) struct Generators {
    stored: OrdMap<Key, (String, HostnameGenerator)>,
    /// By name. A stored generator replaces the built-in one with its name.
    effective: Arc<BTreeMap<String, HostnameGenerator>>,
}

impl Generators {
    pub(super) fn new() -> Self {
        let mut generators = Self::default();
        generators.recompute();
        generators
    }

    pub(super) fn set(&mut self, key: &Key, named: Option<(String, HostnameGenerator)>) {
        match named {
            Some(named) => self.stored.insert(key.clone(), named),
            None => self.stored.remove(key),
        };
        self.recompute();
    }

    fn recompute(&mut self) {
        let defaults = HostnameGenerator::defaults().map(|(name, spec)| (name.to_owned(), spec));
        self.effective = Arc::new(defaults.chain(self.stored.values().cloned()).collect());
    }
}

impl World {
    /// Returns the generated host names. The set is cheap to clone and compare.
    pub fn host_claims(&self) -> &OrdSet<HostClaim> {
        &self.host_claims
    }

    /// Returns the VirtualOutbounds of all meshes.
    pub fn templates(&self) -> vip::Templates {
        let meshes = self.meshes.iter();
        let all = meshes.flat_map(|(name, mesh)| repeat(name).zip(mesh.virtual_outbounds.values()));
        all.map(|(mesh, template)| (mesh.clone(), template.clone())).collect()
    }

    /// Returns the host names of a mesh's services in domains that other DNS servers may answer for.
    pub(crate) fn public_names(&self, mesh: &str) -> impl Iterator<Item = (&Arc<str>, Ipv4Addr)> {
        let vips = self.public_names.iter().filter_map(|name| Some((name, self.vips.get(name)?)));
        vips.filter(move |(_, vip)| vip.services.contains_key(mesh))
            .map(|(name, vip)| (name, vip.address))
    }

    /// Returns those of the [public names](Self::public_names) that belong to the servers of ExternalServices. Adds
    /// some that were withdrawn, without ports, because clients may have cached their VIPs.
    pub(crate) fn intercepted_names(&self, mesh: &str) -> Vec<InterceptedName> {
        const MAX_WITHDRAWN: usize = 128;

        let mut ports_by_name = BTreeMap::<String, BTreeSet<u16>>::new();
        let externals = self.mesh(mesh).into_iter().flat_map(|mesh| mesh.externals.values());
        for external in externals.filter(|external| external.intercepts_address()) {
            higuma_meter::checkpoint();
            for server in external.servers().endpoints {
                ports_by_name.entry(server.address).or_default().insert(server.port);
            }
        }

        let mut names = Vec::new();
        for (name, address) in self.public_names(mesh) {
            if let Some(ports) = ports_by_name.get(&**name) {
                names.push(InterceptedName { name: name.clone(), address, ports: ports.clone() });
            }
        }

        // The zone releases a VIP only in a later change than the one that removes its listeners.
        let claimed = self.claimed_public_names(mesh);
        let is_withdrawn = |name: &str, vip: &Vip| {
            let is_claimed = claimed.contains(name) || ports_by_name.contains_key(name);
            vip.services.is_empty() || (vip.services.contains_key(mesh) && !is_claimed)
        };
        let vips = self.public_names.iter().filter_map(|name| Some((name, self.vips.get(name)?)));
        for (name, vip) in vips.filter(|(name, vip)| is_withdrawn(name, vip)).take(MAX_WITHDRAWN) {
            let ports = BTreeSet::new();
            names.push(InterceptedName { name: name.clone(), address: vip.address, ports });
        }
        names
    }

    fn claimed_public_names(&self, mesh: &str) -> BTreeSet<&str> {
        let mut names = BTreeSet::new();
        if self.public_names(mesh).next().is_none() {
            return names;
        }

        let first =
            HostClaim { mesh: mesh.into(), service: "".into(), hostname: "".into(), zone: None };
        for claim in self.host_claims.range(first..).take_while(|claim| *claim.mesh == *mesh) {
            if !vip::is_mesh_name(&claim.hostname) {
                names.insert(&*claim.hostname);
            }
        }
        names
    }

    /// Returns the meshes that have gained or lost a claim to a public name whose VIP they hold.
    pub(super) fn meshes_with_changed_claims(&self, before: &Self) -> BTreeSet<String> {
        let mut meshes = BTreeSet::new();
        for difference in before.host_claims.diff(&self.host_claims) {
            let (DiffItem::Add(claim) | DiffItem::Remove(claim)) = difference;
            let vip = self.vips.get(&claim.hostname);
            let is_held = vip.is_some_and(|vip| vip.services.contains_key(&*claim.mesh));
            if is_held && !vip::is_mesh_name(&claim.hostname) {
                meshes.insert(claim.mesh.to_string());
            }
        }
        meshes
    }

    /// Returns each generator that selects a service, with the host name or the template's error.
    pub(crate) fn generate_hostnames<'a>(
        &'a self,
        mesh: &'a str,
        service: &'a ServiceMeta,
    ) -> impl Iterator<Item = (&'a str, Result<String, String>)> {
        self.generators.effective.iter().filter_map(move |(name, generator)| {
            Some((name.as_str(), generator.hostname(service, mesh, &self.zone)?))
        })
    }

    /// Returns the result of a service's claim to a host name, or `None` until it has a VIP.
    pub(crate) fn host_claim(&self, mesh: &str, service: &str, name: &str) -> Option<VipClaim> {
        let vip = self.vips.get(name)?;
        Some(match vip.services.get(mesh)? {
            owner if owner == holder(service) => VipClaim::Owned(vip.address),
            owner => VipClaim::TakenBy(owner.clone()),
        })
    }

    /// Like [`host_claim`](Self::host_claim), but the ExternalServices of one server share its name for different ports.
    pub(crate) fn port_claim(
        &self,
        mesh: &str,
        service: &Service,
        host: &Host,
    ) -> Option<VipClaim> {
        let claim = self.host_claim(mesh, &service.name, &host.name)?;
        let VipClaim::TakenBy(holder) = &claim else { return Some(claim) };
        let Some(holder) = self.mesh(mesh).and_then(|mesh| mesh.service(holder)) else {
            return Some(claim);
        };

        let is_server =
            |of: &Service| of.intercepted().any(|(_, server)| server.address == *host.name);
        let is_taken =
            holder.hosts.iter().any(|own| own.name == host.name && own.port == host.port);
        if is_server(service) && is_server(holder) && !is_taken {
            return Some(VipClaim::Owned(self.vips.get(&host.name)?.address));
        }
        Some(claim)
    }

    /// Returns the VIP of a host name, if `service` holds it.
    pub(crate) fn held_vip(&self, mesh: &str, service: &str, name: &str) -> Option<Ipv4Addr> {
        match self.host_claim(mesh, service, name)? {
            VipClaim::Owned(address) => Some(address),
            VipClaim::TakenBy(_) => None,
        }
    }

    /// Returns the services that claim one of `names`, whether or not they hold it.
    pub(super) fn claimants(&self, names: &BTreeSet<Arc<str>>) -> Vec<ServiceKey> {
        let mut claimants = Vec::new();
        for (mesh_name, mesh) in &self.meshes {
            let claiming = mesh.services.values().filter(|service| {
                service.hosts.iter().any(|host| names.contains(&host.name))
                    || vip::names(&service.name).any(|name| names.contains(&*name))
            });
            claimants.extend(claiming.map(|service| (mesh_name.clone(), service.name.clone())));
        }
        claimants
    }

    /// Gives a new service as many of its hosts as fit.
    pub(super) fn add_hosts(&self, mesh: &MeshWorld, service: &mut Service) {
        let own = mesh.service(&service.name).map_or(0, |previous| previous.extra_hosts());
        let limit = MAX_HOSTS.min(GUARANTEED_HOSTS + own + MAX_EXTRA_HOSTS - mesh.extra_hosts);

        let mut hosts = BTreeSet::new();
        if let Some(port) = &service.facts.port {
            let names = self.generate_hostnames(&service.settings.mesh, &port.meta);
            let host =
                |name: String| Host { name: name.into(), port: port.spec.port, tags: Tags::new() };
            hosts.extend(names.filter_map(|(_, name)| name.ok()).map(host));
        } else {
            for (external, server) in service.intercepted() {
                if server.address.parse::<IpAddr>().is_err() {
                    let name = server.address.as_str().into();
                    hosts.insert(Host { name, port: server.port, tags: external.subset() });
                }
            }

            service.lacks_hosts = !add_virtual_hosts(mesh, service, limit, &mut hosts);
        }
        let mut hosts: Vec<_> = hosts.into_iter().take(limit).collect();
        // Of several subsets for one address, the one with the most tags is used.
        hosts.sort_by_key(|host| std::cmp::Reverse(host.tags.len()));
        service.hosts = hosts;
    }

    /// Records the claims of a rebuilt service.
    pub(super) fn replace_host_claims(
        &mut self,
        before: Option<&Service>,
        after: Option<&Service>,
    ) {
        let [before, after] = [before, after]
            .map(|service| service.into_iter().flat_map(claims).collect::<BTreeSet<_>>());
        before.difference(&after).for_each(|claim| drop(self.host_claims.remove(claim)));
        self.host_claims.extend(after.difference(&before).cloned());
    }
}

/// Adds what the mesh's VirtualOutbounds yield for a service until its steps run out, and keeps the first `limit` hosts.
/// Returns whether those are all.
fn add_virtual_hosts(
    mesh: &MeshWorld,
    service: &Service,
    limit: usize,
    hosts: &mut BTreeSet<Host>,
) -> bool {
    let outbounds = &mesh.virtual_outbounds;
    if outbounds.is_empty() {
        return true;
    }

    let external = service.facts.externals.iter().map(|external| &external.tags);
    let tag_sets = Vec::from_iter(service.all_tag_sets().chain(external));
    let named = outbounds.values().filter(|outbound| outbound.names_service(&service.name));
    let steps = tag_sets.len() * STEPS_PER_TAG_SET + named.count() * STEPS_PER_OUTBOUND;
    // The quota of VirtualOutbounds can be raised, and those of other services must not use these up.
    let candidates =
        Vec::from_iter(outbounds.values().filter(|outbound| outbound.may_select(&service.name)));
    let evaluated = Steps(steps as u64).run(|| {
        let mut is_complete = true;
        for outbound in candidates {
            for (name, port, tags) in tag_sets.iter().filter_map(|tags| outbound.apply(tags)) {
                hosts.insert(Host { name: name.into(), port, tags });
                if hosts.len() > limit {
                    hosts.pop_last();
                    is_complete = false;
                }
            }
        }
        is_complete
    });
    evaluated.unwrap_or(false)
}

fn claims(service: &Service) -> impl Iterator<Item = HostClaim> {
    let members = &service.members;
    let zone = match &service.facts.port {
        Some(port) => port.meta.zone.as_ref().filter(|zone| **zone != service.settings.zone),
        None if members.instances.is_empty() => members.remotes.values().next().map(|at| &at.zone),
        None => None,
    };
    service.hosts.iter().map(move |host| HostClaim {
        mesh: service.settings.mesh.clone(),
        service: service.name.clone(),
        hostname: host.name.clone(),
        zone: zone.cloned(),
    })
}
