//! Console output.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "command output")]

use std::process::ExitCode;

pub(crate) fn failed(binary: &str, error: &anyhow::Error) -> ExitCode {
    eprintln!("{binary}: {error:#}");
    ExitCode::FAILURE
}

/// Prints a progress message to stderr.
pub(crate) fn progress(text: impl std::fmt::Display) {
    eprintln!("{text}");
}

/// Prints a Markdown table in the format of docs/benchmarks.md.
pub(crate) fn table(header: &[&str], rows: &[Vec<String>]) {
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::ASCII_MARKDOWN).set_header(header).add_rows(rows);
    println!("\n{table}");
}
