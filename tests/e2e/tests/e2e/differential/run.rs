//! Execution of a scenario, and comparison of the results.
//!
//! Callers run on the VMs and in the pods, and share a directory with the test:
//!
//! ```text
//! calls/CALLER/NAME   the script of a call
//! period              `3 during` while step 3 runs, and then `3 after`
//! results/NAME        a line for each call: the period in which it started, a tab, and its output
//! logs/               the output of steps and servers
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use futures::future::try_join_all;
use higuma_e2e::*;

use super::table::{self, Phase, Platform, Step};

/// Detects a hang. One step can roll out several workloads.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rows {
    Sample,
    All,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Security {
    Plaintext,
    Mtls,
}

/// One pass through a platform's scenario.
pub(crate) struct Run {
    pub(crate) platform: Platform,
    pub(crate) rows: Rows,
    pub(crate) security: Security,
}

/// A call that is repeated throughout the scenario.
struct Call {
    name: String,
    expected: String,
    /// The output of a documented difference.
    difference: Option<String>,
}

impl Run {
    /// Runs the scenario. `shell` prepares a Bash script, its second argument, on a host.
    pub(crate) async fn execute(&self, shell: impl Fn(&str, &str) -> Exec) -> Result<()> {
        let work = tempfile::TempDir::with_prefix("higuma-differential-")?.keep();
        let result = self.execute_in(&work, shell).await;
        result.with_context(|| format!("results and logs are in {}", work.display()))?;

        // Servers may still be writing there.
        drop(fs::remove_dir_all(work));
        Ok(())
    }

    async fn execute_in(&self, work: &Path, shell: impl Fn(&str, &str) -> Exec) -> Result<()> {
        fs::create_dir(work.join("logs"))?;
        fs::create_dir(work.join("results"))?;
        let calls = self.write_calls(work)?;
        let programs = self.install_programs().await?;
        let higuma = binary()?;
        let steps = self.platform.scenario()?.steps;

        for (index, step) in steps.iter().enumerate() {
            set_period(work, &format!("{index} during"))?;
            let script = format!(". \"$DATA/{}.sh\"\n{}", self.platform.name(), step.run);
            let mut running = Vec::new();
            for host in step.hosts.clone().unwrap_or_else(|| vec!["outside".to_owned()]) {
                let exec = shell(&host, &script)
                    .env("HOST", &host)
                    .env("DATA", table::directory())
                    .env("WORK", work)
                    .env("PROGRAMS", &programs)
                    .env("HIGUMA", &higuma)
                    .env("SELECTION", format!("{:?}", self.rows))
                    .env("SECURITY", format!("{:?}", self.security));
                let log = work.join(format!("logs/step-{index}-{host}"));
                running.push(async move { run_logged(exec, &log).await });
            }
            try_join_all(running).await.with_context(|| format!("`{}` failed", step.run))?;

            if step.phase != Phase::Setup {
                wait_for_calls(work, &calls, &format!("{index} after")).await?;
            }
        }
        set_period(work, "end")?;

        let mut problems = Vec::new();
        for call in &calls {
            problems.extend(self.compare(call, &call.results(work)?, &steps)?);
        }
        ensure!(problems.is_empty(), "{}", problems.join("\n"));
        Ok(())
    }

    /// Returns the `PATH` that includes the workloads' programs.
    async fn install_programs(&self) -> Result<String> {
        let setup = command(table::repository().join("scripts/setup-workloads"));
        let output = setup.args((self.rows == Rows::All).then_some("--all")).ok().await?;
        ensure!(!output.stderr.contains("failed to get"), "{output}");
        Ok(output.stdout.trim().to_owned())
    }

    /// Writes the scripts of the selected rows. `$ROWS` narrows them to names that contain it.
    fn write_calls(&self, work: &Path) -> Result<Vec<Call>> {
        let filter = std::env::var("ROWS").unwrap_or_default();
        let mut rows = table::rows()?;
        rows.retain(|row| row.only.is_none_or(|platform| platform == self.platform));
        rows.retain(|row| row.sample || self.rows == Rows::All);
        rows.retain(|row| row.name.contains(&filter));
        ensure!(!rows.is_empty(), "no row matches {filter:?}");

        let mut calls = Vec::new();
        for row in &rows {
            let directory = work.join("calls").join(row.from.as_deref().unwrap_or("client"));
            fs::create_dir_all(&directory)?;
            let mut add = |name: String, script: &str, difference: Option<String>| {
                File::create_new(work.join("results").join(&name)).context(name.clone())?;
                let text = format!("pace={:?}\n{}\ncall() {{\n{script}\n}}\n", row.pace, row.setup);
                fs::write(directory.join(&name), text)?;
                calls.push(Call { name, expected: row.expect.clone(), difference });
                anyhow::Ok(())
            };

            let output = row.difference.as_ref().map(|difference| difference.output.clone());
            add(row.name.clone(), &row.call, output)?;
            if let Some(difference) = &row.difference {
                add(format!("{}-remedied", row.name), &difference.remedied, None)?;
            }
        }
        Ok(calls)
    }

    /// Describes each way in which a call's results deviate from its row.
    fn compare(&self, call: &Call, results: &str, steps: &[Step]) -> Result<Vec<String>> {
        let mut counts = BTreeMap::<&str, usize>::new();
        for line in results.lines() {
            *counts.entry(line).or_default() += 1;
        }

        let Call { name, expected, difference } = call;
        let mut problems = Vec::new();
        let mut has_differed = false;
        for (line, count) in counts {
            let (period, output) = line.split_once('\t').context("a result has no period")?;
            let (index, moment) = period.split_once(' ').context("a period has no step")?;
            let Step { phase, run, .. } = &steps[index.parse::<usize>()?];
            let may_differ = matches!(phase, Phase::Joining | Phase::Inside | Phase::Leaving);

            if may_differ && difference.as_deref() == Some(output) {
                has_differed = true;
            } else if output != expected {
                problems.push(format!(
                    "{name}: {count} calls {moment} step {index} (`{run}`) printed {output:?} \
                     instead of {expected:?}"
                ));
            }
        }

        if difference.is_some() && !has_differed && self.security == Security::Mtls {
            problems.push(format!("{name}: the documented difference never occurred"));
        }
        writeln!(std::io::stdout(), "{name}: {} calls", results.lines().count())?;
        Ok(problems)
    }
}

impl Call {
    /// Returns the complete lines of the call's results.
    fn results(&self, work: &Path) -> Result<String> {
        let bytes = fs::read(work.join("results").join(&self.name))?;
        let end = bytes.iter().rposition(|byte| *byte == b'\n').unwrap_or(0);
        Ok(String::from_utf8_lossy(&bytes[..end]).into_owned())
    }
}

fn set_period(work: &Path, period: &str) -> Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(work)?;
    writeln!(file, "{period}")?;
    file.persist(work.join("period"))?;
    Ok(())
}

/// Starts a period, and waits until each call has been made in it.
async fn wait_for_calls(work: &Path, calls: &[Call], period: &str) -> Result<()> {
    set_period(work, period)?;
    for call in calls {
        let condition = format!("{} is called in period {period}", call.name);
        eventually_within(STEP_TIMEOUT, &condition, || async {
            ensure!(call.results(work)?.lines().any(|line| line.starts_with(period)), "no result");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Runs a command with its output in a file. Background processes would keep a pipe open.
async fn run_logged(exec: Exec, log: &Path) -> Result<()> {
    let file = File::create(log)?;
    let mut command = exec.into_command()?;
    command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);

    let status = tokio::time::timeout(STEP_TIMEOUT, command.status()).await;
    let has_succeeded = matches!(&status, Ok(Ok(status)) if status.success());
    ensure!(has_succeeded, "{status:?}:\n{}", fs::read_to_string(log)?);
    Ok(())
}
