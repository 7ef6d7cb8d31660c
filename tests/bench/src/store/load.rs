//! Closed-loop load generator. Each client sends its next request when the previous one completes.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use tokio::task::JoinSet;

use super::client::Client;

/// The operation to benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Op {
    /// A write of 256 bytes to one of the [`KEYS`] keys, durable on a majority.
    Write,
    /// A linearizable read of one key.
    Read,
}

impl Op {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Read => "read",
        }
    }
}

/// Number of keys, comparable to the resource count of a small mesh.
pub(crate) const KEYS: u32 = 1000;

/// Throughput and latency as observed by the clients.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Measurement {
    pub(crate) per_second: f64,
    pub(crate) p50: Duration,
    pub(crate) p99: Duration,
    pub(crate) calls: u64,
}

/// Writes every key once, so that all can be read.
///
/// # Errors
/// A write failed.
pub(crate) async fn fill<C: Client>(clients: Vec<C>) -> anyhow::Result<()> {
    let (mut tasks, step) = (JoinSet::new(), clients.len());
    for (first, mut client) in (0..KEYS).zip(clients) {
        tasks.spawn(async move {
            for key in (first..KEYS).step_by(step) {
                client.call(Op::Write, key).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(result) = tasks.join_next().await {
        result.context("a client panicked")??;
    }
    Ok(())
}

/// Runs all clients for `duration`.
///
/// # Errors
/// Any failed request aborts the measurement.
pub(crate) async fn measure<C: Client>(
    clients: Vec<C>,
    op: Op,
    duration: Duration,
) -> anyhow::Result<Measurement> {
    let started = Instant::now();
    let mut tasks = JoinSet::new();
    for (index, mut client) in (0..).zip(clients) {
        tasks.spawn(async move {
            let mut latencies = Vec::new();
            // Start each client at a different key.
            let mut key = index * 37;
            while started.elapsed() < duration {
                key = (key + 1) % KEYS;
                let sent = Instant::now();
                client.call(op, key).await?;
                latencies.push(sent.elapsed());
            }
            anyhow::Ok(latencies)
        });
    }
    let mut latencies: Vec<Duration> = Vec::new();
    while let Some(result) = tasks.join_next().await {
        latencies.extend(result.context("a client panicked")??);
    }
    let elapsed = started.elapsed().as_secs_f64();
    latencies.sort_unstable();
    let Some(p50) = latencies.get(latencies.len() / 2) else { bail!("no request completed") };
    let calls = u32::try_from(latencies.len())?;
    Ok(Measurement {
        per_second: f64::from(calls) / elapsed,
        p50: *p50,
        p99: latencies[latencies.len() * 99 / 100],
        calls: calls.into(),
    })
}

/// Returns the round with the median throughput.
pub(crate) fn median(mut rounds: Vec<Measurement>) -> Option<Measurement> {
    rounds.sort_by(|a, b| a.per_second.total_cmp(&b.per_second));
    rounds.get(rounds.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client that yields once, then accepts writes and fails reads.
    struct FakeClient;

    impl Client for FakeClient {
        async fn call(&mut self, op: Op, key: u32) -> anyhow::Result<()> {
            assert!(key < KEYS);
            tokio::task::yield_now().await;
            if op == Op::Read {
                bail!("no leader")
            }
            Ok(())
        }
    }

    #[tokio::test]
    async fn counts_calls_and_aborts_on_error() {
        let duration = Duration::from_millis(100);
        let measured = measure(vec![FakeClient, FakeClient], Op::Write, duration).await.unwrap();
        assert!(measured.calls > 1 && measured.per_second > 10.0, "{measured:?}");
        assert!(measured.p99 >= measured.p50);
        let error = measure(vec![FakeClient], Op::Read, duration).await.unwrap_err();
        assert_eq!(error.to_string(), "no leader");
    }

    /// A client that records the written keys.
    struct RecordingClient(std::sync::mpsc::Sender<u32>);

    impl Client for RecordingClient {
        async fn call(&mut self, _: Op, key: u32) -> anyhow::Result<()> {
            Ok(self.0.send(key)?)
        }
    }

    #[tokio::test]
    async fn every_key_is_written_once() {
        let (sender, receiver) = std::sync::mpsc::channel();
        fill((0..7).map(|_| RecordingClient(sender.clone())).collect()).await.unwrap();
        drop(sender);
        let mut keys: Vec<u32> = receiver.iter().collect();
        keys.sort_unstable();
        assert_eq!(keys, (0..KEYS).collect::<Vec<_>>());
    }

    #[test]
    fn median_selects_middle_round() {
        let round = |per_second| Measurement {
            per_second,
            p50: Duration::ZERO,
            p99: Duration::ZERO,
            calls: 1,
        };
        let median = median(vec![round(3.0), round(1.0), round(2.0)]).unwrap();
        assert!((median.per_second - 2.0).abs() < f64::EPSILON);
    }
}
