//! `higuma generate user-token`, `… dataplane-token`, `… zone-token` and `higuma token`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;

use higuma_model::Timestamp;
use higuma_model::spec::SERVICE_TAG;
use higuma_tokens::{Claims, DataplaneClaims, INGRESS, Term, ZoneClaims};
use reqwest::Method;
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::Session;
use crate::args::{
    Connection, DataplaneTokenArgs, Family, OfflineKey, TokenArgs, TokenCommand, UserTokenArgs,
    ZoneTokenArgs,
};
use crate::client::Request;
use crate::client::trust::Token;
use crate::failure::Failure;
use crate::output::{self, Format, note, print, table};

/// A key of 8192 bits has some 6 KiB.
const MAX_KEY_BYTES: u64 = 64 << 10;
const KEYS: &str = "signing-keys";

pub(crate) async fn generate_user_token(args: &UserTokenArgs) -> Result<(), Failure> {
    let body = json!({"name": args.name, "groups": args.group, "validFor": args.valid_for});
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
        "validFor": args.valid_for,
    });
    if args.strict_tags {
        // Sent only when set, because older control planes reject the field.
        body["strictTags"] = json!(true);
    } else if !tags.contains_key(SERVICE_TAG) {
        note(
            "warning: with this token a proxy can be any service of the mesh: bind it with --tag kuma.io/service=NAME",
        );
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
        kind: String::new(),
        workload: workload.unwrap_or_default().to_owned(),
        term: term(&args.valid_for)?,
    };
    sign_here(&claims, &args.offline)
}

pub(crate) async fn generate_zone_token(args: &ZoneTokenArgs) -> Result<(), Failure> {
    let scope = vec![INGRESS.to_owned()];
    if args.offline.signing_key.is_some() {
        let claims = ZoneClaims { zone: args.zone.clone(), scope, term: term(&args.valid_for)? };
        return sign_here(&claims, &args.offline);
    }
    let body = json!({"zone": args.zone, "scope": scope, "validFor": args.valid_for});
    generate(&args.connection, "zone", body).await
}

/// Prints a token that is signed without a control plane.
fn sign_here(claims: &impl Claims, key: &OfflineKey) -> Result<(), Failure> {
    let file = key.signing_key.as_deref().unwrap_or_else(|| Path::new(""));
    let unusable = |why: &dyn Display| Failure::usage(format!("{}: {why}", file.display()));
    let pem = higuma_files::read(file, MAX_KEY_BYTES).map_err(|why| unusable(&why))?;
    let kid = key.key_name.as_deref().unwrap_or_default();
    print(higuma_tokens::sign(claims, kid, &pem).map_err(|why| unusable(&why))?)?;
    note(format!("token {}, good until {}", claims.term().jti, claims.term().end()));
    Ok(())
}

/// The term of a token that is made here.
pub(crate) fn term(valid_for: &str) -> Result<Term, Failure> {
    let seconds = higuma_tokens::seconds(valid_for).ok_or_else(|| {
        Failure::usage("--valid-for: must be a time such as 24h or 30d, from 1s to 87600h")
    })?;
    let now = OffsetDateTime::now_utc().unix_timestamp() * 1000;
    Term::new(Timestamp(now), seconds).map_err(|why| Failure::refused(why.to_string()))
}

async fn generate(connection: &Connection, of: &str, body: Value) -> Result<(), Failure> {
    let session = Session::open(connection)?;
    let answer = session.client.send(&Request::post(&["tokens", of], body)).await?.body;
    let text = answer.as_str().unwrap_or_default().to_owned();
    let token = Token::try_from(text.clone())
        .map_err(|why| Failure::refused(format!("what the server answered is no token: {why}")))?;
    print(text)?;
    let claims = claims(&token)?;
    let until = ends(&claims).map_or_else(String::new, |until| format!(", good until {until}"));
    let (id, flag) = (id(&claims)?, Of::claims(&claims).flag());
    note(format!("token {id}{until}; `higuma token revoke {id}{flag}` ends it sooner"));
    Ok(())
}

pub(crate) async fn token(args: &TokenArgs) -> Result<(), Failure> {
    match &args.command {
        TokenCommand::Revoke { id, file, waiting, family, connection } => {
            let mut tokens: Vec<_> = id.iter().map(|id| (id.clone(), Of::flags(family))).collect();
            let given =
                file.as_ref().map(|file| claims(&Token::read(file).map_err(Failure::usage)?));
            let given = given.transpose()?;
            if let Some(claims) = &given {
                tokens.push((self::id(claims)?, Of::claims(claims)));
            }
            let session = Session::open(connection)?;
            let reaches_zones = tokens.iter().any(|(_, of)| !matches!(of, Of::Users));
            for (id, of) in tokens {
                let path = of.path(&["revocations", &id]);
                session.client.send(&Request::to(Method::PUT, &path)).await?;
                print(format!("token {id} is revoked"))?;
            }
            if reaches_zones { waiting.until_revoked(&session.client).await } else { Ok(()) }
        }
        TokenCommand::Keys { output, family, connection } => {
            let path = Of::flags(family).path(&[KEYS]);
            let session = Session::open(connection)?;
            let keys = session.client.send(&Request::get(&path)).await?.body;
            match output {
                Format::Table => keys_table(&keys),
                format => print(output::value(&keys, *format)?),
            }
        }
        TokenCommand::RotateKey { family, connection } => {
            let path = Of::flags(family).path(&[KEYS]);
            let session = Session::open(connection)?;
            let made = session.client.send(&Request::to(Method::POST, &path)).await?.body;
            let kid = made["kid"].as_str().unwrap_or_default();
            print(format!(
                "key {kid} signs from now on; tokens of older keys stay good until those are deleted"
            ))
        }
        TokenCommand::DeleteKey { key, waiting, family, connection } => {
            let path = Of::flags(family).path(&[KEYS, key]);
            let session = Session::open(connection)?;
            session.client.send(&Request::to(Method::DELETE, &path)).await?;
            print(format!("key {key} is deleted, which revokes the tokens that it signed"))?;
            match Of::flags(family) {
                Of::Users => Ok(()),
                Of::Ingresses | Of::Dataplanes(_) => waiting.until_revoked(&session.client).await,
            }
        }
    }
}

/// Whose tokens are meant.
enum Of<'a> {
    Users,
    Ingresses,
    Dataplanes(&'a str),
}

impl<'a> Of<'a> {
    fn flags(family: &'a Family) -> Self {
        match &family.dataplanes_of {
            Some(mesh) => Self::Dataplanes(mesh),
            None if family.ingresses => Self::Ingresses,
            None => Self::Users,
        }
    }

    /// By what a token says.
    fn claims(claims: &'a Value) -> Self {
        match claims["Mesh"].as_str() {
            Some(mesh) => Self::Dataplanes(mesh),
            None if claims.get("Scope").is_some() => Self::Ingresses,
            None => Self::Users,
        }
    }

    /// Where they are looked after.
    fn path<'b>(&self, rest: &[&'b str]) -> Vec<&'b str>
    where
        'a: 'b,
    {
        let family = match self {
            Self::Users => vec!["tokens", "user"],
            Self::Ingresses => vec!["tokens", "zone"],
            Self::Dataplanes(mesh) => vec!["tokens", "dataplane", *mesh],
        };
        family.into_iter().chain(rest.iter().copied()).collect()
    }

    /// What names them on the command line.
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
        note("there are none: the first is made with the first token");
        return Ok(());
    }
    let row = |key: &Value| {
        let signs = if key["signs"] == true { "yes" } else { "no" };
        vec![key["kid"].as_str().unwrap_or_default().to_owned(), signs.to_owned()]
    };
    print(table(&["KEY", "SIGNS"], &keys.iter().map(row).collect::<Vec<_>>()))
}

fn claims(token: &Token) -> Result<Value, Failure> {
    token.claims().ok_or_else(|| Failure::usage("this is no token: it says nothing"))
}

fn id(claims: &Value) -> Result<String, Failure> {
    let id = claims["jti"].as_str().map(str::to_owned);
    id.ok_or_else(|| Failure::usage("this is no token of a control plane: it has no id"))
}

fn ends(claims: &Value) -> Option<String> {
    let at = OffsetDateTime::from_unix_timestamp(claims["exp"].as_i64()?).ok()?;
    at.format(&Rfc3339).ok()
}
