//! A gRPC codec that rejects messages which would take far more memory than their encoded size.
//!
//! An empty protobuf message takes two bytes on the wire and hundreds once decoded, so a limit on
//! the message size alone does not bound memory.

use std::marker::PhantomData;

use bytes::Buf as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::ProstEncoder;

use crate::messages::{Request, Response};
use crate::proto::higuma::kds::v1::{
    Envelope, OwnedRequest, Padding, ProbeReply, ReportReceived, ZoneReport,
};
use crate::server::run_blocking;

/// Maximum estimated size of a decoded message. The largest valid batch needs about half of this.
const MAX_DECODED_BYTES: usize = 128 << 20;

/// Estimated bytes that a decoded field takes in addition to its contents.
const FIELD_BYTES: usize = 256;

/// The worst growth of fields that are not inspected, such as a `google.protobuf.Struct`.
const MAX_EXPANSION: usize = 32;

/// A larger message can take long enough to delay the other tasks of its thread.
const MAX_INLINE_BYTES: usize = 256 << 10;

/// Field layout, used to estimate the decoded size.
#[derive(Clone, Copy)]
pub(crate) enum Layout {
    /// Strings and bytes, or a message of a few of them.
    Flat,
    /// A message with these fields, by number. Fields that are not listed may be anything.
    Fields(&'static [(u32, Self)]),
}

/// A message that a KDS peer can send.
pub(crate) trait Bounded: Message + Default + 'static {
    const LAYOUT: Layout;
}

impl Bounded for Request {
    // initial_resource_versions; error_detail with its message and details.
    const LAYOUT: Layout = Layout::Fields(&[
        (5, Layout::Flat),
        (7, Layout::Fields(&[(2, Layout::Flat), (3, Layout::Flat)])),
    ]);
}

impl Bounded for Response {
    // resources with their version, resource and name; removed_resources.
    const LAYOUT: Layout = Layout::Fields(&[
        (2, Layout::Fields(&[(1, Layout::Flat), (2, Layout::Flat), (3, Layout::Flat)])),
        (6, Layout::Flat),
    ]);
}

impl Bounded for ZoneReport {
    const LAYOUT: Layout = Layout::Fields(&[]);
}

impl Bounded for Envelope {
    const LAYOUT: Layout = Layout::Flat;
}

impl Bounded for OwnedRequest {
    const LAYOUT: Layout = Layout::Flat;
}

impl Bounded for ProbeReply {
    const LAYOUT: Layout = Layout::Flat;
}

impl Bounded for Padding {
    const LAYOUT: Layout = Layout::Flat;
}

impl Bounded for ReportReceived {
    const LAYOUT: Layout = Layout::Flat;
}

/// Estimates the decoded size of `bytes`. Stops early once it exceeds the limit.
fn decoded_size(mut bytes: &[u8], layout: Layout) -> Result<usize, DecodeError> {
    let Layout::Fields(fields) = layout else { return Ok(bytes.len()) };
    let mut size = 0;
    while !bytes.is_empty() && size <= MAX_DECODED_BYTES {
        let (number, wire_type) = decode_key(&mut bytes)?;
        let start = bytes;
        skip_field(wire_type, number, &mut bytes, DecodeContext::default())?;
        let mut value = &start[..start.len() - bytes.len()];
        size += FIELD_BYTES;
        size += match fields.iter().find(|(listed, _)| *listed == number) {
            Some((_, layout)) if wire_type == WireType::LengthDelimited => {
                decode_varint(&mut value)?;
                decoded_size(value, *layout)?
            }
            _ => value.len() * MAX_EXPANSION,
        };
    }
    Ok(size)
}

/// Encodes `T` and decodes `U`.
pub(crate) struct BoundedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for BoundedCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message + 'static, U: Bounded> Codec for BoundedCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::default())
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<T, U: Bounded> Decoder for BoundedCodec<T, U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let malformed = |error: DecodeError| Status::internal(error.to_string());
        let bytes = buffer.copy_to_bytes(buffer.remaining());
        if decoded_size(&bytes, U::LAYOUT).map_err(malformed)? > MAX_DECODED_BYTES {
            return Err(Status::resource_exhausted("the message is too large to decode"));
        }
        let message = if bytes.len() > MAX_INLINE_BYTES {
            run_blocking(|| U::decode(bytes))
        } else {
            U::decode(bytes)
        };
        message.map(Some).map_err(malformed)
    }
}
