//! Deliberate defects for mutation testing.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// A transaction of several operations is written as two.
    SplitTransaction,
    /// A retry with the same `Idempotency-Key` is treated as a new request.
    ForgetKeys,
    /// A watch skips some versions.
    SkipVersions,
    /// A rejection or "unchanged" is answered from this node's state without confirming it.
    StaleAdmission,
}

impl Mutant {
    /// All mutants with their names.
    pub const NAMES: &[(&str, Self)] = &[
        ("split-transaction", Self::SplitTransaction),
        ("forget-keys", Self::ForgetKeys),
        ("skip-versions", Self::SkipVersions),
        ("stale-admission", Self::StaleAdmission),
    ];

    /// Returns the configured defect, but only in debug builds with the `mutants` feature.
    pub(crate) fn active(configured: Option<Self>) -> Option<Self> {
        configured.filter(|_| cfg!(all(feature = "mutants", debug_assertions)))
    }
}
