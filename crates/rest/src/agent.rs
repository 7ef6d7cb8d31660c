//! Envoy's admin pages, which the proxy's agent fetches and redacts.

use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use higuma_api::query::{AdminPage, AgentQuery, ProxyId, Query, QueryError};
use higuma_model::{Resource, Violation};
use http::{StatusCode, header};
use miniz_oxide::inflate::decompress_to_vec_with_limit;

use crate::error::{Action, ApiError};
use crate::index::{evaluate, zone_of};
use crate::read::find_by_name;
use crate::routes::Call;

/// The limit that agents apply too.
const MAX_PAGE_BYTES: usize = 64 << 20;

pub(crate) fn proxy_id(proxy: &Resource) -> ProxyId {
    ProxyId { scope: proxy.key.proxy_scope().to_owned(), name: proxy.name_at_owner().to_owned() }
}

pub(crate) async fn config_dump(call: Call) -> Result<Response, ApiError> {
    let include_eds = match call.parts.uri.query() {
        None | Some("" | "include_eds=false") => false,
        Some("include_eds=true") => true,
        Some(_) => {
            return Err(unsupported("only include_eds=true or include_eds=false is supported"));
        }
    };
    fetch(call, AdminPage::ConfigDump { include_eds }, "application/json").await
}

pub(crate) async fn stats(call: Call) -> Result<Response, ApiError> {
    text_page(call, AdminPage::Stats).await
}

pub(crate) async fn clusters(call: Call) -> Result<Response, ApiError> {
    text_page(call, AdminPage::Clusters).await
}

async fn text_page(call: Call, page: AdminPage) -> Result<Response, ApiError> {
    if call.parts.uri.query().is_some_and(|query| !query.is_empty()) {
        return Err(unsupported("query parameters are not supported"));
    }
    fetch(call, page, "text/plain; charset=utf-8").await
}

fn unsupported(reason: &str) -> ApiError {
    ApiError::invalid(Action::Inspect, vec![Violation::new("", reason)])
}

async fn fetch(
    Call { api, params, .. }: Call,
    page: AdminPage,
    content_type: &'static str,
) -> Result<Response, ApiError> {
    let proxy = find_by_name(&api.store.snapshot(), &params.key())?.clone();
    let (zone, name) = (zone_of(&proxy), proxy.name_at_owner());
    // Not 503, because no other node would do better.
    let failed = |error: QueryError| {
        ApiError::new(
            StatusCode::CONFLICT,
            Action::Inspect.title(),
            format!("{name} in zone {zone}: {error}"),
        )
    };
    let query = Query::Agent(proxy_id(&proxy), AgentQuery::Admin(page));
    let encoded: String = api.query(zone, &query).await.map_err(failed)?;
    let decode = move || {
        decompress_to_vec_with_limit(&BASE64_STANDARD.decode(encoded).ok()?, MAX_PAGE_BYTES).ok()
    };
    let page = evaluate(&api, decode)
        .await?
        .ok_or_else(|| failed(QueryError::Failed("malformed reply".to_owned())))?;
    Ok(([(header::CONTENT_TYPE, content_type), (header::CACHE_CONTROL, "no-store")], page)
        .into_response())
}
