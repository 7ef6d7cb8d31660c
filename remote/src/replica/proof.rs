//! Authentication of proxies. [`Principal::authenticate`] is the only way to obtain a [`Principal`].

use std::convert::Infallible;
use std::net::IpAddr;

use clap::ValueEnum;
use higuma_model::spec::Dataplane;
use higuma_model::{Key, Kind, Labels, Snapshot};
use higuma_serve::Peer;
use higuma_serve::axum::extract::FromRequestParts;
use higuma_serve::axum::http::request::Parts;
use higuma_serve::axum::http::{HeaderMap, header};
use higuma_serve::pki::Described;
use higuma_tokens::{BadToken, DataplaneClaims, Family, NotItsToken, Proof, ZoneClaims};

use crate::replica::clock::ProxyClock;
use crate::zone::{Zone, now};

/// Whether proxies and ingresses need a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum DataplaneAuth {
    /// Nobody is asked: whoever reaches the port can be any proxy.
    None,
    /// Who has no good one is taken all the same, and shown by `higuma inspect dataplanes`.
    Optional,
    /// Who has no good one gets nothing.
    Required,
}

/// Why it is not known that a proxy is who it says.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unproven {
    #[error("it shows no token, and no certificate for a proxy")]
    NoToken,
    #[error(transparent)]
    Bad(#[from] BadToken),
    #[error(transparent)]
    NotIts(#[from] NotItsToken),
}

impl Unproven {
    /// With what the operator can do about it.
    pub(crate) fn advice(&self, key: &Key) -> String {
        if key.kind() == Kind::ZoneIngress {
            return format!(
                "{self}: give `higuma ingress run` with --zone-token-file a token of `higuma generate \
                 zone-token --valid-for 30d`, asked at this zone's control plane"
            );
        }
        format!(
            "{self}: give `higuma dp run` with --dataplane-token-file a token of `higuma generate \
             dataplane-token --mesh {} --name {} --valid-for 30d`",
            key.mesh(),
            key.name()
        )
    }
}

/// What a caller shows of itself.
#[derive(Debug, Clone, Default)]
pub(crate) struct Shown {
    pub(crate) token: Option<String>,
    /// None also where the certificate says nothing of a proxy.
    pub(crate) certificate: Option<DataplaneClaims>,
    source: Option<IpAddr>,
    clock: Option<ProxyClock>,
}

impl Shown {
    pub(crate) fn of(request: &Parts) -> Self {
        let peer = request.extensions.get::<Peer>();
        let certificate = peer.and_then(|peer| Described::of(peer.certificate.as_ref()?).ok());
        let certificate = certificate.and_then(|shown| {
            DataplaneClaims::of_certificate(&shown.uris, shown.serial_text(), shown.ends)
        });
        let source = peer.map(|peer| peer.addr.ip().to_canonical());
        let clock = ProxyClock::from_headers(&request.headers);
        Self { token: token(&request.headers), certificate, source, clock }
    }
}

impl<S: Sync> FromRequestParts<S> for Shown {
    type Rejection = Infallible;

    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::of(request))
    }
}

/// The token of a request's headers, without the word before it.
fn token(headers: &HeaderMap) -> Option<String> {
    let mut all = headers.get_all(header::AUTHORIZATION).iter();
    let text = all.next()?.to_str().ok()?.trim();
    let token = match text.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token.trim(),
        Some(_) => return None,
        None if text.eq_ignore_ascii_case("bearer") => return None,
        None => text,
    };
    (all.next().is_none() && !token.is_empty()).then(|| token.to_owned())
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
    Tolerated(Unproven),
    Dataplane(Proof, Box<DataplaneClaims>),
    /// Any ingress of this zone.
    Ingress(Proof),
}

impl Grant {
    fn verify(zone: &Zone, shown: &Shown, key: &Key) -> Result<Self, Unproven> {
        if zone.auth == DataplaneAuth::None {
            return Ok(Self::Unrestricted);
        }
        let snapshot = zone.store.snapshot();
        let (trust, now) = (zone.trust(&snapshot), now());
        let token = shown.token.as_deref().ok_or(Unproven::NoToken);
        if key.kind() == Kind::ZoneIngress {
            let (claims, proof) = Family::Zone.judge::<ZoneClaims>(token?, trust, now)?;
            claims.cover_ingress(&zone.name)?;
            return Ok(Self::Ingress(proof));
        }
        let family = Family::dataplane(key.mesh());
        let (claims, proof) = match (token, &shown.certificate) {
            (Ok(token), _) => family.judge::<DataplaneClaims>(token, trust, now)?,
            (Err(_), Some(claims)) => {
                let proof = Proof::of_certificate(family, claims);
                proof.is_good(trust, now)?;
                (claims.clone(), proof)
            }
            (Err(why), None) => return Err(why),
        };
        claims.names(key)?;
        Ok(Self::Dataplane(proof, Box::new(claims)))
    }

    fn tolerate(zone: &Zone, why: Unproven) -> Result<Self, Unproven> {
        if zone.auth == DataplaneAuth::Required { Err(why) } else { Ok(Self::Tolerated(why)) }
    }
}

impl Principal {
    /// Verifies the caller's credential for the proxy name `key`.
    ///
    /// # Errors
    /// The zone requires authentication, and the credential is missing, invalid or for another name.
    pub(crate) fn authenticate(zone: &Zone, shown: &Shown, key: &Key) -> Result<Self, Unproven> {
        let grant = Grant::verify(zone, shown, key).or_else(|why| Grant::tolerate(zone, why))?;
        Ok(Self { key: key.clone(), grant, source: shown.source, clock: shown.clock })
    }

    pub(crate) fn key(&self) -> &Key {
        &self.key
    }

    /// The verified token or client certificate, if there is one.
    pub(crate) fn proof(&self) -> Option<&Proof> {
        match &self.grant {
            Grant::Dataplane(proof, _) | Grant::Ingress(proof) => Some(proof),
            Grant::Unrestricted | Grant::Tolerated(_) => None,
        }
    }

    /// Why authentication failed, in a zone where it is optional.
    pub(crate) fn failure(&self) -> Option<&Unproven> {
        if let Grant::Tolerated(why) = &self.grant { Some(why) } else { None }
    }

    /// The source address of the caller's connection.
    pub(super) fn source(&self) -> Option<IpAddr> {
        self.source
    }

    /// The time that the caller reported with its request. Not verified.
    pub(super) fn clock(&self) -> Option<ProxyClock> {
        self.clock
    }

    /// Whether both callers presented the same credential.
    pub(super) fn has_grant_of(&self, other: &Self) -> bool {
        self.grant == other.grant
    }

    /// Checks that the credential allows these labels and tags.
    pub(super) fn cover(&self, labels: &Labels, dataplane: &Dataplane) -> Result<(), NotItsToken> {
        match &self.grant {
            Grant::Dataplane(_, claims) => claims.cover(&self.key, labels, dataplane),
            Grant::Unrestricted | Grant::Tolerated(_) | Grant::Ingress(_) => Ok(()),
        }
    }

    /// Whether the name is unused, or the credential covers the Dataplane stored under it.
    pub(crate) fn covers_stored(&self, snapshot: &Snapshot) -> bool {
        let (Grant::Dataplane(..), Some(stored)) = (&self.grant, snapshot.get(&self.key)) else {
            return true;
        };
        stored.decode().is_ok_and(|dataplane| self.cover(&stored.labels, &dataplane).is_ok())
    }

    /// Handles a failed check: an error if the zone requires authentication, otherwise a recorded failure.
    pub(super) fn fail(&mut self, zone: &Zone, why: Unproven) -> Result<(), Unproven> {
        self.grant = Grant::tolerate(zone, why)?;
        Ok(())
    }
}

#[cfg(test)]
impl Principal {
    /// A caller whose credential is bound to `service`, or is unrestricted.
    pub(crate) fn for_test(key: Key, service: Option<&str>) -> Self {
        let grant = service.map_or(Grant::Unrestricted, |service| {
            let (mesh, name) = (key.mesh(), key.name());
            let uri = format!("higuma://mesh/{mesh}/dataplane/{name}?kuma.io/service={service}");
            let claims = DataplaneClaims::of_certificate(&[uri], service.to_owned(), 0).unwrap();
            Grant::Dataplane(Proof::of_certificate(Family::dataplane(mesh), &claims), claims.into())
        });
        Self { key, grant, source: None, clock: None }
    }
}

#[cfg(test)]
mod tests {
    use higuma_serve::axum::http::HeaderValue;

    use super::*;

    #[test]
    fn a_token_is_there_once_with_or_without_bearer() {
        let token = |values: &[&'static str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(header::AUTHORIZATION, HeaderValue::from_static(value));
            }
            token(&headers)
        };
        assert_eq!(token(&["Bearer a.b.c"]).as_deref(), Some("a.b.c"));
        assert_eq!(token(&["a.b.c"]).as_deref(), Some("a.b.c"), "as Kuma's proxies send it");
        for wrong in [&[][..], &[""], &["Bearer "], &["Basic eDp5"], &["a.b.c", "a.b.c"]] {
            assert_eq!(token(wrong), None, "{wrong:?}");
        }
    }
}
