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
    /// There may be more than are listed.
    truncated: bool,
}

impl Rejections {
    pub(super) fn add(&mut self, verdicts: Vec<Verdict>) {
        self.verdicts.extend(verdicts);
        self.truncated |= self.verdicts.len() >= MAX_VERDICTS;
        // Other zones' ingresses must not displace policies.
        self.verdicts.sort_by_key(|one| one.r#type == Kind::ZoneIngress.name());
        self.verdicts.truncate(MAX_VERDICTS);
    }

    /// Drops those that a batch replaces or removes. Its NACK adds any that are rejected again.
    pub(super) fn supersede(&mut self, batch: &Contents) {
        if self.verdicts.is_empty() {
            return;
        }
        for (kind, (entries, removed)) in &batch.by_kind {
            let names = entries.iter().map(|entry| &entry.name).chain(removed);
            let names: BTreeSet<_> = names.filter_map(|name| name.rsplit_once('.')).collect();
            self.verdicts.retain(|one| {
                one.r#type != kind.name()
                    || !names.contains(&(one.name.as_str(), one.mesh.as_str()))
            });
        }
    }
}

impl Sender {
    /// The resources whose current version the receiver rejected on this stream; at most [`MAX_VERDICTS`].
    pub fn verdicts(&self) -> &[Verdict] {
        &self.rejections.verdicts
    }

    /// The version of which the receiver has everything except [`verdicts`](Self::verdicts). `None` while
    /// a change is being sent.
    pub(crate) fn acknowledged(&self) -> Option<u64> {
        match self.phase {
            Phase::Following { at, before: Some(_), .. } => Some(at),
            _ => None,
        }
    }

    /// Whether all listed rejections are resolved, but unlisted ones may remain.
    pub(crate) fn has_only_unlisted_rejections(&self) -> bool {
        self.rejections.truncated && self.rejections.verdicts.is_empty()
    }
}
