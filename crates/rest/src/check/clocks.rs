//! Compares the clocks of the members and of the zones' replicas with this node's.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use higuma_api::check::{Finding, Status};
use higuma_model::{Role, Timestamp};
use higuma_serve::pki::CLOCK_SKEW;

use super::{HealthReply, finding};
use crate::api::Api;

const MINUTE_MS: u64 = 60_000;

/// The skew from which the check fails. Certificates tolerate twice as much, and the clocks of two
/// nodes can be wrong in opposite directions.
const FAILING_SKEW_MINUTES: u64 = CLOCK_SKEW.as_secs() / 60 / 2;

/// Reports each clock that is off by a minute or more. `period` is the local time during which all
/// of them were read.
pub(super) fn check(
    api: &Api,
    cluster: &higuma_store::Cluster,
    zones: &BTreeMap<String, HealthReply>,
    period: &RangeInclusive<Timestamp>,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (id, time) in cluster.wall_times() {
        findings.extend(compare(&format!("node {id}"), time, cluster.node, period));
    }
    // A zone's replicas are the members of its own cluster.
    if api.role != Role::Global {
        return findings;
    }

    for (zone, health) in zones {
        let Ok(health) = health else { continue };
        for (id, time) in &health.replica_times {
            let replica = format!("replica {id} of zone {zone}");
            findings.extend(compare(&replica, Timestamp(*time), cluster.node, period));
        }
    }
    findings
}

fn compare(
    peer: &str,
    time: Timestamp,
    local_node: u64,
    period: &RangeInclusive<Timestamp>,
) -> Option<Finding> {
    let nearest = time.max(*period.start()).min(*period.end());
    let skew_ms = time.0.abs_diff(nearest.0);
    if skew_ms < MINUTE_MS {
        return None;
    }

    let minutes = skew_ms.saturating_add(MINUTE_MS / 2) / MINUTE_MS;
    let direction = if time > nearest { "ahead of" } else { "behind" };
    let message =
        format!("the clock of {peer} is {minutes} min {direction} that of node {local_node}");
    let status = if minutes < FAILING_SKEW_MINUTES { Status::Warning } else { Status::Fail };
    Some(finding(status, message, "synchronize the clocks, for example with NTP"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compare_at(seconds: i64) -> Option<Finding> {
        let period = Timestamp(0)..=Timestamp(10_000);
        compare("node 2", Timestamp(seconds.saturating_mul(1000)), 1, &period)
    }

    #[test]
    fn slow_response_is_not_skew() {
        assert!(compare_at(69).is_none());
        assert!(compare_at(-59).is_none());
    }

    #[test]
    fn status_depends_on_size_of_skew() {
        let small = compare_at(-120).unwrap();
        assert_eq!(small.status, Status::Warning);
        assert_eq!(small.message, "the clock of node 2 is 2 min behind that of node 1");

        for seconds in [3_600, -3_600, i64::MAX, i64::MIN] {
            assert_eq!(compare_at(seconds).unwrap().status, Status::Fail, "{seconds}");
        }
    }
}
