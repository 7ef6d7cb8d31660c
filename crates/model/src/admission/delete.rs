//! Deleting resources, and what goes with them.

use super::secret::is_operators;
use super::{Admission, Admitted, Precondition, Rejection};
use crate::transaction::{Check, Operation};
use crate::{Key, Kind};

/// Dataplanes that a message names: enough to know whose they are.
const MAX_NAMED: usize = 5;

impl Admission<'_> {
    /// Whether a resource may be deleted here, and the transaction that does it.
    pub fn delete(
        &self,
        key: &Key,
        precondition: Option<Precondition>,
    ) -> Result<Admitted, Rejection> {
        self.role.takes(key.kind())?;
        if key.kind() == Kind::Secret {
            is_operators(key)?;
        }
        self.meets(key, precondition)?;
        self.exists(key)?;
        self.own(key)?;
        let mut transaction = self.transaction(precondition.map(|p| (key, p)));
        match key.kind() {
            Kind::Mesh => {
                let (check, operation) = self.delete_mesh(key)?;
                transaction.checks.push(check);
                transaction.operations.push(operation);
            }
            Kind::Zone => {
                self.delete_zone(key, &mut transaction)?;
                self.owns_nothing(key)?;
            }
            Kind::Dataplane => {
                let insight = Key::new(Kind::DataplaneInsight, key.mesh(), key.name());
                transaction.operations.extend([key.clone(), insight].map(Operation::Delete));
            }
            _ => transaction.operations.push(Operation::Delete(key.clone())),
        }
        Ok(Admitted::of(transaction))
    }

    fn delete_mesh(&self, key: &Key) -> Result<(Check, Operation), Rejection> {
        let mut left = self.snapshot.in_mesh(Kind::Dataplane, key.name()).peekable();
        if left.peek().is_some() {
            let named: Vec<_> =
                left.by_ref().take(MAX_NAMED).map(|left| left.display_name()).collect();
            let more = match left.count() {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            let reason = format!(
                "unable to delete mesh, there are still some dataplanes attached: {}{more}. Stop \
                 their `higuma dp run` first",
                named.join(", ")
            );
            return Err(Rejection::invalid("mesh", reason));
        }
        let empty = Check::Empty { kind: Kind::Dataplane, mesh: key.name().into() };
        Ok((empty, Operation::DeleteMesh(key.name().into())))
    }
}
