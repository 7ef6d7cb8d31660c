//! Attribution of requests to clients.

use std::sync::Arc;

use higuma_model::spec::{Dataplane, SERVICE_TAG};
use higuma_model::{Account, Document, Key, Kind, Owner, QuotaScope};
use higuma_rest::ApiError;
use higuma_rest::expiry::{CredentialKind, Expiry};
use higuma_serve::axum::http::StatusCode;
use higuma_serve::axum::http::request::Parts;
use higuma_serve::{Budget, Peer, Permit, RequestGuard, http};
use higuma_tokens::{DataplaneClaims, TokenError, TokenKind, VerifiedCredential, ZoneClaims};
use tonic::Status;

use super::throttle::Payer;
use crate::replica::authn::{AuthnError, DataplaneAuth, RequestAuth};
use crate::start::{NOT_SYNCED, not_ready};
use crate::zone::{Zone, now};

/// Client names appear in messages and metric labels.
const MAX_NAME_CHARS: usize = 320;

/// A credential whose signature is verified. It may be expired or revoked.
pub(crate) struct SignedCredential {
    /// The credential's expiry, whose `name` identifies the client.
    pub(crate) expiry: Expiry,
    verified: VerifiedCredential,
    /// `None` for a zone token.
    claims: Option<DataplaneClaims>,
}

impl SignedCredential {
    fn verify(zone: &Zone, auth: &RequestAuth) -> Result<Self, AuthnError> {
        let snapshot = zone.store.snapshot();
        let trust = zone.trust(&snapshot);
        let token = auth.token.as_ref().map(|token| (token, TokenKind::claimed_by_proxy(token)));
        let (kind, name, verified, claims) = match token {
            Some((token, TokenKind::Zone)) => {
                let (claims, verified) =
                    TokenKind::Zone.verify_signature::<ZoneClaims>(token, trust)?;
                let [ingress, egress] =
                    [Kind::ZoneIngress, Kind::ZoneEgress].map(|it| claims.check(&zone.name, it));
                ingress.or(egress)?;
                (
                    CredentialKind::ZoneToken,
                    format!("ingress/{}", claims.validity.jti),
                    verified,
                    None,
                )
            }
            Some((token, token_kind)) => {
                let (claims, verified) = token_kind.verify_signature(token, trust)?;
                (CredentialKind::DataplaneToken, client_name(&claims), verified, Some(claims))
            }
            None => {
                let claims = auth.certificate.clone().ok_or(AuthnError::NoToken)?;
                let verified = VerifiedCredential::from_certificate(
                    TokenKind::dataplane(&claims.mesh),
                    &claims,
                );
                (CredentialKind::ClientCertificate, client_name(&claims), verified, Some(claims))
            }
        };
        let name = name.chars().take(MAX_NAME_CHARS).collect::<String>().into();
        Ok(Self { expiry: Expiry { kind, name, at: verified.expires_at() }, verified, claims })
    }

    /// Returns the ID by which the credential can be revoked.
    pub(crate) fn id(&self) -> &str {
        self.verified.id()
    }

    /// Returns the reason the credential is currently invalid, if any.
    pub(crate) fn problem(&self, zone: &Zone) -> Option<TokenError> {
        self.verified.check(zone.trust(&zone.store.snapshot()), now()).err()
    }

    /// Returns whether the credential is for a mesh that the zone does not have.
    pub(crate) fn has_lost_mesh(&self, zone: &Zone) -> bool {
        let Some(claims) = &self.claims else { return false };
        zone.store.snapshot().get(&Key::mesh_resource(&claims.mesh)).is_none()
    }

    /// Returns whether the credential covers `document` and any Dataplane stored under the same
    /// name.
    fn covers(&self, zone: &Zone, document: &Document) -> bool {
        let key = document.key();
        let Some(claims) = &self.claims else { return key.kind().is_zone_proxy() };
        let spec = serde_json::from_value::<Dataplane>(document.spec.clone().into());
        let (Kind::Dataplane, Ok(mut spec)) = (key.kind(), spec) else { return false };
        zone.role.set_zone_tag(&mut spec);
        claims.check_dataplane(&key, &document.labels, &spec).is_ok()
            && zone.store.snapshot().get(&key).is_none_or(|stored| {
                stored
                    .decode()
                    .is_ok_and(|spec| claims.check_dataplane(&key, &stored.labels, &spec).is_ok())
            })
    }
}

/// All credentials of one service count as one client, so more tokens do not give a larger share.
fn client_name(claims: &DataplaneClaims) -> String {
    let DataplaneClaims { mesh, name, workload, validity, .. } = claims;
    match claims.tags.get(SERVICE_TAG) {
        Some(services) => format!("{mesh}/service/{}", services.join(",")),
        None if !workload.is_empty() => format!("{mesh}/workload/{workload}"),
        None if !name.is_empty() => format!("{mesh}/proxy/{name}"),
        None => format!("{mesh}/id/{}", validity.jti),
    }
}

/// The sender of a request.
pub(crate) struct Caller {
    /// The account to charge: the credential's name, or else the source network.
    pub(crate) client: Arc<str>,
    pub(super) credential: Option<Arc<SignedCredential>>,
    /// The authentication error, and a permit from the budget for unauthenticated requests.
    unauthenticated: Option<(AuthnError, Permit)>,
}

/// The reason a request is rejected unread.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Denial {
    #[error("{NOT_SYNCED}")]
    NotReady,
    #[error(
        "{0}: pass a valid token with --dataplane-token-file, or --zone-token-file for an ingress"
    )]
    Unauthenticated(AuthnError),
}

impl From<Denial> for ApiError {
    fn from(denial: Denial) -> Self {
        let title = match denial {
            Denial::NotReady => return not_ready(),
            // The proxy retries on this title, because the key may be on its way from the global.
            Denial::Unauthenticated(ref error) if error.is_key_unknown() => "Signing key not known",
            Denial::Unauthenticated(_) => "Unauthenticated",
        };
        Self::new(StatusCode::UNAUTHORIZED, title, denial.to_string())
    }
}

impl From<Denial> for Status {
    fn from(denial: Denial) -> Self {
        match denial {
            Denial::NotReady => Self::unavailable(denial.to_string()),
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
            caller.unauthenticated.as_ref().is_some_and(|it| it.0.is_key_unknown());
        if is_key_unknown && zone.catch_up().await.is_ok() {
            drop(caller);
            return Self::from_headers(zone, request);
        }
        Ok(caller)
    }

    fn from_headers(zone: &Zone, request: &Parts) -> Result<Self, Denial> {
        let auth = RequestAuth::from_parts(request);
        let verified = match auth.pod(zone) {
            // A tenant does not get a larger share by creating more pods.
            Some(Ok(pod)) => {
                let client = format!("namespace/{}", pod.namespace()).into();
                http::authenticated(&request.extensions, &client);
                return Ok(Self { client, credential: None, unauthenticated: None });
            }
            Some(Err(error)) => Some(Err(error)),
            None => {
                (zone.auth != DataplaneAuth::None).then(|| SignedCredential::verify(zone, &auth))
            }
        };
        let (problem, credential) = match verified {
            None => (None, None),
            Some(Ok(credential)) => {
                (credential.problem(zone).map(AuthnError::from), Some(Arc::new(credential)))
            }
            Some(Err(error)) => (Some(error), None),
        };
        let client = match (&credential, &problem) {
            (Some(credential), None) => credential.expiry.name.clone(),
            _ => request.extensions.get().map_or_else(|| "unknown address".into(), Peer::network),
        };
        let Some(error) = problem.filter(|_| zone.auth == DataplaneAuth::Required) else {
            let caller = Self { client, credential, unauthenticated: None };
            if let Some(request) = request.extensions.get::<Arc<RequestGuard>>() {
                request.protect_in(caller.mesh().as_ref(), &caller.client);
            }
            return Ok(caller);
        };
        if !zone.start.is_open() {
            return Err(Denial::NotReady);
        }
        match zone.limits.unauthenticated.try_acquire(&client, 1) {
            Some(permit) => Ok(Self { client, credential, unauthenticated: Some((error, permit)) }),
            None => Err(Denial::Unauthenticated(error)),
        }
    }

    /// Returns the namespace or service that the client's credential belongs to, if it has one.
    pub(crate) fn account(&self, owner: Owner) -> Option<Account> {
        if self.credential.is_some() {
            let name = self.client.replacen("/service/", "/", 1).into();
            return Some(Account { owner, scope: QuotaScope::Service, name });
        }

        let name = self.client.strip_prefix("namespace/")?.into();
        Some(Account { owner, scope: QuotaScope::Namespace, name })
    }

    /// Returns the mesh of the client's token or certificate. Its administrators can create any number of clients.
    fn mesh(&self) -> Option<Arc<str>> {
        let claims = self.credential.as_ref()?.claims.as_ref()?;
        Some(claims.mesh.as_str().into())
    }

    /// Takes `amount` units within the shares of the client and of its mesh.
    pub(super) fn try_acquire(&self, budget: &Budget, amount: usize) -> Option<Permit> {
        budget.try_acquire_in(self.mesh().as_ref(), &self.client, amount)
    }

    /// Returns who pays for the CPU time of the request.
    pub(crate) fn payer(&self) -> Payer {
        let claims = self.credential.as_ref().and_then(|credential| credential.claims.as_ref());
        let group = match claims {
            _ if self.unauthenticated.is_some() => "unauthenticated".into(),
            Some(claims) => format!("mesh {}", claims.mesh).into(),
            None => self.client.clone(),
        };
        Payer { client: self.client.clone(), group }
    }

    pub(super) fn denial(&self) -> Option<Denial> {
        self.unauthenticated.as_ref().map(|(error, _)| Denial::Unauthenticated(error.clone()))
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
