//! The state that admission reads before it accepts a change.
//!
//! A transaction's own checks protect it from concurrent writes. A snapshot that may be outdated
//! needs more: with the checks of its read set, the transaction is applied only if admission would
//! also accept it against the current state. A rule that reads more state must be added here.
//!
//! Quotas are the exception. Checks on them would make all writes of a mesh conflict, so concurrent
//! writers can exceed a quota by one write each.

use super::unchanged_check;
use crate::transaction::Check;
use crate::{ClusterVersion, Key, Kind, Snapshot, unhashed_name};

/// A requested change to one resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent<'a> {
    Put(&'a Key),
    Delete(&'a Key),
}

/// Returns checks that hold while the admission of `intents` against `snapshot` remains valid.
///
/// Returns `None` if checks cannot cover what admission reads. The caller then needs a snapshot from
/// a linearizable read.
pub fn read_set(snapshot: &Snapshot, intents: &[Intent<'_>]) -> Option<Vec<Check>> {
    if snapshot.cluster_version() < ClusterVersion::READ_SETS {
        return None;
    }

    let mut reads = ReadSet { snapshot, checks: Vec::new() };
    // These name the Kubernetes clusters that own resources, and the tokens that are revoked.
    reads.add_list(Kind::GlobalSecret, "");
    for intent in intents {
        match *intent {
            Intent::Put(key) => reads.add_put(key),
            // These depend on resources of every kind.
            Intent::Delete(key) if matches!(key.kind(), Kind::Mesh | Kind::Zone) => return None,
            Intent::Delete(key) => reads.add_delete(key),
        }
    }
    Some(reads.checks)
}

struct ReadSet<'a> {
    snapshot: &'a Snapshot,
    checks: Vec<Check>,
}

impl ReadSet<'_> {
    fn add_put(&mut self, key: &Key) {
        // An update reads only the immutable labels, so concurrent updates do not conflict.
        self.add(match self.snapshot.get(key) {
            Some(stored) => Check::CreatedAt { key: key.clone(), created: stored.created },
            None => Check::Absent(key.clone()),
        });

        let mesh = key.owning_mesh().unwrap_or_default();
        match key.kind() {
            // The mesh's constraints.
            Kind::Dataplane => self.add_resource(&Key::mesh_resource(mesh)),
            Kind::Mesh | Kind::MeshIdentity => {
                self.add_mtls_settings(mesh);
                self.add_list(Kind::Secret, mesh);
                self.add_list(Kind::MeshExternalService, mesh);
                self.add_list(Kind::ExternalService, mesh);
            }
            // The keys of the mesh's CAs.
            Kind::MeshExternalService | Kind::ExternalService => self.add_mtls_settings(mesh),
            // The mesh's own trust domains.
            Kind::MeshTrust => {
                self.add_mtls_settings(mesh);
                self.add_list(Kind::Zone, "");
            }
            // The CAs and external services that use the Secret.
            Kind::Secret => {
                self.add_mtls_settings(mesh);
                self.add_list(Kind::MeshExternalService, mesh);
                self.add_list(Kind::ExternalService, mesh);
            }
            // The name may be reserved for the copy of a zone's policy.
            _ if unhashed_name(key.name()).is_some() => self.add_list(Kind::Zone, ""),
            _ => {}
        }
    }

    fn add_delete(&mut self, key: &Key) {
        self.add_resource(key);
        if key.kind() == Kind::MeshIdentity {
            self.add_mtls_settings(key.mesh());
        }
    }

    fn add_mtls_settings(&mut self, mesh: &str) {
        self.add_resource(&Key::mesh_resource(mesh));
        self.add_list(Kind::MeshIdentity, mesh);
    }

    fn add_resource(&mut self, key: &Key) {
        self.add(unchanged_check(self.snapshot, key));
    }

    fn add_list(&mut self, kind: Kind, mesh: &str) {
        self.add(Check::list_unchanged(self.snapshot, kind, mesh));
    }

    fn add(&mut self, check: Check) {
        if !self.checks.contains(&check) {
            self.checks.push(check);
        }
    }
}
