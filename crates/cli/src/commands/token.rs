//! `higuma generate user-token`, `… dataplane-token`, `… zone-token` and `higuma token`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use higuma_api::tokens::ReplacedKeys;
use higuma_model::Timestamp;
use higuma_model::spec::SERVICE_TAG;
use higuma_tokens::{Claims, DataplaneClaims, Validity, ZoneClaims};
use reqwest::Method;
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::Session;
use crate::args::{
    Connection, DataplaneTokenArgs, OfflineKey, TokenArgs, TokenCommand, TokenKindFlags,
    UserTokenArgs, WaitFlags, ZoneTokenArgs,
};
use crate::client::Request;
use crate::client::trust::Token;
use crate::failure::Failure;
use crate::output::{self, Format, note, print, table};

/// Maximum key file size. An 8192-bit key is about 6 KiB.
const MAX_KEY_BYTES: u64 = 64 << 10;
const KEYS: &str = "signing-keys";

pub(crate) async fn generate_user_token(args: &UserTokenArgs) -> Result<(), Failure> {
    let body = json!({"name": args.name, "groups": args.group, "validFor": format!("{}s", args.valid_for.as_secs())});
    generate(&args.connection, "user", body).await
}

pub(crate) async fn generate_dataplane_token(args: &DataplaneTokenArgs) -> Result<(), Failure> {
    let mut tags = BTreeMap::<&str, Vec<&str>>::new();
    for (tag, values) in &args.tag {
        tags.entry(tag).or_default().extend(values.iter().map(String::as_str));
    }
    let (name, workload) = (args.name.as_deref(), args.workload.as_deref());
    let mut body = json!({
        "mesh": args.mesh,
        "name": name.unwrap_or_default(),
        "tags": tags,
        "workload": workload.unwrap_or_default(),
        "validFor": format!("{}s", args.valid_for.as_secs()),
    });
    if args.strict_tags {
        // Sent only when set, because older control planes reject the field.
        body["strictTags"] = json!(true);
    } else if !tags.contains_key(SERVICE_TAG) {
        note(
            "warning: this token lets a proxy act as any service in the mesh; restrict it \
             with --tag kuma.io/service=NAME",
        );
    }
    if args.address.is_empty() {
        note(
            "warning: this token lets a proxy make its zone's ingress connect to any address; \
             restrict it with --address IP or --address CIDR",
        );
    } else {
        body["addresses"] = json!(args.address);
    }
    if args.offline.signing_key.is_none() {
        return generate(&args.connection, "dataplane", body).await;
    }
    let tags = tags
        .into_iter()
        .map(|(tag, values)| (tag.to_owned(), values.into_iter().map(str::to_owned).collect()));
    let claims = DataplaneClaims {
        name: name.unwrap_or_default().to_owned(),
        mesh: args.mesh.clone(),
        tags: tags.collect(),
        strict_tags: args.strict_tags,
        strict_labels: args.strict_tags,
        addresses: args.address.clone(),
        kind: String::new(),
        workload: workload.unwrap_or_default().to_owned(),
        validity: validity(args.valid_for)?,
    };
    sign_offline(&claims, &args.offline)
}

pub(crate) async fn generate_zone_token(args: &ZoneTokenArgs) -> Result<(), Failure> {
    let scope = args.scope.clone();
    if args.offline.signing_key.is_some() {
        let claims =
            ZoneClaims { zone: args.zone.clone(), scope, validity: validity(args.valid_for)? };
        return sign_offline(&claims, &args.offline);
    }
    let body = json!({"zone": args.zone, "scope": scope, "validFor": format!("{}s", args.valid_for.as_secs())});
    generate(&args.connection, "zone", body).await
}

/// Prints a token that is signed without a control plane.
fn sign_offline(claims: &impl Claims, key: &OfflineKey) -> Result<(), Failure> {
    let file = key.signing_key.as_deref().unwrap_or_else(|| Path::new(""));
    let key_error = |error: &dyn Display| Failure::usage(format!("{}: {error}", file.display()));
    let pem = higuma_files::read(file, MAX_KEY_BYTES).map_err(|error| key_error(&error))?;
    let kid = key.key_name.as_deref().unwrap_or_default();
    print(higuma_tokens::sign(claims, kid, &pem).map_err(|error| key_error(&error))?)?;
    note(format!("token {}, valid until {}", claims.validity().jti, claims.validity().expiry()));
    Ok(())
}

/// Returns the validity of a token that is signed offline.
pub(crate) fn validity(valid_for: Duration) -> Result<Validity, Failure> {
    let seconds = valid_for.as_secs().cast_signed();
    let now = OffsetDateTime::now_utc().unix_timestamp() * 1000;
    Validity::new(Timestamp(now), seconds).map_err(|error| Failure::error(error.to_string()))
}

async fn generate(connection: &Connection, kind: &str, body: Value) -> Result<(), Failure> {
    let session = Session::open(connection).await?;
    // Nobody holds the token of a lost response.
    let request = Request::post(&["tokens", kind], body).repeatable();
    let response = session.client.send(&request).await?.body;
    let text = response.as_str().unwrap_or_default().to_owned();
    let token = Token::try_from(text.clone())
        .map_err(|error| Failure::error(format!("server returned an invalid token: {error}")))?;
    print(text)?;
    let claims = claims(&token)?;
    let until = expiry(&claims).map_or_else(String::new, |until| format!(", valid until {until}"));
    let (id, flag) = (id(&claims)?, TokenKind::claims(&claims).flag());
    note(format!("token {id}{until}; revoke it with `higuma token revoke {id}{flag}`"));
    Ok(())
}

pub(crate) async fn token(args: &TokenArgs) -> Result<(), Failure> {
    match &args.command {
        TokenCommand::Revoke { id, file, waiting, kind: kind_flags, connection } => {
            let mut tokens: Vec<_> =
                id.iter().map(|id| (id.clone(), TokenKind::from_flags(kind_flags))).collect();
            let file_claims =
                file.as_ref().map(|file| claims(&Token::read(file).map_err(Failure::usage)?));
            let file_claims = file_claims.transpose()?;
            if let Some(claims) = &file_claims {
                tokens.push((self::id(claims)?, TokenKind::claims(claims)));
            }
            let session = Session::open(connection).await?;
            let reaches_zones = tokens.iter().any(|(_, kind)| !matches!(kind, TokenKind::Users));
            for (id, kind) in tokens {
                let path = kind.path(&["revocations", &id]);
                session.client.send(&Request::new(Method::PUT, &path).repeatable()).await?;
                print(format!("token {id} is revoked"))?;
            }
            if reaches_zones { waiting.until_revoked(&session.client).await } else { Ok(()) }
        }
        TokenCommand::Keys { output, kind: kind_flags, connection } => {
            let path = TokenKind::from_flags(kind_flags).path(&[KEYS]);
            let session = Session::open(connection).await?;
            let keys = session.client.send(&Request::get(&path)).await?.body;
            match output {
                Format::Table => keys_table(&keys),
                format => print(output::value(&keys, *format)?),
            }
        }
        TokenCommand::RotateKey { kind: kind_flags, connection } => {
            let path = TokenKind::from_flags(kind_flags).path(&[KEYS]);
            let session = Session::open(connection).await?;
            let request = Request::new(Method::POST, &path);
            let created = session.client.send(&request).await?.body;
            let kid = created["kid"].as_str().unwrap_or_default();
            print(format!(
                "key {kid} is now the active signing key; existing tokens remain valid \
                 until their keys are deleted"
            ))
        }
        TokenCommand::ReplaceKeys { waiting, kind, connection } => {
            replace_keys(&TokenKind::from_flags(kind), waiting, connection).await
        }
        TokenCommand::DeleteKey { key, waiting, kind: kind_flags, connection } => {
            let path = TokenKind::from_flags(kind_flags).path(&[KEYS, key]);
            let session = Session::open(connection).await?;
            session.client.send(&Request::new(Method::DELETE, &path).repeatable()).await?;
            print(format!("key {key} deleted; all tokens signed with it are revoked"))?;
            match TokenKind::from_flags(kind_flags) {
                TokenKind::Users => Ok(()),
                TokenKind::Ingresses | TokenKind::Dataplanes(_) => {
                    waiting.until_revoked(&session.client).await
                }
            }
        }
    }
}

async fn replace_keys(
    kind: &TokenKind<'_>,
    waiting: &WaitFlags,
    connection: &Connection,
) -> Result<(), Failure> {
    let client = Session::open(connection).await?.client;
    let request = Request::new(Method::POST, &kind.path(&["_replace-keys"]));
    let replaced: ReplacedKeys = client.fetch(&request).await?;

    let summary = format!(
        "key {} is now the only signing key; all tokens of the earlier keys are revoked",
        replaced.kid
    );
    if let Some(token) = replaced.token {
        print(token)?;
        note(format!("{summary}, including yours: use the printed token from now on"));
    } else {
        print(summary)?;
    }

    match kind {
        TokenKind::Users => Ok(()),
        TokenKind::Ingresses | TokenKind::Dataplanes(_) => waiting.until_revoked(&client).await,
    }
}

/// The kind of token that a command operates on.
enum TokenKind<'a> {
    Users,
    Ingresses,
    Dataplanes(&'a str),
}

impl<'a> TokenKind<'a> {
    fn from_flags(kind_flags: &'a TokenKindFlags) -> Self {
        match &kind_flags.dataplanes_of {
            Some(mesh) => Self::Dataplanes(mesh),
            None if kind_flags.ingresses => Self::Ingresses,
            None => Self::Users,
        }
    }

    /// Infers the kind from a token's claims.
    fn claims(claims: &'a Value) -> Self {
        match claims["Mesh"].as_str() {
            Some(mesh) => Self::Dataplanes(mesh),
            None if claims.get("Scope").is_some() => Self::Ingresses,
            None => Self::Users,
        }
    }

    /// Returns the REST path for managing this kind of token.
    fn path<'b>(&self, rest: &[&'b str]) -> Vec<&'b str>
    where
        'a: 'b,
    {
        let prefix = match self {
            Self::Users => vec!["tokens", "user"],
            Self::Ingresses => vec!["tokens", "zone"],
            Self::Dataplanes(mesh) => vec!["tokens", "dataplane", *mesh],
        };
        prefix.into_iter().chain(rest.iter().copied()).collect()
    }

    /// Returns the command-line flag that selects this kind.
    fn flag(&self) -> String {
        match self {
            Self::Users => String::new(),
            Self::Ingresses => " --ingresses".to_owned(),
            Self::Dataplanes(mesh) => format!(" --dataplanes-of {mesh}"),
        }
    }
}

fn keys_table(keys: &Value) -> Result<(), Failure> {
    let keys = keys["items"].as_array().map_or(&[][..], Vec::as_slice);
    if keys.is_empty() {
        note("no signing keys found; one is created when the first token is issued");
        return Ok(());
    }
    let row = |key: &Value| {
        let signs = if key["signs"] == true { "yes" } else { "no" };
        vec![key["kid"].as_str().unwrap_or_default().to_owned(), signs.to_owned()]
    };
    print(table(&["KEY", "ACTIVE"], &keys.iter().map(row).collect::<Vec<_>>()))
}

fn claims(token: &Token) -> Result<Value, Failure> {
    token.claims().ok_or_else(|| Failure::usage("malformed token: cannot decode its claims"))
}

fn id(claims: &Value) -> Result<String, Failure> {
    let id = claims["jti"].as_str().map(str::to_owned);
    id.ok_or_else(|| Failure::usage("invalid token: missing ID (jti claim)"))
}

fn expiry(claims: &Value) -> Option<String> {
    let at = OffsetDateTime::from_unix_timestamp(claims["exp"].as_i64()?).ok()?;
    at.format(&Rfc3339).ok()
}
