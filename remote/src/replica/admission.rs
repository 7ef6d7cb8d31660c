//! Whether a verified proxy may register at this replica, given the store and the other replicas.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use higuma_model::spec::Presence;
use higuma_model::{Key, Kind, Snapshot};
use tokio::time::Instant;

use crate::replica::addresses::{Address, contestable, of_spec};
use crate::replica::live::Taken;
use crate::replica::others::{Holder, Standpoint};
use crate::replica::process;
use crate::replica::verified::VerifiedProxy;
use crate::zone::Zone;

impl Zone {
    /// Checks that a process may run a proxy here. Returns the addresses that must still be free when it registers.
    pub(super) fn admit(
        &self,
        proxy: &VerifiedProxy,
        instance: &str,
    ) -> Result<Vec<Address>, Taken> {
        let (snapshot, key) = (self.store.snapshot(), proxy.key());
        // Checked first: a degraded replica's state may be stale, and only this error makes the agent try another.
        if self.is_degraded() && !proxy.is_registered(&snapshot) {
            return Err(Taken::Degraded);
        }
        if !proxy.principal().covers_stored(&snapshot) {
            return Err(Taken::NotCovered(key.clone()));
        }
        let stored = snapshot.get(key).map(|stored| &stored.spec);
        let addresses = contestable(&proxy.document().unpack(), stored, proxy.principal().source());
        if let Some(replicas) = &self.replicas {
            self.places.admit(&snapshot, &replicas.standpoint(), (key, instance), &addresses)?;
        }
        self.live.admit(proxy.principal(), instance, &addresses)?;
        Ok(addresses)
    }
}

/// Where the zone's registered proxies are reached.
#[derive(Debug, Default)]
pub(crate) struct Places(Mutex<Index>);

#[derive(Debug, Default)]
struct Index {
    /// What is known up to here.
    seen: Option<Arc<Snapshot>>,
    holders: BTreeMap<Address, Key>,
}

impl Places {
    /// Whether a process may run a proxy here, as far as other replicas know.
    fn admit(
        &self,
        snapshot: &Arc<Snapshot>,
        standpoint: &Standpoint,
        (key, instance): (&Key, &str),
        addresses: &[Address],
    ) -> Result<(), Taken> {
        let now = Instant::now();
        let running = |key: &Key| {
            let presence = snapshot.get(&Presence::key(key))?.decode::<Presence>().ok()?;
            (standpoint.holder(&presence, now) == Holder::Running).then_some(presence)
        };
        if running(key).is_some_and(|presence| !process::owns(instance, &presence)) {
            return Err(Taken::Name(key.clone()));
        }
        let mut index = self.0.lock().expect("invariant: nothing panics while it holds this lock");
        index.follow(snapshot);
        for &(address, port) in addresses {
            let holder = index.holders.get(&(address, port)).filter(|holder| *holder != key);
            if let Some(holder) = holder.filter(|holder| running(holder).is_some()) {
                return Err(Taken::Address { address, port, holder: holder.clone() });
            }
        }
        Ok(())
    }
}

impl Index {
    /// At the cost of what changed.
    fn follow(&mut self, snapshot: &Arc<Snapshot>) {
        let changed: Vec<Key> = match &self.seen {
            Some(seen) => snapshot.since(seen).keys().cloned().collect(),
            None => {
                snapshot.of_kind(Kind::Dataplane).map(|resource| resource.key.clone()).collect()
            }
        };
        let at = |snapshot: &Snapshot, key: &Key| {
            snapshot.get(key).map(|resource| of_spec(&resource.spec)).unwrap_or_default()
        };
        for key in changed.iter().filter(|key| key.kind() == Kind::Dataplane) {
            for address in self.seen.iter().flat_map(|seen| at(seen, key)) {
                if self.holders.get(&address) == Some(key) {
                    self.holders.remove(&address);
                }
            }
            for address in at(snapshot, key) {
                // Another proxy may have taken over the address of a silent one.
                let is_silent = snapshot.get(key).is_some_and(|proxy| proxy.is_silent());
                if !is_silent || !self.holders.contains_key(&address) {
                    self.holders.insert(address, key.clone());
                }
            }
        }
        self.seen = Some(snapshot.clone());
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::testing::{dataplane, snapshot};
    use higuma_model::{Document, Owner, Resource, Role, Spec};

    use super::*;
    use crate::replica::addresses::addresses;
    use crate::replica::others::{Heard, Others, Told};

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
    fn what_a_proxy_of_another_replica_has_is_taken_while_that_runs() {
        let at = |name: &str, port| {
            dataplane(name).address("10.1.0.3").tag("kuma.io/service", "api").inbound(port)
        };
        let first = at("api-1", 8000).resource(Owner::zone("east"), 1);
        let told = Told { instance: "b".to_owned(), ..Told::default() };
        let others = Others::from([(2, Heard { told, at: Instant::now(), left: None })]);
        let (instance, started) = ("a".into(), Instant::now());
        let here = Standpoint { node: 1, instance, started, others: Arc::new(others) };
        for (control_plane, is_taken) in [("b", true), ("earlier", false)] {
            let state = Arc::new(snapshot([first.clone(), presence(&first, control_plane)]));
            let places = Places::default();
            let admit = |document: &Document, process: &str| {
                places
                    .admit(&state, &here, (&document.key(), process), &addresses(document))
                    .is_err()
            };
            assert!(!admit(&at("api-1", 8000).document(), "p"), "its own process");
            assert_eq!(admit(&at("api-1", 8000).document(), "q"), is_taken, "its name");
            assert_eq!(admit(&at("api-2", 8000).document(), "q"), is_taken, "its address");
            assert!(!admit(&at("api-2", 8001).document(), "q"));
        }
    }
}
