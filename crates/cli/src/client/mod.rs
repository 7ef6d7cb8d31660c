//! REST API client. Any node of a cluster can serve a request, so servers are tried in order.
//!
//! ```text
//! connect error, or the control plane's 503  ─► no effect: try the next server
//! interrupted, 504, or a proxy's 5xx         ─► outcome unknown: warn, then retry if that is safe
//! any other response                         ─► final
//! ```
//!
//! A retry has the same `Idempotency-Key`, so the write is applied once and returns its original
//! response. A write without a key is not retried unless it is marked as repeatable.

pub(crate) mod address;
pub(crate) mod call;
pub(crate) mod context;
pub(crate) mod kubernetes;
mod local_admin;
pub(crate) mod trust;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use higuma_kubernetes::tunnel::Tunnel;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, ETAG, RETRY_AFTER};
use reqwest::{Response, StatusCode, Url};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use crate::failure::Failure;
use crate::output;
use call::Effect;
use local_admin::{Credential, LocalAdmin};
use trust::{Token, Trust};

pub(crate) use call::{ApiResponse, Attempt, CallError, Rejection, Request};

/// Time to connect before trying the next server. Connecting does not depend on disk latency.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time to retry servers that are reachable but unavailable, unless a third of the request timeout
/// is longer. An election takes about one second; a lost quorum lasts too long to wait for.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between rounds unless the server sends `Retry-After`. Elections finish within hundreds of
/// milliseconds.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum response size. A page of 1,000 resources is a few megabytes.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// A client for the servers of one cluster.
pub(crate) struct Client {
    http: reqwest::Client,
    servers: Vec<Url>,
    /// Timeout for one request across all servers.
    timeout: Duration,
    /// Index of the server that responded last. The next request tries it first.
    preferred: AtomicUsize,
    /// Whether any server has accepted a connection, which shows that the addresses are right.
    has_connected: AtomicBool,
    /// `None` unless the client may authenticate as the local administrator.
    local_admin: Option<LocalAdmin>,
    /// The forwarded ports that `servers` refer to, for a control plane on Kubernetes.
    pub(crate) tunnel: Option<Tunnel>,
    /// Whether to print each request.
    pub(crate) is_verbose: bool,
}

/// The limits of one request's attempts.
struct Retries {
    /// Timeout of one attempt.
    attempt_timeout: Duration,
    /// Time for which failed rounds are repeated.
    timeout: Duration,
    on_unreachable: OnUnreachable,
}

/// What to do when no server can be reached.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnUnreachable {
    Fail,
    /// Retry if a server was reachable earlier, because it may be restarting.
    AwaitRestart,
}

/// The outcome of a request to one server.
enum Outcome {
    Success(ApiResponse),
    Rejected(Rejection),
    /// The request failed and had no effect.
    Failed(String),
    /// The server is temporarily unavailable. The request had no effect.
    Busy(String, Option<Duration>),
    /// The server may have processed the request. This matters only for writes.
    Unknown(String),
    /// A proxy, such as a load balancer, reported an error. It may have forwarded the request.
    ProxyError(String),
}

/// Returns a client builder that loads the system's root certificates only if one of `urls` needs
/// them. A container image may have none.
pub(crate) fn builder<'a>(urls: impl IntoIterator<Item = &'a Url>) -> reqwest::ClientBuilder {
    // A control plane does not listen on `::1`, so any local user could, and would receive tokens in plaintext.
    let localhost = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
    let builder = reqwest::Client::builder().resolve("localhost", localhost);
    match urls.into_iter().any(|url| url.scheme() == "https") {
        true => builder,
        false => builder.tls_certs_only([]),
    }
}

/// Adapts [`higuma_resolver`] to reqwest.
struct Resolver;

impl reqwest::dns::Resolve for Resolver {
    fn resolve(&self, name: reqwest::dns::Name) -> reqwest::dns::Resolving {
        Box::pin(async move {
            // reqwest replaces port 0 with that of the URL.
            let addresses = higuma_resolver::resolve(name.as_str(), 0).await?;
            let addresses: reqwest::dns::Addrs = Box::new(addresses.into_iter());
            Ok(addresses)
        })
    }
}

impl Client {
    pub(crate) fn new(servers: Vec<Url>, timeout: Duration, trust: &Trust) -> Result<Self, String> {
        let mut http = builder(&servers);
        if let Some(token) = &trust.token {
            Token::require_secure_transport(&servers)?;
            http = http.default_headers([(AUTHORIZATION, token.header())].into_iter().collect());
        } else {
            // The local administrator's token must go to the process that listens after it was read. An
            // earlier connection may lead to another user, who had the port during a restart.
            http = http.pool_max_idle_per_host(0);
        }
        if let Some(file) = &trust.ca_file {
            http = http.tls_certs_only(trust::certificates(file)?);
        }
        let http = http
            .connect_timeout(CONNECT_TIMEOUT)
            .dns_resolver(Resolver)
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .user_agent(concat!("higuma/", env!("CARGO_PKG_VERSION")))
            .build()
            .map_err(|error| format!("failed to create HTTP client: {}", call::reason(&error)))?;
        Ok(Self {
            http,
            servers,
            timeout,
            preferred: AtomicUsize::new(0),
            has_connected: AtomicBool::new(false),
            local_admin: None,
            tunnel: None,
            is_verbose: false,
        })
    }

    /// Authenticates as the local administrator of each server whose credential this user can read.
    pub(crate) fn use_local_admin(&mut self) {
        self.local_admin = Some(LocalAdmin::default());
    }

    /// Returns the local administrator's credential for `server`, if this user can read it.
    pub(crate) async fn local_credential(&self, server: &Url) -> Option<Credential> {
        self.find_local_credential(server, self.timeout).await
    }

    async fn find_local_credential(&self, server: &Url, timeout: Duration) -> Option<Credential> {
        self.local_admin.as_ref()?.credential(&self.http, server, timeout).await
    }

    /// Returns the server that responded last.
    pub(crate) fn preferred_server(&self) -> &Url {
        &self.servers[self.preferred.load(Ordering::Relaxed)]
    }

    pub(crate) fn servers(&self) -> &[Url] {
        &self.servers
    }

    /// Sends the request to each server in turn until one responds.
    pub(crate) async fn send(&self, request: &Request) -> Result<ApiResponse, CallError> {
        let retries = Retries {
            attempt_timeout: self.timeout_per_server(),
            timeout: RETRY_TIMEOUT.min(self.timeout),
            on_unreachable: OnUnreachable::Fail,
        };
        self.send_with_retries(request, &retries).await
    }

    /// Like [`send`](Self::send), but retries servers that are unavailable or restarting for at
    /// least `retry_timeout`.
    pub(crate) async fn send_when_available(
        &self,
        request: &Request,
        retry_timeout: Duration,
    ) -> Result<ApiResponse, CallError> {
        let retries = Retries {
            attempt_timeout: self.timeout_per_server(),
            timeout: retry_timeout,
            on_unreachable: OnUnreachable::AwaitRestart,
        };
        self.send_with_retries(request, &retries).await
    }

    /// Like [`send_when_available`](Self::send_when_available), for an operation of many round
    /// trips. An attempt that times out cancels the server's work, so each gets the whole timeout.
    pub(crate) async fn send_slow(
        &self,
        request: &Request,
        retry_timeout: Duration,
    ) -> Result<ApiResponse, CallError> {
        let retries = Retries {
            attempt_timeout: self.timeout,
            timeout: retry_timeout,
            on_unreachable: OnUnreachable::AwaitRestart,
        };
        self.send_with_retries(request, &retries).await
    }

    /// Returns an equal share of the timeout, so that a server that hangs leaves time for the others.
    fn timeout_per_server(&self) -> Duration {
        self.timeout / u32::try_from(self.servers.len()).unwrap_or(1)
    }

    async fn send_with_retries(
        &self,
        request: &Request,
        retries: &Retries,
    ) -> Result<ApiResponse, CallError> {
        let started = Instant::now();
        let deadline = started + self.timeout.max(retries.timeout);
        let retry_timeout = retries.timeout.max(self.timeout / 3);
        let mut attempts: Vec<Attempt> = Vec::new();
        let mut unknown = false;
        loop {
            attempts.clear();
            let round_started = Instant::now();
            let mut retry_after: Option<Duration> = None;
            for server in self.server_order() {
                let timeout = self.attempt_timeout(request, retries.attempt_timeout, deadline);
                let outcome = self.attempt(&self.servers[server], request, timeout).await;
                if !matches!(outcome, Outcome::Failed(_)) {
                    self.has_connected.store(true, Ordering::Relaxed);
                }
                let is_answered = matches!(outcome, Outcome::Busy(..));
                let reason = match outcome {
                    Outcome::Success(response) => {
                        self.preferred.store(server, Ordering::Relaxed);
                        return Ok(response);
                    }
                    Outcome::Rejected(rejection) => {
                        self.preferred.store(server, Ordering::Relaxed);
                        if unknown {
                            return Err(request.retry_rejected(rejection));
                        }
                        return Err(CallError::Rejected(rejection));
                    }
                    Outcome::Failed(reason) => reason,
                    Outcome::Unknown(reason) if !request.is_write() => reason,
                    Outcome::ProxyError(reason) if !request.is_write() => {
                        retry_after = retry_after.max(Some(RETRY_DELAY));
                        reason
                    }
                    Outcome::Busy(reason, delay) => {
                        retry_after = retry_after.max(Some(delay.unwrap_or(RETRY_DELAY)));
                        reason
                    }
                    Outcome::Unknown(reason) | Outcome::ProxyError(reason)
                        if request.effect == Effect::SingleWrite =>
                    {
                        let server = address::display(&self.servers[server]);
                        attempts.push(Attempt { server, reason, is_answered });
                        return Err(request.outcome_unknown(attempts));
                    }
                    Outcome::Unknown(reason) | Outcome::ProxyError(reason) => {
                        unknown = true;
                        retry_after = retry_after.max(Some(RETRY_DELAY));
                        let server = address::display(&self.servers[server]);
                        output::note(format!(
                            "warning: {} at {server}: outcome unknown ({reason}); retrying, \
                             which is safe",
                            request.summary()
                        ));
                        reason
                    }
                };
                let server = address::display(&self.servers[server]);
                attempts.push(Attempt { server, reason, is_answered });
            }
            if retries.on_unreachable == OnUnreachable::AwaitRestart
                && self.has_connected.load(Ordering::Relaxed)
            {
                retry_after = retry_after.max(Some(RETRY_DELAY));
            }
            let delay = retry_after.unwrap_or(RETRY_TIMEOUT).min(Duration::from_secs(1));
            // A round that is cut short would turn "nothing was changed" into an unknown outcome.
            let has_time = Instant::now() + delay + round_started.elapsed() < deadline;
            if retry_after.is_none() || !has_time || started.elapsed() + delay > retry_timeout {
                return Err(match unknown {
                    true => request.outcome_unknown(attempts),
                    false => request.unavailable(attempts),
                });
            }
            tokio::time::sleep(delay).await;
        }
    }

    /// Sends the request and parses the response.
    pub(crate) async fn fetch<T: DeserializeOwned>(&self, request: &Request) -> Result<T, Failure> {
        serde_json::from_value(self.send(request).await?.body).map_err(|error| {
            Failure::error(format!("{}: invalid response: {error}", request.summary()))
        })
    }

    /// Sends the request to one server, without retries. Used to read per-server status.
    pub(crate) async fn send_to(
        &self,
        server: &Url,
        request: &Request,
    ) -> Result<ApiResponse, String> {
        match self.attempt(server, request, self.timeout).await {
            Outcome::Success(response) => Ok(response),
            Outcome::Rejected(rejection) => Err(rejection.to_string()),
            Outcome::Failed(reason)
            | Outcome::Busy(reason, _)
            | Outcome::Unknown(reason)
            | Outcome::ProxyError(reason) => Err(reason),
        }
    }

    fn server_order(&self) -> impl Iterator<Item = usize> {
        let (first, n) = (self.preferred.load(Ordering::Relaxed), self.servers.len());
        (0..n).map(move |i| (first + i) % n)
    }

    /// Returns a server's `share` of the total timeout, capped at the remaining time.
    fn attempt_timeout(&self, request: &Request, share: Duration, deadline: Instant) -> Duration {
        if request.is_slow {
            return self.timeout;
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        share.min(remaining).max(RETRY_DELAY)
    }

    /// Sends a request to one server, as its local administrator if possible. `body_timeout` also
    /// covers reading the response.
    async fn execute(
        &self,
        server: &Url,
        request: &Request,
        body_timeout: Option<Duration>,
    ) -> reqwest::Result<Response> {
        let started = Instant::now();
        let timeout = body_timeout.unwrap_or(self.timeout);
        let send = |credential: Option<&Credential>| {
            let mut builder = self.build_request(server, request, credential);
            if let Some(timeout) = body_timeout {
                builder = builder.timeout(timeout.saturating_sub(started.elapsed()));
            }
            builder.send()
        };

        // If the server hangs, the request itself reports that.
        let credential = self.find_local_credential(server, timeout / 4).await;
        let response = send(credential.as_ref()).await?;
        let Some(local_admin) = &self.local_admin else { return Ok(response) };
        if response.status() != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }

        // The server may have started since the lookup. The rejected request had no effect.
        local_admin.forget(server);
        let current = self.find_local_credential(server, timeout / 2).await;
        if current == credential {
            return Ok(response);
        }
        send(current.as_ref()).await
    }

    fn build_request(
        &self,
        server: &Url,
        request: &Request,
        credential: Option<&Credential>,
    ) -> reqwest::RequestBuilder {
        let server = credential.map_or(server, |credential| &credential.server);
        let mut builder = self.http.request(request.method.clone(), request.url(server));
        if let Some(credential) = credential {
            builder = builder.header(AUTHORIZATION, credential.token.header());
        }
        for (name, value) in &request.headers {
            // Passed as bytes because a reason may contain non-ASCII text.
            builder = builder.header(*name, value.as_bytes());
        }
        // The local administrator has no name, so the history records the login name.
        let login = ["SUDO_USER", "USER"].into_iter().find_map(|name| std::env::var(name).ok());
        if let Some(login) =
            login.filter(|it| request.is_write() && it.bytes().all(|byte| byte.is_ascii_graphic()))
        {
            builder = builder.header("higuma-login", login);
        }
        if let Some(key) = &request.key {
            builder = builder.header("idempotency-key", key);
        }
        match &request.body {
            Some(body) => builder.json(body),
            None => builder,
        }
    }

    /// Opens a streaming response on the first available server and returns it with that server's
    /// version. Each call starts at the next server.
    pub(crate) async fn open_stream(
        &self,
        request: &Request,
    ) -> Result<(Response, Option<u64>), CallError> {
        let mut attempts = Vec::new();
        for server in self.server_order() {
            self.preferred.store((server + 1) % self.servers.len(), Ordering::Relaxed);
            let url = &self.servers[server];
            let result = tokio::time::timeout(self.timeout, self.execute(url, request, None)).await;
            let mut is_answered = matches!(result, Ok(Ok(_)));
            let reason = match result {
                Ok(Ok(response)) => {
                    let head = ResponseHead::from_response(&response);
                    if head.status.is_success() {
                        return Ok((response, head.version));
                    }
                    let body = read_body(response).await.unwrap_or_default();
                    match head.outcome(url, body) {
                        Outcome::Rejected(rejection) => return Err(CallError::Rejected(rejection)),
                        Outcome::Busy(reason, _)
                        | Outcome::Failed(reason)
                        | Outcome::Unknown(reason) => reason,
                        Outcome::ProxyError(reason) => {
                            is_answered = false;
                            reason
                        }
                        Outcome::Success(_) => "response stream closed".to_owned(),
                    }
                }
                Ok(Err(error)) => describe_connect_error(&error),
                Err(_) => format!("no response within {:.1?}", self.timeout),
            };
            attempts.push(Attempt { server: address::display(url), reason, is_answered });
        }
        Err(request.unavailable(attempts))
    }

    async fn attempt(&self, server: &Url, request: &Request, timeout: Duration) -> Outcome {
        // A slow first lookup must not use up the connect timeout. The request reports a failed one.
        if let Some(host) = server.domain() {
            let lookup = higuma_resolver::resolve(host, 0);
            drop(tokio::time::timeout(timeout, lookup).await);
        }

        let started = Instant::now();
        let result = self.execute(server, request, Some(timeout)).await;
        if self.is_verbose {
            let status = result.as_ref().map_or_else(call::reason, |it| it.status().to_string());
            let (method, url) = (&request.method, request.url(server));
            output::note(format!("{method} {url}: {status} in {:.0?}", started.elapsed()));
        }
        let response = match result {
            Ok(response) => response,
            Err(error) if error.is_connect() => {
                return Outcome::Failed(describe_connect_error(&error));
            }
            Err(error) if error.is_timeout() => {
                return Outcome::Unknown(format!("no response within {timeout:.1?}"));
            }
            Err(error) => {
                let reason = call::reason(&error);
                return match trust::hint(&reason) {
                    Some(_) => Outcome::Failed(describe_connect_error(&error)),
                    None => Outcome::Unknown(reason),
                };
            }
        };
        let head = ResponseHead::from_response(&response);
        let body = match read_body(response).await {
            Ok(body) => body,
            Err(reason) => return Outcome::Unknown(reason),
        };
        if head.status.is_success() && request.decoding == call::Decoding::Text {
            return head.success(String::from_utf8_lossy(&body).into());
        }

        let is_timeout = head.status == StatusCode::GATEWAY_TIMEOUT;
        match head.outcome(server, body) {
            Outcome::Unknown(reason) if is_timeout && !request.is_write() => {
                Outcome::Busy(reason, None)
            }
            outcome => outcome,
        }
    }
}

/// Describes a connection error, with a hint if the cause is known.
fn describe_connect_error(error: &reqwest::Error) -> String {
    let reason = call::reason(error);
    let role = match error.url().and_then(Url::port) {
        Some(5678) => Some("port 5678 is for proxies; the REST API is on 5681, or 5682 for HTTPS"),
        Some(5684) => Some("port 5684 is for Raft; the REST API is on 5681, or 5682 for HTTPS"),
        Some(5685) => Some("port 5685 is for zones; the REST API is on 5681, or 5682 for HTTPS"),
        _ => None,
    };
    match role.or_else(|| trust::hint(&reason)) {
        Some(hint) => format!("{hint} ({reason})"),
        None => reason,
    }
}

/// The status and relevant headers of a response.
struct ResponseHead {
    status: StatusCode,
    version: Option<u64>,
    modified_at: Option<u64>,
    retry_after: Option<Duration>,
    is_text: bool,
}

impl ResponseHead {
    fn from_response(response: &Response) -> Self {
        let text = |name: &str| response.headers().get(name)?.to_str().ok().map(str::to_owned);
        let number = |text: String| text.trim_matches('"').parse().ok();
        Self {
            status: response.status(),
            version: text("x-higuma-version").and_then(number),
            modified_at: text(ETAG.as_str()).and_then(number),
            retry_after: text(RETRY_AFTER.as_str()).and_then(number).map(Duration::from_secs),
            is_text: text(CONTENT_TYPE.as_str()).is_some_and(|kind| kind.starts_with("text/plain")),
        }
    }

    fn success(&self, body: Value) -> Outcome {
        let Self { status, version, modified_at, .. } = *self;
        let created = status == StatusCode::CREATED;
        Outcome::Success(ApiResponse { created, version, modified_at, body })
    }

    fn outcome(self, server: &Url, body: Vec<u8>) -> Outcome {
        let text = String::from_utf8_lossy(&body);
        let json: Option<Value> = serde_json::from_slice(&body).ok();
        if self.status.is_success() {
            let plain = || self.is_text.then(|| Value::from(&*text));
            let Some(body) = json.or_else(plain) else {
                return Outcome::Unknown(
                    "response is not JSON; check that the server is a control plane".to_owned(),
                );
            };
            return self.success(body);
        }
        let rejection =
            Rejection::parse(self.status, json.as_ref(), &text, address::display(server));
        let is_api_error = json.is_some_and(|body| body["type"] == "/std-errors");
        if self.status.is_server_error() && !is_api_error {
            return Outcome::ProxyError(rejection.to_string());
        }

        match self.status {
            StatusCode::SERVICE_UNAVAILABLE => Outcome::Busy(rejection.detail, self.retry_after),
            StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT => {
                Outcome::Unknown(rejection.detail)
            }
            _ => Outcome::Rejected(rejection),
        }
    }
}

async fn read_body(mut response: Response) -> Result<Vec<u8>, String> {
    let mut body = Vec::new();
    loop {
        match response.chunk().await {
            Ok(None) => return Ok(body),
            Ok(Some(chunk)) if body.len() + chunk.len() <= MAX_RESPONSE_BYTES => {
                body.extend_from_slice(&chunk);
            }
            Ok(Some(_)) => return Err(format!("response exceeds {MAX_RESPONSE_BYTES} bytes")),
            Err(error) => return Err(call::reason(&error)),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
