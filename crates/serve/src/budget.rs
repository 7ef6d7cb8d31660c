//! A limit that clients share, and that no single client can exhaust.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::body::Bytes;

/// A number of units (bytes, streams, connections) shared by named clients.
///
/// A client may hold at most seven eighths of what the other clients leave free. One large service
/// can therefore use most of the capacity, and there is still room for the next one. Clones share
/// the same accounts.
#[derive(Debug, Clone)]
pub struct Budget(Arc<Mutex<Accounts>>);

#[derive(Debug)]
struct Accounts {
    free: usize,
    held: BTreeMap<Arc<str>, usize>,
}

/// Units taken from a [`Budget`]. Dropping it returns them.
#[derive(Debug)]
pub struct Permit {
    budget: Budget,
    client: Arc<str>,
    amount: usize,
}

impl Budget {
    /// Creates a budget of `capacity` units.
    pub fn new(capacity: usize) -> Self {
        Self(Arc::new(Mutex::new(Accounts { free: capacity, held: BTreeMap::new() })))
    }

    /// Returns whether a client that holds `held` units may acquire `amount` of the `free` ones. A
    /// client that holds nothing may acquire the last units.
    pub fn allows(held: usize, amount: usize, free: usize) -> bool {
        let remaining = free.checked_sub(amount);
        remaining.is_some_and(|remaining| held == 0 || held + amount <= remaining.saturating_mul(7))
    }

    /// Takes `amount` units for `client`, or returns `None` if that would exceed its share.
    pub fn try_acquire(&self, client: &Arc<str>, amount: usize) -> Option<Permit> {
        let mut accounts = self.accounts();
        let held = accounts.held.get(client).copied().unwrap_or(0);
        if !Self::allows(held, amount, accounts.free) {
            return None;
        }
        accounts.free -= amount;
        accounts.held.insert(client.clone(), held + amount);
        Some(Permit { budget: self.clone(), client: client.clone(), amount })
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
        let held = accounts.held.remove(&self.client).unwrap_or(0) - self.amount;
        if held > 0 {
            accounts.held.insert(self.client.clone(), held);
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
        assert!(budget.accounts().held.is_empty());
        assert_eq!(take_all(&budget, "e").len(), 448);
    }

    #[test]
    fn one_credential_serves_10k_proxies_with_20k_descriptors() {
        let budget = Budget::new(crate::slots::protected_slots(20_000 / 16 * 10));
        assert!(take_all(&budget, "web").len() >= 10_000);
    }
}
