//! Loading of the keys that encrypt secrets at rest, from a file or the environment.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use clap::Args;

/// The environment variable that can contain the keys instead of a file.
const KEYS_ENV: &str = "HIGUMA_SECRETS_KEYS";

/// Maximum key file size. Far above the size of the maximum number of keys.
const MAX_FILE_BYTES: u64 = 64 << 10;

#[derive(Debug, Clone, Default, Args)]
pub struct SecretsFlags {
    /// File with the keys that encrypt secrets at rest
    ///
    /// Secrets are CA keys and token signing keys. New secrets are encrypted with the first key.
    /// Create the file with `higuma generate secrets-key`. All nodes of a cluster use the same
    /// file; each zone has its own.
    ///
    /// Alternatively, set HIGUMA_SECRETS_KEYS to the comma-separated keys. Without keys, secrets
    /// are stored unencrypted.
    #[arg(long, env = "HIGUMA_SECRETS_KEY_FILE", value_name = "FILE")]
    pub secrets_key_file: Option<PathBuf>,
}

/// A failure to load the keys. Never contains key material.
#[derive(Debug, thiserror::Error)]
pub enum SecretsFileError {
    #[error("failed to read secrets keys from {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("insecure secrets key file {}: {reason}. The keys may have been exposed", path.display())]
    Insecure { path: PathBuf, reason: String },
    #[error("invalid secrets keys in {origin}: {reason}")]
    Invalid { origin: String, reason: String },
    #[error("{KEYS_ENV} and --secrets-key-file are mutually exclusive")]
    Conflict,
}

impl SecretsFlags {
    /// Reads the keys and parses them with `parse`. Returns the default if none are configured.
    ///
    /// # Errors
    /// Fails if the keys are unreadable, accessible to other users, or invalid.
    pub fn read<K: Default, E: Display>(
        &self,
        parse: impl FnOnce(&str) -> Result<K, E>,
    ) -> Result<K, SecretsFileError> {
        self.read_with_env(std::env::var(KEYS_ENV).ok().filter(|keys| !keys.is_empty()), parse)
    }

    fn read_with_env<K: Default, E: Display>(
        &self,
        env_value: Option<String>,
        parse: impl FnOnce(&str) -> Result<K, E>,
    ) -> Result<K, SecretsFileError> {
        let (origin, text) = match (&self.secrets_key_file, env_value) {
            (Some(_), Some(_)) => return Err(SecretsFileError::Conflict),
            (None, None) => return Ok(K::default()),
            (None, Some(keys)) => (KEYS_ENV.to_owned(), keys),
            (Some(path), None) => (path.display().to_string(), read_key_file(path)?),
        };
        parse(&text)
            .map_err(|reason| SecretsFileError::Invalid { origin, reason: reason.to_string() })
    }
}

fn read_key_file(path: &Path) -> Result<String, SecretsFileError> {
    let io = |source| SecretsFileError::Io { path: path.to_owned(), source };
    if let Some(reason) = higuma_files::check_permissions(path).map_err(io)? {
        return Err(SecretsFileError::Insecure { path: path.to_owned(), reason });
    }
    higuma_files::read_text(path, MAX_FILE_BYTES).map_err(io)
}

#[cfg(test)]
mod tests {
    use std::fs::{Permissions, set_permissions, write};
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn reads_keys_from_private_file_or_environment() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys");
        let parse = |text: &str| match text {
            "wrong" => Err("no key"),
            text => Ok(text.to_owned()),
        };
        let none = SecretsFlags::default();
        let file = SecretsFlags { secrets_key_file: Some(path.clone()) };
        let load = |flags: &SecretsFlags, env_value: Option<&str>| {
            let read = flags.read_with_env(env_value.map(str::to_owned), parse);
            read.map_err(|error| error.to_string())
        };
        assert_eq!(load(&none, None), Ok(String::new()));
        assert_eq!(load(&none, Some("a,b")), Ok("a,b".to_owned()));
        assert!(
            load(&none, Some("wrong"))
                .unwrap_err()
                .contains("invalid secrets keys in HIGUMA_SECRETS_KEYS")
        );
        assert!(load(&file, None).unwrap_err().contains("No such file"));
        write(&path, "abc").unwrap();
        set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        let reason = load(&file, None).unwrap_err();
        assert!(reason.contains("mode 644") && reason.contains("chmod o= "), "{reason}");
        set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        assert_eq!(load(&file, None), Ok("abc".to_owned()));
        assert!(load(&file, Some("a")).unwrap_err().contains("mutually exclusive"));
        write(&path, "wrong").unwrap();
        let reason = load(&file, None).unwrap_err();
        assert!(reason.contains("keys: no key"), "{reason}");
    }
}
