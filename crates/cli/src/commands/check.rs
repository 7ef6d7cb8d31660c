//! `higuma check`.

use higuma_api::check::{Checks, Status};
use higuma_model::printable;

use super::Session;
use crate::args::CheckArgs;
use crate::client::Request;
use crate::failure::{Exit, Failure};
use crate::output::report;

pub(crate) async fn check(args: &CheckArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection).await?;
    let checks: Checks = session.client.fetch(&Request::get(&["_check"]).inspection()).await?;
    report(&checks, args.output, render)?;
    let named = |status| {
        let matching = checks.checks.iter().filter(|check| check.status == status);
        matching.map(|check| &*check.name).collect::<Vec<_>>().join(", ")
    };
    match checks.status {
        Status::Fail => Err(Failure::error(format!("failed checks: {}", named(Status::Fail)))),
        Status::Unknown => Err(Failure::new(
            Exit::Unconfirmed,
            format!("incomplete checks: {}", named(Status::Unknown)),
        )),
        Status::Warning if args.fail_on_warnings => {
            Err(Failure::error(format!("checks with warnings: {}", named(Status::Warning))))
        }
        Status::Warning | Status::Pass => Ok(()),
    }
}

/// Returns the symbol that starts the line of a check or hop.
pub(super) fn symbol(status: Status) -> char {
    match status {
        Status::Pass => '✓',
        Status::Warning => '!',
        Status::Unknown => '?',
        Status::Fail => '✗',
    }
}

fn render(checks: &Checks) -> String {
    let mut lines = Vec::new();
    for check in &checks.checks {
        lines.push(format!("{} {:<13} {}", symbol(check.status), check.name, check.description));
        for finding in &check.findings {
            lines.push(format!("    {} {}", symbol(finding.status), printable(&finding.message)));
            lines.extend(finding.fix.iter().map(|fix| format!("      fix: {}", printable(fix))));
        }
    }
    lines.extend(match checks.status {
        Status::Pass => Some("\nAll checks passed.".to_owned()),
        Status::Warning => Some("\nNo check failed, but there are warnings.".to_owned()),
        Status::Unknown | Status::Fail => None,
    });
    lines.join("\n")
}
