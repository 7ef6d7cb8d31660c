//! Admission of zone deletion and of replacing a zone's store.

use super::{Admission, AdmittedChange, Precondition, Rejection};
use crate::resource::{Owner, Resource};
use crate::snapshot::{ClusterId, Snapshot};
use crate::spec::ZoneInsight;
use crate::transaction::{Operation, ReplacedStore, Transaction};
use crate::{Audience, Draft, Key, Kind, Labels, SecretBytes, Spec};

/// Returns the resources that a zone owns, ordered by kind, mesh and name.
pub fn owned_by<'a>(snapshot: &'a Snapshot, zone: &str) -> impl Iterator<Item = &'a Resource> {
    let owner = Owner::zone(zone);
    snapshot.iter().map(AsRef::as_ref).filter(move |resource| resource.owner == owner)
}

/// Returns the `meshes` that a Zone had when it was last deleted, or `None` if it had no such limit. The holder of its
/// certificate can register it again, and must not gain further meshes that way.
pub fn meshes_of_deleted_zone(snapshot: &Snapshot, zone: &str) -> Option<Vec<String>> {
    let stored = snapshot.get(&retained_meshes_key(zone))?.secret()?;
    serde_json::from_slice(&stored.bytes).ok()
}

fn retained_meshes_key(zone: &str) -> Key {
    Key::new(Kind::GlobalSecret, "", &format!("zone-meshes-{zone}"))
}

impl Admission<'_> {
    /// Admits the deletion of a Zone together with all resources that it owns at apply time.
    pub fn delete_cascading(
        &self,
        key: &Key,
        precondition: Option<Precondition>,
    ) -> Result<AdmittedChange, Rejection> {
        if key.kind() != Kind::Zone {
            let reason = format!("is only supported for Zone, not {}", key.kind());
            return Err(Rejection::invalid("cascade", reason));
        }
        self.role.check_writable(key.kind())?;
        self.check_precondition(key, precondition)?;
        self.check_exists(key)?;
        let mut transaction = self.transaction(precondition.map(|p| (key, p)));
        self.delete_zone(key, &mut transaction)?;
        Ok(AdmittedChange::from_transaction(transaction))
    }

    /// Unbinds a zone from `store`, so that the next control plane to connect can claim the zone.
    pub fn replace_store(&self, zone: &str, store: ClusterId) -> Result<AdmittedChange, Rejection> {
        let key = Key::new(Kind::Zone, "", zone);
        self.role.check_writable(key.kind())?;
        self.check_exists(&key)?;
        let mut transaction = self.transaction(None);
        let reason = "its control plane is connected; stop it first";
        self.require_offline(&key, reason, &mut transaction)?;
        let zone = zone.into();
        transaction.operations.push(Operation::ReplaceStore(ReplacedStore { zone, store }));
        Ok(AdmittedChange::from_transaction(transaction))
    }

    pub(super) fn check_exists(&self, key: &Key) -> Result<(), Rejection> {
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
        self.require_offline(zone, reason, transaction)?;
        transaction.checks.push(self.unchanged_check(zone));
        transaction.operations.push(Operation::DeleteZone(zone.name().into()));
        transaction.operations.extend(self.retain_meshes(zone.name()));
        Ok(())
    }

    /// Returns the write that records the `meshes` of a Zone that is being deleted, if one is needed.
    fn retain_meshes(&self, zone: &str) -> Option<Operation> {
        let key = retained_meshes_key(zone);
        let meshes = self.snapshot.zone(zone).meshes;
        if meshes.is_empty() {
            return self.snapshot.get(&key).is_some().then_some(Operation::Delete(key));
        }

        let bytes = serde_json::to_vec(&meshes).expect("invariant: strings serialize");
        Some(Operation::Put(Draft {
            key,
            labels: Labels::new(),
            audience: Audience::None,
            spec: Spec::Secret(SecretBytes::plain(&bytes)),
            status: None,
        }))
    }

    /// Rejects a connected zone, and adds a check that fails if it connects before apply time.
    fn require_offline(
        &self,
        zone: &Key,
        reason: &str,
        transaction: &mut Transaction,
    ) -> Result<(), Rejection> {
        let insight = Key::new(Kind::ZoneInsight, "", zone.name());
        let stored =
            self.snapshot.get(&insight).and_then(|stored| stored.decode::<ZoneInsight>().ok());
        if stored.is_some_and(|insight| insight.is_online()) {
            return Err(Rejection::invalid("zone", reason));
        }
        transaction.checks.push(self.unchanged_check(&insight));
        Ok(())
    }

    pub(super) fn check_no_owned_resources(&self, zone: &Key) -> Result<(), Rejection> {
        match owned_by(self.snapshot, zone.name()).count() {
            0 => Ok(()),
            owned => {
                let reason = format!(
                    "deleting this zone would also delete {owned} resource(s); run `higuma \
                     delete zone {}` to review and confirm (REST: ?cascade=true)",
                    zone.name()
                );
                Err(Rejection::invalid("zone", reason))
            }
        }
    }
}
