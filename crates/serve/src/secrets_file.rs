//! The keys that secrets on a disk are encrypted with: from a file, or from the environment.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use clap::Args;

/// Where the keys themselves may stand, for whoever gets secrets handed over so.
const VARIABLE: &str = "HIGUMA_SECRETS_KEYS";

/// Far more than all keys that may be in one.
const FILE_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, Clone, Default, Args)]
pub struct SecretsFlags {
    /// File with the keys that secrets (CAs' keys and those that sign tokens) are encrypted with wherever
    /// they are stored; the first line is the key that new ones get. `higuma generate secrets-key`
    /// makes it. All nodes of a cluster have the same; a zone has its own. In place of the file,
    /// HIGUMA_SECRETS_KEYS may hold its lines, with commas between them. Without keys secrets are
    /// stored in plain.
    #[arg(long, env = "HIGUMA_SECRETS_KEY_FILE", value_name = "FILE")]
    pub secrets_key_file: Option<PathBuf>,
}

/// Why there are no keys. What is in them is not told.
#[derive(Debug, thiserror::Error)]
pub enum SecretsFileError {
    #[error("can't read the secrets keys in {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("the secrets keys in {} can't be used: {why}, and think of who has seen them", path.display())]
    Open { path: PathBuf, why: String },
    #[error("the secrets keys in {place} can't be used: {why}")]
    Keys { place: String, why: String },
    #[error("{VARIABLE} and --secrets-key-file are both given: leave one of them out")]
    Both,
}

impl SecretsFlags {
    /// What `parse` makes of the keys; the default where none are given.
    ///
    /// # Errors
    /// They can't be read, are open to others, or are no keys.
    pub fn read<K: Default, E: Display>(
        &self,
        parse: impl FnOnce(&str) -> Result<K, E>,
    ) -> Result<K, SecretsFileError> {
        self.read_or(std::env::var(VARIABLE).ok().filter(|keys| !keys.is_empty()), parse)
    }

    fn read_or<K: Default, E: Display>(
        &self,
        variable: Option<String>,
        parse: impl FnOnce(&str) -> Result<K, E>,
    ) -> Result<K, SecretsFileError> {
        let (place, text) = match (&self.secrets_key_file, variable) {
            (Some(_), Some(_)) => return Err(SecretsFileError::Both),
            (None, None) => return Ok(K::default()),
            (None, Some(keys)) => (VARIABLE.to_owned(), keys),
            (Some(path), None) => (path.display().to_string(), text(path)?),
        };
        parse(&text).map_err(|why| SecretsFileError::Keys { place, why: why.to_string() })
    }
}

fn text(path: &Path) -> Result<String, SecretsFileError> {
    let io = |source| SecretsFileError::Io { path: path.to_owned(), source };
    if let Some(why) = higuma_files::exposure(path).map_err(io)? {
        return Err(SecretsFileError::Open { path: path.to_owned(), why });
    }
    higuma_files::read_text(path, FILE_BYTES_MAX).map_err(io)
}

#[cfg(test)]
mod tests {
    use std::fs::{Permissions, set_permissions, write};
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn keys_are_in_a_file_that_is_closed_to_others_or_in_the_environment() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("keys");
        let parse = |text: &str| match text {
            "wrong" => Err("no key"),
            text => Ok(text.to_owned()),
        };
        let none = SecretsFlags::default();
        let file = SecretsFlags { secrets_key_file: Some(path.clone()) };
        let said = |flags: &SecretsFlags, variable: Option<&str>| {
            let read = flags.read_or(variable.map(str::to_owned), parse);
            read.map_err(|error| error.to_string())
        };
        assert_eq!(said(&none, None), Ok(String::new()));
        assert_eq!(said(&none, Some("a,b")), Ok("a,b".to_owned()));
        assert!(said(&none, Some("wrong")).unwrap_err().contains("HIGUMA_SECRETS_KEYS can't be"));
        assert!(said(&file, None).unwrap_err().contains("No such file"));
        write(&path, "abc").unwrap();
        set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        let why = said(&file, None).unwrap_err();
        assert!(why.contains("mode 644") && why.contains("chmod o= "), "{why}");
        set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        assert_eq!(said(&file, None), Ok("abc".to_owned()));
        assert!(said(&file, Some("a")).unwrap_err().contains("leave one of them out"));
        write(&path, "wrong").unwrap();
        let why = said(&file, None).unwrap_err();
        assert!(why.contains("keys can't be used: no key"), "{why}");
    }
}
