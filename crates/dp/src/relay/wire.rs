//! gRPC framing, and the few fields of Envoy's messages that the agent reads. Messages are
//! forwarded as received, so fields and resource types that are not declared here pass through.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use bytes::{Buf as _, Bytes};
use futures::{StreamExt as _, stream};
use higuma_model::hostname::Hostname;
use http::HeaderMap;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use prost::Message;
use tokio::sync::mpsc;
use tonic::Status;

use crate::CallError;
use crate::control_plane::Body;

pub(super) const PATH: &str =
    "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources";
pub(crate) const CLUSTER: &str = "type.googleapis.com/envoy.config.cluster.v3.Cluster";
pub(crate) const LISTENER: &str = "type.googleapis.com/envoy.config.listener.v3.Listener";
pub(super) const GRPC: &str = "application/grpc";

/// A compression flag and a 32-bit length.
const PREFIX_BYTES: usize = 5;
/// Number of message bytes copied into the same frame as the prefix.
const COPIED_BYTES: usize = 4 << 10;
/// The zone splits responses at 1 MiB, but sends a larger resource whole.
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// `envoy.service.discovery.v3.DeltaDiscoveryRequest`
#[derive(Clone, PartialEq, Message)]
pub(super) struct Request {
    #[prost(string, tag = "2")]
    pub(super) type_url: String,
    #[prost(string, repeated, tag = "3")]
    pub(super) subscribe: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    pub(super) unsubscribe: Vec<String>,
    #[prost(btree_map = "string, string", tag = "5")]
    pub(super) initial_versions: BTreeMap<String, String>,
    #[prost(string, tag = "6")]
    pub(super) nonce: String,
    #[prost(bytes = "bytes", optional, tag = "7")]
    pub(super) error: Option<Bytes>,
}

/// `envoy.service.discovery.v3.DeltaDiscoveryResponse`
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Response {
    /// Each is an encoded [`Resource`].
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(crate) resources: Vec<Bytes>,
    #[prost(string, tag = "4")]
    pub(crate) type_url: String,
    #[prost(string, tag = "5")]
    pub(crate) nonce: String,
    #[prost(string, repeated, tag = "6")]
    pub(crate) removed: Vec<String>,
}

/// `envoy.service.discovery.v3.Resource`
#[derive(Clone, PartialEq, Message)]
pub(super) struct Resource {
    #[prost(string, tag = "1")]
    pub(super) version: String,
    #[prost(string, tag = "3")]
    pub(super) name: String,
}

/// A [`Resource`] with its content.
#[derive(Message)]
pub(crate) struct TypedResource {
    #[prost(message, optional, tag = "2")]
    pub(crate) any: Option<Any>,
    #[prost(string, tag = "3")]
    pub(crate) name: String,
}

/// `google.protobuf.Any`
#[derive(Message)]
pub(crate) struct Any {
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) value: Bytes,
}

/// Any message whose first three fields are length-delimited.
#[derive(Clone, PartialEq, Message)]
struct Fields {
    #[prost(bytes = "bytes", tag = "1")]
    first: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    second: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    third: Bytes,
}

/// Returns the PEM certificate chain in an encoded SDS [`Resource`], which is empty for other
/// secrets.
pub(super) fn certificate_chain(resource: &[u8]) -> Option<Bytes> {
    let any = Fields::decode(resource).ok()?.second;
    let secret = Fields::decode(any).ok()?.second;
    let tls_certificate = Fields::decode(secret).ok()?.second;
    let data_source = Fields::decode(tls_certificate).ok()?.first;
    let Fields { second: bytes, third: string, .. } = Fields::decode(data_source).ok()?;
    Some(if bytes.is_empty() { string } else { bytes })
}

/// Returns the address in an encoded [`Resource`] with a host name.
pub(super) fn address(resource: &[u8]) -> Option<Ipv4Addr> {
    let any = Fields::decode(resource).ok()?.second;
    Some(Hostname::decode(Fields::decode(any).ok()?.second).ok()?.address.into())
}

/// Creates an HTTP body that carries the messages sent to the channel, and then `trailers`.
pub(super) fn channel(trailers: Option<HeaderMap>) -> (mpsc::Sender<Bytes>, Body) {
    let (sender, mut receiver) = mpsc::channel::<Bytes>(1);
    let frames =
        stream::poll_fn(move |context| receiver.poll_recv(context)).flat_map(|mut message| {
            let length = u32::try_from(message.len()).expect("invariant: messages are bounded");
            let start = message.split_to(message.len().min(COPIED_BYTES));
            let start = Bytes::from([&[0][..], &length.to_be_bytes(), &start].concat());
            stream::iter(
                [start, message].into_iter().filter(|part| !part.is_empty()).map(Frame::data),
            )
        });
    let frames = frames.chain(stream::iter(trailers.map(Frame::trailers)));
    (sender, Body::new(StreamBody::new(frames.map(Ok))))
}

/// Reads messages from an HTTP body. Unlike tonic's decoder, it keeps no buffer between messages.
pub(super) struct Reader {
    body: Incoming,
    chunk: Bytes,
}

impl Reader {
    pub(super) fn new(body: Incoming) -> Self {
        Self { body, chunk: Bytes::new() }
    }

    /// Returns the next message, or the status that closed the stream. Not cancel safe.
    pub(super) async fn next(&mut self) -> Result<Bytes, Status> {
        let mut prefix = self.read(PREFIX_BYTES).await?;
        let (compressed, length) = (prefix.get_u8(), prefix.get_u32() as usize);
        if compressed != 0 || length > MAX_MESSAGE_BYTES {
            return Err(Status::internal("received a compressed or oversized ADS message"));
        }
        self.read(length).await
    }

    async fn read(&mut self, length: usize) -> Result<Bytes, Status> {
        let closed = || Status::unavailable("the ADS stream was closed");
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            if self.chunk.is_empty() {
                let frame = self.body.frame().await.ok_or_else(closed)?;
                let frame = frame.map_err(|error| {
                    let cause = CallError::transport(&error);
                    Status::unavailable(format!("the connection was lost or timed out ({cause})"))
                })?;
                self.chunk = frame.into_data().map_err(|frame| {
                    let status = frame.trailers_ref().and_then(Status::from_header_map);
                    status.filter(|status| status.code() != tonic::Code::Ok).unwrap_or_else(closed)
                })?;
            }
            let count = self.chunk.len().min(length - bytes.len());
            bytes.extend_from_slice(&self.chunk.split_to(count));
        }
        Ok(bytes.into())
    }
}
