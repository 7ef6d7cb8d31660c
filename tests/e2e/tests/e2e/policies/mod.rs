//! The effect of each policy on traffic, in one two-zone mesh with mTLS.
//!
//! The tables in `testdata/policies/` consist of [rows](row::Row). Set `ROWS` to run only the rows
//! and scenarios whose `table/name` contains its value.

mod application;
mod collectors;
mod mesh;
mod probe;
mod row;
mod scenarios;

use std::path::Path;
use std::time::Instant;

use higuma_e2e::*;

use self::mesh::Mesh;
use self::row::Row;

const TABLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/policies");

#[tokio::test]
async fn policies_take_effect() -> Result<()> {
    let mesh = Mesh::start().await?;
    let mut report =
        Report { filter: std::env::var("ROWS").unwrap_or_default(), ..Report::default() };
    let streams = report.run("scenarios/route change", scenarios::change_routes(&mesh)).await;
    // The streams must outlive Envoy's drain time, which passes while the tables run.
    let streams = async { Some(streams?.finish().await) };
    let (streams, tables) = tokio::join!(streams, run_tables(&mesh, &mut report));
    tables?;
    report.failures.extend(streams.and_then(Result::err).map(|e| format!("route change: {e:#}")));
    report.run("scenarios/lagging ingress", scenarios::route_ahead_of_ingress(&mesh)).await;
    report.run("scenarios/large body", scenarios::send_large_bodies(&mesh)).await;
    report.run("scenarios/hanging collector", scenarios::hang_collector(&mesh)).await;

    let Report { filter, count, failures } = report;
    ensure!(count > 0, "no row matches {filter:?}");
    ensure!(failures.is_empty(), "{} of {count} failed:\n{}", failures.len(), failures.join("\n"));
    mesh.lab.finish()
}

async fn run_tables(mesh: &Mesh, report: &mut Report) -> Result<()> {
    let paths = Path::new(TABLES).read_dir()?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<Result<Vec<_>>>()?;
    paths.sort();
    for path in paths {
        let table = path.file_stem().context("no file name")?.display().to_string();
        let rows: Vec<Row> = serde_saphyr::from_str(&std::fs::read_to_string(&path)?)
            .with_context(|| format!("failed to parse {}", path.display()))?;
        for row in rows {
            report.run(&format!("{table}/{}", row.name), row.run(mesh)).await;
        }
    }
    Ok(())
}

/// Collects failures, so that one run reports all of them.
#[derive(Debug, Default)]
struct Report {
    filter: String,
    count: usize,
    failures: Vec<String>,
}

impl Report {
    #[expect(clippy::print_stdout, reason = "test progress")]
    async fn run<T>(&mut self, name: &str, test: impl Future<Output = Result<T>>) -> Option<T> {
        if !name.contains(&self.filter) {
            return None;
        }
        self.count += 1;
        let start = Instant::now();
        let result = test.await;
        let verdict = if result.is_ok() { "ok" } else { "FAILED" };
        println!("{name} ... {verdict} in {:.1?}", start.elapsed());
        result.map_err(|error| self.failures.push(format!("{name}: {error:#}"))).ok()
    }
}
