//! Calls through every documented manifest, and through pairs of policies.
//!
//! The [rows](row::Row) in `testdata/documented/rows/` run in a [deployment](deployment) that has the services, hosts
//! and addresses that the documentation names. `ROWS` selects rows and pairs by name.

mod deployment;
mod manifest;
mod outside;
mod pairs;
mod row;

use higuma_e2e::*;

use self::deployment::Deployment;
use self::row::Row;
use super::{Report, files, read_yaml};

const TESTDATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/documented");

#[test]
fn every_manifest_has_a_row() -> Result<()> {
    let manifests = manifest::find_all()?;
    let mut untested = manifests.clone();
    for row in rows()? {
        if let (Some(id), Some(file)) = (&row.manifest, &row.tested_in) {
            let source = std::fs::read_to_string(format!("{}/{file}", env!("CARGO_MANIFEST_DIR")))?;
            let guide = id.split('#').next().unwrap_or_default();
            ensure!(source.contains(guide), "{file} does not read {guide}");
        } else {
            ensure!(!row.changes.is_empty(), "{} changes no call", row.name());
        }

        if let Some(id) = &row.manifest {
            ensure!(
                manifests.contains_key(id),
                "a row names {id}, which is not one of {:#?}",
                manifests.keys()
            );
            untested.remove(id);
        }
    }
    ensure!(untested.is_empty(), "add a row to {TESTDATA}/rows for each of {:#?}", untested.keys());
    Ok(())
}

#[tokio::test]
async fn sample_carries_traffic() -> Result<()> {
    run(async |deployment, report| {
        for row in rows()?.iter().filter(|row| row.sample) {
            report.run(&row.name(), row.run(deployment)).await;
        }
        pairs::Table::read()?.run_sample(deployment, report).await
    })
    .await
}

mod long {
    use super::*;

    #[tokio::test]
    async fn every_manifest_changes_a_call() -> Result<()> {
        run(async |deployment, report| {
            for row in rows()?.iter().filter(|row| row.tested_in.is_none()) {
                report.run(&row.name(), row.run(deployment)).await;
            }
            Ok(())
        })
        .await
    }

    #[tokio::test]
    async fn no_pair_of_policies_fails_a_call() -> Result<()> {
        run(async |deployment, report| pairs::Table::read()?.run_all(deployment, report).await)
            .await
    }
}

async fn run(test: impl AsyncFnOnce(&Deployment, &mut Report) -> Result<()>) -> Result<()> {
    require!(Namespaces, Binary("curl"), Binary("dnsmasq"), Binary("openssl"));
    let deployment = Deployment::start().await?;
    let mut report = Report::from_env();

    test(&deployment, &mut report).await?;

    report.finish()?;
    deployment.mesh.lab.finish()
}

fn rows() -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for path in files(format!("{TESTDATA}/rows"))? {
        rows.extend(read_yaml::<Vec<Row>>(path)?);
    }
    Ok(rows)
}
