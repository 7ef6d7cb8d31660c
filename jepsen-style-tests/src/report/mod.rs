//! A self-contained HTML report, generated from a run directory.
//!
//! Charts are inline SVG, and the script only copies the replay command and filters the logs. The
//! page therefore works offline, in print and without JavaScript. Dense data is aggregated, with a
//! note on the page.

mod availability;
mod data;
mod format;
mod latency;
mod logs;
mod scale;
mod summary;
mod tables;
mod timeline;
mod verdicts;

use std::path::Path;

use anyhow::Context as _;
use maud::{DOCTYPE, PreEscaped, html};

use data::Run;

const STYLE: &str = include_str!("page.css");
const SCRIPT: &str = include_str!("page.js");

/// Writes `report.html` into a run directory.
///
/// # Errors
/// Fails if `run.json` is unreadable or the page cannot be written. Other missing files are noted
/// on the page.
pub(crate) fn render(dir: &Path) -> anyhow::Result<()> {
    let page = page(&Run::load(dir)?);
    let (path, partial) = (dir.join("report.html"), dir.join("report.html.partial"));
    std::fs::write(&partial, page)
        .and_then(|()| std::fs::rename(&partial, &path))
        .with_context(|| format!("failed to write {}", path.display()))
}

fn page(run: &Run) -> String {
    let record = &run.record;
    let title = format!("{} under {}, seed {}", record.test, record.nemesis, record.seed);
    let policy = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'";
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                meta http-equiv="Content-Security-Policy" content=(policy);
                title { (summary::status_label(run.status())) ": " (title) }
                style { (PreEscaped(STYLE)) }
            }
            body {
                // The fill pattern for faults that are being healed.
                svg.symbols width="0" height="0" aria-hidden="true" {
                    pattern #hatch width="6" height="6" patternUnits="userSpaceOnUse"
                        patternTransform="rotate(45)" { rect.hatch width="2.5" height="6" {} }
                }
                main {
                    (summary::render(run))
                    section #checkers { h2 { "Checkers" } (verdicts::render(run)) }
                    section #timeline { h2 { "Timeline" } (timeline::render(run)) }
                    (latency::render(run))
                    (availability::render(run))
                    section #faults { h2 { "Faults" } (tables::faults(run)) }
                    section #counts { h2 { "Counts and latencies" } (tables::counts(run)) }
                    section #logs { h2 { "Logs" } (logs::render(run)) }
                }
                script { (PreEscaped(SCRIPT)) }
            }
        }
    };
    // Logs may contain control characters, which HTML does not allow.
    page.into_string().replace(|c: char| c.is_control() && !c.is_ascii_whitespace(), "\u{fffd}")
}

#[cfg(test)]
mod tests;
