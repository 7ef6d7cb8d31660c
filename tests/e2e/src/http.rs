//! HTTP requests that several tests send.

use anyhow::{Context as _, Result};
use higuma_lab::{Endpoint, Exec, Lab, Response, eventually};

/// Every `(workload, upstream service)` route of [`higuma_lab::Topology::demo`].
pub const DEMO_ROUTES: [(&str, &str); 3] =
    [("web", "backend"), ("web", "billing"), ("billing", "backend")];

/// Repeats a GET request until its status is 2xx.
pub async fn wait_for_ok(endpoint: &Endpoint, path: &str) -> Result<Response> {
    let condition = format!("GET {}{path} succeeds", endpoint.address);
    eventually(&condition, || async { endpoint.get(path).await?.ok() }).await
}

/// Waits until a request succeeds on each `(workload, upstream service)` route.
pub async fn wait_for_routes(lab: &Lab, routes: &[(&str, &str)]) -> Result<()> {
    for (workload, service) in routes {
        let result = wait_for_ok(&lab.upstream(workload, service)?, "/").await;
        result.with_context(|| format!("{workload} cannot reach {service}"))?;
    }
    Ok(())
}

/// Prepares `curl` on a node, for requests that need TLS or the node's resolver.
pub fn curl(lab: &Lab, node: &str, url: &str) -> Exec {
    lab.exec(node, "curl").args(["-qsS", "--noproxy", "*", "--max-time", "30", url])
}
