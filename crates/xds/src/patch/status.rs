//! Finds the patches that an Envoy rejects.
//!
//! Envoy names only the resource. If several new patches have changed it, all are skipped, and then
//! tried one at a time. If Envoy rejects the resource without them too, they were not the cause.
//!
//! A rejection applies to only one resource. Its owner may have made it conflict with a patch, and must not
//! be able to remove that patch from the resources of others.

use std::collections::{BTreeMap, BTreeSet};

use super::{PatchId, ResourceKey};
use crate::{PlanState, Session};

const MAX_ERROR_CHARS: usize = 500;

/// What one Envoy has made of its patches.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PatchStatus {
    /// Those that Envoy has accepted for any resource.
    accepted: BTreeSet<PatchId>,
    /// Envoy's latest error for each rejected patch.
    errors: BTreeMap<PatchId, String>,
    searches: BTreeMap<ResourceKey, Search>,
}

/// The search for the patches because of which Envoy rejects one resource.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Search {
    /// The version of the resource without patches.
    original: String,
    /// Skipped until their turn, the next one last.
    waiting: Vec<PatchId>,
    /// The patch whose turn it is.
    trial: Option<PatchId>,
    rejected: BTreeSet<PatchId>,
    /// The error for which patches were last skipped.
    error: String,
    /// Whether that error also occurs without patches.
    is_unrelated: bool,
}

/// The patches that select one resource of a plan.
#[derive(Default)]
struct Planned<'a> {
    original: &'a str,
    applied: Vec<&'a PatchId>,
    skipped: Vec<&'a PatchId>,
}

impl Search {
    fn skips(&self, id: &PatchId) -> bool {
        self.rejected.contains(id) || self.waiting.contains(id)
    }

    /// Takes in a rejection of the `planned` resource. Returns whether that changes which patches are skipped.
    fn on_rejection(
        &mut self,
        planned: &Planned<'_>,
        error: &str,
        accepted: &BTreeSet<PatchId>,
    ) -> bool {
        let mut likeliest = BTreeSet::from_iter(self.trial.take());
        if self.original != planned.original {
            likeliest = std::mem::take(&mut self.rejected);
            *self = Self { original: planned.original.to_owned(), ..Self::default() };
        }

        let is_same_error = self.error == error;
        let is_plan_outdated = planned.applied.iter().any(|id| self.skips(id));
        if is_plan_outdated || self.is_unrelated && is_same_error {
            return false;
        }
        if planned.applied.is_empty() {
            if is_same_error {
                self.is_unrelated = true;
                self.rejected.clear();
                self.waiting.clear();
            }
            return is_same_error;
        }

        let mut suspects = planned.applied.clone();
        if suspects.iter().any(|id| likeliest.contains(*id)) {
            suspects.retain(|id| likeliest.contains(*id));
        } else if suspects.iter().any(|id| !accepted.contains(*id)) {
            suspects.retain(|id| !accepted.contains(*id));
        }

        if let [only] = suspects[..] {
            self.rejected.insert(only.clone());
        } else {
            self.waiting.extend(suspects.into_iter().rev().cloned());
        }
        error.clone_into(&mut self.error);
        self.is_unrelated = false;
        true
    }
}

impl PatchStatus {
    /// Returns whether a patch must be skipped for a resource, whose version without patches is `original`.
    pub(super) fn skips(&self, resource: &ResourceKey, original: &str, id: &PatchId) -> bool {
        let Some(search) = self.searches.get(resource) else { return false };
        if search.original == original {
            return search.skips(id);
        }

        // Trying a patch that works nowhere would only delay each change of the resource.
        search.rejected.contains(id) && !self.accepted.contains(id)
    }

    pub(super) fn rejection(&self, id: &PatchId) -> Option<&String> {
        self.errors.get(id)
    }

    /// Returns whether Envoy has accepted or rejected every patch.
    pub fn is_settled(&self, state: &PlanState) -> bool {
        let mut applied = state.patched.iter().flat_map(|it| &it.outcome.applied);
        self.searches.values().all(|search| search.waiting.is_empty() && search.trial.is_none())
            && applied.all(|id| self.accepted.contains(id))
    }

    /// Takes in Envoy's responses to the configuration with this `state`. Returns whether the proxy must
    /// be configured again.
    pub fn update(&mut self, state: &PlanState, session: &Session) -> bool {
        if state.patched.is_empty() {
            *self = Self::default();
            return false;
        }

        // The session first finds all rejected resources of a type, so that one plan corrects them.
        let mut nacks = session.nacks();
        let is_accepted = nacks.is_empty() && session.is_synced();
        nacks.retain(|nack| !session.awaits_ack(nack.kind));
        if is_accepted {
            self.accepted =
                state.patched.iter().flat_map(|it| &it.outcome.applied).cloned().collect();
        }
        if nacks.is_empty() && (!is_accepted || self.searches.is_empty()) {
            return false;
        }

        let resources = by_resource(state);
        self.forget_others(&resources);
        if is_accepted {
            self.searches.retain(|key, _| !resources[key].skipped.is_empty());
            return self.start_trials();
        }

        let mut has_changed = false;
        for nack in nacks {
            let key = (nack.kind, nack.name);
            let Some(planned) = resources.get(&key) else { continue };
            let error: String = nack.error.chars().take(MAX_ERROR_CHARS).collect();
            let search = self.searches.entry(key).or_default();
            has_changed |= search.on_rejection(planned, &error, &self.accepted);
            for &id in planned.applied.iter().filter(|id| search.rejected.contains(**id)) {
                self.errors.insert(id.clone(), error.clone());
            }
        }
        has_changed
    }

    /// Gives the next waiting patch of each resource its turn. Returns whether there is any.
    fn start_trials(&mut self) -> bool {
        for search in self.searches.values_mut() {
            search.trial = search.waiting.pop();
        }
        self.searches.values().any(|search| search.trial.is_some())
    }

    /// Drops the resources and patches that are no longer in the plan.
    fn forget_others(&mut self, resources: &BTreeMap<&ResourceKey, Planned<'_>>) {
        self.searches.retain(|key, _| resources.contains_key(key));
        for (key, search) in &mut self.searches {
            let Planned { applied, skipped, .. } = &resources[key];
            let is_planned = |id: &PatchId| applied.contains(&id) || skipped.contains(&id);
            search.rejected.retain(is_planned);
            search.waiting.retain(is_planned);
        }

        let rejected =
            BTreeSet::from_iter(self.searches.values().flat_map(|search| &search.rejected));
        self.errors.retain(|id, _| rejected.contains(id));
    }
}

fn by_resource(state: &PlanState) -> BTreeMap<&ResourceKey, Planned<'_>> {
    let mut resources = BTreeMap::<_, Planned<'_>>::new();
    for patched in &state.patched {
        let planned = resources.entry(&patched.key).or_default();
        planned.original = &patched.original;
        planned.applied.extend(&patched.outcome.applied);
        planned.skipped.extend(&patched.skipped);
    }
    resources
}
