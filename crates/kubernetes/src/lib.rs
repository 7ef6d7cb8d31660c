//! The Kubernetes integration. A control plane's store remains the source of truth for its proxies,
//! so it starts and serves while the API server is down.
//!
//! ```text
//! API server ──watch──► Cluster ──► dataplane ──► the Dataplane of a connected pod
//!      ▲                   └──────► desired ──► import ──► Target (the store)
//!      └──── conditions ◄── status ◄──────────────┘
//! API server ──AdmissionReview──► injector (a separate, stateless process)
//! ```

mod account;
mod api;
mod chart;
mod cluster;
mod collection;
mod conflicts;
mod container_patch;
mod crd;
mod dataplane;
mod desired;
mod import;
pub mod injector;
mod lenient;
pub mod manifest;
mod meshed;
mod objects;
mod placement;
mod protobuf;
mod rollout;
mod status;
#[cfg(test)]
mod tests;
mod token;
pub mod tunnel;
mod unmeshed;
mod watch;

pub use account::{Account, AccountToken};
pub use chart::{ChartError, render};
pub use cluster::{Cluster, Leftovers, NamespaceWarning, RejectedObject};
pub use container_patch::check_container_patch;
pub use crd::crds;
pub use dataplane::{POD_UID_LABEL, PodError, PodProxy, Progress};
pub use import::{Applied, Importer, Target, WriteError};
pub use meshed::namespaces_with_omitted_pods;
pub use placement::{KubernetesFlags, NamespaceFlags, Placement};
pub use token::PodIdentity;
pub use watch::Watcher;

/// The Service of a release's control plane.
pub const CONTROL_PLANE_SERVICE: &str = "higuma-control-plane";

/// Returns the DNS names of the control plane in `namespace`, and of each of its pods.
pub fn control_plane_names(namespace: &str) -> Vec<String> {
    vec![
        format!("{CONTROL_PLANE_SERVICE}.{namespace}.svc"),
        format!("*.higuma-members.{namespace}.svc"),
    ]
}
