//! The local administrator: any user who can read a file in the data directory (ADR 0110).

use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use higuma_api::local_admin::{CredentialFile, CredentialLocation, FILE_NAME};
use http::StatusCode;
use http::request::Parts;
use sha2::{Digest as _, Sha256};

use crate::api::Api;
use crate::caller::{Caller, is_from_loopback};
use crate::cluster;
use crate::error::ApiError;
use crate::response::ApiResponse;
use crate::routes::Call;

/// Distinguishes the token from a user token, which is a JWT.
pub(crate) const TOKEN_PREFIX: &str = "local-";
const TOKEN_BYTES: usize = 32;
const OWNER_ONLY: u32 = 0o600;

/// The local administrator's credential for this process.
#[derive(Clone)]
pub struct LocalCredential {
    file: PathBuf,
    address: SocketAddr,
    token: String,
}

impl LocalCredential {
    /// Generates a credential for the plaintext REST listener at `address`.
    ///
    /// # Errors
    /// Fails if the OS provides no random bytes, or if `data_dir` has no absolute path.
    pub fn generate(data_dir: &Path, address: SocketAddr) -> io::Result<Self> {
        let mut random = [0; TOKEN_BYTES];
        getrandom::fill(&mut random).map_err(io::Error::other)?;

        let token = format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(random));
        let file = std::path::absolute(data_dir.join(FILE_NAME))?;
        Ok(Self { file, address, token })
    }

    /// Writes the credential to its file. A failure is only logged, because user tokens still work.
    ///
    /// The process must be listening by now. Otherwise another user could briefly take the port, and
    /// receive the token from a client.
    pub fn publish(self) {
        if let Err(error) = self.write() {
            tracing::warn!(
                file = %self.file.display(),
                %error,
                "failed to write the local administrator's credential; clients need a user token"
            );
        }
    }

    fn write(&self) -> io::Result<()> {
        let credential = CredentialFile { address: self.address, token: self.token.clone() };
        let contents = serde_json::to_vec(&credential)?;

        // Overwriting in place needs no free space, so it also works on a full disk.
        let mut options = File::options();
        options.write(true).create(true).truncate(false).mode(OWNER_ONLY);
        let mut file = options.open(&self.file)?;
        file.set_permissions(Permissions::from_mode(OWNER_ONLY))?;
        file.write_all(&contents)?;
        file.set_len(contents.len() as u64)
    }

    /// Compares digests, which reveals nothing about the token through timing.
    fn matches(&self, token: &str) -> bool {
        Sha256::digest(token) == Sha256::digest(&self.token)
    }
}

/// Authenticates a request whose token has the [`TOKEN_PREFIX`].
pub(crate) fn authenticate(api: &Api, request: &Parts, token: &str) -> Result<Caller, ApiError> {
    let is_current = api.local_credential.as_ref().is_some_and(|own| own.matches(token));
    if is_current && is_from_loopback(request) {
        return Ok(Caller::local_admin());
    }

    Err(ApiError::unauthenticated(
        "the local administrator's token is valid only over loopback, at the node that wrote it, \
         and until that node restarts; run `higuma gui` for a new link",
    ))
}

/// `GET /_local-admin`
pub(crate) async fn location(Call { api, parts, .. }: Call) -> Result<ApiResponse, ApiError> {
    let Some(credential) = api.local_credential.as_ref().filter(|_| is_from_loopback(&parts))
    else {
        let detail = "there is no local administrator's credential for this client";
        return Err(ApiError::new(StatusCode::NOT_FOUND, "Not Found", detail));
    };

    let file = credential.file.to_string_lossy().into_owned();
    Ok(cluster::respond(&api, CredentialLocation { file }))
}
