//! What every HTTP call here needs: a client, a bounded body, and the reason of a failure in words.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use reqwest::redirect::Policy;
use reqwest::{Client, Response};

/// Envoy and the applications are on this host.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a call has no answer that can be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The causes, innermost last.
    #[error("{0}")]
    Failed(String),
    #[error("its answer is larger than {0} bytes")]
    TooLarge(usize),
    #[error("timed out")]
    Timeout,
    #[error("its certificate is revoked")]
    Revoked,
    #[error("the client certificate (--tls-cert) was not accepted: {0}")]
    ClientCertificate(String),
}

impl CallError {
    /// Describes an error on an established connection.
    pub(crate) fn transport(error: &dyn Error) -> Self {
        let why = reason(error);
        // In TLS 1.3 a server rejects a client certificate after the client's handshake has
        // completed. h2 preserves only the text of that error.
        let alert = why.split_once("received fatal alert: ").map_or("", |(_, alert)| alert);
        if ["Certificate", "UnknownCA", "DecryptError"].iter().any(|name| alert.contains(name)) {
            Self::ClientCertificate(why)
        } else {
            Self::Failed(why)
        }
    }
}

impl From<reqwest::Error> for CallError {
    fn from(error: reqwest::Error) -> Self {
        if error.is_timeout() { Self::Timeout } else { Self::Failed(reason(&error)) }
    }
}

/// A plaintext client for this host, over a Unix `socket` if one is given. `call` bounds a whole
/// request. The environment's proxy settings are for the workload, and are ignored.
pub(crate) fn client(socket: Option<&Path>, call: Duration) -> Result<Client, CallError> {
    higuma_serve::install_crypto_provider();
    // Nobody who is called has a reason to send us elsewhere.
    let builder = Client::builder().no_proxy().redirect(Policy::none());
    let builder = builder.connect_timeout(CONNECT_TIMEOUT).timeout(call);
    let builder = match socket {
        Some(path) => builder.unix_socket(path),
        None => builder,
    };
    Ok(builder.tls_certs_only([]).build()?)
}

/// The body, of at most `max` bytes.
pub(crate) async fn body(mut answer: Response, max: usize) -> Result<Vec<u8>, CallError> {
    let mut body = Vec::new();
    while let Some(chunk) = answer.chunk().await? {
        if body.len() + chunk.len() > max {
            return Err(CallError::TooLarge(max));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

/// The causes of an error without the URL, innermost last; each once, since libraries repeat them.
fn reason(error: &dyn Error) -> String {
    let mut parts: Vec<String> = Vec::new();
    let mut next = error.source();
    while let Some(cause) = next {
        let text = cause.to_string();
        if !parts.iter().any(|part| part.contains(&text)) {
            parts.push(text);
        }
        next = cause.source();
    }
    if parts.is_empty() { error.to_string() } else { parts.join(": ") }
}
