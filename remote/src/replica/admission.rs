//! Admission of a verified proxy, checked against the store and the other replicas.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use higuma_model::spec::{Dataplane, Presence};
use higuma_model::{Key, Kind, Snapshot};
use tokio::time::Instant;

use crate::replica::addresses::{Address, AddressClaims, contestable, spec_addresses};
use crate::replica::connected::RegisterError;
use crate::replica::peers::{Holder, ReplicaView};
use crate::replica::process;
use crate::replica::verified::VerifiedProxy;
use crate::zone::Zone;

impl Zone {
    /// Checks that a process may run a proxy here. Returns the addresses that must still be free when it registers.
    pub(super) fn admit(
        &self,
        proxy: &VerifiedProxy,
        instance: &str,
    ) -> Result<AddressClaims, RegisterError> {
        let (snapshot, key) = (self.store.snapshot(), proxy.key());
        // Checked first: a degraded replica's state may be stale, and only this error makes the agent try another.
        if self.is_degraded() && !proxy.is_registered(&snapshot) {
            return Err(RegisterError::Degraded);
        }
        if !proxy.principal().covers_stored(&snapshot) {
            return Err(RegisterError::NotCovered(key.clone()));
        }
        let stored = snapshot.get(key).map(|stored| &stored.spec);
        let addresses = contestable(&proxy.document().unpack(), stored, proxy.principal().source());
        let services = proxy.services().map(str::to_owned).collect();
        let claims = AddressClaims { addresses, services };

        if let Some(replicas) = &self.replicas {
            self.addresses.admit(&snapshot, &replicas.view(), (key, instance), &claims)?;
        }
        self.connected.admit(proxy.principal(), instance, &claims)?;
        Ok(claims)
    }
}

/// Index of the addresses of the zone's registered proxies.
#[derive(Debug, Default)]
pub(crate) struct AddressIndex(Mutex<Index>);

#[derive(Debug, Default)]
struct Index {
    /// The last snapshot that was indexed.
    indexed: Option<Arc<Snapshot>>,
    holders: BTreeMap<Address, Key>,
}

impl AddressIndex {
    /// Checks that no proxy on another replica holds the name or one of the addresses.
    fn admit(
        &self,
        snapshot: &Arc<Snapshot>,
        view: &ReplicaView,
        (key, instance): (&Key, &str),
        claims: &AddressClaims,
    ) -> Result<(), RegisterError> {
        let now = Instant::now();
        let running = |key: &Key| {
            let presence = snapshot.get(&Presence::key(key))?.decode::<Presence>().ok()?;
            (view.holder(&presence, now) == Holder::Running).then_some(presence)
        };
        if running(key).is_some_and(|presence| !process::owns(instance, &presence)) {
            return Err(RegisterError::NameInUse(key.clone()));
        }
        let mut index = self.0.lock().expect("invariant: lock is not poisoned");
        index.update(snapshot);

        let shares_service = |holder: &Key| {
            let stored = snapshot.get(holder).and_then(|stored| stored.decode::<Dataplane>().ok());
            holder.mesh() == key.mesh()
                && stored.is_some_and(|stored| claims.shares_service(stored.services()))
        };
        for &(address, port) in &claims.addresses {
            let Some(holder) = index.holders.get(&(address, port)) else { continue };
            if holder != key && running(holder).is_some() && shares_service(holder) {
                return Err(RegisterError::Address { address, port, holder: holder.clone() });
            }
        }
        Ok(())
    }
}

impl Index {
    /// Updates the index incrementally.
    fn update(&mut self, snapshot: &Arc<Snapshot>) {
        let changed: Vec<Key> = match &self.indexed {
            Some(indexed) => snapshot.since(indexed).keys().cloned().collect(),
            None => {
                snapshot.of_kind(Kind::Dataplane).map(|resource| resource.key.clone()).collect()
            }
        };
        let addresses_of = |snapshot: &Snapshot, key: &Key| {
            let proxy = snapshot.get(key).filter(|proxy| !proxy.is_mirror());
            proxy.map(|proxy| spec_addresses(&proxy.spec)).unwrap_or_default()
        };
        for key in changed.iter().filter(|key| key.kind() == Kind::Dataplane) {
            for address in self.indexed.iter().flat_map(|indexed| addresses_of(indexed, key)) {
                if self.holders.get(&address) == Some(key) {
                    self.holders.remove(&address);
                }
            }
            for address in addresses_of(snapshot, key) {
                // Another proxy may have taken over the address of a silent one.
                let is_silent = snapshot.get(key).is_some_and(|proxy| proxy.is_silent());
                if !is_silent || !self.holders.contains_key(&address) {
                    self.holders.insert(address, key.clone());
                }
            }
        }
        self.indexed = Some(snapshot.clone());
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::testing::{dataplane, snapshot};
    use higuma_model::{Document, Owner, Resource, Role, Spec};

    use super::*;
    use crate::replica::addresses::addresses;
    use crate::replica::peers::{PeerState, PeerStatus, Peers};

    fn presence(proxy: &Resource, control_plane: &str) -> Resource {
        let presence = Presence {
            replica: 2,
            control_plane: control_plane.to_owned(),
            stream: "1".to_owned(),
            process: "p".to_owned(),
        };
        let key = Presence::key(&proxy.key);
        let draft = Role::Zone("east".into()).draft("", key.name(), &presence).unwrap();
        let Spec::Json(_) = &draft.spec else { panic!() };
        Resource { key, spec: draft.spec, labels: draft.labels, ..proxy.clone() }
    }

    #[test]
    fn rejects_name_or_address_held_on_running_peer() {
        let proxy = |name: &str, port| {
            dataplane(name).address("10.1.0.3").tag("kuma.io/service", "api").inbound(port)
        };
        let first = proxy("api-1", 8000).resource(Owner::zone("east"), 1);
        let status = PeerStatus { instance: "b".to_owned(), ..PeerStatus::default() };
        let peers = Peers::from([(
            2,
            PeerState { status, seen_at: Instant::now(), remaining_proxies: None },
        )]);
        let (instance, started) = ("a".into(), Instant::now());
        let view = ReplicaView { node: 1, instance, started, peers: Arc::new(peers) };
        for (control_plane, is_taken) in [("b", true), ("earlier", false)] {
            let state = Arc::new(snapshot([first.clone(), presence(&first, control_plane)]));
            let index = AddressIndex::default();
            let admit = |document: &Document, process: &str| {
                let service = &document.spec["networking"]["inbound"][0]["tags"]["kuma.io/service"];
                let services = [service.as_str().unwrap().to_owned()].into();
                let claims = AddressClaims { addresses: addresses(document), services };
                index.admit(&state, &view, (&document.key(), process), &claims).is_err()
            };
            assert!(!admit(&proxy("api-1", 8000).document(), "p"), "same process");
            assert_eq!(admit(&proxy("api-1", 8000).document(), "q"), is_taken, "same name");
            assert_eq!(admit(&proxy("api-2", 8000).document(), "q"), is_taken, "same address");
            assert!(!admit(&proxy("api-2", 8001).document(), "q"));

            let pay = dataplane("pay-1").address("10.1.0.3").tag("kuma.io/service", "pay");
            assert!(!admit(&pay.inbound(8000).document(), "q"), "another service");
            assert!(!admit(&proxy("api-2", 8000).mesh("other").document(), "q"), "another mesh");
        }
    }
}
