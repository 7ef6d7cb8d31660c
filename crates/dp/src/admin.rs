//! Client for Envoy's admin interface.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use reqwest::{Client, Response, StatusCode, Url};
use serde::Deserialize;

use crate::call::{self, CallError};

/// Envoy serves admin requests on its main thread, which a large update can block for a second or
/// two.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The `/ready` and filtered `/stats` responses are tiny.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// Metrics are streamed, so this includes the time that the scraper takes to read them.
const METRICS_TIMEOUT: Duration = Duration::from_secs(30);
const LISTENER_STATS: &str = "/stats?format=json&filter=^listener_manager\\.(lds\\.update_(success|rejected)|workers_started)$";
/// An inbound's statistics are named after the port of its application.
const INBOUND_CONNECTION_STATS: &str =
    "/stats?format=json&usedonly&filter=^http\\.localhost_[0-9]*\\.downstream_cx_active$";
const INBOUND_PROTOCOL_STATS: &str = "/stats?format=json&usedonly\
    &filter=^http\\.localhost_[0-9]*\\.downstream_cx_(http2|ssl)_active$";
/// These count the requests and TCP connections in progress, and the data that clients have yet to receive.
const WORK_STATS: &str = "/stats?type=Gauges&usedonly\
    &filter=\\.(upstream_rq_(pending_)?active|downstream_cx_tx_bytes_buffered|pending_send_bytes)$";
const UPSTREAM_CONNECTION_STATS: &str = "/stats?type=Gauges&usedonly&filter=\\.upstream_cx_active$";
const REJECTION_STATS: &str = "/stats?format=json&type=Counters&usedonly\
    &filter=^listener\\..*\\.downstream_global_cx_overflow$";
/// Enough for 100,000 clusters.
const MAX_CLUSTER_STATS_BYTES: usize = 32 << 20;
/// Envoy accepts 60 KiB of request headers.
const MAX_URL_BYTES: usize = 48 << 10;

/// A failed admin request, or the reason Envoy is not ready.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    #[error("admin request failed: {0}")]
    Call(#[from] CallError),
    #[error("admin interface returned {0}")]
    Status(StatusCode),
    /// The server state that Envoy reports.
    #[error("server state is {0}")]
    NotLive(String),
    #[error("failed to parse stats: {0}")]
    Stats(String),
    #[error("workers have not started")]
    NoWorkers,
    #[error("no listeners from the control plane yet")]
    NoListeners,
    #[error(
        "listeners were rejected, for example because a Dataplane port is already in use: \
         see the log or `higuma inspect dataplanes`"
    )]
    ListenersRejected,
    #[error(
        "Envoy failed to listen on {0}: stop any other process that uses the port, and see the log"
    )]
    NotListening(SocketAddr),
}

/// The address of Envoy's admin interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminAddress {
    /// A Unix socket that only its owner can use.
    Socket(PathBuf),
    /// A loopback port, which every local user can use.
    Port(SocketAddr),
}

impl From<SocketAddr> for AdminAddress {
    fn from(address: SocketAddr) -> Self {
        Self::Port(address)
    }
}

impl fmt::Display for AdminAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket(path) => path.display().fmt(f),
            Self::Port(address) => address.fmt(f),
        }
    }
}

/// A client for Envoy's admin interface.
#[derive(Clone, Debug)]
pub struct Admin {
    authority: String,
    client: Client,
}

impl Admin {
    /// Creates a client for `address`.
    ///
    /// # Errors
    /// Fails if the process lacks the resources for an HTTP client.
    pub fn new(address: &AdminAddress) -> Result<Self, CallError> {
        let (socket, authority) = match address {
            AdminAddress::Socket(path) => (Some(path.as_path()), "localhost".to_owned()),
            AdminAddress::Port(address) => (None, address.to_string()),
        };
        Ok(Self { authority, client: call::client(socket, CALL_TIMEOUT)? })
    }

    /// Checks that Envoy is LIVE, its workers are running and, if `from_control_plane`, it has
    /// accepted an LDS update. Envoy also reports LIVE after the initial fetch times out.
    ///
    /// # Errors
    /// Returns the first unmet condition.
    pub async fn ready(&self, from_control_plane: bool) -> Result<(), AdminError> {
        let response = self.get("/ready").await?;
        let live = response.status().is_success();
        let state = call::read_body(response, MAX_RESPONSE_BYTES).await?;
        if !live {
            return Err(AdminError::NotLive(String::from_utf8_lossy(&state).trim().to_owned()));
        }
        self.stats(LISTENER_STATS).await?.check_listeners(from_control_plane)
    }

    /// Checks that none of `addresses` was omitted from a partly rejected update. Envoy is ready without them once it has
    /// accepted another. Without a rejection, a missing listener is one that a patch has removed.
    pub(crate) async fn check_listening(&self, addresses: &[SocketAddr]) -> Result<(), AdminError> {
        let stats = self.stats(LISTENER_STATS).await?;
        if stats.value("listener_manager.lds.update_rejected") == 0 {
            return Ok(());
        }

        // Each line is `NAME::ADDRESS`.
        let page = self.page("/listeners", MAX_CLUSTER_STATS_BYTES).await?;
        for address in addresses {
            let suffix = format!("::{address}");
            if !page.lines().any(|line| line.ends_with(&suffix)) {
                return Err(AdminError::NotListening(*address));
            }
        }
        Ok(())
    }

    /// Makes Envoy reopen its access log files before it next writes to them.
    pub(crate) async fn reopen_logs(&self) -> Result<(), AdminError> {
        self.post("/reopen_logs").await
    }

    /// Waits for any response, which shows that Envoy's main thread is not blocked.
    pub(crate) async fn ping(&self) -> Result<(), CallError> {
        call::read_body(self.get("/ready").await?, MAX_RESPONSE_BYTES).await?;
        Ok(())
    }

    /// Returns whether a client has a connection open to an HTTP inbound, other than that of the agent's `metrics_port`.
    pub(crate) async fn has_http_callers(&self, metrics_port: u16) -> Result<bool, AdminError> {
        let scrapes = format!("http.localhost_{metrics_port}.");
        let stats = self.stats(INBOUND_CONNECTION_STATS).await?.stats;
        Ok(stats.iter().any(|stat| stat.value > 0 && !stat.name.starts_with(&scrapes)))
    }

    /// Returns whether the HTTP inbounds have connections with both mTLS and HTTP/2, as those of other proxies do.
    pub(crate) async fn has_proxy_callers(&self) -> Result<bool, AdminError> {
        let stats = self.stats(INBOUND_PROTOCOL_STATS).await?.stats;
        let is_active =
            |suffix| stats.iter().any(|stat| stat.value > 0 && stat.name.ends_with(suffix));
        Ok(is_active("_http2_active") && is_active("_ssl_active"))
    }

    /// Returns whether Envoy has nothing left to forward. It may still have HTTP connections without requests.
    pub(crate) async fn is_idle(&self) -> Result<bool, AdminError> {
        let page = self.page(WORK_STATS, MAX_CLUSTER_STATS_BYTES).await?;
        let is_own = |line: &str| {
            line.starts_with("http.admin.") || line.starts_with("cluster.control-plane")
        };
        Ok(page.lines().all(|line| line.ends_with(": 0") || is_own(line)))
    }

    /// Returns how many connections the current listeners have rejected beyond the limit.
    pub(crate) async fn rejected_connections(&self) -> Result<u64, AdminError> {
        Ok(self.stats(REJECTION_STATS).await?.stats.iter().map(|stat| stat.value).sum())
    }

    /// Returns the number of open upstream connections, by the stat name of their clusters.
    pub(crate) async fn upstream_connections(&self) -> Result<BTreeMap<String, u64>, AdminError> {
        let page = self.page(UPSTREAM_CONNECTION_STATS, MAX_CLUSTER_STATS_BYTES).await?;
        let parse = |line: &str| {
            let (cluster, count) =
                line.strip_prefix("cluster.")?.split_once(".upstream_cx_active: ")?;
            Some((cluster.to_owned(), count.parse().ok()?))
        };
        Ok(page.lines().filter_map(parse).collect())
    }

    /// Overrides runtime values. An empty value removes an override. After an error, some may have changed.
    pub(crate) async fn modify_runtime(
        &self,
        values: &[(String, String)],
    ) -> Result<(), AdminError> {
        let mut remaining = values.iter().peekable();
        while remaining.peek().is_some() {
            let mut url = Url::parse(&self.url("/")).expect("invariant: the admin URL is valid");
            while url.as_str().len() < MAX_URL_BYTES
                && let Some((key, value)) = remaining.next()
            {
                url.query_pairs_mut().append_pair(key, value);
            }
            self.post(&format!("/runtime_modify?{}", url.query().unwrap_or_default())).await?;
        }
        Ok(())
    }

    async fn stats(&self, path: &str) -> Result<Stats, AdminError> {
        let body = call::read_body(self.get(path).await?, MAX_RESPONSE_BYTES).await?;
        serde_json::from_slice(&body).map_err(|error| AdminError::Stats(error.to_string()))
    }

    /// Makes Envoy fail incoming health checks.
    ///
    /// # Errors
    /// Fails if the admin request fails.
    pub async fn fail_healthchecks(&self) -> Result<(), AdminError> {
        self.post("/healthcheck/fail").await
    }

    /// Drains connections and closes the listeners after the drain time.
    ///
    /// # Errors
    /// Fails if the admin request fails.
    pub async fn drain_listeners(&self) -> Result<(), AdminError> {
        self.post("/drain_listeners?graceful").await
    }

    /// Fetches Envoy's metrics in Prometheus format. An empty `filter` selects all.
    pub(crate) async fn prometheus(
        &self,
        used_only: bool,
        filter: &str,
    ) -> Result<Response, CallError> {
        let params = [("usedonly", "", used_only), ("filter", filter, !filter.is_empty())];
        let params = params.iter().filter(|(.., enabled)| *enabled);
        let params = params.map(|(name, value, _)| (*name, *value));
        let url = Url::parse_with_params(&self.url("/stats/prometheus"), params);
        let url = url.expect("invariant: the admin URL is valid");
        Ok(self.client.get(url).timeout(METRICS_TIMEOUT).send().await?.error_for_status()?)
    }

    /// Returns the body of a page, of at most `limit` bytes.
    pub(crate) async fn page(&self, path: &str, limit: usize) -> Result<String, CallError> {
        let body = call::read_body(self.get(path).await?.error_for_status()?, limit).await?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    async fn get(&self, path: &str) -> Result<Response, CallError> {
        Ok(self.client.get(self.url(path)).send().await?)
    }

    async fn post(&self, path: &str) -> Result<(), AdminError> {
        let response = self.client.post(self.url(path)).send().await.map_err(CallError::from)?;
        let status = response.status();
        if status.is_success() { Ok(()) } else { Err(AdminError::Status(status)) }
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.authority)
    }
}

#[derive(Deserialize)]
struct Stats {
    stats: Vec<Stat>,
}

#[derive(Deserialize)]
struct Stat {
    name: String,
    value: u64,
}

impl Stats {
    fn value(&self, name: &str) -> u64 {
        let stat = self.stats.iter().find(|stat| stat.name == name);
        stat.map_or(0, |stat| stat.value)
    }

    fn check_listeners(&self, from_control_plane: bool) -> Result<(), AdminError> {
        if self.value("listener_manager.workers_started") == 0 {
            return Err(AdminError::NoWorkers);
        }
        if from_control_plane && self.value("listener_manager.lds.update_success") == 0 {
            if self.value("listener_manager.lds.update_rejected") > 0 {
                return Err(AdminError::ListenersRejected);
            }
            return Err(AdminError::NoListeners);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_without_listeners_is_not_ready() {
        let stats = |json: &str| serde_json::from_str::<Stats>(json).expect("stats");
        let none = stats(r#"{"stats":[]}"#);
        assert_eq!(none.check_listeners(false), Err(AdminError::NoWorkers));
        let workers = r#"{"name":"listener_manager.workers_started","value":1}"#;
        let started = stats(&format!(r#"{{"stats":[{workers}]}}"#));
        assert_eq!(started.check_listeners(false), Ok(()));
        assert_eq!(started.check_listeners(true), Err(AdminError::NoListeners));
        let lds = r#"{"name":"listener_manager.lds.update_success","value":1}"#;
        assert_eq!(
            stats(&format!(r#"{{"stats":[{workers},{lds}]}}"#)).check_listeners(true),
            Ok(())
        );
        let rejected = r#"{"name":"listener_manager.lds.update_rejected","value":2}"#;
        let result = stats(&format!(r#"{{"stats":[{workers},{rejected}]}}"#)).check_listeners(true);
        assert_eq!(result, Err(AdminError::ListenersRejected));
        let later =
            stats(&format!(r#"{{"stats":[{workers},{lds},{rejected}]}}"#)).check_listeners(true);
        assert_eq!(later, Ok(()), "an earlier configuration is in effect");
    }
}
