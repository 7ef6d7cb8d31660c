//! Host names of `.mesh`, their addresses, and whose they are.
//!
//! Names are those of all meshes together, without case, and a service with underscores has a second
//! one with dots. So several services may want one name: in each mesh the first one **holds** it, as
//! long as it is there and for an hour after, however the others are written. A name keeps its address
//! as long as anybody holds it. Each zone decides for itself, and hashing makes a zone that lost its
//! disk come to the same addresses but for collisions. Not here: who writes the records (the zone's
//! registrar), who answers for them (`dns`) and who listens on them (`xds`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use crate::names::fnv1a;
use crate::resource::{Owner, Resource};
use crate::spec::{Dataplane, SERVICE_TAG, Vip, ZoneIngress};
use crate::{Key, Kind, Snapshot};

/// The domain of all host names, without dots.
pub const DOMAIN: &str = "mesh";

/// Host names that have an address at one time: some 200 bytes each in memory, 13 MB in all.
pub const MAX_VIPS: usize = 65_536;

/// Of those, what only services of the zone itself get: names in other zones are theirs to choose.
const RESERVED_VIPS: usize = 16_384;

/// Bounds of DNS (RFC 1035, section 2.3.4): a label, and a name in text without the last dot.
const MAX_LABEL_BYTES: usize = 63;
const MAX_HOSTNAME_BYTES: usize = 253;

/// Kuma's range is 240.0.0.0/4, of which 241/8, 242/8 and 243/8 are for other kinds of services
/// (its `ipam` ranges); the rest is 240/8 and 244/8 to 255/8.
const FIRST_OCTETS: u64 = 13;
/// Of the last octet, 0 and 255 are left out: some systems take them for a network's own.
const LAST_OCTETS: u64 = 254;
const ADDRESSES: u64 = FIRST_OCTETS * (1 << 16) * LAST_OCTETS;

/// The host name of a service: `<service>.mesh` in lower case. None for a service whose name is no
/// DNS name (`a:b`, an empty label, one over 63 bytes).
pub fn hostname(service: &str) -> Option<String> {
    let hostname = format!("{}.{DOMAIN}", service.to_ascii_lowercase());
    let legal = |c: u8| c.is_ascii_alphanumeric() || c == b'-' || c == b'_';
    let label = |label: &str| {
        !label.is_empty() && label.len() <= MAX_LABEL_BYTES && label.bytes().all(legal)
    };
    (hostname.len() <= MAX_HOSTNAME_BYTES && hostname.split('.').all(label)).then_some(hostname)
}

/// The other name of a host name that has underscores: with dots in their place, as Kuma does.
fn dotted(hostname: &str) -> Option<String> {
    let dotted = hostname.contains('_').then(|| hostname.replace('_', "."))?;
    dotted.split('.').all(|label| !label.is_empty()).then_some(dotted)
}

/// How near a name is to the service as it is written; the nearest gets a name that is free.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Likeness {
    Equal,
    ButForCase,
    Dotted,
}

/// The host names that a service would like to have.
pub fn names(service: &str) -> impl Iterator<Item = String> {
    liked(service).map(|(name, _)| name)
}

fn liked(service: &str) -> impl Iterator<Item = (String, Likeness)> {
    let own = hostname(service);
    let lower = !service.bytes().any(|c| c.is_ascii_uppercase());
    let likeness = if lower { Likeness::Equal } else { Likeness::ButForCase };
    let dotted = own.as_deref().and_then(dotted).map(|name| (name, Likeness::Dotted));
    own.map(|name| (name, likeness)).into_iter().chain(dotted)
}

/// The services that a zone knows, by mesh and name: its own proxies' and what any zone's ingresses lead to.
/// Kept up with the state, so that a change costs what it changes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Services(BTreeMap<(String, String), Providers>);

/// How many stand for a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Providers {
    proxies: usize,
    /// By the zone that owns them.
    ingresses: BTreeMap<Owner, usize>,
}

impl Services {
    pub fn of(snapshot: &Snapshot) -> Self {
        let mut services = Self::default();
        for resource in [Kind::Dataplane, Kind::ZoneIngress].map(|kind| snapshot.of_kind(kind)) {
            for resource in resource {
                services.replace(None, Some(resource));
            }
        }
        services
    }

    /// Follows a Dataplane or ZoneIngress; true: a service came or went, or has its first or last proxy here.
    pub fn replace(&mut self, before: Option<&Resource>, after: Option<&Resource>) -> bool {
        let mut changed = false;
        for (resource, comes) in [(after, true), (before, false)] {
            let Some(resource) = resource else { continue };
            for service in services(resource) {
                let providers = self.0.entry(service.clone()).or_default();
                let is_proxy = resource.key.kind() == Kind::Dataplane;
                let count = if is_proxy {
                    &mut providers.proxies
                } else {
                    providers.ingresses.entry(resource.owner.clone()).or_default()
                };
                *count = if comes { *count + 1 } else { count.saturating_sub(1) };
                changed |= *count == usize::from(comes);
                providers.ingresses.retain(|_, count| *count > 0);
                if *providers == Providers::default() {
                    self.0.remove(&service);
                }
            }
        }
        changed
    }

    /// Whether a proxy of the zone stands for the service.
    pub fn has_proxy(&self, mesh: &str, service: &str) -> bool {
        let providers = self.0.get(&(mesh.to_owned(), service.to_owned()));
        providers.is_some_and(|providers| providers.proxies > 0)
    }
}

/// Who would like to have which host name: by name and mesh, the nearest first.
#[derive(Debug, Default)]
pub struct Claims {
    names: BTreeMap<String, Claim>,
}

#[derive(Debug, Default)]
struct Claim {
    services: BTreeMap<String, BTreeSet<(Likeness, String)>>,
    /// A proxy of the zone itself has one of them.
    here: bool,
    /// The zones whose ingresses offer one of them.
    zones: BTreeSet<Owner>,
}

impl Claims {
    pub fn of(services: &Services) -> Self {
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

    /// `here`: the service has a proxy in this zone.
    pub fn add(&mut self, mesh: &str, service: &str, here: bool) {
        for (name, likeness) in liked(service) {
            let claim = self.names.entry(name).or_default();
            claim.here |= here;
            let of_mesh = claim.services.entry(mesh.to_owned()).or_default();
            of_mesh.insert((likeness, service.to_owned()));
        }
    }
}

impl Claim {
    fn has(&self, mesh: &str, service: &str) -> bool {
        let of_mesh = self.services.get(mesh);
        of_mesh.is_some_and(|all| all.iter().any(|(_, claimed)| claimed == service))
    }

    /// Gives the name to the nearest service in each mesh where nobody holds it.
    fn fill(&self, vip: &mut Vip) {
        for (mesh, services) in &self.services {
            if let Some((_, service)) = services.first() {
                vip.services.entry(mesh.clone()).or_insert_with(|| service.clone());
            }
        }
    }
}

/// What to write so that the names are as they are claimed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    pub puts: Vec<(String, Vip)>,
    pub deletes: Vec<String>,
    /// Names that get no address, since there is no room.
    pub without: usize,
}

/// Compares records with claims. `waits` is asked for each name and mesh (empty: for the name
/// itself) that nobody claims any more: whether it is still kept for its holder.
///
/// Deterministic: the same records and claims give the same addresses.
pub fn changes<'a>(
    records: impl Iterator<Item = (&'a str, &'a Vip)> + Clone,
    claims: &Claims,
    mut waits: impl FnMut(&str, &str) -> bool,
) -> Changes {
    let mut changes = Changes::default();
    let mut known = BTreeSet::new();
    for (name, record) in records.clone() {
        known.insert(name);
        let claim = claims.names.get(name);
        let mut vip = record.clone();
        vip.services.retain(|mesh, service| {
            claim.is_some_and(|claim| claim.has(mesh, service)) || waits(name, mesh)
        });
        if let Some(claim) = claim {
            claim.fill(&mut vip);
        }
        if vip.services.is_empty() && !(record.services.is_empty() && waits(name, "")) {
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
    new.sort_by_key(|(_, claim)| !claim.here);
    let mut usage = Usage::default();
    records.clone().for_each(|(name, vip)| usage.add(vip, claims.names.get(name)));
    let mut used: BTreeSet<Ipv4Addr> = records.map(|(_, vip)| vip.address).collect();
    for (name, claim) in new {
        let most = if claim.here { MAX_VIPS } else { MAX_VIPS - RESERVED_VIPS };
        if !usage.allows(claim, most.saturating_sub(used.len())) {
            changes.without += 1;
            continue;
        }
        let address = free_address(name, &used);
        used.insert(address);
        let mut vip = Vip { address, services: BTreeMap::new() };
        claim.fill(&mut vip);
        usage.add(&vip, Some(claim));
        changes.puts.push((name.clone(), vip));
    }
    changes
}

/// How many addresses each mesh and each other zone uses.
#[derive(Default)]
struct Usage {
    by_mesh: BTreeMap<String, usize>,
    by_zone: BTreeMap<Owner, usize>,
}

impl Usage {
    fn add(&mut self, vip: &Vip, claim: Option<&Claim>) {
        for mesh in vip.services.keys() {
            *self.by_mesh.entry(mesh.clone()).or_default() += 1;
        }
        for zone in claim.iter().flat_map(|claim| &claim.zones) {
            *self.by_zone.entry(zone.clone()).or_default() += 1;
        }
    }

    /// A mesh may use seven eighths of what the others leave free. Another zone may use half, so
    /// that it cannot use up the share of a mesh.
    fn allows(&self, claim: &Claim, free: usize) -> bool {
        let mesh_fits = |mesh| self.by_mesh.get(mesh).copied().unwrap_or(0) < 7 * free;
        let zone_fits = |zone| self.by_zone.get(zone).copied().unwrap_or(0) < free;
        claim.services.keys().any(mesh_fits)
            && (claim.here || claim.zones.is_empty() || claim.zones.iter().any(zone_fits))
    }
}

/// The first free address from where the name's hash points.
fn free_address(hostname: &str, used: &BTreeSet<Ipv4Addr>) -> Ipv4Addr {
    let first = fnv1a(hostname.bytes()) % ADDRESSES;
    // Ends: fewer addresses are used than there are.
    (0..ADDRESSES)
        .map(|step| address((first + step) % ADDRESSES))
        .find(|address| !used.contains(address))
        .expect("invariant: MAX_VIPS is far below the number of addresses")
}

/// All host names that have an address, in their order. One whose record can't be read has none.
pub fn addresses(snapshot: &Snapshot) -> impl Iterator<Item = (&str, Ipv4Addr)> {
    let vips = snapshot.of_kind(Kind::Vip);
    vips.filter_map(|vip| Some((vip.key.name(), vip.decode::<Vip>().ok()?.address)))
}

/// The key of a host name's address.
pub fn key(hostname: &str) -> Key {
    Key::new(Kind::Vip, "", hostname)
}

/// The services that a Dataplane or ZoneIngress stands for, with their meshes.
fn services(resource: &Resource) -> Vec<(String, String)> {
    if resource.key.kind() == Kind::Dataplane {
        let Ok(dataplane) = resource.decode::<Dataplane>() else { return Vec::new() };
        let mesh = resource.key.mesh().to_owned();
        return dataplane.services().map(|service| (mesh.clone(), service.to_owned())).collect();
    }
    let Ok(ingress) = resource.decode::<ZoneIngress>() else { return Vec::new() };
    let available = ingress.available_services.into_iter();
    available.filter_map(|mut set| Some((set.mesh, set.tags.remove(SERVICE_TAG)?))).collect()
}

/// The address at a place in the range.
fn address(at: u64) -> Ipv4Addr {
    let (rest, last) = (at / LAST_OCTETS, at % LAST_OCTETS + 1);
    let first = match rest >> 16 {
        0 => 240,
        octet => 243 + octet,
    };
    let octets = (first << 24) | ((rest & 0xffff) << 8) | last;
    Ipv4Addr::from(u32::try_from(octets).expect("invariant: the range ends below 2^32"))
}

#[cfg(test)]
mod tests;
