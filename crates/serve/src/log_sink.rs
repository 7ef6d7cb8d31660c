//! A log writer that a blocked destination cannot stall, such as a full pipe or a disk that hangs.
//!
//! A thread does the writing. The caller normally waits for it, so that a line survives a crash and
//! precedes the response to the request that it records. `tracing-appender` never waits.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::time::Duration;

/// The longest wait for a line to be written, far below an election timeout.
const WRITE_TIMEOUT: Duration = Duration::from_millis(100);
/// The queue size from which lines are dropped. It holds a few thousand lines.
const MAX_QUEUED_BYTES: usize = 1 << 20;

/// The sending end. Each call to `write` must hold whole lines.
pub(crate) struct LogSink {
    lines: Sender<Line>,
    backlog: Arc<Backlog>,
}

struct Line {
    bytes: Vec<u8>,
    /// Dropped once the line is written.
    _written: SyncSender<()>,
}

#[derive(Default)]
struct Backlog {
    queued_bytes: AtomicUsize,
    dropped_lines: AtomicU64,
    /// Set from a timeout until the queue is empty. Meanwhile, callers do not wait.
    is_stalled: AtomicBool,
}

impl LogSink {
    /// Starts the thread that writes to `destination`. It exits when the sink is dropped.
    pub(crate) fn spawn(destination: impl Write + Send + 'static) -> io::Result<Self> {
        let (lines, queue) = mpsc::channel();
        let backlog = Arc::new(Backlog::default());
        let sink = Self { lines, backlog: backlog.clone() };

        let thread = std::thread::Builder::new().name("logging".to_owned());
        thread.spawn(move || write_lines(queue, &backlog, destination))?;
        Ok(sink)
    }
}

impl Write for &LogSink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let backlog = &self.backlog;
        if backlog.queued_bytes.load(SeqCst) >= MAX_QUEUED_BYTES {
            backlog.dropped_lines.fetch_add(1, SeqCst);
            return Ok(bytes.len());
        }

        let (written_tx, written_rx) = mpsc::sync_channel(0);
        backlog.queued_bytes.fetch_add(bytes.len(), SeqCst);
        let line = Line { bytes: bytes.to_vec(), _written: written_tx };
        self.lines.send(line).map_err(|_| io::Error::other("the logging thread has stopped"))?;

        if !backlog.is_stalled.load(SeqCst)
            && written_rx.recv_timeout(WRITE_TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout)
        {
            backlog.is_stalled.store(true, SeqCst);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_lines(queue: Receiver<Line>, backlog: &Backlog, mut destination: impl Write) {
    for line in queue {
        // There is nowhere to report a failure.
        let _ = destination.write_all(&line.bytes);

        let queued_before = backlog.queued_bytes.fetch_sub(line.bytes.len(), SeqCst);
        if queued_before > line.bytes.len() {
            continue;
        }

        let lines = backlog.dropped_lines.swap(0, SeqCst);
        // This thread must not wait for its own warning.
        backlog.is_stalled.store(lines > 0, SeqCst);
        if lines > 0 {
            tracing::warn!(lines, "dropped log lines while standard error was blocked");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn drops_whole_lines_once_the_queue_is_full() {
        const LINE: &[u8] = &[b'x'; 1000];
        const COUNT: usize = 4 * MAX_QUEUED_BYTES / LINE.len();
        let (mut reader, writer) = io::pipe().unwrap();
        let sink = LogSink::spawn(writer).unwrap();

        for _ in 0..COUNT {
            (&sink).write_all(LINE).unwrap();
        }
        let dropped = usize::try_from(sink.backlog.dropped_lines.load(SeqCst)).unwrap();
        drop(sink);

        let mut output = Vec::new();
        reader.read_to_end(&mut output).unwrap();
        assert!((MAX_QUEUED_BYTES..3 * MAX_QUEUED_BYTES).contains(&output.len()));
        assert_eq!(output.len(), (COUNT - dropped) * LINE.len());
    }
}
