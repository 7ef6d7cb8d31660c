//! The desired, subscribed and acknowledged resources of one type.
//!
//! The three sets are nearly always equal, and make up much of a stream's memory. So each name is
//! stored once, and only the differences are stored separately.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::client_state::ClientState;
use crate::config::{Encoded, Resources};

#[derive(Debug, Default)]
pub(super) struct Table {
    /// Sorted by name.
    desired: Vec<Entry>,
    /// Subscribed names that are not desired.
    other_names: BTreeSet<Arc<str>>,
    /// The client's resources, except those whose entry is `acked`.
    other_acked: BTreeMap<Arc<str>, ClientState>,
}

#[derive(Debug)]
struct Entry {
    name: Arc<str>,
    encoded: Arc<Encoded>,
    /// Whether the client has subscribed to it by name.
    subscribed: bool,
    /// Whether the client has `encoded`.
    acked: bool,
}

impl Table {
    fn position(&self, name: &str) -> Result<usize, usize> {
        self.desired.binary_search_by(|entry| (*entry.name).cmp(name))
    }

    fn entry(&self, name: &str) -> Option<&Entry> {
        self.position(name).ok().map(|index| &self.desired[index])
    }

    fn entry_mut(&mut self, name: &str) -> Option<&mut Entry> {
        self.position(name).ok().map(|index| &mut self.desired[index])
    }

    /// Returns a desired resource.
    pub(super) fn get(&self, name: &str) -> Option<&Arc<Encoded>> {
        self.entry(name).map(|entry| &entry.encoded)
    }

    pub(super) fn get_named(&self, name: &str) -> Option<(&Arc<str>, &Arc<Encoded>)> {
        self.entry(name).map(|entry| (&entry.name, &entry.encoded))
    }

    pub(super) fn is_desired(&self, name: &str) -> bool {
        self.position(name).is_ok()
    }

    pub(super) fn desired(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<Encoded>)> {
        self.desired.iter().map(|entry| (&entry.name, &entry.encoded))
    }

    /// Replaces the desired resources. Returns the names that were added, changed or removed.
    pub(super) fn replace(&mut self, resources: Resources) -> Vec<Arc<str>> {
        let mut changed = Vec::new();
        // Most changes keep the names. Reusing the allocation avoids fragmenting the heap.
        if self.desired.iter().map(|entry| &entry.name).eq(resources.keys()) {
            for (index, (name, encoded)) in resources.into_iter().enumerate() {
                self.desired[index].name = name;
                changed.extend(self.update(index, encoded));
            }
            return changed;
        }
        let old = std::mem::replace(&mut self.desired, Vec::with_capacity(resources.len()));
        let mut old = old.into_iter().peekable();
        for (name, encoded) in resources {
            while let Some(entry) = old.next_if(|entry| entry.name < name) {
                changed.push(self.retire(entry));
            }
            if let Some(entry) = old.next_if(|entry| entry.name == name) {
                self.desired.push(Entry { name, ..entry });
                changed.extend(self.update(self.desired.len() - 1, encoded));
            } else {
                changed.push(self.add(self.desired.len(), name, encoded));
            }
        }
        changed.extend(old.map(|entry| self.retire(entry)));
        changed
    }

    /// Sets one desired resource. Returns its name if it was added or changed.
    pub(super) fn set(&mut self, name: Arc<str>, encoded: Arc<Encoded>) -> Option<Arc<str>> {
        match self.position(&name) {
            Ok(index) => self.update(index, encoded),
            Err(index) => Some(self.add(index, name, encoded)),
        }
    }

    /// Removes one desired resource. Returns its name if it was desired.
    pub(super) fn unset(&mut self, name: &str) -> Option<Arc<str>> {
        let index = self.position(name).ok()?;
        let entry = self.desired.remove(index);
        Some(self.retire(entry))
    }

    fn add(&mut self, index: usize, name: Arc<str>, encoded: Arc<Encoded>) -> Arc<str> {
        let subscribed = self.other_names.remove(&name);
        self.desired.insert(index, Entry { name: name.clone(), encoded, subscribed, acked: false });
        self.merge_acked(index);
        name
    }

    fn update(&mut self, index: usize, encoded: Arc<Encoded>) -> Option<Arc<str>> {
        let entry = &mut self.desired[index];
        let previous = std::mem::replace(&mut entry.encoded, encoded);
        if Arc::ptr_eq(&previous, &entry.encoded) || previous == entry.encoded {
            return None;
        }
        let name = entry.name.clone();
        if std::mem::take(&mut entry.acked) {
            self.other_acked.insert(name.clone(), ClientState::Bytes(previous));
        } else {
            self.merge_acked(index);
        }
        Some(name)
    }

    /// Keeps the client's state of a resource that is no longer desired.
    fn retire(&mut self, Entry { name, encoded, subscribed, acked }: Entry) -> Arc<str> {
        if subscribed {
            self.other_names.insert(name.clone());
        }
        if acked {
            self.other_acked.insert(name.clone(), ClientState::Bytes(encoded));
        }
        name
    }

    /// Moves the client's resource into its entry, if it is the desired one.
    fn merge_acked(&mut self, index: usize) {
        let entry = &mut self.desired[index];
        if self.other_acked.get(&entry.name).is_some_and(|state| state.matches(&entry.encoded)) {
            entry.acked = self.other_acked.remove(&entry.name).is_some();
        }
    }

    /// Returns `name`, reusing the desired resource's allocation, which streams share.
    pub(super) fn intern(&self, name: &str) -> Arc<str> {
        self.entry(name).map_or_else(|| name.into(), |entry| entry.name.clone())
    }

    pub(super) fn is_subscribed(&self, name: &str) -> bool {
        self.entry(name).map_or_else(|| self.other_names.contains(name), |entry| entry.subscribed)
    }

    pub(super) fn set_subscribed(&mut self, name: &Arc<str>, subscribed: bool) {
        match self.entry_mut(name) {
            Some(entry) => entry.subscribed = subscribed,
            None if subscribed => drop(self.other_names.insert(name.clone())),
            None => drop(self.other_names.remove(name)),
        }
    }

    pub(super) fn subscribed(&self) -> impl Iterator<Item = &Arc<str>> {
        let entries = self.desired.iter().filter(|entry| entry.subscribed);
        entries.map(|entry| &entry.name).chain(&self.other_names)
    }

    /// Returns the version that the client has.
    pub(super) fn acked_version(&self, name: &str) -> Option<&str> {
        match self.entry(name) {
            Some(entry) if entry.acked => Some(entry.encoded.version()),
            _ => self.other_acked.get(name).map(ClientState::version),
        }
    }

    /// Returns the resource that the client has, if its content is known.
    pub(super) fn acked_content(&self, name: &str) -> Option<&Arc<Encoded>> {
        match self.entry(name) {
            Some(entry) if entry.acked => Some(&entry.encoded),
            _ => self.other_acked.get(name).and_then(ClientState::encoded),
        }
    }

    /// Returns the client's resources with their versions and, if known, their content.
    pub(super) fn acked(&self) -> impl Iterator<Item = (&Arc<str>, &str, Option<&Arc<Encoded>>)> {
        let entries = self.desired.iter().filter(|entry| entry.acked);
        let others = self.other_acked.iter();
        entries
            .map(|entry| (&entry.name, entry.encoded.version(), Some(&entry.encoded)))
            .chain(others.map(|(name, state)| (name, state.version(), state.encoded())))
    }

    pub(super) fn set_acked(&mut self, name: &Arc<str>, mut state: Option<ClientState>) {
        if let Some(entry) = self.entry_mut(name) {
            entry.acked = state.take_if(|state| state.matches(&entry.encoded)).is_some();
        }
        match state {
            Some(state) => self.other_acked.insert(name.clone(), state),
            None => self.other_acked.remove(name),
        };
    }

    /// Forgets the client's resources that it is not subscribed to by name.
    pub(super) fn forget_unsubscribed(&mut self) {
        self.desired.iter_mut().for_each(|entry| entry.acked &= entry.subscribed);
        let mut others = std::mem::take(&mut self.other_acked);
        others.retain(|name, _| self.is_subscribed(name));
        self.other_acked = others;
    }
}

#[cfg(test)]
mod tests {
    use envoy_types::pb::envoy::config::cluster::v3::Cluster;
    use higuma_model::message;

    use super::*;
    use crate::config::References;

    fn resources(content: &str) -> Resources {
        let cluster = message!(Cluster { name: content.to_owned() });
        [("a".into(), Encoded::new(cluster, References::default()))].into()
    }

    #[test]
    fn stores_only_differences_from_desired_resources() {
        let (mut table, name) = (Table::default(), Arc::<str>::from("a"));
        let old = resources("old")["a"].clone();
        let differences = |table: &Table| table.other_names.len() + table.other_acked.len();
        // A reconnecting client reports its state before the configuration exists.
        table.set_subscribed(&name, true);
        table.set_acked(&name, Some(ClientState::Version(old.version().into())));
        table.replace([(name.clone(), old.clone())].into());
        assert_eq!(differences(&table), 0);

        assert!(table.replace(resources("old")).is_empty());
        assert_eq!(Arc::strong_count(&old), 1, "an equal resource is retained twice");

        for (desired, expected) in
            [(resources("new"), 1), (Resources::new(), 2), (resources("old"), 0)]
        {
            assert_eq!(table.replace(desired).len(), 1);
            assert_eq!(
                (table.acked_version("a"), table.is_subscribed("a")),
                (Some(old.version()), true)
            );
            assert_eq!(differences(&table), expected);
        }
    }
}
