//! Binding of access logs to one proxy.

use std::hash::{Hash as _, Hasher};
use std::sync::Arc;

use higuma_model::{Key, Kind};
use higuma_policy::capability::is_host_file;
use higuma_policy::plan::{AccessLog, HealthCheck, LogSink, LogSource};
use higuma_policy::{Capability, Selection};

use super::whole::WORKLOAD_LABEL;
use super::{ClusterPlan, Direction, ProxyPlan, Sidecar, policy_key};
use crate::ProxyKind;
use crate::proxy::{Problem, Proxy};
use crate::world::World;

/// Each listener has its own copy of its logs, with the placeholders replaced.
const MAX_LOG_BYTES: usize = 32 << 20;
const LOG_OVERHEAD_BYTES: usize = 256;

/// Returns the size of all fields of a log, including its keys and its filter.
pub(crate) fn log_size(log: &AccessLog) -> usize {
    struct ByteCounter(usize);

    impl Hasher for ByteCounter {
        fn write(&mut self, bytes: &[u8]) {
            self.0 += bytes.len();
        }

        fn finish(&self) -> u64 {
            self.0 as u64
        }
    }

    let mut counter = ByteCounter(LOG_OVERHEAD_BYTES);
    log.hash(&mut counter);
    counter.0
}

fn unwritable(path: &str) -> String {
    format!(
        "access log {path} is skipped, because Envoy cannot open it: create its directory, make it \
         writable and restart the proxy"
    )
}

impl ProxyPlan {
    /// Removes the logs of health checks that the host refuses, or that Envoy cannot open, for which it
    /// would reject their clusters.
    pub(super) fn skip_unwritable_health_logs(&mut self, world: &World, proxy: &Proxy) {
        let mut problems = Vec::new();
        for cluster in &mut self.clusters {
            let Some(check) = &cluster.health_check else { continue };
            let Some(path) = &check.log_path else { continue };
            let reason = if is_host_file(path) && !proxy.host.allows(Capability::Files) {
                "the host refuses files"
            } else if is_host_file(path) && proxy.kind == ProxyKind::Egress {
                "all meshes share an egress's files"
            } else if proxy.unwritable_logs.contains(path) {
                "Envoy cannot open it"
            } else {
                continue;
            };
            let message = format!("health check log {path} is skipped, because {reason}");
            problems.push(Problem::new(&proxy.key, message));

            let health_check =
                Some(Arc::new(HealthCheck { log_path: None, ..HealthCheck::clone(check) }));
            *cluster = world
                .cache()
                .clusters
                .intern(&ClusterPlan { health_check, ..ClusterPlan::clone(cluster) });
        }
        problems.into_iter().for_each(|problem| self.report(problem));
    }
}

impl Sidecar<'_> {
    /// Reports the policies with a log file that Envoy cannot open.
    pub(super) fn report_unwritable_logs(&mut self, target: &higuma_policy::Proxy<'_>) {
        for path in &self.proxy.unwritable_logs {
            for policy in self.mesh.policies.values() {
                let uses_files = policy.capabilities().contains(Capability::Files);
                if uses_files && policy.selects(target) && policy.has_value(path) {
                    let key = policy_key(&self.mesh_name, policy.name());
                    self.plan.report(Problem::skipped(&key, unwritable(path)));
                }
            }
        }
    }

    /// Reports the TrafficLog of an outbound and the Mesh, which defines its backend, if the proxy cannot use that.
    pub(super) fn report_skipped_traffic_log(&mut self, logs: &[AccessLog], selection: &Selection) {
        let obstacle = |log: &AccessLog| match &log.sink {
            sink if !self.proxy.host.allows(Capability::Files) && sink.accesses_host() => {
                let message = "its backend uses a file or the environment, which the host refuses: its \
                    operator can add files to the proxy's --capabilities";
                Some(message.to_owned())
            }
            LogSink::File(path, _) if self.proxy.unwritable_logs.contains(path) => {
                Some(unwritable(path))
            }
            _ => None,
        };
        let Some(message) = &logs.iter().find_map(obstacle) else { return };

        for policy in
            selection.policies().filter(|policy| policy.name().kind == Kind::TrafficLog.name())
        {
            self.plan
                .report(Problem::skipped(&policy_key(&self.mesh_name, policy.name()), message));

            let message = format!("a TrafficLog is skipped: {message}");
            self.plan.report(Problem::skipped(&Key::mesh_resource(&self.mesh_name), message));
        }
    }

    /// Like [`resolve_logs`](Self::resolve_logs), but a reduced plan skips the logs and reports their policies.
    pub(super) fn outbound_logs(
        &mut self,
        logs: &[AccessLog],
        service: &str,
        selection: &Selection,
    ) -> Vec<AccessLog> {
        let reduction = self.proxy.reduction.as_ref().filter(|_| !logs.is_empty());
        let Some(reduction) = reduction.filter(|reduction| reduction.skips_outbound_logs()) else {
            return self.resolve_logs(logs, service, Direction::Outbound);
        };

        self.plan.exceeds_quota = true;
        for policy in selection.policies() {
            if matches!(policy.name().kind, "MeshAccessLog" | "TrafficLog") {
                let message = format!("not applied to outbounds, because {}", reduction.reason);
                self.plan
                    .report(Problem::skipped(&policy_key(&self.mesh_name, policy.name()), message));
            }
        }
        Vec::new()
    }

    /// Replaces the placeholders in the logs of traffic to `service`, and adds the collectors'
    /// clusters. Logs that this proxy cannot write are reported and skipped.
    pub(super) fn resolve_logs(
        &mut self,
        logs: &[AccessLog],
        service: &str,
        direction: Direction,
    ) -> Vec<AccessLog> {
        if logs.is_empty() {
            return Vec::new();
        }
        let (proxy, networking) = (self.proxy, &self.dataplane.networking);
        let target = self.mesh.proxy(self.world.zone(), &proxy.key, self.dataplane);
        let caller = (self.dataplane.services().next().unwrap_or("unknown"), &*networking.address);
        let source = LogSource {
            mesh: proxy.key.mesh(),
            zone: target.zone,
            workload: target.labels.get(WORKLOAD_LABEL).map_or(target.name, String::as_str),
            destination_service: service,
            caller: (direction == Direction::Outbound).then_some(caller),
        };
        let mut resolved = Vec::new();
        for log in logs {
            if self.log_bytes > MAX_LOG_BYTES {
                let message = format!(
                    "further access logs are rejected, because those of one proxy exceed {MAX_LOG_BYTES} bytes"
                );
                self.plan.report(Problem::skipped(&proxy.key, message));
                self.plan.exceeds_quota = true;
                break;
            }

            let reason = match &log.sink {
                sink if !proxy.host.allows(Capability::Files) && sink.accesses_host() => {
                    "an access log is skipped, because the host refuses files".to_owned()
                }
                LogSink::File(path, _) if proxy.unwritable_logs.contains(path) => unwritable(path),
                LogSink::Tcp(address, _) if !proxy.forwards_logs => {
                    format!("access log to {address} is skipped: a newer `higuma dp` is required")
                }
                _ => {
                    let mut log = log.resolve(&source);
                    self.log_bytes += log_size(&log);
                    if let LogSink::OpenTelemetry { collector, .. } = &mut log.sink {
                        let Some(bound) = self.add_collector(collector) else { continue };
                        *collector = bound;
                    }
                    resolved.push(log);
                    continue;
                }
            };
            self.plan.report(Problem::new(&proxy.key, reason));
        }
        resolved
    }
}
