//! Which zone is at the other end of KDS, by its certificate.

use std::sync::Arc;

use clap::ValueEnum;
use higuma_kds::{CERTIFICATE, Certificate};
use higuma_model::{ClusterName, PROXY_URI, printable, zone_of_uri};
use higuma_serve::axum::Router;
use higuma_serve::axum::extract::{Request, State};
use higuma_serve::axum::http::HeaderValue;
use higuma_serve::axum::middleware::{self, Next};
use higuma_serve::axum::response::Response;
use higuma_serve::pki::Described;
use higuma_serve::{Peer, Seldom};
use tonic::Status;

/// Whether a zone's certificate must name it, where the cluster has a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ZoneAuth {
    /// Any certificate of the CA may come as any zone; the log names those that would be refused.
    Optional,
    /// A zone comes with a certificate that carries higuma://cluster/NAME/zone/ZONE.
    Required,
}

const PROXYS: &str = "the caller's certificate is one of `higuma generate dataplane-tls`: it is a proxy's, and lets \
                      nobody in as a zone";

/// Lets in only callers whose certificate names the zone that they say they are.
#[derive(Debug, Clone)]
pub(crate) struct Gate {
    pub(crate) cluster_name: ClusterName,
    pub(crate) auth: ZoneAuth,
    pub(crate) warnings: Arc<Seldom>,
}

/// Stands before all routes, so that a new call can't forget it: says with which certificate a call comes, and asks the
/// gate where there is one.
pub(crate) fn before(routes: Router, gate: Option<Gate>) -> Router {
    let routes = match gate {
        None => routes,
        Some(gate) => routes.layer(middleware::from_fn_with_state(gate, pass)),
    };
    routes.layer(middleware::from_fn(stamp))
}

/// The certificate that a caller shows.
fn shown(request: &Request) -> Option<Described> {
    let certificate = request.extensions().get::<Peer>()?.certificate.as_ref()?;
    Described::of(certificate).ok()
}

async fn stamp(mut request: Request, next: Next) -> Response {
    let shown = shown(&request);
    if shown.as_ref().is_some_and(|shown| shown.uris.iter().any(|uri| uri.starts_with(PROXY_URI))) {
        return Status::permission_denied(PROXYS).into_http();
    }
    let certificate = shown.and_then(|shown| {
        let zones = shown.uris.iter().filter_map(|uri| zone_of_uri(uri));
        // Anything else is not a zone's name, and might not be valid in a header.
        let zones = zones.filter(|zone| zone.bytes().all(|c| c.is_ascii_graphic()));
        let zones = zones.map(str::to_owned).collect();
        let certificate = Certificate { serial: shown.serial_text(), begins: shown.begins, zones };
        HeaderValue::try_from(certificate.to_string()).ok()
    });
    let headers = request.headers_mut();
    headers.remove(CERTIFICATE);
    if let Some(certificate) = certificate {
        headers.insert(CERTIFICATE, certificate);
    }
    next.run(request).await
}

impl Gate {
    fn admit(&self, zone: &str, carries: &[String]) -> Result<(), String> {
        let uri = self.cluster_name.zone_uri(zone);
        if carries.contains(&uri) {
            return Ok(());
        }
        let carries = if carries.is_empty() { "no URI".to_owned() } else { carries.join(", ") };
        Err(format!(
            "the caller says that it is zone {zone}, so its certificate must carry {uri}, and it carries \
             {carries}. Give the zone a certificate from `higuma generate cluster-tls --cluster-name {}`",
            self.cluster_name
        ))
    }
}

async fn pass(State(gate): State<Gate>, request: Request, next: Next) -> Response {
    let zone = request.headers().get(higuma_kds::CLIENT_ID).and_then(|zone| zone.to_str().ok());
    let carries = shown(&request).map(|shown| shown.uris).unwrap_or_default();
    let Err(why) = gate.admit(zone.unwrap_or_default(), &carries) else {
        return next.run(request).await;
    };
    let refuses = gate.auth == ZoneAuth::Required;
    gate.warnings.say(|unsaid| {
        tracing::warn!(why = %printable(&why), refuses, unsaid, "a zone does not prove who it is");
    });
    if refuses { Status::permission_denied(why).into_http() } else { next.run(request).await }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_is_the_zone_that_its_certificate_names() {
        let cluster_name: ClusterName = "prod".parse().unwrap();
        let stage: ClusterName = "stage".parse().unwrap();
        let (east, node) = (cluster_name.zone_uri("east"), cluster_name.node_uri(1));
        let gate = Gate { cluster_name, auth: ZoneAuth::Required, warnings: Arc::default() };
        assert_eq!(gate.admit("east", &[node.clone(), east.clone()]), Ok(()));
        for (zone, carries) in [
            ("east", vec![]),
            ("east", vec![node]),
            ("east", vec![stage.zone_uri("east")]),
            ("west", vec![east]),
            ("", vec![]),
        ] {
            let why = gate.admit(zone, &carries).unwrap_err();
            assert!(why.contains("higuma generate cluster-tls --cluster-name prod"), "{why}");
        }
    }
}
