//! The policy kinds. Each module defines the types of a manifest, whose doc comments become the
//! reference documentation, and applies them to a plan.

mod access_log;
mod backend;
mod http_match;
mod http_route;
mod legacy;
mod permission;
mod retry;
mod tcp_route;
mod timeout;

pub use legacy::log::{Logging, LoggingBackend};

use crate::kind::PolicyKind;
use crate::target::TargetKind::{
    self, Dataplane, Mesh, MeshExternalService, MeshGateway, MeshHTTPRoute, MeshMultiZoneService,
    MeshService, MeshServiceSubset, MeshSubset,
};

pub const MESH_ACCESS_LOG: PolicyKind = PolicyKind::new::<access_log::MeshAccessLog>();
pub const MESH_HTTP_ROUTE: PolicyKind = PolicyKind::new::<http_route::MeshHttpRoute>();
pub const MESH_RETRY: PolicyKind = PolicyKind::new::<retry::MeshRetry>();
pub const MESH_TCP_ROUTE: PolicyKind = PolicyKind::new::<tcp_route::MeshTcpRoute>();
pub const MESH_TIMEOUT: PolicyKind = PolicyKind::new::<timeout::MeshTimeout>();
pub const MESH_TRAFFIC_PERMISSION: PolicyKind =
    PolicyKind::new::<permission::MeshTrafficPermission>();
pub const RETRY: PolicyKind = PolicyKind::new::<legacy::retry::LegacyRetry>();
pub const TIMEOUT: PolicyKind = PolicyKind::new::<legacy::timeout::LegacyTimeout>();
pub const TRAFFIC_LOG: PolicyKind = PolicyKind::new::<legacy::log::TrafficLog>();
pub const TRAFFIC_PERMISSION: PolicyKind =
    PolicyKind::new::<legacy::permission::TrafficPermission>();
pub const TRAFFIC_ROUTE: PolicyKind = PolicyKind::new::<legacy::route::TrafficRoute>();

/// Envoy's access log operators that take no argument, separated by whitespace.
pub const LOG_OPERATORS: &str = crate::schema::log_format::OPERATORS;

/// The targetRef kinds that Kuma accepts at the top level, and in `to`.
const PROXIES: &[TargetKind] =
    &[Mesh, Dataplane, MeshSubset, MeshService, MeshServiceSubset, MeshGateway];
const PROXIES_OR_ROUTE: &[TargetKind] =
    &[Mesh, Dataplane, MeshSubset, MeshService, MeshServiceSubset, MeshGateway, MeshHTTPRoute];
const SERVICES: &[TargetKind] = &[MeshService, MeshExternalService, MeshMultiZoneService];
const ANY_DESTINATION: &[TargetKind] =
    &[Mesh, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute];

/// The configuration of a direction that a kind does not have.
type Unused = serde::de::IgnoredAny;
