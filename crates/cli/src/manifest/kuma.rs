//! What a running Kuma has, by its REST API.

use std::time::Duration;

use reqwest::header::AUTHORIZATION;
use reqwest::redirect::Policy;
use reqwest::{Client, StatusCode, Url};
use serde_json::{Value, json};

use super::fetch::body;
use super::{Input, Source};
use crate::client::call::reason;
use crate::client::trust::{Token, Trust, certificates};

const TIMEOUT: Duration = Duration::from_secs(30);
const PAGE: usize = 1000;
const MAX_PAGES: usize = 100;
const MAX_BYTES: usize = 64 << 20;

/// The resources of the Kuma at an address; none where that is no Kuma's REST API, but a file.
///
/// # Errors
/// It is one, and does not answer for some type.
pub(crate) async fn of_kuma(address: &str, trust: &Trust) -> Result<Option<Input>, String> {
    let Some(url) = Url::parse(address).ok().filter(|url| matches!(url.path(), "" | "/")) else {
        return Ok(None);
    };
    if !matches!(url.scheme(), "http" | "https") {
        return Ok(None);
    }
    let mut client = Client::builder().timeout(TIMEOUT).no_proxy().redirect(Policy::none());
    if let Some(token) = &trust.token {
        Token::may_go_to(std::slice::from_ref(&url))?;
        client = client.default_headers([(AUTHORIZATION, token.header())].into_iter().collect());
    }
    if let Some(file) = &trust.ca_file {
        client = client.tls_certs_only(certificates(file)?);
    }
    let client = client.build().map_err(|error| reason(&error))?;
    let kuma = Kuma { url, client };
    let Some(known) = kuma.get("_resources?").await? else {
        return Err(format!(
            "{address} is no Kuma's REST API: it has no /_resources (Kuma 2.9 and later)"
        ));
    };
    let mut items = Vec::new();
    for kind in known["resources"].as_array().into_iter().flatten() {
        let path = kind["path"].as_str().unwrap_or_default();
        // Not by `readOnly`, which Kuma sets for every kind on Kubernetes and in a federated zone.
        let name = kind["name"].as_str().unwrap_or_default();
        if !name.ends_with("Insight") && name != "Dataplane" && !path.is_empty() {
            items.extend(kuma.list(path).await?);
        }
    }
    let name = format!("Kuma at {}", kuma.url.host_str().unwrap_or_default());
    let text = json!({ "items": items }).to_string();
    Ok(Some(Input::Fetched(Source { name, text })))
}

struct Kuma {
    url: Url,
    client: Client,
}

impl Kuma {
    async fn list(&self, path: &str) -> Result<Vec<Value>, String> {
        let (mut items, mut total) = (Vec::new(), None);
        for _ in 0..MAX_PAGES {
            let page = format!("{path}?size={PAGE}&offset={}&", items.len());
            let page = self.get(&page).await?.unwrap_or_default();
            let Some(found) = page["items"].as_array() else {
                return Err(format!("cannot read {path}: Kuma has this type but returned no list"));
            };
            items.extend_from_slice(found);
            let is_last = found.is_empty() || page["next"].is_null();
            // Pages use offsets, so a concurrent deletion would make us skip a resource.
            let now = page["total"].as_u64();
            if *total.get_or_insert(now) != now || is_last && now > Some(items.len() as u64) {
                return Err(format!(
                    "the list of {path} is incomplete or changed while it was read: try again"
                ));
            }
            if is_last {
                return Ok(items);
            }
        }
        Err(format!("{path}: there are more than {}", PAGE * MAX_PAGES))
    }

    /// None where there is no such path.
    async fn get(&self, path: &str) -> Result<Option<Value>, String> {
        let shown = path.split('?').next().unwrap_or_default();
        let failed = |why: String| format!("cannot read {}{shown}: {why}", self.url);
        let url =
            self.url.join(path.trim_end_matches(['?', '&'])).map_err(|e| failed(e.to_string()))?;
        let answer = self.client.get(url).send().await.map_err(|e| failed(reason(&e)))?;
        match answer.status() {
            StatusCode::NOT_FOUND => return Ok(None),
            StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED => {
                let why = "access denied. Pass an administrator's token with --kuma-token-file, or connect from \
                           Kuma's own host";
                return Err(failed(why.to_owned()));
            }
            status if !status.is_success() => return Err(failed(format!("it answered {status}"))),
            _ => {}
        }
        let body = body(answer, MAX_BYTES).await.map_err(|error| failed(reason(&error)))?;
        let body = body.ok_or_else(|| failed(format!("it is larger than {MAX_BYTES} bytes")))?;
        serde_json::from_slice(&body).map(Some).map_err(|error| failed(error.to_string()))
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
    async fn a_read_only_kuma_is_read_completely_or_not_at_all() {
        higuma_serve::install_crypto_provider();
        let answer = async |Query(query): Query<BTreeMap<String, String>>, request: Request| {
            let mesh = |name: &str| json!({"type": "Mesh", "name": name});
            let second = query.get("offset").is_some_and(|offset| offset != "0");
            let answer = match request.uri().path() {
                "/_resources" => json!({"resources": [
                    {"name": "Mesh", "path": "meshes", "readOnly": true},
                    {"name": "Secret", "path": "secrets", "readOnly": true},
                    {"name": "MeshInsight", "path": "mesh-insights", "readOnly": true}]}),
                "/meshes" if second => json!({"total": 2, "items": [mesh("b")], "next": null}),
                "/meshes" => json!({"total": 2, "items": [mesh("a")], "next": "http://more"}),
                "/secrets" if request.headers().contains_key(AUTHORIZATION) => json!({"items": []}),
                "/secrets" => return StatusCode::FORBIDDEN.into_response(),
                other => panic!("{other} is asked for"),
            };
            Json(answer).into_response()
        };
        let listener =
            tokio::net::TcpListener::bind((higuma_testkit::loopback(), 0)).await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let server = higuma_serve::HttpServer::new(listener, Router::new().fallback(answer));
        let stop = tokio_util::sync::CancellationToken::new();
        let mut running = tokio::task::JoinSet::new();
        running.spawn(server.run(stop.clone()));
        let denied = of_kuma(&address, &Trust::default()).await.unwrap_err();
        assert!(denied.contains("--kuma-token-file"), "{denied}");
        let trust = Trust { ca_file: None, token: "admin".to_owned().try_into().ok() };
        let Some(Input::Fetched(source)) = of_kuma(&address, &trust).await.unwrap() else {
            panic!("no Kuma")
        };
        let read: Value = serde_json::from_str(&source.text).unwrap();
        let names: Vec<_> =
            read["items"].as_array().unwrap().iter().map(|one| &one["name"]).collect();
        assert_eq!(names, ["a", "b"]);
        for file in ["kuma.yaml", "https://example.com/kuma.yaml", "-"] {
            assert!(of_kuma(file, &trust).await.unwrap().is_none(), "{file}");
        }
        stop.cancel();
        running.join_next().await.unwrap().unwrap().unwrap();
    }
}
