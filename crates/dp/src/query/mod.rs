//! What the agent tells its zone about Envoy and the application: admin pages, traffic rates and the
//! results of test connections.

mod probe;
mod traffic;

use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures::future::join_all;
use higuma_api::query::{AdminPage, Probe, ProbeResult, QueryError, Reply, encode};
use higuma_model::Capabilities;
use regex::Regex;
use tokio::time::Instant;

use crate::{Admin, AdminAddress, CallError, lock};
use traffic::{Meter, Sample};

/// Limits on an admin page. Compressed, it must fit in an ADS request.
const MAX_PAGE_BYTES: usize = 64 << 20;
const MAX_COMPRESSED_BYTES: usize = 2 << 20;
const COMPRESSION_LEVEL: u8 = 3;
/// Maximum number of connections for one probe.
const MAX_TARGETS: usize = 32;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Matches the value of a header that may be a credential. Envoy itself redacts keys and passwords.
static SECRET_HEADER: LazyLock<Regex> = LazyLock::new(|| {
    let names = "auth|cookie|token|secret|password|credential|key|jwt|session|signature";
    Regex::new(&format!(r#"(?i-u:("key": "[a-z0-9_-]*(?:{names})[a-z0-9_-]*",\s*"(?:raw_)?value": ))"(?:[^"\\]|\\.)*""#))
        .expect("invariant: the pattern is valid")
});

pub(crate) struct Inspector {
    admin: Admin,
    capabilities: Capabilities,
    meter: Mutex<Meter>,
}

fn failed(error: impl std::fmt::Display) -> QueryError {
    QueryError::Failed(format!("Envoy's admin interface: {error}"))
}

fn redact(dump: &str) -> String {
    SECRET_HEADER.replace_all(dump, r#"$1"[redacted]""#).into_owned()
}

impl Inspector {
    pub(crate) fn new(admin: &AdminAddress, capabilities: Capabilities) -> Result<Self, CallError> {
        Ok(Self { admin: Admin::new(admin)?, capabilities, meter: Mutex::default() })
    }

    pub(crate) async fn page(&self, page: AdminPage) -> Reply {
        let path = match page {
            AdminPage::ConfigDump { include_eds: true } => "/config_dump?include_eds",
            AdminPage::ConfigDump { include_eds: false } => "/config_dump",
            AdminPage::Stats => "/stats",
            AdminPage::Clusters => "/clusters",
        };
        let text = self.admin.page(path, MAX_PAGE_BYTES).await.map_err(failed)?;
        // The agent has one thread, which also answers DNS queries.
        let compress = move || {
            miniz_oxide::deflate::compress_to_vec(redact(&text).as_bytes(), COMPRESSION_LEVEL)
        };
        let compressed = tokio::task::spawn_blocking(compress).await.map_err(failed)?;
        if compressed.len() > MAX_COMPRESSED_BYTES {
            return Err(failed(format!(
                "{path} is too large to transfer; read it on the proxy's host"
            )));
        }
        Ok(encode(&BASE64_STANDARD.encode(compressed)))
    }

    pub(crate) async fn probe(&self, Probe { targets, cluster }: &Probe) -> Reply {
        let targets = targets.iter().take(MAX_TARGETS);
        let connections = join_all(targets.map(|target| probe::connect(target, self.capabilities)));
        let (outcomes, sample) = tokio::join!(connections, self.sample(traffic::HEALTH_PAGE));
        let (sample, mut meter) = (sample.map_err(failed)?, lock(&self.meter));
        let is_unhealthy = cluster.as_ref().is_some_and(|cluster| sample.is_unhealthy(cluster));
        Ok(encode(&ProbeResult {
            outcomes,
            rate_limited: meter.rate_limited(&sample),
            is_unhealthy,
        }))
    }

    /// Waits until a traffic report is due, and returns it.
    pub(crate) async fn next_report(&self) -> String {
        loop {
            let due = lock(&self.meter).schedule(Instant::now(), SAMPLE_INTERVAL);
            tokio::time::sleep_until(due).await;
            let sample = self.sample(traffic::TRAFFIC_PAGE).await;
            if let Some(report) = sample.ok().and_then(|sample| lock(&self.meter).record(sample)) {
                return report;
            }
        }
    }

    async fn sample(&self, path: &str) -> Result<Sample, CallError> {
        Ok(Sample::parse(&self.admin.page(path, MAX_PAGE_BYTES).await?, Instant::now()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redacts_credentials_in_headers() {
        let header = |name: &str, value: &str| {
            format!("{{\n \"key\": \"{name}\",\n \"value\": \"{value}\"\n}}")
        };
        for name in ["authorization", "X-Api-Key", "x-auth-token", "cookie"] {
            assert_eq!(redact(&header(name, r#"a \"b\" c"#)), header(name, "[redacted]"));
        }
        assert_eq!(redact(&header("x-version", "v2")), header("x-version", "v2"));
    }
}
