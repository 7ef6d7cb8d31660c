//! `GET /_check`: the health of a deployment.

schemas! {
    /// The outcome of a check, from best to worst.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub enum Status {
        Pass,
        /// Traffic works, but an operator should look.
        Warning,
        /// The check could not be completed.
        Unknown,
        Fail,
    }

    pub struct Checks {
        /// The worst status of any check.
        pub status: Status,
        pub checks: Vec<Check>,
    }

    pub struct Check {
        /// A stable identifier, such as `quorum`.
        pub name: String,
        /// What holds if the check passes.
        pub description: String,
        pub status: Status,
        pub findings: Vec<Finding>,
    }

    pub struct Finding {
        pub status: Status,
        pub message: String,
        /// What to do about it, unless the message says so.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub fix: Option<String>,
    }
}
