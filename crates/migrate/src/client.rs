//! A client for Kuma's REST API. It treats every response as untrusted.

use std::error::Error as _;
use std::net::IpAddr;
use std::time::Duration;

use higuma_api::migration::KumaApi;
use higuma_model::{Key, printable};
use reqwest::header::{AUTHORIZATION, HeaderValue};
use reqwest::redirect::Policy;
use reqwest::{Client, Method, RequestBuilder, StatusCode, Url};
use serde::Deserialize;
use serde::de::{Deserializer, Error as _};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(10);
/// Kuma's maximum.
const PAGE_SIZE: usize = 1000;
/// A typical Dataplane has less than 1 KiB, and a Secret with a key 3 KiB.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// The limits of one list, over all its pages.
const MAX_LIST_BYTES: usize = 64 << 20;
const MAX_LIST_ITEMS: usize = 50_000;
/// Kuma 2.14 has 53.
const MAX_TYPES: usize = 256;
/// The part of Kuma's error message that is reported.
const MAX_DETAIL_CHARS: usize = 300;

/// A failure to use Kuma's REST API. It never contains the token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KumaError {
    #[error("{0}")]
    Settings(String),
    #[error("{request}: {reason}")]
    Unreachable { request: String, reason: String },
    #[error(
        "{request}: access denied. Pass the token of a Kuma administrator with \
         --kuma-token-file, or connect from Kuma's own host"
    )]
    Denied { request: String },
    #[error("{request}: Kuma returned {status}{detail}")]
    Status { request: String, status: StatusCode, detail: String },
    #[error("{request}: invalid response: {reason}")]
    Invalid { request: String, reason: String },
}

/// A client for one Kuma control plane.
#[derive(Debug, Clone)]
pub struct KumaClient {
    url: Url,
    http: Client,
}

#[derive(Deserialize)]
struct Page {
    total: usize,
    items: Vec<JsonText>,
    next: Option<String>,
}

/// Any JSON value, as text. A [`Value`] can take 30 times as much memory.
struct JsonText(String);

impl<'de> Deserialize<'de> for JsonText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut text = serde_json::to_string(&serde_transcode::Transcoder::new(deserializer))
            .map_err(D::Error::custom)?;
        text.shrink_to_fit();
        Ok(Self(text))
    }
}

/// Kuma's error format, which tells its 404 from that of a load balancer.
#[derive(Deserialize)]
struct ErrorBody {
    title: String,
    #[serde(default)]
    details: String,
    #[serde(default)]
    causes: Vec<Cause>,
}

#[derive(Deserialize)]
struct Cause {
    field: String,
    message: String,
}

impl KumaClient {
    /// Returns whether `text` is the URL of a server, as opposed to a path or the URL of a file.
    pub fn is_api_url(text: &str) -> bool {
        Url::parse(text)
            .is_ok_and(|url| matches!(url.scheme(), "http" | "https") && url.path() == "/")
    }

    /// Creates a client without contacting Kuma.
    ///
    /// # Errors
    /// Fails if a setting is malformed, or if the token would be sent in plaintext to another host.
    pub fn new(api: &KumaApi) -> Result<Self, KumaError> {
        let invalid = |reason: &str| KumaError::Settings(reason.to_owned());
        let is_plain = |url: &Url| {
            url.username().is_empty() && url.password().is_none() && url.query().is_none()
        };
        let url =
            Url::parse(&api.url).ok().filter(|url| Self::is_api_url(&api.url) && is_plain(url));
        let url = url.ok_or_else(|| {
            invalid("invalid Kuma URL: expected http://HOST:5681 or https://HOST:5682")
        })?;
        let mut builder = Client::builder().timeout(TIMEOUT).no_proxy().redirect(Policy::none());
        if let Some(token) = &api.token {
            if url.scheme() != "https" && !is_loopback(&url) {
                return Err(invalid(
                    "cannot send Kuma's token in plaintext: use https://HOST:5682",
                ));
            }
            let mut value = HeaderValue::from_str(&format!("Bearer {token}"))
                .map_err(|_| invalid("malformed Kuma token"))?;
            value.set_sensitive(true);
            builder = builder.default_headers([(AUTHORIZATION, value)].into_iter().collect());
        }
        builder = match &api.ca {
            Some(pem) => builder.tls_backend_preconfigured(
                crate::tls::config(pem)
                    .ok_or_else(|| invalid("Kuma's CA file has no PEM certificate"))?,
            ),
            // The system's trust store may be missing, and is not needed.
            None if url.scheme() == "http" => builder.tls_certs_only([]),
            None => builder,
        };
        Ok(Self { url, http: builder.build().map_err(|error| invalid(&reason(&error)))? })
    }

    /// Returns all resources except insights, in the universal format. Dataplanes that change
    /// meanwhile can cause others to be missing or repeated; [`list_json`](Self::list_json) cannot.
    ///
    /// # Errors
    /// Fails if any type cannot be listed completely.
    pub async fn resources(&self) -> Result<Vec<Value>, KumaError> {
        let body = match self.send(self.request(Method::GET, &["_resources"])).await {
            Ok(Some(body)) => body,
            Ok(None) | Err(KumaError::Status { status: StatusCode::NOT_FOUND, .. }) => {
                return Err(self.invalid("_resources", "this is not Kuma 2.9 or later"));
            }
            Err(error) => return Err(error),
        };
        let types: Value =
            serde_json::from_slice(&body).map_err(|error| self.invalid("_resources", error))?;
        let types = types["resources"].as_array().filter(|types| types.len() <= MAX_TYPES);
        let types = types.ok_or_else(|| self.invalid("_resources", "expected a list of types"))?;
        let mut all = Vec::new();
        // `readOnly` is no filter: Kuma sets it for every type on Kubernetes and in federated zones.
        for kind in types {
            let [name, path] = ["name", "path"].map(|key| kind[key].as_str().unwrap_or_default());
            if name == "Dataplane" {
                all.extend(self.pages(path, |item| serde_json::from_str::<Value>(item)).await?.0);
            } else if !name.ends_with("Insight") && !path.is_empty() {
                all.extend(self.list_json(path).await?);
            }
        }
        Ok(all)
    }

    /// Returns the resources at a path such as `dataplanes`, in the universal format.
    ///
    /// # Errors
    /// Fails if the list is incomplete, or changed while it was read.
    pub async fn list_json(&self, path: &str) -> Result<Vec<Value>, KumaError> {
        self.list(path, |item| serde_json::from_str::<Value>(item)).await
    }

    /// Returns the text at a JSON pointer of an optional endpoint, which a gateway may not expose.
    pub(crate) async fn metadata(&self, path: &str, pointer: &str) -> Option<String> {
        let body = self.send(self.request(Method::GET, &[path])).await.ok()??;
        Some(serde_json::from_slice::<Value>(&body).ok()?.pointer(pointer)?.as_str()?.to_owned())
    }

    /// Limits the total time of several requests.
    pub(crate) async fn within<T>(
        &self,
        limit: Duration,
        requests: impl Future<Output = Result<T, KumaError>>,
    ) -> Result<T, KumaError> {
        tokio::time::timeout(limit, requests).await.map_err(|_| KumaError::Unreachable {
            request: self.url.to_string(),
            reason: format!("Kuma did not respond completely within {limit:?}"),
        })?
    }

    /// Like [`pages`](Self::pages), but fails if the list changed while it was read.
    pub(crate) async fn list<T>(
        &self,
        path: &str,
        parse: impl Fn(&str) -> serde_json::Result<T>,
    ) -> Result<Vec<T>, KumaError> {
        let (items, is_stable) = self.pages(path, parse).await?;
        if is_stable { Ok(items) } else { Err(self.changed(path)) }
    }

    pub(crate) fn changed(&self, path: &str) -> KumaError {
        self.invalid(path, "the list is incomplete or changed while it was read; try again")
    }

    /// Returns the resources of a type in all meshes, each converted from JSON by `parse`, and whether
    /// their number stayed the same. Pages use offsets, so a concurrent change can skip or repeat one.
    pub(crate) async fn pages<T>(
        &self,
        path: &str,
        parse: impl Fn(&str) -> serde_json::Result<T>,
    ) -> Result<(Vec<T>, bool), KumaError> {
        let mut is_stable = true;
        let (mut items, mut bytes, mut first_total) = (Vec::new(), 0, None);
        for _ in 0..MAX_LIST_ITEMS / PAGE_SIZE * 2 {
            let mut url = self.url(&[path]);
            url.set_query(Some(&format!("size={PAGE_SIZE}&offset={}", items.len())));
            let body = self.send(self.http.get(url)).await?;
            let body = body.ok_or_else(|| self.invalid(path, "Kuma does not know this type"))?;
            let page: Page =
                serde_json::from_slice(&body).map_err(|error| self.invalid(path, error))?;
            bytes += body.len();
            let count = items.len() + page.items.len();
            if bytes > MAX_LIST_BYTES || page.total.max(count) > MAX_LIST_ITEMS {
                break;
            }
            let is_last = page.items.is_empty() || page.next.is_none();
            is_stable &= *first_total.get_or_insert(page.total) == page.total;
            if is_last && count < page.total {
                return Err(self.changed(path));
            }
            for JsonText(item) in page.items {
                items.push(parse(&item).map_err(|error| self.invalid(path, error))?);
            }
            if is_last {
                return Ok((items, is_stable));
            }
        }
        let reason = format!("the list exceeds {MAX_LIST_ITEMS} items or {MAX_LIST_BYTES} bytes");
        Err(self.invalid(path, reason))
    }

    /// Returns the JSON of a Dataplane, or `None` if Kuma confirms that it does not exist.
    pub(crate) async fn get(&self, key: &Key) -> Result<Option<Vec<u8>>, KumaError> {
        self.send(self.dataplane(Method::GET, key)).await
    }

    pub(crate) async fn put(&self, key: &Key, document: &Value) -> Result<(), KumaError> {
        let response = self.send(self.dataplane(Method::PUT, key).json(document)).await?;
        response.map(drop).ok_or_else(|| self.invalid("meshes", "the mesh does not exist"))
    }

    /// Deletes a Dataplane. Succeeds if it does not exist.
    pub(crate) async fn delete(&self, key: &Key) -> Result<(), KumaError> {
        self.send(self.dataplane(Method::DELETE, key)).await.map(drop)
    }

    pub(crate) fn invalid(&self, path: &str, reason: impl ToString) -> KumaError {
        KumaError::Invalid {
            request: self.url(&[path]).to_string(),
            reason: excerpt(&reason.to_string()),
        }
    }

    fn url(&self, segments: &[&str]) -> Url {
        let mut url = self.url.clone();
        url.path_segments_mut()
            .expect("invariant: an HTTP URL has a path")
            .clear()
            .extend(segments);
        url
    }

    fn request(&self, method: Method, segments: &[&str]) -> RequestBuilder {
        self.http.request(method, self.url(segments))
    }

    fn dataplane(&self, method: Method, key: &Key) -> RequestBuilder {
        self.request(method, &["meshes", key.mesh(), "dataplanes", key.name()])
    }

    /// Returns the body of a successful response, or `None` for Kuma's 404.
    async fn send(&self, request: RequestBuilder) -> Result<Option<Vec<u8>>, KumaError> {
        let built = request.build().map_err(|error| KumaError::Settings(reason(&error)))?;
        let request = format!(
            "{} {}{}",
            built.method(),
            self.url,
            built.url().path().trim_start_matches('/')
        );
        let failed =
            |error| KumaError::Unreachable { request: request.clone(), reason: reason(&error) };
        let mut response = self.http.execute(built).await.map_err(failed)?;
        let (status, mut body) = (response.status(), Vec::new());
        while let Some(chunk) = response.chunk().await.map_err(failed)? {
            if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
                let reason = format!("it exceeds {MAX_RESPONSE_BYTES} bytes");
                return Err(KumaError::Invalid { request, reason });
            }
            body.extend_from_slice(&chunk);
        }
        if status.is_success() {
            return Ok(Some(body));
        }
        match (status, serde_json::from_slice::<ErrorBody>(&body).ok()) {
            (StatusCode::NOT_FOUND, Some(_)) => Ok(None),
            (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => {
                Err(KumaError::Denied { request })
            }
            (_, error) => {
                let detail = error.map(|error| format!(": {}", error.summary()));
                Err(KumaError::Status { request, status, detail: detail.unwrap_or_default() })
            }
        }
    }
}

impl ErrorBody {
    fn summary(&self) -> String {
        let causes = self.causes.iter().map(|it| format!("; {}: {}", it.field, it.message));
        let text = if self.details.is_empty() { &self.title } else { &self.details };
        excerpt(&(text.trim().to_owned() + &causes.collect::<String>()))
    }
}

/// Makes text from Kuma safe to print.
pub(crate) fn excerpt(text: &str) -> String {
    printable(&text.chars().take(MAX_DETAIL_CHARS).collect::<String>()).to_string()
}

fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Returns the root cause of an error.
fn reason(error: &reqwest::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    let text = causes.last().map_or_else(|| error.to_string(), ToString::to_string);
    match text.contains("invalid peer certificate") {
        true => format!("{text}. Pass Kuma's HTTPS certificate or its CA with --kuma-ca-file"),
        false => text,
    }
}
