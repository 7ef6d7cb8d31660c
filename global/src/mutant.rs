//! Deliberate store and REST defects of a global node, for mutation tests.

use higuma_rest::Mutant as Rest;
use higuma_store::Mutant as Store;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mutant {
    Store(Store),
    Rest(Rest),
}

impl Mutant {
    /// Returns all mutants by name.
    pub(crate) fn names() -> Vec<(&'static str, Self)> {
        let store = Store::NAMES.iter().map(|(name, mutant)| (*name, Self::Store(*mutant)));
        let rest = Rest::NAMES.iter().map(|(name, mutant)| (*name, Self::Rest(*mutant)));
        store.chain(rest).collect()
    }

    pub(crate) fn as_store(self) -> Option<Store> {
        match self {
            Self::Store(mutant) => Some(mutant),
            Self::Rest(_) => None,
        }
    }

    pub(crate) fn as_rest(self) -> Option<Rest> {
        match self {
            Self::Rest(mutant) => Some(mutant),
            Self::Store(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutants_have_unique_names_and_one_component() {
        let names = Mutant::names();
        let unique: std::collections::BTreeSet<&str> =
            names.iter().map(|(name, _)| *name).collect();
        assert_eq!(unique.len(), names.len());
        assert!(unique.contains("stale-read") && unique.contains("skip-versions"), "{unique:?}");
        for (name, mutant) in names {
            assert_ne!(mutant.as_store().is_some(), mutant.as_rest().is_some(), "{name}");
        }
    }
}
