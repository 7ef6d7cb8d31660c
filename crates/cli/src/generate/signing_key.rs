//! `higuma generate signing-key`: creates a key for signing dataplane tokens offline.

use std::path::{Path, PathBuf};

use clap::Args;
use higuma_serve::pki::{write_certificate, write_key};

use crate::certificates;
use crate::failure::Failure;
use crate::output::print;

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma generate signing-key --out tokens
  higuma remote run --token-key ci=tokens/public-key.pem …
  higuma generate dataplane-token --name web-1 --valid-for 30d \\
    --signing-key tokens/signing-key.pem --key-name ci

Writes signing-key.pem (mode 0600) and public-key.pem. Pass the public key to each zone control
plane. Anyone with the signing key can issue tokens for any proxy of any mesh in those zones.")]
pub(super) struct SigningKeyArgs {
    /// Output directory
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
}

pub(super) fn signing_key(args: &SigningKeyArgs) -> Result<(), Failure> {
    let dir = args.out.display();
    let (key, _) = certificates::signing_key(&args.out);
    if key.exists() {
        let path = key.display();
        let message = format!(
            "{path} already exists; remove it or use another directory. Nothing was changed"
        );
        return Err(Failure::error(message));
    }
    std::fs::create_dir_all(&args.out)
        .map_err(|error| Failure::error(format!("failed to create {dir}: {error}")))?;
    create(&args.out)?;
    print(format!("created signing-key.pem and public-key.pem in {dir}"))
}

/// Writes a new key pair to a directory and returns the private key.
pub(crate) fn create(dir: &Path) -> Result<String, Failure> {
    let to_failure = |error: &dyn std::fmt::Display| Failure::error(error.to_string());
    let pem = higuma_tokens::generate().map_err(|error| to_failure(&error))?;
    let (key, public) = certificates::signing_key(dir);
    write_key(&key, &pem).map_err(|error| to_failure(&error))?;
    write_certificate(&public, &higuma_tokens::public_key_pem(&pem).unwrap_or_default())
        .map_err(|error| to_failure(&error))?;
    Ok(pem)
}
