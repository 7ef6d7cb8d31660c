//! Deliberate defects, which prove that tests under faults find such ones. Only debug builds with the
//! feature `mutants` have them: those of tests.
//!
//! Each crate names those it has; a process refuses to start with one that it does not have.

/// Names the defect.
pub const VARIABLE: &str = "HIGUMA_MUTANT";

/// Has control planes keep so little of their log that tests under faults cross snapshots, purges and
/// files of it within seconds.
pub const LITTLE_LOG: &str = "HIGUMA_LITTLE_LOG";

/// Whether this build has any.
const BUILT: bool = cfg!(all(feature = "mutants", debug_assertions));

/// Why a process does not start.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum MutantError {
    #[error(
        "{0} is set, which is for tests, and this build is not: unset it, or use what `make build` builds"
    )]
    NotBuilt(&'static str),
    #[error("{VARIABLE}={name:?} is no defect that this process has; there are {known}")]
    Unknown { name: String, known: String },
}

/// The defect that the environment asks for, one of `known`, with a warning in the log.
///
/// # Errors
/// A build without defects, or a name that is not known.
pub fn from_environment<M: Copy>(known: &[(&str, M)]) -> Result<Option<M>, MutantError> {
    let Some(name) = std::env::var_os(VARIABLE) else { return Ok(None) };
    let name = name.to_string_lossy();
    let mutant = named(&name, known, BUILT)?;
    tracing::warn!(mutant = %name, "THIS PROCESS IS BROKEN ON PURPOSE ({VARIABLE})");
    Ok(Some(mutant))
}

/// Whether [`LITTLE_LOG`] is set.
///
/// # Errors
/// It is, and this build does not know it.
pub fn keeps_little() -> Result<bool, MutantError> {
    match std::env::var_os(LITTLE_LOG) {
        None => Ok(false),
        Some(_) if BUILT => Ok(true),
        Some(_) => Err(MutantError::NotBuilt(LITTLE_LOG)),
    }
}

fn named<M: Copy>(name: &str, known: &[(&str, M)], built: bool) -> Result<M, MutantError> {
    if !built {
        return Err(MutantError::NotBuilt(VARIABLE));
    }
    let mutant = known.iter().find(|(known, _)| *known == name).map(|(_, mutant)| *mutant);
    mutant.ok_or_else(|| MutantError::Unknown {
        name: name.to_owned(),
        known: known.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", "),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_builds_for_tests_have_mutants_and_only_known_ones() {
        let known = [("stale-read", 1), ("ack-before-sync", 2)];
        assert_eq!(named("ack-before-sync", &known, true), Ok(2));
        assert_eq!(named("ack-before-sync", &known, false), Err(MutantError::NotBuilt(VARIABLE)));
        let error = named("stale", &known, true).unwrap_err().to_string();
        assert!(error.contains("\"stale\"") && error.contains("ack-before-sync"), "{error}");
    }
}
