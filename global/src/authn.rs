//! Authentication of zones by their KDS client certificates.

use std::sync::Arc;

use clap::ValueEnum;
use higuma_kds::{CERTIFICATE, Certificate};
use higuma_model::{ClusterName, PROXY_URI_PREFIX, printable, zone_from_uri};
use higuma_serve::axum::Router;
use higuma_serve::axum::extract::{Request, State};
use higuma_serve::axum::http::header::CONTENT_TYPE;
use higuma_serve::axum::http::{HeaderValue, StatusCode};
use higuma_serve::axum::middleware::{self, Next};
use higuma_serve::axum::response::{IntoResponse as _, Response};
use higuma_serve::pki::CertInfo;
use higuma_serve::{LogRateLimiter, Peer};
use tonic::Status;

/// Whether a zone's certificate must contain its name. Applies only to named clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ZoneAuth {
    /// Accept any certificate signed by the CA, and log mismatches.
    Optional,
    /// Require the URI higuma://cluster/NAME/zone/ZONE in the certificate.
    Required,
}

/// Kuma's zones never send a certificate.
const NO_CERTIFICATE_ERROR: &str = "KDS requires a client certificate. A Kuma zone cannot connect to \
    Higuma: to migrate, see docs/guides/migrate-from-kuma.md";

const PROXY_CERTIFICATE_ERROR: &str =
    "a proxy certificate from `higuma generate dataplane-tls` cannot authenticate a zone";

/// Verifier that matches a client's certificate against the zone name it claims.
#[derive(Debug, Clone)]
pub(crate) struct ZoneAuthenticator {
    pub(crate) cluster_name: ClusterName,
    pub(crate) auth: ZoneAuth,
    pub(crate) warnings: Arc<LogRateLimiter>,
}

/// Adds the certificate header and optional authentication to all routes, so none can bypass them.
pub(crate) fn layer(routes: Router, authenticator: Option<ZoneAuthenticator>) -> Router {
    let routes = match authenticator {
        None => routes,
        Some(authenticator) => {
            routes.layer(middleware::from_fn_with_state(authenticator, authenticate))
        }
    };
    let routes = routes.layer(middleware::from_fn(set_certificate_header));
    routes.layer(middleware::from_fn_with_state(Arc::default(), require_certificate))
}

async fn require_certificate(
    State(warnings): State<Arc<LogRateLimiter>>,
    request: Request,
    next: Next,
) -> Response {
    let Some(peer) = request.extensions().get::<Peer>().filter(|peer| peer.lacks_certificate())
    else {
        return next.run(request).await;
    };
    warnings.log(
        |suppressed| tracing::warn!(client = %peer.addr, suppressed, "{NO_CERTIFICATE_ERROR}"),
    );
    // A gRPC error has the HTTP status 200, which any other client would read as success.
    let content_type = request.headers().get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    match content_type.is_some_and(|it| it.starts_with(b"application/grpc")) {
        true => Status::unauthenticated(NO_CERTIFICATE_ERROR).into_http(),
        false => (StatusCode::UNAUTHORIZED, NO_CERTIFICATE_ERROR).into_response(),
    }
}

/// Returns the client certificate.
fn peer_certificate(request: &Request) -> Option<CertInfo> {
    let certificate = request.extensions().get::<Peer>()?.certificate.as_ref()?;
    CertInfo::from_der(certificate).ok()
}

async fn set_certificate_header(mut request: Request, next: Next) -> Response {
    let peer = peer_certificate(&request);
    if peer
        .as_ref()
        .is_some_and(|peer| peer.uris.iter().any(|uri| uri.starts_with(PROXY_URI_PREFIX)))
    {
        return Status::permission_denied(PROXY_CERTIFICATE_ERROR).into_http();
    }
    let certificate = peer.and_then(|peer| {
        let zones = peer.uris.iter().filter_map(|uri| zone_from_uri(uri));
        // Other characters cannot occur in a zone name and may be invalid in a header.
        let zones = zones.filter(|zone| zone.bytes().all(|c| c.is_ascii_graphic()));
        let zones = zones.map(str::to_owned).collect();
        let certificate =
            Certificate { serial: peer.serial_hex(), not_before: peer.not_before, zones };
        HeaderValue::try_from(certificate.to_string()).ok()
    });
    let headers = request.headers_mut();
    headers.remove(CERTIFICATE);
    if let Some(certificate) = certificate {
        headers.insert(CERTIFICATE, certificate);
    }
    next.run(request).await
}

impl ZoneAuthenticator {
    fn verify(&self, zone: &str, uris: &[String]) -> Result<(), String> {
        let uri = self.cluster_name.zone_uri(zone);
        if uris.contains(&uri) {
            return Ok(());
        }
        let uris = if uris.is_empty() { "no URI".to_owned() } else { uris.join(", ") };
        Err(format!(
            "the certificate of zone {zone} must contain {uri}, but it contains {uris}; \
             generate one with `higuma generate cluster-tls --cluster-name {}`",
            self.cluster_name
        ))
    }
}

async fn authenticate(
    State(authenticator): State<ZoneAuthenticator>,
    request: Request,
    next: Next,
) -> Response {
    let zone = request.headers().get(higuma_kds::CLIENT_ID).and_then(|zone| zone.to_str().ok());
    let uris = peer_certificate(&request).map(|peer| peer.uris).unwrap_or_default();
    let Err(reason) = authenticator.verify(zone.unwrap_or_default(), &uris) else {
        return next.run(request).await;
    };
    let rejected = authenticator.auth == ZoneAuth::Required;
    authenticator.warnings.log(|suppressed| {
        tracing::warn!(reason = %printable(&reason), rejected, suppressed, "zone authentication failed");
    });
    if rejected { Status::permission_denied(reason).into_http() } else { next.run(request).await }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_must_match_claimed_zone() {
        let cluster_name: ClusterName = "prod".parse().unwrap();
        let stage: ClusterName = "stage".parse().unwrap();
        let (east, node) = (cluster_name.zone_uri("east"), cluster_name.node_uri(1));
        let authenticator =
            ZoneAuthenticator { cluster_name, auth: ZoneAuth::Required, warnings: Arc::default() };
        assert_eq!(authenticator.verify("east", &[node.clone(), east.clone()]), Ok(()));
        for (zone, uris) in [
            ("east", vec![]),
            ("east", vec![node]),
            ("east", vec![stage.zone_uri("east")]),
            ("west", vec![east]),
            ("", vec![]),
        ] {
            let reason = authenticator.verify(zone, &uris).unwrap_err();
            assert!(reason.contains("higuma generate cluster-tls --cluster-name prod"), "{reason}");
        }
    }
}
