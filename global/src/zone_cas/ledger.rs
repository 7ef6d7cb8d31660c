//! The record of every zone CA that a root key has signed.
//!
//! A ledger belongs to the key, not to a mesh: a provided root can be shared by several meshes, or
//! come back after its mesh was deleted, and Envoy trusts whatever the key signed.

use std::collections::BTreeSet;

use higuma_model::spec::Zone;
use higuma_model::{Audience, Draft, Key, Kind, Labels, SecretBytes, Spec, labels};
use higuma_serve::pki::{Authority, CertInfo, revocation_lists};
use serde::{Deserialize, Serialize};

use super::input::Input;
use super::issue::IssueError;
use super::lost::LostCas;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ledger {
    /// CAs that are neither expired nor revoked, including those that were rotated.
    pub(super) issued: Vec<IssuedCa>,
    /// Serial numbers of revoked CAs.
    pub(super) revoked: BTreeSet<Vec<u8>>,
    /// Zones to which an earlier version sent the root key itself.
    pub(super) key_holders: BTreeSet<String>,
    #[serde(skip_serializing_if = "LostCas::is_empty")]
    pub(super) lost: LostCas,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IssuedCa {
    /// Derived from the key, so renewal keeps it.
    pub(super) serial: Vec<u8>,
    /// The distinguished name, as it appears in the CA's own revocation list.
    pub(super) subject: String,
    /// Unix seconds.
    pub(super) expires: i64,
    pub(super) grant: Grant,
}

/// A zone's right to a CA in a mesh. A CA is revoked once its grant is not the current one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Grant {
    pub(super) zone: String,
    pub(super) mesh: String,
    /// The zone's revocation count when the CA was granted.
    pub(super) revocations: u64,
    /// Creation times in Unix milliseconds, which distinguish a recreated resource from the
    /// original.
    zone_created: i64,
    mesh_created: i64,
}

impl Grant {
    /// Returns `None` if the zone or mesh does not exist, or the zone may not serve the mesh.
    pub(super) fn current(input: &Input<'_>, zone: &str, mesh: &str) -> Option<Self> {
        let resource = input.get(&Key::new(Kind::Zone, "", zone))?;
        let mesh_created = input.get(&Key::mesh_resource(mesh))?.created.0;
        resource.decode::<Zone>().ok()?.may_serve(mesh).then(|| Self {
            zone: zone.to_owned(),
            mesh: mesh.to_owned(),
            revocations: input.revocations(zone),
            zone_created: resource.created.0,
            mesh_created,
        })
    }
}

impl Ledger {
    /// Returns the ledger key for the root key with this `fingerprint`.
    pub(super) fn key(fingerprint: &str) -> Key {
        Key::new(Kind::GlobalSecret, "", &format!("zone-ca-ledger-{fingerprint}"))
    }

    pub(super) fn read(input: &Input<'_>, key: &Key) -> Result<Self, IssueError> {
        Ok(serde_json::from_str(input.text(key).unwrap_or("{}"))?)
    }

    /// Adds a CA, or updates the expiry of a renewed one.
    pub(super) fn record(&mut self, ca: &Authority, grant: Grant) -> Result<(), IssueError> {
        let CertInfo { serial, not_after: expires, .. } = CertInfo::from_pem(ca.certificate_pem())?;
        if let Some(known) = self.issued.iter_mut().find(|known| known.serial == serial) {
            known.expires = expires;
        } else {
            self.issued.push(IssuedCa { serial, subject: subject_of(ca)?, expires, grant });
        }
        Ok(())
    }

    /// Returns whether the CA with this distinguished name is recorded and not revoked.
    pub(super) fn is_valid(&self, subject: &str) -> bool {
        self.issued.iter().any(|ca| ca.subject == subject)
            || self.lost.spares.iter().any(|spare| spare.subject == subject)
    }

    /// Revokes the CAs whose grant is no longer current.
    pub(super) fn revoke_outdated(&mut self, input: &Input<'_>) {
        self.issued.retain(|IssuedCa { serial, grant, .. }| {
            if Grant::current(input, &grant.zone, &grant.mesh).as_ref() != Some(grant) {
                self.revoked.insert(serial.clone());
            }
            !self.revoked.contains(serial)
        });
    }

    /// Returns the stored form, which counts toward the CAs that a role may create in `mesh`.
    pub(super) fn draft(&self, key: Key, mesh: &str) -> Result<Draft, IssueError> {
        let spec = Spec::Secret(SecretBytes::plain(&serde_json::to_vec(self)?));
        let labels = Labels::from_iter([(labels::CA_MESH.to_owned(), mesh.to_owned())]);
        Ok(Draft { key, labels, audience: Audience::None, spec, status: None })
    }
}

/// Returns a CA's distinguished name, as it appears in its own revocation list.
pub(super) fn subject_of(ca: &Authority) -> Result<String, IssueError> {
    Ok(revocation_lists(&ca.sign_crl(&[])?).map(|list| list.issuer).collect())
}
