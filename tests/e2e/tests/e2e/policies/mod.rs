//! The effect of each policy on traffic, in one two-zone mesh with mTLS.
//!
//! The tables in `testdata/policies/` consist of [rows](row::Row). Set `ROWS` to run only the rows
//! and scenarios whose `table/name` contains its value, or one of several that `|` separates.

mod application;
mod collectors;
mod documented;
mod mesh;
mod probe;
mod row;
mod scenarios;

use std::path::{Path, PathBuf};
use std::time::Instant;

use higuma_e2e::*;
use serde::de::DeserializeOwned;

use self::mesh::Mesh;
use self::row::Row;

const TABLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/policies");

#[tokio::test]
async fn policies_take_effect() -> Result<()> {
    let mesh = Mesh::start().await?;
    let mut report = Report::from_env();
    let streams = report.run("scenarios/route change", scenarios::change_routes(&mesh)).await;
    // The streams must outlive Envoy's drain time, which passes while the tables run.
    let streams = async { Some(streams?.finish().await) };
    let (streams, tables) = tokio::join!(streams, run_tables(&mesh, &mut report));
    tables?;
    report.failures.extend(streams.and_then(Result::err).map(|e| format!("route change: {e:#}")));
    report.run("scenarios/lagging ingress", scenarios::route_ahead_of_ingress(&mesh)).await;
    report.run("scenarios/large body", scenarios::send_large_bodies(&mesh)).await;
    report.run("scenarios/limited health checks", scenarios::check_beyond_limit(&mesh)).await;
    report.run("scenarios/hanging collector", scenarios::hang_collector(&mesh)).await;

    report.finish()?;
    mesh.lab.finish()
}

async fn run_tables(mesh: &Mesh, report: &mut Report) -> Result<()> {
    for path in files(TABLES)? {
        let table = path.file_stem().context("no file name")?.display().to_string();
        for row in read_yaml::<Vec<Row>>(&path)? {
            report.run(&format!("{table}/{}", row.name), row.run(mesh)).await;
        }
    }
    Ok(())
}

/// Returns the entries of a directory in order.
fn files(directory: impl AsRef<Path>) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in directory.as_ref().read_dir()? {
        paths.push(entry?.path());
    }
    paths.sort();
    Ok(paths)
}

fn read_yaml<T: DeserializeOwned>(path: impl AsRef<Path>) -> Result<T> {
    let text = std::fs::read_to_string(&path)?;
    serde_saphyr::from_str(&text)
        .with_context(|| format!("failed to parse {}", path.as_ref().display()))
}

/// Collects failures, so that one run reports all of them.
#[derive(Debug, Default)]
struct Report {
    filter: String,
    count: usize,
    failures: Vec<String>,
}

impl Report {
    fn from_env() -> Self {
        Self { filter: std::env::var("ROWS").unwrap_or_default(), ..Self::default() }
    }

    fn finish(self) -> Result<()> {
        let Self { filter, count, failures } = self;
        ensure!(count > 0, "no row matches {filter:?}");
        ensure!(
            failures.is_empty(),
            "{} of {count} failed:\n{}",
            failures.len(),
            failures.join("\n")
        );
        Ok(())
    }

    async fn run<T>(&mut self, name: &str, test: impl Future<Output = Result<T>>) -> Option<T> {
        if !self.filter.split('|').any(|part| name.contains(part)) {
            return None;
        }
        self.count += 1;
        let start = Instant::now();
        let result = test.await;
        let verdict = match &result {
            Ok(_) => "ok".to_owned(),
            Err(error) => format!("FAILED ({error:#})"),
        };
        println!("{name} ... {verdict} in {:.1?}", start.elapsed());
        result.map_err(|error| self.failures.push(format!("{name}: {error:#}"))).ok()
    }
}
