//! Orchestration of a single run.
//!
//! A run starts the cluster, prepares, runs clients and nemesis concurrently, heals, finishes,
//! checks process liveness, stops the cluster, checks and reports. After any failure the cluster is
//! still stopped and the cause is recorded.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::args::Database;
use crate::cluster::{Cluster, LabCluster, Plan};
use crate::history::Recorder;
use crate::run::{FaultEvent, RunDir, RunRecord};
use crate::verdict::RunStatus;
use crate::workload::{Context, Workload, recovery};
use crate::{checker, detection, nemesis, output};

/// Configuration of a run.
pub(crate) struct RunConfig {
    pub(crate) workload: Arc<dyn Workload>,
    pub(crate) nemesis: String,
    pub(crate) time: Duration,
    pub(crate) seed: u64,
    pub(crate) database: Database,
    pub(crate) mutant: Option<String>,
    pub(crate) out: PathBuf,
    pub(crate) keep: bool,
    pub(crate) full_log: bool,
    /// Number of replicas in zone west.
    pub(crate) replicas: u8,
    pub(crate) binary: PathBuf,
    pub(crate) envoy: Option<PathBuf>,
    pub(crate) replay: String,
}

/// Time allowed for clients to stop. Each has at most one call in flight, with its own timeout.
const CLIENT_STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Faults are healed sequentially, each with its own timeout.
const HEAL_TIMEOUT: Duration = Duration::from_secs(180);

/// Time allowed for a workload's final reads: about twice the recovery timeout.
const FINISH_TIMEOUT: Duration = Duration::from_secs(150);

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Harness failures collected during a run.
#[derive(Default)]
struct Failures(Vec<String>);

impl Failures {
    fn capture<T>(&mut self, result: anyhow::Result<T>) -> Option<T> {
        result.map_err(|error| self.0.push(format!("{error:#}"))).ok()
    }
}

/// Executes a run and returns its directory and status.
///
/// # Errors
/// Fails only if the run directory cannot be set up or written. Other failures are recorded there.
pub(crate) async fn execute(
    run: &RunConfig,
    stop: CancellationToken,
) -> anyhow::Result<(RunDir, RunStatus)> {
    let id = generate_id()?;
    let out = std::path::absolute(&run.out)?;
    let dir = RunDir::create(&out.join(&id))?;
    let mut record = new_record(run, id).await?;
    dir.write_record(&record)?;
    dir.write_faults(&[])?;
    output::note(format!("run {}, seed {}: {}", record.id, run.seed, dir.path().display()));
    let mut failures = Failures::default();
    if let Some(cluster) = failures.capture(start_cluster(run, &dir, &stop).await) {
        failures.capture(run_phases(run, &dir, &cluster, &stop, &mut record).await);
        if run.keep && !stop.is_cancelled() {
            output::note(format!("keeping the cluster of run {} up until Ctrl-C", record.id));
            stop.cancelled().await;
        }
        failures.capture(cluster.down().await.context("failed to stop the cluster"));
    }
    if stop.is_cancelled() && !run.keep {
        failures.0.push("interrupted by a signal".to_owned());
    }
    // If checking fails, the report is still written and includes the error.
    let verdicts = record.ended.and_then(|_| {
        failures
            .capture(checker::check_run(&*run.workload, &dir).context("failed to check the run"))
    });
    let verdicts = verdicts.unwrap_or_default();
    record.harness_failures.extend(failures.0);
    dir.write_record(&record)?;
    dir.write_verdicts(&verdicts)?;
    let status = RunStatus::from_verdicts(&verdicts, record.harness_failures.len());
    Ok((dir, status))
}

async fn new_record(run: &RunConfig, id: String) -> anyhow::Result<RunRecord> {
    Ok(RunRecord {
        id,
        test: run.workload.name().to_owned(),
        nemesis: run.nemesis.clone(),
        database: run.database.name().to_owned(),
        seed: run.seed,
        seconds: run.time.as_secs(),
        mutant: run.mutant.clone(),
        version: version(&run.binary).await?,
        started_at: OffsetDateTime::now_utc().format(&Rfc3339)?,
        replay: run.replay.clone(),
        ended: None,
        healed: None,
        harness_failures: Vec::new(),
    })
}

/// Returns the time in milliseconds in base 36. Assumes that no two runs start simultaneously.
fn generate_id() -> anyhow::Result<String> {
    const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    let millis = OffsetDateTime::now_utc().unix_timestamp_nanos() / 1_000_000;
    let mut remaining = u64::try_from(millis).context("the clock is before 1970")?;
    let mut id = Vec::new();
    while remaining > 0 {
        id.push(DIGITS[usize::try_from(remaining % 36)?]);
        remaining /= 36;
    }
    id.reverse();
    Ok(String::from_utf8(id)?)
}

async fn version(binary: &Path) -> anyhow::Result<String> {
    let command = tokio::process::Command::new(binary).arg("--version").output();
    let output = timeout(Duration::from_secs(10), command).await.context("timed out after 10 s")?;
    let output = output.with_context(|| format!("failed to start {}", binary.display()))?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

async fn start_cluster(
    run: &RunConfig,
    dir: &RunDir,
    stop: &CancellationToken,
) -> anyhow::Result<Arc<dyn Cluster>> {
    let plan = Plan {
        database: run.database,
        dir: dir.path().to_owned(),
        binary: run.binary.clone(),
        envoy: run.envoy.clone(),
        mutant: run.mutant.clone(),
        shape: run.workload.shape(run.replicas),
        environment: nemesis::environment(&run.nemesis),
        seed: run.seed,
        clocks: nemesis::jumps_clocks(&run.nemesis),
        short_log: !run.full_log,
    };
    output::note("starting the cluster");
    tokio::select! {
        cluster = LabCluster::up(&plan) => Ok(Arc::new(cluster.context("failed to start the cluster")?)),
        () = stop.cancelled() => bail!("interrupted during cluster startup"),
    }
}

/// Runs all phases that need the cluster.
async fn run_phases(
    run: &RunConfig,
    dir: &RunDir,
    cluster: &Arc<dyn Cluster>,
    stop: &CancellationToken,
    record: &mut RunRecord,
) -> anyhow::Result<()> {
    let recovery_timeout =
        run.mutant.as_ref().map_or(recovery::TIMEOUT, |_| recovery::MUTANT_TIMEOUT);
    let context =
        |recorder| Context { cluster: cluster.clone(), recorder, seed: run.seed, recovery_timeout };
    let schedule = nemesis::schedule(run.seed, &run.nemesis, run.time, cluster.nodes())?;
    // Preparation is excluded from the history and from the run's duration.
    let setup_context = context(Recorder::create(&dir.history())?);
    tokio::select! {
        result = run.workload.prepare(&setup_context) => result.context("failed to prepare")?,
        () = stop.cancelled() => return Ok(()),
    }
    // Flush the recorder before its file is truncated.
    drop(setup_context);
    let context = context(Recorder::create(&dir.history())?);
    let mut failures = Failures::default();
    let phases = Phases { run, dir, context: &context, stop };
    let events = failures.capture(phases.run_fault_phase(&schedule).await);
    record.healed = Some(context.recorder.now());
    failures.capture(recovery::record_load(&context));
    let completed = events.is_some();
    failures.0.extend(events.iter().flatten().filter_map(|event| event.failure.clone()));
    if !stop.is_cancelled() && completed {
        failures.capture(phases.finish().await);
    }
    failures.capture(recovery::record_alive(&context).await);
    record.ended = Some(context.recorder.now());
    context.recorder.flush()?;
    record.harness_failures.extend(failures.0);
    Ok(())
}

struct Phases<'a> {
    run: &'a RunConfig,
    dir: &'a RunDir,
    context: &'a Context,
    stop: &'a CancellationToken,
}

/// The result of a task in the fault phase.
enum Task {
    Clients,
    Observers,
    Nemesis(Vec<FaultEvent>),
}

impl Phases<'_> {
    /// Runs the clients and the nemesis concurrently. All faults are healed on return.
    async fn run_fault_phase(
        &self,
        schedule: &[nemesis::ScheduledFault],
    ) -> anyhow::Result<Vec<FaultEvent>> {
        let phase_stop = self.stop.child_token();
        let mut tasks: JoinSet<anyhow::Result<Task>> = JoinSet::new();
        let (workload, context) = (self.run.workload.clone(), self.context.clone());
        let token = phase_stop.clone();
        tasks.spawn(async move {
            workload.run(&context, token).await.context("workload failed")?;
            Ok(Task::Clients)
        });
        let (schedule, context) = (schedule.to_vec(), self.context.clone());
        let (dir, token) = (self.dir.clone(), phase_stop.clone());
        tasks.spawn(async move {
            let (cluster, recorder) = (&*context.cluster, &context.recorder);
            let events = nemesis::drive(cluster, &schedule, recorder, &dir, token).await?;
            Ok(Task::Nemesis(events))
        });
        let (context, token) = (self.context.clone(), phase_stop.clone());
        tasks.spawn(async move {
            detection::watch(&context, token)
                .await
                .context("failed to observe the control planes")?;
            Ok(Task::Observers)
        });
        let result = tokio::select! {
            // Only the nemesis finishes early without an error, once all faults are healed.
            result = self.join_all(&mut tasks) => Some(result),
            () = tokio::time::sleep(self.run.time) => None,
            () = self.stop.cancelled() => None,
        };
        phase_stop.cancel();
        match result {
            Some(Err(error)) => {
                // Let the nemesis heal the active faults.
                let _ = timeout(HEAL_TIMEOUT, self.join_all(&mut tasks)).await;
                Err(error)
            }
            Some(Ok(events)) => Ok(events),
            None => timeout(CLIENT_STOP_TIMEOUT + HEAL_TIMEOUT, self.join_all(&mut tasks))
                .await
                .context("timed out waiting for the clients and the nemesis to stop")?,
        }
    }

    /// Waits for all tasks. Reads the events from disk, as an earlier call may have joined the
    /// nemesis.
    async fn join_all(
        &self,
        tasks: &mut JoinSet<anyhow::Result<Task>>,
    ) -> anyhow::Result<Vec<FaultEvent>> {
        let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
        ticks.tick().await;
        loop {
            tokio::select! {
                result = tasks.join_next() => match result {
                    None => return self.dir.faults(),
                    Some(result) => match result.context("a task panicked")?? {
                        Task::Clients | Task::Observers => {}
                        Task::Nemesis(events) => {
                            tracing::debug!(faults = events.len(), "all faults healed");
                        }
                    },
                },
                _ = ticks.tick() => self.print_progress(),
            }
        }
    }

    fn print_progress(&self) {
        let counts = self.context.recorder.counts();
        let faults = self.dir.faults().unwrap_or_default();
        let active: Vec<String> = faults
            .iter()
            .filter(|event| event.installed.is_some() && event.healed.is_none())
            .map(|event| event.fault.to_string())
            .collect();
        output::note(format!(
            "{:>4} s: {} done, {} rejected, {} unknown; {}",
            self.context.recorder.now() / 1_000_000,
            counts.done,
            counts.rejected,
            counts.unknown,
            if active.is_empty() { "no fault".to_owned() } else { active.join(", ") }
        ));
    }

    async fn finish(&self) -> anyhow::Result<()> {
        output::note("all faults healed; waiting for recovery");
        let (workload, context) = (self.run.workload.clone(), self.context.clone());
        let mut task = JoinSet::new();
        task.spawn(async move { workload.finish(&context).await });
        tokio::select! {
            result = timeout(FINISH_TIMEOUT, task.join_next()) => {
                let result = result.context("timed out waiting for the workload to finish")?;
                result.context("finish task not found")?.context("the workload panicked")?
            }
            () = self.stop.cancelled() => Ok(()),
        }
    }
}
