//! History database queries: forward and reverse scans, and point-in-time reads.

use std::sync::Arc;

use bytes::Bytes;
use higuma_model::{Key, Resource, Timestamp};

use super::change::{Change, Edit};
use super::db::{HistoryDb, HistoryDbError, Result};
use super::record::{self, StoredChange};
use crate::proto::HistoryIndex;

/// A group's first version and its index.
pub(super) type GroupIndex = (u64, HistoryIndex);

/// A version and its encoded change.
type FramedChange = (u64, Bytes);

impl HistoryDb {
    /// Returns the newest group that starts before `version`.
    pub(super) fn group_before(&self, version: u64) -> Result<Option<GroupIndex>> {
        let found = self.tree.get_lt(record::index_key(version))?;
        self.read_index(found.and_then(|(key, _)| record::parse_index_key(&key)))
    }

    /// Returns the oldest group that starts after `version`.
    fn group_after(&self, version: u64) -> Result<Option<GroupIndex>> {
        let found = self.tree.get_gt(record::part_key(record::index_key(version), u16::MAX))?;
        self.read_index(found.and_then(|(key, _)| record::parse_index_key(&key)))
    }

    fn read_index(&self, first: Option<u64>) -> Result<Option<GroupIndex>> {
        let Some(first) = first else { return Ok(None) };
        let framed =
            self.value(&record::index_key(first))?.ok_or(HistoryDbError::Missing(first))?;
        Ok(Some((first, record::unframe(&framed)?)))
    }

    /// Iterates over the groups that start before version `before`, newest first.
    fn groups_before(&self, before: u64) -> impl Iterator<Item = Result<GroupIndex>> + '_ {
        walk(before, |version| self.group_before(version))
    }

    /// Iterates over the groups, oldest first, starting with the one that contains `version`.
    pub(super) fn groups_from(
        &self,
        version: u64,
    ) -> Result<impl Iterator<Item = Result<GroupIndex>> + '_> {
        let containing = self.group_before(version.saturating_add(1))?;
        let first = containing.map_or(version, |(first, _)| first);
        Ok(walk(first.saturating_sub(1), |version| self.group_after(version)))
    }

    /// Returns the changes in a group, oldest first.
    pub(super) fn read_group(&self, first: u64) -> Result<Vec<FramedChange>> {
        let bytes = self.value(&record::group_key(first))?.ok_or(HistoryDbError::Missing(first))?;
        Ok(record::split_entries(bytes.into())?)
    }

    fn changes(&self, group: Result<GroupIndex>) -> Vec<Result<FramedChange>> {
        match group.and_then(|(first, _)| self.read_group(first)) {
            Ok(changes) => changes.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        }
    }

    /// Iterates over the changes before a version, newest first, optionally filtered by key.
    pub(super) fn changes_before<'a>(
        &'a self,
        before: u64,
        key: Option<&'a Key>,
    ) -> impl Iterator<Item = Result<StoredChange>> + 'a {
        let hash = key.map(record::hash);
        let may_contain =
            move |(_, index): &GroupIndex| hash.is_none_or(|hash| index.keys.contains(&hash));
        let groups =
            self.groups_before(before).filter(move |g| g.as_ref().map_or(true, may_contain));
        let changes = groups.flat_map(|group| self.changes(group).into_iter().rev());
        let changes =
            changes.filter(move |c| c.as_ref().map_or(true, |(version, _)| *version < before));
        let stored = changes.map(|change| Ok(StoredChange::decode(&change?.1)?));
        let touches = |stored: &StoredChange, key: &Key| stored.edits.iter().any(|e| e.key == *key);
        stored.filter(move |s| s.as_ref().map_or(true, |s| key.is_none_or(|key| touches(s, key))))
    }

    /// Iterates over the changes in `after < version <= until`, oldest first.
    pub(super) fn changes_between(
        &self,
        after: u64,
        until: u64,
    ) -> Result<impl Iterator<Item = Result<StoredChange>> + '_> {
        let changes = self.groups_from(after.saturating_add(1))?.flat_map(|g| self.changes(g));
        let changes = changes.filter(move |c| c.as_ref().map_or(true, |(v, _)| *v > after));
        let changes = changes.take_while(move |c| c.as_ref().map_or(true, |(v, _)| *v <= until));
        Ok(changes.map(|change| Ok(StoredChange::decode(&change?.1)?)))
    }

    /// Loads a change with its previous values, keeping only the edits that match `wanted`.
    pub(super) fn load_change(
        &self,
        stored: StoredChange,
        wanted: impl Fn(&Key) -> bool,
    ) -> Result<Change> {
        let StoredChange { version, at, writer, origin, edits } = stored;
        let wanted = edits.into_iter().filter(|edit| wanted(&edit.key));
        let edits = wanted.map(|edit| {
            let before = self.value_written_at(&edit.key, edit.before)?;
            Ok(Edit { key: edit.key, before, after: edit.after })
        });
        let edits = edits.collect::<Result<_>>()?;
        Ok(Change { version, at, writer, origin, edits })
    }

    /// Returns the value that `version` wrote to `key`, or `None` for version 0.
    pub(super) fn value_written_at(
        &self,
        key: &Key,
        version: u64,
    ) -> Result<Option<Arc<Resource>>> {
        if version == 0 {
            return Ok(None);
        }
        if let Some((first, _)) = self.group_before(version.saturating_add(1))? {
            let group = self.read_group(first)?;
            if let Some((_, framed)) = group.into_iter().find(|(v, _)| *v == version) {
                let edits = StoredChange::decode(&framed)?.edits;
                // A trim removes only the edits of one mesh from a change.
                if let Some(edit) = edits.into_iter().find(|edit| edit.key == *key) {
                    return edit.after.map(Some).ok_or(HistoryDbError::Missing(version));
                }
            }
        }
        let first = self.base_value(key)?.filter(|value| value.modified_at == version);
        first.map(Some).ok_or(HistoryDbError::Missing(version))
    }

    /// Returns a resource as of `version`, if it existed.
    pub(super) fn value_at(&self, key: &Key, version: u64) -> Result<Option<Arc<Resource>>> {
        match self.changes_before(version.saturating_add(1), Some(key)).next().transpose()? {
            Some(change) => {
                let edit = change.edits.into_iter().find(|edit| edit.key == *key);
                Ok(edit.and_then(|edit| edit.after))
            }
            None => match self.base_value(key)? {
                // Compacted during the read.
                Some(later) if later.modified_at > version => Err(HistoryDbError::Missing(version)),
                first => Ok(first),
            },
        }
    }

    /// Returns a resource's value before the oldest retained change.
    fn base_value(&self, key: &Key) -> Result<Option<Arc<Resource>>> {
        let framed = self.value(&record::resource_key(key))?;
        Ok(framed.map(|framed| record::decode_value(&framed)).transpose()?)
    }

    /// Returns the version to compact up to in order to free `bytes`.
    pub(super) fn version_to_free(&self, bytes: usize, until: u64) -> Result<Option<u64>> {
        let (mut freed, mut version) = (0, None);
        for group in self.groups_from(0)? {
            let (first, index) = group?;
            if index.last > until || freed >= bytes {
                break;
            }
            for (_, framed) in self.read_group(first)? {
                // Created resources remain as base values for later changes.
                let edits = StoredChange::decode(&framed)?.edits.into_iter();
                let created = edits.filter(|edit| edit.before == 0).filter_map(|e| e.after);
                let retained: usize = created.map(|value| value.size()).sum();
                freed += framed.len().saturating_sub(retained);
            }
            version = Some(index.last);
        }
        Ok(version)
    }

    /// Returns the version of the latest change at or before `at`.
    pub(super) fn version_at(&self, at: Timestamp) -> Result<Option<u64>> {
        for group in self.groups_before(u64::MAX) {
            let (first, index) = group?;
            if index.oldest_ms > at.0 {
                continue;
            }
            for (version, framed) in self.read_group(first)?.into_iter().rev() {
                if StoredChange::decode(&framed)?.at <= at {
                    return Ok(Some(version));
                }
            }
        }
        Ok(None)
    }
}

/// Iterates over groups by calling `step` with each first version. Stops after the first error.
fn walk(
    from: u64,
    step: impl Fn(u64) -> Result<Option<GroupIndex>>,
) -> impl Iterator<Item = Result<GroupIndex>> {
    let mut next = Some(from);
    std::iter::from_fn(move || {
        let found = step(next.take()?).transpose();
        next = found.as_ref().and_then(|found| Some(found.as_ref().ok()?.0));
        found
    })
}
