//! Keeps Envoy within its memory and its open files, by limiting inbound connections.
//!
//! A client has no identity before its handshake, so permissions cannot keep it from opening connections. At the
//! limit, Envoy's [overload manager] rejects new ones. The zone exempts a sidecar's outbound listeners from that limit.
//!
//! The limit is a count and not the size of the heap. Other owners can enlarge the configuration, and a connection can
//! grow after it is accepted, so a threshold on the heap would reject permitted callers without preventing a crash.
//!
//! [overload manager]: https://www.envoyproxy.io/docs/envoy/latest/configuration/operations/overload_manager/overload_manager

use std::convert::Infallible;
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use serde_json::{Value, json};

use crate::Admin;

const CONNECTION_MONITOR: &str = "envoy.resource_monitors.global_downstream_max_connections";

/// The share of the memory limit for each inbound connection. It covers an unfinished handshake message of
/// 100 KB, but not a parsed certificate with thousands of name attributes, which takes about 1.7 MB.
const BYTES_PER_CONNECTION: u64 = 160 << 10;

const REPORT_INTERVAL: Duration = Duration::from_secs(10);
const MAX_KERNEL_FILE_BYTES: u64 = 64 << 10;

/// Returns how many inbound connections fit in the memory limit that this process had at its start, if any.
pub(crate) fn connections_in_memory() -> Option<u64> {
    static MEMORY_LIMIT: LazyLock<Option<u64>> =
        LazyLock::new(|| memory_limit_under(Path::new("/")));
    MEMORY_LIMIT.map(|bytes| bytes / BYTES_PER_CONNECTION)
}

/// Returns the `overloadManager` field of Envoy's bootstrap.
pub(crate) fn manager(max_connections: u64) -> Value {
    let monitor = json!({
        "name": CONNECTION_MONITOR,
        "typedConfig": {
            "@type": "type.googleapis.com/envoy.extensions.resource_monitors.downstream_connections.v3.DownstreamConnectionsConfig",
            "maxActiveDownstreamConnections": max_connections.to_string(),
        },
    });
    json!({"resourceMonitors": [monitor]})
}

/// Logs the connections that Envoy rejects, and adds them to `total`.
pub(crate) async fn report(admin: Admin, total: Counter) -> Infallible {
    let mut previous = 0;
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        let Ok(current) = admin.rejected_connections().await else { continue };

        // A removed listener takes its count with it.
        let connections = current.saturating_sub(previous);
        previous = current;
        if connections > 0 {
            total.inc_by(connections);
            tracing::warn!(
                connections,
                "Envoy rejected inbound connections beyond its limit: stop the client that floods it, or raise the proxy's \
                 limits of memory and open files, or a sidecar's --max-inbound-connections"
            );
        }
    }
}

/// Returns the lowest memory limit in bytes of this process's cgroups, reading the kernel's files under `root`.
///
/// The crate `sysinfo` can do this too, but needs a newer Rust than this project supports.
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the limit on a host with these paths and contents.
    fn detect(files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        for (path, content) in files {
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
    fn finds_no_limit_outside_a_limited_cgroup() {
        let files = [("proc/self/cgroup", "0::/a\n"), ("sys/fs/cgroup/a/memory.max", "max\n")];
        assert_eq!(detect(&files), None);
        assert_eq!(detect(&[]), None);
    }
}
