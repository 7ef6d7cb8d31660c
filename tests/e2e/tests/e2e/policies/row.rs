//! A row of a table: policies, and what they change.

use std::time::Duration;

use futures::future::join_all;
use higuma_e2e::*;
use serde::Deserialize;

use super::collectors::Collectors;
use super::mesh::Mesh;
use super::probe::Probe;

/// The time after which a log line or a problem counts as missing. Short, because every row runs.
const REPORT_TIMEOUT: Duration = Duration::from_secs(20);

/// Policies need no `mesh`, and their `name` defaults to `test`. They can refer to the
/// [collectors](Collectors::expand).
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Row {
    pub(super) name: String,
    /// Policies that are in effect throughout the row.
    given: Vec<Value>,
    /// The policies under test.
    policies: Vec<Value>,
    /// Probes that must each fail without the policies, and pass as soon as `apply --wait` returns.
    changes: Vec<Probe>,
    /// Probes that must pass with the policies. They check that the policies have no excess effect.
    keeps: Vec<Probe>,
    /// All [lines](Collectors::lines) that the probes cause, in any order. `*` matches any text.
    logs: Vec<String>,
    /// Repeats the probes until the logs match, and ignores duplicate lines. Proxies keep using
    /// their connections to a replaced inbound listener for a few seconds.
    repeat: bool,
    /// Text that `apply` must print on stderr.
    warning: String,
    /// Text that `inspect dataplanes` must report with the policies, and not without them.
    problem: Option<String>,
    /// Whether `apply --wait` must fail, because a zone skips one of the policies.
    skipped: bool,
    /// Text with which `apply` must reject the policies.
    error: Option<String>,
}

impl Row {
    pub(super) async fn run(&self, mesh: &Mesh) -> Result<()> {
        let (lab, collectors) = (&mesh.lab, Collectors::start(&mesh.lab)?);
        if let Some(error) = &self.error {
            let apply = lab.cli("apply --dry-run -f -").stdin(&manifests(&self.policies));
            let output = apply.exits(1).await?;
            // The other lines quote the manifest.
            let mut messages = output.stderr.lines().filter(|line| !line.contains(" |"));
            ensure!(messages.any(|line| line.contains(error)), "expected {error:?}, but {output}");
            return Ok(());
        }
        let result = self.check(mesh, &collectors).await;
        let removal = remove(lab, self.policies.iter().chain(&self.given)).await;
        result.and(removal)
    }

    async fn check(&self, mesh: &Mesh, collectors: &Collectors) -> Result<()> {
        let has_effect =
            !self.changes.is_empty() || !self.logs.is_empty() || self.problem.is_some();
        ensure!(has_effect, "the row needs `changes`, `logs` or `problem`");
        if !self.given.is_empty() {
            mesh.lab.apply(&collectors.expand(manifests(&self.given))).await?;
        }
        let before = run_probes(&self.changes, |probe| probe.send(mesh)).await?;
        if !self.logs.is_empty() {
            // Lines from these calls would be unexpected or duplicates later on.
            run_probes(&self.keeps, |probe| probe.send(mesh)).await?;
            ensure!(self.check_logs(collectors).is_err(), "the logs match without the policies");
        }
        if let Some(problem) = &self.problem {
            let is_reported = check_problem(&mesh.lab, problem).await.is_ok();
            ensure!(!is_reported, "the problem is reported without the policies");
        }

        let apply = mesh.lab.cli("apply --yes -f - --wait --timeout 100s");
        let apply = apply.stdin(&collectors.expand(manifests(&self.policies)));
        let output = apply.exits(if self.skipped { 5 } else { 0 }).await?;
        ensure!(output.stderr.contains(&self.warning), "expected {:?}, but {output}", self.warning);
        self.verify_probes(mesh).await?;
        // Checked last, so that late mirrored copies of these calls would have arrived.
        for (probe, calls) in before {
            ensure!(
                probe.check(mesh, &calls).is_err(),
                "{} passes without the policies",
                probe.name()
            );
        }
        eventually_within(REPORT_TIMEOUT, "the logs and problems appear", || async {
            if self.repeat {
                self.verify_probes(mesh).await?;
            }
            if let Some(problem) = &self.problem {
                check_problem(&mesh.lab, problem).await?;
            }
            self.check_logs(collectors)
        })
        .await
    }

    async fn verify_probes(&self, mesh: &Mesh) -> Result<()> {
        run_probes(self.changes.iter().chain(&self.keeps), |p| p.verify(mesh)).await.map(drop)
    }

    fn check_logs(&self, collectors: &Collectors) -> Result<()> {
        let lines = collectors.lines()?;
        let holds = (self.repeat || lines.len() == self.logs.len())
            && lines.iter().all(|line| self.logs.iter().any(|pattern| matches(pattern, line)))
            && self.logs.iter().all(|pattern| lines.iter().any(|line| matches(pattern, line)));
        let distinct = std::collections::BTreeSet::from_iter(&lines);
        ensure!(holds, "expected {:?}, but saw {} lines: {distinct:?}", self.logs, lines.len());
        Ok(())
    }
}

/// Runs single calls concurrently, then each series by itself. Fails with the errors of all probes.
async fn run_probes<'a, T, F: Future<Output = Result<T>>>(
    probes: impl IntoIterator<Item = &'a Probe>,
    run: impl Fn(&'a Probe) -> F,
) -> Result<Vec<(&'a Probe, T)>> {
    let (series, singles): (Vec<_>, Vec<_>) = probes.into_iter().partition(|p| p.is_series());
    let mut results = join_all(singles.iter().map(|probe| run(probe))).await;
    for probe in &series {
        results.push(run(probe).await);
    }
    let errors = results.iter().filter_map(|result| result.as_ref().err());
    let errors: Vec<_> = errors.map(|error| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), errors.join("\n    "));
    Ok(singles.into_iter().chain(series).zip(results.into_iter().flatten()).collect())
}

/// Returns the manifests of policies, with the defaults that [`Row`] describes.
pub(super) fn manifests(policies: &[Value]) -> String {
    let documents = policies.iter().cloned().map(|mut policy| {
        if policy["type"] != "Mesh" {
            policy["mesh"] = json!("default");
            policy["name"] = json!(name(&policy));
        }
        format!("{policy}\n")
    });
    documents.collect::<Vec<_>>().join("---\n")
}

/// Deletes policies, restores the Mesh, and waits until the proxies have the result.
pub(super) async fn remove(lab: &Lab, policies: impl IntoIterator<Item = &Value>) -> Result<()> {
    let commands = policies.into_iter().map(|policy| match policy["type"].as_str() {
        Some("Mesh") | None => lab.cli("apply --yes -f -").stdin(MTLS_MESH).ok(),
        Some(kind) => lab.cli(&format!("delete {kind} {} --yes", name(policy))).ok(),
    });
    let results = join_all(commands).await;
    lab.cli("wait --timeout 100s").ok().await?;
    results.into_iter().try_for_each(|result| result.map(drop))
}

fn name(policy: &Value) -> &str {
    policy["name"].as_str().unwrap_or("test")
}

async fn check_problem(lab: &Lab, text: &str) -> Result<()> {
    let dataplanes = lab.inspect("dataplanes").await?;
    let states: Value = dataplanes.iter().map(|item| item["higuma"].clone()).collect();
    ensure!(states.to_string().contains(text), "expected {text:?} in {states}");
    Ok(())
}

fn matches(pattern: &str, text: &str) -> bool {
    let Some((prefix, pattern)) = pattern.split_once('*') else { return pattern == text };
    text.strip_prefix(prefix).is_some_and(|rest| {
        (0..=rest.len()).filter_map(|start| rest.get(start..)).any(|rest| matches(pattern, rest))
    })
}
