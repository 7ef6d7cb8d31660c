//! The table of `.mesh` host names and their addresses.

use std::collections::{BTreeSet, HashMap};
use std::net::Ipv4Addr;

use higuma_model::{Snapshot, vip};

/// The host names of a zone's services, in lower case and without the trailing dot.
///
/// Derived only from the snapshot, so equal snapshots yield equal tables.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NameTable {
    addresses: HashMap<String, Ipv4Addr>,
    /// Empty non-terminals, such as `b.mesh` for `a.b.mesh`. `NXDOMAIN` for these would also deny
    /// the names below them (RFC 8020).
    parents: BTreeSet<String>,
    /// Set while the zone has no state.
    is_unloaded: bool,
}

impl NameTable {
    /// Builds the table from the snapshot's VIPs.
    pub fn from_snapshot(snapshot: &Snapshot) -> Self {
        Self::from_addresses(vip::addresses(snapshot))
    }

    /// Builds the table from lowercase names without the trailing dot.
    pub fn from_addresses<'a>(names: impl Iterator<Item = (&'a str, Ipv4Addr)>) -> Self {
        let addresses = names.map(|(name, address)| (name.to_owned(), address)).collect();
        Self { parents: parents(&addresses), addresses, is_unloaded: false }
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
        name == vip::DOMAIN || self.addresses.contains_key(name) || self.parents.contains(name)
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

fn parents(addresses: &HashMap<String, Ipv4Addr>) -> BTreeSet<String> {
    let parent_of = |name: &str| name.split_once('.').map(|(_, parent)| parent.to_owned());
    let mut parents = BTreeSet::new();
    for name in addresses.keys() {
        let mut next = parent_of(name);
        while let Some(parent) = next.filter(|parent| parents.insert(parent.clone())) {
            next = parent_of(&parent);
        }
    }
    parents.retain(|name| !addresses.contains_key(name));
    parents
}
