//! Discovery of the local administrator's credential, for a control plane on this host.
//!
//! A server names the file, but is not trusted: another user may have taken its port. The token is
//! therefore sent only to the address that the file itself contains.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use higuma_api::local_admin::{CredentialFile, CredentialLocation, FILE_NAME};
use reqwest::Url;

use super::read_body;
use super::trust::{Token, is_loopback};

/// The file has an address and a short token.
const MAX_FILE_BYTES: u64 = 1 << 10;

/// The files that the servers have named. `None` for a server that has none.
type Files = HashMap<Url, Option<PathBuf>>;

/// The source of the local administrator's credentials.
#[derive(Default)]
pub(super) struct LocalAdmin {
    files: Mutex<Files>,
}

/// A token, and the only server to which it may be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Credential {
    pub(crate) server: Url,
    pub(crate) token: Token,
}

impl LocalAdmin {
    /// Returns the credential for `server`, if that runs on this host and this user can read it.
    pub(super) async fn credential(
        &self,
        http: &reqwest::Client,
        server: &Url,
        timeout: Duration,
    ) -> Option<Credential> {
        if server.scheme() != "http" || !is_loopback(server) {
            return None;
        }

        let is_known = self.files().contains_key(server);
        if !is_known {
            let url = server.join("_local-admin").ok()?;
            let response = http.get(url).timeout(timeout).send().await.ok()?;
            let body = read_body(response).await.ok()?;
            let location = serde_json::from_slice::<CredentialLocation>(&body).ok();
            self.files().insert(server.clone(), location.map(|location| location.file.into()));
        }

        // A restart replaces the token, so the file is read for each request.
        let file = self.files().get(server)?.clone()?;
        read(&file, server)
    }

    /// Makes the next request ask `server` for its file again.
    pub(super) fn forget(&self, server: &Url) {
        self.files().remove(server);
    }

    fn files(&self) -> MutexGuard<'_, Files> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reads the credential in `file`, if it belongs to `server`.
fn read(file: &Path, server: &Url) -> Option<Credential> {
    if !file.is_absolute() || !file.ends_with(FILE_NAME) {
        return None;
    }

    let contents = higuma_files::read(file, MAX_FILE_BYTES).ok()?;
    let CredentialFile { address, token } = serde_json::from_slice(&contents).ok()?;
    if !has_address(server, address) {
        return None;
    }

    // `localhost` has two addresses, and another user could listen on the second.
    let mut server = server.clone();
    server.set_ip_host(address.ip()).ok()?;
    let token = Token::try_from(token).ok()?;
    Some(Credential { server, token })
}

fn has_address(server: &Url, address: SocketAddr) -> bool {
    let host = server.host_str().unwrap_or_default();
    let is_same_host = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => ip == address.ip(),
        Err(_) => address.ip() == IpAddr::from([127, 0, 0, 1]),
    };
    is_same_host && server.port_or_known_default() == Some(address.port())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::address;

    const CONTENTS: &str = r#"{"address": "127.0.0.1:5681", "token": "local-secret"}"#;

    fn destination(file_name: &str, server: &str) -> Option<String> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(file_name);
        std::fs::write(&file, CONTENTS).unwrap();

        let credential = read(&file, &address::parse(server).unwrap())?;
        Some(address::display(&credential.server))
    }

    #[test]
    fn sends_the_token_only_to_the_address_in_the_file() {
        for server in ["127.0.0.1", "localhost"] {
            assert_eq!(destination(FILE_NAME, server).as_deref(), Some("127.0.0.1:5681"));
        }
        for server in ["127.0.0.2", "127.0.0.1:9000", "localhost:9000", "[::1]"] {
            assert_eq!(destination(FILE_NAME, server), None, "{server}");
        }
    }

    #[test]
    fn reads_no_other_file() {
        assert_eq!(destination("other.json", "127.0.0.1"), None);
    }
}
