//! Files that are used again when they change, without a restart: certificates, roles.

use std::time::Duration;

use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

/// Between two looks: some small reads. What is new need not be used sooner, and who tries out a
/// change should not have to wait.
const LOOK: Duration = Duration::from_secs(2);

/// Lets `follower` look at its files every 2 s until `stop`, on threads for blocking work: the files
/// may be on a disk that hangs.
///
/// # Errors
/// `look` panicked.
pub async fn follow<F: Send + 'static>(
    mut follower: F,
    look: fn(&mut F),
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut looks = tokio::time::interval(LOOK);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            _ = looks.tick() => {}
        }
        let looked = tokio::task::spawn_blocking(move || {
            look(&mut follower);
            follower
        });
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            looked = looked => follower = looked?,
        }
    }
}
