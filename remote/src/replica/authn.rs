//! Authentication of proxies. [`Principal::authenticate`] is the only way to obtain a [`Principal`].

use std::convert::Infallible;
use std::net::IpAddr;

use clap::ValueEnum;
use higuma_api::rejection::NOT_REGISTERED;
use higuma_kubernetes::{POD_UID_LABEL, PodIdentity};
use higuma_model::spec::Dataplane;
use higuma_model::{Key, Kind, Labels, Snapshot};
use higuma_serve::Peer;
use higuma_serve::axum::extract::FromRequestParts;
use higuma_serve::axum::http::request::Parts;
use higuma_serve::axum::http::{HeaderMap, header};
use higuma_serve::pki::CertInfo;
use higuma_tokens::{
    ClaimMismatch, DataplaneClaims, TokenError, TokenKind, VerifiedCredential, ZoneClaims,
};

use crate::replica::clock::ProxyClock;
use crate::replica::removed_meshes::is_mesh_removed;
use crate::zone::{Zone, now};

/// Whether proxies and ingresses need a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum DataplaneAuth {
    /// No authentication: any client can act as any proxy.
    None,
    /// Accept proxies without a valid token, and flag them in `higuma inspect dataplanes`.
    Optional,
    /// Reject proxies without a valid token.
    Required,
}

/// Failure to authenticate a proxy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AuthnError {
    #[error("no token or proxy certificate was presented")]
    NoToken,
    #[error(transparent)]
    InvalidToken(#[from] TokenError),
    #[error(transparent)]
    NotCovered(#[from] ClaimMismatch),
    #[error("invalid service account token: {0}")]
    PodToken(TokenError),
    #[error("the service account token is not that of the pod which runs this proxy")]
    OtherPod,
    #[error(
        "{NOT_REGISTERED} any longer, because its mesh was deleted or removed from the meshes of this Zone"
    )]
    MeshRemoved,
}

impl AuthnError {
    /// Returns whether the token's signing key may just not have arrived yet.
    pub(crate) fn is_key_unknown(&self) -> bool {
        matches!(
            self,
            Self::InvalidToken(TokenError::UnknownKey(_))
                | Self::PodToken(TokenError::UnknownKey(_))
        )
    }

    /// Formats the error with instructions for the operator.
    pub(crate) fn with_hint(&self, key: &Key) -> String {
        if matches!(self, Self::PodToken(_) | Self::OtherPod | Self::MeshRemoved) {
            return self.to_string();
        }
        if key.kind().is_zone_proxy() {
            let (scope, command) = match key.kind() {
                Kind::ZoneEgress => ("--scope egress ", "egress"),
                _ => ("", "ingress"),
            };
            return format!(
                "{self}: run `higuma generate zone-token {scope}--valid-for 30d` against this \
                 zone's control plane, and pass the token to `higuma {command} run` with \
                 --zone-token-file"
            );
        }
        format!(
            "{self}: run `higuma generate dataplane-token --mesh {} --name {} \
             --tag kuma.io/service=SERVICE --address ADDRESS --valid-for 30d`, and pass the token \
             to `higuma dp run` with --dataplane-token-file",
            key.mesh(),
            key.name()
        )
    }
}

/// The credentials and metadata that a request presents.
#[derive(Debug, Clone, Default)]
pub(crate) struct RequestAuth {
    pub(crate) token: Option<String>,
    /// Claims of the client certificate; `None` if it is absent or does not identify a proxy.
    pub(crate) certificate: Option<DataplaneClaims>,
    source: Option<IpAddr>,
    clock: Option<ProxyClock>,
}

impl RequestAuth {
    pub(crate) fn from_parts(request: &Parts) -> Self {
        let peer = request.extensions.get::<Peer>();
        let certificate = peer.and_then(|peer| CertInfo::from_der(peer.certificate.as_ref()?).ok());
        let certificate = certificate.and_then(|cert| {
            DataplaneClaims::from_certificate(&cert.uris, cert.serial_hex(), cert.not_after)
        });
        let source = peer.map(|peer| peer.addr.ip().to_canonical());
        let clock = ProxyClock::from_headers(&request.headers);
        Self { token: token(&request.headers), certificate, source, clock }
    }
}

impl RequestAuth {
    /// Verifies the token, if it is that of a pod and this zone runs on Kubernetes.
    pub(crate) fn pod(&self, zone: &Zone) -> Option<Result<PodIdentity, AuthnError>> {
        let token = self.token.as_ref().filter(|_| zone.kubernetes.is_some())?;
        Some(
            PodIdentity::verify(token, &zone.store.snapshot(), now())?
                .map_err(AuthnError::PodToken),
        )
    }
}

impl<S: Sync> FromRequestParts<S> for RequestAuth {
    type Rejection = Infallible;

    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::from_parts(request))
    }
}

/// Extracts the token from the `Authorization` header. The `Bearer` scheme is optional.
fn token(headers: &HeaderMap) -> Option<String> {
    let mut values = headers.get_all(header::AUTHORIZATION).iter();
    let text = values.next()?.to_str().ok()?.trim();
    let token = match text.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token.trim(),
        Some(_) => return None,
        None if text.eq_ignore_ascii_case("bearer") => return None,
        None => text,
    };
    (values.next().is_none() && !token.is_empty()).then(|| token.to_owned())
}

/// A caller that may act under one proxy name, within the limits of its credential.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Principal {
    key: Key,
    grant: Grant,
    source: Option<IpAddr>,
    clock: Option<ProxyClock>,
}

#[derive(Debug, Clone, PartialEq)]
enum Grant {
    /// Authentication is disabled.
    Unrestricted,
    /// Authentication is optional, and failed for this reason.
    Tolerated(AuthnError),
    Dataplane(VerifiedCredential, Box<DataplaneClaims>),
    /// Any ingress, or any egress, of this zone.
    ZoneProxy(VerifiedCredential),
    /// The proxy that the zone derives from this pod. It stays valid as long as the pod exists.
    Pod(Box<PodIdentity>),
}

impl Grant {
    fn verify(zone: &Zone, auth: &RequestAuth, key: &Key) -> Result<Self, AuthnError> {
        if let Some((pod, cluster)) = auth.pod(zone).transpose()?.zip(zone.kubernetes.as_ref()) {
            let may_run = pod.may_run(key, cluster.placement());
            return may_run.then(|| Self::Pod(pod.into())).ok_or(AuthnError::OtherPod);
        }
        if zone.auth == DataplaneAuth::None {
            return Ok(Self::Unrestricted);
        }
        let snapshot = zone.store.snapshot();
        let (trust, now) = (zone.trust(&snapshot), now());
        let token = auth.token.as_deref().ok_or(AuthnError::NoToken);
        if key.kind().is_zone_proxy() {
            let (claims, credential) = TokenKind::Zone.verify::<ZoneClaims>(token?, trust, now)?;
            claims.check(&zone.name, key.kind())?;
            return Ok(Self::ZoneProxy(credential));
        }
        let kind = TokenKind::dataplane(key.mesh());
        let (claims, credential) = match (token, &auth.certificate) {
            (Ok(token), _) => kind.verify::<DataplaneClaims>(token, trust, now)?,
            (Err(_), Some(claims)) => {
                let credential = VerifiedCredential::from_certificate(kind, claims);
                credential.check(trust, now)?;
                (claims.clone(), credential)
            }
            (Err(error), None) => return Err(error),
        };
        claims.check_key(key)?;
        Ok(Self::Dataplane(credential, Box::new(claims)))
    }

    fn tolerate(zone: &Zone, error: AuthnError) -> Result<Self, AuthnError> {
        if zone.auth == DataplaneAuth::Required { Err(error) } else { Ok(Self::Tolerated(error)) }
    }
}

impl Principal {
    /// Verifies the caller's credential for the proxy name `key`.
    ///
    /// # Errors
    /// The zone requires authentication, and the credential is missing, invalid or for another name. Or the proxy's
    /// [mesh is removed](is_mesh_removed).
    pub(crate) fn authenticate(
        zone: &Zone,
        auth: &RequestAuth,
        key: &Key,
    ) -> Result<Self, AuthnError> {
        if is_mesh_removed(&zone.store.snapshot(), key) {
            return Err(AuthnError::MeshRemoved);
        }

        let grant = Grant::verify(zone, auth, key).or_else(|error| Grant::tolerate(zone, error))?;
        Ok(Self { key: key.clone(), grant, source: auth.source, clock: auth.clock })
    }

    pub(crate) fn key(&self) -> &Key {
        &self.key
    }

    /// Returns the verified token or client certificate, if any.
    pub(crate) fn credential(&self) -> Option<&VerifiedCredential> {
        match &self.grant {
            Grant::Dataplane(credential, _) | Grant::ZoneProxy(credential) => Some(credential),
            Grant::Unrestricted | Grant::Tolerated(_) | Grant::Pod(_) => None,
        }
    }

    /// Returns the pod that the caller authenticated as.
    pub(crate) fn pod(&self) -> Option<&PodIdentity> {
        if let Grant::Pod(pod) = &self.grant { Some(pod) } else { None }
    }

    /// Returns the authentication error, in a zone where authentication is optional.
    pub(crate) fn failure(&self) -> Option<&AuthnError> {
        if let Grant::Tolerated(error) = &self.grant { Some(error) } else { None }
    }

    /// Returns the source address of the caller's connection.
    pub(super) fn source(&self) -> Option<IpAddr> {
        self.source
    }

    /// Returns the unverified time that the caller reported with its request.
    pub(super) fn clock(&self) -> Option<ProxyClock> {
        self.clock
    }

    /// Returns whether both callers presented the same credential.
    pub(super) fn has_grant_of(&self, other: &Self) -> bool {
        self.grant == other.grant
    }

    /// Checks that the credential allows these labels and tags.
    pub(super) fn cover(
        &self,
        labels: &Labels,
        dataplane: &Dataplane,
    ) -> Result<(), ClaimMismatch> {
        match &self.grant {
            Grant::Dataplane(_, claims) => claims.check_dataplane(&self.key, labels, dataplane),
            // Only a pod's proxy has this label, and the name includes the namespace.
            Grant::Pod(_) if labels.contains_key(POD_UID_LABEL) => Ok(()),
            Grant::Pod(_) => Err(ClaimMismatch::Type("pod".to_owned())),
            Grant::Unrestricted | Grant::Tolerated(_) | Grant::ZoneProxy(_) => Ok(()),
        }
    }

    /// Checks that the credential lets a proxy ask for its name, and for these labels, tags and addresses.
    pub(super) fn check_request(
        &self,
        labels: &Labels,
        dataplane: &Dataplane,
    ) -> Result<(), ClaimMismatch> {
        self.cover(labels, dataplane)?;
        match &self.grant {
            Grant::Dataplane(_, claims) => {
                claims.check_namespace_tags(dataplane)?;
                claims.check_addresses(dataplane, self.source)?;
                claims.check_name(self.key.name(), dataplane)?;
                claims.check_labels(labels)
            }
            _ => Ok(()),
        }
    }

    /// Returns whether the proxy's namespace tag is bound by its credential, or no credential is
    /// required.
    pub(super) fn may_claim_namespace(&self) -> bool {
        match &self.grant {
            Grant::Dataplane(_, claims) => {
                claims.tags.contains_key(higuma_model::labels::NAMESPACE)
            }
            Grant::Unrestricted | Grant::Tolerated(_) => true,
            Grant::ZoneProxy(_) | Grant::Pod(_) => false,
        }
    }

    /// Returns whether the proxy's workload label is bound by its credential, or no credential is required.
    pub(super) fn may_claim_workload(&self) -> bool {
        match &self.grant {
            Grant::Dataplane(_, claims) => !claims.workload.is_empty(),
            _ => self.may_claim_namespace(),
        }
    }

    /// Returns whether the name is unused, or the credential covers the Dataplane stored under it.
    pub(crate) fn covers_stored(&self, snapshot: &Snapshot) -> bool {
        let Some(stored) = snapshot.get(&self.key) else { return true };
        match self.grant {
            _ if stored.is_mirror() => return false,
            Grant::Pod(_) => return stored.labels.contains_key(POD_UID_LABEL),
            Grant::Dataplane(..) => {}
            _ => return true,
        }
        stored.decode().is_ok_and(|dataplane| self.cover(&stored.labels, &dataplane).is_ok())
    }

    /// Handles a failed check: an error if the zone requires authentication, otherwise a recorded failure.
    pub(super) fn fail(&mut self, zone: &Zone, error: AuthnError) -> Result<(), AuthnError> {
        self.grant = Grant::tolerate(zone, error)?;
        Ok(())
    }
}

#[cfg(test)]
impl Principal {
    /// Creates a caller whose credential is bound to `service`, or is unrestricted.
    pub(crate) fn for_test(key: Key, service: Option<&str>) -> Self {
        let grant = service.map_or(Grant::Unrestricted, |service| {
            let (mesh, name) = (key.mesh(), key.name());
            let uri = format!("higuma://mesh/{mesh}/dataplane/{name}?kuma.io/service={service}");
            let claims = DataplaneClaims::from_certificate(&[uri], service.to_owned(), 0).unwrap();
            Grant::Dataplane(
                VerifiedCredential::from_certificate(TokenKind::dataplane(mesh), &claims),
                claims.into(),
            )
        });
        Self { key, grant, source: None, clock: None }
    }
}

#[cfg(test)]
mod tests {
    use higuma_serve::axum::http::HeaderValue;

    use super::*;

    #[test]
    fn accepts_single_token_with_optional_bearer() {
        let token = |values: &[&'static str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(header::AUTHORIZATION, HeaderValue::from_static(value));
            }
            token(&headers)
        };
        assert_eq!(token(&["Bearer a.b.c"]).as_deref(), Some("a.b.c"));
        assert_eq!(token(&["a.b.c"]).as_deref(), Some("a.b.c"), "Kuma's proxies omit the scheme");
        for invalid in [&[][..], &[""], &["Bearer "], &["Basic eDp5"], &["a.b.c", "a.b.c"]] {
            assert_eq!(token(invalid), None, "{invalid:?}");
        }
    }
}
