//! Bounds the memory that an HTTP/2 client holds through what it has sent.
//!
//! h2 keeps queued data and indexed pseudo-headers as slices of its read buffers, which have 8 to 16 KiB. A client
//! that sends other frames in between therefore holds a whole buffer with each few bytes, which neither flow control nor
//! the size of the header table accounts for. So reading pauses while many frames are queued, and the client must give up
//! its header table. The server's settings ask for that, but h2 does not enforce it.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::{Frame, SizeHint};
use tokio::io::{AsyncRead, ReadBuf};

/// From RFC 9113, sections 3.4, 4.1 and 6.
const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const DATA: u8 = 0x0;
const HEADERS: u8 = 0x1;
const SETTINGS: u8 = 0x4;
const CONTINUATION: u8 = 0x9;
const END_STREAM: u8 = 0x1;
const ACK: u8 = 0x1;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// Sets the size of the header table to zero (RFC 7541, section 6.3).
const DISABLE_TABLE: u8 = 0x20;

/// The smallest of h2's read buffers.
const BUFFER_BYTES: usize = 8 << 10;

/// The header frames that may arrive before the client has disabled its table. It takes a round trip to learn of that.
const MAX_EARLY_HEADER_FRAMES: usize = 16;

/// The data frames that a connection has received, and that no handler has read.
#[derive(Debug)]
pub(super) struct Backlog {
    max_bytes: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    frames: usize,
    /// Everything that was received since `frames` was last zero. The frames can hold no other buffers.
    bytes: usize,
    reader: Option<Waker>,
}

impl Backlog {
    /// Pauses reading once the frames may hold `max_bytes`, which must exceed the connection's flow control window.
    pub(super) fn new(max_bytes: usize) -> Arc<Self> {
        Arc::new(Self { max_bytes, state: Mutex::default() })
    }

    /// Returns a request body whose frames leave the backlog as they are read.
    pub(super) fn track(self: &Arc<Self>, body: Body) -> Body {
        Body::new(RequestBody { body, backlog: self.clone() })
    }

    fn add(&self, frames: usize, bytes: usize) {
        let mut state = self.state();
        state.frames += frames;
        if state.frames > 0 {
            state.bytes = state.bytes.saturating_add(bytes);
        }
    }

    fn remove_frame(&self) {
        let mut state = self.state();
        state.frames = state.frames.saturating_sub(1);
        if state.frames == 0 {
            state.bytes = 0;
        }
        if let Some(reader) = state.reader.take() {
            reader.wake();
        }
    }

    fn poll_room(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = self.state();
        if state.bytes < self.max_bytes || state.frames < self.max_bytes / BUFFER_BYTES {
            return Poll::Ready(());
        }
        state.reader = Some(context.waker().clone());
        Poll::Pending
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct RequestBody {
    body: Body,
    backlog: Arc<Backlog>,
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context)?);
        if frame.as_ref().and_then(Frame::data_ref).is_some_and(|data| !data.is_empty()) {
            self.backlog.remove_frame();
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for RequestBody {
    /// Removes the frames that were not read. Those that arrive later stay counted until the connection ends.
    fn drop(&mut self) {
        let mut context = Context::from_waker(Waker::noop());
        while let Poll::Ready(Some(Ok(_))) = Pin::new(&mut *self).poll_frame(&mut context) {}
    }
}

/// How far a client is with disabling its header table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HeaderTable {
    Enabled,
    /// It has acknowledged the settings, so h2 no longer lets it raise the size.
    Acknowledged,
    /// The next byte is the first of a header block.
    AtBlockStart,
    Disabled,
}

/// Finds the frames in the bytes that a client sends.
#[derive(Debug)]
struct FrameScanner {
    /// The bytes before the next frame.
    remaining: usize,
    /// The part of the next frame's header that has arrived.
    header: Vec<u8>,
    table: HeaderTable,
    early_header_frames: usize,
}

impl FrameScanner {
    fn new() -> Self {
        Self {
            remaining: PREFACE_BYTES,
            header: Vec::new(),
            table: HeaderTable::Enabled,
            early_header_frames: 0,
        }
    }

    /// Returns the number of data frames that start in `bytes`, without those that only end a stream.
    fn scan(&mut self, mut bytes: &[u8]) -> usize {
        let mut data_frames = 0;
        while let Some(&first) = bytes.first() {
            if self.table == HeaderTable::AtBlockStart {
                self.table = match first {
                    DISABLE_TABLE => HeaderTable::Disabled,
                    _ => HeaderTable::Acknowledged,
                };
            }

            let skipped = self.remaining.min(bytes.len());
            self.remaining -= skipped;
            bytes = &bytes[skipped..];

            let taken = bytes.len().min(FRAME_HEADER_BYTES - self.header.len());
            self.header.extend_from_slice(&bytes[..taken]);
            bytes = &bytes[taken..];

            let [high, middle, low, kind, flags, _, _, _, _] = self.header[..] else { break };
            self.header.clear();
            self.remaining = u32::from_be_bytes([0, high, middle, low]) as usize;
            if kind == DATA && (self.remaining > 0 || flags & END_STREAM == 0) {
                data_frames += 1;
            }
            self.track_table(kind, flags);
        }
        data_frames
    }

    fn track_table(&mut self, kind: u8, flags: u8) {
        if self.table != HeaderTable::Disabled && matches!(kind, HEADERS | CONTINUATION) {
            self.early_header_frames += 1;
        }

        let starts_with_block = self.remaining > 0 && flags & (PADDED | PRIORITY) == 0;
        self.table = match (self.table, kind) {
            (HeaderTable::Enabled, SETTINGS) if flags & ACK != 0 => HeaderTable::Acknowledged,
            (HeaderTable::Acknowledged, HEADERS) if starts_with_block => HeaderTable::AtBlockStart,
            (unchanged, _) => unchanged,
        };
    }
}

/// Reads an HTTP/2 connection within these limits, if it has a [`Backlog`].
pub(super) struct LimitedReader<R> {
    reader: R,
    backlog: Option<Arc<Backlog>>,
    frames: FrameScanner,
}

impl<R> LimitedReader<R> {
    pub(super) fn new(reader: R, backlog: Option<Arc<Backlog>>) -> Self {
        Self { reader, backlog, frames: FrameScanner::new() }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for LimitedReader<R> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { reader, backlog, frames } = self.get_mut();
        let Some(backlog) = backlog else { return Pin::new(reader).poll_read(context, buffer) };

        if frames.table != HeaderTable::Disabled
            && frames.early_header_frames > MAX_EARLY_HEADER_FRAMES
        {
            let error = io::Error::other("the client did not disable its header table");
            return Poll::Ready(Err(error));
        }
        ready!(backlog.poll_room(context));

        let before = buffer.filled().len();
        ready!(Pin::new(reader).poll_read(context, buffer))?;
        let bytes = &buffer.filled()[before..];

        let earlier = frames.early_header_frames;
        backlog.add(frames.scan(bytes), bytes.len());
        // Frames that arrive together share a buffer, so they count as one.
        frames.early_header_frames = frames.early_header_frames.min(earlier + 1);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use http_body_util::BodyExt as _;
    use tokio::io::AsyncReadExt as _;

    use super::*;

    const UNKNOWN: u8 = 0xfa;
    const MAX_BYTES: usize = 4 * BUFFER_BYTES;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let [middle, low] = u16::try_from(payload.len()).unwrap().to_be_bytes();
        [&[0, middle, low, kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// Returns a connection that starts with the frames `start`, and then has 100 times `repeated` and padding.
    fn padded(start: &[Vec<u8>], repeated: &[u8]) -> Vec<u8> {
        let pair = [repeated, &frame(UNKNOWN, 0, &[0; 8000])].concat();
        [vec![0; PREFACE_BYTES], start.concat(), pair.repeat(100)].concat()
    }

    /// Returns how many bytes can be read without waiting.
    fn read_available(reader: &mut LimitedReader<&[u8]>, chunk_size: usize) -> io::Result<usize> {
        let mut total = 0;
        let mut chunk = vec![0; chunk_size];
        while let Some(read @ 1..) = reader.read(&mut chunk).now_or_never().transpose()? {
            total += read;
        }
        Ok(total)
    }

    #[tokio::test]
    async fn pauses_while_queued_frames_may_hold_many_buffers() {
        let bytes = padded(&[], &frame(DATA, 0, b"x"));
        let backlog = Backlog::new(MAX_BYTES);
        let mut reader = LimitedReader::new(&bytes[..], Some(backlog.clone()));
        assert_eq!(read_available(&mut reader, 1000).unwrap(), 33_000);

        // A large frame that is read makes room for only one more.
        let large = || backlog.track(Body::from(vec![0; 16_000]));
        large().collect().await.unwrap();
        drop(large());
        assert_eq!(read_available(&mut reader, 1000).unwrap(), 8000);
    }

    #[test]
    fn many_small_frames_in_few_buffers_are_read() {
        let bytes = [vec![0; PREFACE_BYTES], frame(DATA, 0, b"x").repeat(1000)].concat();
        let mut reader = LimitedReader::new(&bytes[..], Some(Backlog::new(MAX_BYTES)));
        assert_eq!(read_available(&mut reader, 1000).unwrap(), bytes.len());
    }

    #[test]
    fn client_must_disable_its_header_table() {
        let ack = frame(SETTINGS, ACK, &[]);
        let disable = frame(HEADERS, 0, &[DISABLE_TABLE]);
        let request = frame(HEADERS, 0, &[0x82]);
        for chunk_size in [1, 7, BUFFER_BYTES] {
            let is_read = |start: &[Vec<u8>]| {
                let bytes = padded(start, &request);
                let mut reader = LimitedReader::new(&bytes[..], Some(Backlog::new(MAX_BYTES)));
                read_available(&mut reader, chunk_size).is_ok()
            };
            assert!(is_read(&[request.clone(), ack.clone(), disable.clone()]));
            assert!(!is_read(std::slice::from_ref(&ack)));
            assert!(!is_read(&[disable.clone(), ack.clone()]), "it could raise the size again");
            assert!(!is_read(&[ack.clone(), frame(HEADERS, PADDED, &[DISABLE_TABLE])]));
        }
    }
}
