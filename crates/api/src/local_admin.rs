//! The credential of a control plane's local administrator, who is any user that can read its file.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The name of the credential's file in the data directory.
pub const FILE_NAME: &str = "local-admin.json";

schemas! {
    /// The location of the local administrator's credential.
    pub struct CredentialLocation {
        /// An absolute path on the control plane's host.
        pub file: String,
    }
}

/// The contents of the file. It has no `Debug`, because the token must never be logged.
#[derive(Serialize, Deserialize)]
pub struct CredentialFile {
    /// The plaintext REST address of the process. A client must send the token nowhere else.
    pub address: SocketAddr,
    /// A bearer token that is valid from loopback until the process exits.
    pub token: String,
}
