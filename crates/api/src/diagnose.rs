//! `GET /meshes/{mesh}/_diagnose`: the path of one call.

use crate::PolicyRef;
pub use crate::check::Status;

schemas! {
    pub struct Diagnosis {
        pub mesh: String,
        /// The calling Dataplane.
        pub from: String,
        pub zone: String,
        pub to: String,
        pub verdict: Verdict,
        /// In the order of the call. Those after a failure may be missing.
        pub steps: Vec<Step>,
        /// What the verdict does not cover.
        pub unchecked: Vec<String>,
    }

    /// From best to worst.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub enum Verdict {
        Succeeds,
        /// No problem was found, but a hop could not be checked.
        Unknown,
        /// All calls fail, or a share of them.
        Fails,
    }

    /// The result of checking one hop.
    pub struct Step {
        pub hop: Hop,
        pub status: Status,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub cause: Option<Cause>,
        pub message: String,
        /// The resource that decides this step.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub policy: Option<PolicyRef>,
        /// The last change of `policy`, if this control plane's history has it.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub changed: Option<LastChange>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub fix: Option<String>,
    }

    /// In the order of a call.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub enum Hop {
        Source,
        Dns,
        Route,
        Egress,
        Ingress,
        Mtls,
        Permission,
        Limits,
        Endpoint,
    }

    #[derive(Copy, Eq)]
    pub enum Cause {
        /// No service has this name, or it has no instances.
        UnknownName,
        /// The caller has no listener for the destination.
        NoOutbound,
        /// A route sends traffic to a backend without instances.
        NoBackend,
        /// A route answers with an error.
        DirectResponse,
        NoEgress,
        NoIngress,
        ZoneDown,
        /// An address does not accept connections.
        Unreachable,
        MtlsMismatch,
        NoCertificate,
        ExpiredCredential,
        PermissionDenied,
        RateLimited,
        FaultInjected,
        DeadApplication,
        WrongProtocol,
        ConfigurationRejected,
    }

    pub struct LastChange {
        pub version: u64,
        pub at: String,
        pub who: Option<String>,
        pub reason: Option<String>,
    }
}

impl Step {
    pub fn new(hop: Hop, status: Status, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { hop, status, cause: None, message, policy: None, changed: None, fix: None }
    }

    pub fn pass(hop: Hop, message: impl Into<String>) -> Self {
        Self::new(hop, Status::Pass, message)
    }

    pub fn warning(hop: Hop, message: impl Into<String>) -> Self {
        Self::new(hop, Status::Warning, message)
    }

    pub fn unknown(hop: Hop, message: impl Into<String>) -> Self {
        Self::new(hop, Status::Unknown, message)
    }

    pub fn fail(
        hop: Hop,
        cause: Cause,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> Self {
        Self { cause: Some(cause), fix: Some(fix.into()), ..Self::new(hop, Status::Fail, message) }
    }

    /// Sets the responsible policy.
    pub fn by(self, policy: Option<PolicyRef>) -> Self {
        Self { policy, ..self }
    }

    pub fn is_failure(&self) -> bool {
        self.status == Status::Fail
    }
}

impl Verdict {
    pub fn of(steps: &[Step]) -> Self {
        match steps.iter().map(|step| step.status).max() {
            Some(Status::Fail) => Self::Fails,
            Some(Status::Unknown) | None => Self::Unknown,
            Some(Status::Pass | Status::Warning) => Self::Succeeds,
        }
    }
}
