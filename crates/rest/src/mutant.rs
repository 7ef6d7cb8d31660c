//! Deliberate defects, for the tests that must find them.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// A transaction of several operations is written as two.
    SplitTransaction,
    /// A request that comes again under its `Idempotency-Key` is taken for a new one.
    ForgetKeys,
    /// Some versions are left out of a watch.
    SkipVersions,
}

impl Mutant {
    /// As people name them.
    pub const NAMES: &[(&str, Self)] = &[
        ("split-transaction", Self::SplitTransaction),
        ("forget-keys", Self::ForgetKeys),
        ("skip-versions", Self::SkipVersions),
    ];

    /// The defect that a process was given. Only debug builds with the feature `mutants` have any.
    pub(crate) fn in_force(given: Option<Self>) -> Option<Self> {
        given.filter(|_| cfg!(all(feature = "mutants", debug_assertions)))
    }
}
