//! Workload certificates. The zone issues them itself, so renewal works while the global is down.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::spec::{Dataplane, EGRESS_IDENTITY, Identities, Mesh, MeshTrust, MtlsProgress};
use higuma_model::{
    Key, Kind, Snapshot, Spec, Timestamp, ca_certificate_key, ca_private_key_key,
    ca_revocations_key, zone_ca_key,
};
use higuma_serve::pki::{Authority, CLOCK_SKEW, CertInfo, CertParseError, PkiError, Subject};
use higuma_xds::Identity;

use crate::replica::verified::VerifiedProxy;

/// Identifies nothing (RFC 6761). Envoy does not cache an empty list of DNS names, so without this it would parse a
/// client's whole certificate again for each caller in the permissions, at each request.
const PLACEHOLDER_DNS_NAME: &str = "proxy.invalid";

/// Certificate lifetime unless the Mesh sets one (Kuma's default).
const DEFAULT_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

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
    /// The CA that signed the certificate.
    issuer: Issuer,
    uris: Arc<[String]>,
    /// The configured lifetime, which a certificate may fall short of.
    lifetime: Duration,
    /// The period from `notBefore` until renewal is due. Uses wall-clock time, as verifiers do.
    usable: Range<Timestamp>,
}

/// The stored CA that signs for a mesh's proxies in this zone, in PEM.
#[derive(Clone, PartialEq, Eq)]
enum Issuer {
    /// Certificate and key of the zone's intermediate CA.
    ZoneCa(Arc<[u8]>),
    /// Key of the mesh CA, if the zone is standalone or shares that key with other zones.
    MeshCa(Arc<[u8]>),
}

/// Failure to issue a proxy's certificate.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IssueError {
    #[error("CA {backend} of mesh {mesh} is not available yet: {missing} is missing")]
    NoCa { mesh: String, backend: String, missing: Key },
    #[error("CA {backend} of mesh {mesh} is unusable: {reason}")]
    BadCa { mesh: String, backend: String, reason: CaError },
    #[error("certificate not renewed: a new one would be invalid by the proxy's clock")]
    ClockSkew {
        /// The current certificate if this stream issued it, with up-to-date CAs and revocation lists.
        retained: Box<Identity>,
    },
}

/// The reason a mesh's CA cannot issue certificates.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CaError {
    #[error(
        "this zone's CA has expired; connect the zone to the global control plane, which renews it"
    )]
    ZoneCaExpired,
    #[error(
        "it has expired; replace the CA: add a new backend to mtls.backends of the Mesh, enable \
         it, then remove the old one"
    )]
    RootExpired,
    #[error("invalid UTF-8: {0}")]
    NotUtf8(std::str::Utf8Error),
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error(transparent)]
    Issued(#[from] CertParseError),
}

impl Credential {
    /// Returns whether to renew the certificate: it is old by either clock, or not yet valid by the
    /// proxy's.
    pub(crate) fn is_due(&self, conditions: Conditions) -> bool {
        conditions.now >= self.usable.end || !self.usable.contains(&conditions.proxy_now)
    }

    /// Returns `previous` if it is still usable, otherwise a new certificate; `None` if the mesh
    /// has no mTLS. The names come only from `proxy`; `snapshot` supplies the CA.
    pub(crate) fn for_proxy(
        snapshot: &Snapshot,
        (zone, mesh_name): (&str, &str),
        proxy: &VerifiedProxy,
        previous: Option<&Self>,
        conditions: Conditions,
    ) -> Result<Option<Self>, IssueError> {
        let mesh = snapshot.get(&Key::mesh_resource(mesh_name));
        let mesh = mesh.and_then(|resource| resource.decode::<Mesh>().ok());
        let Some(mesh) = mesh else { return Ok(None) };
        let stored = snapshot.get(&MtlsProgress::key(mesh_name));
        let stored = stored.and_then(|stored| stored.decode::<MtlsProgress>().ok());
        let identities = snapshot.identities(mesh_name);
        let mtls = stored.unwrap_or_else(|| MtlsProgress::target(&mesh, &identities));
        if mtls.signed_by.is_empty() {
            return Ok(None);
        }
        let Profile { backend, uris, lifetime } =
            Profile::new(snapshot, (zone, mesh_name), proxy, (&mesh, &mtls, &identities));
        let backend = &*backend;
        let own_ca = secret(snapshot, &ca_certificate_key(mesh_name, backend), backend)?;
        let (ca_pem, crl_pem) = trust(snapshot, mesh_name, zone, &mtls, &identities);
        let issuer = issuer(snapshot, mesh_name, backend, zone)?;
        if let Some(previous) = previous
            && previous.issuer == issuer
            && (&previous.uris, previous.lifetime) == (&uris, lifetime)
            && previous.identity.ca_pem == ca_pem
            && previous.identity.crl_pem == crl_pem
            && !previous.is_due(conditions)
        {
            return Ok(Some(previous.clone()));
        }
        let ca_error = |reason: CaError| {
            let (mesh, backend) = (mesh_name.to_owned(), backend.to_owned());
            IssueError::BadCa { mesh, backend, reason }
        };
        let configured = lifetime;
        let lifetime = if conditions.degraded { lifetime.min(DEGRADED_LIFETIME) } else { lifetime };
        let Conditions { now, proxy_now, resumed, .. } = conditions;
        let skew = Duration::from_millis(proxy_now.0.abs_diff(now.0));
        let tolerance = if proxy_now > now { lifetime } else { CLOCK_SKEW };
        if skew >= tolerance && (resumed || previous.is_some()) {
            let current = previous.map(|previous| previous.identity.clone()).unwrap_or_default();
            let retained = Box::new(Identity { ca_pem, crl_pem, ..current });
            return Err(IssueError::ClockSkew { retained });
        }
        let issued = issue(&own_ca, &issuer, &uris, lifetime, now).map_err(ca_error)?;
        let usable = usable_period(&issued.chain_pem, issued.lifetime).map_err(ca_error)?;
        let identity = Identity {
            cert_chain_pem: issued.chain_pem.into_bytes().into(),
            key_pem: issued.key_pem.into_bytes().into(),
            ca_pem,
            crl_pem,
        };
        Ok(Some(Self { identity, issuer, uris, lifetime: configured, usable }))
    }
}

/// What a proxy's certificate says, and which backend signs it.
struct Profile {
    backend: String,
    uris: Arc<[String]>,
    lifetime: Duration,
}

impl Profile {
    fn new(
        snapshot: &Snapshot,
        (zone, mesh_name): (&str, &str),
        proxy: &VerifiedProxy,
        (mesh, mtls, identities): (&Mesh, &MtlsProgress, &Identities),
    ) -> Self {
        let mut backends = mesh.mtls.iter().flat_map(|mtls| &mtls.backends);
        let lifetime =
            backends.find(|it| it.name == mtls.signed_by).and_then(|it| it.certificate_lifetime());
        let (backend, uris) = (mtls.signed_by.clone(), proxy.uris().clone());
        let mut profile = Self { backend, uris, lifetime: lifetime.unwrap_or(DEFAULT_LIFETIME) };
        if proxy.key().kind() == Kind::ZoneEgress {
            profile.uris = [format!("spiffe://{mesh_name}/{EGRESS_IDENTITY}")].into();
        }
        // The caller has checked that the credential covers the stored Dataplane.
        let stored = snapshot.get(proxy.key()).filter(|_| !identities.0.is_empty());
        let Some((stored, Ok(dataplane))) = stored.map(|it| (it, it.decode::<Dataplane>())) else {
            return profile;
        };
        let target = dataplane.to_proxy(proxy.key().name(), zone, &stored.labels, None);
        if let Some((name, identity)) =
            identities.select(&target, |it| mtls.identities.contains(it))
        {
            let id = identity.spiffe_id(mesh_name, &target).ok();
            profile.uris = id.into_iter().chain(profile.uris.iter().cloned()).collect();
            if mtls.trusts.contains(&Identities::backend(name)) && identity.has_ca() {
                profile.backend = Identities::backend(name);
                profile.lifetime = identity.lifetime().unwrap_or(DEFAULT_LIFETIME);
            }
        }
        profile
    }
}

/// Returns the CAs that a mesh's proxies trust, and their revocation lists.
fn trust(
    snapshot: &Snapshot,
    mesh: &str,
    zone: &str,
    mtls: &MtlsProgress,
    identities: &Identities,
) -> (Arc<[u8]>, Arc<[u8]>) {
    let own = |key: fn(&str, &str) -> Key| {
        mtls.trusts.iter().filter_map(move |ca| bytes(snapshot, &key(mesh, ca)))
    };
    let others =
        snapshot.in_mesh(Kind::MeshTrust, mesh).filter_map(|it| it.decode::<MeshTrust>().ok());
    let others =
        others.filter(|trust| !identities.is_own_trust_domain(mesh, zone, &trust.trust_domain));
    let anchors = others.filter_map(|trust| trust.anchors());
    let cas = own(ca_certificate_key).chain(anchors.map(|pem| pem.into_bytes().into()));
    (concat_pems(cas.collect()), concat_pems(own(ca_revocations_key).collect()))
}

/// Returns the period until renewal, which is due when a fifth of the lifetime remains.
fn usable_period(certificate_pem: &str, lifetime: Duration) -> Result<Range<Timestamp>, CaError> {
    let end = CertInfo::from_pem(certificate_pem)?.not_after.saturating_mul(1000);
    let before_end = |time: Duration| {
        Timestamp(end.saturating_sub(i64::try_from(time.as_millis()).unwrap_or(i64::MAX)))
    };
    Ok(before_end(lifetime + CLOCK_SKEW)..before_end(lifetime / 5))
}

/// Concatenates PEM texts. A single text is shared rather than copied.
fn concat_pems(mut texts: Vec<Arc<[u8]>>) -> Arc<[u8]> {
    if texts.len() == 1 { texts.remove(0) } else { texts.concat().into() }
}

fn bytes(snapshot: &Snapshot, key: &Key) -> Option<Arc<[u8]>> {
    match &snapshot.get(key)?.spec {
        Spec::Secret(secret) => Some(secret.bytes.clone()),
        Spec::Json(_) => None,
    }
}

fn secret(snapshot: &Snapshot, key: &Key, backend: &str) -> Result<Arc<[u8]>, IssueError> {
    bytes(snapshot, key).ok_or_else(|| IssueError::NoCa {
        mesh: key.mesh().to_owned(),
        backend: backend.to_owned(),
        missing: key.clone(),
    })
}

/// Returns whether the zone can issue certificates under a backend's CA.
pub(crate) fn has_issuer(snapshot: &Snapshot, mesh: &str, backend: &str, zone: &str) -> bool {
    snapshot.get(&ca_certificate_key(mesh, backend)).is_some()
        && issuer(snapshot, mesh, backend, zone).is_ok()
}

fn issuer(
    snapshot: &Snapshot,
    mesh: &str,
    backend: &str,
    zone: &str,
) -> Result<Issuer, IssueError> {
    let own = zone_ca_key(mesh, backend, zone);
    let shared = || bytes(snapshot, &ca_private_key_key(mesh, backend)).map(Issuer::MeshCa);
    match bytes(snapshot, &own).map(Issuer::ZoneCa).or_else(shared) {
        Some(issuer) => Ok(issuer),
        None => secret(snapshot, &own, backend).map(Issuer::ZoneCa),
    }
}

/// A certificate chain without the mesh CA, with its key and lifetime.
struct Issued {
    chain_pem: String,
    key_pem: String,
    lifetime: Duration,
}

fn issue(
    ca_pem: &[u8],
    issuer: &Issuer,
    uris: &[String],
    lifetime: Duration,
    now: Timestamp,
) -> Result<Issued, CaError> {
    let text = |bytes| std::str::from_utf8(bytes).map_err(CaError::NotUtf8);
    let (authority, intermediate) = match issuer {
        Issuer::MeshCa(key) => (Authority::from_pem(text(ca_pem)?, text(key)?)?, String::new()),
        Issuer::ZoneCa(bundle) => {
            let authority = Authority::from_bundle(text(bundle)?)?;
            let intermediate = authority.certificate_pem().to_owned();
            (authority, intermediate)
        }
    };
    // A certificate must not outlive its issuers.
    let root_expiry = CertInfo::from_pem(text(ca_pem)?)?.not_after;
    if root_expiry <= now.0.div_euclid(1000) {
        return Err(CaError::RootExpired);
    }
    let expiry = CertInfo::from_pem(authority.certificate_pem())?.not_after.min(root_expiry);
    let remaining =
        u64::try_from(expiry.saturating_sub(now.0.div_euclid(1000))).unwrap_or_default();
    if remaining == 0 {
        return Err(CaError::ZoneCaExpired);
    }
    let lifetime = lifetime.min(Duration::from_secs(remaining));
    let subject = Subject {
        uris: uris.to_vec(),
        dns: vec![PLACEHOLDER_DNS_NAME.to_owned()],
        ..Subject::default()
    };
    let issued = authority.issue(&subject, lifetime)?;
    let chain_pem = issued.certificate_pem + &intermediate;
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
        Authority::generate("default", 30 * DEFAULT_LIFETIME).unwrap()
    }

    /// Builds a mesh in which another service is stored under the name `web-1`.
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

    /// Shifts the control plane's and the proxy's clocks by the given hours.
    fn at(own: i64, proxy: i64) -> Conditions {
        let [now, proxy_now] = [own, proxy].map(|hours| Timestamp(now().0 + hours * 3_600_000));
        Conditions { now, proxy_now, resumed: false, degraded: false }
    }

    fn issued(state: &Snapshot, conditions: Conditions) -> CertInfo {
        let issued = Credential::for_proxy(state, ("east", "default"), &web(), None, conditions)
            .unwrap()
            .unwrap();
        CertInfo::from_pem(std::str::from_utf8(&issued.identity.cert_chain_pem).unwrap()).unwrap()
    }

    #[test]
    fn sans_match_verified_document_in_kuma_order() {
        let expected = [
            "spiffe://default/web",
            "kuma://kuma.io/service/web",
            "kuma://kuma.io/zone/east",
            "kuma://version/v1",
        ];
        assert_eq!(issued(&state(Some(&authority())), at(0, 0)).uris, expected);
    }

    #[test]
    fn certificate_has_a_dns_name_for_envoy_to_cache() {
        use x509_parser::extensions::GeneralName;

        let state = state(Some(&authority()));
        let credential = Credential::for_proxy(&state, ("east", "default"), &web(), None, at(0, 0));
        let credential = credential.unwrap().unwrap();
        let (_, pem) =
            x509_parser::pem::parse_x509_pem(&credential.identity.cert_chain_pem).unwrap();
        let certificate = pem.parse_x509().unwrap();
        let names = certificate.subject_alternative_name().unwrap().unwrap();
        assert!(names.value.general_names.contains(&GeneralName::DNSName(PLACEHOLDER_DNS_NAME)));
    }

    #[test]
    fn clock_jump_keeps_working_certificate() {
        let (current, rotated) = (state(Some(&authority())), state(Some(&authority())));
        let get = |state, previous, at| {
            Credential::for_proxy(state, ("east", "default"), &web(), previous, at)
        };
        let first = get(&current, None, at(0, 0)).unwrap().unwrap();
        let same = get(&current, Some(&first), at(-24, 0)).unwrap().unwrap();
        assert_eq!(same.identity, first.identity);
        for jump in [-25, 25] {
            let Err(IssueError::ClockSkew { retained }) = get(&rotated, Some(&first), at(jump, 0))
            else {
                panic!("replaced after a jump of {jump} h")
            };
            assert_eq!(retained.cert_chain_pem, first.identity.cert_chain_pem);
            assert_ne!(retained.ca_pem, first.identity.ca_pem, "trust is still updated");
            let reconnected = get(&current, None, Conditions { resumed: true, ..at(jump, 0) });
            let Err(IssueError::ClockSkew { retained }) = reconnected else { panic!("replaced") };
            assert!(retained.cert_chain_pem.is_empty());
            assert_eq!(
                retained.ca_pem, first.identity.ca_pem,
                "trust is sent after a reconnect too"
            );
        }
        let expiry = issued(&current, at(0, 240)).not_after;
        assert!(expiry * 1000 <= at(24, 0).now.0, "the proxy's clock does not extend the lifetime");
    }

    #[test]
    fn renews_on_age_or_ca_change() {
        let (ca, web) = (authority(), web());
        let now = at(0, 0);
        let Err(missing) =
            Credential::for_proxy(&state(None), ("east", "default"), &web, None, now)
        else {
            panic!("issued a certificate without a CA")
        };
        assert!(missing.to_string().contains("is not available yet"), "{missing}");

        let with_ca = state(Some(&ca));
        let get = |previous, now| {
            Credential::for_proxy(&with_ca, ("east", "default"), &web, previous, now)
                .unwrap()
                .unwrap()
        };
        let first = get(None, now);
        let der = CertificateDer::from_pem_slice(&first.identity.cert_chain_pem).unwrap();
        let (_, parsed) = x509_parser::parse_x509_certificate(&der).unwrap();
        assert_eq!(parsed.subject().iter().count(), 0, "Envoy rejects an empty common name");
        assert_eq!(get(Some(&first), now).identity, first.identity);
        for (hours, is_due) in [(-2, true), (0, false), (19, false), (20, true), (25, true)] {
            let then = at(hours, hours);
            assert_eq!(first.is_due(then), is_due, "after {hours} h");
            assert_eq!(get(Some(&first), then).identity != first.identity, is_due, "{hours} h");
        }
        let other = state(Some(&Authority::generate("default", 30 * DEFAULT_LIFETIME).unwrap()));
        let renewed = Credential::for_proxy(&other, ("east", "default"), &web, Some(&first), now)
            .unwrap()
            .unwrap();
        assert_ne!(renewed.identity.ca_pem, first.identity.ca_pem);
    }
}
