//! The table of `.mesh` host names and their addresses.

use std::collections::{BTreeSet, HashMap};
use std::net::Ipv4Addr;

use higuma_model::spec::{ExternalService, Mesh, Vip};
use higuma_model::{Key, Kind, Snapshot, vip};

/// The host names of a zone's services, in lower case and without the trailing dot.
///
/// Derived only from the snapshot, so equal snapshots yield equal tables.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NameTable {
    addresses: HashMap<String, Ipv4Addr>,
    /// The same names spelled backwards, so that those below a domain are adjacent.
    reversed: BTreeSet<String>,
    /// Set while the zone has no state.
    is_unloaded: bool,
}

impl NameTable {
    /// Builds the table from the snapshot's VIPs.
    ///
    /// A zone cannot tell which mesh a query comes from, so only `trusted_meshes` can define names in other domains.
    pub fn from_snapshot(snapshot: &Snapshot, trusted_meshes: &[String]) -> Self {
        let servers = direct_servers(snapshot, trusted_meshes);
        let names = snapshot.of_kind(Kind::Vip).filter_map(|resource| {
            let name = resource.key.name();
            let record = resource.decode::<Vip>().ok()?;
            let is_trusted = trusted_meshes.iter().any(|mesh| record.services.contains_key(mesh));
            let is_served = vip::is_mesh_name(name) || is_trusted && !servers.contains(name);
            is_served.then_some((name, record.address))
        });
        Self::from_addresses(names)
    }

    /// Builds the table from lowercase names without the trailing dot.
    pub fn from_addresses<'a>(names: impl Iterator<Item = (&'a str, Ipv4Addr)>) -> Self {
        let mut table = Self::default();
        for (name, address) in names {
            table.addresses.insert(name.to_owned(), address);
            table.reversed.insert(reverse(name));
        }
        table
    }

    /// Returns the table for a zone without state. It avoids `NXDOMAIN`, which clients would cache.
    pub fn unloaded() -> Self {
        Self { is_unloaded: true, ..Self::default() }
    }

    pub(crate) fn is_unloaded(&self) -> bool {
        self.is_unloaded
    }

    /// Returns the address of `name`, which must be lower case without the trailing dot.
    pub fn address(&self, name: &str) -> Option<Ipv4Addr> {
        self.addresses.get(name).copied()
    }

    /// Returns whether `name` has an address, has names below it, or is the zone apex.
    pub(crate) fn exists(&self, name: &str) -> bool {
        name == vip::DOMAIN || self.addresses.contains_key(name) || self.has_names_below(name)
    }

    /// `NXDOMAIN` for `b.mesh` would also deny `a.b.mesh` (RFC 8020).
    fn has_names_below(&self, name: &str) -> bool {
        let prefix = reverse(name) + ".";
        let first = self.reversed.range::<String, _>(&prefix..).next();
        first.is_some_and(|reversed| reversed.starts_with(&prefix))
    }

    /// Returns the number of names with an address.
    pub fn len(&self) -> usize {
        self.addresses.len()
    }

    /// Returns whether no name has an address.
    pub fn is_empty(&self) -> bool {
        self.addresses.is_empty()
    }
}

/// Returns the names of the external servers that the sidecars of `meshes` connect to without an egress. Envoy uses
/// the same name server as its application, and needs their real addresses.
fn direct_servers(snapshot: &Snapshot, meshes: &[String]) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for mesh in meshes {
        let spec =
            snapshot.get(&Key::mesh_resource(mesh)).and_then(|mesh| mesh.decode::<Mesh>().ok());
        if spec.is_some_and(|spec| spec.uses_egress()) {
            continue;
        }

        let services =
            snapshot.of_kind(Kind::ExternalService).filter(|service| service.key.mesh() == mesh);
        for service in services.filter_map(|service| service.decode::<ExternalService>().ok()) {
            names.extend(
                service
                    .servers()
                    .endpoints
                    .iter()
                    .map(|server| server.address.to_ascii_lowercase()),
            );
        }
    }
    names
}

fn reverse(name: &str) -> String {
    name.chars().rev().collect()
}
