//! The certificates of the zone's proxies, issued here from their meshes' CAs, so that new ones
//! are had while the global is gone.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::spec::{Mesh, MtlsProgress};
use higuma_model::{
    Key, Snapshot, Spec, Timestamp, ca_certificate_key, ca_private_key_key, ca_revocations_key,
    zone_ca_key,
};
use higuma_serve::pki::{
    Authority, CLOCK_SLACK, Described, PkiError, Subject, UnreadableCertificate,
};
use higuma_xds::Identity;

use crate::replica::verified::VerifiedProxy;

/// Lifetime of a workload's certificate unless the mesh says another (Kuma's default).
const LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

/// Maximum lifetime of a certificate from a replica without a quorum, which may have missed a revocation.
const DEGRADED_LIFETIME: Duration = Duration::from_hours(1);

/// The conditions under which a certificate is requested.
#[derive(Clone, Copy)]
pub(crate) struct Conditions {
    pub(crate) now: Timestamp,
    /// The time on the proxy's clock; `now` if it is unknown. Never affects a certificate's validity.
    pub(crate) proxy_now: Timestamp,
    /// The proxy was configured by an earlier stream, so it may have a certificate that is not known here.
    pub(crate) resumed: bool,
    /// This replica has no quorum.
    pub(crate) degraded: bool,
}

/// The certificate issued on one proxy's stream.
#[derive(Clone)]
pub(crate) struct Credential {
    pub(crate) identity: Identity,
    /// What it was signed with.
    issuer: Issuer,
    /// From its beginning until it is to be renewed, by the calendar, which is what others judge it by.
    serves: Range<Timestamp>,
}

/// The CA that signs for the proxies of a zone in a mesh, as the state has it, in PEM.
#[derive(Clone, PartialEq, Eq)]
enum Issuer {
    /// The zone's own, which the mesh's CA vouches for: certificate and key.
    OfZone(Arc<[u8]>),
    /// The mesh's own CA, by its key: where the zone has no global, or shares that key with other zones.
    OfMesh(Arc<[u8]>),
}

/// Why a proxy has no certificate.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unissued {
    #[error("the CA {backend} of mesh {mesh} has not arrived: its {missing} is not here")]
    NoCa { mesh: String, backend: String, missing: Key },
    #[error("the CA {backend} of mesh {mesh} can't be used: {why}")]
    BadCa { mesh: String, backend: String, why: UnusableCa },
    #[error("its certificate is not renewed: a new one would be invalid by the proxy's clock")]
    ClockSkew {
        /// The current certificate if this stream issued it, with up-to-date CAs and revocation lists.
        kept: Box<Identity>,
    },
}

/// Why a mesh's CA issues nothing.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnusableCa {
    #[error(
        "this zone's CA has expired; connect the zone to the global control plane, which renews it"
    )]
    Ended,
    #[error(
        "it has expired; replace the CA: add a new backend to mtls.backends of the Mesh, enable it, then remove the old one"
    )]
    RootExpired,
    #[error("it is no text: {0}")]
    NoText(std::str::Utf8Error),
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error(transparent)]
    Issued(#[from] UnreadableCertificate),
}

impl Credential {
    /// Whether to renew it: it is old by either clock, or not yet valid by the proxy's.
    pub(crate) fn is_due(&self, conditions: Conditions) -> bool {
        conditions.now >= self.serves.end || !self.serves.contains(&conditions.proxy_now)
    }

    /// The certificate that a proxy is to have now: `before` as long as it fits, else a new one.
    /// None where its mesh has no mTLS. The names come from `proxy` alone; `snapshot` supplies the CA.
    pub(crate) fn for_proxy(
        snapshot: &Snapshot,
        zone: &str,
        proxy: &VerifiedProxy,
        before: Option<&Self>,
        conditions: Conditions,
    ) -> Result<Option<Self>, Unissued> {
        let mesh_name = proxy.key().mesh();
        let mesh = snapshot.get(&Key::mesh_resource(mesh_name));
        let mesh = mesh.and_then(|resource| resource.decode::<Mesh>().ok());
        let Some(mesh) = mesh else { return Ok(None) };
        let written = snapshot.get(&MtlsProgress::key(mesh_name));
        let written = written.and_then(|written| written.decode::<MtlsProgress>().ok());
        let mtls = written.unwrap_or_else(|| MtlsProgress::goal(&mesh));
        if mtls.signed_by.is_empty() {
            return Ok(None);
        }
        let backend = &*mtls.signed_by;
        let own_ca = secret(snapshot, &ca_certificate_key(mesh_name, backend), backend)?;
        let of_all = |key: fn(&str, &str) -> Key| {
            let all = mtls.trusts.iter().filter_map(|ca| bytes(snapshot, &key(mesh_name, ca)));
            joined(all.collect())
        };
        let (ca_pem, revoked_pem) = (of_all(ca_certificate_key), of_all(ca_revocations_key));
        let issuer = issuer(snapshot, mesh_name, backend, zone)?;
        if let Some(before) = before
            && before.issuer == issuer
            && before.identity.ca_pem == ca_pem
            && before.identity.revoked_pem == revoked_pem
            && !before.is_due(conditions)
        {
            return Ok(Some(before.clone()));
        }
        let bad = |why: UnusableCa| {
            let (mesh, backend) = (mesh_name.to_owned(), backend.to_owned());
            Unissued::BadCa { mesh, backend, why }
        };
        let backends = mesh.mtls.iter().flat_map(|mtls| &mtls.backends);
        let terms = backends.into_iter().find(|one| one.name == backend);
        let lifetime = terms.and_then(|terms| terms.certificate_lifetime()).unwrap_or(LIFETIME);
        let lifetime = if conditions.degraded { lifetime.min(DEGRADED_LIFETIME) } else { lifetime };
        let Conditions { now, proxy_now, resumed, .. } = conditions;
        let skew = Duration::from_millis(proxy_now.0.abs_diff(now.0));
        let tolerance = if proxy_now > now { lifetime } else { CLOCK_SLACK };
        if skew >= tolerance && (resumed || before.is_some()) {
            let current = before.map(|before| before.identity.clone()).unwrap_or_default();
            let kept = Box::new(Identity { ca_pem, revoked_pem, ..current });
            return Err(Unissued::ClockSkew { kept });
        }
        let issued = issue(&own_ca, &issuer, proxy, lifetime, now).map_err(bad)?;
        let serves = serves(&issued.chain_pem, issued.lifetime).map_err(bad)?;
        let identity = Identity {
            cert_chain_pem: issued.chain_pem.into_bytes().into(),
            key_pem: issued.key_pem.into_bytes().into(),
            ca_pem,
            revoked_pem,
        };
        Ok(Some(Self { identity, issuer, serves }))
    }
}

/// A certificate is renewed when a fifth of its life is left.
fn serves(certificate_pem: &str, lifetime: Duration) -> Result<Range<Timestamp>, UnusableCa> {
    let end = Described::of_pem(certificate_pem)?.ends.saturating_mul(1000);
    let before_end = |time: Duration| {
        Timestamp(end.saturating_sub(i64::try_from(time.as_millis()).unwrap_or(i64::MAX)))
    };
    Ok(before_end(lifetime + CLOCK_SLACK)..before_end(lifetime / 5))
}

/// PEM texts as one; a single one is shared.
fn joined(mut texts: Vec<Arc<[u8]>>) -> Arc<[u8]> {
    if texts.len() == 1 { texts.remove(0) } else { texts.concat().into() }
}

fn bytes(snapshot: &Snapshot, key: &Key) -> Option<Arc<[u8]>> {
    match &snapshot.get(key)?.spec {
        Spec::Secret(secret) => Some(secret.bytes.clone()),
        Spec::Json(_) => None,
    }
}

fn secret(snapshot: &Snapshot, key: &Key, backend: &str) -> Result<Arc<[u8]>, Unissued> {
    bytes(snapshot, key).ok_or_else(|| Unissued::NoCa {
        mesh: key.mesh().to_owned(),
        backend: backend.to_owned(),
        missing: key.clone(),
    })
}

/// Whether certificates can be made that a backend's CA vouches for.
pub(crate) fn has_issuer(snapshot: &Snapshot, mesh: &str, backend: &str, zone: &str) -> bool {
    snapshot.get(&ca_certificate_key(mesh, backend)).is_some()
        && issuer(snapshot, mesh, backend, zone).is_ok()
}

fn issuer(snapshot: &Snapshot, mesh: &str, backend: &str, zone: &str) -> Result<Issuer, Unissued> {
    let own = zone_ca_key(mesh, backend, zone);
    let shared = || bytes(snapshot, &ca_private_key_key(mesh, backend)).map(Issuer::OfMesh);
    match bytes(snapshot, &own).map(Issuer::OfZone).or_else(shared) {
        Some(issuer) => Ok(issuer),
        None => secret(snapshot, &own, backend).map(Issuer::OfZone),
    }
}

/// A certificate with those between it and the mesh's CA, its key, and how long it lives.
struct Issued {
    chain_pem: String,
    key_pem: String,
    lifetime: Duration,
}

fn issue(
    ca_pem: &[u8],
    issuer: &Issuer,
    proxy: &VerifiedProxy,
    lifetime: Duration,
    now: Timestamp,
) -> Result<Issued, UnusableCa> {
    let text = |bytes| std::str::from_utf8(bytes).map_err(UnusableCa::NoText);
    let (authority, above) = match issuer {
        Issuer::OfMesh(key) => (Authority::from_pem(text(ca_pem)?, text(key)?)?, String::new()),
        Issuer::OfZone(bundle) => {
            let authority = Authority::from_bundle(text(bundle)?)?;
            let above = authority.certificate_pem().to_owned();
            (authority, above)
        }
    };
    // Nothing is good for longer than what vouches for it.
    let root_ends = Described::of_pem(text(ca_pem)?)?.ends;
    if root_ends <= now.0.div_euclid(1000) {
        return Err(UnusableCa::RootExpired);
    }
    let ends = Described::of_pem(authority.certificate_pem())?.ends.min(root_ends);
    let left = u64::try_from(ends.saturating_sub(now.0.div_euclid(1000))).unwrap_or_default();
    if left == 0 {
        return Err(UnusableCa::Ended);
    }
    let lifetime = lifetime.min(Duration::from_secs(left));
    let subject = Subject { uris: proxy.uris().to_vec(), ..Subject::default() };
    let issued = authority.issue(&subject, lifetime)?;
    let chain_pem = issued.certificate_pem + &above;
    Ok(Issued { chain_pem, key_pem: issued.key_pem, lifetime })
}

#[cfg(test)]
mod tests {
    use higuma_model::Owner;
    use higuma_model::testing::{dataplane, mesh, secret, snapshot};
    use rustls_pki_types::CertificateDer;
    use rustls_pki_types::pem::PemObject as _;

    use super::*;
    use crate::zone::now;

    fn web() -> Arc<VerifiedProxy> {
        let web = dataplane("web-1").tag("kuma.io/service", "web").tag("version", "v1");
        VerifiedProxy::for_test(web.inbound(8080).document(), Some("web"))
    }

    fn authority() -> Authority {
        Authority::generate("default", 30 * LIFETIME).unwrap()
    }

    /// A mesh in which another service is stored under the name `web-1`.
    fn state(ca: Option<&Authority>) -> Snapshot {
        let stored = |key: Key, pem: &str, version| {
            secret(key.mesh(), key.name(), pem.as_bytes(), Owner::Global, version)
        };
        let pay = dataplane("web-1").tag("kuma.io/service", "pay").inbound(8080);
        let mut resources = vec![
            mesh("default").mtls("ca-1").resource(Owner::Global, 1),
            pay.resource(Owner::zone("east"), 2),
        ];
        if let Some(ca) = ca {
            resources.push(stored(ca_certificate_key("default", "ca-1"), ca.certificate_pem(), 3));
            resources.push(stored(ca_private_key_key("default", "ca-1"), &ca.key_pem(), 4));
        }
        snapshot(resources)
    }

    /// With the control plane's and the proxy's clock shifted by these hours.
    fn at(own: i64, proxy: i64) -> Conditions {
        let [now, proxy_now] = [own, proxy].map(|hours| Timestamp(now().0 + hours * 3_600_000));
        Conditions { now, proxy_now, resumed: false, degraded: false }
    }

    fn issued(state: &Snapshot, conditions: Conditions) -> Described {
        let issued =
            Credential::for_proxy(state, "east", &web(), None, conditions).unwrap().unwrap();
        Described::of_pem(std::str::from_utf8(&issued.identity.cert_chain_pem).unwrap()).unwrap()
    }

    #[test]
    fn sans_come_from_the_verified_document_in_kumas_order() {
        let expected = [
            "spiffe://default/web",
            "kuma://kuma.io/service/web",
            "kuma://kuma.io/zone/east",
            "kuma://version/v1",
        ];
        assert_eq!(issued(&state(Some(&authority())), at(0, 0)).uris, expected);
    }

    #[test]
    fn a_clock_jump_does_not_replace_a_working_certificate() {
        let (current, rotated) = (state(Some(&authority())), state(Some(&authority())));
        let get = |state, before, at| Credential::for_proxy(state, "east", &web(), before, at);
        let first = get(&current, None, at(0, 0)).unwrap().unwrap();
        let same = get(&current, Some(&first), at(-24, 0)).unwrap().unwrap();
        assert_eq!(same.identity, first.identity);
        for jump in [-25, 25] {
            let Err(Unissued::ClockSkew { kept }) = get(&rotated, Some(&first), at(jump, 0)) else {
                panic!("replaced after a jump of {jump} h")
            };
            assert_eq!(kept.cert_chain_pem, first.identity.cert_chain_pem);
            assert_ne!(kept.ca_pem, first.identity.ca_pem, "trust is still updated");
            let reconnected = get(&current, None, Conditions { resumed: true, ..at(jump, 0) });
            let Err(Unissued::ClockSkew { kept }) = reconnected else { panic!("replaced") };
            assert!(kept.cert_chain_pem.is_empty());
            assert_eq!(kept.ca_pem, first.identity.ca_pem, "trust is sent after a reconnect too");
        }
        let ends = issued(&current, at(0, 240)).ends;
        assert!(ends * 1000 <= at(24, 0).now.0, "the proxy's clock does not extend the lifetime");
    }

    #[test]
    fn a_certificate_is_kept_until_what_it_says_changes_or_it_grows_old() {
        let (ca, web) = (authority(), web());
        let now = at(0, 0);
        let Err(missing) = Credential::for_proxy(&state(None), "east", &web, None, now) else {
            panic!("no CA, and a certificate")
        };
        assert!(missing.to_string().contains("has not arrived"), "{missing}");

        let with_ca = state(Some(&ca));
        let get = |before, now| {
            Credential::for_proxy(&with_ca, "east", &web, before, now).unwrap().unwrap()
        };
        let first = get(None, now);
        let der = CertificateDer::from_pem_slice(&first.identity.cert_chain_pem).unwrap();
        let (_, parsed) = x509_parser::parse_x509_certificate(&der).unwrap();
        assert_eq!(parsed.subject().iter().count(), 0, "Envoy refuses an empty common name");
        assert_eq!(get(Some(&first), now).identity, first.identity);
        for (hours, is_due) in [(-2, true), (0, false), (19, false), (20, true), (25, true)] {
            let then = at(hours, hours);
            assert_eq!(first.is_due(then), is_due, "after {hours} h by the calendar");
            assert_eq!(get(Some(&first), then).identity != first.identity, is_due, "{hours} h");
        }
        let other = state(Some(&Authority::generate("default", 30 * LIFETIME).unwrap()));
        let renewed =
            Credential::for_proxy(&other, "east", &web, Some(&first), now).unwrap().unwrap();
        assert_ne!(renewed.identity.ca_pem, first.identity.ca_pem);
    }
}
