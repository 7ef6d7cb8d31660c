//! Allocation of `.mesh` hostnames and their virtual IPs.
//!
//! Hostnames are case-insensitive and shared by all meshes, and a service with underscores also
//! gets a dotted alias, so several services can claim one name. In each mesh, the first claimant
//! **holds** the name until an hour after the service disappears. A name keeps its address while
//! any service holds it.
//!
//! Each zone allocates independently. Addresses are derived from a hash, so a zone that loses its
//! data assigns the same ones again, except for collisions. The zone's registrar writes the
//! records, `dns` resolves them and `xds` creates their listeners.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use higuma_meter::Steps;
use higuma_policy::Destination;
use higuma_policy::services::{ExternalService, ServiceKind, VirtualOutbound};

use crate::names::fnv1a;
use crate::resource::{Owner, Resource};
use crate::spec::{Dataplane, SERVICE_TAG, TransparentProxying, Vip, ZoneIngress};
use crate::{Key, Kind, Snapshot};

/// The top-level domain of all hostnames.
pub const DOMAIN: &str = "mesh";

/// The domain of the host names that the built-in HostnameGenerators yield.
const GENERATED_DOMAIN: &str = "mesh.local";

/// The network and prefix length of all VIPs.
pub const RANGE: (Ipv4Addr, u8) = (Ipv4Addr::new(240, 0, 0, 0), 4);

/// The port on which each VIP leads to its service, regardless of the instances' ports.
pub const PORT: u16 = 80;

/// Where a proxy with `--bind-outbounds` receives the calls to VIPs.
pub const REDIRECT: SocketAddrV4 =
    SocketAddrV4::new(Ipv4Addr::LOCALHOST, TransparentProxying::DEFAULT_OUTBOUND_PORT);

/// Maximum number of allocated VIPs. Each takes about 200 bytes of memory, 13 MB in total.
pub const MAX_VIPS: usize = 65_536;

/// The number of VIPs reserved for local services, so that other zones cannot exhaust the pool.
const RESERVED_VIPS: usize = 16_384;
const MAX_REMOTE_VIPS: usize = MAX_VIPS - RESERVED_VIPS;

/// The work that each mesh gets to find which unclaimed names its templates could yield. It suffices for thousands.
const RETENTION_STEPS: Steps = Steps(4_000_000);

/// DNS limits (RFC 1035, section 2.3.4) for a label and for a name without its trailing dot.
const MAX_LABEL_BYTES: usize = 63;
const MAX_HOSTNAME_BYTES: usize = 253;

/// The number of usable /8 blocks: 240 and 244 to 255. Kuma uses 240.0.0.0/4 and reserves 241 to
/// 243 for other kinds of services (its `ipam` ranges).
const FIRST_OCTETS: u64 = 13;
/// Excludes 0 and 255, which some systems treat as network and broadcast addresses.
const LAST_OCTETS: u64 = 254;
const ADDRESS_COUNT: u64 = FIRST_OCTETS * (1 << 16) * LAST_OCTETS;

/// Returns whether a lowercase name is in one of the domains that only the mesh answers for.
pub fn is_mesh_name(name: &str) -> bool {
    let prefixes = [DOMAIN, GENERATED_DOMAIN].map(|domain| name.strip_suffix(domain));
    prefixes.into_iter().flatten().any(|prefix| prefix.is_empty() || prefix.ends_with('.'))
}

/// Returns whether `ip` is in the [`RANGE`] of VIPs.
pub fn is_in_range(ip: IpAddr) -> bool {
    let (first, _) = RANGE;
    matches!(ip.to_canonical(), IpAddr::V4(ip) if ip >= first)
}

/// Returns the lowercase `<service>.mesh`, or `None` if that is not a valid DNS name.
pub fn hostname(service: &str) -> Option<String> {
    let hostname = format!("{}.{DOMAIN}", service.to_ascii_lowercase());
    let is_valid = |c: u8| c.is_ascii_alphanumeric() || c == b'-' || c == b'_';
    let label = |label: &str| {
        !label.is_empty() && label.len() <= MAX_LABEL_BYTES && label.bytes().all(is_valid)
    };
    (hostname.len() <= MAX_HOSTNAME_BYTES && hostname.split('.').all(label)).then_some(hostname)
}

/// Returns a service's alias, with underscores replaced by dots, as in Kuma. A service has it even if its name is too
/// long for one label.
fn dotted(service: &str) -> Option<String> {
    if !service.contains('_') {
        return None;
    }
    hostname(&service.replace('_', "."))
}

/// The closeness of a hostname to a service name. The closest match gets an unassigned name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NameMatch {
    Exact,
    CaseInsensitive,
    Dotted,
    /// From a HostnameGenerator or VirtualOutbound.
    Generated,
}

/// Returns the hostnames that a service claims.
pub fn names(service: &str) -> impl Iterator<Item = String> {
    candidates(service).map(|(name, _)| name)
}

fn candidates(service: &str) -> impl Iterator<Item = (String, NameMatch)> {
    let primary = hostname(service);
    let lower = !service.bytes().any(|c| c.is_ascii_uppercase());
    let name_match = if lower { NameMatch::Exact } else { NameMatch::CaseInsensitive };
    let dotted = dotted(service).map(|name| (name, NameMatch::Dotted));
    primary.map(|name| (name, name_match)).into_iter().chain(dotted)
}

/// An incrementally updated index, by mesh and name, of the services provided by local proxies or
/// by any zone ingress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Services(BTreeMap<(String, String), Providers>);

/// The number of proxies and ingresses that provide a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Providers {
    proxies: usize,
    /// Counts by owning zone.
    ingresses: BTreeMap<Owner, usize>,
}

impl Services {
    pub fn from_snapshot(snapshot: &Snapshot) -> Self {
        let mut services = Self::default();
        for resource in [Kind::Dataplane, Kind::ZoneIngress, Kind::ExternalService]
            .map(|kind| snapshot.of_kind(kind))
        {
            for resource in resource {
                services.replace(None, Some(resource));
            }
        }
        services
    }

    /// Applies a change of a resource. Returns whether a service gained its first or
    /// lost its last provider, locally or in any zone.
    pub fn replace(&mut self, before: Option<&Resource>, after: Option<&Resource>) -> bool {
        let mut changed = false;
        for (resource, is_added) in [(after, true), (before, false)] {
            let Some(resource) = resource else { continue };
            for service in services(resource) {
                let providers = self.0.entry(service.clone()).or_default();
                let is_proxy = resource.key.kind() != Kind::ZoneIngress;
                let count = if is_proxy {
                    &mut providers.proxies
                } else {
                    providers.ingresses.entry(resource.owner.clone()).or_default()
                };
                *count = if is_added { *count + 1 } else { count.saturating_sub(1) };
                changed |= *count == usize::from(is_added);
                providers.ingresses.retain(|_, count| *count > 0);
                if *providers == Providers::default() {
                    self.0.remove(&service);
                }
            }
        }
        changed
    }

    /// Returns whether a local proxy provides the service.
    pub fn has_proxy(&self, mesh: &str, service: &str) -> bool {
        let providers = self.0.get(&(mesh.to_owned(), service.to_owned()));
        providers.is_some_and(|providers| providers.proxies > 0)
    }
}

/// The services that claim each hostname, by mesh, with the closest match first.
#[derive(Debug, Default)]
pub struct Claims {
    names: BTreeMap<String, Claim>,
    /// The names that these can yield are retained like a service's own.
    pub templates: Templates,
}

/// VirtualOutbounds, each with its mesh.
pub type Templates = Vec<(Arc<str>, Arc<VirtualOutbound>)>;

#[derive(Debug, Default)]
struct Claim {
    services: BTreeMap<String, BTreeSet<(NameMatch, String)>>,
    /// Whether a local proxy provides one of the services.
    is_local: bool,
    /// The zones whose ingresses provide one of the services.
    zones: BTreeSet<Owner>,
}

impl Claims {
    pub fn from_services(services: &Services) -> Self {
        let mut claims = Self::default();
        for ((mesh, service), providers) in &services.0 {
            claims.add(mesh, service, providers.proxies > 0);
            for name in names(service) {
                claims
                    .names
                    .entry(name)
                    .or_default()
                    .zones
                    .extend(providers.ingresses.keys().cloned());
            }
        }
        claims
    }

    fn may_generate(&self, mesh: &str, service: &str, name: &str) -> bool {
        let mut templates = self.templates.iter().filter(|(of, _)| **of == *mesh);
        templates.any(|(_, template)| template.may_generate(service, name))
    }

    /// Adds a claim to a generated name. `zone` runs the service, unless this zone does.
    pub fn add_generated(&mut self, name: &str, mesh: &str, holder: &str, zone: Option<&str>) {
        let claim = self.names.entry(name.to_owned()).or_default();
        claim.is_local |= zone.is_none();
        claim.zones.extend(zone.map(Owner::zone));
        let claimants = claim.services.entry(mesh.to_owned()).or_default();
        claimants.insert((NameMatch::Generated, holder.to_owned()));
    }

    /// Adds a service's claims. `is_local` means that it has a proxy in this zone.
    pub fn add(&mut self, mesh: &str, service: &str, is_local: bool) {
        for (name, name_match) in candidates(service) {
            let claim = self.names.entry(name).or_default();
            claim.is_local |= is_local;
            let claimants = claim.services.entry(mesh.to_owned()).or_default();
            claimants.insert((name_match, service.to_owned()));
        }
    }
}

impl Claim {
    fn contains(&self, mesh: &str, service: &str) -> bool {
        let claimants = self.services.get(mesh);
        claimants.is_some_and(|all| all.iter().any(|(_, claimed)| claimed == service))
    }

    /// Assigns the name to the closest match in each mesh where it has no holder.
    fn assign_holders(&self, vip: &mut Vip) {
        for (mesh, services) in &self.services {
            if let Some((_, service)) = services.first() {
                vip.services.entry(mesh.clone()).or_insert_with(|| service.clone());
            }
        }
    }
}

/// The writes that reconcile Vip records with claims.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    pub puts: Vec<(String, Vip)>,
    pub deletes: Vec<String>,
    /// The number of names that got no address because a limit was reached.
    pub unallocated: usize,
}

/// A host name that its service no longer claims.
#[derive(Debug, Clone, Copy)]
pub struct Unclaimed<'a> {
    pub name: &'a str,
    /// Empty for a record without holders.
    pub mesh: &'a str,
    /// Set for a Kubernetes Service.
    pub namespace: Option<&'a str>,
}

/// Reconciles records with claims. `is_retained` decides whether a service's own name that is no longer
/// claimed stays reserved in a mesh. A generated name never does.
///
/// The same records and claims always produce the same addresses.
pub fn changes<'a>(
    records: impl Iterator<Item = (&'a str, &'a Vip)> + Clone,
    claims: &Claims,
    mut is_retained: impl FnMut(Unclaimed<'_>) -> bool,
) -> Changes {
    let mut changes = Changes::default();
    let mut known = BTreeSet::new();
    let mut steps_by_mesh = BTreeMap::new();
    for (name, record) in records.clone() {
        known.insert(name);
        let claim = claims.names.get(name);
        let mut vip = record.clone();
        let mut is_withdrawn = false;
        vip.services.retain(|mesh, service| {
            if claim.is_some_and(|claim| claim.contains(mesh, service)) {
                return true;
            }

            let steps = steps_by_mesh.entry(mesh.clone()).or_insert(RETENTION_STEPS);
            let may_return = names(service).any(|own| own == name)
                || steps.run(|| claims.may_generate(mesh, service, name)) == Some(true);
            is_withdrawn |= !may_return;
            may_return
                && is_retained(Unclaimed {
                    name,
                    mesh,
                    namespace: Destination::namespace_of(service),
                })
        });
        if let Some(claim) = claim {
            claim.assign_holders(&mut vip);
        }

        // A client may have cached the address of a name that other DNS servers answer for from now on.
        let may_stay = record.services.is_empty() || (is_withdrawn && !is_mesh_name(name));
        if vip.services.is_empty()
            && !(may_stay && is_retained(Unclaimed { name, mesh: "", namespace: None }))
        {
            changes.deletes.push(name.to_owned());
        } else if vip != *record {
            changes.puts.push((name.to_owned(), vip));
        }
    }
    let mut new: Vec<_> =
        claims.names.iter().filter(|(name, _)| !known.contains(name.as_str())).collect();
    if new.is_empty() {
        return changes;
    }
    new.sort_by_key(|(_, claim)| !claim.is_local);
    let mut usage = Usage::default();
    records.clone().for_each(|(name, vip)| usage.add(vip, claims.names.get(name)));
    let mut used: BTreeSet<Ipv4Addr> = records.map(|(_, vip)| vip.address).collect();
    for (name, claim) in new {
        if !usage.allows(claim) {
            changes.unallocated += 1;
            continue;
        }
        let mut vip = Vip { address: Ipv4Addr::UNSPECIFIED, services: BTreeMap::new() };
        claim.assign_holders(&mut vip);
        vip.address = free_address(
            name,
            vip.services.values().next().and_then(|holder| block(holder)),
            &used,
        );
        used.insert(vip.address);
        usage.add(&vip, Some(claim));
        changes.puts.push((name.clone(), vip));
    }
    changes
}

/// The number of addresses that each mesh and each remote zone uses.
#[derive(Default)]
struct Usage {
    all: Count,
    /// Those that no local service claims.
    remote: Count,
    by_zone: BTreeMap<Owner, Count>,
}

#[derive(Default)]
struct Count {
    total: usize,
    by_mesh: BTreeMap<String, usize>,
}

impl Count {
    /// A mesh can exceed its `share` by moving services between zones. The excess does not count against the others.
    fn add(&mut self, vip: &Vip, share: usize) {
        let mut is_within_share = vip.services.is_empty();
        for mesh in vip.services.keys() {
            let count = self.by_mesh.entry(mesh.clone()).or_default();
            is_within_share |= *count < share;
            *count += 1;
        }
        self.total += usize::from(is_within_share);
    }

    fn of_mesh(&self, mesh: &str) -> usize {
        self.by_mesh.get(mesh).copied().unwrap_or(0)
    }
}

impl Usage {
    fn add(&mut self, vip: &Vip, claim: Option<&Claim>) {
        self.all.add(vip, MAX_VIPS);
        if claim.is_none_or(|claim| !claim.is_local) {
            self.remote.add(vip, MAX_REMOTE_VIPS / 8 * 7);
        }
        for zone in claim.iter().flat_map(|claim| &claim.zones) {
            self.by_zone.entry(zone.clone()).or_default().add(vip, MAX_REMOTE_VIPS / 2);
        }
    }

    /// Of what the others leave free, a mesh may use seven eighths, and another zone six sevenths. One mesh in one
    /// other zone may use half, so that neither can use up the share of the other.
    fn allows(&self, claim: &Claim) -> bool {
        let mut free = MAX_VIPS.saturating_sub(self.all.total);
        if !claim.is_local {
            free = free.min(MAX_REMOTE_VIPS.saturating_sub(self.remote.total));
        }

        claim.services.keys().any(|mesh| {
            let has_room = |count: &Count| count.total < 6 * free && count.of_mesh(mesh) < free;
            let zone_fits = |zone| self.by_zone.get(zone).is_none_or(has_room);
            self.all.of_mesh(mesh) < 7 * free
                && (claim.is_local || claim.zones.is_empty() || claim.zones.iter().any(zone_fits))
        })
    }
}

/// Returns the first octet that Kuma uses for a holder's kind, unless the holder is a service tag.
fn block(holder: &str) -> Option<u8> {
    Some(match ServiceKind::from_name(holder.split_once('/')?.0)? {
        ServiceKind::MeshService => 241,
        ServiceKind::MeshExternalService => 242,
        ServiceKind::MeshMultiZoneService => 243,
    })
}

/// Returns the first free address, probing from the hostname's hash.
fn free_address(hostname: &str, block: Option<u8>, used: &BTreeSet<Ipv4Addr>) -> Ipv4Addr {
    /// Anyone can find names with adjacent hashes, so a longer search continues with other hashes.
    const LINEAR_PROBES: u64 = 16;

    let first = fnv1a(hostname.bytes()) % ADDRESS_COUNT;
    let rehash = |attempt: u64| fnv1a(attempt.to_le_bytes().into_iter().chain(hostname.bytes()));
    (first..first + LINEAR_PROBES)
        .chain((0..ADDRESS_COUNT).map(rehash))
        .map(|index| address(index % ADDRESS_COUNT))
        .map(|address| {
            let [first, second, third, fourth] = address.octets();
            Ipv4Addr::new(block.unwrap_or(first), second, third, fourth)
        })
        .find(|address| !used.contains(address))
        .expect("invariant: MAX_VIPS is far below the number of addresses")
}

/// Returns the key of a hostname's Vip.
pub fn key(hostname: &str) -> Key {
    Key::new(Kind::Vip, "", hostname)
}

/// Returns the (mesh, service) pairs that a resource provides.
fn services(resource: &Resource) -> Vec<(String, String)> {
    if resource.key.kind() == Kind::Dataplane {
        let Ok(dataplane) = resource.decode::<Dataplane>() else { return Vec::new() };
        let mesh = resource.key.mesh().to_owned();
        return dataplane.services().map(|service| (mesh.clone(), service.to_owned())).collect();
    }
    if resource.key.kind() == Kind::ExternalService {
        let external = resource.decode::<ExternalService>().into_iter();
        return external
            .map(|it| (resource.key.mesh().to_owned(), it.service().to_owned()))
            .collect();
    }
    let Ok(ingress) = resource.decode::<ZoneIngress>() else { return Vec::new() };
    let available = ingress.available_services.into_iter();
    available.filter_map(|mut set| Some((set.mesh, set.tags.remove(SERVICE_TAG)?))).collect()
}

/// Returns the address at `index` in the pool.
fn address(index: u64) -> Ipv4Addr {
    let (rest, last) = (index / LAST_OCTETS, index % LAST_OCTETS + 1);
    let first = match rest >> 16 {
        0 => 240,
        octet => 243 + octet,
    };
    let octets = (first << 24) | ((rest & 0xffff) << 8) | last;
    Ipv4Addr::from(u32::try_from(octets).expect("invariant: the range ends below 2^32"))
}

#[cfg(test)]
mod tests;
