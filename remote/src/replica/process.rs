//! A proxy's process. Its random ID distinguishes it from others that share its credential, so the ID is never published.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use higuma_model::Key;
use higuma_model::spec::Presence;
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
    /// The limit of the entries' total weight.
    capacity: usize,
    weight: usize,
    sequence: u64,
    entries: BTreeMap<(Key, Arc<str>), Entry<T>>,
}

#[derive(Debug)]
struct Entry<T> {
    sequence: u64,
    weight: usize,
    sender: Principal,
    message: T,
}

/// Who is charged for a message.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Sender<'a> {
    Namespace(&'a str),
    Credential(&'a str),
    Anonymous,
}

impl<T> Entry<T> {
    fn sender(&self) -> Sender<'_> {
        match (self.sender.pod(), self.sender.credential()) {
            (Some(pod), _) => Sender::Namespace(pod.namespace()),
            (None, Some(credential)) => Sender::Credential(credential.id()),
            (None, None) => Sender::Anonymous,
        }
    }
}

impl<T> Messages<T> {
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, weight: 0, sequence: 0, entries: BTreeMap::new() }
    }

    /// Adds a message that counts as `weight` small ones.
    pub(super) fn insert(&mut self, sender: &Principal, instance: &str, message: T, weight: usize) {
        self.sequence += 1;
        self.weight += weight;
        let entry = Entry { sequence: self.sequence, weight, sender: sender.clone(), message };
        if let Some(replaced) = self.entries.insert((sender.key().clone(), instance.into()), entry)
        {
            self.weight -= replaced.weight;
        }
        while self.weight > self.capacity {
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

    /// Drops the older half of the messages of the sender that has the most, so a flood evicts only its own.
    fn evict(&mut self) {
        let mut by_sender = BTreeMap::<_, Vec<_>>::new();
        for entry in self.entries.values() {
            by_sender.entry(entry.sender()).or_default().push(entry);
        }
        let largest = by_sender.into_values().max_by_key(|entries| {
            let weight: usize = entries.iter().map(|entry| entry.weight).sum();
            let oldest = entries.iter().map(|entry| entry.sequence).min();
            (weight, Reverse(oldest))
        });

        let mut evicted = Vec::from_iter(largest.iter().flatten().map(|entry| entry.sequence));
        evicted.sort_unstable();
        evicted.truncate(evicted.len().div_ceil(2));
        self.entries.retain(|_, entry| evicted.binary_search(&entry.sequence).is_err());
        self.weight = self.entries.values().map(|entry| entry.weight).sum();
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
        messages.insert(pay.principal(), "own", (), 1);
        for instance in 0..100 {
            messages.insert(&web, &instance.to_string(), (), 3);
            assert!(messages.entries.len() <= 3);
        }
        assert!(messages.get(&pay, &"own".into()).is_some());
        assert!(messages.get(&pay, &"99".into()).is_none());
    }
}
