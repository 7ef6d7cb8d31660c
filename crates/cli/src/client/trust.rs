//! Client credentials: the trusted CA and the user token.

use std::fmt;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use reqwest::header::HeaderValue;
use reqwest::{Certificate, Url};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::address;
use crate::output::note;

/// Maximum token size that a server accepts.
const MAX_TOKEN_BYTES: usize = 8 << 10;

/// Maximum size of a CA file. A bundle of all public CAs is about 300 KiB.
pub(crate) const MAX_FILE_BYTES: u64 = 1 << 20;

/// The CA and token used to connect to a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Trust {
    /// The only CA trusted for HTTPS servers. Defaults to the system trust store.
    pub(crate) ca_file: Option<PathBuf>,
    pub(crate) token: Option<Token>,
}

/// A user token. Redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Token(String);

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token")
    }
}

impl TryFrom<String> for Token {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let text = text.trim();
        if text.is_empty() || text.len() > MAX_TOKEN_BYTES {
            return Err(format!("token must be 1 to {MAX_TOKEN_BYTES} bytes long"));
        }
        if !text.bytes().all(|c| c.is_ascii_graphic()) {
            return Err("token must be printable ASCII without whitespace".to_owned());
        }
        Ok(Self(text.to_owned()))
    }
}

impl Token {
    /// Reads a file that contains only a token.
    pub(crate) fn read(file: &Path) -> Result<Self, String> {
        let path = file.display();
        let read_error =
            |error: std::io::Error| format!("failed to read token file {path}: {error}");
        check_permissions(file, "a token")?;
        let text = higuma_files::read_text(file, 2 * MAX_TOKEN_BYTES as u64).map_err(read_error)?;
        Self::try_from(text).map_err(|reason| format!("invalid token file {path}: {reason}"))
    }

    /// Returns a placeholder to display instead of a token.
    pub(crate) fn redacted() -> Self {
        Self("(hidden)".to_owned())
    }

    pub(crate) fn header(&self) -> HeaderValue {
        let mut value = HeaderValue::from_str(&format!("Bearer {}", self.0))
            .expect("invariant: a token is visible ASCII");
        value.set_sensitive(true);
        value
    }

    pub(crate) fn into_string(self) -> String {
        self.0
    }

    /// Decodes the claims without verifying the signature.
    pub(crate) fn claims(&self) -> Option<Value> {
        let claims = URL_SAFE_NO_PAD.decode(self.0.split('.').nth(1)?).ok()?;
        serde_json::from_slice(&claims).ok()
    }

    /// Checks that every server uses HTTPS or loopback. An eavesdropper could otherwise impersonate
    /// the user.
    pub(crate) fn require_secure_transport(servers: &[Url]) -> Result<(), String> {
        let is_insecure = |server: &&Url| server.scheme() != "https" && !is_loopback(server);
        match servers.iter().find(is_insecure) {
            None => Ok(()),
            Some(server) => Err(format!(
                "cannot send a token in plaintext to {}; use https://HOST:5682",
                address::display(server)
            )),
        }
    }
}

pub(super) fn is_loopback(server: &Url) -> bool {
    let host = server.host_str().unwrap_or_default();
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || bare.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Warns if a file that contains tokens is readable by other users.
///
/// # Errors
/// Fails if the file is world-writable.
pub(super) fn check_permissions(file: &Path, contents: &str) -> Result<(), String> {
    let path = file.display();
    let exposure = higuma_files::check_permissions(file);
    let exposure = exposure.map_err(|error| format!("cannot use {path}: {error}"))?;
    if let Some(reason) = exposure {
        note(format!("warning: {path} contains {contents}: {reason}"));
    }
    Ok(())
}

/// Reads the certificates in a CA file.
pub(crate) fn certificates(file: &Path) -> Result<Vec<Certificate>, String> {
    let path = file.display();
    let read_error = |error: std::io::Error| format!("failed to read CA file {path}: {error}");
    let text = higuma_files::read(file, MAX_FILE_BYTES).map_err(read_error)?;
    match Certificate::from_pem_bundle(&text) {
        Ok(certs) if !certs.is_empty() => Ok(certs),
        _ => Err(format!("CA file {path} contains no PEM certificate")),
    }
}

/// Returns a hint if the error message indicates a TLS failure or an HTTP/HTTPS mismatch. Such a
/// request had no effect on the server.
pub(crate) fn hint(reason: &str) -> Option<&'static str> {
    let untrusted_ca = "server certificate is signed by an untrusted CA; specify the CA with \
        --ca-file, HIGUMA_CA_FILE or `higuma config set-context … --ca-file`. --server and \
        HIGUMA_SERVER do not use the CA and token of a context";
    let hints = [
        ("unknownissuer", untrusted_ca),
        // Signed by a different CA with the same name.
        ("badsignature", untrusted_ca),
        (
            "not valid for name",
            "server certificate does not match this host; use a name or address that it lists",
        ),
        ("invalidcontenttype", "server does not use TLS on this port; the HTTPS port is 5682"),
        ("invalid http version parsed", "server requires TLS on this port; use https://HOST:PORT"),
    ];
    hints.into_iter().find(|(pattern, _)| reason.contains(pattern)).map(|(_, hint)| hint)
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn tokens_are_validated_and_redacted() {
        let token = Token::try_from(" a.b.c\n".to_owned()).unwrap();
        assert_eq!(token.header(), "Bearer a.b.c");
        assert!(token.header().is_sensitive());
        assert_eq!(format!("{token:?}"), "Token");
        for invalid in ["", " \n", "a b", "a\nb", "ü", &"x".repeat(MAX_TOKEN_BYTES + 1)] {
            assert!(Token::try_from(invalid.to_owned()).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn rejects_world_writable_token_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        std::fs::write(&file, "a.b.c\n").unwrap();
        let mode = |mode| std::fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
        mode(0o644);
        assert!(Token::read(&file).is_ok(), "a world-readable file only causes a warning");
        mode(0o606);
        let reason = Token::read(&file).unwrap_err();
        assert!(reason.contains("world-writable (mode 606)"), "{reason}");
        let reason = Token::read(dir.path()).unwrap_err();
        assert!(reason.contains("expected a regular file, found a directory"), "{reason}");
    }

    #[test]
    fn plaintext_token_is_limited_to_loopback() {
        for (servers, allowed) in [
            (&["127.77.0.1", "localhost:5681", "[::1]"][..], true),
            (&["https://10.0.0.1", "https://global.example"], true),
            (&["https://10.0.0.1", "10.0.0.2"], false),
            (&["http://global.example"], false),
            (&["http://127.0.0.1.example"], false),
        ] {
            let servers = address::parse_all(servers).unwrap();
            assert_eq!(Token::require_secure_transport(&servers).is_ok(), allowed, "{servers:?}");
        }
    }
}
