//! Client that reads resources from the REST API of a running Kuma control plane.

use std::time::Duration;

use reqwest::header::AUTHORIZATION;
use reqwest::redirect::Policy;
use reqwest::{Client, StatusCode, Url};
use serde_json::{Value, json};

use super::fetch::read_body;
use super::{Input, Source};
use crate::client::call::reason;
use crate::client::trust::{Token, Trust, certificates};

const TIMEOUT: Duration = Duration::from_secs(30);
const PAGE_SIZE: usize = 1000;
const MAX_PAGES: usize = 100;
const MAX_BYTES: usize = 64 << 20;

/// Fetches all resources from Kuma. Returns `None` if `address` refers to a file instead.
///
/// # Errors
/// Fails if any resource type cannot be listed.
pub(crate) async fn fetch_from_kuma(address: &str, trust: &Trust) -> Result<Option<Input>, String> {
    let Some(url) = Url::parse(address).ok().filter(|url| matches!(url.path(), "" | "/")) else {
        return Ok(None);
    };
    if !matches!(url.scheme(), "http" | "https") {
        return Ok(None);
    }
    let mut client =
        crate::client::builder([&url]).timeout(TIMEOUT).no_proxy().redirect(Policy::none());
    if let Some(token) = &trust.token {
        Token::require_secure_transport(std::slice::from_ref(&url))?;
        client = client.default_headers([(AUTHORIZATION, token.header())].into_iter().collect());
    }
    if let Some(file) = &trust.ca_file {
        client = client.tls_certs_only(certificates(file)?);
    }
    let client = client.build().map_err(|error| reason(&error))?;
    let kuma = KumaClient { url, client };
    let Some(types) = kuma.get("_resources?").await? else {
        return Err(format!(
            "{address} is not a supported Kuma REST API: /_resources not found (requires \
             Kuma 2.9 or later)"
        ));
    };
    let mut items = Vec::new();
    for kind in types["resources"].as_array().into_iter().flatten() {
        let path = kind["path"].as_str().unwrap_or_default();
        // Do not filter on `readOnly`: Kuma sets it for every kind on Kubernetes and in federated
        // zones.
        let name = kind["name"].as_str().unwrap_or_default();
        if !name.ends_with("Insight") && name != "Dataplane" && !path.is_empty() {
            items.extend(kuma.list(path).await?);
        }
    }
    let name = format!("Kuma at {}", kuma.url.host_str().unwrap_or_default());
    let text = json!({ "items": items }).to_string();
    Ok(Some(Input::Fetched(Source { name, text })))
}

struct KumaClient {
    url: Url,
    client: Client,
}

impl KumaClient {
    async fn list(&self, path: &str) -> Result<Vec<Value>, String> {
        let (mut items, mut total) = (Vec::new(), None);
        for _ in 0..MAX_PAGES {
            let page = format!("{path}?size={PAGE_SIZE}&offset={}&", items.len());
            let page = self.get(&page).await?.unwrap_or_default();
            let Some(page_items) = page["items"].as_array() else {
                return Err(format!(
                    "failed to read {path}: Kuma has this type but returned no list"
                ));
            };
            items.extend_from_slice(page_items);
            let is_last = page_items.is_empty() || page["next"].is_null();
            // Pages use offsets, so a concurrent deletion would make us skip a resource.
            let page_total = page["total"].as_u64();
            if *total.get_or_insert(page_total) != page_total
                || is_last && page_total > Some(items.len() as u64)
            {
                return Err(format!(
                    "the list of {path} is incomplete or changed while it was read: try again"
                ));
            }
            if is_last {
                return Ok(items);
            }
        }
        Err(format!("{path}: too many resources (maximum {})", PAGE_SIZE * MAX_PAGES))
    }

    /// Returns `None` if the path is not found.
    async fn get(&self, path: &str) -> Result<Option<Value>, String> {
        let endpoint = path.split('?').next().unwrap_or_default();
        let read_error = |cause: String| format!("failed to read {}{endpoint}: {cause}", self.url);
        let url = self
            .url
            .join(path.trim_end_matches(['?', '&']))
            .map_err(|e| read_error(e.to_string()))?;
        let response = self.client.get(url).send().await.map_err(|e| read_error(reason(&e)))?;
        match response.status() {
            StatusCode::NOT_FOUND => return Ok(None),
            StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED => {
                let cause = "access denied. Pass an administrator's token with --kuma-token-file, \
                    or connect from Kuma's own host";
                return Err(read_error(cause.to_owned()));
            }
            status if !status.is_success() => {
                return Err(read_error(format!("server returned {status}")));
            }
            _ => {}
        }
        let body =
            read_body(response, MAX_BYTES).await.map_err(|error| read_error(reason(&error)))?;
        let body = body.ok_or_else(|| read_error(format!("response exceeds {MAX_BYTES} bytes")))?;
        serde_json::from_slice(&body).map(Some).map_err(|error| read_error(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use higuma_serve::axum::extract::{Query, Request};
    use higuma_serve::axum::http::StatusCode;
    use higuma_serve::axum::response::IntoResponse as _;
    use higuma_serve::axum::{Json, Router};

    use super::*;

    #[tokio::test]
    async fn fetches_all_from_read_only_kuma_or_fails() {
        higuma_serve::install_crypto_provider();
        let response = async |Query(query): Query<BTreeMap<String, String>>, request: Request| {
            let mesh = |name: &str| json!({"type": "Mesh", "name": name});
            let second = query.get("offset").is_some_and(|offset| offset != "0");
            let response = match request.uri().path() {
                "/_resources" => json!({"resources": [
                    {"name": "Mesh", "path": "meshes", "readOnly": true},
                    {"name": "Secret", "path": "secrets", "readOnly": true},
                    {"name": "MeshInsight", "path": "mesh-insights", "readOnly": true}]}),
                "/meshes" if second => json!({"total": 2, "items": [mesh("b")], "next": null}),
                "/meshes" => json!({"total": 2, "items": [mesh("a")], "next": "http://more"}),
                "/secrets" if request.headers().contains_key(AUTHORIZATION) => json!({"items": []}),
                "/secrets" => return StatusCode::FORBIDDEN.into_response(),
                other => panic!("unexpected request for {other}"),
            };
            Json(response).into_response()
        };
        let listener =
            tokio::net::TcpListener::bind((higuma_testkit::loopback(), 0)).await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let server = higuma_serve::HttpServer::new(listener, Router::new().fallback(response));
        let stop = tokio_util::sync::CancellationToken::new();
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(server.run(stop.clone()));
        let denied = fetch_from_kuma(&address, &Trust::default()).await.unwrap_err();
        assert!(denied.contains("--kuma-token-file"), "{denied}");
        let trust = Trust { ca_file: None, token: "admin".to_owned().try_into().ok() };
        let Some(Input::Fetched(source)) = fetch_from_kuma(&address, &trust).await.unwrap() else {
            panic!("expected a fetched source")
        };
        let list: Value = serde_json::from_str(&source.text).unwrap();
        let names: Vec<_> =
            list["items"].as_array().unwrap().iter().map(|item| &item["name"]).collect();
        assert_eq!(names, ["a", "b"]);
        for file in ["kuma.yaml", "https://example.com/kuma.yaml", "-"] {
            assert!(fetch_from_kuma(file, &trust).await.unwrap().is_none(), "{file}");
        }
        stop.cancel();
        tasks.join_next().await.unwrap().unwrap().unwrap();
    }
}
