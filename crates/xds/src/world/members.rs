//! Who stands behind the services of a mesh, and which parts of them routes name.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use higuma_model::spec::Tags;

use super::MeshWorld;
use super::service::Members;

impl MeshWorld {
    pub(super) fn is_empty(&self) -> bool {
        self.spec.is_none()
            && self.progress.is_none()
            && self.dataplanes.is_empty()
            && self.permissions.is_empty()
            && self.routes.is_empty()
            && self.policies.is_empty()
            && self.members.is_empty()
            && self.services.is_empty()
    }

    pub(super) fn change(&mut self, service: &Arc<str>, change: impl FnOnce(&mut Members)) {
        let mut members = self.members.get(service).cloned().unwrap_or_default();
        change(&mut members);
        if members.is_empty() || service.is_empty() {
            self.members.remove(service);
        } else {
            self.members.insert(service.clone(), members);
        }
    }

    pub(super) fn forget(&mut self, name: &(Arc<str>, Tags)) {
        match self.named.get_mut(name) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                self.named.remove(name);
            }
        }
    }

    /// The tag sets that routes name for a service, by its name or by `*`.
    pub(super) fn named_for(&self, service: &str) -> BTreeSet<Tags> {
        let of = |name: &str| {
            let from = (Arc::<str>::from(name), Tags::new());
            let name = from.0.clone();
            let range = self.named.range((Bound::Included(from), Bound::Unbounded));
            let of_name = range.take_while(move |((of, _), _)| *of == name);
            of_name.map(|((_, tags), _)| tags.clone()).collect::<Vec<_>>()
        };
        of(service).into_iter().chain(of("*")).collect()
    }
}
