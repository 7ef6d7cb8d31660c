//! Recognizes a client that tries its search domains with an unknown mesh name.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// How long a client may take to get to its next search domain.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_SEARCH_STEPS: usize = 256;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A mesh name as a client has asked for it.
#[derive(Clone, Copy)]
pub(super) struct Expansion<'a> {
    pub(super) mesh_name: &'a str,
    /// The position of the search domain that follows it, if any.
    pub(super) position: Option<usize>,
}

struct SearchStep {
    mesh_name: String,
    position: Option<usize>,
    at: Instant,
}

/// The latest queries for unknown mesh names. They tell a search from a query for a real name under `mesh.DOMAIN`.
#[derive(Default)]
pub(super) struct Searches(Mutex<VecDeque<SearchStep>>);

impl Searches {
    pub(super) fn record(&self, Expansion { mesh_name, position }: Expansion<'_>) {
        let mut steps = lock(&self.0);
        if steps.len() == MAX_SEARCH_STEPS {
            steps.pop_front();
        }
        steps.push_back(SearchStep {
            mesh_name: mesh_name.to_owned(),
            position,
            at: Instant::now(),
        });
    }

    /// Returns whether a client has just asked for the same name alone, or with an earlier search domain.
    pub(super) fn continues(&self, query: Expansion<'_>) -> bool {
        lock(&self.0).iter().any(|step| {
            step.mesh_name == query.mesh_name
                && step.position < query.position
                && step.at.elapsed() < SEARCH_TIMEOUT
        })
    }
}
