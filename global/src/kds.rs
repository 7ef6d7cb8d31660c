//! The KDS listener that zones connect to.

mod scheduling;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use higuma_kds::inbox::Zones as _;
use higuma_kds::{
    CERTIFICATE, CLIENT_ID, Hello, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, SILENCE_TIMEOUT,
};
use higuma_serve::axum::body::Body;
use higuma_serve::axum::extract::{Request, State};
use higuma_serve::axum::http::HeaderValue;
use higuma_serve::axum::middleware::{self, Next};
use higuma_serve::axum::response::Response;
use higuma_serve::{ClientAuth, HttpServer, RequestGuard, Transport};
use http_body_util::BodyExt as _;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;

use crate::authn::{self, ZoneAuthenticator};
use crate::zones::ZoneRegistry;

/// Maximum concurrent HTTP/2 streams per connection. A zone uses two, plus one per other RPC.
const MAX_STREAMS: u32 = 64;

/// Maximum concurrent calls per zone and node, across connections. A zone needs four, plus four
/// more while those of its previous leader time out. Each call has its own size limit.
pub(crate) const MAX_CALLS: usize = 10;

/// Open calls by zone and certificate; each holds a reference. The certificate is part of the key
/// so that the holder of a revoked one cannot use up the zone's share.
#[derive(Default)]
struct Calls(Mutex<HashMap<[Option<HeaderValue>; 2], Weak<()>>>);

impl Calls {
    fn acquire(&self, request: &Request) -> Option<Arc<()>> {
        let caller = [CLIENT_ID, CERTIFICATE].map(|name| request.headers().get(name).cloned());
        let mut calls = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let permit = calls.get(&caller).and_then(Weak::upgrade).unwrap_or_else(|| {
            calls.retain(|_, open| open.strong_count() > 0);
            let first = Arc::new(());
            calls.insert(caller, Arc::downgrade(&first));
            first
        });
        (Arc::strong_count(&permit) <= MAX_CALLS).then_some(permit)
    }
}

/// Counts a call from before its body is read until its response is dropped.
async fn limit_calls(State(calls): State<Arc<Calls>>, request: Request, next: Next) -> Response {
    let Some(permit) = calls.acquire(&request) else {
        let message = format!(
            "the zone already has {MAX_CALLS} open calls at this node: check that no other control \
             plane uses its name"
        );
        return Status::resource_exhausted(message).into_http();
    };
    let (parts, body) = next.run(request).await.into_parts();
    let body = body.map_err(move |error| {
        let _held = &permit;
        error
    });
    Response::from_parts(parts, Body::new(body))
}

/// Disconnects a zone that is no longer admitted, even if it reads too slowly for its streams to notice.
async fn require_admission(
    State(zones): State<ZoneRegistry>,
    request: Request,
    next: Next,
) -> Response {
    let metadata = MetadataMap::from_headers(request.headers().clone());
    if let Ok(hello) = Hello::read(&metadata)
        && let Some(guard) = request.extensions().get::<Arc<RequestGuard>>()
    {
        guard.require(move || zones.check_admitted(&hello, &zones.store.snapshot()).is_ok());
    }
    next.run(request).await
}

/// Serves KDS until `stop`. Open streams are closed by the token in `routes`.
///
/// # Errors
/// See [`HttpServer::run`].
pub(crate) async fn serve(
    listener: TcpListener,
    routes: Routes,
    zones: ZoneRegistry,
    tls: Option<Transport>,
    authenticator: Option<ZoneAuthenticator>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let limit = middleware::from_fn_with_state(Arc::<Calls>::default(), limit_calls);
    let routes = scheduling::layer(routes.prepare().into_axum_router());
    let routes = routes.layer(middleware::from_fn_with_state(zones, require_admission));
    let routes = authn::layer(routes.layer(limit), authenticator);
    let server = HttpServer::new(listener, routes)
        .http2()
        .authenticated_by_transport()
        .max_streams(MAX_STREAMS)
        .turns_by_address()
        .adaptive_window()
        .pings(KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT)
        .unacknowledged_timeout(SILENCE_TIMEOUT);
    let server = match tls {
        None => server,
        // `authn::layer` rejects a client without a certificate. Unlike a TLS alert, it can say why.
        Some(tls) => server.tls(tls.grpc_server(ClientAuth::Optional)),
    };
    server.run(stop).await
}
