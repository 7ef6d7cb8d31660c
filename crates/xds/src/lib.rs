//! What the Envoys of a zone run, and the protocol that brings it to them.
//!
//! ```text
//! Snapshot ──World──► plan of a proxy ──envoy──► Config ──Session──► delta ADS responses
//!                       └─► problems (shown, never fatal)
//! ```
//!
//! Pure: no IO, no clock, no random number, no async. Equal inputs give equal bytes, on every control plane of a zone.
//! Not here: streams, certificates, and when to generate (`remote`).

mod config;
mod depends;
mod disruption;
mod envoy;
mod names;
mod plan;
mod proxy;
mod session;
mod world;

pub use config::{Config, Encoded, ResourceType, Resources};
pub use depends::{Depends, Endpoints};
pub use disruption::disruptions;
pub use envoy::{BootstrapRequest, bootstrap};
pub use proxy::{Identity, Problem, Proxy, ProxyKind};
pub use session::{MAX_NAMES, MAX_RESPONSE_BYTES, Nack, RequestError, Session};
pub use world::{
    Hosts, Offered, ServiceKey, Touched, Undrained, Versions, World, offered, undrained,
};

use plan::ProxyPlan;

/// What a proxy is to run.
#[derive(Debug, PartialEq, Eq)]
pub struct Configured {
    pub config: Config,
    /// What was left out of it.
    pub problems: Vec<Problem>,
    pub depends: Depends,
}

/// What a proxy is to run now. Never fails: a bad policy costs that policy.
pub fn configure(world: &World, proxy: &Proxy, identity: &Identity) -> Configured {
    let (plan, mut problems) = plan::plan(world, proxy);
    let needs = matches!(&plan, ProxyPlan::Sidecar(plan) if plan.needs_identity());
    if needs && identity.is_empty() {
        let message =
            "the mesh has mTLS and the proxy no certificate yet: no traffic until it has one";
        problems.push(Problem::new(&proxy.key, message));
    }
    let depends = Depends::of(proxy, &plan, &problems);
    Configured { config: envoy::config(&plan, identity, world.shared()), problems, depends }
}
