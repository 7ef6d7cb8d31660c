//! Validation and signing of token requests.

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use higuma_api::query::{Query, QueryError, Reply, encode};
use higuma_api::tokens::{DataplaneTokenRequest, UserTokenRequest, ZoneTokenRequest};
use higuma_model::Violation;
use higuma_tokens::{
    Claims, DataplaneClaims, EGRESS_SCOPE, INGRESS_SCOPE, MAX_TOKEN_BYTES, TokenKind, UserClaims,
    Validity, ZoneClaims, parse_lifetime,
};
use http::request::Parts;
use http::{StatusCode, header};
use serde::de::DeserializeOwned;

use super::routes::{ACTION, dataplane_token_kind, internal, issuing_zone, signing_key, violation};
use crate::api::{Api, Shared, now};
use crate::body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::roles::MeshScope;

/// Maximum name length. Names appear in the history, in logs and in roles files.
const MAX_NAME_BYTES: usize = 253;
/// Maximum groups per user, tags per proxy and values per tag.
const MAX_ITEMS: usize = 64;
/// Default validity of proxy tokens, as in Kuma.
const DEFAULT_VALIDITY: &str = "87600h";

pub(super) async fn user_token(State(api): Shared, request: Request) -> Response {
    let issued = async {
        let (parts, UserTokenRequest { name, groups, valid_for }) =
            read_request::<UserTokenRequest>(request).await?;
        let mut validator = Validator::default();
        validator.check_name("name", &name);
        validator.check_list("groups", groups.as_deref().unwrap_or_default());
        let validity = validator.finish(&valid_for)?;
        let claims = UserClaims { name, groups, validity };
        let token = sign(&api, &TokenKind::User, &parts, &claims).await?;
        let (name, groups, by) = (&claims.name, &claims.groups, Caller::from_request(&parts));
        let (id, until) = (&claims.validity.jti, claims.validity.expiry());
        tracing::info!(name, ?groups, id, until, by = by.audit_name(), "issued a user token");
        Ok(token)
    };
    respond(issued.await)
}

pub(super) async fn dataplane_token(State(api): Shared, request: Request) -> Response {
    let issued = async {
        let (parts, params) = read_request::<DataplaneTokenRequest>(request).await?;
        let (caller, scope) = (Caller::from_request(&parts), MeshScope::Mesh(params.mesh.clone()));
        if !caller.can_issue_tokens(&scope) {
            return Err(ApiError::forbidden(
                &caller,
                format!("may not issue dataplane tokens {scope}"),
            ));
        }
        let kind = dataplane_token_kind(&api, &params.mesh)?;
        let claims = dataplane_claims(params)?;
        let token = sign(&api, &kind, &parts, &claims).await?;
        let (mesh, name, tags) = (&claims.mesh, &claims.name, &claims.tags);
        let (id, until, by) = (&claims.validity.jti, claims.validity.expiry(), caller.audit_name());
        tracing::info!(mesh, name, ?tags, id, until, by, "issued a dataplane token");
        Ok(token)
    };
    respond(issued.await)
}

pub(super) async fn zone_token(State(api): Shared, request: Request) -> Response {
    let issued = async {
        let (parts, request) = read_request::<ZoneTokenRequest>(request).await?;
        let by = Caller::from_request(&parts).audit_name().to_string();
        if api.role.zone().is_some() {
            return sign_zone_token(&api, request, &parts, &by).await;
        }
        // The signing key never leaves its zone.
        let ZoneClaims { zone, .. } = zone_claims(&request, None)?;
        api.query(&zone, &Query::ZoneToken(request, by)).await.map_err(|error| {
            let detail =
                format!("zone {zone} signs its own tokens, and must be connected: {error}");
            ApiError::new(StatusCode::CONFLICT, ACTION.title(), detail)
        })
    };
    respond(issued.await)
}

/// Issues the zone token that the administrator `user` requested from the global control plane.
pub async fn zone_token_for_global(api: &Api, request: ZoneTokenRequest, user: &str) -> Reply {
    let (parts, by) = (Request::new(()).into_parts().0, format!("{user}, through the global"));
    let token = sign_zone_token(api, request, &parts, &by).await;
    token.map(|token| encode(&token)).map_err(|error| QueryError::Failed(error.message()))
}

async fn sign_zone_token(
    api: &Api,
    request: ZoneTokenRequest,
    parts: &Parts,
    by: &str,
) -> Result<String, ApiError> {
    let claims = zone_claims(&request, Some(issuing_zone(api)?))?;
    let token = sign(api, &TokenKind::Zone, parts, &claims).await?;
    let (id, until) = (&claims.validity.jti, claims.validity.expiry());
    tracing::info!(id, until, by, "issued a zone token");
    Ok(token)
}

/// `own_zone` is `None` at the global control plane.
fn zone_claims(request: &ZoneTokenRequest, own_zone: Option<&str>) -> Result<ZoneClaims, ApiError> {
    let ZoneTokenRequest { zone, scope, valid_for } = request;
    let mut validator = Validator::default();
    match own_zone {
        Some(own) if !zone.is_empty() && zone != own => {
            let reason = format!("must be empty or {own}, the zone of this control plane");
            validator.0.push(violation("zone", &reason));
        }
        Some(_) => {}
        None => validator.check_name("zone", zone),
    }
    if !(1..=2).contains(&scope.len())
        || scope.iter().any(|it| it != INGRESS_SCOPE && it != EGRESS_SCOPE)
    {
        validator.0.push(violation("scope", "must have ingress, egress or both"));
    }
    let validity =
        validator.finish(if valid_for.is_empty() { DEFAULT_VALIDITY } else { valid_for })?;
    Ok(ZoneClaims { zone: own_zone.unwrap_or(zone).to_owned(), scope: scope.clone(), validity })
}

fn dataplane_claims(request: DataplaneTokenRequest) -> Result<DataplaneClaims, ApiError> {
    let DataplaneTokenRequest {
        mesh,
        name,
        tags,
        strict_tags,
        addresses,
        kind,
        workload,
        valid_for,
    } = request;
    let tags = tags.unwrap_or_default();
    let mut validator = Validator::default();
    validator.check_name("mesh", &mesh);
    for (field, text) in [("name", &name), ("workload", &workload)] {
        if !text.is_empty() {
            validator.check_name(field, text);
        }
    }
    if !matches!(&*kind, "" | "dataplane") {
        let reason = "must be dataplane or empty: an ingress uses a zone token from its zone \
                 control plane";
        validator.0.push(violation("type", reason));
    }
    validator.check_list("tags", &tags.keys().cloned().collect::<Vec<_>>());
    for (tag, values) in &tags {
        let field = format!("tags[{tag:?}]");
        if values.is_empty() {
            validator.0.push(violation(&field, "must have a value"));
        }
        validator.check_list(&field, values);
    }

    validator.check_list("addresses", &addresses);
    let mut networks = Vec::new();
    for (index, text) in addresses.iter().enumerate().take(MAX_ITEMS) {
        match higuma_tokens::parse_network(text) {
            Ok(network) => networks.push(network),
            Err(error) => {
                validator.0.push(violation(&format!("addresses[{index}]"), &error.to_string()));
            }
        }
    }

    let validity =
        validator.finish(if valid_for.is_empty() { DEFAULT_VALIDITY } else { &valid_for })?;
    Ok(DataplaneClaims {
        name,
        mesh,
        tags,
        strict_tags,
        strict_labels: strict_tags,
        addresses: networks,
        kind,
        workload,
        validity,
    })
}

pub(super) async fn read_request<T: DeserializeOwned>(
    request: Request,
) -> Result<(Parts, T), ApiError> {
    let (parts, body) = request.into_parts();
    body::require_json(&parts.headers)?;
    let params = body::json(&body::read(body).await?)?;
    let params = serde_json::from_value(params);
    Ok((parts, params.map_err(|error| ApiError::bad_request(error.to_string()))?))
}

fn respond(issued: Result<String, ApiError>) -> Response {
    match issued {
        Ok(token) => ([(header::CONTENT_TYPE, "text/plain")], token).into_response(),
        Err(error) => error.into_response(),
    }
}

async fn sign(
    api: &Api,
    kind: &TokenKind,
    parts: &Parts,
    claims: &impl Claims,
) -> Result<String, ApiError> {
    let (kid, pem) = signing_key(api, kind, parts).await?;
    let token = higuma_tokens::sign(claims, &kid, &pem);
    let token = token.map_err(|error| internal(format!("signing key {kid}: {error}")))?;
    if token.len() > MAX_TOKEN_BYTES {
        let reason = format!("the token would exceed {MAX_TOKEN_BYTES} bytes; use fewer entries");
        let field = if *kind == TokenKind::User { "groups" } else { "tags" };
        return Err(ApiError::invalid(ACTION, vec![violation(field, &reason)]));
    }
    Ok(token)
}

/// Collector of a request's violations.
#[derive(Default)]
struct Validator(Vec<Violation>);

impl Validator {
    fn check_name(&mut self, field: &str, text: &str) {
        let is_valid =
            !text.is_empty() && !text.chars().any(|c| c.is_control() || c.is_whitespace());
        if !is_valid || text.len() > MAX_NAME_BYTES {
            let reason = format!("must be 1 to {MAX_NAME_BYTES} bytes without spaces");
            self.0.push(violation(field, &reason));
        }
    }

    fn check_list(&mut self, field: &str, texts: &[String]) {
        for (index, text) in texts.iter().enumerate().take(MAX_ITEMS) {
            self.check_name(&format!("{field}[{index}]"), text);
        }
        if texts.len() > MAX_ITEMS {
            self.0.push(violation(field, &format!("must have at most {MAX_ITEMS} entries")));
        }
    }

    /// Returns the token's validity period, or all collected violations.
    fn finish(mut self, valid_for: &str) -> Result<Validity, ApiError> {
        match parse_lifetime(valid_for) {
            Some(seconds) if self.0.is_empty() => {
                return Validity::new(now(), seconds).map_err(|error| internal(error.to_string()));
            }
            Some(_) => {}
            None => {
                let reason = "must be a duration such as 24h or 30d, from 1s to 87600h";
                self.0.push(violation("validFor", reason));
            }
        }
        Err(ApiError::invalid(ACTION, self.0))
    }
}
