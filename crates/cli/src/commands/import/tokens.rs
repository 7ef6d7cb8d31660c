//! Keeps Kuma's dataplane tokens valid. Private keys never leave the CLI.

use std::collections::BTreeMap;

use higuma_api::tokens::KumaKeys;
use higuma_model::Kind;
use higuma_tokens::{
    KUMA_KEY_PREFIX, MAX_REVOKED, TokenKind, derive_public_key_pem, public_key_pem,
};
use reqwest::{Method, StatusCode};
use serde_json::json;

use super::plan::{Plan, withhold};
use crate::client::{CallError, Request};
use crate::commands::Session;
use crate::failure::Failure;
use crate::output::{count, note};

/// Returns the keys to store for each mesh: for all if `keep` is set, and otherwise for those that
/// already accept Kuma's tokens, so that a revocation in Kuma is not missed.
pub(super) async fn prepare(
    session: &Session,
    plan: &mut Plan<'_>,
    keep: bool,
) -> Result<BTreeMap<String, KumaKeys>, Failure> {
    let meshes = plan.entries().filter(|entry| entry.is(Kind::Mesh) && entry.is_written());
    let mut all = BTreeMap::new();
    for mesh in meshes.map(|mesh| mesh.name().to_owned()).collect::<Vec<_>>() {
        let request = Request::get(&["tokens", "dataplane", &mesh, "signing-keys"]);
        let has_keys = match session.client.send(&request).await {
            Ok(response) => response.body["items"].to_string().contains(KUMA_KEY_PREFIX),
            Err(CallError::Rejected(it)) if !keep || it.status == StatusCode::NOT_FOUND => false,
            Err(error) => return Err(error.into()),
        };
        match (keep || has_keys).then(|| plan.kuma_keys(&mesh)) {
            None => {}
            Some(Ok(keys)) => drop(all.insert(mesh, keys)),
            Some(Err(reason)) => withhold(plan.meshes.entry(mesh).or_default(), &reason),
        }
    }
    Ok(all)
}

/// Stores the keys of a mesh, and returns the version.
pub(super) async fn send(
    session: &Session,
    mesh: &str,
    keys: &KumaKeys,
) -> Result<Option<u64>, Failure> {
    let request = Request::new(Method::PUT, &["tokens", "dataplane", mesh, "kuma-keys"]);
    let version = session.client.send(&request.body(json!(keys))).await?.version;
    note(format!(
        "mesh {mesh} accepts Kuma's dataplane tokens ({}, {})",
        count(keys.public_keys.len(), "signing key", "signing keys"),
        count(keys.revoked.len(), "revoked token", "revoked tokens")
    ));
    Ok(version)
}

impl Plan<'_> {
    pub(crate) fn kuma_keys(&self, mesh: &str) -> Result<KumaKeys, String> {
        let (kind, mut keys) = (TokenKind::dataplane(mesh), KumaKeys::default());
        let (prefixes, revocations) = (kind.key_secrets(""), kind.revocations_secret());
        let own = self
            .entries()
            .filter(|it| it.is(Kind::GlobalSecret) || it.is(Kind::Secret) && it.mesh() == mesh);
        for secret in own {
            let invalid = || format!("{secret} is malformed, so Kuma's tokens cannot be kept");
            let kid =
                prefixes.iter().find_map(|it| secret.name().strip_prefix(it.name())?.parse().ok());
            if let Some(kid) = kid.filter(|_| secret.is(Kind::Secret)) {
                let pem = secret.secret().unwrap_or_default();
                let public = public_key_pem(&pem).or_else(|| derive_public_key_pem(&pem));
                keys.public_keys.insert(kid, public.ok_or_else(invalid)?);
            } else if secret.name() == revocations.name() {
                // Anything but a UUID matches no token.
                let list = secret.secret().ok_or_else(invalid)?;
                let ids = list
                    .split([',', '\n'])
                    .map(str::trim)
                    .filter(|id| higuma_tokens::is_token_id(id));
                keys.revoked.extend(ids.map(str::to_owned));
            }
        }
        if keys.public_keys.is_empty() {
            let reason = "the source lacks the signing key of Kuma's tokens: import Kuma's URL, or \
                export with --profile federation-with-policies";
            return Err(reason.to_owned());
        }
        if keys.revoked.len() > MAX_REVOKED {
            return Err(format!(
                "Kuma has more than {MAX_REVOKED} revoked tokens: issue new tokens instead"
            ));
        }
        Ok(keys)
    }
}
