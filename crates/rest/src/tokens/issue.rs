//! Validation and signing of token requests.

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use higuma_api::tokens::{DataplaneTokenRequest, UserTokenRequest, ZoneTokenRequest};
use higuma_model::Violation;
use higuma_tokens::{
    Claims, DataplaneClaims, EGRESS_SCOPE, INGRESS_SCOPE, MAX_TOKEN_BYTES, TokenKind, UserClaims,
    Validity, ZoneClaims, parse_lifetime,
};
use http::header;
use http::request::Parts;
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
        let own_zone = issuing_zone(&api)?;
        let (parts, ZoneTokenRequest { zone, scope, valid_for }) =
            read_request::<ZoneTokenRequest>(request).await?;
        let mut validator = Validator::default();
        if !zone.is_empty() && zone != own_zone {
            validator.0.push(violation(
                "zone",
                &format!("must be empty or {own_zone}, the zone of this control plane"),
            ));
        }
        if !(1..=2).contains(&scope.len())
            || scope.iter().any(|it| it != INGRESS_SCOPE && it != EGRESS_SCOPE)
        {
            let reason = "must have ingress, egress or both";
            validator.0.push(violation("scope", reason));
        }
        let validity =
            validator.finish(if valid_for.is_empty() { DEFAULT_VALIDITY } else { &valid_for })?;
        let claims = ZoneClaims { zone: own_zone.to_owned(), scope, validity };
        let token = sign(&api, &TokenKind::Zone, &parts, &claims).await?;
        let (id, until, by) =
            (&claims.validity.jti, claims.validity.expiry(), Caller::from_request(&parts));
        tracing::info!(id, until, by = by.audit_name(), "issued a zone token");
        Ok(token)
    };
    respond(issued.await)
}

fn dataplane_claims(request: DataplaneTokenRequest) -> Result<DataplaneClaims, ApiError> {
    let DataplaneTokenRequest { mesh, name, tags, strict_tags, kind, workload, valid_for } =
        request;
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
    let validity =
        validator.finish(if valid_for.is_empty() { DEFAULT_VALIDITY } else { &valid_for })?;
    Ok(DataplaneClaims { name, mesh, tags, strict_tags, kind, workload, validity })
}

async fn read_request<T: DeserializeOwned>(request: Request) -> Result<(Parts, T), ApiError> {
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
