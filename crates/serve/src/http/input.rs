//! Bounds the memory that an HTTP/2 client holds through what it has sent.
//!
//! h2 keeps queued data and indexed pseudo-headers as slices of its read buffers, which have 8 to 16 KiB. A client
//! that sends other frames in between therefore holds a whole buffer with each few bytes, which neither flow control nor
//! the size of the header table accounts for.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use axum::body::Body;
use http_body_util::BodyExt as _;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::CancellationToken;

/// From RFC 9113, sections 3.4, 4.1 and 6.
const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 0x1;
const CONTINUATION: u8 = 0x9;

/// Pings, window updates and headers are never consumed by a handler, so the backlog also shrinks at this rate.
const LEAK_BYTES_PER_SECOND: usize = 4 << 10;

/// Header frames that are closer than this are in at most two buffers.
const HEADER_SPACING_BYTES: u64 = 4 << 10;

/// A connection without a gRPC stream is shut down once its headers may hold more buffers than this. Clients then open
/// another. A connection with a stream counts against the limits of its client.
const MAX_HEADER_BUFFERS: usize = 8;

/// What one connection has received.
#[derive(Debug)]
pub(super) struct Input {
    max_backlog: usize,
    state: Mutex<State>,
    exhausted: CancellationToken,
}

#[derive(Debug)]
struct State {
    /// The bytes that were read from the socket, but not by a handler.
    backlog: usize,
    leaked_at: Instant,
    header_buffers: usize,
    /// The part of `header_buffers` that arrived during the shutdown.
    late_header_buffers: usize,
    /// The gRPC calls that the server has accepted, and that have not ended.
    streams: usize,
    reader: Option<Waker>,
}

impl Input {
    /// Pauses reading at `max_backlog` bytes, which must exceed the connection's flow control window.
    pub(super) fn new(max_backlog: usize) -> Arc<Self> {
        let state = State {
            backlog: 0,
            leaked_at: Instant::now(),
            header_buffers: 0,
            late_header_buffers: 0,
            streams: 0,
            reader: None,
        };
        Arc::new(Self { max_backlog, state: state.into(), exhausted: CancellationToken::new() })
    }

    /// Resolves when the connection should be shut down.
    pub(super) async fn exhausted(&self) {
        self.exhausted.cancelled().await;
    }

    /// Returns a request body whose data leaves the backlog as it is read.
    pub(super) fn track_request(self: &Arc<Self>, body: Body) -> Body {
        let input = self.clone();
        Body::new(body.map_frame(move |frame| {
            if let Some(data) = frame.data_ref() {
                input.consume(FRAME_HEADER_BYTES + data.len());
            }
            frame
        }))
    }

    /// Returns the response body of a gRPC call, which keeps the connection from being shut down.
    pub(super) fn track_stream(self: &Arc<Self>, body: Body) -> Body {
        self.state().streams += 1;
        let stream = OpenStream(self.clone());
        Body::new(body.map_frame(move |frame| {
            let _held = &stream;
            frame
        }))
    }

    fn consume(&self, bytes: usize) {
        let mut state = self.state();
        state.backlog = state.backlog.saturating_sub(bytes);
        if let Some(reader) = state.reader.take() {
            reader.wake();
        }
    }

    /// Returns whether more may be read. If not, `reader` is woken once a handler has consumed data.
    fn has_room(&self, reader: &Waker) -> bool {
        let mut state = self.state();
        let seconds = state.leaked_at.elapsed().as_secs();
        state.leaked_at += Duration::from_secs(seconds);
        let leaked =
            usize::try_from(seconds).unwrap_or(usize::MAX).saturating_mul(LEAK_BYTES_PER_SECOND);
        state.backlog = state.backlog.saturating_sub(leaked);

        let has_room =
            state.backlog < self.max_backlog && state.late_header_buffers < MAX_HEADER_BUFFERS / 2;
        if !has_room {
            state.reader = Some(reader.clone());
        }
        has_room
    }

    fn record(&self, bytes: usize, header_buffers: usize) {
        let mut state = self.state();
        state.backlog += bytes;
        state.header_buffers += header_buffers;
        if self.exhausted.is_cancelled() {
            state.late_header_buffers += header_buffers;
        }
        self.check_headers(&state);
    }

    fn check_headers(&self, state: &State) {
        if state.streams == 0 && state.header_buffers > MAX_HEADER_BUFFERS {
            self.exhausted.cancel();
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct OpenStream(Arc<Input>);

impl Drop for OpenStream {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.streams -= 1;
        self.0.check_headers(&state);
    }
}

/// Finds the header frames in the bytes that a client sends.
#[derive(Debug)]
struct FrameScanner {
    position: u64,
    /// The bytes before the next frame.
    remaining: usize,
    /// The part of the next frame's header that has arrived.
    header: Vec<u8>,
    /// The position from which a header frame counts as being in another buffer.
    next_buffer: u64,
}

impl FrameScanner {
    fn new() -> Self {
        Self { position: 0, remaining: PREFACE_BYTES, header: Vec::new(), next_buffer: 0 }
    }

    /// Returns the number of further buffers that the header frames in `bytes` may hold.
    fn scan(&mut self, mut bytes: &[u8]) -> usize {
        let mut buffers = 0;
        loop {
            let skipped = self.remaining.min(bytes.len());
            self.remaining -= skipped;
            bytes = &bytes[skipped..];

            let taken = bytes.len().min(FRAME_HEADER_BYTES - self.header.len());
            self.header.extend_from_slice(&bytes[..taken]);
            bytes = &bytes[taken..];
            self.position += (skipped + taken) as u64;

            let [high, middle, low, kind, _, _, _, _, _] = self.header[..] else { return buffers };
            self.header.clear();
            self.remaining = u32::from_be_bytes([0, high, middle, low]) as usize;
            if matches!(kind, HEADERS | CONTINUATION) && self.position >= self.next_buffer {
                self.next_buffer = self.position + HEADER_SPACING_BYTES;
                buffers += 1;
            }
        }
    }
}

/// Reads an HTTP/2 connection within the limits of its [`Input`], if it has one.
pub(super) struct LimitedReader<R> {
    reader: R,
    input: Option<Arc<Input>>,
    frames: FrameScanner,
    pause: Option<Pin<Box<Sleep>>>,
}

impl<R> LimitedReader<R> {
    pub(super) fn new(reader: R, input: Option<Arc<Input>>) -> Self {
        Self { reader, input, frames: FrameScanner::new(), pause: None }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for LimitedReader<R> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { reader, input, frames, pause } = self.get_mut();
        let Some(input) = input else { return Pin::new(reader).poll_read(context, buffer) };

        while !input.has_room(context.waker()) {
            let timer = pause.get_or_insert_with(|| Box::pin(sleep(Duration::from_secs(1))));
            ready!(timer.as_mut().poll(context));
            *pause = None;
        }
        *pause = None;

        let before = buffer.filled().len();
        ready!(Pin::new(reader).poll_read(context, buffer))?;
        let bytes = &buffer.filled()[before..];
        input.record(bytes.len(), frames.scan(bytes));
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::AsyncReadExt as _;

    use super::*;

    const UNKNOWN: u8 = 0xfa;

    fn frame(kind: u8, length: u16) -> Vec<u8> {
        let [middle, low] = length.to_be_bytes();
        let mut frame = vec![0, middle, low, kind, 0, 0, 0, 0, 1];
        frame.resize(FRAME_HEADER_BYTES + usize::from(length), HEADERS);
        frame
    }

    /// Returns the start of a connection with `count` header frames, each followed by `padding` bytes.
    fn spread_headers(count: usize, padding: u16) -> Vec<u8> {
        let pair = [frame(HEADERS, 6), frame(UNKNOWN, padding)].concat();
        [vec![0; PREFACE_BYTES], pair.repeat(count)].concat()
    }

    /// Returns how many bytes can be read without waiting.
    fn read_available(reader: &mut LimitedReader<&[u8]>) -> usize {
        let mut total = 0;
        while let Some(Ok(read @ 1..)) = reader.read(&mut [0; 1000]).now_or_never() {
            total += read;
        }
        total
    }

    #[test]
    fn counts_only_header_frames_that_are_far_apart() {
        for chunk_size in [1, 7, 100_000] {
            let count = |bytes: Vec<u8>| {
                let mut scanner = FrameScanner::new();
                bytes.chunks(chunk_size).map(|chunk| scanner.scan(chunk)).sum::<usize>()
            };
            assert_eq!(count(spread_headers(20, 5000)), 20);
            assert_eq!(count(spread_headers(20, 0)), 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reads_ahead_of_the_handlers_by_a_limited_amount() {
        let bytes = [vec![0; PREFACE_BYTES], frame(UNKNOWN, 60_000)].concat();
        let input = Input::new(10_000);
        let mut reader = LimitedReader::new(&bytes[..], Some(input.clone()));
        assert_eq!(read_available(&mut reader), 10_000);

        input.track_request(Body::from(vec![0; 2991])).collect().await.unwrap();
        assert_eq!(read_available(&mut reader), 3000);

        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(read_available(&mut reader), 5000);
    }

    #[tokio::test]
    async fn spread_headers_end_a_connection_once_it_has_no_stream() {
        let bytes = spread_headers(100, 5000);

        let input = Input::new(usize::MAX);
        let read = read_available(&mut LimitedReader::new(&bytes[..], Some(input.clone())));
        assert!(input.exhausted.is_cancelled() && read < 65_000, "{read}");

        let input = Input::new(usize::MAX);
        let stream = input.track_stream(Body::empty());
        let read = read_available(&mut LimitedReader::new(&bytes[..], Some(input.clone())));
        assert!(!input.exhausted.is_cancelled() && read == bytes.len());
        drop(stream);
        assert!(input.exhausted.is_cancelled());
    }
}
