//! The resources that a receiver rejected, and that were not replaced or removed since.

use std::collections::BTreeSet;

use higuma_model::Kind;

use super::Sender;
use super::contents::Contents;
use super::phase::Phase;
use crate::batch::{MAX_VERDICTS, Verdict};

#[derive(Debug, Default)]
pub(super) struct Rejections {
    verdicts: Vec<Verdict>,
    /// Whether there may be unlisted rejections.
    truncated: bool,
}

impl Rejections {
    pub(super) fn add(&mut self, verdicts: Vec<Verdict>) {
        self.verdicts.extend(verdicts);
        self.truncated |= self.verdicts.len() >= MAX_VERDICTS;
        // Other zones' ingresses must not displace policies.
        self.verdicts.sort_by_key(|verdict| verdict.r#type == Kind::ZoneIngress.name());
        self.verdicts.truncate(MAX_VERDICTS);
    }

    /// Updates the rejections for a batch that is about to be sent.
    pub(super) fn record_batch(&mut self, batch: &Contents) {
        self.supersede(batch);
        for skipped in &batch.skipped {
            self.verdicts.retain(|known| !is_same_resource(known, skipped));
            self.add(vec![skipped.clone()]);
        }
    }

    /// Drops rejections of resources that `batch` replaces or removes. Its NACK may add them again.
    fn supersede(&mut self, batch: &Contents) {
        if self.verdicts.is_empty() {
            return;
        }
        for (kind, (entries, removed)) in &batch.by_kind {
            let names = entries.iter().map(|entry| &entry.name).chain(removed);
            let names: BTreeSet<_> =
                names.filter_map(|name| crate::wire::name_and_mesh(name)).collect();
            self.verdicts.retain(|verdict| {
                verdict.r#type != kind.name()
                    || !names.contains(&(verdict.name.as_str(), verdict.mesh.clone()))
            });
        }
    }
}

fn is_same_resource(left: &Verdict, right: &Verdict) -> bool {
    left.r#type == right.r#type && left.mesh == right.mesh && left.name == right.name
}

impl Sender {
    /// Returns up to [`MAX_VERDICTS`] resources whose current version was rejected on this stream.
    pub fn verdicts(&self) -> &[Verdict] {
        &self.rejections.verdicts
    }

    /// Returns the version that the receiver has fully applied, except for
    /// [`verdicts`](Self::verdicts). Returns `None` while a change is being sent.
    pub(crate) fn acknowledged(&self) -> Option<u64> {
        match self.phase {
            Phase::Streaming { at, before: Some(_), .. } => Some(at),
            _ => None,
        }
    }

    /// Returns whether all listed rejections are resolved, but unlisted ones may remain.
    pub(crate) fn has_only_unlisted_rejections(&self) -> bool {
        self.rejections.truncated && self.rejections.verdicts.is_empty()
    }
}
