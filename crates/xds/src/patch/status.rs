//! Finds the patches that an Envoy rejects.
//!
//! Envoy names only the resource. If several new patches have changed it, all are skipped, and then
//! tried one at a time.

use std::collections::{BTreeMap, BTreeSet};

use super::PatchId;
use crate::{PlanState, Session};

/// Bounds the patches that a stream remembers. Beyond that it starts over.
const MAX_REJECTED: usize = 256;
const MAX_ERROR_CHARS: usize = 500;

/// What one Envoy has made of its patches.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PatchStatus {
    accepted: BTreeSet<PatchId>,
    /// Skipped until their turn, the next one last.
    waiting: Vec<PatchId>,
    /// With Envoy's error.
    rejected: BTreeMap<PatchId, String>,
}

impl PatchStatus {
    pub(super) fn allows(&self, id: &PatchId) -> bool {
        !self.rejected.contains_key(id) && !self.waiting.contains(id)
    }

    pub(super) fn rejection(&self, id: &PatchId) -> Option<&String> {
        self.rejected.get(id)
    }

    /// Returns whether Envoy has accepted or rejected every patch.
    pub fn is_settled(&self, state: &PlanState) -> bool {
        let mut applied = state.patched.iter().flat_map(|it| &it.outcome.applied);
        self.waiting.is_empty() && applied.all(|id| self.accepted.contains(id))
    }

    /// Takes in Envoy's responses to the configuration with this `state`. Returns whether the proxy must
    /// be configured again.
    pub fn update(&mut self, state: &PlanState, session: &Session) -> bool {
        if state.patched.is_empty() && self.waiting.is_empty() {
            return false;
        }
        let nacks = session.nacks();
        for nack in &nacks {
            let resources =
                state.patched.iter().filter(|it| (it.kind, &it.name) == (nack.kind, &nack.name));
            let all: Vec<_> = resources.flat_map(|it| &it.outcome.applied).collect();
            if all.is_empty() || !all.iter().all(|id| self.allows(id)) {
                continue;
            }
            let new: Vec<_> =
                all.iter().copied().filter(|id| !self.accepted.contains(*id)).collect();
            match if new.is_empty() { &all[..] } else { &new[..] } {
                [only] if self.rejected.len() < MAX_REJECTED => {
                    self.rejected.insert(
                        PatchId::clone(only),
                        nack.error.chars().take(MAX_ERROR_CHARS).collect(),
                    );
                }
                [_] => *self = Self::default(),
                several => self.waiting.extend(several.iter().rev().copied().cloned()),
            }
            self.accepted.retain(|id| !self.waiting.contains(id));
            return true;
        }
        if !nacks.is_empty() || !session.is_synced() {
            return false;
        }
        self.accepted = state.patched.iter().flat_map(|it| &it.outcome.applied).cloned().collect();
        self.waiting.pop().is_some()
    }
}
