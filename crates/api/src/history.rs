//! `/_history`, `/_diff` and `/_watch`: the changes that operators made.

use serde_json::Value;

schemas! {
    /// A page of changes, the newest first.
    pub struct History {
        pub items: Vec<Change>,
        /// The URL of the next page.
        pub next: Option<String>,
        /// Changes up to this version are no longer available.
        pub compacted: u64,
    }

    /// One atomic write.
    pub struct Change {
        pub version: u64,
        pub at: String,
        pub who: Option<String>,
        /// The client's address.
        pub from: Option<String>,
        /// The node that received the request.
        pub node: Option<u64>,
        pub reason: Option<String>,
        pub changes: Vec<Edit>,
    }

    pub struct Edit {
        pub operation: Operation,
        pub r#type: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub mesh: Option<String>,
        pub name: String,
        /// The resource afterwards, or null.
        pub value: Value,
        /// The resource before, or null.
        pub previous: Value,
        pub previous_version: Option<u64>,
        /// Whether another control plane owns the resource. Set only in a diff.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub read_only: bool,
    }

    #[derive(Copy, Eq)]
    pub enum Operation {
        Created,
        Updated,
        Deleted,
    }

    /// The net changes between two versions.
    pub struct Diff {
        pub from: u64,
        pub to: u64,
        pub changes: Vec<Edit>,
    }
}
