//! The requests that read the objects of one type, as protobuf where that is possible and otherwise as JSON.
//!
//! kube's own `list` and `watch` read only JSON, and fail on objects that a tenant can create.

use std::io;
use std::time::Duration;

use anyhow::Context as _;
use bytes::{Buf as _, Bytes, BytesMut};
use futures::StreamExt as _;
use higuma_serve::axum::body::{Body, BodyDataStream, to_bytes};
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{HeaderValue, Request};
use kube::Client;
use kube::api::{
    DynamicObject, GetParams, ListParams, Patch, PatchParams, VersionMatch, WatchParams,
};
use prost::Message as _;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::timeout;

use crate::api::{Type, text};
use crate::lenient::Lenient;
use crate::protobuf::{self, ListDecoder, MAX_OBJECT_BYTES, Schema};

/// Objects per page of a list. A page is in memory as a whole.
const PAGE_SIZE: u32 = 25;
const MAX_RESPONSE_BYTES: usize = 256 << 20;
/// The API server ends a watch after this time, so that a dead connection can be told from an idle one.
const WATCH_SECONDS: u32 = 60;
/// A little longer than the API server takes for a watch or, by default, for any other request.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS as u64 + 10);

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("no response: {0:#}")]
    NoResponse(anyhow::Error),
    /// Only for a watch.
    #[error("the connection broke: {0:#}")]
    Interrupted(anyhow::Error),
    #[error("{message} (status {code})")]
    Status { code: u16, message: String },
    #[error("invalid response: {0:#}")]
    Invalid(anyhow::Error),
}

impl RequestError {
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Status { code: 404, .. })
    }
}

/// The objects of one type, in one namespace or in all.
#[derive(Clone)]
pub(crate) struct Collection {
    client: Client,
    of: Type,
    /// Empty for the whole cluster.
    namespace: String,
    field_selector: Option<String>,
}

/// A part of a list.
struct Page {
    resource_version: String,
    /// `None` on the last page.
    continue_token: Option<String>,
    /// Each is decoded only when it is reached, because a parsed object can be much larger.
    objects: Box<dyn Iterator<Item = anyhow::Result<DynamicObject>> + Send>,
}

/// An event of a watch.
pub(crate) struct Event {
    pub(crate) change: Change,
    /// Has only a resource version in a bookmark.
    pub(crate) object: DynamicObject,
}

pub(crate) enum Change {
    Applied,
    Deleted,
    Bookmark,
}

impl Collection {
    /// `namespace` is empty for the whole cluster.
    pub(crate) fn new(client: &Client, of: Type, namespace: &str) -> Self {
        Self { client: client.clone(), of, namespace: namespace.to_owned(), field_selector: None }
    }

    pub(crate) fn with_fields(self, selector: &str) -> Self {
        Self { field_selector: Some(selector.to_owned()), ..self }
    }

    pub(crate) fn in_namespace(&self, namespace: &str) -> Self {
        Self { namespace: namespace.to_owned(), ..self.clone() }
    }

    pub(crate) fn kind(&self) -> &str {
        self.of.kind()
    }

    pub(crate) async fn get(&self, name: &str) -> Result<DynamicObject, RequestError> {
        let request = self.requests().get(name, &GetParams::default());
        let Response { encoding, body } = self.send(request).await?;
        encoding.object(&read(body).await?).map_err(RequestError::Invalid)
    }

    /// Applies a JSON merge patch to the status of an object, and returns the result.
    pub(crate) async fn patch_status(
        &self,
        name: &str,
        patch: Value,
    ) -> Result<DynamicObject, RequestError> {
        let params = PatchParams::default();
        let request =
            self.requests().patch_subresource("status", name, &params, &Patch::Merge(patch));
        let Response { encoding, body } = self.send(request).await?;
        encoding.object(&read(body).await?).map_err(RequestError::Invalid)
    }

    /// Passes each object to `add`, and returns the resource version of the list.
    pub(crate) async fn list(
        &self,
        mut add: impl FnMut(DynamicObject),
    ) -> Result<String, RequestError> {
        let mut params = self.list_params().limit(PAGE_SIZE);
        loop {
            let Response { encoding, body } = self.send(self.requests().list(&params)).await?;
            let page = encoding.page(&read(body).await?).map_err(RequestError::Invalid)?;
            for object in page.objects {
                add(object.map_err(RequestError::Invalid)?);
            }

            params.continue_token = page.continue_token;
            if params.continue_token.is_none() {
                return Ok(page.resource_version);
            }
        }
    }

    /// Like [`list`](Self::list), from the API server's cache once that has reached `resource_version`. The cache has no
    /// pages, so the response is decoded as it arrives.
    pub(crate) async fn list_cached(
        &self,
        resource_version: &str,
        mut add: impl FnMut(DynamicObject),
    ) -> Result<String, RequestError> {
        let params = self.list_params().at(resource_version).matching(VersionMatch::NotOlderThan);
        let Response { encoding, body } = self.send(self.requests().list(&params)).await?;
        let Encoding::Protobuf(schema) = encoding else { return self.list(add).await };

        let mut chunks = body.into_data_stream();
        let mut decoder = ListDecoder::default();
        while let Some(chunk) =
            timeout(RESPONSE_TIMEOUT, chunks.next()).await.map_err(no_response)?
        {
            decoder.extend(&chunk.map_err(no_response)?);
            while let Some(item) = decoder.next_item().map_err(RequestError::Invalid)? {
                add(schema.decode(item).map_err(RequestError::Invalid)?);
            }
        }
        decoder.finish().map_err(RequestError::Invalid)
    }

    fn list_params(&self) -> ListParams {
        ListParams { field_selector: self.field_selector.clone(), ..ListParams::default() }
    }

    /// Starts a watch of the changes after `resource_version`.
    pub(crate) async fn watch(&self, resource_version: &str) -> Result<Events, RequestError> {
        let params = WatchParams {
            field_selector: self.field_selector.clone(),
            timeout: Some(WATCH_SECONDS),
            ..WatchParams::default()
        };
        let request = self.requests().watch(&params, resource_version);
        let Response { encoding, body } = self.send(request).await?;
        Ok(Events {
            encoding,
            chunks: body.into_data_stream(),
            buffer: BytesMut::new(),
            scanned: 0,
        })
    }

    fn requests(&self) -> kube::core::Request {
        kube::core::Request::new(self.of.path(&self.namespace))
    }

    /// Returns a successful response.
    async fn send(
        &self,
        request: Result<Request<Vec<u8>>, kube::core::request::Error>,
    ) -> Result<Response, RequestError> {
        let mut request = request.map_err(no_response)?;
        let schema = Schema::for_kind(self.kind());
        if schema.is_some() {
            let accepted = format!("{}, application/json", protobuf::MEDIA_TYPE);
            let accepted = HeaderValue::try_from(accepted).expect("invariant: it is ASCII");
            request.headers_mut().insert(ACCEPT, accepted);
        }

        let response = timeout(RESPONSE_TIMEOUT, self.client.send(request.map(Into::into))).await;
        let (parts, body) = response.map_err(no_response)?.map_err(no_response)?.into_parts();
        let content_type = parts.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
        let is_protobuf =
            content_type.unwrap_or_default().starts_with(protobuf::MEDIA_TYPE.as_bytes());
        let encoding = schema.filter(|_| is_protobuf).map_or(Encoding::Json, Encoding::Protobuf);
        let body = Body::new(body);
        if parts.status.is_success() {
            return Ok(Response { encoding, body });
        }

        // A proxy in front of the API server sends no `Status`.
        let fallback = RequestError::Status {
            code: parts.status.as_u16(),
            message: parts.status.canonical_reason().unwrap_or_default().to_owned(),
        };
        Err(encoding.status(&read(body).await?).unwrap_or(fallback))
    }
}

struct Response {
    encoding: Encoding,
    body: Body,
}

fn no_response(error: impl Into<anyhow::Error>) -> RequestError {
    RequestError::NoResponse(error.into())
}

async fn read(body: Body) -> Result<Bytes, RequestError> {
    let bytes = timeout(RESPONSE_TIMEOUT, to_bytes(body, MAX_RESPONSE_BYTES)).await;
    bytes.map_err(no_response)?.map_err(no_response)
}

/// The response to a watch.
pub(crate) struct Events {
    encoding: Encoding,
    chunks: BodyDataStream,
    buffer: BytesMut,
    /// How many bytes of the buffer are known not to end a line.
    scanned: usize,
}

impl Events {
    /// Returns `None` once the API server has ended the watch. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Event>, RequestError> {
        loop {
            if let Some(frame) = self.take_frame() {
                return self.encoding.event(&frame).map_err(RequestError::Invalid)?.map(Some);
            }
            if self.buffer.len() > MAX_OBJECT_BYTES {
                let error = anyhow::anyhow!("an event exceeds {MAX_OBJECT_BYTES} bytes");
                return Err(RequestError::Invalid(error));
            }

            match self.chunks.next().await {
                Some(Ok(chunk)) => self.buffer.extend_from_slice(&chunk),
                Some(Err(error)) => return Err(RequestError::Interrupted(error.into())),
                None if self.buffer.is_empty() => return Ok(None),
                None => {
                    let error = io::Error::from(io::ErrorKind::UnexpectedEof);
                    return Err(RequestError::Interrupted(error.into()));
                }
            }
        }
    }

    /// A JSON event ends with a newline. A protobuf event starts with its length.
    fn take_frame(&mut self) -> Option<Bytes> {
        if let Encoding::Protobuf(_) = self.encoding {
            let (prefix, rest) = self.buffer.split_first_chunk()?;
            let length = u32::from_be_bytes(*prefix) as usize;
            if rest.len() < length {
                return None;
            }
            self.buffer.advance(size_of::<u32>());
            return Some(self.buffer.split_to(length).freeze());
        }

        let start = std::mem::replace(&mut self.scanned, self.buffer.len());
        let newline = self.buffer[start..].iter().position(|byte| *byte == b'\n')?;
        self.scanned = 0;
        Some(self.buffer.split_to(start + newline + 1).freeze())
    }
}

#[derive(Clone, Copy)]
enum Encoding {
    Json,
    Protobuf(Schema),
}

#[derive(Deserialize)]
struct JsonList {
    metadata: kube::api::ListMeta,
    items: Option<Vec<Lenient>>,
}

#[derive(Deserialize)]
struct JsonEvent {
    r#type: String,
    object: Lenient,
}

/// The API server stores invalid UTF-8, and returns it unchanged.
fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> serde_json::Result<T> {
    serde_json::from_str(&String::from_utf8_lossy(bytes))
}

fn json_status(status: &DynamicObject) -> anyhow::Result<RequestError> {
    let code = status.data["code"].as_u64().context("the status has no code")?;
    let message = text(&status.data["message"]).to_owned();
    Ok(RequestError::Status { code: code.try_into()?, message })
}

impl Encoding {
    fn object(self, bytes: &Bytes) -> anyhow::Result<DynamicObject> {
        match self {
            Self::Json => Ok(parse_json::<Lenient>(bytes)?.into_object()),
            Self::Protobuf(schema) => schema.decode(protobuf::unwrap_envelope(bytes)?),
        }
    }

    fn status(self, bytes: &Bytes) -> anyhow::Result<RequestError> {
        if let Self::Json = self {
            return json_status(&self.object(bytes)?);
        }
        let status = protobuf::Status::decode(protobuf::unwrap_envelope(bytes)?)?;
        let message = protobuf::string(&status.message);
        Ok(RequestError::Status { code: status.code.try_into()?, message })
    }

    fn page(self, bytes: &Bytes) -> anyhow::Result<Page> {
        let is_set = |token: &String| !token.is_empty();
        let Self::Protobuf(schema) = self else {
            let JsonList { metadata, items } = parse_json(bytes)?;
            return Ok(Page {
                resource_version: metadata.resource_version.unwrap_or_default(),
                continue_token: metadata.continue_.filter(is_set),
                objects: Box::new(items.into_iter().flatten().map(|item| Ok(item.into_object()))),
            });
        };

        let list = protobuf::List::decode(protobuf::unwrap_envelope(bytes)?)?;
        Ok(Page {
            resource_version: list.metadata.resource_version,
            continue_token: Some(list.metadata.r#continue).filter(is_set),
            objects: Box::new(list.items.into_iter().map(move |item| schema.decode(item))),
        })
    }

    /// The inner error is one that the API server reports as an event.
    fn event(self, frame: &Bytes) -> anyhow::Result<Result<Event, RequestError>> {
        if let Self::Json = self {
            let event: JsonEvent = parse_json(frame)?;
            let object = event.object.into_object();
            return Ok(match Change::parse(&event.r#type)? {
                Some(change) => Ok(Event { change, object }),
                None => Err(json_status(&object)?),
            });
        }

        let event = protobuf::WatchEvent::decode(frame.clone())?;
        Ok(match Change::parse(&event.r#type)? {
            Some(change) => Ok(Event { change, object: self.object(&event.object.raw)? }),
            None => Err(self.status(&event.object.raw)?),
        })
    }
}

impl Change {
    /// Returns `None` for the type of an event whose object is a `Status`.
    fn parse(event_type: &str) -> anyhow::Result<Option<Self>> {
        match event_type {
            "ADDED" | "MODIFIED" => Ok(Some(Self::Applied)),
            "DELETED" => Ok(Some(Self::Deleted)),
            "BOOKMARK" => Ok(Some(Self::Bookmark)),
            "ERROR" => Ok(None),
            _ => anyhow::bail!("unknown event type {event_type:?}"),
        }
    }
}
