//! Derives traffic rates from Envoy's counters. An idle proxy reports nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use higuma_api::insight::Rates;
use higuma_api::query::{ClusterTraffic, MAX_TRAFFIC_BYTES, TRAFFIC_INTERVAL, encode};
use tokio::time::Instant;

pub(super) const TRAFFIC_PAGE: &str = "/stats?usedonly&filter=\\.(rate_limited|upstream_(rq_(completed|5xx|204|403|429|timeout|per_try_timeout)\
    |cx_(total|active|connect_fail|none_healthy)))$";
pub(super) const HEALTH_PAGE: &str =
    "/stats?usedonly&filter=\\.(rate_limited|membership_(total|healthy|degraded))$";

/// The values of one cluster.
#[derive(Debug, Clone, Default)]
struct Counters {
    requests: u64,
    failed_requests: u64,
    no_content: u64,
    timeouts: u64,
    connections: u64,
    failed_connections: u64,
    open: u64,
    endpoints: u64,
    usable_endpoints: u64,
    /// Requests by the zone that answered.
    zones: BTreeMap<String, u64>,
}

pub(super) struct Sample {
    at: Instant,
    clusters: BTreeMap<String, Counters>,
    rate_limited: u64,
}

impl Sample {
    /// Parses lines such as `cluster.NAME.upstream_rq_completed: 7`. Names contain no dots.
    pub(super) fn parse(page: &str, at: Instant) -> Self {
        let mut sample = Self { at, clusters: BTreeMap::new(), rate_limited: 0 };
        let lines = page.lines().filter_map(|line| line.rsplit_once(": "));
        for (name, value) in
            lines.filter_map(|(name, value)| Some((name, value.parse::<u64>().ok()?)))
        {
            sample.rate_limited += if name.ends_with(".rate_limited") { value } else { 0 };
            let Some((cluster, stat)) =
                name.strip_prefix("cluster.").and_then(|it| it.split_once('.'))
            else {
                continue;
            };
            let counters = sample.clusters.entry(cluster.to_owned()).or_default();
            *match stat.split('.').collect::<Vec<_>>()[..] {
                ["upstream_rq_completed"] => &mut counters.requests,
                ["upstream_rq_5xx" | "upstream_rq_403" | "upstream_rq_429"] => {
                    &mut counters.failed_requests
                }
                ["upstream_rq_204"] => &mut counters.no_content,
                ["upstream_rq_timeout" | "upstream_rq_per_try_timeout"] => &mut counters.timeouts,
                ["upstream_cx_total"] => &mut counters.connections,
                ["upstream_cx_connect_fail" | "upstream_cx_none_healthy"] => {
                    &mut counters.failed_connections
                }
                ["upstream_cx_active"] => &mut counters.open,
                ["membership_total"] => &mut counters.endpoints,
                ["membership_healthy" | "membership_degraded"] => &mut counters.usable_endpoints,
                ["zone", _, zone, "upstream_rq_completed"] => {
                    counters.zones.entry(zone.to_owned()).or_default()
                }
                _ => continue,
            } += value;
        }
        sample
    }

    pub(super) fn is_unhealthy(&self, cluster: &str) -> bool {
        self.clusters.get(cluster).is_some_and(|it| it.endpoints > 0 && it.usable_endpoints == 0)
    }

    /// Returns the traffic of each cluster since an earlier sample, the busiest first.
    fn since(&self, earlier: &Self) -> Vec<ClusterTraffic> {
        let (seconds, none) = ((self.at - earlier.at).as_secs_f64().max(1.0), Counters::default());
        let rate = |count: u64| (count as f64 / seconds * 100.0).ceil() / 100.0;
        let is_service =
            |name: &str| !name.starts_with("localhost_") && !name.starts_with("control-plane");
        let all = self.clusters.iter().filter(|(name, _)| is_service(name)).map(|(name, now)| {
            let before = earlier.clusters.get(name).unwrap_or(&none);
            let delta = |value: fn(&Counters) -> u64| value(now).saturating_sub(value(before));
            let failed = delta(|it| it.failed_connections);
            // A cluster counts a request that ends with a timeout as a 204, so that it ejects no instance.
            let timed_out = delta(|it| it.timeouts).min(delta(|it| it.no_content));
            // The connections of an HTTP cluster are pooled, and say nothing about its use.
            let rates = match now.requests {
                0 => Rates {
                    connections: rate(delta(|it| it.connections).max(failed)),
                    open: now.open as f64,
                    errors: rate(failed),
                    requests: 0.0,
                },
                _ => Rates {
                    requests: rate(delta(|it| it.requests)),
                    errors: rate(delta(|it| it.failed_requests) + timed_out),
                    ..Rates::default()
                },
            };
            let zones =
                now.zones.iter().filter(|(zone, count)| before.zones.get(*zone) != Some(count));
            ClusterTraffic {
                cluster: name.clone(),
                zones: zones.map(|(zone, _)| zone.clone()).collect(),
                rates,
            }
        });
        let mut all: Vec<_> = all.filter(|traffic| traffic.rates.volume() > 0.0).collect();
        all.sort_by(|a, b| b.rates.volume().total_cmp(&a.rates.volume()));
        all
    }
}

/// Decides when to report: at an interval while there is traffic, and sooner if a destination or its
/// errors are new.
#[derive(Default)]
pub(super) struct Meter {
    due: Option<Instant>,
    /// The sample at the start of the current interval.
    baseline: Option<Sample>,
    /// The clusters in the last report. Those with errors are listed a second time, with `true`.
    reported: BTreeSet<(String, bool)>,
    /// The number of calls that rate limits rejected, and when that was first seen.
    limited: Option<(u64, Option<Instant>)>,
}

impl Meter {
    /// Returns the time of the next sample. The first is due at once.
    pub(super) fn schedule(&mut self, now: Instant, interval: Duration) -> Instant {
        *self.due.insert(self.due.map_or(now, |last| now.max(last + interval)))
    }

    /// Returns the time since a rate limit last rejected a call, as far as the samples show.
    pub(super) fn rate_limited(&mut self, sample: &Sample) -> Option<Duration> {
        let (count, at) = self.limited.get_or_insert((sample.rate_limited, None));
        if std::mem::replace(count, sample.rate_limited) < sample.rate_limited {
            *at = Some(sample.at);
        }
        at.map(|at| sample.at.saturating_duration_since(at))
    }

    /// Returns a report, if one is due.
    pub(super) fn record(&mut self, sample: Sample) -> Option<String> {
        self.rate_limited(&sample);
        let Some(baseline) = &self.baseline else {
            self.baseline = Some(sample);
            return None;
        };
        let mut traffic = sample.since(baseline);
        let failing =
            traffic.iter().filter(|it| it.rates.errors > 0.0).map(|it| (it.cluster.clone(), true));
        let active: BTreeSet<_> =
            traffic.iter().map(|it| (it.cluster.clone(), false)).chain(failing).collect();
        // Samples are not exactly on time.
        let is_due = sample.at - baseline.at >= TRAFFIC_INTERVAL - Duration::from_secs(1);
        let is_idle = active.is_empty() && self.reported.is_empty();
        if !is_idle && !is_due && active.is_subset(&self.reported) {
            return None;
        }
        (self.baseline, self.reported) = (Some(sample), active);
        let mut bytes = 2;
        traffic.retain(|cluster| {
            bytes += encode(cluster).len() + 1;
            bytes <= MAX_TRAFFIC_BYTES
        });
        (!is_idle).then(|| encode(&traffic))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_timeouts_as_errors_unless_a_retry_succeeds() {
        let start = Instant::now();
        let errors = |stats: &[&str]| {
            let page = format!(
                "cluster.api.upstream_rq_completed: 9\ncluster.api.{}",
                stats.join("\ncluster.api.")
            );
            Sample::parse(&page, start).since(&Sample::parse("", start))[0].rates.errors
        };

        assert_eq!(errors(&["upstream_rq_204: 5", "upstream_rq_timeout: 2"]), 2.0);
        assert_eq!(errors(&["upstream_rq_204: 1", "upstream_rq_per_try_timeout: 4"]), 1.0);
        assert_eq!(
            errors(&["upstream_rq_504: 2", "upstream_rq_5xx: 2", "upstream_rq_timeout: 2"]),
            2.0
        );
    }

    #[test]
    fn reports_new_traffic_at_once_and_idleness_once() {
        let (mut meter, start) = (Meter::default(), Instant::now());
        let mut record = |seconds: u64, requests: u64, errors: u64| {
            let page = format!(
                "cluster.api.upstream_rq_completed: {requests}\ncluster.api.upstream_rq_5xx: {errors}\n\
                 cluster.api.retry.upstream_rq_5xx: 99\ncluster.localhost_80.upstream_rq_completed: {seconds}\n"
            );
            let report =
                meter.record(Sample::parse(&page, start + Duration::from_secs(seconds)))?;
            let report: Vec<ClusterTraffic> = serde_json::from_str(&report).unwrap();
            Some(report.iter().map(|it| (it.rates.requests, it.rates.errors)).collect::<Vec<_>>())
        };
        assert_eq!(record(0, 7, 0), None);
        assert_eq!(record(5, 7, 0), None);
        assert_eq!(record(10, 57, 0), Some(vec![(10.0, 0.0)]));
        assert_eq!(record(15, 107, 0), None);
        assert_eq!(record(20, 157, 10), Some(vec![(10.0, 1.0)]));
        assert_eq!(record(50, 157, 10), Some(vec![]));
        assert_eq!(record(80, 157, 10), None);
    }
}
