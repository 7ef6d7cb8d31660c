//! Envoy configuration for the proxies of a zone, and the delta ADS protocol that delivers it.
//!
//! ```text
//! Snapshot ──World──► proxy plan ──envoy──► Config ──Session──► delta ADS responses
//!                       └─► problems (reported, never fatal)
//! ```
//!
//! This crate is pure: no I/O, clock, randomness or async. Equal inputs produce equal bytes on
//! every zone replica. The `remote` crate owns streams and certificates, and decides when to
//! generate.

mod cache;
mod config;
mod dependencies;
mod disruption;
mod envoy;
mod footprint;
mod impact;
mod index;
mod moves;
mod names;
mod patch;
mod plan;
mod proxy;
mod reduction;
mod rejected;
mod rules;
mod selected;
mod session;
mod status;
mod world;

use std::sync::Arc;

pub use config::{Config, Encoded, ResourceType, ResourceUpdate, Resources};
pub use dependencies::{Dependencies, PlanState};
pub use disruption::disruptions;
pub use envoy::{BootstrapRequest, bootstrap, secrets, unwritable_log};
pub use footprint::{Footprint, FootprintExceeded};
pub use higuma_policy::ANY_SERVICE;
pub use higuma_policy::services::{Availability, MeshService};
pub use impact::{MeshImpact, ZoneChange};
pub use index::ZoneIndex;
pub use moves::ServiceMoves;
pub use patch::PatchStatus;
pub use plan::{InboundInspection, Inspection, OutboundInspection};
pub use proxy::{HostPolicy, Identity, Impact, ListenerRevision, Problem, Proxy, ProxyKind};
pub use reduction::Reduction;
pub use rejected::RejectedServices;
pub use rules::rules;
pub use session::{Certainty, MAX_NAMES, MAX_RESPONSE_BYTES, Nack, RequestError, Session};
pub use status::statuses;
pub use world::{
    Affected, AvailableServices, HostClaim, Hosts, ServiceKey, ServiceUpdate, UndrainedService,
    Versions, World, available_services, undrained,
};

/// The generated configuration of a proxy.
#[derive(Debug)]
pub struct ProxyConfig {
    pub config: Config,
    /// The parts that were skipped, with the reasons.
    pub problems: Vec<Problem>,
    pub dependencies: Dependencies,
    listeners: Vec<cache::Shared<plan::ListenerPlan>>,
}

/// Generates a proxy's configuration. Never fails: invalid policies are skipped and reported.
pub fn configure(world: &World, proxy: &Proxy, identity: &Identity) -> ProxyConfig {
    configure_with(world, proxy, |_| identity.clone())
}

/// Like [`configure`], but asks for the proxy's identity in each mesh where it needs one.
pub fn configure_with(
    world: &World,
    proxy: &Proxy,
    mut identity: impl FnMut(&Arc<str>) -> Identity,
) -> ProxyConfig {
    let mut plan = plan::plan(world, proxy);
    let mut identities: Vec<_> =
        plan.identities.iter().map(|it| (it.clone(), identity(it))).collect();
    if identities.iter().any(|(_, identity)| identity.is_empty()) {
        let message = "mTLS is enabled but the proxy has no certificate yet: traffic is blocked \
            until one is issued";
        plan.problems.push(Problem::new(&proxy.key, message));
    }
    if proxy.kind == ProxyKind::Egress {
        for (mesh, identity) in &mut identities {
            report_omitted_cas(world, mesh, identity, &mut plan);
            *identity = identity.for_egress();
        }
    }
    let mut config = envoy::config(&plan, &identities);
    let patched = patch::apply(world, proxy, &mut plan, &mut config);
    let mut dependencies = Dependencies::new(proxy, &plan);
    dependencies.state.patched = patched.into();
    ProxyConfig { config, problems: plan.problems, dependencies, listeners: plan.listeners }
}

/// Reports the resources of a mesh whose CAs do not fit in an egress.
fn report_omitted_cas(world: &World, name: &str, identity: &Identity, plan: &mut plan::ProxyPlan) {
    let Some(mesh) = world.mesh(name) else { return };
    let excess = identity.ca_pem.len().saturating_sub(Identity::MAX_EGRESS_PEM_BYTES);
    for key in mesh.sources_of_last_cas(name, world.zone(), excess) {
        let message = format!(
            "an egress trusts only the first {} bytes of a mesh's CAs: use fewer MeshTrusts or MeshIdentities",
            Identity::MAX_EGRESS_PEM_BYTES
        );
        plan.report(Problem::skipped(&key, message));
    }
}
