//! The request and response types of the REST API. The server produces them, the CLI parses them,
//! and the OpenAPI document that the GUI follows is generated from them. This crate does no I/O.
//!
//! Times are RFC 3339 strings, and a *version* is a position in a control plane's change history.
//! [`query`] has the messages that control planes and agents exchange to answer a request.

/// Declares types that appear in the OpenAPI document, with camelCase names.
macro_rules! schemas {
    ($($item:item)*) => {$(
        #[derive(Debug, Clone, PartialEq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
        #[serde(rename_all = "camelCase")]
        $item
    )*};
}

pub mod check;
pub mod cluster;
pub mod diagnose;
pub mod enforcement;
pub mod history;
pub mod insight;
pub mod local_admin;
pub mod migration;
pub mod plan;
pub mod progress;
pub mod query;
pub mod quota;
pub mod rejection;
pub mod tokens;

/// The environment variable of a pod's sidecar with the path of a file, which exists once the pod is terminating.
pub const TERMINATION_FILE_VARIABLE: &str = "HIGUMA_TERMINATION_FILE";

schemas! {
    /// A page of a list.
    #[schemars(rename = "{T}List")]
    pub struct List<T> {
        /// The number of items on all pages.
        pub total: usize,
        pub items: Vec<T>,
        /// The URL of the next page.
        pub next: Option<String>,
    }

    /// A failed request, in Kuma's format.
    pub struct ErrorResponse {
        pub r#type: String,
        /// The HTTP status.
        pub status: u16,
        pub title: String,
        pub detail: String,
        /// The same as `detail`, for older clients of Kuma.
        pub details: String,
        #[serde(rename = "invalid_parameters", default, skip_serializing_if = "Vec::is_empty")]
        pub invalid_parameters: Vec<InvalidParameter>,
        /// The same as `invalid_parameters`, for older clients of Kuma.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub causes: Vec<ErrorCause>,
        /// With status 410, the oldest version that the history retains.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub compacted: Option<u64>,
    }

    pub struct InvalidParameter {
        pub field: String,
        pub reason: String,
    }

    pub struct ErrorCause {
        pub field: String,
        pub message: String,
    }

    /// The authenticated user.
    pub struct User {
        pub name: String,
        pub groups: Vec<String>,
    }

    /// A control plane process. Unauthenticated clients get only `product`.
    #[derive(Default)]
    #[serde(default)]
    pub struct Server {
        pub product: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        pub version: String,
        /// The Raft node ID.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub instance_id: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        pub cluster_id: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        pub based_on_kuma: String,
        /// The path of the web GUI.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub gui: String,
        /// The zone that it serves. Absent at the global control plane.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub zone: Option<String>,
    }

    /// The resource types that a control plane serves, in Kuma's format.
    pub struct ResourceTypes {
        pub resources: Vec<ResourceType>,
    }

    pub struct ResourceType {
        pub name: String,
        /// The path segment of its lists.
        pub path: String,
        /// `Mesh` or `Global`.
        pub scope: String,
        pub short_name: String,
        pub singular_display_name: String,
        pub plural_display_name: String,
        /// Whether users cannot write it at this control plane.
        pub read_only: bool,
        /// Whether `kumactl export` includes it for a move to a global control plane.
        pub include_in_federation: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub policy: Option<PolicyType>,
    }

    pub struct PolicyType {
        pub is_target_ref: bool,
    }

    /// A policy, or another resource that affects traffic.
    #[derive(Eq, PartialOrd, Ord)]
    pub struct PolicyRef {
        pub r#type: String,
        /// The name at the control plane that owns it.
        pub name: String,
        /// The zone that owns it, unless the global control plane does.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub zone: Option<String>,
    }
}

impl std::fmt::Display for PolicyRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.r#type, self.name)?;
        self.zone.iter().try_for_each(|zone| write!(f, " (zone {zone})"))
    }
}
