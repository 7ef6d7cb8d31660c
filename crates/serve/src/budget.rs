//! A limit that clients share, and that no single client can exhaust.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::body::Bytes;

/// Small, because a single mesh must be able to use nearly all connections.
const DEFAULT_GROUP_RESERVE: usize = 64;

/// A number of units (bytes, streams, connections) shared by named clients.
///
/// A client may hold at most seven eighths of what the other clients leave free. One large service
/// can therefore use most of the capacity, and there is still room for the next one. Clones share
/// the same accounts.
///
/// Clients that one tenant can create form a group, which leaves a reserve to the other groups.
#[derive(Debug, Clone)]
pub struct Budget(Arc<Mutex<Accounts>>);

#[derive(Debug)]
struct Accounts {
    free: usize,
    held: Holdings,
    held_by_group: Holdings,
    /// A group leaves one in this many of the units that are available to it.
    group_reserve: usize,
}

/// Units by the name of their holder.
#[derive(Debug, Default)]
struct Holdings(BTreeMap<Arc<str>, usize>);

impl Holdings {
    fn get(&self, name: &str) -> usize {
        self.0.get(name).copied().unwrap_or(0)
    }

    fn add(&mut self, name: &Arc<str>, amount: usize) {
        *self.0.entry(name.clone()).or_default() += amount;
    }

    fn subtract(&mut self, name: &Arc<str>, amount: usize) {
        let remaining = self.0.remove(name).unwrap_or(0) - amount;
        if remaining > 0 {
            self.0.insert(name.clone(), remaining);
        }
    }
}

impl Accounts {
    /// Returns how many more units the clients of `group` may hold.
    fn free_for(&self, group: &str) -> usize {
        let available = self.free + self.held_by_group.get(group);
        self.free.saturating_sub(available / self.group_reserve)
    }
}

/// Units taken from a [`Budget`]. Dropping it returns them.
#[derive(Debug)]
pub struct Permit {
    budget: Budget,
    client: Arc<str>,
    group: Option<Arc<str>>,
    amount: usize,
}

impl Budget {
    /// Creates a budget of `capacity` units.
    pub fn new(capacity: usize) -> Self {
        Self::with_group_reserve(capacity, DEFAULT_GROUP_RESERVE)
    }

    /// Creates a budget in which a group leaves one in `group_reserve` of the units that the others leave free.
    pub fn with_group_reserve(capacity: usize, group_reserve: usize) -> Self {
        let accounts = Accounts {
            free: capacity,
            held: Holdings::default(),
            held_by_group: Holdings::default(),
            group_reserve,
        };
        Self(Arc::new(Mutex::new(accounts)))
    }

    /// Returns whether a client that holds `held` units may acquire `amount` of the `free` ones. A
    /// client that holds nothing may acquire the last units.
    pub fn allows(held: usize, amount: usize, free: usize) -> bool {
        let remaining = free.checked_sub(amount);
        remaining.is_some_and(|remaining| held == 0 || held + amount <= remaining.saturating_mul(7))
    }

    /// Takes `amount` units for `client`, or returns `None` if that would exceed its share.
    pub fn try_acquire(&self, client: &Arc<str>, amount: usize) -> Option<Permit> {
        self.try_acquire_in(None, client, amount)
    }

    /// Like [`Self::try_acquire`], but also within the share of the client's `group`, if it has one.
    pub fn try_acquire_in(
        &self,
        group: Option<&Arc<str>>,
        client: &Arc<str>,
        amount: usize,
    ) -> Option<Permit> {
        let mut accounts = self.accounts();
        let free = group.map_or(accounts.free, |group| accounts.free_for(group));
        if !Self::allows(accounts.held.get(client), amount, free) {
            return None;
        }

        accounts.free -= amount;
        accounts.held.add(client, amount);
        if let Some(group) = group {
            accounts.held_by_group.add(group, amount);
        }
        Some(Permit { budget: self.clone(), client: client.clone(), group: group.cloned(), amount })
    }

    fn accounts(&self) -> MutexGuard<'_, Accounts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Permit {
    /// Keeps the units until the last part of `bytes` is dropped. For a response, that is once it has been sent.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        struct ChargedBytes {
            bytes: Bytes,
            _permit: Permit,
        }

        impl AsRef<[u8]> for ChargedBytes {
            fn as_ref(&self) -> &[u8] {
                &self.bytes
            }
        }

        Bytes::from_owner(ChargedBytes { bytes, _permit: self })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut accounts = self.budget.accounts();
        accounts.free += self.amount;
        accounts.held.subtract(&self.client, self.amount);
        if let Some(group) = &self.group {
            accounts.held_by_group.subtract(group, self.amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(budget: &Budget, client: &str) -> Vec<Permit> {
        std::iter::from_fn(|| budget.try_acquire(&client.into(), 1)).collect()
    }

    #[test]
    fn greedy_client_leaves_capacity_for_others() {
        let budget = Budget::new(512);
        let permits = ["a", "b", "c", "d", "e"].map(|client| take_all(&budget, client));
        assert_eq!(permits.each_ref().map(Vec::len), [448, 56, 7, 1, 0]);
        drop(permits);
        assert!(budget.accounts().held.0.is_empty());
        assert_eq!(take_all(&budget, "e").len(), 448);
    }

    #[test]
    fn one_credential_serves_10k_proxies_with_20k_descriptors() {
        let budget = Budget::new(crate::slots::protected_slots(20_000 / 16 * 10));
        assert!(take_all_in(&budget, "default", "web").len() >= 10_000);
    }

    fn take_all_in(budget: &Budget, group: &str, client: &str) -> Vec<Permit> {
        std::iter::from_fn(|| budget.try_acquire_in(Some(&group.into()), &client.into(), 1))
            .collect()
    }

    #[test]
    fn group_with_many_clients_leaves_capacity_for_others() {
        let budget = Budget::with_group_reserve(512, 8);
        let mut permits = Vec::new();
        for number in 0..100 {
            permits.push(take_all_in(&budget, "a", &number.to_string()));
        }

        assert_eq!(Vec::from_iter(permits[..5].iter().map(Vec::len)), [392, 49, 6, 1, 0]);
        assert_eq!(take_all_in(&budget, "b", "web").len(), 49);
        drop(permits);
        assert!(budget.accounts().held_by_group.0.is_empty());
    }
}
