//! The stored ID of each proxy's last credential. It lets a zone remove a silent proxy whose credential is revoked,
//! even if the replica that held its stream has restarted since. Performs no I/O.

use higuma_model::{Key, Kind, Labels, labels};
use higuma_tokens::{TokenKind, is_token_id};

use super::plan::{Planner, insight_key};
use crate::replica::connected::ConnectedProxy;

/// The longest value of a label.
const MAX_SERIAL_DIGITS: usize = 63;

/// Returns the label with the ID of a proxy's credential, or nothing if it has none that can be revoked.
pub(super) fn credential_label(proxy: &ConnectedProxy) -> Labels {
    let Some(credential) = proxy.verified.principal().credential() else { return Labels::new() };
    let id = credential.id();

    let is_serial = id.len() <= MAX_SERIAL_DIGITS && id.bytes().all(|it| it.is_ascii_hexdigit());
    if !is_token_id(id) && !is_serial {
        return Labels::new();
    }
    Labels::from([(labels::CREDENTIAL.to_owned(), id.to_owned())])
}

impl Planner<'_> {
    /// Returns whether the credential with which a proxy last connected is revoked.
    pub(crate) fn has_revoked_credential(&self, proxy: &Key) -> bool {
        // A sidecar has the label on its insight, so that a new token does not change its Dataplane.
        let is_sidecar = proxy.kind() == Kind::Dataplane;
        let labeled = if is_sidecar { insight_key(proxy) } else { proxy.clone() };
        let Some(labeled) = self.snapshot.get(&labeled) else { return false };
        let Some(id) = labeled.labels.get(labels::CREDENTIAL) else { return false };

        let kind = if is_sidecar { TokenKind::dataplane(proxy.mesh()) } else { TokenKind::Zone };
        let revocations = self.snapshot.subset(&[&kind.revocations_secret()]);
        kind.revoked(&revocations).any(|revoked| revoked == id)
    }
}
