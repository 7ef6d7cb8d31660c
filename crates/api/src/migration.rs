//! `/_migration`: the mirroring of Dataplanes between a zone and the Kuma zone of the same name.

/// The maximum length of each list of messages in a [`Migration`].
pub const MAX_LISTED: usize = 100;

schemas! {
    /// The address and credentials of a Kuma REST API.
    #[derive(Default)]
    #[serde(deny_unknown_fields)]
    pub struct KumaApi {
        /// Such as `https://kuma.internal:5682`.
        pub url: String,
        /// A Kuma user token. It is stored like a Secret, and never returned.
        #[serde(default)]
        pub token: Option<String>,
        /// PEM certificates of the server or its CA. Defaults to the system trust store.
        #[serde(default)]
        pub ca: Option<String>,
    }

    #[serde(deny_unknown_fields)]
    pub struct StopRequest {
        pub mode: StopMode,
    }

    #[derive(Copy, Eq)]
    pub enum StopMode {
        /// Delete the mirrors on both sides, unless Kuma still has proxies.
        Finish,
        /// Delete the mirrors on both sides.
        Abort,
        /// Delete only the mirrors in Higuma, without contacting Kuma.
        Detach,
    }

    /// The state of a zone's migration. Each request reads it from Kuma.
    #[derive(Default)]
    pub struct Migration {
        pub zone: String,
        pub kuma_url: String,
        /// Whether the mirrors are being deleted.
        pub stopping: bool,
        /// Whether the Kuma zone has a global control plane.
        pub federated: bool,
        /// The reason that Kuma could not be read. The following fields are then empty.
        pub error: Option<String>,
        pub services: Vec<ServiceInstances>,
        /// Whether the instance that the request names is ready.
        pub ready: Option<bool>,
        /// The mirrors that are still to be written or deleted, at most 100.
        pub pending: Vec<String>,
        /// The reasons that proxies are not mirrored, at most 100.
        pub problems: Vec<String>,
    }

    /// The proxies of a service, without mirrors.
    #[derive(Default)]
    pub struct ServiceInstances {
        pub mesh: String,
        /// Empty for the proxies that offer no service.
        pub service: String,
        pub kuma: Instances,
        pub higuma: Instances,
    }

    #[derive(Default, Copy)]
    pub struct Instances {
        pub ready: usize,
        pub total: usize,
    }
}
