//! `/_quotas`: what each mesh, zone and namespace uses.

schemas! {
    /// The quotas of the responding control plane.
    pub struct QuotaUsages {
        pub items: Vec<QuotaUsage>,
    }

    /// One limit of one tenant, and how much of it is used.
    pub struct QuotaUsage {
        /// `mesh`, `zone` or `namespace`, or `total` for all resources together.
        pub scope: String,
        /// The tenant. Empty for the total.
        pub name: String,
        /// The quantity, as in the flag `--quota`.
        pub metric: String,
        /// Whether the numbers are bytes, and not counts.
        pub is_bytes: bool,
        pub used: u64,
        pub limit: u64,
    }
}
