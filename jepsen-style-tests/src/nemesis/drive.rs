//! Execution and recording of a fault schedule.

use std::time::Duration;

use anyhow::Context as _;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::{Fault, ScheduledFault};
use crate::cluster::Cluster;
use crate::history::Recorder;
use crate::run::{FaultEvent, RunDir};

/// Time allowed to install or heal one fault.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// An action on the fault at a schedule index. At equal times, healing sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Heal(usize),
    /// Takes the copy that the fault later reverts to.
    Copy(usize),
    Install(usize),
}

/// Installs and heals the scheduled faults. On `stop`, heals the active ones and returns. Events
/// are written to `faults.jsonl` as they happen, with errors in their `failure` field.
///
/// # Errors
/// Fails if the events cannot be written or the global nodes' data cannot be copied.
pub(crate) async fn drive(
    cluster: &dyn Cluster,
    schedule: &[ScheduledFault],
    recorder: &Recorder,
    dir: &RunDir,
    stop: CancellationToken,
) -> anyhow::Result<Vec<FaultEvent>> {
    let start = Instant::now();
    let mut nemesis = Nemesis { cluster, recorder, dir, events: Vec::new(), active: Vec::new() };
    dir.write_faults(&[])?;
    for (at, step) in steps(schedule) {
        tokio::select! {
            () = sleep_until(start + at) => {}
            () = stop.cancelled() => break,
        }
        match step {
            Step::Copy(index) => {
                let fault = &schedule[index].fault;
                cluster
                    .keep_copy(fault)
                    .await
                    .with_context(|| format!("failed to copy data for `{fault}`"))?;
            }
            Step::Install(index) => nemesis.install(index, &schedule[index].fault).await?,
            Step::Heal(index) => nemesis.heal(index).await?,
        }
    }
    for (index, _) in nemesis.active.clone() {
        nemesis.heal(index).await?;
    }
    Ok(nemesis.events)
}

fn steps(schedule: &[ScheduledFault]) -> Vec<(Duration, Step)> {
    let mut steps = Vec::new();
    for (index, planned) in schedule.iter().enumerate() {
        steps.push((planned.at, Step::Install(index)));
        steps.push((planned.until, Step::Heal(index)));
        if planned.fault.needs_copy() {
            // The fault then loses the second half of the writes so far.
            steps.push((planned.at / 2, Step::Copy(index)));
        }
    }
    steps.sort();
    steps
}

struct Nemesis<'a> {
    cluster: &'a dyn Cluster,
    recorder: &'a Recorder,
    dir: &'a RunDir,
    events: Vec<FaultEvent>,
    /// Schedule index and `events` index of each active fault.
    active: Vec<(usize, usize)>,
}

impl Nemesis<'_> {
    async fn install(&mut self, index: usize, fault: &Fault) -> anyhow::Result<()> {
        let installing = self.recorder.now();
        let result = with_timeout(self.cluster.install(fault)).await;
        let (fail_stop, failure) = match result {
            Ok(fail_stop) => (fail_stop, None),
            Err(error) => (None, Some(format!("failed to install: {error:#}"))),
        };
        if failure.is_none() {
            self.active.push((index, self.events.len()));
        }
        self.events.push(FaultEvent {
            fault: fault.clone(),
            installing,
            installed: failure.is_none().then(|| self.recorder.now()),
            healing: None,
            healed: None,
            failure,
            fail_stop,
        });
        self.dir.write_faults(&self.events)
    }

    /// Heals a fault if it is active.
    async fn heal(&mut self, index: usize) -> anyhow::Result<()> {
        let Some(position) = self.active.iter().position(|(active, _)| *active == index) else {
            return Ok(());
        };
        let (_, event) = self.active.remove(position);
        let event = &mut self.events[event];
        event.healing = Some(self.recorder.now());
        match with_timeout(self.cluster.heal(&event.fault)).await {
            Ok(()) => event.healed = Some(self.recorder.now()),
            Err(error) => event.failure = Some(format!("failed to heal: {error:#}")),
        }
        self.dir.write_faults(&self.events)
    }
}

async fn with_timeout<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    timeout(STEP_TIMEOUT, future)
        .await
        .with_context(|| format!("timed out after {STEP_TIMEOUT:?}"))?
}
