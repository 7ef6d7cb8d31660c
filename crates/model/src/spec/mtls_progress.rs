//! MtlsProgress: the state of a mesh's mTLS rollout in one zone.
//!
//! Servers accept a new mode before clients use it, and keep accepting the old mode until no client
//! does. Each step changes one side and starts only after all proxies in the zone have applied the
//! previous step.

use std::collections::BTreeSet;

use higuma_policy::identity::{Identities, MeshIdentity, MeshTrust};
use serde::{Deserialize, Serialize};

use super::mesh::{Mesh, MtlsMode};
use crate::{Key, Kind, KindSpec, Snapshot};

/// One step of an mTLS rollout. The resource is local to a zone and named after its mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MtlsProgress {
    /// Whether inbounds accept plaintext.
    pub takes_plain: bool,
    /// Whether inbounds accept mTLS.
    pub takes_tls: bool,
    /// Whether outbounds use mTLS.
    pub sends_tls: bool,
    /// Whether outbounds have only just begun to use mTLS, or are about to stop. Even an inbound that is stricter than
    /// its mesh must then accept plaintext.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_switching: bool,
    /// The CA backend that issues proxy certificates, or empty for none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub signed_by: String,
    /// The CA backends that proxies trust.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub trusts: BTreeSet<String>,
    /// The MeshIdentities that are in effect. Proxies trust their CAs.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub identities: BTreeSet<String>,
}

impl KindSpec for MtlsProgress {
    const KIND: Kind = Kind::MtlsProgress;
}

impl KindSpec for MeshIdentity {
    const KIND: Kind = Kind::MeshIdentity;
}

impl KindSpec for MeshTrust {
    const KIND: Kind = Kind::MeshTrust;
}

impl Snapshot {
    /// Returns the MeshIdentities of a mesh.
    pub fn identities(&self, mesh: &str) -> Identities {
        let all = self.in_mesh(Kind::MeshIdentity, mesh);
        Identities(
            all.filter_map(|it| Some((it.name_at_owner().to_owned(), it.decode().ok()?))).collect(),
        )
    }

    /// Returns the [final mTLS state](MtlsProgress::target) of a mesh, if it exists.
    pub fn mtls_target(&self, mesh: &str) -> Option<MtlsProgress> {
        let spec = self.get(&Key::mesh_resource(mesh))?.decode().ok()?;
        Some(MtlsProgress::target(&spec, &self.identities(mesh)))
    }
}

impl MtlsProgress {
    pub fn key(mesh: &str) -> Key {
        Key::new(Kind::MtlsProgress, mesh, mesh)
    }

    /// Returns the final state that a Mesh and its identities specify.
    pub fn target(mesh: &Mesh, identities: &Identities) -> Self {
        let enabled = mesh.enabled_backend();
        let own = enabled.map(|backend| backend.name.clone());
        let Some(signed_by) = own.or_else(|| identities.default_backend()) else {
            return Self { takes_plain: true, ..Self::default() };
        };
        let listed = mesh.mtls.iter().filter(|_| enabled.is_some()).flat_map(|mtls| &mtls.backends);
        Self {
            takes_plain: enabled.is_some_and(|backend| backend.mode == MtlsMode::Permissive),
            takes_tls: true,
            sends_tls: true,
            is_switching: false,
            signed_by,
            trusts: listed.map(|it| it.name.clone()).chain(identities.backends()).collect(),
            identities: identities.0.keys().cloned().collect(),
        }
    }

    /// Returns the mode of a mesh with mTLS.
    pub fn mode(&self) -> Option<MtlsMode> {
        self.takes_tls.then_some(if self.takes_plain {
            MtlsMode::Permissive
        } else {
            MtlsMode::Strict
        })
    }

    /// Returns the next step toward `target`, or `None` if the rollout is complete.
    pub fn next(&self, target: &Self) -> Option<Self> {
        let mut next = target.clone();
        if self.sends_tls != target.sends_tls {
            let accepted = if target.sends_tls { self.takes_tls } else { self.is_switching };
            next.sends_tls = if accepted { target.sends_tls } else { self.sends_tls };
            next.is_switching = next.sends_tls;
            (next.takes_plain, next.takes_tls) = (true, true);
        }
        if next.takes_tls && !self.signed_by.is_empty() && self.signed_by != target.signed_by {
            next.trusts.extend(self.trusts.iter().cloned());
            let keep_issuer =
                target.signed_by.is_empty() || !self.trusts.contains(&target.signed_by);
            next.signed_by = if keep_issuer { self.signed_by.clone() } else { next.signed_by };
        }
        if self.takes_tls && next.takes_tls {
            next.identities.retain(|name| {
                let backend = Identities::backend(name);
                self.trusts.contains(&backend) || !target.trusts.contains(&backend)
            });
            // Proxies use the CA of a removed identity until they have applied this step.
            let signing = self.identities.iter().map(|name| Identities::backend(name));
            next.trusts.extend(signing.filter(|backend| self.trusts.contains(backend)));
        }
        (next != *self).then_some(next)
    }

    /// Returns the CA backends that issue certificates.
    pub fn issuers(&self) -> impl Iterator<Item = String> {
        let identities = self.identities.iter().map(|name| Identities::backend(name));
        identities.chain([self.signed_by.clone()]).filter(|backend| self.trusts.contains(backend))
    }

    /// Returns whether this step presents certificates of an identity that `previous` did not.
    pub fn adds_identity_to(&self, previous: &Self) -> bool {
        previous.takes_tls && !self.identities.is_subset(&previous.identities)
    }

    /// Returns whether this step differs from `previous` only in accepting plaintext, which depends on no earlier step.
    pub fn only_adds_plaintext_to(&self, previous: &Self) -> bool {
        let is_switching = previous.is_switching || self.is_switching;
        *self == Self { takes_plain: true, is_switching, ..previous.clone() }
    }

    /// Returns whether this step rejects any traffic that `previous` accepted.
    pub fn is_stricter_than(&self, previous: &Self) -> bool {
        previous.takes_plain && !self.takes_plain
            || previous.is_switching && !self.is_switching && self.sends_tls
            || previous.takes_tls && !self.takes_tls
            || !previous.trusts.is_subset(&self.trusts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats a step as `ACCEPTS>SENDS ISSUER/TRUSTED`, such as `plain+tls>tls ca-1/ca-1,ca-2`.
    fn summarize(progress: &MtlsProgress) -> String {
        let accepts = [(progress.takes_plain, "plain"), (progress.takes_tls, "tls")];
        let accepts: Vec<_> =
            accepts.iter().filter(|(accepted, _)| *accepted).map(|(_, name)| *name).collect();
        let sends = match (progress.sends_tls, progress.is_switching) {
            (true, true) => "switching",
            (true, false) => "tls",
            (false, _) => "plain",
        };
        let trusts = progress.trusts.iter().map(String::as_str).collect::<Vec<_>>().join(",");
        format!("{}>{sends} {}/{trusts}", accepts.join("+"), progress.signed_by)
    }

    fn mesh(mode: &str, enabled: &str, backends: &[&str]) -> MtlsProgress {
        let backends = backends
            .iter()
            .map(|name| serde_json::json!({"name": name, "type": "builtin", "mode": mode}));
        let backends: Vec<_> = backends.collect();
        let mesh = serde_json::json!({"mtls": {"enabledBackend": enabled, "backends": backends}});
        MtlsProgress::target(&serde_json::from_value(mesh).unwrap(), &Identities::default())
    }

    #[test]
    fn rollback_to_permissive_only_adds_plaintext() {
        let strict = mesh("STRICT", "ca-1", &["ca-1"]);
        let permissive = mesh("PERMISSIVE", "ca-1", &["ca-1"]);

        assert!(permissive.only_adds_plaintext_to(&strict));
        assert!(!strict.only_adds_plaintext_to(&permissive));
        assert!(!mesh("PERMISSIVE", "ca-2", &["ca-1", "ca-2"]).only_adds_plaintext_to(&strict));
        assert!(!mesh("STRICT", "", &["ca-1"]).only_adds_plaintext_to(&strict));
    }

    #[test]
    fn servers_accept_both_modes_during_rollout() {
        let (strict, permissive) =
            (mesh("STRICT", "ca-1", &["ca-1"]), mesh("PERMISSIVE", "ca-1", &["ca-1"]));
        let (off, other) = (mesh("STRICT", "", &["ca-1"]), mesh("STRICT", "ca-2", &["ca-2"]));
        for (case, from, to, steps) in [
            (
                "on",
                &off,
                &permissive,
                &[
                    "plain+tls>plain ca-1/ca-1",
                    "plain+tls>switching ca-1/ca-1",
                    "plain+tls>tls ca-1/ca-1",
                ][..],
            ),
            ("strict", &permissive, &strict, &["tls>tls ca-1/ca-1"]),
            ("permissive again", &strict, &permissive, &["plain+tls>tls ca-1/ca-1"]),
            (
                "off",
                &permissive,
                &off,
                &["plain+tls>switching ca-1/ca-1", "plain+tls>plain ca-1/ca-1", "plain>plain /"],
            ),
            (
                "off to strict",
                &off,
                &strict,
                &[
                    "plain+tls>plain ca-1/ca-1",
                    "plain+tls>switching ca-1/ca-1",
                    "tls>tls ca-1/ca-1",
                ],
            ),
            (
                "strict to off",
                &strict,
                &off,
                &["plain+tls>switching ca-1/ca-1", "plain+tls>plain ca-1/ca-1", "plain>plain /"],
            ),
            (
                "CA rotation",
                &strict,
                &other,
                &["tls>tls ca-1/ca-1,ca-2", "tls>tls ca-2/ca-1,ca-2", "tls>tls ca-2/ca-2"],
            ),
        ] {
            let (mut current, mut actual) = (from.clone(), Vec::new());
            while let Some(next) = current.next(to) {
                actual.push(summarize(&next));
                current = next;
                assert!(actual.len() < 9, "{case} does not converge: {actual:?}");
            }
            assert_eq!(actual, steps, "{case}");
            assert_eq!(current, *to, "{case}");
        }
    }
}
