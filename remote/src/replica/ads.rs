//! The ADS endpoint: delta streams, one per Envoy.

use std::convert::Infallible;
use std::sync::Arc;

use envoy_types::pb::envoy::service::discovery::v3::DeltaDiscoveryResponse;
use futures::stream::{self, BoxStream, Stream, StreamExt};
use higuma_model::printable;
use higuma_serve::Seldom;
use higuma_serve::axum::Router;
use higuma_serve::axum::body::{Body, Bytes};
use higuma_serve::axum::extract::Request;
use higuma_serve::axum::http::header::CONTENT_TYPE;
use higuma_serve::axum::http::{HeaderMap, Response};
use higuma_serve::axum::middleware::map_response_with_state;
use higuma_serve::axum::routing::post;
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Code, Status};

use crate::replica::degraded;
use crate::replica::limits::Requests;
use crate::replica::proof::Shown;
use crate::replica::stream::ProxyStream;
use crate::zone::Zone;

const DELTA: &str =
    "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources";
const STATE_OF_THE_WORLD: &str =
    "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources";

/// gRPC's, before each message: whether it is compressed, and its length.
pub(super) const PREFIX_BYTES: usize = 5;

/// The routes of gRPC.
pub(crate) fn router(zone: Arc<Zone>) -> Router {
    let mark = map_response_with_state(zone.clone(), degraded::mark);
    let refusals = Arc::<Seldom>::default();
    let delta = async move |request: Request| {
        if request.headers().get("grpc-encoding").is_some_and(|encoding| encoding != "identity") {
            return Status::unimplemented("requests are not to be compressed").into_http();
        }
        let (request, body) = request.into_parts();
        let shown = Shown::of(&request);
        let inbound = Requests::open(zone.clone(), &request, body).await;
        let frames = frames(responses(zone.clone(), refusals.clone(), inbound, shown));
        let mut response = Response::new(Body::new(StreamBody::new(frames)));
        response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
        response
    };
    let other =
        async || Status::unimplemented("only the delta form of ADS is served").into_http::<Body>();
    Router::new().route(DELTA, post(delta)).route(STATE_OF_THE_WORLD, post(other)).layer(mark)
}

type Responses = BoxStream<'static, Result<DeltaDiscoveryResponse, Status>>;

fn responses(
    zone: Arc<Zone>,
    refusals: Arc<Seldom>,
    inbound: Result<Requests, Status>,
    shown: Shown,
) -> Responses {
    let metrics = zone.metrics.clone();
    // The first request may come only after the response headers: it is read in the stream.
    let opening =
        stream::once(Box::pin(async move { ProxyStream::open(zone, inbound?, shown).await }));
    let responses = opening.flat_map(move |opened| match opened {
        Ok(proxy) => stream::unfold(proxy, |mut proxy| async move {
            let response = proxy.next().await?;
            Some((response, proxy))
        })
        .boxed(),
        Err(status) => {
            if status.code() == Code::ResourceExhausted {
                metrics.refused();
            }
            refusals.say(|unsaid| {
                tracing::warn!(why = %printable(status.message()), unsaid, "proxy refused");
            });
            stream::once(async { Err(status) }).boxed()
        }
    });
    responses.boxed()
}

/// Messages as gRPC has them, and behind them how the stream ended. tonic's own encoder keeps the largest buffer that
/// a stream ever needed: for a proxy with 100 listeners that was 120 kB.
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
    response.encode(&mut bytes).expect("invariant: a Vec takes what is written to it");
    bytes.into()
}

fn trailers(status: &Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    if status.add_header(&mut trailers).is_err() {
        trailers.insert(Status::GRPC_STATUS, (Code::Internal as i32).into());
    }
    Frame::trailers(trailers)
}
