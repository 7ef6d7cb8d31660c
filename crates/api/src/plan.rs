//! `POST /_transactions` and `POST /_plan`: a set of changes, and what it would do.

use serde_json::Value;

use crate::PolicyRef;
use crate::insight::Rates;

schemas! {
    /// Changes that are applied atomically, in order.
    pub struct TransactionRequest {
        pub operations: Vec<Operation>,
    }

    /// Has either `put` or `delete`.
    #[derive(Default)]
    pub struct Operation {
        /// A manifest in Universal format.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub put: Option<Value>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub delete: Option<ResourceRef>,
        /// The version of the resource's last change.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub if_match: Option<u64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub if_absent: Option<bool>,
    }

    pub struct ResourceRef {
        pub r#type: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub mesh: Option<String>,
        pub name: String,
    }

    pub struct TransactionResult {
        pub version: u64,
        pub operations: Vec<OperationResult>,
        /// Present in a dry run.
        #[serde(flatten)]
        pub preview: Option<Preview>,
    }

    pub struct Preview {
        pub dry_run: bool,
        /// The number of dependent resources that would be deleted too.
        pub also_deleted: usize,
        /// Warnings about the change as a whole.
        pub advice: Vec<String>,
    }

    pub struct OperationResult {
        pub result: Outcome,
        #[serde(flatten)]
        pub resource: ResourceRef,
        /// The value for `ifMatch`. In a dry run, that of the current resource.
        pub modified_at: Option<u64>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub warnings: Vec<String>,
        /// In a dry run, the resource before the change.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub before: Option<Value>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub after: Option<Value>,
    }

    #[derive(Copy, Eq)]
    pub enum Outcome {
        Created,
        Updated,
        Unchanged,
        Deleted,
    }

    /// The effect that a transaction would have. Each list is truncated, and its total is not.
    #[derive(Default)]
    pub struct Plan {
        /// The version that the plan is based on.
        pub version: u64,
        pub operations: Vec<OperationResult>,
        /// The shadow policies that the plan treats as enforced.
        pub shadow: Vec<PolicyRef>,
        /// The number of sidecars whose configuration changes.
        pub total_proxies: usize,
        pub proxies: Vec<ProxyRef>,
        pub total_settings: usize,
        pub settings: Vec<SettingChange>,
        pub total_denied: usize,
        pub total_allowed: usize,
        /// Those with traffic come first, then those that become denied.
        pub calls: Vec<CallChange>,
        pub warnings: Vec<String>,
        /// What the plan does not cover.
        pub unchecked: Vec<String>,
    }

    #[derive(Eq, PartialOrd, Ord)]
    pub struct ProxyRef {
        pub mesh: String,
        pub zone: String,
        pub name: String,
    }

    pub struct SettingChange {
        pub mesh: String,
        /// Such as `inbound api`, `outbound api` or `proxy`.
        pub traffic: String,
        /// The policy type, then the client or route, if the setting is limited to one.
        pub scope: String,
        /// A path such as `http.requestTimeout`.
        pub field: String,
        /// Null stands for the default.
        pub before: Value,
        pub after: Value,
        /// The policy that sets the new value, or else that set the old one.
        pub policy: PolicyRef,
        /// The number of proxies at which it changes.
        pub proxies: usize,
    }

    /// Calls between two services that start or stop working, for at least one instance.
    pub struct CallChange {
        pub mesh: String,
        pub from: String,
        pub to: String,
        /// Whether the calls become allowed, rather than denied.
        pub allowed: bool,
        /// Why they fail, unless a permission denies them. Only calls with traffic are checked for this.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub reason: Option<String>,
        /// Their current traffic, if they have any.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub traffic: Option<Rates>,
    }
}
