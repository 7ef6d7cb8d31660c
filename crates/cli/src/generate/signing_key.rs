//! `higuma generate signing-key`: what signs dataplane tokens without a control plane.

use std::path::{Path, PathBuf};

use clap::Args;
use higuma_serve::pki::{write_certificate, write_key};

use crate::certificates;
use crate::failure::Failure;
use crate::output::print;

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  higuma generate signing-key --out tokens
  higuma remote run --token-key ci=tokens/public-key.pem …
  higuma generate dataplane-token --name web-1 --valid-for 30d --signing-key tokens/signing-key.pem --key-name ci

Makes signing-key.pem, readable for you only, and public-key.pem, for each zone's control plane. Whoever has the \
signing key can make tokens for any proxy of any mesh there.")]
pub(super) struct SigningKeyArgs {
    /// The folder to make them in
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
}

pub(super) fn signing_key(args: &SigningKeyArgs) -> Result<(), Failure> {
    let folder = args.out.display();
    let (key, _) = certificates::signing_key(&args.out);
    if key.exists() {
        let what = key.display();
        let why = format!(
            "{what} is there already: give another folder, or remove it. Nothing was changed"
        );
        return Err(Failure::refused(why));
    }
    std::fs::create_dir_all(&args.out)
        .map_err(|error| Failure::refused(format!("cannot make {folder}: {error}")))?;
    make(&args.out)?;
    print(format!("made signing-key.pem and public-key.pem in {folder}"))
}

/// Makes both files in a folder, and returns the key.
pub(crate) fn make(folder: &Path) -> Result<String, Failure> {
    let refused = |why: &dyn std::fmt::Display| Failure::refused(why.to_string());
    let pem = higuma_tokens::generate().map_err(|why| refused(&why))?;
    let (key, public) = certificates::signing_key(folder);
    write_key(&key, &pem).map_err(|why| refused(&why))?;
    write_certificate(&public, &higuma_tokens::public_part(&pem).unwrap_or_default())
        .map_err(|why| refused(&why))?;
    Ok(pem)
}
