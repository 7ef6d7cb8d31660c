//! Summaries of meshes, services and their traffic. They are computed for each request. Those that Kuma
//! also serves have its format.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

schemas! {
    /// Numbers of Dataplanes by status.
    #[derive(Copy, Default, Eq)]
    #[serde(default)]
    pub struct ProxyCounts {
        pub total: u32,
        pub online: u32,
        pub offline: u32,
        pub partially_degraded: u32,
    }

    #[derive(Copy, Default, Eq)]
    pub struct Total {
        pub total: usize,
    }

    pub struct MeshInsight {
        pub r#type: String,
        pub name: String,
        pub creation_time: String,
        pub modification_time: String,
        pub dataplanes: ProxyCounts,
        /// By type.
        pub policies: BTreeMap<String, Total>,
        pub services: Total,
        /// `STRICT` or `PERMISSIVE`, if the mesh has mTLS. Not in Kuma.
        pub mtls_mode: Option<String>,
    }

    pub struct ServiceInsight {
        pub r#type: String,
        pub mesh: String,
        pub name: String,
        pub creation_time: String,
        pub modification_time: String,
        pub status: ServiceStatus,
        pub dataplanes: ProxyCounts,
        /// `internal`, `gateway_delegated` or `external`.
        pub service_type: String,
        pub zones: BTreeSet<String>,
        /// Not in Kuma.
        pub protocols: BTreeSet<String>,
    }

    #[derive(Copy, Eq)]
    pub enum ServiceStatus {
        Online,
        #[serde(rename = "partially_degraded")]
        PartiallyDegraded,
        Offline,
        /// The service is external, or this control plane knows it only from another zone's ingress.
        #[serde(rename = "not_available")]
        NotAvailable,
    }

    /// The services of a mesh, and the calls between them in the last half minute.
    pub struct Graph {
        pub nodes: Vec<Node>,
        pub edges: Vec<Edge>,
        /// The zones whose traffic is missing, each with the reason.
        pub unreported: BTreeMap<String, String>,
    }

    /// The instances of a service in one zone.
    pub struct Node {
        pub service: String,
        /// Empty for an external service.
        pub zone: String,
        pub status: ServiceStatus,
        pub dataplanes: ProxyCounts,
    }

    /// The calls from a service's instances in one zone to another service.
    #[derive(Default)]
    pub struct Edge {
        pub zone: String,
        /// The service, or the name of a Dataplane that has none.
        pub from: String,
        pub to: String,
        /// The zones that answered HTTP requests.
        pub to_zones: BTreeSet<String>,
        #[serde(flatten)]
        pub rates: Rates,
    }

    /// Traffic as measured by the calling proxies.
    #[derive(Copy, Default)]
    #[serde(default)]
    pub struct Rates {
        /// HTTP requests per second.
        pub requests: f64,
        /// New TCP connections per second.
        pub connections: f64,
        /// Open TCP connections.
        pub open: f64,
        /// Per second, the responses with status 403, 429 or 5xx, and the failed TCP connections.
        pub errors: f64,
    }

    /// The policies that select a Dataplane.
    pub struct MatchedPolicies {
        pub kind: String,
        pub total: usize,
        pub items: Vec<MatchedAttachment>,
    }

    pub struct MatchedAttachment {
        #[serde(flatten)]
        pub attachment: Attachment,
        /// By type, the metadata of each policy.
        pub matched_policies: BTreeMap<String, Vec<Value>>,
    }

    /// The part of a Dataplane that a policy selects.
    pub struct Attachment {
        /// `dataplane`, `inbound` or `outbound`.
        pub r#type: String,
        /// The listener's address.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        pub name: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        pub service: String,
    }

    /// A Dataplane that a policy selects.
    pub struct AffectedProxy {
        pub kind: String,
        /// With its stored name.
        pub dataplane: crate::plan::ProxyRef,
        /// Its name in its zone. Not in Kuma.
        pub display_name: String,
        pub attachments: Vec<Attachment>,
    }
}

impl std::ops::AddAssign for Rates {
    fn add_assign(&mut self, other: Self) {
        self.requests += other.requests;
        self.connections += other.connections;
        self.open += other.open;
        self.errors += other.errors;
    }
}

impl Rates {
    /// Returns calls per second, with each open connection counted as one.
    pub fn volume(&self) -> f64 {
        self.requests + self.connections + self.open
    }
}

impl ProxyCounts {
    pub fn status(&self) -> ServiceStatus {
        match self.total {
            0 => ServiceStatus::NotAvailable,
            total if total == self.online => ServiceStatus::Online,
            total if total == self.offline => ServiceStatus::Offline,
            _ => ServiceStatus::PartiallyDegraded,
        }
    }
}
