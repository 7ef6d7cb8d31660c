//! Store metrics, collected at scrape time.

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;

use crate::cluster::{ClusterHealth, MemberHealth};
use crate::latency::{BOUNDS_US, LatencyCounts};
use crate::snapshot::Counts as SnapshotCounts;
use crate::store::Store;

/// A Prometheus collector for store and log metrics.
pub struct StoreCollector(Store);

impl std::fmt::Debug for StoreCollector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("StoreCollector")
    }
}

impl Store {
    /// Returns a collector to register with a metrics registry.
    pub fn collector(&self) -> Box<dyn Collector> {
        Box::new(StoreCollector(self.clone()))
    }
}

impl Collector for StoreCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let state = self.0.local_state();
        let bytes = self.0.snapshot().bytes();
        let counts = self.0.log_counts();
        let snapshots = self.0.snapshot_counts();
        let is_leader = u64::from(self.0.leader() == Some(self.0.node()));
        for (name, help, value) in [
            ("version", "Version of the last write applied on this node", state.version),
            ("resources", "Number of stored resources", state.resources),
            ("state_bytes", "Total size of all resources, as counted against the quota", bytes),
            ("raft_term", "Raft term", state.term),
            ("raft_leader", "Whether this node is the Raft leader", is_leader),
            ("raft_last_index", "Index of the last entry in the log", state.last_index),
            ("raft_applied_index", "Index of the last entry applied", state.applied_index),
            ("raft_purged_index", "Index of the last purged log entry", state.purged_index),
            ("disk_low", "Whether this node's disk is nearly full", u64::from(state.disk_low)),
            (
                "snapshot_index",
                "Index of the last entry in the newest snapshot",
                snapshots.last_index,
            ),
        ] {
            let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
            let name = format!("higuma_store_{name}");
            let encoder = encoder.encode_descriptor(&name, help, None, gauge.metric_type())?;
            gauge.encode(encoder)?;
        }
        for (name, help, unit, value) in [
            ("entries", "Entries appended to the log", None, counts.entries),
            ("written", "Bytes written to the log", Some(Unit::Bytes), counts.bytes),
            ("syncs", "Number of log syncs", None, counts.syncs.count()),
        ] {
            let counter = ConstCounter::new(value);
            let name = format!("higuma_store_log_{name}");
            let encoder =
                encoder.encode_descriptor(&name, help, unit.as_ref(), counter.metric_type())?;
            counter.encode(encoder)?;
        }
        encode_snapshots(&mut encoder, &snapshots, state.disk_free)?;
        if let Some(health) = self.0.health() {
            encode_health(&mut encoder, &health)?;
        }
        let writes = self.0.write_latencies();
        for (name, help, counts) in [
            ("log_sync", "Log sync latency", counts.syncs),
            ("write", "Write latency, from arrival at this node until committed", writes),
        ] {
            encode_latencies(&mut encoder, (&format!("higuma_store_{name}"), help), &counts)?;
        }
        Ok(())
    }
}

/// Encodes the leader's view of the members.
fn encode_health(encoder: &mut DescriptorEncoder<'_>, health: &ClusterHealth) -> std::fmt::Result {
    let tolerance = ConstGauge::new(health.failure_tolerance.map_or(-1, i64::from));
    let name = "higuma_store_failure_tolerance";
    let help = "Number of voters that can fail without stopping writes; -1 if writes fail now";
    tolerance.encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;

    let mut encode_members = |name: &str, help: &str, value: fn(&MemberHealth) -> Option<f64>| {
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (id, member) in &health.members {
            if let Some(value) = value(member) {
                let labels = [("member", *id)];
                ConstGauge::new(value).encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    };
    encode_members(
        "higuma_store_member_healthy",
        "Whether the member can help to commit a write and to elect a leader",
        |member| Some(f64::from(member.problem.is_none() && member.unreachable_peers.is_empty())),
    )?;
    encode_members(
        "higuma_store_member_round_trip_seconds",
        "Recent round trip of the leader's heartbeats",
        |member| Some(member.round_trip?.as_secs_f64()),
    )?;
    encode_members(
        "higuma_store_member_sync_seconds",
        "Duration of the member's latest log sync",
        |member| Some(member.sync_time?.as_secs_f64()),
    )
}

fn encode_snapshots(
    encoder: &mut DescriptorEncoder<'_>,
    snapshots: &SnapshotCounts,
    free: u64,
) -> Result<(), std::fmt::Error> {
    for (name, help, value) in [
        ("built", "Snapshots built", snapshots.built),
        ("installed", "Snapshots received from a leader and installed", snapshots.installed),
    ] {
        let counter = ConstCounter::new(value);
        let name = format!("higuma_store_snapshots_{name}");
        let encoder = encoder.encode_descriptor(&name, help, None, counter.metric_type())?;
        counter.encode(encoder)?;
    }
    let free = ConstGauge::new(i64::try_from(free).unwrap_or(i64::MAX));
    let (name, help) = ("higuma_store_disk_free", "Disk space available to this node");
    let unit = Some(&Unit::Bytes);
    free.encode(encoder.encode_descriptor(name, help, unit, free.metric_type())?)?;
    let size = ConstGauge::new(i64::try_from(snapshots.bytes).unwrap_or(i64::MAX));
    let (name, help) = ("higuma_store_snapshot_size", "Size of the newest snapshot");
    let unit = Some(&Unit::Bytes);
    size.encode(encoder.encode_descriptor(name, help, unit, size.metric_type())?)?;
    let build_time = ConstGauge::new(seconds(snapshots.last_build_us));
    let (name, help) = ("higuma_store_snapshot_build", "Duration of the last snapshot build");
    let unit = Some(&Unit::Seconds);
    build_time.encode(encoder.encode_descriptor(name, help, unit, build_time.metric_type())?)
}

/// Encodes per-bucket counts as a cumulative histogram.
fn encode_latencies(
    encoder: &mut DescriptorEncoder<'_>,
    (name, help): (&str, &str),
    counts: &LatencyCounts,
) -> Result<(), std::fmt::Error> {
    let unit = Some(&Unit::Seconds);
    let mut encoder = encoder.encode_descriptor(name, help, unit, MetricType::Histogram)?;
    let bounds = BOUNDS_US.iter().map(|us| seconds(*us)).chain([f64::MAX]);
    let buckets: Vec<(f64, u64)> = bounds.zip(counts.buckets).collect();
    let total = seconds(counts.total_us);
    encoder.encode_histogram::<NoLabelSet>(total, counts.count(), &buckets, None)
}

#[expect(clippy::cast_precision_loss, reason = "2^52 microseconds are 142 years")]
fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}
