//! `higuma generate secrets-key`: creates a key that encrypts secrets on disk and in backups.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::Args;
use higuma_global::offline::SecretsKeys;
use higuma_serve::pki::write_key;

use crate::failure::Failure;
use crate::output::print;

/// Maximum key file size. Sixteen keys take about 1,300 bytes; the rest allows for comments.
const MAX_FILE_BYTES: u64 = 64 << 10;

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma generate secrets-key --out secrets.keys   # for --secrets-key-file on each node
  higuma generate secrets-key                      # print a key, e.g. for a secret manager

If the file exists, the new key is prepended. To encrypt secrets with it, copy the file to all
nodes, restart them one at a time, then run `higuma cluster rotate-secrets-key`. The file has
mode 0600. Keep a safe copy: without it, nodes cannot start and backups cannot be restored.")]
pub(super) struct SecretsKeyArgs {
    /// Key file to create or prepend the key to
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

pub(super) fn secrets_key(args: &SecretsKeyArgs) -> Result<(), Failure> {
    let (id, line) = SecretsKeys::generate();
    let Some(path) = &args.out else { return print(line) };
    let (text, existing) = prepend_key(&line, path)?;
    write_key(path, &text).map_err(|error| Failure::error(error.to_string()))?;
    let file = path.display();
    print(match existing {
        0 => format!("wrote new key {id} to {file}"),
        _ => format!(
            "prepended new key {id} to {file} (existing keys: {existing}). Next: copy the \
             file to all nodes, restart them one at a time, then run `higuma cluster \
             rotate-secrets-key`"
        ),
    })
}

/// Returns the file's contents with `line` prepended, and the number of existing keys.
fn prepend_key(line: &str, path: &Path) -> Result<(String, usize), Failure> {
    let to_failure = |error: &dyn std::fmt::Display| {
        Failure::error(format!("{} was not changed: {error}", path.display()))
    };
    let before = match higuma_files::read_text(path, MAX_FILE_BYTES) {
        Ok(before) => before,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok((format!("{line}\n"), 0)),
        Err(error) => return Err(to_failure(&error)),
    };
    let existing = SecretsKeys::parse(&before).map_err(|error| to_failure(&error))?.ids().len();
    let text = format!("{line}\n{before}");
    // Make sure that nodes will accept the result. It may now have too many keys.
    SecretsKeys::parse(&text).map_err(|error| to_failure(&error))?;
    Ok((text, existing))
}

#[cfg(test)]
mod tests {
    use std::fs::read_to_string;

    use super::*;

    #[test]
    fn prepends_key_and_preserves_file_on_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys");
        let args = SecretsKeyArgs { out: Some(path.clone()) };
        let mut first = None;
        for count in 1..=16 {
            secrets_key(&args).unwrap();
            let keys = SecretsKeys::parse(&read_to_string(&path).unwrap()).unwrap();
            assert_eq!(keys.ids().len(), count);
            assert_ne!(keys.first(), first, "new key must be first");
            first = keys.first();
        }
        let before = read_to_string(&path).unwrap();
        assert!(secrets_key(&args).unwrap_err().to_string().contains("more than 16 keys"));
        assert_eq!(read_to_string(&path).unwrap(), before);
        std::fs::write(&path, "no keys").unwrap();
        assert!(
            secrets_key(&args)
                .unwrap_err()
                .to_string()
                .contains("not changed: invalid secrets key on line 1")
        );
        assert_eq!(read_to_string(&path).unwrap(), "no keys");
    }
}
