//! Indexing of one mesh apart from the others, so that they do not wait for it (ADR 0117).

use std::sync::Arc;

use higuma_model::Key;
use imbl::{OrdSet, ordmap, ordset};

use super::{Affected, World};

/// The meshes that a `World` keeps up to date.
#[derive(Debug, Clone)]
pub(super) enum Coverage {
    Except(OrdSet<Arc<str>>),
    Only(Arc<str>),
}

impl Coverage {
    pub(super) fn includes(&self, mesh: &str) -> bool {
        match self {
            // Another zone can offer services under any name, and the empty one stands for ingresses and egresses.
            Self::Except(detached) => !mesh.is_empty() && !detached.contains(mesh),
            Self::Only(only) => **only == *mesh,
        }
    }
}

impl World {
    /// Returns the meshes that updates skip. Index each in a [`fork`](Self::fork) of the state before it was detached.
    pub fn detached_meshes(&self) -> impl Iterator<Item = &Arc<str>> {
        let detached = match &self.coverage {
            Coverage::Except(detached) => Some(detached),
            Coverage::Only(_) => None,
        };
        detached.into_iter().flatten()
    }

    /// Returns a copy that indexes only `mesh` and the resources that belong to no mesh. That is enough to configure the
    /// sidecars of `mesh`.
    #[must_use]
    pub fn fork(&self, mesh: &Arc<str>) -> Self {
        let own = self.meshes.get(mesh).map(|world| (mesh.clone(), world.clone()));
        Self {
            meshes: own.into_iter().collect(),
            coverage: Coverage::Only(mesh.clone()),
            ..self.clone()
        }
    }

    /// Replaces a detached mesh with its state in `fork`. If that has the same snapshot and DNS results, later updates
    /// include the mesh again. Returns the affected proxies that `fork` could not report, because they are newer.
    pub fn merge(&mut self, mesh: &Arc<str>, fork: &Self) -> Affected {
        self.copy_mesh(mesh, fork);
        self.versions.merges += 1;

        let has_caught_up = fork.versions.local == self.versions.local
            && fork.ecds == self.ecds
            && Arc::ptr_eq(&fork.hosts, &self.hosts);
        if has_caught_up && let Coverage::Except(detached) = &mut self.coverage {
            detached.remove(mesh);
        }

        let newer = self.egresses.iter().filter(|egress| !fork.egresses.contains(egress));
        Affected {
            proxies: newer.map(|egress| egress.key.clone()).collect(),
            ..Affected::default()
        }
    }

    /// Stops indexing a mesh whose update was interrupted. The caller must restore its previous state.
    pub(super) fn detach(&mut self, mesh: Arc<str>) {
        self.meshes.remove(&mesh);
        if let Coverage::Except(detached) = &mut self.coverage {
            detached.insert(mesh);
        }
    }

    /// Takes everything that belongs to a mesh from `source`.
    pub(super) fn copy_mesh(&mut self, mesh: &Arc<str>, source: &Self) {
        match source.meshes.get(mesh) {
            Some(world) => self.meshes.insert(mesh.clone(), world.clone()),
            None => self.meshes.remove(mesh),
        };

        let is_own = |key: &Key| key.owning_mesh() == Some(mesh);
        copy_matching(&mut self.host_refs, &source.host_refs, |(key, _)| is_own(key));
        copy_matching(&mut self.host_claims, &source.host_claims, |claim| claim.mesh == *mesh);

        for difference in self.problems.clone().diff(&source.problems) {
            match difference {
                ordmap::DiffItem::Add(key, problems)
                | ordmap::DiffItem::Update { new: (key, problems), .. }
                    if is_own(key) =>
                {
                    self.problems.insert(key.clone(), problems.clone());
                }
                ordmap::DiffItem::Remove(key, _) if is_own(key) => {
                    self.problems.remove(key);
                }
                _ => {}
            }
        }
    }
}

/// Gives `target` the same matching items as `source`, at a cost that is proportional to their differences.
fn copy_matching<T: Ord + Clone>(
    target: &mut OrdSet<T>,
    source: &OrdSet<T>,
    matches: impl Fn(&T) -> bool,
) {
    for difference in target.clone().diff(source) {
        match difference {
            ordset::DiffItem::Add(item) if matches(item) => {
                target.insert(item.clone());
            }
            ordset::DiffItem::Remove(item) if matches(item) => {
                target.remove(item);
            }
            _ => {}
        }
    }
}
