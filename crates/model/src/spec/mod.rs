//! Typed specs with the supported fields of each kind, encoded as Kuma's proto3 JSON.
//! Deserialization is lenient, because admission has already handled unknown fields.

mod cluster_service;
mod dataplane;
mod egress;
mod ingress;
mod insight;
mod lenient;
mod mesh;
mod meshed_pods;
mod metrics;
mod mtls_progress;
mod policy;
mod presence;
mod transparent;
mod vip;
mod zone;

pub use higuma_policy::services::ExternalService;
pub use higuma_policy::{Protocol, SERVICE_TAG, TagSelector as Selector, Tags};

pub use cluster_service::{ClusterService, ClusterServicePort, EndpointGroup, UnmeshedEndpoints};
pub use dataplane::{
    Admin, Dataplane, Gateway, GatewayType, GrpcProbe, Health, HttpProbe, Inbound, InboundState,
    Networking, Outbound, ProbeEndpoint, ProbeSettings, Probes, ServiceProbe, TcpProbe,
};
pub use egress::{EGRESS_IDENTITY, EgressNetworking, ZoneEgress};
pub use higuma_policy::identity::{
    Identities, MeshTrust, VERIFIED_ACCOUNT_LABEL, VERIFIED_WORKLOAD_LABEL, loadable_certificate,
};
pub use ingress::{AvailableService, IngressNetworking, ZoneIngress};
pub use insight::{
    CpVersion, DataplaneInsight, DiscoveryStatus, DiscoverySubscription, DpVersion, EnvoyVersion,
    IssuedCertificate, KdsStatus, KdsSubscription, ProxyVersion, ResponseCounts, Time, ZoneInsight,
    ZoneVersion,
};
pub use mesh::{
    CaBackend, CaParams, CaType, Constraints, DpCert, MAX_CERT_LIFETIME, MIN_CERT_LIFETIME, Mesh,
    MeshNetworking, MeshOutbound, MeshServices, MeshServicesMode, Mtls, MtlsMode, ProxyConstraints,
    Rotation, Routing, TagRule,
};
pub use meshed_pods::{MeshedPods, PodGroup};
pub use metrics::{
    ApplicationMetrics, EnvoyMetrics, METRICS_SERVICE, Metrics, MetricsBackend, Prometheus,
};
pub use mtls_progress::MtlsProgress;
pub use policy::Selectors;
pub use presence::Presence;
pub use transparent::{BackendRef, IpFamilyMode, ReachableBackends, Redirect, TransparentProxying};
pub use vip::Vip;
pub use zone::{Zone, ZoneStatus};

/// The tag that names the protocol of an inbound.
pub const PROTOCOL_TAG: &str = "kuma.io/protocol";
/// The tag that names the zone. The zone control plane sets it.
pub const ZONE_TAG: &str = "kuma.io/zone";
/// On the inbound of a pod, the port of the Service that leads to it.
pub const SERVICE_PORT_TAG: &str = "k8s.kuma.io/service-port";
