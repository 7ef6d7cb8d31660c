//! Certificate directory layout: `ca.pem`, plus `NAME.pem` and `NAME-key.pem` for each subject.

use std::path::{Path, PathBuf};
use std::time::Duration;

use higuma_serve::Transport;
use higuma_serve::pki::{Authority, IssuedCert, Subject, write_certificate, write_key};

use crate::failure::Failure;

/// Returns the path of the CA certificate.
pub(crate) fn ca(dir: &Path) -> PathBuf {
    dir.join("ca.pem")
}

/// Returns the paths of the offline token signing key and its public key.
pub(crate) fn signing_key(dir: &Path) -> (PathBuf, PathBuf) {
    (dir.join("signing-key.pem"), dir.join("public-key.pem"))
}

/// Returns the paths of a subject's certificate and key.
pub(crate) fn paths(dir: &Path, name: &str) -> (PathBuf, PathBuf) {
    (dir.join(format!("{name}.pem")), dir.join(format!("{name}-key.pem")))
}

/// Returns whether `text` is allowed as an address in a certificate.
pub(crate) fn is_address(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | ':');
    !text.is_empty() && text.len() <= 253 && text.chars().all(is_allowed)
}

/// Issues a certificate for each subject and verifies it against the CA certificate.
pub(crate) fn issue(
    authority: &Authority,
    subjects: &[Subject],
    validity: Duration,
) -> Result<Vec<IssuedCert>, Failure> {
    let ca = authority.certificate_pem();
    let issue = |subject: &Subject| {
        let to_failure = |error: String| {
            Failure::error(format!(
                "failed to issue a certificate for {}: {error}",
                subject.common_name
            ))
        };
        let issued =
            authority.issue(subject, validity).map_err(|error| to_failure(error.to_string()))?;
        // A mismatched CA key would otherwise go unnoticed until a process starts.
        Transport::from_pem(ca, &issued.certificate_pem, &issued.key_pem)
            .and_then(|transport| transport.verify_certificate())
            .map_err(|error| to_failure(error.to_string()))?;
        Ok(issued)
    };
    subjects.iter().map(issue).collect()
}

/// Writes each certificate and key under the subject's common name. The certificate is written
/// first; a concurrent reader sees a mismatched key and retries.
pub(crate) fn write(
    dir: &Path,
    subjects: &[Subject],
    issued: &[IssuedCert],
) -> Result<(), Failure> {
    let to_failure = |error| Failure::error(format!("{error}"));
    for (subject, issued) in subjects.iter().zip(issued) {
        let (certificate, key) = paths(dir, &subject.common_name);
        write_certificate(&certificate, &issued.certificate_pem).map_err(to_failure)?;
        write_key(&key, &issued.key_pem).map_err(to_failure)?;
    }
    Ok(())
}
