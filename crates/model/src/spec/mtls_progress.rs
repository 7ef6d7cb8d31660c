//! MtlsProgress: how the proxies of a mesh talk to each other in one zone, on the way to what the Mesh asks for.
//!
//! Servers take what clients are about to send before those send it, and go on taking it until none does. So each
//! step changes either side, and is taken when all proxies of the zone have made the one before.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::mesh::{Mesh, MtlsMode};
use crate::{Key, Kind, KindSpec};

/// Higuma's own kind, of one zone; it has the name of its mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MtlsProgress {
    /// Inbounds take what comes without a certificate.
    pub takes_plain: bool,
    /// Inbounds take mTLS.
    pub takes_tls: bool,
    /// Outbounds send by mTLS.
    pub sends_tls: bool,
    /// The CA backend that proxies have certificates of; empty: none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub signed_by: String,
    /// The CA backends whose certificates they take.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub trusts: BTreeSet<String>,
}

impl KindSpec for MtlsProgress {
    const KIND: Kind = Kind::MtlsProgress;
}

impl MtlsProgress {
    pub fn key(mesh: &str) -> Key {
        Key::new(Kind::MtlsProgress, mesh, mesh)
    }

    /// Where a Mesh leads to.
    pub fn goal(mesh: &Mesh) -> Self {
        let Some(backend) = mesh.enabled_backend() else {
            return Self { takes_plain: true, ..Self::default() };
        };
        let listed = mesh.mtls.iter().flat_map(|mtls| &mtls.backends);
        Self {
            takes_plain: backend.mode == MtlsMode::Permissive,
            takes_tls: true,
            sends_tls: true,
            signed_by: backend.name.clone(),
            trusts: listed.map(|backend| backend.name.clone()).collect(),
        }
    }

    /// The next step to a goal, for proxies that have all made this one. None: they are there.
    pub fn next(&self, goal: &Self) -> Option<Self> {
        let mut next = goal.clone();
        if self.sends_tls != goal.sends_tls {
            let taken = if goal.sends_tls { self.takes_tls } else { self.takes_plain };
            next.sends_tls = if taken { goal.sends_tls } else { self.sends_tls };
            (next.takes_plain, next.takes_tls) = (true, true);
        }
        if next.takes_tls && !self.signed_by.is_empty() && self.signed_by != goal.signed_by {
            next.trusts.extend(self.trusts.iter().cloned());
            let stays = goal.signed_by.is_empty() || !self.trusts.contains(&goal.signed_by);
            next.signed_by = if stays { self.signed_by.clone() } else { next.signed_by };
        }
        (next != *self).then_some(next)
    }

    /// Whether something that was taken is taken no more.
    pub fn refuses_more_than(&self, before: &Self) -> bool {
        before.takes_plain && !self.takes_plain
            || before.takes_tls && !self.takes_tls
            || !before.trusts.is_subset(&self.trusts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `plain+tls>tls ca-1/ca-1,ca-2`: what is taken, what is sent, who signs, who is trusted.
    fn shown(progress: &MtlsProgress) -> String {
        let takes = [(progress.takes_plain, "plain"), (progress.takes_tls, "tls")];
        let takes: Vec<_> =
            takes.iter().filter(|(taken, _)| *taken).map(|(_, name)| *name).collect();
        let sends = if progress.sends_tls { "tls" } else { "plain" };
        let trusts = progress.trusts.iter().map(String::as_str).collect::<Vec<_>>().join(",");
        format!("{}>{sends} {}/{trusts}", takes.join("+"), progress.signed_by)
    }

    fn mesh(mode: &str, enabled: &str, backends: &[&str]) -> MtlsProgress {
        let backends = backends
            .iter()
            .map(|name| serde_json::json!({"name": name, "type": "builtin", "mode": mode}));
        let backends: Vec<_> = backends.collect();
        let mesh = serde_json::json!({"mtls": {"enabledBackend": enabled, "backends": backends}});
        MtlsProgress::goal(&serde_json::from_value(mesh).unwrap())
    }

    #[test]
    fn servers_go_first_and_take_the_old_way_until_nobody_uses_it() {
        let (strict, permissive) =
            (mesh("STRICT", "ca-1", &["ca-1"]), mesh("PERMISSIVE", "ca-1", &["ca-1"]));
        let (off, other) = (mesh("STRICT", "", &["ca-1"]), mesh("STRICT", "ca-2", &["ca-2"]));
        for (what, from, to, steps) in [
            (
                "on",
                &off,
                &permissive,
                &["plain+tls>plain ca-1/ca-1", "plain+tls>tls ca-1/ca-1"][..],
            ),
            ("strict", &permissive, &strict, &["tls>tls ca-1/ca-1"]),
            ("permissive again", &strict, &permissive, &["plain+tls>tls ca-1/ca-1"]),
            ("off", &permissive, &off, &["plain+tls>plain ca-1/ca-1", "plain>plain /"]),
            (
                "a jump",
                &off,
                &strict,
                &["plain+tls>plain ca-1/ca-1", "plain+tls>tls ca-1/ca-1", "tls>tls ca-1/ca-1"],
            ),
            (
                "a jump off",
                &strict,
                &off,
                &["plain+tls>tls ca-1/ca-1", "plain+tls>plain ca-1/ca-1", "plain>plain /"],
            ),
            (
                "another CA",
                &strict,
                &other,
                &["tls>tls ca-1/ca-1,ca-2", "tls>tls ca-2/ca-1,ca-2", "tls>tls ca-2/ca-2"],
            ),
        ] {
            let (mut now, mut made) = (from.clone(), Vec::new());
            while let Some(next) = now.next(to) {
                made.push(shown(&next));
                now = next;
                assert!(made.len() < 9, "{what} does not end: {made:?}");
            }
            assert_eq!(made, steps, "{what}");
            assert_eq!(now, *to, "{what}");
        }
    }
}
