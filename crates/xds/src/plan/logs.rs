//! Binding of access logs to one proxy.

use higuma_policy::plan::{AccessLog, LogSink, LogSource};

use super::{ClusterPlan, Direction, Sidecar};
use crate::proxy::Problem;

const WORKLOAD_LABEL: &str = "kuma.io/workload";

impl Sidecar<'_> {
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
            let reason = match &log.sink {
                LogSink::File(path, _) if proxy.unwritable_logs.contains(path) => format!(
                    "access log {path} is skipped, because Envoy cannot open it: create its \
                     directory, make it writable and restart the proxy"
                ),
                LogSink::Tcp(address, _) if !proxy.forwards_logs => {
                    format!("access log to {address} is skipped: a newer `higuma dp` is required")
                }
                sink => {
                    if let LogSink::OpenTelemetry { host, port, .. } = sink {
                        let cluster = ClusterPlan::collector(host, *port);
                        self.plan.clusters.push(self.world.cache().clusters.intern(&cluster));
                    }
                    resolved.push(log.resolve(&source));
                    continue;
                }
            };
            self.plan.report(Problem::new(&proxy.key, reason));
        }
        resolved
    }
}
