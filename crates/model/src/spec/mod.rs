//! The typed specs of the kinds: the fields that this version supports, named and encoded as
//! Kuma's proto3 JSON. Reading is lenient (unknown fields were sorted out at admission).

mod dataplane;
mod ingress;
mod insight;
mod lenient;
mod mesh;
mod metrics;
mod mtls_progress;
mod policy;
mod presence;
mod vip;
mod zone;

pub use higuma_policy::legacy::{RouteConf, Selector, SplitEntry, TrafficPermission, TrafficRoute};
pub use higuma_policy::{SERVICE_TAG, Tags};

pub use dataplane::{
    Admin, Dataplane, Gateway, GatewayType, Health, Inbound, Networking, Outbound, ProbeEndpoint,
    ProbeTerms, Probes, Protocol, ServiceProbe,
};
pub use ingress::{AvailableService, IngressNetworking, ZoneIngress};
pub use insight::{
    CpVersion, DataplaneInsight, DiscoveryStatus, DiscoverySubscription, DpVersion, EnvoyVersion,
    IssuedCertificate, KdsStatus, KdsSubscription, ProxyVersion, ResponseCounts, Time, ZoneInsight,
    ZoneVersion,
};
pub use mesh::{
    CaBackend, CaTerms, CaType, Constraints, DpCert, LONGEST_CERTIFICATE, Mesh, Mtls, MtlsMode,
    ProxyConstraints, Rotation, Routing, SHORTEST_CERTIFICATE, TagRule,
};
pub use metrics::{
    ApplicationMetrics, EnvoyMetrics, METRICS_SERVICE, Metrics, MetricsBackend, Prometheus,
};
pub use mtls_progress::MtlsProgress;
pub use presence::Presence;
pub use vip::Vip;
pub use zone::{Zone, ZoneStatus};

/// The tag that names the protocol of an inbound.
pub const PROTOCOL_TAG: &str = "kuma.io/protocol";
/// The tag that names the zone; the control plane of the zone sets it.
pub const ZONE_TAG: &str = "kuma.io/zone";
