//! Assertions and queries shared by tests.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use higuma_lab::{Lab, Output, eventually};
use serde_json::Value;

/// Repeats `check` for `duration` and fails on its first error.
pub async fn consistently<T, F: Future<Output = Result<T>>>(
    duration: Duration,
    condition: &str,
    mut check: impl FnMut() -> F,
) -> Result<()> {
    let (start, mut ticks) = (Instant::now(), ticker(Duration::from_millis(50)));
    loop {
        ticks.tick().await;
        let elapsed = start.elapsed();
        check().await.with_context(|| format!("violated after {elapsed:.1?}: {condition}"))?;
        if elapsed >= duration {
            return Ok(());
        }
    }
}

/// Returns an interval that paces background work and does not burst after a delay.
pub fn ticker(period: Duration) -> tokio::time::Interval {
    let mut interval = tokio::time::interval(period);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    interval
}

/// Chainable assertions that show the command and its whole output when they panic.
pub trait OutputExt {
    /// Asserts that stdout contains `text`.
    fn assert_stdout(&self, text: &str) -> &Self;
    /// Asserts that stderr contains `text`.
    fn assert_stderr(&self, text: &str) -> &Self;
}

impl OutputExt for Output {
    #[track_caller]
    fn assert_stdout(&self, text: &str) -> &Self {
        assert!(self.stdout.contains(text), "expected {text:?} on stdout, but {self}");
        self
    }

    #[track_caller]
    fn assert_stderr(&self, text: &str) -> &Self {
        assert!(self.stderr.contains(text), "expected {text:?} on stderr, but {self}");
        self
    }
}

/// Test-only queries on a [`Lab`].
pub trait LabExt {
    /// Returns the items of `higuma inspect KIND`.
    fn inspect(&self, kind: &str) -> impl Future<Output = Result<Vec<Value>>>;
    /// Returns the time since a node's Envoy started, in seconds.
    fn envoy_uptime(&self, node: &str) -> impl Future<Output = Result<u64>>;
    /// Waits until one of the selected processes has logged `text`.
    fn wait_for_log(&self, selector: &str, text: &str) -> impl Future<Output = Result<()>>;
    /// Returns the JSON log records of the selected processes, skipping other lines.
    fn log_records(&self, selector: &str) -> Result<Vec<Value>>;
}

impl LabExt for Lab {
    async fn inspect(&self, kind: &str) -> Result<Vec<Value>> {
        let output = self.cli(&format!("inspect {kind}")).json().await?;
        output["items"].as_array().cloned().with_context(|| format!("no items in {output}"))
    }

    async fn envoy_uptime(&self, node: &str) -> Result<u64> {
        let info = self.envoy_admin(node)?.get("/server_info").await?.ok()?.json()?;
        let uptime = info["uptime_all_epochs"].as_str().context("Envoy reported no uptime")?;
        Ok(uptime.trim_end_matches('s').parse()?)
    }

    async fn wait_for_log(&self, selector: &str, text: &str) -> Result<()> {
        eventually(&format!("{selector} logs {text:?}"), || async {
            ensure!(self.log(selector)?.contains(text), "no matching line");
            Ok(())
        })
        .await
    }

    fn log_records(&self, selector: &str) -> Result<Vec<Value>> {
        Ok(self.log(selector)?.lines().filter_map(|line| line.parse().ok()).collect())
    }
}
