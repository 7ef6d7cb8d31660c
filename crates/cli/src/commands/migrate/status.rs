//! `higuma migrate status`.

use std::collections::BTreeSet;
use std::time::Duration;

use higuma_api::migration::{Instances, MAX_LISTED, Migration};
use higuma_model::printable;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::drift::Drift;
use super::{POLL_INTERVAL, get_migration};
use crate::args::MigrationFlags;
use crate::client::Client;
use crate::failure::{Exit, Failure};
use crate::output::{indent, report, table};

#[derive(Serialize)]
struct Status {
    #[serde(flatten)]
    migration: Migration,
    drift: Vec<String>,
    next: String,
}

/// The command that shows the status.
pub(super) enum Purpose<'a> {
    /// Both sides were just compared.
    Start { drift: Drift, allow_drift: bool },
    /// `ready` is the Dataplane that must be ready. It defaults to all of Higuma's.
    Status { ready: Option<&'a str> },
}

/// Prints the status, and fails unless instances can be moved.
pub(super) async fn show(
    client: &Client,
    flags: &MigrationFlags,
    purpose: Purpose<'_>,
) -> Result<(), Failure> {
    let instance = if let Purpose::Status { ready } = purpose { ready } else { None };
    let mut migration = settled(client, instance, flags.zone.timeout).await?;
    let is_ready = matches!(purpose, Purpose::Start { .. })
        || migration.ready.unwrap_or_else(|| {
            instance.is_none()
                && migration.services.iter().all(|it| it.higuma.ready == it.higuma.total)
        });
    let (drift, allow_drift) = match purpose {
        Purpose::Start { drift, allow_drift } => (drift, allow_drift),
        _ if migration.error.is_some() || migration.stopping => Default::default(),
        Purpose::Status { .. } => {
            let api = flags.kuma.api(&migration.kuma_url)?;
            let failed = |error: Failure| Drift {
                blockers: vec![format!(
                    "the policies and CAs were not compared: {}",
                    error.message
                )],
                ..Drift::default()
            };
            (Drift::find(client, &migration.zone, &api).await.unwrap_or_else(failed), false)
        }
    };
    migration.problems.extend(drift.blockers);
    let failure = verdict(&migration, !drift.policies.is_empty() && !allow_drift, is_ready);
    let next = failure.map_or_else(|| next_step(&migration), |(.., step)| step).to_owned();
    report(&Status { migration, drift: drift.policies, next }, flags.output, render)?;
    failure.map_or(Ok(()), |(exit, reason, _)| Err(Failure::new(exit, reason)))
}

/// Returns the exit code, its reason and the next step, unless instances can be moved.
fn verdict(
    migration: &Migration,
    has_drift: bool,
    is_ready: bool,
) -> Option<(Exit, &'static str, &'static str)> {
    match migration {
        Migration { error: Some(_), .. } => Some((
            Exit::Failed,
            "the zone cannot read from Kuma",
            "restore its access, with `higuma migrate start` if the address or token changed",
        )),
        Migration { stopping: true, .. } => {
            Some((Exit::Lagging, "mirroring is stopping", "wait until the mirrors are deleted"))
        }
        Migration { problems, .. } if !problems.is_empty() => Some((
            Exit::Failed,
            "there are problems",
            "fix the problems before you move an instance",
        )),
        Migration { pending, .. } if !pending.is_empty() => Some((
            Exit::Lagging,
            "the mirrors are stale",
            "run this command again; if they remain stale, see the log of the zone's leader",
        )),
        _ if has_drift => Some((
            Exit::Failed,
            "the policies differ",
            "change the policies in Kuma only, and run `higuma import --prune` again",
        )),
        _ if !is_ready => Some((
            Exit::Lagging,
            "an instance is missing or not ready",
            "find the cause with `higuma inspect dataplanes`, and do not stop the instance it replaces",
        )),
        _ => None,
    }
}

/// Polls until `instance` is ready and the changes that were pending then are done. Later ones are not
/// waited for, or a busy zone would never settle.
async fn settled(
    client: &Client,
    instance: Option<&str>,
    timeout: Duration,
) -> Result<Migration, Failure> {
    let (deadline, mut waiting) = (Instant::now() + timeout, None::<BTreeSet<String>>);
    let request = instance.into_iter().fold(get_migration(), |it, name| it.query("ready", name));
    loop {
        let mut migration: Migration = client.fetch(&request).await?;
        let is_starting = migration.ready == Some(false);
        // The list is truncated while there is a backlog.
        if let Some(waiting) = waiting.filter(|_| migration.pending.len() < MAX_LISTED) {
            migration.pending.retain(|change| waiting.contains(change));
        }
        if migration.pending.is_empty() && !is_starting || Instant::now() >= deadline {
            return Ok(migration);
        }
        let is_complete = migration.pending.len() < MAX_LISTED && !is_starting;
        waiting = is_complete.then(|| migration.pending.into_iter().collect());
        sleep(POLL_INTERVAL).await;
    }
}

fn next_step(migration: &Migration) -> &'static str {
    match migration.services.iter().any(|service| service.kuma.total > 0) {
        true => {
            "move an instance: start it with `higuma dp run`, run this command with --ready, then stop its kuma-dp"
        }
        false if migration.federated => {
            "once no zone has proxies in Kuma, run `higuma migrate finish --kuma-global URL`"
        }
        false => "run `higuma migrate finish`",
    }
}

fn render(Status { migration, drift, next }: &Status) -> String {
    let cell = |Instances { ready, total }| match ready == total {
        true => total.to_string(),
        false => format!("{total} ({ready} ready)"),
    };
    let rows = migration.services.iter().map(|it| {
        let service = if it.service.is_empty() { "(none)" } else { &it.service };
        vec![it.mesh.clone(), service.to_owned(), cell(it.kuma), cell(it.higuma)]
    });
    let mut parts =
        vec![format!("Zone {} is mirrored with {}", migration.zone, migration.kuma_url)];
    if !migration.services.is_empty() {
        parts.push(table(&["MESH", "SERVICE", "KUMA", "HIGUMA"], &Vec::from_iter(rows)));
    }
    for (title, lines) in [
        ("Error", migration.error.as_slice()),
        ("Problems", &migration.problems),
        ("Stale mirrors", &migration.pending),
        ("Policy drift", drift),
    ] {
        let lines: Vec<_> = lines.iter().map(|line| printable(line).to_string()).collect();
        parts.extend(
            (!lines.is_empty()).then(|| format!("{title}:\n{}", indent(&lines.join("\n")))),
        );
    }
    parts.push(format!("next: {next}"));
    parts.join("\n\n")
}
