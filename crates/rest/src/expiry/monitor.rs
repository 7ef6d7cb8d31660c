//! The expiry metric, and the reminders in the log.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::printable;
use higuma_serve::{Metrics, Tasks};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use tokio::time::Instant;

use super::{CredentialKind, all};
use crate::api::{Api, now};

/// A check parses every CA certificate, so it does not run on every change.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const REPEAT_AFTER: Duration = Duration::from_hours(24);

/// Exports `higuma_credential_expiry_timestamp_seconds`, and logs each credential that is about to
/// expire once a day and when it does.
pub fn monitor(api: &Arc<Api>, metrics: &Metrics, tasks: &mut Tasks) {
    metrics.register(|registry| registry.register_collector(Box::new(Gauges(api.clone()))));
    let (api, stop) = (api.clone(), tasks.token());
    tasks.spawn("credential expiry", async move {
        let mut logged = BTreeMap::new();
        loop {
            remind(&api, &mut logged);
            if stop.run_until_cancelled(tokio::time::sleep(CHECK_INTERVAL)).await.is_none() {
                return Ok(());
            }
        }
    });
}

fn remind(api: &Api, logged: &mut BTreeMap<String, Instant>) {
    use CredentialKind::{ControlPlaneCa, ControlPlaneCertificate};
    let before = std::mem::take(logged);
    let mut all = all(api);
    // The task that reloads TLS files logs their expiry itself.
    all.retain(|expiry| !matches!(expiry.kind, ControlPlaneCa | ControlPlaneCertificate));
    for warning in all.iter().filter_map(|expiry| expiry.warning(now())) {
        let recent = before.get(&warning).copied().filter(|at| at.elapsed() < REPEAT_AFTER);
        if recent.is_none() {
            tracing::warn!("{}", printable(&warning));
        }
        logged.insert(warning, recent.unwrap_or_else(Instant::now));
    }
}

struct Gauges(Arc<Api>);

impl fmt::Debug for Gauges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Gauges")
    }
}

impl Collector for Gauges {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut family = encoder.encode_descriptor(
            "higuma_credential_expiry_timestamp_seconds",
            "When a token, certificate or CA expires, in Unix seconds",
            None,
            MetricType::Gauge,
        )?;
        for expiry in all(&self.0) {
            // These characters would end the label value.
            let name = expiry.name.replace(['"', '\\', '\n'], "_");
            let labels = [("kind", expiry.kind.texts()[0]), ("name", &name)];
            ConstGauge::new(expiry.at).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}
