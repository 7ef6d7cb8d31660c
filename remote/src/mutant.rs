//! Deliberate defects of the zone control plane, in its store and its KDS client.

use higuma_kds::Mutant as Kds;
use higuma_store::Mutant as Store;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mutant {
    Store(Store),
    Kds(Kds),
}

impl Mutant {
    /// Returns all mutants with their names.
    pub(crate) fn names() -> Vec<(&'static str, Self)> {
        let store = Store::NAMES.iter().map(|(name, mutant)| (*name, Self::Store(*mutant)));
        let kds = Kds::NAMES.iter().map(|(name, mutant)| (*name, Self::Kds(*mutant)));
        store.chain(kds).collect()
    }

    pub(crate) fn as_store(self) -> Option<Store> {
        match self {
            Self::Store(mutant) => Some(mutant),
            Self::Kds(_) => None,
        }
    }

    pub(crate) fn as_kds(self) -> Option<Kds> {
        match self {
            Self::Kds(mutant) => Some(mutant),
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
        assert!(unique.contains("stale-read") && unique.contains("obey-rollback"), "{unique:?}");
        for (name, mutant) in names {
            assert_ne!(mutant.as_store().is_some(), mutant.as_kds().is_some(), "{name}");
        }
    }
}
