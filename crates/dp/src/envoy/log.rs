//! Forwarding of Envoy's stderr to the agent's log. The last lines are kept for the exit report.
//! Its stdout carries only access logs, and is copied unchanged.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader, copy};
use tokio::time::Instant;

use super::calls::{self, LogRateLimiter};

/// Enough to capture a fatal error.
const TAIL_LINES: usize = 20;
/// Longer lines are split. Envoy's longest lines quote a rejected configuration.
const MAX_LINE_BYTES: u64 = 16 << 10;

/// The last log lines, shared between the reader task and the exit report.
#[derive(Clone, Debug, Default)]
pub(super) struct Tail(Arc<Mutex<VecDeque<String>>>);

impl Tail {
    pub(super) fn lines(&self) -> Vec<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }

    fn push(&self, line: &str) {
        let mut lines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if lines.len() == TAIL_LINES {
            lines.pop_front();
        }
        lines.push_back(line.to_owned());
    }
}

/// Logs every line of `stderr` until it is closed.
pub(super) async fn forward(stderr: impl AsyncRead + Unpin, tail: Tail) {
    let mut reader = BufReader::new(stderr);
    let (mut bytes, mut limiter) = (Vec::new(), LogRateLimiter::default());
    loop {
        bytes.clear();
        match (&mut reader).take(MAX_LINE_BYTES).read_until(b'\n', &mut bytes).await {
            Ok(0) => return,
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, "failed to read Envoy's log");
                return;
            }
        }
        let text = String::from_utf8_lossy(&bytes);
        let line = text.trim_end();
        if calls::is_call(line) {
            log_failed_call(line, &mut limiter);
        } else if !line.is_empty() {
            tail.push(line);
            emit(&Line::parse(line));
        }
    }
}

/// Copies the access logs for the path `/dev/stdout`. Envoy cannot inherit the agent's stdout: it
/// opens the path, which fails if that is a socket, as it is under systemd.
pub(super) async fn copy_output(mut stdout: impl AsyncRead + Unpin) {
    if let Err(error) = copy(&mut stdout, &mut tokio::io::stdout()).await {
        tracing::warn!(%error, "failed to write access logs to standard output; discarding them");
        drop(copy(&mut stdout, &mut tokio::io::sink()).await);
    }
}

/// Logs a failed call. It never explains an exit, so it is not added to the tail.
fn log_failed_call(line: &str, limiter: &mut LogRateLimiter) {
    let Some(text) = calls::describe(line) else { return };
    match limiter.check(&text, Instant::now()) {
        Some(0) => tracing::warn!("{text}"),
        Some(suppressed) => tracing::warn!(suppressed, "{text}"),
        None => {}
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Line<'a> {
    level: &'a str,
    component: &'a str,
    message: &'a str,
}

impl<'a> Line<'a> {
    /// Parses `[level][component] message`. Anything else, such as a usage error or backtrace, is a
    /// warning.
    fn parse(line: &'a str) -> Self {
        let parts = || {
            let (level, rest) = line.strip_prefix('[')?.split_once("][")?;
            let (component, message) = rest.split_once("] ")?;
            Some(Line { level, component, message })
        };
        parts().unwrap_or(Line { level: "warning", component: "", message: line })
    }
}

fn emit(line: &Line<'_>) {
    let Line { level, component, message } = line;
    match *level {
        "trace" => tracing::trace!(target: "envoy", component, "{message}"),
        // The number of open files limits connections. Envoy warns about that at every start.
        _ if message
            .starts_with("There is no configured limit to the number of allowed active") =>
        {
            tracing::debug!(target: "envoy", component, "{message}");
        }
        // It repeats this for each range in a DNS cache's address filter.
        _ if message.contains("xds/core/v3/cidr.proto") && message.contains("work-in-progress") => {
            tracing::debug!(target: "envoy", component, "{message}");
        }
        "debug" => tracing::debug!(target: "envoy", component, "{message}"),
        "info" => tracing::info!(target: "envoy", component, "{message}"),
        "error" | "critical" => tracing::error!(target: "envoy", component, "{message}"),
        _ => tracing::warn!(target: "envoy", component, "{message}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_keep_their_level() {
        let parsed = |line| {
            let Line { level, component, message } = Line::parse(line);
            (level, component, message)
        };
        assert_eq!(parsed("[error][main] no [a][b] c"), ("error", "main", "no [a][b] c"));
        assert_eq!(parsed("[info][upstream] x"), ("info", "upstream", "x"));
        assert_eq!(parsed("PARSE ERROR: --x"), ("warning", "", "PARSE ERROR: --x"));
        assert_eq!(parsed("[error] x"), ("warning", "", "[error] x"));
    }

    #[tokio::test]
    async fn keeps_tail_and_splits_long_lines() {
        let long = "x".repeat(usize::try_from(MAX_LINE_BYTES).expect("small") + 10);
        let numbered: String = (0..30).map(|n| format!("[info][main] {n}\n\n")).collect();
        let tail = Tail::default();
        forward(format!("{numbered}{long}\nend").as_bytes(), tail.clone()).await;
        let lines = tail.lines();
        assert_eq!(lines.len(), TAIL_LINES);
        assert_eq!(lines[0], "[info][main] 13");
        assert_eq!(lines[TAIL_LINES - 2..], ["x".repeat(10), "end".to_owned()]);
    }
}
