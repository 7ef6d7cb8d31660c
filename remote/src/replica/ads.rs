//! The ADS endpoint: delta streams, one per Envoy.

use std::convert::Infallible;
use std::sync::Arc;

use envoy_types::pb::envoy::service::discovery::v3::DeltaDiscoveryResponse;
use futures::stream::{self, BoxStream, Stream, StreamExt};
use higuma_model::capability::CAPABILITIES_HEADER;
use higuma_model::printable;
use higuma_serve::LogRateLimiter;
use higuma_serve::axum::Router;
use higuma_serve::axum::body::{Body, Bytes};
use higuma_serve::axum::extract::Request;
use higuma_serve::axum::http::header::CONTENT_TYPE;
use higuma_serve::axum::http::{HeaderMap, HeaderValue, Response};
use higuma_serve::axum::middleware::map_response_with_state;
use higuma_serve::axum::routing::post;
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Code, Status};

use crate::replica::authn::RequestAuth;
use crate::replica::degraded;
use crate::replica::limits::Requests;
use crate::replica::stream::ProxyStream;
use crate::zone::Zone;

const DELTA: &str =
    "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources";
const STATE_OF_THE_WORLD: &str =
    "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources";

/// Size of gRPC's message prefix: a compression flag and the length.
pub(super) const PREFIX_BYTES: usize = 5;

/// Returns the gRPC routes.
pub(crate) fn router(zone: Arc<Zone>) -> Router {
    let mark = map_response_with_state(zone.clone(), degraded::mark);
    let log_limiter = Arc::<LogRateLimiter>::default();
    let delta = async move |request: Request| {
        if request.headers().get("grpc-encoding").is_some_and(|encoding| encoding != "identity") {
            return Status::unimplemented("compressed requests are not supported").into_http();
        }
        let (request, body) = request.into_parts();
        let auth = RequestAuth::from_parts(&request);
        let inbound = Requests::open(zone.clone(), &request, body).await;
        let frames = frames(responses(zone.clone(), log_limiter.clone(), inbound, auth));
        let mut response = Response::new(Body::new(StreamBody::new(frames)));
        response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
        response.headers_mut().insert(CAPABILITIES_HEADER, HeaderValue::from_static("enforced"));
        response
    };
    let unsupported =
        async || Status::unimplemented("only delta ADS is supported").into_http::<Body>();
    Router::new().route(DELTA, post(delta)).route(STATE_OF_THE_WORLD, post(unsupported)).layer(mark)
}

type Responses = BoxStream<'static, Result<DeltaDiscoveryResponse, Status>>;

fn responses(
    zone: Arc<Zone>,
    log_limiter: Arc<LogRateLimiter>,
    inbound: Result<Requests, Status>,
    auth: RequestAuth,
) -> Responses {
    let metrics = zone.metrics.clone();
    // The client may wait for the response headers, so read its first request inside the response
    // stream.
    let opening = stream::once(Box::pin(async move {
        let inbound = inbound?;
        let payer = inbound.caller().payer();
        let open = Box::pin(ProxyStream::open(zone.clone(), inbound, auth));
        zone.limits.throttle.run(payer, open).await
    }));
    let responses = opening.flat_map(move |opened| match opened {
        Ok(proxy) => proxy.into_responses().boxed(),
        Err(status) => {
            if status.code() == Code::ResourceExhausted {
                metrics.stream_rejected();
            }
            log_limiter.log(|suppressed| {
                tracing::warn!(reason = %printable(status.message()), suppressed, "proxy rejected");
            });
            stream::once(async { Err(status) }).boxed()
        }
    });
    responses.boxed()
}

/// Encodes responses as gRPC frames, followed by trailers. tonic's encoder is not used because it
/// retains its largest buffer: 120 kB for a proxy with 100 listeners.
fn frames(responses: Responses) -> impl Stream<Item = Result<Frame<Bytes>, Infallible>> + Send {
    stream::unfold(Some(responses), async |responses| {
        let mut responses = responses?;
        let (frame, more) = match responses.next().await {
            Some(Ok(response)) => (Frame::data(message(&response)), Some(responses)),
            Some(Err(status)) => (trailers(&status), None),
            None => (trailers(&Status::ok("")), None),
        };
        Some((Ok(frame), more))
    })
}

fn message(response: &DeltaDiscoveryResponse) -> Bytes {
    let length = response.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.push(0);
    bytes.extend(u32::try_from(length).expect("invariant: responses are bounded").to_be_bytes());
    response.encode(&mut bytes).expect("invariant: encoding into a Vec cannot fail");
    bytes.into()
}

fn trailers(status: &Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    if status.add_header(&mut trailers).is_err() {
        trailers.insert(Status::GRPC_STATUS, (Code::Internal as i32).into());
    }
    Frame::trailers(trailers)
}
