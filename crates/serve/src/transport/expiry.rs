//! Certificate expiry metrics and log warnings.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;
use rustls_pki_types::UnixTime;
use tokio::time::Instant;

use super::material::Material;
use super::reload::TlsState;
use super::{Transport, TransportPaths};

/// Remaining lifetime below which a warning is logged. A CA takes longer to replace, because both
/// CAs must first be trusted everywhere.
const CERT_WARNING_SECS: i64 = 7 * DAY;
const CA_WARNING_SECS: i64 = 30 * DAY;
const DAY: i64 = 24 * 60 * 60;

/// Interval between warnings for the same file.
const WARNING_INTERVAL: Duration = Duration::from_hours(24);

/// The time and urgency of the last warning for each file.
#[derive(Default)]
pub(super) struct ExpiryWarnings {
    ca: Option<(Instant, Urgency)>,
    cert: Option<(Instant, Urgency)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Urgency {
    None,
    Soon,
    Expired,
}

fn urgency(remaining: i64, threshold: i64) -> Urgency {
    match remaining {
        ..=0 => Urgency::Expired,
        remaining if remaining < threshold => Urgency::Soon,
        _ => Urgency::None,
    }
}

/// Returns the number of seconds until a Unix timestamp.
fn seconds_until(expiry: i64) -> i64 {
    expiry.saturating_sub(i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX))
}

impl ExpiryWarnings {
    pub(super) fn warn_if_due(&mut self, paths: &TransportPaths, material: &Material) {
        let now = Instant::now();
        if !paths.is_server_only() {
            warn_if_due(
                &mut self.ca,
                &paths.ca,
                (seconds_until(material.ca_expiry), CA_WARNING_SECS),
                now,
            );
        }
        warn_if_due(
            &mut self.cert,
            &paths.cert,
            (seconds_until(material.cert_expiry), CERT_WARNING_SECS),
            now,
        );
    }
}

/// Logs a rate-limited warning if fewer than `threshold` seconds remain.
fn warn_if_due(
    last_warning: &mut Option<(Instant, Urgency)>,
    file: &Path,
    (remaining, threshold): (i64, i64),
    now: Instant,
) {
    let urgency = urgency(remaining, threshold);
    if last_warning.is_some_and(|(at, before)| before == urgency && now < at + WARNING_INTERVAL) {
        return;
    }
    let file = file.display();
    match urgency {
        Urgency::None => {}
        Urgency::Soon => tracing::warn!(
            %file,
            days = remaining / DAY,
            "certificate expires soon; replace the file (no restart needed)"
        ),
        Urgency::Expired => tracing::error!(
            %file,
            "certificate expired; new connections will fail until it is replaced"
        ),
    }
    *last_warning = Some((now, urgency));
}

/// Exports certificate expiry and reload status.
struct TransportCollector(Vec<Arc<TlsState>>);

impl fmt::Debug for TransportCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TransportCollector")
    }
}

/// Returns a metrics collector for all TLS files of a process.
pub(super) fn collector(transports: &[Transport]) -> Box<dyn Collector> {
    let current = transports.iter().map(|transport| transport.current.clone());
    Box::new(TransportCollector(current.collect()))
}

impl Collector for TransportCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let mut expiry = encoder.encode_descriptor(
            "higuma_tls_certificate_expiry",
            "Time until the earliest certificate in the file expires; negative if expired",
            Some(&Unit::Seconds),
            MetricType::Gauge,
        )?;
        let mut files = BTreeMap::new();
        for current in &self.0 {
            let material = current.load();
            files.insert(current.paths.ca.display().to_string(), material.ca_expiry);
            files.insert(current.paths.cert.display().to_string(), material.cert_expiry);
        }
        for (file, not_after) in &files {
            let labels = [("file", file.as_str())];
            ConstGauge::new(seconds_until(*not_after)).encode(expiry.encode_family(&labels)?)?;
        }
        let reload_failed =
            self.0.iter().any(|current| current.reload_failed.load(Ordering::Relaxed));
        let gauge = encoder.encode_descriptor(
            "higuma_tls_files_refused",
            "1 if the changed TLS files are invalid and the previous ones remain in use",
            None,
            MetricType::Gauge,
        )?;
        ConstGauge::new(i64::from(reload_failed)).encode(gauge)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_earlier_for_ca_than_for_certificate() {
        for (remaining, threshold, expected) in [
            (8 * DAY, CERT_WARNING_SECS, Urgency::None),
            (8 * DAY, CA_WARNING_SECS, Urgency::Soon),
            (DAY, CERT_WARNING_SECS, Urgency::Soon),
            (0, CERT_WARNING_SECS, Urgency::Expired),
            (-DAY, CA_WARNING_SECS, Urgency::Expired),
        ] {
            assert_eq!(urgency(remaining, threshold), expected, "{remaining}");
        }
    }

    #[test]
    fn warns_daily_and_on_escalation() {
        let (mut last_warning, mut now) = (None, Instant::now());
        let mut warns = |remaining, now| {
            let before: Option<(Instant, Urgency)> = last_warning;
            warn_if_due(&mut last_warning, Path::new("ca.pem"), (remaining, CA_WARNING_SECS), now);
            before != last_warning
        };
        assert!(warns(DAY, now));
        now += WARNING_INTERVAL / 2;
        assert!(!warns(DAY - 60, now), "already warned 12 hours ago");
        now += WARNING_INTERVAL / 2;
        assert!(warns(60, now));
        assert!(warns(0, now), "certificate expired");
        assert!(!warns(-60, now));
    }
}
