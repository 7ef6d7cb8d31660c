//! The policy kinds. Each module defines the types of a manifest, whose doc comments become the
//! reference documentation, and applies them to a plan.

mod access_log;
mod backend;
mod circuit_breaker;
mod collector;
mod fault;
mod headers;
mod health_check;
mod http_match;
mod http_route;
mod legacy;
mod load_balancing;
mod metric;
mod passthrough;
mod patch;
mod permission;
mod rate_limit;
mod retry;
mod tcp_route;
mod timeout;
pub(crate) mod tls;
mod trace;

pub use collector::OpenTelemetryBackend;
pub use legacy::log::{Logging, LoggingBackend};
pub use legacy::trace::{MeshTracing, TracingBackend};
pub use load_balancing::{HashTable, hash_tables};

use crate::kind::PolicyKind;
use crate::services::SpecType;
use crate::target::TargetKind::{
    self, Dataplane, Mesh, MeshExternalService, MeshGateway, MeshHTTPRoute, MeshMultiZoneService,
    MeshService, MeshServiceSubset, MeshSubset,
};

pub const CIRCUIT_BREAKER: PolicyKind =
    PolicyKind::new::<legacy::circuit_breaker::CircuitBreaker>();
pub const FAULT_INJECTION: PolicyKind = PolicyKind::new::<legacy::fault::FaultInjection>();
pub const HEALTH_CHECK: PolicyKind = PolicyKind::new::<legacy::health_check::LegacyHealthCheck>();
pub const MESH_ACCESS_LOG: PolicyKind = PolicyKind::new::<access_log::MeshAccessLog>();
pub const MESH_CIRCUIT_BREAKER: PolicyKind =
    PolicyKind::new::<circuit_breaker::MeshCircuitBreaker>();
pub const MESH_FAULT_INJECTION: PolicyKind = PolicyKind::new::<fault::MeshFaultInjection>();
pub const MESH_HEALTH_CHECK: PolicyKind = PolicyKind::new::<health_check::MeshHealthCheck>();
pub const MESH_HTTP_ROUTE: PolicyKind = PolicyKind::new::<http_route::MeshHttpRoute>();
pub const MESH_LOAD_BALANCING_STRATEGY: PolicyKind =
    PolicyKind::new::<load_balancing::MeshLoadBalancingStrategy>();
pub const MESH_METRIC: PolicyKind = PolicyKind::new::<metric::MeshMetric>();
pub const MESH_PASSTHROUGH: PolicyKind = PolicyKind::new::<passthrough::MeshPassthrough>();
pub const MESH_PROXY_PATCH: PolicyKind = PolicyKind::new::<patch::MeshProxyPatch>();
pub const MESH_RATE_LIMIT: PolicyKind = PolicyKind::new::<rate_limit::MeshRateLimit>();
pub const MESH_RETRY: PolicyKind = PolicyKind::new::<retry::MeshRetry>();
pub const MESH_TCP_ROUTE: PolicyKind = PolicyKind::new::<tcp_route::MeshTcpRoute>();
pub const MESH_TIMEOUT: PolicyKind = PolicyKind::new::<timeout::MeshTimeout>();
pub const MESH_TLS: PolicyKind = PolicyKind::new::<tls::MeshTls>();
pub const MESH_TRACE: PolicyKind = PolicyKind::new::<trace::MeshTrace>();
pub const MESH_TRAFFIC_PERMISSION: PolicyKind =
    PolicyKind::new::<permission::MeshTrafficPermission>();
pub const PROXY_TEMPLATE: PolicyKind = PolicyKind::new::<legacy::template::ProxyTemplate>();
pub const RATE_LIMIT: PolicyKind = PolicyKind::new::<legacy::rate_limit::RateLimit>();
pub const RETRY: PolicyKind = PolicyKind::new::<legacy::retry::LegacyRetry>();
pub const TIMEOUT: PolicyKind = PolicyKind::new::<legacy::timeout::LegacyTimeout>();
pub const TRAFFIC_LOG: PolicyKind = PolicyKind::new::<legacy::log::TrafficLog>();
pub const TRAFFIC_PERMISSION: PolicyKind =
    PolicyKind::new::<legacy::permission::TrafficPermission>();
pub const TRAFFIC_ROUTE: PolicyKind = PolicyKind::new::<legacy::route::TrafficRoute>();
pub const TRAFFIC_TRACE: PolicyKind = PolicyKind::new::<legacy::trace::TrafficTrace>();

pub const OPEN_TELEMETRY_BACKEND: SpecType =
    SpecType::new::<OpenTelemetryBackend>("MeshOpenTelemetryBackend");

/// Envoy's access log operators that take no argument, separated by whitespace.
pub const LOG_OPERATORS: &str = crate::schema::log_format::OPERATORS;

/// The targetRef kinds that Kuma accepts at the top level, and in `to`.
const PROXIES: &[TargetKind] =
    &[Mesh, Dataplane, MeshSubset, MeshService, MeshServiceSubset, MeshGateway];
const PROXIES_OR_ROUTE: &[TargetKind] =
    &[Mesh, Dataplane, MeshSubset, MeshService, MeshServiceSubset, MeshGateway, MeshHTTPRoute];
const SERVICES: &[TargetKind] = &[MeshService, MeshExternalService, MeshMultiZoneService];
const MESH_OR_SERVICES: &[TargetKind] =
    &[Mesh, MeshService, MeshExternalService, MeshMultiZoneService];
const ANY_DESTINATION: &[TargetKind] =
    &[Mesh, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute];

/// The configuration of a direction that a kind does not have.
type Unused = serde::de::IgnoredAny;
