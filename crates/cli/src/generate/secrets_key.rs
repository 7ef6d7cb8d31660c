//! `higuma generate secrets-key`: a key that secrets are encrypted with on disks and in backups.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::Args;
use higuma_global::offline::SecretsKeys;
use higuma_serve::pki::write_key;

use crate::failure::Failure;
use crate::output::print;

/// Sixteen keys are some 1,300 bytes; the rest may be comments.
const MAX_FILE_BYTES: u64 = 64 << 10;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  higuma generate secrets-key --out secrets.keys      copy it to each node, for --secrets-key-file
  higuma generate secrets-key                         only shows one, for a store of secrets

Give a file that has keys already, and the new one becomes its first: the one that secrets shall be \
encrypted with from then on. Copy the file to all nodes, restart them one after the other, then \
`higuma cluster rotate-secrets-key`. The file is readable for you only. Keep a copy where you keep \
what must not be lost: without it no node starts, and no backup can be restored.")]
pub(super) struct SecretsKeyArgs {
    /// The file to make, or to add the key to
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

pub(super) fn secrets_key(args: &SecretsKeyArgs) -> Result<(), Failure> {
    let (id, line) = SecretsKeys::generate();
    let Some(path) = &args.out else { return print(line) };
    let (text, others) = with_first(&line, path)?;
    write_key(path, &text).map_err(|error| Failure::refused(error.to_string()))?;
    let file = path.display();
    print(match others {
        0 => format!("{file} holds the new key {id}"),
        _ => format!(
            "{file} holds the new key {id} before {others} that it had. Next: copy it to all nodes, \
             restart one after the other, then `higuma cluster rotate-secrets-key`"
        ),
    })
}

/// The file's text with a new first line, and how many keys it had.
fn with_first(line: &str, path: &Path) -> Result<(String, usize), Failure> {
    let refused = |why: &dyn std::fmt::Display| {
        Failure::refused(format!("{} was not changed: {why}", path.display()))
    };
    let before = match higuma_files::read_text(path, MAX_FILE_BYTES) {
        Ok(before) => before,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok((format!("{line}\n"), 0)),
        Err(error) => return Err(refused(&error)),
    };
    let others = SecretsKeys::parse(&before).map_err(|why| refused(&why))?.ids().len();
    let text = format!("{line}\n{before}");
    // Too many, say: no node would take it.
    SecretsKeys::parse(&text).map_err(|why| refused(&why))?;
    Ok((text, others))
}

#[cfg(test)]
mod tests {
    use std::fs::read_to_string;

    use super::*;

    #[test]
    fn a_new_key_becomes_the_first_and_nothing_else_is_written_over() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("keys");
        let args = SecretsKeyArgs { out: Some(path.clone()) };
        let mut first = None;
        for number in 1..=16 {
            secrets_key(&args).unwrap();
            let keys = SecretsKeys::parse(&read_to_string(&path).unwrap()).unwrap();
            assert_eq!(keys.ids().len(), number);
            assert_ne!(keys.first(), first, "the new one is the first");
            first = keys.first();
        }
        let before = read_to_string(&path).unwrap();
        assert!(secrets_key(&args).unwrap_err().to_string().contains("more than 16 keys"));
        assert_eq!(read_to_string(&path).unwrap(), before);
        std::fs::write(&path, "no keys").unwrap();
        assert!(secrets_key(&args).unwrap_err().to_string().contains("was not changed: line 1"));
        assert_eq!(read_to_string(&path).unwrap(), "no keys");
    }
}
