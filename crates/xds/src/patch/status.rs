//! Finds the patches that an Envoy rejects.
//!
//! Envoy names only the resource. If several new patches have changed it, all are skipped, and then
//! tried one at a time. If Envoy rejects the resource without them too, they were not the cause.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::PatchId;
use crate::{PlanState, ResourceType, Session};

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
    /// The rejection for which patches were last skipped, and those patches.
    suspects: Option<(Rejection, Vec<PatchId>)>,
    /// The rejections that no patch has caused.
    unrelated: BTreeSet<Rejection>,
}

/// A resource, and Envoy's error.
type Rejection = (ResourceType, Arc<str>, String);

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
        if state.patched.is_empty() && self.waiting.is_empty() && self.suspects.is_none() {
            return false;
        }
        let nacks = session.nacks();
        for nack in &nacks {
            let resources =
                state.patched.iter().filter(|it| (it.kind, &it.name) == (nack.kind, &nack.name));
            let all: Vec<_> = resources.flat_map(|it| &it.outcome.applied).collect();
            let error = nack.error.chars().take(MAX_ERROR_CHARS).collect::<String>();
            let rejection = (nack.kind, nack.name.clone(), error.clone());
            let is_unchanged =
                |(known, _): &mut (Rejection, _)| all.is_empty() && *known == rejection;
            if let Some((_, suspects)) = self.suspects.take_if(is_unchanged) {
                self.rejected.retain(|id, _| !suspects.contains(id));
                self.waiting.retain(|id| !suspects.contains(id));
                if self.unrelated.len() >= MAX_REJECTED {
                    self.unrelated.clear();
                }
                self.unrelated.insert(rejection);
                return true;
            }
            if all.is_empty()
                || self.unrelated.contains(&rejection)
                || !all.iter().all(|id| self.allows(id))
            {
                continue;
            }
            let new: Vec<_> =
                all.iter().copied().filter(|id| !self.accepted.contains(*id)).collect();
            let suspects = if new.is_empty() { &all[..] } else { &new[..] };
            self.suspects = Some((rejection, suspects.iter().copied().cloned().collect()));
            match suspects {
                [only] if self.rejected.len() < MAX_REJECTED => {
                    self.rejected.insert(PatchId::clone(only), error);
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
        (self.suspects, self.unrelated) = Default::default();
        self.accepted = state.patched.iter().flat_map(|it| &it.outcome.applied).cloned().collect();
        self.waiting.pop().is_some()
    }
}
