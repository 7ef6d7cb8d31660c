//! The handlers of resource paths.

use higuma_model::{Author, Kind, Resource, Snapshot};

use crate::error::ApiError;
use crate::response::ApiResponse;
use crate::routes::Call;
use crate::{history, read, write};

const INTERNAL_SECRETS: &str = "GlobalSecrets are internal to the control plane";

/// Returns the reason if a kind cannot be written through REST on any control plane.
pub(crate) fn read_only_reason(kind: Kind) -> Option<String> {
    match kind {
        Kind::GlobalSecret => Some(INTERNAL_SECRETS.to_owned()),
        kind if kind.info().author == Author::ControlPlane => {
            Some(format!("{kind} is managed by the control plane"))
        }
        _ => None,
    }
}

fn check_readable(kind: Kind) -> Result<(), ApiError> {
    if kind == Kind::GlobalSecret { Err(ApiError::not_allowed(INTERNAL_SECRETS)) } else { Ok(()) }
}

fn check_writable(kind: Kind) -> Result<(), ApiError> {
    read_only_reason(kind).map_or(Ok(()), |reason| Err(ApiError::not_allowed(reason)))
}

pub(crate) async fn list(Call { api, params, parts, .. }: Call) -> Result<ApiResponse, ApiError> {
    check_readable(params.kind())?;
    // Only administrators can list Secrets. Without the data, `kumactl export` would write empty ones.
    let show = |_: &Snapshot, resource: &Resource| read::render_manifest(resource);
    read::list(&api, params.kind(), params.mesh.as_deref(), &parts, show).await
}

pub(crate) async fn get(Call { api, params, parts, .. }: Call) -> Result<ApiResponse, ApiError> {
    check_readable(params.kind())?;
    if matches!(parts.uri.query(), Some("format=k8s" | "format=kubernetes")) {
        let response = read::get(&api, &params.key(), &http::Uri::default()).await?;
        return Ok(ApiResponse {
            body: higuma_kubernetes::manifest::to_kubernetes(&response.body),
            ..response
        });
    }
    match history::has_at_param(&parts.uri) {
        true => history::at(&api, &params.key(), &parts).await,
        false => read::get(&api, &params.key(), &parts.uri).await,
    }
}

pub(crate) async fn put(Call { api, params, parts, body }: Call) -> Result<ApiResponse, ApiError> {
    check_writable(params.kind())?;
    write::put(&api, &params.key(), &parts, body).await
}

pub(crate) async fn delete(Call { api, params, parts, .. }: Call) -> Result<ApiResponse, ApiError> {
    check_writable(params.kind())?;
    write::delete(&api, &params.key(), &parts).await
}
