//! The few things this process asks of its Envoy's admin interface.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use reqwest::{Client, Response, StatusCode, Url};
use serde::Deserialize;

use crate::call::{self, CallError};

/// The admin interface is on this host and answers from Envoy's main thread, which may be busy
/// with a large configuration for a second or two.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// `/ready` answers a word, `/stats` two numbers.
const MAX_ANSWER_BYTES: usize = 64 << 10;
/// Metrics are streamed, so this includes the time that the scraper takes to read them.
const METRICS_TIMEOUT: Duration = Duration::from_secs(30);
const LISTENER_STATS: &str = "/stats?format=json&filter=^listener_manager\\.(lds\\.update_(success|rejected)|workers_started)$";

/// Why an Envoy is not ready, or did not do as it was told.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    #[error("its admin interface: {0}")]
    Call(#[from] CallError),
    #[error("its admin interface answered {0}")]
    Refused(StatusCode),
    /// As Envoy calls the state that it is in.
    #[error("it is {0}")]
    NotLive(String),
    #[error("its stats: {0}")]
    Stats(String),
    #[error("its workers have not started")]
    NoWorkers,
    #[error("it has no listeners from the control plane yet")]
    NoListeners,
    #[error(
        "it refuses listeners, for example because another process has a port of the Dataplane: its log \
         and `higuma inspect dataplanes` name it"
    )]
    RefusesListeners,
}

/// Where Envoy's admin interface listens.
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

/// Envoy's admin interface.
#[derive(Clone, Debug)]
pub struct Admin {
    authority: String,
    client: Client,
}

impl Admin {
    /// The interface at `address`.
    ///
    /// # Errors
    /// An HTTP client could not be made, for lack of some resource of the process.
    pub fn new(address: &AdminAddress) -> Result<Self, CallError> {
        let (socket, authority) = match address {
            AdminAddress::Socket(path) => (Some(path.as_path()), "localhost".to_owned()),
            AdminAddress::Port(address) => (None, address.to_string()),
        };
        Ok(Self { authority, client: call::client(socket, CALL_TIMEOUT)? })
    }

    /// Whether Envoy serves: it is LIVE, its workers run and, if `from_control_plane`, its
    /// listeners were given to it at least once (it also calls itself LIVE when it gave up
    /// waiting for them).
    ///
    /// # Errors
    /// What it waits for.
    pub async fn ready(&self, from_control_plane: bool) -> Result<(), AdminError> {
        let answer = self.get("/ready").await?;
        let live = answer.status().is_success();
        let state = call::body(answer, MAX_ANSWER_BYTES).await?;
        if !live {
            return Err(AdminError::NotLive(String::from_utf8_lossy(&state).trim().to_owned()));
        }
        let body = call::body(self.get(LISTENER_STATS).await?, MAX_ANSWER_BYTES).await?;
        let stats = serde_json::from_slice::<Stats>(&body);
        stats.map_err(|error| AdminError::Stats(error.to_string()))?.listeners(from_control_plane)
    }

    /// Fails health checks by others from now on.
    ///
    /// # Errors
    /// Envoy did not take it.
    pub async fn fail_healthchecks(&self) -> Result<(), AdminError> {
        self.post("/healthcheck/fail").await
    }

    /// Tells connections to end and closes the listeners after the drain time.
    ///
    /// # Errors
    /// Envoy did not take it.
    pub async fn drain_listeners(&self) -> Result<(), AdminError> {
        self.post("/drain_listeners?graceful").await
    }

    /// Envoy's own metrics in Prometheus' format: those whose names match, or all.
    pub(crate) async fn prometheus(
        &self,
        used_only: bool,
        filter: &str,
    ) -> Result<Response, CallError> {
        let asked = [("usedonly", "", used_only), ("filter", filter, !filter.is_empty())];
        let asked = asked.iter().filter(|(.., is_asked)| *is_asked);
        let asked = asked.map(|(name, value, _)| (*name, *value));
        let url = Url::parse_with_params(&self.url("/stats/prometheus"), asked);
        let url = url.expect("invariant: an address makes a URL");
        Ok(self.client.get(url).timeout(METRICS_TIMEOUT).send().await?.error_for_status()?)
    }

    async fn get(&self, path: &str) -> Result<Response, CallError> {
        Ok(self.client.get(self.url(path)).send().await?)
    }

    async fn post(&self, path: &str) -> Result<(), AdminError> {
        let answer = self.client.post(self.url(path)).send().await.map_err(CallError::from)?;
        let status = answer.status();
        if status.is_success() { Ok(()) } else { Err(AdminError::Refused(status)) }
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
    fn listeners(&self, from_control_plane: bool) -> Result<(), AdminError> {
        let value = |name: &str| {
            let stat = self.stats.iter().find(|stat| stat.name == name);
            stat.map_or(0, |stat| stat.value)
        };
        if value("listener_manager.workers_started") == 0 {
            return Err(AdminError::NoWorkers);
        }
        if from_control_plane && value("listener_manager.lds.update_success") == 0 {
            if value("listener_manager.lds.update_rejected") > 0 {
                return Err(AdminError::RefusesListeners);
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
        assert_eq!(none.listeners(false), Err(AdminError::NoWorkers));
        let workers = r#"{"name":"listener_manager.workers_started","value":1}"#;
        let started = stats(&format!(r#"{{"stats":[{workers}]}}"#));
        assert_eq!(started.listeners(false), Ok(()));
        assert_eq!(started.listeners(true), Err(AdminError::NoListeners));
        let lds = r#"{"name":"listener_manager.lds.update_success","value":1}"#;
        assert_eq!(stats(&format!(r#"{{"stats":[{workers},{lds}]}}"#)).listeners(true), Ok(()));
        let refused = r#"{"name":"listener_manager.lds.update_rejected","value":2}"#;
        let given = stats(&format!(r#"{{"stats":[{workers},{refused}]}}"#)).listeners(true);
        assert_eq!(given, Err(AdminError::RefusesListeners));
        let later = stats(&format!(r#"{{"stats":[{workers},{lds},{refused}]}}"#)).listeners(true);
        assert_eq!(later, Ok(()), "an earlier configuration is in force");
    }
}
