//! Keeps Envoy within its memory and its open files, by shedding inbound connections.
//!
//! A client has no identity before its handshake, so permissions cannot keep it from opening connections. Near a
//! limit, Envoy's [overload manager] first closes those that are idle or stuck in a handshake, and then rejects new
//! ones. The zone exempts a sidecar's outbound listeners from that rejection.
//!
//! [overload manager]: https://www.envoyproxy.io/docs/envoy/latest/configuration/operations/overload_manager/overload_manager

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::Admin;

const HEAP_MONITOR: &str = "envoy.resource_monitors.fixed_heap";
const CONNECTION_MONITOR: &str = "envoy.resource_monitors.global_downstream_max_connections";

/// The fractions of a limit between which timeouts shrink to [`MIN_TIMEOUT`].
const SCALING_THRESHOLD: f64 = 0.5;
const SATURATION_THRESHOLD: f64 = 0.65;
/// The fraction of the memory limit at which Envoy rejects connections. The rest is for the agent, for the sockets in
/// the kernel, and for what arrives within a [`REFRESH_INTERVAL`].
const REJECTION_THRESHOLD: f64 = 0.7;
/// Enough for a handshake with a distant peer.
const MIN_TIMEOUT: &str = "2s";
const REFRESH_INTERVAL: &str = "0.100s";

const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Below this, Envoy would reject connections without any load.
const MIN_MEMORY_LIMIT: u64 = 32 << 20;
const MAX_KERNEL_FILE_BYTES: u64 = 64 << 10;

/// What one Envoy may use. `None` is unlimited.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) memory_bytes: Option<u64>,
    pub(crate) inbound_connections: Option<u64>,
}

/// Returns the `overloadManager` field of Envoy's bootstrap.
pub(crate) fn manager(limits: Limits) -> Value {
    let mut monitors = Vec::new();
    let mut actions = Vec::new();
    let mut load_shed_points = Vec::new();

    if let Some(bytes) = limits.memory_bytes {
        monitors.push(json!({
            "name": HEAP_MONITOR,
            "typedConfig": {
                "@type": "type.googleapis.com/envoy.extensions.resource_monitors.fixed_heap.v3.FixedHeapConfig",
                "maxHeapSizeBytes": bytes.to_string(),
            },
        }));

        let above = |value: f64| json!([{"name": HEAP_MONITOR, "threshold": {"value": value}}]);
        actions.push(json!({
            "name": "envoy.overload_actions.shrink_heap",
            "triggers": above(SCALING_THRESHOLD),
        }));
        load_shed_points.push(json!({
            "name": "envoy.load_shed_points.tcp_listener_accept",
            "triggers": above(REJECTION_THRESHOLD),
        }));
    }

    // This monitor rejects connections by itself.
    if let Some(count) = limits.inbound_connections {
        monitors.push(json!({
            "name": CONNECTION_MONITOR,
            "typedConfig": {
                "@type": "type.googleapis.com/envoy.extensions.resource_monitors.downstream_connections.v3.DownstreamConnectionsConfig",
                "maxActiveDownstreamConnections": count.to_string(),
            },
        }));
    }

    if !monitors.is_empty() {
        actions.push(reduce_timeouts(&monitors));
    }
    json!({
        "refreshInterval": REFRESH_INTERVAL,
        "resourceMonitors": monitors,
        "actions": actions,
        "loadshedPoints": load_shed_points,
    })
}

fn reduce_timeouts(monitors: &[Value]) -> Value {
    let range =
        json!({"scalingThreshold": SCALING_THRESHOLD, "saturationThreshold": SATURATION_THRESHOLD});
    let triggers = monitors.iter().map(|monitor| json!({"name": monitor["name"], "scaled": range}));
    json!({
        "name": "envoy.overload_actions.reduce_timeouts",
        "triggers": Value::from_iter(triggers),
        "typedConfig": {
            "@type": "type.googleapis.com/envoy.config.overload.v3.ScaleTimersOverloadActionConfig",
            "timerScaleFactors": [
                {"timer": "TRANSPORT_SOCKET_CONNECT", "minTimeout": MIN_TIMEOUT},
                {"timer": "HTTP_DOWNSTREAM_CONNECTION_IDLE", "minTimeout": MIN_TIMEOUT},
            ],
        },
    })
}

/// Logs a warning whenever Envoy has rejected more connections, because Envoy itself only counts them.
pub(crate) async fn report(admin: Admin) -> Infallible {
    let mut previous = Rejections::default();
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        let Ok(current) = admin.rejected_connections().await else { continue };

        if current.for_memory > previous.for_memory {
            tracing::warn!(
                connections = current.for_memory - previous.for_memory,
                "Envoy rejected inbound connections because it is short of memory: stop the client that floods it, or raise its memory limit"
            );
        }
        if current.for_files > previous.for_files {
            tracing::warn!(
                connections = current.for_files - previous.for_files,
                "Envoy rejected inbound connections because it is short of open files: stop the client that floods it, or raise LimitNOFILE or `ulimit -Hn`"
            );
        }
        previous = current;
    }
}

/// The connections that Envoy's current listeners have rejected.
#[derive(Default)]
pub(crate) struct Rejections {
    pub(crate) for_memory: u64,
    pub(crate) for_files: u64,
}

/// Parses `--memory-limit`.
pub(crate) fn parse_memory_limit(text: &str) -> Result<u64, String> {
    let bytes = higuma_serve::flags::byte_size(text)?;
    if bytes < MIN_MEMORY_LIMIT {
        return Err(format!("expected at least {}MiB", MIN_MEMORY_LIMIT >> 20));
    }
    Ok(bytes)
}

/// Returns the bytes that this process can use: the lowest limit of its cgroups, or else the host's memory.
///
/// The crate `sysinfo` can do this too, but needs a newer Rust than this project supports.
pub(crate) fn detect_memory_limit() -> Option<u64> {
    memory_limit_under(Path::new("/"))
}

fn memory_limit_under(root: &Path) -> Option<u64> {
    let read = |path: &Path| higuma_files::read_text(path, MAX_KERNEL_FILE_BYTES).ok();
    let mut limits = Vec::new();

    let cgroups = read(&root.join("proc/self/cgroup")).unwrap_or_default();
    for line in cgroups.lines() {
        let fields = Vec::from_iter(line.splitn(3, ':'));
        let [_, controllers, cgroup] = fields[..] else { continue };
        let Some(hierarchy) = Hierarchy::of(controllers) else { continue };

        // A container can have its own cgroup mounted as the root, so that the longer paths do not exist.
        for ancestor in Path::new(cgroup.trim_start_matches('/')).ancestors() {
            let path = root.join(hierarchy.mount).join(ancestor).join(hierarchy.limit_file);
            limits.extend(read(&path).and_then(|text| text.trim().parse::<u64>().ok()));
        }
    }

    limits.extend(read(&root.join("proc/meminfo")).as_deref().and_then(total_memory));
    limits.into_iter().min()
}

/// Where one version of cgroups keeps memory limits.
struct Hierarchy {
    mount: &'static str,
    limit_file: &'static str,
}

impl Hierarchy {
    /// Takes the second field of a line in `/proc/self/cgroup`, which is empty for version 2.
    fn of(controllers: &str) -> Option<Self> {
        match controllers {
            "" => Some(Self { mount: "sys/fs/cgroup", limit_file: "memory.max" }),
            "memory" => {
                Some(Self { mount: "sys/fs/cgroup/memory", limit_file: "memory.limit_in_bytes" })
            }
            _ => None,
        }
    }
}

fn total_memory(meminfo: &str) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kibibytes: u64 = total.trim().strip_suffix(" kB")?.parse().ok()?;
    kibibytes.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the limit on a host with 4 MiB of memory, and with these paths and contents.
    fn detect(files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        for (path, content) in files.iter().chain(&[("proc/meminfo", "MemTotal:   4096 kB\n")]) {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        memory_limit_under(root.path())
    }

    #[test]
    fn detects_the_limit_of_a_parent_cgroup() {
        let files = [
            ("proc/self/cgroup", "0::/system.slice/dp.service\n"),
            ("sys/fs/cgroup/system.slice/dp.service/memory.max", "max\n"),
            ("sys/fs/cgroup/system.slice/memory.max", "2000\n"),
        ];
        assert_eq!(detect(&files), Some(2000));
    }

    #[test]
    fn detects_the_limit_of_a_container_with_cgroup_v1() {
        let files = [
            ("proc/self/cgroup", "5:cpu:/docker/a\n4:memory:/docker/a\n0::/\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "3000\n"),
        ];
        assert_eq!(detect(&files), Some(3000));
    }

    #[test]
    fn falls_back_to_the_memory_of_the_host() {
        let files = [
            ("proc/self/cgroup", "4:memory:/\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n"),
        ];
        assert_eq!(detect(&files), Some(4 << 20));
        assert_eq!(detect(&[]), Some(4 << 20));
    }
}
