//! Servers of the form `kubernetes://NAMESPACE[/CONTEXT]`, which are reached through the kubeconfig.

use std::time::Duration;

use higuma_kubernetes::tunnel::{Release, Tunnel, TunnelError};
use percent_encoding::percent_decode_str;
use reqwest::Url;

use super::address;
use super::context::Target;
use super::trust::Token;
use crate::failure::{Exit, Failure};
use crate::output::note;

pub(super) const SCHEME: &str = "kubernetes";

pub(super) fn check_address(url: Url) -> Result<Url, String> {
    if !higuma_model::is_dns_label(url.authority())
        || url.query().is_some()
        || url.fragment().is_some()
    {
        return Err(format!(
            "invalid server address {url}: expected kubernetes://NAMESPACE or kubernetes://NAMESPACE/CONTEXT"
        ));
    }
    Ok(url)
}

/// If the target is on Kubernetes, replaces its server with forwarded ports, and adds a token unless it has one.
pub(crate) async fn connect(
    target: &mut Target,
    timeout: Duration,
) -> Result<Option<Tunnel>, Failure> {
    let Some(server) = target.servers.first().filter(|server| server.scheme() == SCHEME) else {
        return Ok(None);
    };
    let namespace = server.authority();
    let path = percent_decode_str(server.path()).decode_utf8_lossy();
    let context = path.strip_prefix('/').filter(|context| !context.is_empty());

    // A credential plugin may wait for the user, so this has no timeout.
    let release = Release::new(namespace, context).await?;

    let tunnel = within(timeout, release.tunnel(|error| note(format!("warning: {error}")))).await?;
    let addresses: Vec<_> = tunnel.addresses.iter().map(ToString::to_string).collect();
    target.servers = address::parse_all(&addresses).map_err(Failure::error)?;

    if target.trust.token.is_none() {
        let token = within(timeout, release.token()).await?;
        target.trust.token = Some(Token::try_from(token).map_err(Failure::error)?);
    }
    Ok(Some(tunnel))
}

async fn within<T>(
    timeout: Duration,
    request: impl Future<Output = Result<T, TunnelError>>,
) -> Result<T, Failure> {
    let Ok(result) = tokio::time::timeout(timeout, request).await else {
        let message = format!("the Kubernetes API server did not respond within {timeout:.1?}");
        return Err(Failure::new(Exit::Unavailable, message));
    };
    Ok(result?)
}

impl From<TunnelError> for Failure {
    fn from(error: TunnelError) -> Self {
        let message = error.to_string();
        match error {
            TunnelError::Kubeconfig(_) => Self::usage(message),
            TunnelError::Forbidden(_) | TunnelError::NoAccount(_) | TunnelError::Listen(_) => {
                Self::error(message)
            }
            TunnelError::NotRunning(_) | TunnelError::Api(_) | TunnelError::Forward { .. } => {
                Self::new(Exit::Unavailable, message)
            }
        }
    }
}
