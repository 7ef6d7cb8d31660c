//! Forwarding of access logs to TCP collectors, which Envoy cannot log to itself.
//!
//! Envoy writes one record per line to a pipe: `{"address":"HOST:PORT","message":MESSAGE}`. The
//! message is a JSON object, or a string for a plain format. Envoy escapes it, so a line break in a
//! request cannot start a record with another address.
//!
//! Envoy buffers without limit while the pipe is full, so reading never waits for a collector: a
//! line that cannot be queued is dropped and counted.

mod collector;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::HashMap;
use std::convert::Infallible;
use std::io::{self, PipeWriter};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use higuma_model::Capabilities;
use higuma_serve::Metrics;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio::time::{Instant, Interval, timeout};

use crate::bootstrap::LogRateLimiter;
use crate::lock;
use collector::Collector;

/// Fits a record that quotes all request headers, which Envoy limits to 60 KiB.
const MAX_LINE_BYTES: u64 = 128 << 10;
/// A DNS name, a colon and a port.
const MAX_ADDRESS_BYTES: usize = 259;
/// Bounds the memory of all queues. A proxy rarely has more than two collectors.
const MAX_COLLECTORS: usize = 16;
/// Time without records after which a collector's connection and queue are released.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Time to deliver the queued lines after Envoy exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The forwarding task of one Envoy. Dropping it discards the queued lines.
#[derive(Debug)]
pub(crate) struct AccessLogs(JoinSet<()>);

impl AccessLogs {
    /// Starts forwarding, and returns the end of the pipe that Envoy writes to.
    ///
    /// # Errors
    /// Fails if the pipe cannot be created.
    pub(crate) fn start(
        metrics: &Metrics,
        capabilities: Capabilities,
    ) -> io::Result<(Self, PipeWriter)> {
        let (reader, writer) = io::pipe()?;
        let reader = pipe::Receiver::from_owned_fd(reader.into())?;
        let losses = Arc::<Losses>::default();
        metrics.register(|registry| {
            let help = "Access log lines that were not sent to their TCP collector";
            registry.register("higuma_dp_access_log_dropped_lines", help, losses.lines.clone());
        });
        let mut task = JoinSet::new();
        task.spawn(forward(reader, losses, capabilities));
        Ok((Self(task), writer))
    }

    /// Returns only if forwarding panics. Cancel safe.
    pub(crate) async fn failed(&mut self) -> JoinError {
        match self.0.join_next().await {
            Some(Err(error)) => error,
            // Envoy has exited.
            Some(Ok(())) | None => std::future::pending().await,
        }
    }

    /// Gives the collectors a moment to receive the last lines of an Envoy that has exited.
    pub(crate) async fn flush(mut self) {
        drop(timeout(FLUSH_TIMEOUT, self.0.join_next()).await);
        self.0.shutdown().await;
    }
}

/// The reason that lines are dropped.
#[derive(Clone, Copy, Debug)]
enum Loss {
    TooLong,
    Malformed,
    TooManyCollectors,
    QueueFull,
    /// Still queued when the collector was released.
    Undelivered,
}

impl Loss {
    fn label(self) -> [(&'static str, &'static str); 1] {
        [("reason", self.describe().0)]
    }

    /// Returns the metric label and the advice for the log.
    fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::TooLong => ("too_long", "a line exceeds 128 KiB; shorten the log format"),
            Self::Malformed => ("malformed", "a line names no collector; check the log format"),
            Self::TooManyCollectors => {
                ("too_many_collectors", "the proxy logs to more than 16 collectors; use fewer")
            }
            Self::QueueFull => ("queue_full", "the queue is full; check the collector"),
            Self::Undelivered => ("undelivered", "they were never accepted; check the collector"),
        }
    }
}

/// Accounting of dropped lines.
#[derive(Debug, Default)]
struct Losses {
    lines: Family<[(&'static str, &'static str); 1], Counter>,
    /// One limiter for each [`Loss`].
    limiters: Mutex<[LogRateLimiter; 5]>,
}

impl Losses {
    fn record(&self, loss: Loss, collector: Option<&str>, lines: u64) {
        let total = self.lines.get_or_create(&loss.label()).inc_by(lines) + lines;
        let (reason, advice) = loss.describe();
        if lock(&self.limiters)[loss as usize].should_log(reason, true, Instant::now()) {
            tracing::warn!(collector, total, "dropping access log lines: {advice}");
        }
    }
}

/// Forwards records until `pipe` is closed and all of them are sent.
async fn forward(pipe: impl AsyncRead + Unpin, losses: Arc<Losses>, capabilities: Capabilities) {
    let (mut reader, mut line) = (BufReader::new(pipe), Vec::new());
    let mut collectors = Collectors::new(losses, capabilities);
    loop {
        let read = tokio::select! {
            biased;
            never = collectors.maintain() => match never {},
            read = read_line(&mut reader, &mut line) => read,
        };
        match read {
            Ok(Line::Complete) => collectors.dispatch(line.strip_suffix(b"\n").unwrap_or(&line)),
            Ok(Line::TooLong) => collectors.losses.record(Loss::TooLong, None, 1),
            Ok(Line::End) => break,
            Err(error) => {
                tracing::error!(%error, "failed to read Envoy's access logs");
                break;
            }
        }
        // Let the collectors' tasks run during a burst.
        tokio::task::coop::consume_budget().await;
    }
    for entry in collectors.by_address.values() {
        entry.collector.flushed().await;
    }
}

enum Line {
    Complete,
    TooLong,
    /// The pipe is closed. A killed Envoy may leave part of a line, which is discarded.
    End,
}

async fn read_line(
    reader: &mut (impl AsyncBufRead + Unpin),
    line: &mut Vec<u8>,
) -> io::Result<Line> {
    let mut outcome = Line::Complete;
    loop {
        line.clear();
        if (&mut *reader).take(MAX_LINE_BYTES).read_until(b'\n', line).await? == 0 {
            return Ok(Line::End);
        }
        if line.ends_with(b"\n") {
            return Ok(outcome);
        }
        outcome = Line::TooLong;
    }
}

/// The collectors in use.
struct Collectors {
    by_address: HashMap<String, Entry>,
    tasks: JoinSet<Infallible>,
    idle_timer: Interval,
    losses: Arc<Losses>,
    capabilities: Capabilities,
}

struct Entry {
    collector: Arc<Collector>,
    task: AbortHandle,
    last_record: Instant,
}

impl Collectors {
    fn new(losses: Arc<Losses>, capabilities: Capabilities) -> Self {
        let idle_timer = tokio::time::interval(IDLE_TIMEOUT / 5);
        Self { by_address: HashMap::new(), tasks: JoinSet::new(), idle_timer, losses, capabilities }
    }

    fn dispatch(&mut self, line: &[u8]) {
        let Some((address, message)) = parse(line) else {
            return self.losses.record(Loss::Malformed, None, 1);
        };
        if let Some(entry) = self.by_address.get_mut(address) {
            entry.last_record = Instant::now();
            return entry.collector.push(message.as_bytes());
        }
        if self.by_address.len() == MAX_COLLECTORS {
            return self.losses.record(Loss::TooManyCollectors, Some(address), 1);
        }
        let collector = Arc::new(Collector::new(address, self.losses.clone(), self.capabilities));
        collector.push(message.as_bytes());
        let task = self.tasks.spawn(collector.clone().run());
        let entry = Entry { collector, task, last_record: Instant::now() };
        self.by_address.insert(address.to_owned(), entry);
    }

    /// Releases idle collectors and propagates the panics of their tasks. Cancel safe.
    async fn maintain(&mut self) -> Infallible {
        loop {
            tokio::select! {
                _ = self.idle_timer.tick() => self
                    .by_address
                    .extract_if(|_, entry| entry.last_record.elapsed() >= IDLE_TIMEOUT)
                    .for_each(|(_, entry)| entry.task.abort()),
                Some(Err(error)) = self.tasks.join_next() => if error.is_panic() {
                    std::panic::resume_unwind(error.into_panic());
                },
            }
        }
    }
}

/// Splits a record into the collector's address and the message.
fn parse(line: &[u8]) -> Option<(&str, Cow<'_, str>)> {
    #[derive(Deserialize)]
    struct Record<'a> {
        address: &'a str,
    }

    let line = str::from_utf8(line).ok()?;
    let Record { address } = serde_json::from_str(line).ok()?;
    let (host, port) = address.rsplit_once(':')?;
    if host.is_empty() || port.parse::<u16>().is_err() || address.len() > MAX_ADDRESS_BYTES {
        return None;
    }

    // It is absent if the format omits empty values and all of them are empty.
    let rest = line.split_once(r#""message":"#).map_or("{}", |(_, rest)| rest.trim_start());
    let mut values = serde_json::Deserializer::from_str(rest).into_iter::<IgnoredAny>();
    values.next()?.ok()?;

    let message = &rest[..values.byte_offset()];
    if !message.starts_with('"') {
        return Some((address, message.into()));
    }
    let mut text: String = serde_json::from_str(message).ok()?;
    if text.ends_with('\n') {
        text.pop();
    }
    Some((address, text.into()))
}
