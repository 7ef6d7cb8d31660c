//! Tokens are made: what is asked for is checked, and signed.

use std::collections::BTreeMap;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use higuma_model::Violation;
use higuma_tokens::{
    Claims, DataplaneClaims, Family, INGRESS, MAX_TOKEN_BYTES, Term, UserClaims, ZoneClaims,
    seconds,
};
use http::header;
use http::request::Parts;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::routes::{DOING, internal, of_ingresses, of_proxies, signing_key, violation};
use crate::api::{Api, Shared, now};
use crate::body;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::roles::Within;

/// A name stands in the history and in log lines; a group in files.
const MAX_NAME_BYTES: usize = 253;
/// Groups of a user, tags of a proxy, and values of a tag.
const MAX_ITEMS: usize = 64;
/// How long a token of a proxy is good where nobody says; Kuma's.
const LONGEST: &str = "87600h";

/// What a user token is asked for with; Kuma's fields.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct User {
    #[serde(default)]
    name: String,
    #[serde(default)]
    groups: Option<Vec<String>>,
    #[serde(default)]
    valid_for: String,
}

/// What a dataplane token is asked for with; Kuma's fields.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Dataplane {
    #[serde(default)]
    mesh: String,
    #[serde(default)]
    name: String,
    #[serde(default)]
    tags: Option<BTreeMap<String, Vec<String>>>,
    /// Not in Kuma.
    #[serde(default)]
    strict_tags: bool,
    #[serde(default, rename = "type")]
    kind: String,
    #[serde(default)]
    workload: String,
    #[serde(default)]
    valid_for: String,
}

/// What a zone token is asked for with; Kuma's fields.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Zone {
    #[serde(default)]
    zone: String,
    #[serde(default)]
    scope: Vec<String>,
    #[serde(default)]
    valid_for: String,
}

pub(super) async fn user_token(State(api): Shared, request: Request) -> Response {
    let issued = async {
        let (parts, User { name, groups, valid_for }) = asked::<User>(request).await?;
        let mut wrong = Wrong::default();
        wrong.unless_plain("name", &name);
        wrong.unless_few("groups", groups.as_deref().unwrap_or_default());
        let term = wrong.term(&valid_for)?;
        let claims = UserClaims { name, groups, term };
        let token = signed(&api, &Family::User, &parts, &claims).await?;
        let (name, groups, by) = (&claims.name, &claims.groups, Caller::of(&parts));
        let (id, until) = (&claims.term.jti, claims.term.end());
        tracing::info!(name, ?groups, id, until, by = by.shown(), "issued a user token");
        Ok(token)
    };
    answer(issued.await)
}

pub(super) async fn dataplane_token(State(api): Shared, request: Request) -> Response {
    let issued = async {
        let (parts, asked) = asked::<Dataplane>(request).await?;
        let (caller, within) = (Caller::of(&parts), Within::Mesh(asked.mesh.clone()));
        if !caller.may_make_tokens(&within) {
            return Err(ApiError::forbidden(
                &caller,
                format!("may not make dataplane tokens {within}"),
            ));
        }
        let family = of_proxies(&api, &asked.mesh)?;
        let claims = asked.checked()?;
        let token = signed(&api, &family, &parts, &claims).await?;
        let (mesh, name, tags) = (&claims.mesh, &claims.name, &claims.tags);
        let (id, until, by) = (&claims.term.jti, claims.term.end(), caller.shown());
        tracing::info!(mesh, name, ?tags, id, until, by, "issued a dataplane token");
        Ok(token)
    };
    answer(issued.await)
}

pub(super) async fn zone_token(State(api): Shared, request: Request) -> Response {
    let issued = async {
        let own = of_ingresses(&api)?;
        let (parts, Zone { zone, scope, valid_for }) = asked::<Zone>(request).await?;
        let mut wrong = Wrong::default();
        if !zone.is_empty() && zone != own {
            wrong.0.push(violation(
                "zone",
                &format!("must be {own}, or empty: this is its control plane"),
            ));
        }
        if scope != [INGRESS] {
            let reason = "must be [ingress]: egresses are not in this version";
            wrong.0.push(violation("scope", reason));
        }
        let term = wrong.term(if valid_for.is_empty() { LONGEST } else { &valid_for })?;
        let claims = ZoneClaims { zone: own.to_owned(), scope, term };
        let token = signed(&api, &Family::Zone, &parts, &claims).await?;
        let (id, until, by) = (&claims.term.jti, claims.term.end(), Caller::of(&parts));
        tracing::info!(id, until, by = by.shown(), "issued a zone token");
        Ok(token)
    };
    answer(issued.await)
}

impl Dataplane {
    fn checked(self) -> Result<DataplaneClaims, ApiError> {
        let Self { mesh, name, tags, strict_tags, kind, workload, valid_for } = self;
        let tags = tags.unwrap_or_default();
        let mut wrong = Wrong::default();
        wrong.unless_plain("mesh", &mesh);
        for (field, text) in [("name", &name), ("workload", &workload)] {
            if !text.is_empty() {
                wrong.unless_plain(field, text);
            }
        }
        if !matches!(&*kind, "" | "dataplane") {
            let reason = "must be dataplane or empty: an ingress has a zone token, of its zone's control plane";
            wrong.0.push(violation("type", reason));
        }
        wrong.unless_few("tags", &tags.keys().cloned().collect::<Vec<_>>());
        for (tag, values) in &tags {
            let field = format!("tags[{tag:?}]");
            if values.is_empty() {
                wrong.0.push(violation(&field, "must have a value"));
            }
            wrong.unless_few(&field, values);
        }
        let term = wrong.term(if valid_for.is_empty() { LONGEST } else { &valid_for })?;
        Ok(DataplaneClaims { name, mesh, tags, strict_tags, kind, workload, term })
    }
}

async fn asked<T: DeserializeOwned>(request: Request) -> Result<(Parts, T), ApiError> {
    let (parts, body) = request.into_parts();
    body::only_json(&parts.headers)?;
    let asked = body::json(&body::read(body).await?)?;
    let asked = serde_json::from_value(asked);
    Ok((parts, asked.map_err(|error| ApiError::bad_request(error.to_string()))?))
}

fn answer(issued: Result<String, ApiError>) -> Response {
    match issued {
        Ok(token) => ([(header::CONTENT_TYPE, "text/plain")], token).into_response(),
        Err(error) => error.into_response(),
    }
}

async fn signed(
    api: &Api,
    family: &Family,
    parts: &Parts,
    claims: &impl Claims,
) -> Result<String, ApiError> {
    let (kid, pem) = signing_key(api, family, parts).await?;
    let signed = higuma_tokens::sign(claims, &kid, &pem);
    let signed = signed.map_err(|error| internal(format!("signing key {kid}: {error}")))?;
    if signed.len() > MAX_TOKEN_BYTES {
        let reason = format!("make a token of more than {MAX_TOKEN_BYTES} bytes: give fewer");
        let field = if *family == Family::User { "groups" } else { "tags" };
        return Err(ApiError::invalid(DOING, vec![violation(field, &reason)]));
    }
    Ok(signed)
}

/// What is wrong with what is asked for.
#[derive(Default)]
struct Wrong(Vec<Violation>);

impl Wrong {
    fn unless_plain(&mut self, field: &str, text: &str) {
        let plain = !text.is_empty() && !text.chars().any(|c| c.is_control() || c.is_whitespace());
        if !plain || text.len() > MAX_NAME_BYTES {
            let reason = format!("must be 1 to {MAX_NAME_BYTES} bytes without spaces");
            self.0.push(violation(field, &reason));
        }
    }

    fn unless_few(&mut self, field: &str, texts: &[String]) {
        for (at, text) in texts.iter().enumerate().take(MAX_ITEMS) {
            self.unless_plain(&format!("{field}[{at}]"), text);
        }
        if texts.len() > MAX_ITEMS {
            self.0.push(violation(field, &format!("are more than {MAX_ITEMS}")));
        }
    }

    /// The term of a token that is good for so long, if all else is right.
    fn term(mut self, valid_for: &str) -> Result<Term, ApiError> {
        match seconds(valid_for) {
            Some(seconds) if self.0.is_empty() => {
                return Term::new(now(), seconds).map_err(|why| internal(why.to_string()));
            }
            Some(_) => {}
            None => {
                let reason = "must be a time such as 24h or 30d, from 1s to 87600h";
                self.0.push(violation("validFor", reason));
            }
        }
        Err(ApiError::invalid(DOING, self.0))
    }
}
