//! Finds the invalid resources of a rejected response, by sending parts of it again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::config::NamedResource;
use crate::names;

/// Envoy truncates its errors to about this length.
const MAX_ERROR_CHARS: usize = 4096;

/// Maximum length of the error that is kept for one resource.
const MAX_REASON_CHARS: usize = 1024;

/// The search leaves out the rest of a mesh's external services once it has found this many invalid ones. Envoy loads an invalid
/// cluster each time that it is sent, while the other meshes of an egress wait.
const MAX_INVALID_PER_MESH: usize = 32;

/// How sure it is that the client rejects a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Certainty {
    Confirmed,
    /// It was part of a rejected response, with too many invalid resources of its mesh to find them all.
    Suspected,
}

#[derive(Debug)]
pub(super) struct Rejection {
    pub(super) reason: String,
    pub(super) certainty: Certainty,
}

#[derive(Debug)]
pub(super) struct InvalidResource {
    pub(super) resource: NamedResource,
    pub(super) rejection: Rejection,
}

/// The search for one type of resource.
#[derive(Debug, Default)]
pub(super) struct Bisection {
    /// The groups to send again. None is empty.
    queue: VecDeque<Vec<NamedResource>>,
    invalid_by_mesh: BTreeMap<Arc<str>, usize>,
}

impl Bisection {
    pub(super) fn is_active(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Returns the next group to send. `None` ends the search.
    pub(super) fn next_group(&mut self) -> Option<Vec<NamedResource>> {
        let group = self.queue.pop_front();
        if group.is_none() {
            self.invalid_by_mesh.clear();
        }
        group
    }

    /// Takes in the client's `error` for a response with these `resources`. Returns those that are not to be sent again.
    pub(super) fn reject(
        &mut self,
        mut resources: Vec<NamedResource>,
        error: &str,
    ) -> Vec<InvalidResource> {
        let error: String = error.chars().take(MAX_ERROR_CHARS).collect();
        let meshes = meshes(&resources);
        let mut invalid = match meshes.as_slice() {
            _ if resources.len() == 1 => vec![confirmed(resources.remove(0), &error)],
            [] | [None] => {
                self.retry(halves(resources));
                Vec::new()
            }
            [Some(_)] => {
                let ErrorMentions { named, others } = ErrorMentions::new(resources, &error);
                self.retry(halves(others));
                named
            }
            // An error can quote what an owner wrote, so the names in it prove nothing about another.
            _ => {
                self.retry(separate_meshes(resources, &error));
                Vec::new()
            }
        };

        for InvalidResource { resource, .. } in &invalid {
            if let Some(mesh) = mesh_of(resource) {
                *self.invalid_by_mesh.entry(mesh).or_default() += 1;
            }
        }
        invalid.extend(self.take_suspects());
        invalid
    }

    /// Sends these groups next, in order.
    fn retry(&mut self, groups: Vec<Vec<NamedResource>>) {
        for group in groups.into_iter().rev() {
            if !group.is_empty() {
                self.queue.push_front(group);
            }
        }
    }

    /// Removes the external services of the meshes that have too many invalid ones.
    fn take_suspects(&mut self) -> Vec<InvalidResource> {
        if self.invalid_by_mesh.values().all(|count| *count < MAX_INVALID_PER_MESH) {
            return Vec::new();
        }

        let is_suspect = |resource: &mut NamedResource| {
            let count = mesh_of(resource).and_then(|mesh| self.invalid_by_mesh.get(&mesh));
            names::is_at_egress(&resource.0)
                && count.is_some_and(|count| *count >= MAX_INVALID_PER_MESH)
        };
        let mut suspects = Vec::new();
        for group in &mut self.queue {
            for resource in group.extract_if(.., is_suspect) {
                let reason = format!(
                    "it was sent along with {MAX_INVALID_PER_MESH} or more invalid services of its mesh, and is tried \
                     again once one of those is corrected"
                );
                let rejection = Rejection { reason, certainty: Certainty::Suspected };
                suspects.push(InvalidResource { resource, rejection });
            }
        }
        self.queue.retain(|group| !group.is_empty());
        suspects
    }
}

/// The resources of a response, by whether its error names them.
struct ErrorMentions {
    named: Vec<InvalidResource>,
    others: Vec<NamedResource>,
}

impl ErrorMentions {
    /// Envoy lists invalid clusters as `NAME: REASON, NAME: REASON`.
    fn new(resources: Vec<NamedResource>, error: &str) -> Self {
        let mut by_offset = Vec::new();
        let mut others = Vec::new();
        for resource in resources {
            match error.find(&format!(" {}: ", resource.0)) {
                Some(offset) => by_offset.push((offset, resource)),
                None => others.push(resource),
            }
        }
        by_offset.sort_by_key(|(offset, _)| *offset);

        let mut named = Vec::new();
        let mut end = error.len();
        for (offset, resource) in by_offset.into_iter().rev() {
            named.push(confirmed(resource, error[offset..end].trim_matches([' ', ','])));
            end = offset;
        }
        Self { named, others }
    }
}

fn confirmed(resource: NamedResource, reason: &str) -> InvalidResource {
    let reason = reason.chars().take(MAX_REASON_CHARS).collect();
    InvalidResource { resource, rejection: Rejection { reason, certainty: Certainty::Confirmed } }
}

fn mesh_of((_, resource): &NamedResource) -> Option<Arc<str>> {
    resource.refs().mesh.clone()
}

/// Returns the distinct meshes of the resources, in order.
fn meshes(resources: &[NamedResource]) -> Vec<Option<Arc<str>>> {
    Vec::from_iter(BTreeSet::from_iter(resources.iter().map(mesh_of)))
}

fn halves(mut resources: Vec<NamedResource>) -> Vec<Vec<NamedResource>> {
    let second = resources.split_off(resources.len() / 2);
    vec![resources, second]
}

/// Splits the resources of several meshes into groups, so that each has fewer meshes.
fn separate_meshes(resources: Vec<NamedResource>, error: &str) -> Vec<Vec<NamedResource>> {
    let ErrorMentions { named, mut others } = ErrorMentions::new(resources, error);
    if named.is_empty() {
        let meshes = meshes(&others);
        let middle = &meshes[meshes.len() / 2];
        let (first, second) = others.into_iter().partition(|resource| mesh_of(resource) < *middle);
        return vec![first, second];
    }

    let mut named_by_mesh = BTreeMap::<_, Vec<_>>::new();
    for InvalidResource { resource, .. } in named {
        named_by_mesh.entry(mesh_of(&resource)).or_default().push(resource);
    }

    let mut groups = Vec::new();
    for (mesh, named) in named_by_mesh {
        groups.push(named);
        groups.extend(halves(others.extract_if(.., |other| mesh_of(other) == mesh).collect()));
    }
    groups.insert(0, others);
    groups
}
