//! Markdown output of results, and their recording in `docs/benchmarks.md`.

use std::fmt::Display;
use std::fs;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};

use crate::process::{proc_bytes, proc_field};

const DOCUMENT: &str = "docs/benchmarks.md";

/// Prints a progress message to stderr.
pub(crate) fn progress(text: impl Display) {
    eprintln!("{text}");
}

pub(crate) fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Returns the nearest-rank percentile in milliseconds, or NaN if there are no samples.
pub(crate) fn percentile(samples: &[Duration], percent: usize) -> f64 {
    let mut sorted = samples.to_vec();
    sorted.sort_unstable();
    let index = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(index).copied().map_or(f64::NAN, millis)
}

/// A measurement: its label with the unit, its value, and an optional upper bound as the target.
pub(crate) type Row = (&'static str, f64, Option<f64>);

/// Formats a row's value and compares it with the target.
pub(crate) fn cell(&(_, value, target): &Row) -> String {
    let round = |number: f64| {
        if number < 10.0 {
            (number * 100.0).round() / 100.0
        } else {
            (number * 10.0).round() / 10.0
        }
    };
    match target {
        None => round(value).to_string(),
        Some(target) if value <= target => format!("{} (≤ {})", round(value), round(target)),
        Some(target) => format!("**{} (≤ {}, missed)**", round(value), round(target)),
    }
}

/// Formats a ratio and compares it with a lower bound.
pub(crate) fn at_least(ratio: f64, target: Option<f64>) -> String {
    match target {
        None => format!("{ratio:.2}"),
        Some(target) if ratio >= target => format!("{ratio:.2} (≥ {target})"),
        Some(target) => format!("**{ratio:.2} (≥ {target}, missed)**"),
    }
}

/// The results of one benchmark, printed as they are added.
#[derive(Default)]
pub(crate) struct Report {
    markdown: String,
    /// An exceeded hard limit, which fails the run after the results are recorded.
    pub(crate) failure: Option<anyhow::Error>,
}

impl Report {
    /// Starts a report with the date, commit, build profile and machine.
    pub(crate) fn new() -> Result<Self> {
        let git =
            std::process::Command::new("git").args(["describe", "--always", "--dirty"]).output();
        let commit = git.map(|output| output.stdout).unwrap_or_default();
        let binary = higuma_lab::binary()?;
        let profile = ["debug", "release"].into_iter().find(|p| binary.iter().any(|dir| dir == *p));
        let cpu = proc_field("cpuinfo", "model name");
        let mut report = Self::default();
        report.paragraph(format!(
            "Recorded {:.10} at {}, {} build. {}, {} cores, {:.0} GiB, Linux {}.",
            humantime::format_rfc3339(SystemTime::now()).to_string(),
            String::from_utf8_lossy(&commit).trim(),
            profile.unwrap_or("custom"),
            cpu.as_deref().unwrap_or(std::env::consts::ARCH),
            std::thread::available_parallelism()?,
            proc_bytes("meminfo", "MemTotal")? / f64::from(1 << 30),
            fs::read_to_string("/proc/sys/kernel/osrelease")?.trim(),
        ));
        Ok(report)
    }

    pub(crate) fn paragraph(&mut self, text: impl Display) {
        println!("{text}\n");
        self.markdown += &format!("{text}\n\n");
    }

    /// Adds a table. The cells of the header and of each row are separated by `|`.
    pub(crate) fn table(&mut self, header: &str, rows: impl IntoIterator<Item = String>) {
        let mut table = comfy_table::Table::new();
        table.load_style(comfy_table::presets::ASCII_MARKDOWN).set_header(header.split('|'));
        for row in rows {
            table.add_row(row.split('|'));
        }
        self.paragraph(table);
    }

    pub(crate) fn measurements(&mut self, title: &str, rows: &[Row]) {
        let rows = rows.iter().map(|row| format!("{}|{}", row.0, cell(row)));
        self.table(&format!("{title}|result (target)"), rows);
    }

    /// Replaces the recorded results of the benchmark `name`.
    pub(crate) fn record(&self, name: &str) -> Result<()> {
        let write = || {
            let text = replace_results(&fs::read_to_string(DOCUMENT)?, name, &self.markdown)?;
            anyhow::Ok(fs::write(DOCUMENT, text)?)
        };
        write().with_context(|| format!("failed to record the results in {DOCUMENT}"))
    }
}

fn replace_results(document: &str, name: &str, results: &str) -> Result<String> {
    let (begin, end) = (format!("<!-- begin {name} -->"), format!("<!-- end {name} -->"));
    let (before, rest) =
        document.split_once(&begin).with_context(|| format!("{begin} not found"))?;
    let (_, after) = rest.split_once(&end).with_context(|| format!("{end} not found"))?;
    Ok(format!("{before}{begin}\n{results}{end}{after}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recording_replaces_only_its_own_results() {
        let document = include_str!("../../../docs/benchmarks.md");
        for name in [
            "store",
            "xds",
            "kds",
            "lab",
            "operations",
            "dns",
            "traffic",
            "transparent",
            "kubernetes",
            "isolation",
        ] {
            let first = replace_results(document, name, "FIRST").unwrap();
            let second = replace_results(&first, name, "SECOND").unwrap();
            assert!(second.contains("SECOND") && !second.contains("FIRST"));
            assert_eq!(second.matches("\n## ").count(), document.matches("\n## ").count());
        }
        assert!(replace_results(document, "unknown", "").is_err());
    }
}
