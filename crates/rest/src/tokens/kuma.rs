//! The import of the keys that verify Kuma's dataplane tokens.

use std::collections::BTreeSet;

use axum::extract::{Path, Request, State};
use higuma_api::tokens::KumaKeys;
use higuma_model::{Draft, Operation};
use higuma_tokens::{MAX_REVOKED, is_token_id, public_key_pem};
use http::StatusCode;
use serde_json::json;

use super::change::{Change, change};
use super::issue::read_request;
use super::routes::{ACTION, dataplane_token_kind, violation};
use crate::api::Shared;
use crate::error::ApiError;
use crate::response::ApiResponse;

/// A mesh has two during a key rotation.
const MAX_KEYS: usize = 32;
/// An 8192-bit public key has about 1.5 KiB.
const MAX_KEY_BYTES: usize = 4 << 10;

/// Stores the keys together with their revocations, so that a revoked token is never valid.
pub(super) async fn put_kuma_keys(
    State(api): Shared,
    Path(mesh): Path<String>,
    request: Request,
) -> Result<ApiResponse, ApiError> {
    let kind = dataplane_token_kind(&api, &mesh)?;
    let (parts, KumaKeys { public_keys, revoked }) = read_request(request).await?;
    let invalid =
        |field, reason: String| ApiError::invalid(ACTION, vec![violation(field, &reason)]);
    let drafts = public_keys.iter().map(|(kid, pem)| {
        let pem = public_key_pem(pem).filter(|pem| pem.len() <= MAX_KEY_BYTES);
        pem.map(|pem| kind.kuma_key_draft(*kid, &pem))
    });
    let drafts: Vec<Draft> = drafts
        .collect::<Option<_>>()
        .filter(|_| public_keys.len() <= MAX_KEYS)
        .ok_or_else(|| {
            invalid(
                "publicKeys",
                format!("must have at most {MAX_KEYS} RSA public keys in PKCS #1 PEM"),
            )
        })?;
    if !revoked.iter().all(|id| is_token_id(id)) {
        return Err(invalid(
            "revoked",
            "must have token IDs, which are lowercase UUIDs".to_owned(),
        ));
    }
    change(&api, &kind, &parts, |snapshot| {
        let mut ids: Vec<_> = kind.revoked(snapshot).map(str::to_owned).collect();
        let (mut known, before) = (ids.iter().cloned().collect::<BTreeSet<_>>(), ids.len());
        ids.extend(revoked.iter().filter(|id| known.insert((*id).clone())).cloned());
        if ids.len() > MAX_REVOKED {
            return Err(invalid(
                "revoked",
                format!("a mesh can have at most {MAX_REVOKED} revoked tokens"),
            ));
        }
        let stored = kind.kuma_key_ids(snapshot).into_iter().flat_map(|kid| kind.key_secrets(&kid));
        let removed = stored
            .filter(|key| snapshot.get(key).is_some() && drafts.iter().all(|it| it.key != *key));
        let is_new =
            |draft: &&Draft| snapshot.get(&draft.key).is_none_or(|it| it.spec != draft.spec);
        let list = (ids.len() > before).then(|| kind.revocations_draft(&ids));
        let puts = drafts.iter().filter(is_new).cloned().chain(list).map(Operation::Put);
        Ok(Change::new(
            puts.chain(removed.map(Operation::Delete)).collect(),
            StatusCode::OK,
            json!({}),
        ))
    })
    .await
}
