//! Admission of deletions, including dependent resources.

use super::secret::check_not_reserved;
use super::{Admission, AdmittedChange, Precondition, Rejection};
use crate::transaction::{Check, Operation};
use crate::{Key, Kind};

/// Maximum number of Dataplanes listed in an error message.
const MAX_LISTED_DATAPLANES: usize = 5;

impl Admission<'_> {
    /// Admits the deletion of a resource.
    pub fn delete(
        &self,
        key: &Key,
        precondition: Option<Precondition>,
    ) -> Result<AdmittedChange, Rejection> {
        self.role.check_writable(key.kind())?;
        // An operator may remove a proxy that is gone, whatever its platform.
        if !key.kind().is_proxy() {
            self.check_not_imported(key)?;
        }
        self.delete_imported(key, precondition)
    }

    /// Admits the deletion of a resource whose Kubernetes object is gone.
    pub fn delete_imported(
        &self,
        key: &Key,
        precondition: Option<Precondition>,
    ) -> Result<AdmittedChange, Rejection> {
        if key.kind() == Kind::Secret {
            check_not_reserved(key)?;
        }
        self.check_precondition(key, precondition)?;
        self.check_not_synced_policy(key)?;
        self.check_exists(key)?;
        self.check_owner(key)?;
        let mut transaction = self.transaction(precondition.map(|p| (key, p)));
        match key.kind() {
            Kind::Mesh => {
                let (check, operation) = self.delete_mesh(key)?;
                transaction.checks.push(check);
                transaction.operations.push(operation);
            }
            Kind::Zone => {
                self.delete_zone(key, &mut transaction)?;
                self.check_no_owned_resources(key)?;
            }
            Kind::Dataplane => {
                let insight = Key::new(Kind::DataplaneInsight, key.mesh(), key.name());
                transaction.operations.extend([key.clone(), insight].map(Operation::Delete));
            }
            Kind::MeshIdentity => {
                self.authorize_ca_removal(key)?;
                transaction.checks.extend(self.check_mtls_remains(key, None)?);
                transaction.operations.push(Operation::Delete(key.clone()));
            }
            _ => transaction.operations.push(Operation::Delete(key.clone())),
        }
        Ok(AdmittedChange::from_transaction(transaction))
    }

    fn delete_mesh(&self, key: &Key) -> Result<(Check, Operation), Rejection> {
        let mut remaining = self.snapshot.in_mesh(Kind::Dataplane, key.name()).peekable();
        if remaining.peek().is_some() {
            let names: Vec<_> = remaining
                .by_ref()
                .take(MAX_LISTED_DATAPLANES)
                .map(|remaining| remaining.display_name())
                .collect();
            let more = match remaining.count() {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            let reason = format!(
                "unable to delete mesh, there are still some dataplanes attached: {}{more}. Stop \
                 their `higuma dp run` first",
                names.join(", ")
            );
            return Err(Rejection::invalid("mesh", reason));
        }
        self.check_no_zone_policies(key.name())?;
        let empty = Check::Empty { kind: Kind::Dataplane, mesh: key.name().into() };
        Ok((empty, Operation::DeleteMesh(key.name().into())))
    }
}
