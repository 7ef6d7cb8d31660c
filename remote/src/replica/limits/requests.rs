//! Reads the requests of an ADS stream within its client's shares.
//!
//! tonic's decoder is not used: it keeps its largest buffer for the life of the stream, and it
//! cannot charge for a message before buffering it.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use envoy_types::pb::envoy::config::core::v3::Node;
use envoy_types::pb::envoy::service::discovery::v3::DeltaDiscoveryRequest;
use envoy_types::pb::google::protobuf::value::Kind;
use envoy_types::pb::google::protobuf::{Struct, Value};
use envoy_types::pb::google::rpc;
use higuma_model::{Document, Key, MAX_RESOURCE_BYTES, message};
use higuma_serve::axum::body::{Body, Bytes};
use higuma_serve::axum::http::request::Parts;
use higuma_serve::{Permit, RequestGuard, run_blocking};
use higuma_xds::{MAX_NAMES, Session};
use http_body_util::BodyExt as _;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tonic::Status;

use super::{Caller, MIN_CHARGE, SMALL_BYTES, STREAMS_PER_PROXY, out_of_memory};
use crate::replica::ads::PREFIX_BYTES;
use crate::replica::verified::VerifiedProxy;
use crate::zone::Zone;

/// gRPC's usual limit. A reconnecting proxy lists all its resources of a type in one message.
const MAX_MESSAGE_BYTES: usize = 4 << 20;

/// A request can subscribe to, unsubscribe from and list the version of every resource. A field of two bytes takes ten
/// times that once decoded.
const MAX_FIELDS: usize = 4 * MAX_NAMES;

/// A request with up to this many names is handled on one of the runtime's workers.
const MAX_QUICK_NAMES: usize = 2048;

/// Fits the largest document and the rest of Envoy's node information.
const MAX_NODE_BYTES: usize = MAX_RESOURCE_BYTES + SMALL_BYTES;

/// Memory overhead per resource name.
const ENTRY_BYTES: usize = 64;

/// The right to buffer a message that has not fully arrived.
struct ArrivalTurn {
    _client: OwnedSemaphorePermit,
    _group: OwnedSemaphorePermit,
}

/// The inbound half of an ADS stream.
pub(crate) struct Requests {
    zone: Arc<Zone>,
    caller: Caller,
    request: Option<Arc<RequestGuard>>,
    body: Body,
    /// Received, but not yet part of `partial`.
    unread: Bytes,
    /// The message being received, with its prefix.
    partial: Vec<u8>,
    /// Set once the proxy is connected.
    proxy: Option<Key>,
    /// An upper estimate of [`Session::unmatched_bytes`], which is too slow to call for every request.
    unmatched: usize,
    arrival_turn: Option<ArrivalTurn>,
    message_permit: Option<Permit>,
    subscription_permit: Option<Permit>,
    proxy_permit: Option<OwnedSemaphorePermit>,
    /// Pays for the document of a proxy that is not stored.
    document_permit: Option<Permit>,
    _stream_permit: Option<Permit>,
}

impl Requests {
    /// Accepts a stream if its client is within its share of streams.
    pub(crate) async fn open(zone: Arc<Zone>, request: &Parts, body: Body) -> Result<Self, Status> {
        let caller = Caller::identify(&zone, request).await?;
        let acquire = || {
            caller.try_acquire(&zone.limits.streams, 1).ok_or_else(|| {
                Status::resource_exhausted(format!(
                    "{} has used its share of this control plane's ADS streams; raise the control \
                     plane's limit of open files (`LimitNOFILE`, `ulimit -Hn`)",
                    caller.client
                ))
            })
        };
        Ok(Self {
            _stream_permit: caller.denial().is_none().then(acquire).transpose()?,
            zone,
            caller,
            request: request.extensions.get().cloned(),
            body,
            unread: Bytes::new(),
            partial: Vec::new(),
            proxy: None,
            unmatched: 0,
            arrival_turn: None,
            message_permit: None,
            subscription_permit: None,
            proxy_permit: None,
            document_permit: None,
        })
    }

    /// Returns the next request, or `None` once the client has closed or lost the stream. Cancel
    /// safe.
    pub(crate) async fn message(&mut self) -> Result<Option<DeltaDiscoveryRequest>, Status> {
        if self.partial.is_empty() {
            self.message_permit = None;
        }
        // Until a stream names its proxy, nothing limits how many of them hold a frame.
        if self.proxy_permit.is_none() {
            self.wait_for_turn().await;
        }
        if self.fill(PREFIX_BYTES).await.is_none() {
            return Ok(None);
        }
        let [0, a, b, c, d, ..] = self.partial[..] else {
            return Err(Status::unimplemented("compressed requests are not supported"));
        };
        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        check_size("the request", length, MAX_MESSAGE_BYTES)?;
        if self.message_permit.is_none() {
            self.message_permit = self.charge(length)?;
        }
        if self.message_permit.is_none() && length > MIN_CHARGE.max(self.unread.len()) {
            self.wait_for_turn().await;
        }
        if self.fill(PREFIX_BYTES + length).await.is_none() {
            return Ok(None);
        }
        self.arrival_turn = None;

        let bytes = Bytes::from(std::mem::take(&mut self.partial)).slice(PREFIX_BYTES..);
        let request =
            if length > SMALL_BYTES { run_blocking(|| decode(bytes)) } else { decode(bytes) };
        request.map(Some)
    }

    async fn wait_for_turn(&mut self) {
        if self.arrival_turn.is_some() {
            return;
        }

        let payer = self.caller.payer();
        let client = self.zone.limits.arriving_by_client.acquire(&payer.client).await;
        let group = self.zone.limits.arriving_by_group.acquire(&payer.group).await;
        self.arrival_turn = Some(ArrivalTurn { _client: client, _group: group });
    }

    /// Reads until `partial` has `length` bytes. Returns `None` if the stream ends first.
    async fn fill(&mut self, length: usize) -> Option<()> {
        self.partial.reserve_exact(length.saturating_sub(self.partial.len()));
        while self.partial.len() < length {
            if self.unread.is_empty() {
                self.unread = self.body.frame().await?.ok()?.into_data().ok()?;
            }
            let take = self.unread.len().min(length - self.partial.len());
            self.partial.extend_from_slice(&self.unread.split_to(take));
        }
        Some(())
    }

    fn charge(&self, bytes: usize) -> Result<Option<Permit>, Status> {
        if bytes <= SMALL_BYTES {
            return Ok(None);
        }
        if let Some(denial) = self.caller.denial() {
            return Err(denial.into());
        }
        let permit = self.caller.try_acquire(&self.zone.limits.memory, bytes);
        permit.map(Some).ok_or_else(|| Status::resource_exhausted(out_of_memory(&self.caller)))
    }

    /// Charges for the names that `session` holds after `request` and that match no resource.
    pub(crate) fn charge_subscriptions(
        &mut self,
        request: &DeltaDiscoveryRequest,
        session: &Session,
    ) -> Result<(), Status> {
        let versions =
            request.initial_resource_versions.iter().flat_map(|(name, version)| [name, version]);
        let texts = request.resource_names_subscribe.iter().chain(versions);
        self.unmatched += texts.map(|text| text.len() + ENTRY_BYTES).sum::<usize>();
        if self.unmatched > SMALL_BYTES {
            self.unmatched = session.unmatched_bytes();
            self.subscription_permit = None;
            self.subscription_permit = self.charge(self.unmatched)?;
        }
        Ok(())
    }

    /// Returns whether `request` takes milliseconds, because of its own names or the unmatched ones of the session.
    pub(crate) fn is_expensive(&self, request: &DeltaDiscoveryRequest) -> bool {
        let names = request.resource_names_subscribe.len()
            + request.resource_names_unsubscribe.len()
            + request.initial_resource_versions.len();
        names > MAX_QUICK_NAMES || self.subscription_permit.is_some()
    }

    /// Counts the stream as one of an authenticated proxy's.
    pub(crate) fn charge_proxy(&mut self, key: &Key) -> Result<(), Status> {
        let owner = format!("{key} of {}", self.caller.client);
        self.proxy_permit = self.zone.limits.streams_by_proxy.try_acquire(&owner);
        if self.proxy_permit.is_none() {
            return Err(Status::resource_exhausted(format!(
                "{key} already has {STREAMS_PER_PROXY} ADS streams; close the earlier ones"
            )));
        }
        Ok(())
    }

    /// Charges for storing the `document` of an authenticated proxy.
    pub(crate) fn charge_storage(&self, document: &Document) -> Result<(), Status> {
        if let Some(denial) = self.caller.denial() {
            // The credential became valid after the stream opened. A new stream gets its share.
            return Err(Status::unavailable(denial.to_string()));
        }
        let (zone, client) = (&self.zone, &self.caller.client);
        let state = (&*zone.store.snapshot(), zone.quotas.unreserved_total());
        if zone.limits.storage.reserve(client, document, state, Instant::now()) {
            return Ok(());
        }
        Err(Status::resource_exhausted(format!(
            "{client} has used its share of the zone's storage; make its Dataplanes smaller, or \
             raise --state-quota"
        )))
    }

    /// Charges for the document of a proxy that is not stored. Its stream keeps it, but no quota counts it.
    pub(crate) fn charge_unstored(&mut self, proxy: &VerifiedProxy) -> Result<(), Status> {
        if self.document_permit.is_some() {
            return Ok(());
        }

        let bytes = super::storage::document_bytes(&proxy.document().unpack());
        self.document_permit = self.caller.try_acquire(&self.zone.limits.memory, bytes);
        if self.document_permit.is_none() {
            return Err(Status::resource_exhausted(out_of_memory(&self.caller)));
        }
        Ok(())
    }

    /// Ends the [charge](Self::charge_unstored) once the proxy is stored, and so counts toward a quota.
    pub(crate) fn release_unstored(&mut self) {
        self.document_permit = None;
    }

    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// See [`RequestGuard::require`].
    pub(crate) fn require(&self, is_authorized: impl Fn() -> bool + Send + Sync + 'static) {
        if let Some(request) = &self.request {
            request.require(is_authorized);
        }
    }

    /// Tracks the expiry of the proxy's credential until the stream ends.
    pub(crate) fn connected(&mut self, key: &Key) {
        if let Some(credential) = &self.caller.credential {
            self.zone.expiries.connect(key, credential);
            self.proxy = Some(key.clone());
        }
    }
}

impl Drop for Requests {
    fn drop(&mut self) {
        if let (Some(key), Some(credential)) = (&self.proxy, &self.caller.credential) {
            self.zone.expiries.disconnect(&self.zone, key, credential);
        }
    }
}

fn check_size(subject: &str, bytes: usize, limit: usize) -> Result<(), Status> {
    if bytes > limit {
        return Err(Status::invalid_argument(format!(
            "{subject} has {bytes} bytes; the limit is {limit}"
        )));
    }
    Ok(())
}

/// The fields of a `DeltaDiscoveryRequest` that the server uses. The others include lists of
/// messages that can take a hundred times their encoded size once decoded.
#[derive(Message)]
struct WireRequest {
    #[prost(bytes = "bytes", optional, tag = "1")]
    node: Option<Bytes>,
    #[prost(string, tag = "2")]
    type_url: String,
    #[prost(string, repeated, tag = "3")]
    subscribe: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    unsubscribe: Vec<String>,
    #[prost(map = "string, string", tag = "5")]
    versions: HashMap<String, String>,
    #[prost(string, tag = "6")]
    nonce: String,
    #[prost(message, optional, tag = "7")]
    error: Option<WireStatus>,
}

#[derive(Message)]
struct WireStatus {
    #[prost(string, tag = "2")]
    message: String,
}

#[derive(Message)]
struct WireNode {
    #[prost(message, required, tag = "3")]
    metadata: WireStruct,
}

#[derive(Message)]
struct WireStruct {
    #[prost(btree_map = "string, message", tag = "1")]
    fields: BTreeMap<String, WireValue>,
}

#[derive(PartialEq, Message)]
struct WireValue {
    #[prost(string, optional, tag = "3")]
    text: Option<String>,
}

fn has_too_many_fields(mut message: &[u8]) -> Result<bool, prost::DecodeError> {
    let mut fields = 0;
    while !message.is_empty() && fields <= MAX_FIELDS {
        let (number, wire_type) = decode_key(&mut message)?;
        skip_field(wire_type, number, &mut message, DecodeContext::default())?;
        fields += 1;
    }
    Ok(fields > MAX_FIELDS)
}

fn decode(bytes: Bytes) -> Result<DeltaDiscoveryRequest, Status> {
    let malformed = |error| Status::invalid_argument(format!("malformed request: {error}"));
    if has_too_many_fields(&bytes).map_err(malformed)? {
        return Err(Status::invalid_argument(format!(
            "the request has more than {MAX_FIELDS} resource names"
        )));
    }

    let wire = WireRequest::decode(bytes).map_err(malformed)?;
    check_size("the node", wire.node.as_ref().map_or(0, Bytes::len), MAX_NODE_BYTES)?;
    let node = wire.node.map(WireNode::decode).transpose().map_err(malformed)?.map(|node| {
        let fields = node.metadata.fields.into_iter();
        let fields = fields
            .map(|(key, value)| (key, message!(Value { kind: value.text.map(Kind::StringValue) })));
        message!(Node { metadata: Some(message!(Struct { fields: fields.collect() })) })
    });
    Ok(message!(DeltaDiscoveryRequest {
        node,
        type_url: wire.type_url,
        resource_names_subscribe: wire.subscribe,
        resource_names_unsubscribe: wire.unsubscribe,
        initial_resource_versions: wire.versions,
        response_nonce: wire.nonce,
        error_detail: wire.error.map(|WireStatus { message }| message!(rpc::Status { message })),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_request_with_too_many_names() {
        let request = |names| {
            let subscribe = vec!["*".to_owned(); names];
            decode(WireRequest { subscribe, ..Default::default() }.encode_to_vec().into())
        };
        assert!(request(MAX_FIELDS).is_ok());
        assert!(request(MAX_FIELDS + 1).is_err());
    }

    #[test]
    fn decodes_all_used_fields() {
        let value = message!(Value { kind: Some(Kind::StringValue("v".into())) });
        let metadata = Some(message!(Struct { fields: [("k".into(), value)].into() }));
        let request = message!(DeltaDiscoveryRequest {
            node: Some(message!(Node { metadata })),
            type_url: "type".into(),
            resource_names_subscribe: vec!["a".into()],
            resource_names_unsubscribe: vec!["b".into()],
            initial_resource_versions: [("c".into(), "1".into())].into(),
            response_nonce: "nonce".into(),
            error_detail: Some(message!(rpc::Status { message: "no".into() })),
        });
        assert_eq!(decode(request.encode_to_vec().into()).unwrap(), request);
    }
}
