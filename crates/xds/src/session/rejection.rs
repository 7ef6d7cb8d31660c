//! Finds the invalid resources of a rejected response.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::config::NamedResource;

/// Envoy truncates its errors to about this length.
const MAX_ERROR_CHARS: usize = 4096;

/// Maximum length of the error that is kept for one resource.
const MAX_REASON_CHARS: usize = 1024;

/// What a rejection shows about the resources of a response.
#[derive(Debug, Default)]
pub(super) struct Rejection {
    pub(super) invalid: Vec<InvalidResource>,
    /// The other resources, in groups to send again.
    pub(super) retries: Vec<Vec<NamedResource>>,
}

#[derive(Debug)]
pub(super) struct InvalidResource {
    pub(super) resource: NamedResource,
    pub(super) reason: String,
}

impl Rejection {
    /// Evaluates the client's `error` for a response with these `resources`.
    pub(super) fn new(mut resources: Vec<NamedResource>, error: &str) -> Self {
        if resources.len() == 1 {
            let invalid = InvalidResource::new(resources.remove(0), error);
            return Self { invalid: vec![invalid], retries: Vec::new() };
        }

        let meshes = resources.iter().map(|(_, resource)| resource.refs().mesh.clone());
        let meshes = Vec::from_iter(BTreeSet::from_iter(meshes));
        match meshes.as_slice() {
            [] | [None] => Self { invalid: Vec::new(), retries: halves(resources) },
            // An error can quote what an owner wrote, so the names in it count only if there is one owner.
            [Some(_)] => Self::from_named(resources, error),
            _ => Self { invalid: Vec::new(), retries: split_meshes(resources, &meshes) },
        }
    }

    /// Uses the names in the error, which saves a response for each. Envoy lists invalid clusters as
    /// `NAME: REASON, NAME: REASON`.
    fn from_named(resources: Vec<NamedResource>, error: &str) -> Self {
        let error: String = error.chars().take(MAX_ERROR_CHARS).collect();

        let mut named = Vec::new();
        let mut others = Vec::new();
        for resource in resources {
            match error.find(&format!(" {}: ", resource.0)) {
                Some(offset) => named.push((offset, resource)),
                None => others.push(resource),
            }
        }
        named.sort_by_key(|(offset, _)| *offset);

        let mut invalid = Vec::new();
        let mut end = error.len();
        for (offset, resource) in named.into_iter().rev() {
            let reason = error[offset..end].trim_matches([' ', ',']);
            invalid.push(InvalidResource::new(resource, reason));
            end = offset;
        }
        Self { invalid, retries: halves(others) }
    }
}

impl InvalidResource {
    fn new(resource: NamedResource, reason: &str) -> Self {
        Self { resource, reason: reason.chars().take(MAX_REASON_CHARS).collect() }
    }
}

fn halves(mut resources: Vec<NamedResource>) -> Vec<Vec<NamedResource>> {
    let second = resources.split_off(resources.len() / 2);
    vec![resources, second]
}

/// Splits the resources between the two halves of their sorted `meshes`.
fn split_meshes(
    resources: Vec<NamedResource>,
    meshes: &[Option<Arc<str>>],
) -> Vec<Vec<NamedResource>> {
    let middle = &meshes[meshes.len() / 2];
    let (first, second) =
        resources.into_iter().partition(|(_, resource)| resource.refs().mesh < *middle);
    vec![first, second]
}
