//! Policies of different kinds together. Each allows the same calls, so no combination may fail one.

use futures::future::try_join_all;
use higuma_e2e::*;
use serde::Deserialize;

use super::TESTDATA;
use super::deployment::Deployment;
use crate::policies::probe::Probe;
use crate::policies::{Report, read_yaml};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Table {
    /// Resources that are in effect throughout.
    given: Vec<Value>,
    calls: Vec<Probe>,
    /// One policy of each kind.
    policies: Vec<Value>,
}

impl Table {
    pub(super) fn read() -> Result<Self> {
        read_yaml(format!("{TESTDATA}/pairs.yaml"))
    }

    /// Runs all current kinds at once, and then all legacy kinds, which the former would override.
    pub(super) async fn run_sample(
        &self,
        deployment: &Deployment,
        report: &mut Report,
    ) -> Result<()> {
        self.prepare(deployment).await?;

        let (current, legacy): (Vec<_>, Vec<_>) =
            self.policies.iter().cloned().partition(|policy| policy["spec"].is_object());
        report.run("all current kinds", self.run(deployment, &current)).await;
        report.run("all legacy kinds", self.run(deployment, &legacy)).await;
        Ok(())
    }

    pub(super) async fn run_all(&self, deployment: &Deployment, report: &mut Report) -> Result<()> {
        self.prepare(deployment).await?;

        for (index, first) in self.policies.iter().enumerate() {
            for second in &self.policies[index + 1..] {
                let name = format!("{} with {}", kind(first), kind(second));
                report.run(&name, self.run(deployment, &[first.clone(), second.clone()])).await;
            }
        }
        Ok(())
    }

    /// Checks that the table has every kind of policy, and that its calls succeed without them.
    async fn prepare(&self, deployment: &Deployment) -> Result<()> {
        let lab = &deployment.mesh.lab;
        let response = lab.rest("global")?.get("/_resources").await?.ok()?.json()?;
        let kinds = response["resources"].as_array().context("no list of kinds")?;
        for known in kinds.iter().filter(|kind| kind["policy"].is_object()) {
            let is_covered = self.policies.iter().any(|policy| policy["type"] == known["name"]);
            ensure!(is_covered, "add a {} to {TESTDATA}/pairs.yaml", known["name"]);
        }

        lab.apply(&deployment.render(&self.given)?).await?;
        deployment.wait_for(&self.calls).await
    }

    async fn run(&self, deployment: &Deployment, policies: &[Value]) -> Result<()> {
        let mesh = &deployment.mesh;
        let check = async {
            mesh.lab.apply(&deployment.render(policies)?).await?;
            try_join_all(self.calls.iter().map(|call| call.verify(mesh))).await
        };

        let result = check.await;
        let removal = deployment.delete("global", policies).await;
        result.and(removal)
    }
}

fn kind(policy: &Value) -> &str {
    policy["type"].as_str().unwrap_or_default()
}
