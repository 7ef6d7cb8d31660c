//! Keeps what the store says of the zone's proxies true: the live ones are in it, the gone ones
//! leave it. The only writer of Dataplanes and ingresses that come with a stream, and of their
//! insights; one transaction a flush, not one a proxy. Each replica writes what it holds.

mod departed;
mod input;
pub(crate) mod plan;
mod presence;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::{Check, Draft, Key, MAX_OPERATIONS, MAX_TRANSACTION_BYTES, Operation, Spec};
use higuma_store::WriteError;
use higuma_tokens::BadToken;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::replica::live::LiveProxy;
use crate::replica::others::{Replicas, Running};
use crate::zone::{Zone, now};
use departed::Departed;
use plan::{Memory, Moment, plan};

/// After a start, proxies get this long to come back before one is called gone. Longer than
/// Envoy's reconnect back-off (at most 2 s), many times over.
pub(crate) const START_GRACE: Duration = Duration::from_secs(30);

/// Between attempts while the store takes no writes.
const RETRY: Duration = Duration::from_millis(200);

/// Runs until the zone stops.
pub(crate) async fn run(zone: Arc<Zone>) -> anyhow::Result<()> {
    tokio::select! {
        () = zone.stop.cancelled() => return Ok(()),
        () = zone.start.begun() => {}
    }
    let (mut live, mut views) = (zone.live.watch(), zone.views.clone());
    let mut standing = Standing::of(&zone);
    let (mut memory, mut departed) = (Memory::default(), Departed::default());
    loop {
        if standing.has_changed() {
            memory.forget();
        }
        let (now_live, view) =
            (live.borrow_and_update().clone(), views.borrow_and_update().clone());
        let moment = standing.moment(&zone);
        let mut plan = plan(&zone.role, &view, &now_live, &mut memory, &moment);
        let is_revoked = |proxy: &LiveProxy| {
            let proof = proxy.verified.principal().proof();
            let result = proof.map(|proof| proof.is_good(zone.trust(&view.snapshot), moment.time));
            matches!(result, Some(Err(BadToken::Revoked | BadToken::UnknownKey(_))))
        };
        departed.evict(&now_live, &view.snapshot, is_revoked, &mut plan);
        let failed = match write(&zone, &plan.checks, plan.operations).await {
            Ok(Some(version)) => {
                memory.written(plan.claims);
                if version > view.snapshot.version() {
                    // The next plan sees what this one wrote; else it would write that again.
                    tokio::select! {
                        biased;
                        () = zone.stop.cancelled() => return Ok(()),
                        seen = views.wait_for(|view| view.snapshot.version() >= version) => drop(seen?),
                    }
                    continue;
                }
                false
            }
            Ok(None) => false,
            Err(error) => {
                tracing::warn!(%error, "the zone's proxies are not written yet");
                memory.forget();
                true
            }
        };
        let wake = if failed { Some(Instant::now() + RETRY) } else { plan.wake_at };
        tokio::select! {
            // First: the views end when the zone stops, which is no failure.
            biased;
            () = zone.stop.cancelled() => return Ok(()),
            changed = live.changed(), if !failed => changed?,
            changed = views.changed(), if !failed => changed?,
            () = standing.changed(), if !failed => {}
            () = until(wake) => {}
        }
    }
}

/// Whether this replica leads, and which others run.
struct Standing {
    started: Instant,
    leads: watch::Receiver<Option<Instant>>,
    running: Option<watch::Receiver<Running>>,
}

impl Standing {
    fn of(zone: &Zone) -> Self {
        let running = zone.replicas.as_ref().map(Replicas::running);
        Self { started: Instant::now(), leads: zone.leads.clone(), running }
    }

    /// Whether proxies that nobody held are this replica's to look at, or others are, since the last look.
    fn has_changed(&mut self) -> bool {
        // An error says that the zone stops.
        let changed = self.leads.has_changed().unwrap_or(false);
        self.leads.mark_unchanged();
        let Some(running) = &mut self.running else { return changed };
        let others = running.has_changed().unwrap_or(false);
        running.mark_unchanged();
        changed || others
    }

    /// Resolves with the next change.
    async fn changed(&mut self) {
        let others = async {
            match &mut self.running {
                Some(running) => drop(running.changed().await),
                None => std::future::pending().await,
            }
        };
        let changed = tokio::select! {
            changed = self.leads.changed() => changed,
            () = others => Ok(()),
        };
        if changed.is_err() {
            std::future::pending::<()>().await;
        }
        // The next look is to find it.
        self.leads.mark_changed();
    }

    fn moment<'a>(&self, zone: &'a Zone) -> Moment<'a> {
        let leads = *self.leads.borrow();
        Moment {
            now: Instant::now(),
            settled_at: leads.map_or(self.started, |since| since.max(self.started)) + START_GRACE,
            time: now(),
            instance: &zone.instance,
            quota: zone.quota,
            leads: leads.is_some(),
            replicas: zone.replicas.as_ref().map(Replicas::standpoint),
        }
    }
}

/// Writes operations in as few transactions as they fit in, and returns the last one's version. What one
/// writes goes up to the global in one batch, which holds less than an entry of the log. One
/// that alone is too large is left out: it must not keep the other proxies from being written.
async fn write(
    zone: &Zone,
    checks: &[Check],
    operations: Vec<Operation>,
) -> Result<Option<u64>, WriteError> {
    let mut version = None;
    let mut parts = vec![operations];
    while let Some(mut part) = parts.pop() {
        if part.is_empty() {
            continue;
        }
        if part.len() > MAX_OPERATIONS {
            let rest = part.split_off(MAX_OPERATIONS);
            parts.extend([rest, part]);
            continue;
        }
        if part.len() > 1 && part.iter().map(bytes).sum::<usize>() > MAX_TRANSACTION_BYTES {
            let rest = part.split_off(part.len() / 2);
            parts.extend([rest, part]);
            continue;
        }
        match zone.write(of_part(checks, &part), part.clone()).await {
            Ok(written) => version = Some(written),
            Err(WriteError::TooLarge(_)) if part.len() > 1 => {
                let rest = part.split_off(part.len() / 2);
                parts.extend([rest, part]);
            }
            Err(WriteError::TooLarge(why)) => {
                let key = part.first().map(|operation| format!("{operation:.120?}"));
                tracing::error!(operation = key, %why, "left out: its document must be made smaller");
            }
            Err(error) => return Err(error),
        }
    }
    Ok(version)
}

/// The checks that a part of the operations rests on: what an earlier part wrote is no longer as it was.
fn of_part(checks: &[Check], part: &[Operation]) -> Vec<Check> {
    let written: BTreeSet<&Key> = part.iter().filter_map(key).collect();
    let mut there = BTreeSet::new();
    let mut rests = Vec::new();
    for check in checks {
        let counts = match check {
            Check::Exists(key) => there.insert(key),
            Check::Empty { .. } | Check::Epoch(_) => true,
            Check::Absent(key) | Check::Unchanged { key, .. } => written.contains(key),
        };
        rests.extend(counts.then(|| check.clone()));
    }
    rests
}

fn key(operation: &Operation) -> Option<&Key> {
    match operation {
        Operation::Put(draft) => Some(&draft.key),
        Operation::Delete(key) => Some(key),
        _ => None,
    }
}

/// What an operation adds to the state, but for its labels.
fn bytes(operation: &Operation) -> usize {
    match operation {
        Operation::Put(Draft { spec: Spec::Json(json), .. }) => json.len(),
        _ => 0,
    }
}

async fn until(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
