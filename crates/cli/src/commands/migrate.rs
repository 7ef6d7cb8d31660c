//! `higuma migrate`: runs a zone side by side with the Kuma zone of the same name.

mod check;
mod differences;
mod drift;
mod status;

use std::collections::BTreeSet;
use std::time::Duration;

use higuma_api::migration::{KumaApi, Migration, StopMode, StopRequest};
use higuma_migrate::{KumaClient, is_mirror_in_kuma};
use higuma_model::{Kind, labels};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::Session;
use crate::args::{KumaFlags, MigrateCommand, MigrationFlags, ZoneFlags};
use crate::client::{CallError, Client, Request};
use crate::failure::{Exit, Failure};
use crate::output::{confirm, count, indent, note, print};
use drift::Drift;
use status::Purpose;

/// Each poll makes the zone list Kuma's Dataplanes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) async fn migrate(command: &MigrateCommand) -> Result<(), Failure> {
    match command {
        MigrateCommand::Check { from, kuma, output } => check::check(from, kuma, *output).await,
        MigrateCommand::Start { url, allow_drift, status } => {
            start(url, *allow_drift, status).await
        }
        MigrateCommand::Status { ready, status } => {
            let (client, _) = connect(&status.zone).await?;
            status::show(&client, status, Purpose::Status { ready: ready.as_deref() }).await
        }
        MigrateCommand::Finish { kuma_global, kuma, zone } => {
            finish(kuma_global.as_deref(), kuma, zone).await
        }
        MigrateCommand::Abort { yes, force, zone } => abort(*yes, *force, zone).await,
    }
}

/// Returns a client for a zone control plane, and the zone's name.
async fn connect(flags: &ZoneFlags) -> Result<(Client, String), Failure> {
    let client = Session::open(&flags.connection).await?.client;
    // Unlike `/`, this rejects a missing token instead of hiding the zone.
    client.send(&Request::get(&["_resources"])).await?;
    let zone = client.send(&Request::get(&[])).await?.body["zone"].as_str().map(str::to_owned);
    let zone = zone.ok_or_else(|| {
        Failure::usage(
            "this is the global control plane, but each zone migrates separately: select a zone's \
             control plane with --context or --server",
        )
    })?;
    Ok((client, zone))
}

fn get_migration() -> Request {
    Request::get(&["_migration"]).inspection()
}

async fn start(url: &str, allow_drift: bool, flags: &MigrationFlags) -> Result<(), Failure> {
    let (client, zone) = connect(&flags.zone).await?;
    let api = flags.kuma.api(url)?;
    let drift = Drift::find(&client, &zone, &api).await?;
    // A migration that is running must be able to get a new token, whatever has drifted.
    let is_running = matches!(client.fetch(&get_migration()).await,
        Ok(Migration { stopping: false, kuma_url, .. }) if kuma_url == url);
    let policies = drift.policies.iter().filter(|_| !allow_drift);
    let blockers: Vec<_> = drift.blockers.iter().chain(policies).cloned().collect();
    if !blockers.is_empty() && !is_running {
        let hint = match drift.blockers.is_empty() {
            true => "Run `higuma import --prune`, or accept the differences with --allow-drift.",
            false => "See docs/guides/migrate-from-kuma.md.",
        };
        let list = indent(&blockers.join("\n"));
        return Err(Failure::error(format!("mirroring was not started:\n{list}\n{hint}")));
    }
    client.send(&Request::new(Method::PUT, &["_migration"]).body(json!(api)).slow()).await?;
    note(format!("zone {zone} now mirrors its proxies to and from {url}"));
    status::show(&client, flags, Purpose::Start { drift, allow_drift }).await
}

async fn finish(global: Option<&str>, kuma: &KumaFlags, flags: &ZoneFlags) -> Result<(), Failure> {
    let (client, zone) = connect(flags).await?;
    let migration: Migration = client.fetch(&get_migration()).await?;
    if let Some(error) = migration.error {
        return Err(Failure::error(format!(
            "cannot confirm that Kuma has no proxies: {error}\nIf Kuma's address or token changed, \
             run `higuma migrate start` again. If it is gone permanently, run `higuma migrate abort \
             --force`."
        )));
    }
    match global {
        Some(url) => check_no_proxies(&kuma.api(url)?, &zone).await?,
        None if migration.federated && !migration.stopping => {
            return Err(Failure::usage(
                "Kuma's proxies in other zones may still call this one: pass --kuma-global URL, so \
                 that this can be checked",
            ));
        }
        None => {}
    }
    stop(&client, StopMode::Finish, flags.timeout).await?;
    print(format!(
        "zone {zone} no longer mirrors its proxies\nnext: once every zone has finished, stop Kuma and \
         rotate the CA of each mesh. See docs/guides/migrate-from-kuma.md"
    ))
}

/// Fails unless `global` is the global control plane of `zone`, and none of its zones has proxies.
async fn check_no_proxies(global: &KumaApi, zone: &str) -> Result<(), Failure> {
    let kuma = KumaClient::new(global)?;
    // A federated zone has no Zone resources.
    if !kuma.list_json("zones").await?.iter().any(|it| it["name"] == zone) {
        let reason = format!("{} is not the Kuma global control plane of zone {zone}", global.url);
        return Err(Failure::usage(reason));
    }
    let is_mirror = |proxy: &Value| {
        let [name, label] = [&proxy["name"], &proxy["labels"][labels::MIRROR_OF]]
            .map(|value| value.as_str().unwrap_or_default());
        is_mirror_in_kuma(name, label)
    };
    let proxies = kuma.list_json("dataplanes").await?;
    let proxies = proxies.iter().filter(|proxy| !is_mirror(proxy));
    let zones: Vec<_> =
        proxies.map(|it| it["labels"][labels::ZONE].as_str().unwrap_or("?")).collect();
    if zones.is_empty() {
        return Ok(());
    }
    let names = Vec::from_iter(zones.iter().copied().collect::<BTreeSet<_>>());
    Err(Failure::error(format!(
        "Kuma still has {} (zones: {}): move them first",
        count(zones.len(), "proxy", "proxies"),
        names.join(", ")
    )))
}

async fn abort(yes: bool, force: bool, flags: &ZoneFlags) -> Result<(), Failure> {
    let (client, zone) = connect(flags).await?;
    let request = Request::list(Kind::Dataplane, None);
    let all = super::get::list(&client, &request).await?;
    let moved = all.iter().filter(|it| it["labels"][labels::MIRROR_OF].is_null()).count();
    if moved > 0 && !yes {
        note(format!(
            "Zone {zone} has {} in Higuma. After an abort, they and Kuma's cannot call each other.",
            count(moved, "proxy", "proxies")
        ));
        if !confirm("Abort anyway?", "Move them back to Kuma first, or pass --yes")? {
            return Err(Failure::error("nothing was changed"));
        }
    }
    stop(&client, if force { StopMode::Detach } else { StopMode::Abort }, flags.timeout).await?;
    print(match force {
        false => format!("zone {zone} no longer mirrors its proxies, and Kuma has no mirrors"),
        true => format!(
            "zone {zone} no longer mirrors its proxies. Kuma was not contacted: if it still runs, \
             delete its Dataplanes that have the label {}",
            labels::MIRROR_OF
        ),
    })
}

/// Stops mirroring, and waits until the mirrors are deleted.
async fn stop(client: &Client, mode: StopMode, timeout: Duration) -> Result<(), Failure> {
    let request = Request::post(&["_migration", "stop"], json!(StopRequest { mode }));
    client.send(&request.slow()).await?;
    let deadline = Instant::now() + timeout;
    loop {
        let reason = match client.send(&get_migration()).await {
            Err(CallError::Rejected(it)) if it.status == StatusCode::NOT_FOUND => return Ok(()),
            Err(error) => error.to_string(),
            Ok(response) => {
                let state: Migration = serde_json::from_value(response.body).unwrap_or_default();
                let first =
                    state.error.into_iter().chain(state.problems).chain(state.pending).next();
                first.unwrap_or_else(|| "the zone's leader has not finished".to_owned())
            }
        };
        if Instant::now() >= deadline {
            return Err(Failure::new(
                Exit::Lagging,
                format!(
                    "mirrors are still being deleted ({reason}). They are gone once `higuma migrate status` reports no migration."
                ),
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Warns that a change in Higuma does not reach Kuma's proxies, if there are any. `effect` describes
/// what they do instead.
pub(super) async fn warn_about_mirrors(client: &Client, effect: &str) {
    let filter = format!("filter[labels.{}]", labels::MIRROR_OF);
    let request = Request::list(Kind::Dataplane, None).query(&filter, "kuma").query("size", "1");
    // A failure does not affect the command, whose user may not be allowed to list Dataplanes.
    let total = client
        .send(&request.query("consistency", "stale"))
        .await
        .ok()
        .and_then(|it| it.body["total"].as_u64());
    if let Some(total @ 1..) = total {
        note(format!("warning: the proxies that are managed by Kuma ({total}) {effect}"));
    }
}
