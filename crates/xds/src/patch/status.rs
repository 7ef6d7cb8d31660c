//! Finds the patches that an Envoy rejects.
//!
//! Envoy names only the resource. If several new patches have changed it, it is sent without each of them, then without
//! each pair, and so on. Envoy keeps its previous version meanwhile, so no call misses a patch that works.
//!
//! If none of these guesses is right, all suspects are skipped. If Envoy rejects that too, they were not the cause.
//! In the end the skipped patches are tried one at a time, which gives each its own error.
//!
//! A rejection applies to only one resource. Its owner may have made it conflict with a patch, and must not
//! be able to remove that patch from the resources of others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{PatchId, ResourceKey};
use crate::{PlanState, Session};

const MAX_ERROR_CHARS: usize = 500;
/// Limits the guesses with several patches for one resource. Each takes a plan.
const MAX_COMBINATIONS: usize = 64;

/// What one Envoy has made of its patches.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PatchStatus {
    /// All patches of the proxy at the last update. The guesses are valid only for these.
    patches: Vec<PatchId>,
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
    guesses: Option<Guesses>,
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

/// The sets of suspects without which Envoy may accept a resource.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Guesses {
    /// The last patch first, because the earlier one wins a conflict.
    suspects: Vec<PatchId>,
    /// Ascending positions in `suspects`. The current guess is first, and no later one is smaller.
    queue: VecDeque<Vec<usize>>,
    combinations: usize,
}

impl Guesses {
    fn new(suspects: Vec<PatchId>) -> Self {
        let queue = (0..suspects.len()).map(|position| vec![position]).collect();
        Self { suspects, queue, combinations: 0 }
    }

    fn current(&self) -> impl Iterator<Item = &PatchId> {
        self.queue.front().into_iter().flatten().map(|position| &self.suspects[*position])
    }

    /// Drops the current guess, and queues those that have one more suspect, but not all.
    fn advance(&mut self) {
        let Some(wrong) = self.queue.pop_front() else { return };
        if wrong.len() + 1 == self.suspects.len() {
            return;
        }

        let next = wrong.last().map_or(0, |last| last + 1);
        for position in (next..self.suspects.len()).take(MAX_COMBINATIONS - self.combinations) {
            let mut larger = wrong.clone();
            larger.push(position);
            self.queue.push_back(larger);
            self.combinations += 1;
        }
    }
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
        self.is_guessed(id) || self.rejected.contains(id) || self.waiting.contains(id)
    }

    fn is_guessed(&self, id: &PatchId) -> bool {
        self.guesses.iter().flat_map(Guesses::current).any(|guess| guess == id)
    }

    fn is_finished(&self) -> bool {
        self.guesses.is_none() && self.waiting.is_empty() && self.trial.is_none()
    }

    /// Takes in that Envoy has the `planned` resource. Returns whether that changes which patches are skipped.
    fn on_acceptance(&mut self, planned: &Planned<'_>) -> bool {
        if self.original != planned.original {
            self.guesses = None;
            self.waiting.clear();
        }
        if let Some(guesses) = self.guesses.take() {
            self.waiting.extend(guesses.current().cloned());
        }

        self.trial = self.waiting.pop();
        self.trial.is_some()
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
        if let Some(mut guesses) = self.guesses.take() {
            guesses.advance();
            if guesses.queue.is_empty() {
                self.waiting.extend(guesses.suspects);
            } else {
                self.guesses = Some(guesses);
            }
            return true;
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
            self.guesses = Some(Guesses::new(suspects.into_iter().rev().cloned().collect()));
        }
        error.clone_into(&mut self.error);
        self.is_unrelated = false;
        true
    }
}

impl PatchStatus {
    /// Returns whether one of the proxy's `patches` must be skipped for a resource, whose version without any is `original`.
    pub(super) fn skips(
        &self,
        patches: &[PatchId],
        resource: &ResourceKey,
        original: &str,
        id: &PatchId,
    ) -> bool {
        let Some(search) = self.searches.get(resource) else { return false };
        if search.is_guessed(id) && self.patches != patches {
            return false;
        }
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
        self.searches.values().all(Search::is_finished)
            && applied.all(|id| self.accepted.contains(id))
    }

    /// Takes in Envoy's responses to the configuration with this `state`. Returns whether the proxy must
    /// be configured again.
    pub fn update(&mut self, state: &PlanState, session: &Session) -> bool {
        let Some(whole) = state.whole.as_ref().filter(|_| !state.patched.is_empty()) else {
            *self = Self::default();
            return false;
        };
        if self.patches != whole.patches.ids {
            self.patches.clone_from(&whole.patches.ids);
            for search in self.searches.values_mut() {
                search.guesses = None;
            }
        }

        // The session first finds all rejected resources of a type, so that one plan corrects them.
        let mut nacks = session.nacks();
        let is_accepted = nacks.is_empty() && session.is_synced();
        nacks.retain(|nack| !session.awaits_ack(nack.kind));
        if is_accepted {
            self.accepted =
                state.patched.iter().flat_map(|it| &it.outcome.applied).cloned().collect();
        }
        let is_searching = !self.searches.values().all(Search::is_finished);
        let may_prune = is_accepted && !self.searches.is_empty();
        if nacks.is_empty() && !is_searching && !may_prune {
            return false;
        }

        let resources = by_resource(state);
        self.forget_others(&resources);
        if is_accepted {
            self.searches.retain(|key, _| !resources[key].skipped.is_empty());
        }

        // No search waits for the whole configuration, which another owner can delay.
        let mut has_changed = false;
        for (key, search) in &mut self.searches {
            let (kind, name) = key;
            if is_accepted || session.has_accepted(*kind, name) {
                has_changed |= search.on_acceptance(&resources[key]);
            }
        }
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
