//! A zone that is gone: deleted with what it owns, or given to another control plane.

use super::{Admission, Admitted, Precondition, Rejection};
use crate::resource::{Owner, Resource};
use crate::snapshot::{ClusterId, Snapshot};
use crate::spec::ZoneInsight;
use crate::transaction::{Operation, ReplacedStore, Transaction};
use crate::{Key, Kind};

/// What a zone owns in a state, by kind, mesh and name.
pub fn owned_by<'a>(snapshot: &'a Snapshot, zone: &str) -> impl Iterator<Item = &'a Resource> {
    let owner = Owner::zone(zone);
    snapshot.iter().map(AsRef::as_ref).filter(move |resource| resource.owner == owner)
}

impl Admission<'_> {
    /// As [`delete`](Self::delete), of a Zone that may own resources here: they go with it, whatever
    /// they are by then.
    pub fn delete_with_owned(
        &self,
        key: &Key,
        precondition: Option<Precondition>,
    ) -> Result<Admitted, Rejection> {
        if key.kind() != Kind::Zone {
            let reason = format!("a {} owns nothing: leave it out", key.kind());
            return Err(Rejection::invalid("cascade", reason));
        }
        self.role.takes(key.kind())?;
        self.meets(key, precondition)?;
        self.exists(key)?;
        let mut transaction = self.transaction(precondition.map(|p| (key, p)));
        self.delete_zone(key, &mut transaction)?;
        Ok(Admitted::of(transaction))
    }

    /// Lets the next control plane that comes speak for a zone, in place of the one of `store`.
    pub fn replace_store(&self, zone: &str, store: ClusterId) -> Result<Admitted, Rejection> {
        let key = Key::new(Kind::Zone, "", zone);
        self.role.takes(key.kind())?;
        self.exists(&key)?;
        let mut transaction = self.transaction(None);
        let reason = "its control plane is connected: stop that one first";
        self.is_offline(&key, reason, &mut transaction)?;
        let zone = zone.into();
        transaction.operations.push(Operation::ReplaceStore(ReplacedStore { zone, store }));
        Ok(Admitted::of(transaction))
    }

    pub(super) fn exists(&self, key: &Key) -> Result<(), Rejection> {
        match self.snapshot.get(key) {
            Some(_) => Ok(()),
            None => Err(Rejection::NotFound(key.clone())),
        }
    }

    pub(super) fn delete_zone(
        &self,
        zone: &Key,
        transaction: &mut Transaction,
    ) -> Result<(), Rejection> {
        let reason = "unable to delete Zone, Zone CP is still connected, please shut it down first";
        self.is_offline(zone, reason, transaction)?;
        transaction.checks.push(self.as_seen(zone));
        transaction.operations.push(Operation::DeleteZone(zone.name().into()));
        Ok(())
    }

    /// Refuses a zone that is connected, also where it connects before the transaction is applied.
    fn is_offline(
        &self,
        zone: &Key,
        otherwise: &str,
        transaction: &mut Transaction,
    ) -> Result<(), Rejection> {
        let insight = Key::new(Kind::ZoneInsight, "", zone.name());
        let seen = self.snapshot.get(&insight).and_then(|seen| seen.decode::<ZoneInsight>().ok());
        if seen.is_some_and(|insight| insight.is_online()) {
            return Err(Rejection::invalid("zone", otherwise));
        }
        transaction.checks.push(self.as_seen(&insight));
        Ok(())
    }

    pub(super) fn owns_nothing(&self, zone: &Key) -> Result<(), Rejection> {
        match owned_by(self.snapshot, zone.name()).count() {
            0 => Ok(()),
            owned => {
                let reason = format!(
                    "{owned} resources of this zone are here and would be deleted with it: \
                     `higuma delete zone {}` shows them and asks; over REST, ?cascade=true agrees",
                    zone.name()
                );
                Err(Rejection::invalid("zone", reason))
            }
        }
    }
}
