//! Mutants: deliberate defects that verify that the fault-injection tests detect real bugs. They
//! exist only in debug builds with the `mutants` feature.
//!
//! Each crate lists its mutants. A process refuses to start with an unknown one.

/// The environment variable that selects a mutant.
pub const MUTANT_ENV: &str = "HIGUMA_MUTANT";

/// The environment variable that shrinks log retention, so that fault-injection tests trigger
/// snapshots, purges and log file rollover within seconds.
pub const SMALL_LOG_ENV: &str = "HIGUMA_SMALL_LOG";

/// Whether this build includes mutants.
const ENABLED: bool = cfg!(all(feature = "mutants", debug_assertions));

/// An invalid mutant setting, which prevents startup.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum MutantError {
    #[error("{0} is only supported in test builds; unset it or build with `make build`")]
    NotEnabled(&'static str),
    #[error("unknown mutant {MUTANT_ENV}={name:?}; available: {known}")]
    Unknown { name: String, known: String },
}

/// Returns the mutant selected by the environment, if any, and logs a warning.
///
/// # Errors
/// Fails if this build has no mutants or the name is not in `known`.
pub fn from_environment<M: Copy>(known: &[(&str, M)]) -> Result<Option<M>, MutantError> {
    let Some(name) = std::env::var_os(MUTANT_ENV) else { return Ok(None) };
    let name = name.to_string_lossy();
    let mutant = lookup(&name, known, ENABLED)?;
    tracing::warn!(mutant = %name, "THIS PROCESS IS BROKEN ON PURPOSE ({MUTANT_ENV})");
    Ok(Some(mutant))
}

/// Returns whether [`SMALL_LOG_ENV`] is set.
///
/// # Errors
/// Fails if it is set in a build without mutants.
pub fn uses_small_log() -> Result<bool, MutantError> {
    match std::env::var_os(SMALL_LOG_ENV) {
        None => Ok(false),
        Some(_) if ENABLED => Ok(true),
        Some(_) => Err(MutantError::NotEnabled(SMALL_LOG_ENV)),
    }
}

fn lookup<M: Copy>(name: &str, known: &[(&str, M)], enabled: bool) -> Result<M, MutantError> {
    if !enabled {
        return Err(MutantError::NotEnabled(MUTANT_ENV));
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
    fn accepts_only_known_mutants_in_test_builds() {
        let known = [("stale-read", 1), ("ack-before-sync", 2)];
        assert_eq!(lookup("ack-before-sync", &known, true), Ok(2));
        assert_eq!(
            lookup("ack-before-sync", &known, false),
            Err(MutantError::NotEnabled(MUTANT_ENV))
        );
        let error = lookup("stale", &known, true).unwrap_err().to_string();
        assert!(error.contains("\"stale\"") && error.contains("ack-before-sync"), "{error}");
    }
}
