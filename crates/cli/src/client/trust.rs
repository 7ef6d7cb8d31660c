//! Whom a command trusts over https, and what it shows to be known.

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

/// What a server reads.
const MAX_TOKEN_BYTES: usize = 8 << 10;

/// A CA file; a bundle of all public CAs has some 300 KiB.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Beside the servers' addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Trust {
    /// The only CA that servers of https are trusted by; without it the system's.
    pub(crate) ca_file: Option<PathBuf>,
    pub(crate) token: Option<Token>,
}

/// A user token. It is shown to servers and to nobody else: not even by `Debug`.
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
            return Err(format!("a token has 1 to {MAX_TOKEN_BYTES} bytes"));
        }
        if !text.bytes().all(|c| c.is_ascii_graphic()) {
            return Err("a token is one word of ASCII".to_owned());
        }
        Ok(Self(text.to_owned()))
    }
}

impl Token {
    /// A file that holds nothing else.
    pub(crate) fn read(file: &Path) -> Result<Self, String> {
        let shown = file.display();
        let failed = |error: std::io::Error| format!("cannot read the token file {shown}: {error}");
        tell_exposure(file, "a token")?;
        let text = higuma_files::read_text(file, 2 * MAX_TOKEN_BYTES as u64).map_err(failed)?;
        Self::try_from(text).map_err(|why| format!("the token file {shown}: {why}"))
    }

    /// What stands in the place of a token that is not to be seen.
    pub(crate) fn hidden() -> Self {
        Self("(hidden)".to_owned())
    }

    pub(crate) fn header(&self) -> HeaderValue {
        let mut value = HeaderValue::from_str(&format!("Bearer {}", self.0))
            .expect("invariant: a token is visible ASCII");
        value.set_sensitive(true);
        value
    }

    /// What it says of itself; nobody has checked it here.
    pub(crate) fn claims(&self) -> Option<Value> {
        let claims = URL_SAFE_NO_PAD.decode(self.0.split('.').nth(1)?).ok()?;
        serde_json::from_slice(&claims).ok()
    }

    /// Whoever reads a token on its way is its user.
    pub(crate) fn may_go_to(servers: &[Url]) -> Result<(), String> {
        let in_plain = |server: &&Url| server.scheme() != "https" && !is_loopback(server);
        match servers.iter().find(in_plain) {
            None => Ok(()),
            Some(server) => Err(format!(
                "a token is not sent in plain text to {}: write the server as https://HOST:5682",
                address::shown(server)
            )),
        }
    }
}

fn is_loopback(server: &Url) -> bool {
    let host = server.host_str().unwrap_or_default();
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || bare.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Warns whoever reads a file of tokens that everybody else on the host can, too.
///
/// # Errors
/// They can write it.
pub(super) fn tell_exposure(file: &Path, of: &str) -> Result<(), String> {
    let shown = file.display();
    let exposure = higuma_files::exposure(file);
    let exposure = exposure.map_err(|error| format!("cannot use {shown}: {error}"))?;
    if let Some(why) = exposure {
        note(format!("warning: {shown} holds {of}, and {why}"));
    }
    Ok(())
}

/// The certificates of a CA file.
pub(crate) fn certificates(file: &Path) -> Result<Vec<Certificate>, String> {
    let shown = file.display();
    let failed = |error: std::io::Error| format!("cannot read the CA file {shown}: {error}");
    let text = higuma_files::read(file, MAX_FILE_BYTES).map_err(failed)?;
    match Certificate::from_pem_bundle(&text) {
        Ok(found) if !found.is_empty() => Ok(found),
        _ => Err(format!("the CA file {shown} holds no certificate: it must be PEM")),
    }
}

/// What can be done about a server whose TLS fails, or that speaks it unasked, by what is said of it. A
/// request that ended so did nothing there.
pub(crate) fn advice(why: &str) -> Option<&'static str> {
    let other_ca = "its certificate is of a CA that is not trusted here: give the CA's file with \
                    --ca-file, HIGUMA_CA_FILE, or `higuma config set-context … --ca-file`";
    let known = [
        ("unknownissuer", other_ca),
        // Of another CA of the same name.
        ("badsignature", other_ca),
        ("not valid for name", "its certificate is for another name or address: use that one"),
        ("invalidcontenttype", "it does not speak TLS there: https is on port 5682"),
        (
            "invalid http version parsed",
            "it speaks TLS there: write the server as https://HOST:PORT",
        ),
    ];
    known.into_iter().find(|(said, _)| why.contains(said)).map(|(_, advice)| advice)
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn tokens_are_one_word_and_are_not_shown() {
        let token = Token::try_from(" a.b.c\n".to_owned()).unwrap();
        assert_eq!(token.header(), "Bearer a.b.c");
        assert!(token.header().is_sensitive());
        assert_eq!(format!("{token:?}"), "Token");
        for wrong in ["", " \n", "a b", "a\nb", "ü", &"x".repeat(MAX_TOKEN_BYTES + 1)] {
            assert!(Token::try_from(wrong.to_owned()).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_token_comes_from_a_file_that_only_its_owner_writes() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("token");
        std::fs::write(&file, "a.b.c\n").unwrap();
        let mode = |mode| std::fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
        mode(0o644);
        assert!(Token::read(&file).is_ok(), "who can read it is warned of");
        mode(0o606);
        let why = Token::read(&file).unwrap_err();
        assert!(why.contains("everybody on this host can write it (mode 606)"), "{why}");
        let why = Token::read(folder.path()).unwrap_err();
        assert!(why.contains("it is a folder, not a file"), "{why}");
    }

    #[test]
    fn a_token_goes_in_plain_text_to_this_host_only() {
        for (servers, good) in [
            (&["127.77.0.1", "localhost:5681", "[::1]"][..], true),
            (&["https://10.0.0.1", "https://global.example"], true),
            (&["https://10.0.0.1", "10.0.0.2"], false),
            (&["http://global.example"], false),
            (&["http://127.0.0.1.example"], false),
        ] {
            let servers = address::parse_all(servers).unwrap();
            assert_eq!(Token::may_go_to(&servers).is_ok(), good, "{servers:?}");
        }
    }
}
