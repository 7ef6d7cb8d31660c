//! Polling of files that are reloaded without a restart, such as certificates and roles.

use std::time::Duration;

use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

/// Interval between polls. Each poll is a few small reads, and changes still apply promptly.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Calls `poll` every 2 s until `stop` is canceled. Uses the blocking thread pool, because the disk
/// may hang.
///
/// # Errors
/// Fails if `poll` panics.
pub async fn poll_files<F: Send + 'static>(
    mut state: F,
    poll: fn(&mut F),
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            _ = ticks.tick() => {}
        }
        let task = tokio::task::spawn_blocking(move || {
            poll(&mut state);
            state
        });
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            task = task => state = task?,
        }
    }
}
