//! Which client a request is charged to.

use std::sync::Arc;

use higuma_model::spec::{Dataplane, SERVICE_TAG};
use higuma_model::{Document, Kind};
use higuma_rest::ApiError;
use higuma_rest::expiry::{CredentialKind, Expiry};
use higuma_serve::axum::http::StatusCode;
use higuma_serve::axum::http::request::Parts;
use higuma_serve::{Peer, Permit, http};
use higuma_tokens::{BadToken, DataplaneClaims, Family, Proof, ZoneClaims};
use tonic::Status;

use crate::replica::proof::{DataplaneAuth, Shown, Unproven};
use crate::start::{TOO_EARLY, too_early};
use crate::zone::{Zone, now};

/// Client names appear in messages and metric labels.
const MAX_NAME_CHARS: usize = 320;

/// A credential whose signature is verified. It may be expired or revoked.
pub(crate) struct Presented {
    /// Its name is the client's name.
    pub(crate) expiry: Expiry,
    proof: Proof,
    /// `None` for a zone token.
    claims: Option<DataplaneClaims>,
}

impl Presented {
    fn verify(zone: &Zone, shown: &Shown) -> Result<Self, Unproven> {
        let snapshot = zone.store.snapshot();
        let trust = zone.trust(&snapshot);
        let token = shown.token.as_ref().map(|token| (token, Family::claimed_by_proxy(token)));
        let (kind, name, proof, claims) = match token {
            Some((token, Family::Zone)) => {
                let (claims, proof) = Family::Zone.verify_signature::<ZoneClaims>(token, trust)?;
                claims.cover_ingress(&zone.name)?;
                (CredentialKind::ZoneToken, format!("ingress/{}", claims.term.jti), proof, None)
            }
            Some((token, family)) => {
                let (claims, proof) = family.verify_signature(token, trust)?;
                (CredentialKind::DataplaneToken, client_name(&claims), proof, Some(claims))
            }
            None => {
                let claims = shown.certificate.clone().ok_or(Unproven::NoToken)?;
                let proof = Proof::of_certificate(Family::dataplane(&claims.mesh), &claims);
                (CredentialKind::ClientCertificate, client_name(&claims), proof, Some(claims))
            }
        };
        let name = name.chars().take(MAX_NAME_CHARS).collect::<String>().into();
        Ok(Self { expiry: Expiry { kind, name, at: proof.expires_at() }, proof, claims })
    }

    /// Why it is not valid now, if it is not.
    pub(crate) fn problem(&self, zone: &Zone) -> Option<BadToken> {
        self.proof.is_good(zone.trust(&zone.store.snapshot()), now()).err()
    }

    /// Whether it was issued for `document`, and for any Dataplane stored under the same name.
    fn covers(&self, zone: &Zone, document: &Document) -> bool {
        let key = document.key();
        let Some(claims) = &self.claims else { return key.kind() == Kind::ZoneIngress };
        let spec = serde_json::from_value::<Dataplane>(document.spec.clone().into());
        let (Kind::Dataplane, Ok(mut spec)) = (key.kind(), spec) else { return false };
        zone.role.stamp(&mut spec);
        claims.cover(&key, &document.labels, &spec).is_ok()
            && zone.store.snapshot().get(&key).is_none_or(|stored| {
                stored.decode().is_ok_and(|spec| claims.cover(&key, &stored.labels, &spec).is_ok())
            })
    }
}

/// All credentials of one service count as one client, so more tokens do not give a larger share.
fn client_name(claims: &DataplaneClaims) -> String {
    let DataplaneClaims { mesh, name, workload, term, .. } = claims;
    match claims.tags.get(SERVICE_TAG) {
        Some(services) => format!("{mesh}/service/{}", services.join(",")),
        None if !workload.is_empty() => format!("{mesh}/workload/{workload}"),
        None if !name.is_empty() => format!("{mesh}/proxy/{name}"),
        None => format!("{mesh}/id/{}", term.jti),
    }
}

/// The sender of a request.
pub(crate) struct Caller {
    /// The account that it is charged to: its credential's, or else its address's.
    pub(super) client: Arc<str>,
    pub(super) credential: Option<Arc<Presented>>,
    /// Why it will be rejected, and its part of the budget for unauthenticated requests.
    unauthenticated: Option<(Unproven, Permit)>,
}

/// Why a request is rejected without reading it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Denial {
    #[error("{TOO_EARLY}")]
    TooEarly,
    #[error(
        "{0}: pass a valid token with --dataplane-token-file, or --zone-token-file for an ingress"
    )]
    Unauthenticated(Unproven),
}

impl From<Denial> for ApiError {
    fn from(denial: Denial) -> Self {
        let title = match denial {
            Denial::TooEarly => return too_early(),
            // The proxy retries on this title, because the key may be on its way from the global.
            Denial::Unauthenticated(Unproven::Bad(BadToken::UnknownKey(_))) => {
                "Signing key not known"
            }
            Denial::Unauthenticated(_) => "Unauthenticated",
        };
        Self::new(StatusCode::UNAUTHORIZED, title, denial.to_string())
    }
}

impl From<Denial> for Status {
    fn from(denial: Denial) -> Self {
        match denial {
            Denial::TooEarly => Self::unavailable(denial.to_string()),
            Denial::Unauthenticated(_) => Self::unauthenticated(denial.to_string()),
        }
    }
}

impl Caller {
    /// Attributes a request, and protects its connection unless it is going to be rejected.
    pub(super) async fn identify(zone: &Zone, request: &Parts) -> Result<Self, Denial> {
        let caller = Self::from_headers(zone, request)?;
        // This replica may not have applied a new signing key yet.
        let is_key_unknown =
            matches!(caller.unauthenticated, Some((Unproven::Bad(BadToken::UnknownKey(_)), _)));
        if is_key_unknown && zone.catch_up().await.is_ok() {
            drop(caller);
            return Self::from_headers(zone, request);
        }
        Ok(caller)
    }

    fn from_headers(zone: &Zone, request: &Parts) -> Result<Self, Denial> {
        let verified = (zone.auth != DataplaneAuth::None)
            .then(|| Presented::verify(zone, &Shown::of(request)));
        let (problem, credential) = match verified {
            None => (None, None),
            Some(Ok(found)) => (found.problem(zone).map(Unproven::from), Some(Arc::new(found))),
            Some(Err(why)) => (Some(why), None),
        };
        let client = match (&credential, &problem) {
            (Some(credential), None) => credential.expiry.name.clone(),
            _ => request.extensions.get().map_or_else(|| "unknown address".into(), Peer::network),
        };
        let Some(why) = problem.filter(|_| zone.auth == DataplaneAuth::Required) else {
            http::authenticated(&request.extensions, &client);
            return Ok(Self { client, credential, unauthenticated: None });
        };
        if !zone.start.has_begun() {
            return Err(Denial::TooEarly);
        }
        match zone.limits.unauthenticated.try_acquire(&client, 1) {
            Some(permit) => Ok(Self { client, credential, unauthenticated: Some((why, permit)) }),
            None => Err(Denial::Unauthenticated(why)),
        }
    }

    pub(super) fn denial(&self) -> Option<Denial> {
        self.unauthenticated.as_ref().map(|(why, _)| Denial::Unauthenticated(why.clone()))
    }

    /// Lists the proxy as rejected if its credential was issued for it but is no longer valid.
    pub(crate) fn record_rejection(&self, zone: &Zone, document: &Document) {
        if self.unauthenticated.is_some()
            && let Some(credential) = &self.credential
            && credential.covers(zone, document)
            && higuma_model::check(document, false).is_ok()
        {
            zone.expiries.check(zone, &document.key(), credential);
        }
    }
}
