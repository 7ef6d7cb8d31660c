//! A proxy's process. Its random ID distinguishes it from others that share its credential, so the ID is never published.

use std::collections::BTreeMap;
use std::sync::Arc;

use higuma_model::Key;
use higuma_model::spec::Presence;
use higuma_tokens::VerifiedCredential;
use sha2::{Digest as _, Sha256};

use crate::replica::authn::Principal;
use crate::replica::verified::VerifiedProxy;

/// Returns the stored form of a process ID, which is too long to be accepted as an ID itself.
pub(super) fn digest(instance: &str) -> String {
    let hex: String = Sha256::digest(instance).iter().map(|byte| format!("{byte:02x}")).collect();
    format!("sha256:{hex}")
}

/// Returns whether a Presence belongs to this process. Replicas of older versions store the ID
/// itself.
pub(super) fn owns(instance: &str, presence: &Presence) -> bool {
    presence.process == instance || presence.process == digest(instance)
}

/// The last message of each process, kept for streams that it opens later. A message applies only to a proxy that its
/// sender's credential covers.
#[derive(Debug)]
pub(super) struct Messages<T> {
    capacity: usize,
    sequence: u64,
    entries: BTreeMap<(Key, Arc<str>), Entry<T>>,
}

#[derive(Debug)]
struct Entry<T> {
    sequence: u64,
    sender: Principal,
    message: T,
}

impl<T> Entry<T> {
    fn credential(&self) -> Option<&str> {
        self.sender.credential().map(VerifiedCredential::id)
    }
}

impl<T> Messages<T> {
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, sequence: 0, entries: BTreeMap::new() }
    }

    pub(super) fn insert(&mut self, sender: &Principal, instance: &str, message: T) {
        self.sequence += 1;
        let entry = Entry { sequence: self.sequence, sender: sender.clone(), message };
        self.entries.insert((sender.key().clone(), instance.into()), entry);
        if self.entries.len() > self.capacity {
            self.evict();
        }
    }

    pub(super) fn get(
        &self,
        proxy: &VerifiedProxy,
        instance: &Arc<str>,
    ) -> Option<(&Principal, &T)> {
        let entry = self.entries.get(&(proxy.key().clone(), instance.clone()))?;
        proxy.is_covered_by(&entry.sender).then_some((&entry.sender, &entry.message))
    }

    /// Drops the older half of the messages of the credential that has the most, so a flood evicts only its sender's.
    fn evict(&mut self) {
        let mut by_credential = BTreeMap::<_, Vec<u64>>::new();
        for entry in self.entries.values() {
            by_credential.entry(entry.credential()).or_default().push(entry.sequence);
        }
        by_credential.values_mut().for_each(|sequences| sequences.sort_unstable());
        let largest =
            by_credential.into_values().max_by_key(|all| (all.len(), std::cmp::Reverse(all[0])));
        let mut evicted = largest.unwrap_or_default();
        evicted.truncate(evicted.len().div_ceil(2));
        self.entries.retain(|_, entry| evicted.binary_search(&entry.sequence).is_err());
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::testing::dataplane;

    use super::*;

    #[test]
    fn another_credential_can_neither_plant_nor_evict_a_message() {
        let pay = dataplane("pay-1").tag("kuma.io/service", "pay").inbound(80).document();
        let pay = VerifiedProxy::for_test(pay, Some("pay"));
        let web = Principal::for_test(pay.key().clone(), Some("web"));
        let mut messages = Messages::new(8);
        messages.insert(pay.principal(), "own", ());
        for instance in 0..100 {
            messages.insert(&web, &instance.to_string(), ());
            assert!(messages.entries.len() <= 8);
        }
        assert!(messages.get(&pay, &"own".into()).is_some());
        assert!(messages.get(&pay, &"99".into()).is_none());
    }
}
