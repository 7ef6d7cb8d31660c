//! Flags that several `run` commands share.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::Args;

pub use crate::duration_flag::{duration, whole_seconds};
pub use crate::secrets_file::{SecretsFileError, SecretsFlags};
use crate::transport::{Transport, TransportError, TransportPaths, plaintext_allowed};

/// TLS flags. All three files are required unless the process listens only on loopback.
#[derive(Debug, Clone, Args)]
pub struct TlsFlags {
    /// CA certificate (PEM) for verifying peers.
    #[arg(long, env = "HIGUMA_TLS_CA", value_name = "FILE", requires_all = ["tls_cert", "tls_key"])]
    pub tls_ca: Option<PathBuf>,
    /// TLS certificate (PEM) of this process.
    #[arg(long, env = "HIGUMA_TLS_CERT", value_name = "FILE", requires = "tls_ca")]
    pub tls_cert: Option<PathBuf>,
    /// Private key (PEM) for --tls-cert.
    #[arg(long, env = "HIGUMA_TLS_KEY", value_name = "FILE", requires = "tls_ca")]
    pub tls_key: Option<PathBuf>,
}

impl TlsFlags {
    /// Loads the TLS files. Returns `None` if none are set and all bind addresses are loopback.
    ///
    /// # Errors
    /// Fails if a file is invalid, or if a non-loopback address would serve plaintext.
    pub fn transport(&self, binds: &[SocketAddr]) -> Result<Option<Transport>, TransportError> {
        match (&self.tls_ca, &self.tls_cert, &self.tls_key) {
            (Some(ca), Some(cert), Some(key)) => {
                let paths = TransportPaths { ca: ca.clone(), cert: cert.clone(), key: key.clone() };
                Transport::load(&paths).map(Some)
            }
            _ => plaintext_allowed(binds).map(|()| None),
        }
    }
}

/// HTTPS and access control flags of the REST API.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "HTTPS and access control")]
pub struct RestFlags {
    /// HTTPS port of the REST API
    ///
    /// HTTPS is enabled if --https-cert or --tls-cert is set.
    #[arg(
        long,
        env = "HIGUMA_HTTPS_PORT",
        value_name = "PORT",
        default_value_t = 5682,
        hide_short_help = true
    )]
    pub https_port: u16,
    /// HTTPS listen address [default: --bind].
    #[arg(long, env = "HIGUMA_HTTPS_BIND", value_name = "IP", hide_short_help = true)]
    pub https_bind: Option<IpAddr>,
    /// HTTPS certificate chain (PEM) [default: --tls-cert]
    ///
    /// Set this if API clients trust a different CA than the control planes do.
    #[arg(
        long,
        env = "HIGUMA_HTTPS_CERT",
        value_name = "FILE",
        requires = "https_key",
        hide_short_help = true
    )]
    pub https_cert: Option<PathBuf>,
    /// HTTPS private key (PEM) [default: --tls-key].
    #[arg(
        long,
        env = "HIGUMA_HTTPS_KEY",
        value_name = "FILE",
        requires = "https_cert",
        hide_short_help = true
    )]
    pub https_key: Option<PathBuf>,
    /// Grant admin rights to loopback clients without a token
    ///
    /// This includes every local user, and anyone who can make a proxy on this host connect to
    /// loopback. Without it, `higuma` still needs no token as root or as this process's user.
    #[arg(
        long,
        env = "HIGUMA_LOCALHOST_IS_ADMIN",
        value_name = "BOOL",
        default_value_t = false,
        num_args = 0..=1,
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        hide_short_help = true
    )]
    pub localhost_is_admin: bool,
    /// YAML file of role bindings
    ///
    /// Grants users and groups read or write access to meshes and types. Changes are reloaded
    /// automatically. Use the same file on all nodes. Without it, only administrators have access.
    #[arg(long, env = "HIGUMA_ROLES", value_name = "FILE")]
    pub roles: Option<PathBuf>,
}

/// Returns the address for plaintext REST and diagnostics: `bind` if it is loopback, else
/// 127.0.0.1.
pub fn plaintext_ip(bind: IpAddr) -> IpAddr {
    if bind.is_loopback() { bind } else { IpAddr::from([127, 0, 0, 1]) }
}

/// Parses a size such as `512MiB`, `1GiB` or a number of bytes.
///
/// # Errors
/// Returns a message for clap if the size is invalid.
pub fn byte_size(text: &str) -> Result<u64, String> {
    let invalid = || "expected a size such as 512MiB, 1GiB or a number of bytes".to_owned();
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let number: u64 = text[..end].parse().map_err(|_| invalid())?;
    let unit: u64 = match &text[end..] {
        "" => 1,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        _ => return Err(invalid()),
    };
    match number.checked_mul(unit) {
        Some(bytes) if bytes > 0 => Ok(bytes),
        _ => Err("must be greater than zero and less than 16 EiB".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_byte_sizes() {
        for (text, bytes) in [("1", 1), ("4KiB", 4096), ("512MiB", 512 << 20), ("2GiB", 2 << 30)] {
            assert_eq!(byte_size(text), Ok(bytes), "{text}");
        }
        for text in ["", "0", "MiB", "1MB", "1 MiB", "-1", "1.5GiB", "99999999999GiB"] {
            assert!(byte_size(text).is_err(), "{text}");
        }
    }
}
