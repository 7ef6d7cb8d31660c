//! `higuma wait` and the `--wait` flag: wait for a change to propagate.

mod status;

use std::collections::BTreeMap;
use std::time::Duration;

use higuma_api::progress::SkippedResource;
use higuma_model::{Key, Kind, printable_lines};
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use reqwest::{Method, StatusCode};
use serde_json::{Map, Value, json};
use tokio::time::{Instant, timeout};

use super::Session;
use super::migrate::warn_about_mirrors;
use crate::args::{WaitArgs, WaitFlags, WaitTarget};
use crate::client::{CallError, Client, Request};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, note, print};
use status::{Progress, Scope, State, Tracker, ZoneStatus};

/// Interval between progress requests.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a write waits for the report of what the zones skipped before it.
const BASELINE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of zone progress bars shown at a time.
const MAX_BARS: usize = 10;

/// Maximum number of zones listed in the result.
const MAX_LISTED: usize = 20;

pub(crate) async fn wait(args: &WaitArgs) -> Result<(), Failure> {
    let client = Session::open(&args.connection).await?.client;
    let latest = latest_version(&client).await?;
    let version = args.version.unwrap_or(latest);
    if version > latest {
        let text = format!("version {version} does not exist yet; the latest is {latest}");
        return Err(Failure::error(text));
    }

    let scope = requested_scope(&client, &args.mesh).await?;
    let receivers = Receivers { scope, ..Receivers::all(args.target) };
    let result = poll_until_settled(&client, receivers, version, args.timeout).await?;

    // Any earlier write may be the one that the user waits for.
    let in_effect = result.check_in_effect(&result.skipped_keys());
    if args.output != Format::Table {
        let mut report = result.to_json();
        if in_effect.is_err() && result.state() == State::Confirmed {
            report["arrived"] = false.into();
            report["state"] = "skipped".into();
        }
        print(output::value(&report, args.output)?)?;
    }

    let summary = result.summary()?;
    in_effect?;
    if args.output == Format::Table { print(summary) } else { Ok(()) }
}

/// Returns the scope of `--mesh`. A mesh that does not exist has no proxies, and would confirm anything.
async fn requested_scope(client: &Client, meshes: &[String]) -> Result<Scope, Failure> {
    let keys = Vec::from_iter(meshes.iter().map(|mesh| Key::mesh_resource(mesh)));
    for key in &keys {
        match client.send(&Request::resource(Method::GET, key)).await {
            Ok(_) => {}
            Err(CallError::Rejected(rejection)) if rejection.status == StatusCode::NOT_FOUND => {
                let name = key.name();
                let text = format!("mesh {name} does not exist; omit --mesh to wait for all");
                return Err(Failure::error(text));
            }
            // The role cannot tell whether the mesh exists, and may not see its proxies.
            Err(CallError::Rejected(rejection)) if rejection.status == StatusCode::FORBIDDEN => {
                return Ok(Scope::AllMeshes);
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(Scope::of(&keys))
}

/// Returns the current version of the server's store.
async fn latest_version(client: &Client) -> Result<u64, Failure> {
    let list =
        async |collection| client.send(&Request::get(&[collection]).query("size", "1")).await;
    let version = match list("zones").await {
        // A role that is limited to some meshes cannot read zones.
        Err(CallError::Rejected(rejection)) if rejection.status == StatusCode::FORBIDDEN => {
            list("meshes").await?.version
        }
        result => result?.version,
    };
    version.ok_or_else(|| Failure::new(Exit::Unconfirmed, "the server did not report its version"))
}

/// Returns the current version, after a change was stored.
async fn version_to_confirm(client: &Client) -> Result<u64, Failure> {
    latest_version(client).await.map_err(|reason| {
        let text = format!("the change is stored, but its delivery is unknown: {reason}");
        Failure::new(Exit::Unconfirmed, text)
    })
}

impl WaitFlags {
    /// With `--wait`, waits for everything that is stored so far.
    pub(super) async fn until_current(&self, client: &Client) -> Result<(), Failure> {
        if self.wait.is_some() { self.confirm(client, None).await } else { Ok(()) }
    }

    /// Waits until a revoked token is rejected. Every replica accepts tokens, even one that has no proxies.
    pub(super) async fn until_revoked(&self, client: &Client) -> Result<(), Failure> {
        Self { wait: self.wait.map(|_| WaitTarget::Zones), ..*self }.confirm(client, None).await
    }

    /// With `--wait`, waits for all stored changes in every zone other than `except`. Otherwise
    /// prints that delivery is unconfirmed.
    pub(super) async fn confirm(
        &self,
        client: &Client,
        except: Option<&str>,
    ) -> Result<(), Failure> {
        let Some(target) = self.wait else {
            note(
                "the change is stored and propagates to zones asynchronously; use --wait to \
                 confirm delivery",
            );
            return Ok(());
        };
        let version = version_to_confirm(client).await?;
        let receivers = Receivers { except_zone: except, ..Receivers::all(target) };
        note(poll_until_settled(client, receivers, version, self.timeout).await?.summary()?);
        Ok(())
    }

    /// Prepares to wait for a change that is about to be written.
    pub(super) async fn before_write<'a>(&'a self, session: &'a Session) -> PendingWait<'a> {
        let mut before = Progress::default();
        if self.wait == Some(WaitTarget::Proxies)
            && let Ok(Ok(progress)) =
                timeout(BASELINE_TIMEOUT, fetch_progress(&session.client)).await
        {
            before = progress;
        }
        PendingWait { flags: self, session, before }
    }
}

/// The wait for a change that is not written yet.
pub(super) struct PendingWait<'a> {
    flags: &'a WaitFlags,
    session: &'a Session,
    /// What the zones had and skipped before the change. Empty if that is unknown.
    before: Progress,
}

impl PendingWait<'_> {
    /// With `--wait`, waits for the change at `version`. Fails if a zone skips one of the `changed` resources, or
    /// another one because of them.
    pub(super) async fn until_propagated(
        &self,
        version: Option<u64>,
        changed: &[Key],
    ) -> Result<(), Failure> {
        let Self { flags, session, .. } = self;
        let Some(target) = flags.wait else { return Ok(()) };
        let Some(version) = version else { return Ok(()) };

        // Writing a Zone also stores revocation lists, at later versions.
        let version = if changed.iter().any(|key| key.kind() == Kind::Zone) {
            version_to_confirm(&session.client).await?
        } else {
            version
        };

        let client = &session.client;
        let deadline = Instant::now() + flags.timeout;
        let receivers = || Receivers { scope: Scope::of(changed), ..Receivers::all(target) };
        let mut result = poll_until_settled(client, receivers(), version, flags.timeout).await?;

        // The global sends the Secrets of an external service at later versions.
        let mut services = self.affected_keys(&result, changed).await;
        services
            .retain(|key| matches!(key.kind(), Kind::ExternalService | Kind::MeshExternalService));
        if result.check_in_effect(&services).is_err()
            && let Ok(Ok(later)) =
                tokio::time::timeout_at(deadline, version_with_secrets(client, &services)).await
            && later > version
        {
            let remaining = deadline.saturating_duration_since(Instant::now());
            result = poll_until_settled(client, receivers(), later, remaining).await?;
        }

        let summary = result.summary()?;
        result.check_in_effect(&self.affected_keys(&result, changed).await)?;
        note(summary);
        warn_about_mirrors(&session.client, NOT_IN_KUMA).await;
        Ok(())
    }

    /// Returns the `changed` resources, and those that were in effect before and are skipped now.
    async fn affected_keys(&self, result: &WaitResult, changed: &[Key]) -> Vec<Key> {
        let mut affected = changed.to_vec();
        for status in &result.statuses {
            for key in status.skipped_keys(&result.scope) {
                if !affected.contains(&key) && self.was_in_effect(&status.zone, &key).await {
                    affected.push(key);
                }
            }
        }
        affected
    }

    async fn was_in_effect(&self, zone: &str, key: &Key) -> bool {
        let Some(confirmed) = self.before.version_without_skip(zone, key) else { return false };

        // An earlier write of the resource may still have been on its way.
        match self.session.client.send(&Request::resource(Method::GET, key)).await {
            Ok(stored) => stored.modified_at.is_none_or(|written| written <= confirmed),
            // The report hides the name of a resource that the role cannot read.
            Err(_) => true,
        }
    }
}

const NOT_IN_KUMA: &str = "are not included: they follow only the policies in Kuma";

/// Waits until the proxies in all other zones have `version`. Returns a line per skipped zone.
///
/// # Errors
/// See [`WaitResult::summary`].
pub(super) async fn until_other_zones_apply(
    client: &Client,
    zone: &str,
    version: u64,
    timeout: Duration,
) -> Result<String, Failure> {
    let receivers = Receivers { except_zone: Some(zone), ..Receivers::all(WaitTarget::Proxies) };
    let result = poll_until_settled(client, receivers, version, timeout).await?;
    result.summary()?;
    Ok(result.caveats())
}

/// The propagation status of a change when the wait ended.
struct WaitResult {
    target: WaitTarget,
    scope: Scope,
    version: u64,
    statuses: Vec<ZoneStatus>,
    elapsed: Duration,
}

async fn fetch_progress(client: &Client) -> Result<Progress, CallError> {
    let body = client.send(&Request::get(&["_progress"])).await?.body;
    // An unparsable response comes from a different release.
    Ok(serde_json::from_value(body).unwrap_or_default())
}

/// Waits for a version in which the zones get all Secrets that they need in the meshes of `services`.
async fn version_with_secrets(client: &Client, services: &[Key]) -> Result<u64, CallError> {
    loop {
        let progress = fetch_progress(client).await?;
        if !services.iter().any(|key| progress.pending_secrets.contains(key.mesh())) {
            return Ok(progress.version);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Who must confirm a change.
struct Receivers<'a> {
    target: WaitTarget,
    scope: Scope,
    except_zone: Option<&'a str>,
}

impl Receivers<'_> {
    fn all(target: WaitTarget) -> Self {
        Self { target, scope: Scope::AllMeshes, except_zone: None }
    }
}

/// Polls until the receivers have the version, or the timeout expires.
async fn poll_until_settled(
    client: &Client,
    Receivers { target, scope, except_zone }: Receivers<'_>,
    version: u64,
    timeout: Duration,
) -> Result<WaitResult, Failure> {
    let started = Instant::now();
    let (mut bars, mut last_seen) = (ProgressBars::new(), None);
    let mut last_error = "the control plane did not respond in time".to_owned();
    let mut tracker = Tracker::new(scope.clone());
    while started.elapsed() < timeout {
        match tokio::time::timeout_at(started + timeout, fetch_progress(client)).await {
            Ok(Ok(progress)) if !progress.is_complete() => {
                return Err(unconfirmed(
                    version,
                    "the server runs an older release that does not report all zones",
                ));
            }
            // A lagging server may not know all zones yet.
            Ok(Ok(progress)) if progress.version < version => {
                last_error = format!("the server is still at version {}", progress.version);
            }
            Ok(Ok(progress)) => {
                let mut statuses = tracker.statuses(&progress, target, version);
                statuses.retain(|status| Some(&*status.zone) != except_zone);
                bars.show(&statuses);
                let settled = statuses.iter().all(ZoneStatus::is_settled);
                last_seen = Some(statuses);
                if settled {
                    break;
                }
            }
            Ok(Err(CallError::Rejected(reason))) => {
                return Err(unconfirmed(version, &reason.to_string()));
            }
            Ok(Err(error)) => last_error = Failure::from(error).message,
            Err(_) => break,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let statuses = last_seen.ok_or_else(|| unconfirmed(version, &last_error))?;
    Ok(WaitResult { target, scope, version, statuses, elapsed: started.elapsed() })
}

/// Returns the failure for a committed change whose propagation status is unavailable.
fn unconfirmed(version: u64, reason: &str) -> Failure {
    let text = format!("version {version} is applied, but its delivery is unknown: {reason}");
    Failure::new(Exit::Unconfirmed, text)
}

impl WaitResult {
    /// Returns the aggregate state of all zones.
    fn state(&self) -> State {
        self.statuses.iter().map(|status| status.state).fold(State::Confirmed, State::max)
    }

    /// Returns the success message.
    ///
    /// # Errors
    /// [`Exit::Lagging`] if a connected proxy or zone is lagging, otherwise [`Exit::Unconfirmed`]
    /// if one is not responding.
    fn summary(&self) -> Result<String, Failure> {
        let Self { version, statuses, elapsed, .. } = self;
        let elapsed = format!("{:.1} s", elapsed.as_secs_f64());
        let pending: Vec<_> = statuses.iter().filter(|status| !status.is_settled()).collect();
        if !pending.is_empty() {
            let mut lines = vec![format!(
                "version {version} is applied, but not confirmed everywhere after {elapsed}:"
            )];
            lines.extend(pending.iter().take(MAX_LISTED).map(|status| format!("  {status}")));
            if pending.len() > MAX_LISTED {
                lines.push(format!("  and {} more zones", pending.len() - MAX_LISTED));
            }
            lines.push(format!("Run `{}` to keep waiting.", self.command()));
            let exit = if self.state() == State::Late { Exit::Lagging } else { Exit::Unconfirmed };
            return Err(Failure::new(exit, lines.join("\n")));
        }
        let confirmed = statuses.iter().filter(|status| status.state == State::Confirmed);
        let (zones, proxies) =
            confirmed.fold((0, 0), |(zones, proxies), status| (zones + 1, proxies + status.total));
        let message = match self.target {
            _ if zones == 0 => {
                format!("version {version} is applied; there is no zone to wait for")
            }
            WaitTarget::Zones => format!("version {version} reached all zones: {zones}"),
            WaitTarget::Proxies => {
                let zones = if zones == 1 { "1 zone" } else { &format!("{zones} zones") };
                format!("version {version} reached all proxies: {proxies} in {zones}")
            }
        };
        let skipped = self.describe_skipped(|_, _| true);
        let warnings: String = skipped.iter().map(|line| format!("\nwarning: {line}")).collect();
        Ok(format!("{message} ({elapsed}){}{warnings}", self.caveats()))
    }

    /// Returns the command that continues this wait.
    fn command(&self) -> String {
        let mut command = format!("higuma wait --version {}", self.version);
        if let Scope::Meshes(meshes) = &self.scope {
            command += " --mesh ";
            command += &Vec::from_iter(meshes.iter().map(String::as_str)).join(",");
        }
        if self.target == WaitTarget::Zones {
            command += " --for zones";
        }
        command
    }

    /// Returns the resources in scope that were written at the server, and that any zone skips.
    fn skipped_keys(&self) -> Vec<Key> {
        self.statuses.iter().flat_map(|status| status.skipped_keys(&self.scope)).collect()
    }

    /// Fails with [`Exit::Lagging`] if a zone skips one of the `changed` resources.
    fn check_in_effect(&self, changed: &[Key]) -> Result<(), Failure> {
        let mut skipped = self.describe_skipped(|status, resource| {
            changed.iter().any(|key| status.is_written_here(resource, key))
        });
        for status in &self.statuses {
            for key in changed.iter().filter(|key| status.skips_unlisted(key)) {
                let zone = &status.zone;
                skipped.push(format!(
                    "zone {zone} skips {key}, along with too many others to list all reasons: correct those first"
                ));
            }
        }
        skipped.truncate(MAX_LISTED);
        if skipped.is_empty() {
            return Ok(());
        }

        let text = format!(
            "version {} is applied, but not all of it is in effect:\n  {}",
            self.version,
            skipped.join("\n  ")
        );
        Err(Failure::new(Exit::Lagging, text))
    }

    fn describe_skipped(
        &self,
        is_included: impl Fn(&ZoneStatus, &SkippedResource) -> bool,
    ) -> Vec<String> {
        let mut lines = Vec::new();
        for status in &self.statuses {
            for resource in status.skipped.iter().filter(|it| is_included(status, it)) {
                lines.push(format!("zone {} skips {resource}", status.zone));
            }
        }
        lines.truncate(MAX_LISTED);
        lines
    }

    /// Returns the caveats of a successful wait, one per line.
    fn caveats(&self) -> String {
        let caveats = self.statuses.iter().filter(|status| !status.reasons.is_empty());
        caveats.take(MAX_LISTED).map(|status| format!("\n{status}")).collect()
    }

    fn to_json(&self) -> Value {
        let state = self.state();
        let zones: Map<_, _> =
            self.statuses.iter().map(|status| (status.zone.clone(), status.to_json())).collect();
        json!({"version": self.version, "arrived": state == State::Confirmed, "state": state, "zones": zones})
    }
}

/// One progress bar per pending zone, drawn on stderr if it is a terminal.
struct ProgressBars {
    multi: MultiProgress,
    by_zone: BTreeMap<String, ProgressBar>,
}

impl ProgressBars {
    fn new() -> Self {
        let multi = MultiProgress::with_draw_target(ProgressDrawTarget::stderr());
        Self { multi, by_zone: BTreeMap::new() }
    }

    fn show(&mut self, statuses: &[ZoneStatus]) {
        for status in statuses {
            if status.is_settled() {
                if let Some(bar) = self.by_zone.remove(&status.zone) {
                    bar.finish_and_clear();
                }
                continue;
            }
            if !self.by_zone.contains_key(&status.zone) && self.by_zone.len() < MAX_BARS {
                let bar = self.multi.add(bar(&status.zone));
                self.by_zone.insert(status.zone.clone(), bar);
            }
            if let Some(bar) = self.by_zone.get(&status.zone) {
                bar.set_length(status.total);
                bar.set_position(status.done);
                bar.set_message(printable_lines(&status.reason()).into_owned());
            }
        }
    }
}

impl Drop for ProgressBars {
    fn drop(&mut self) {
        self.by_zone.values().for_each(ProgressBar::finish_and_clear);
    }
}

fn bar(zone: &str) -> ProgressBar {
    let style = ProgressStyle::with_template("{prefix:12} {bar:12} {pos}/{len}  {wide_msg}");
    let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::no_length().with_style(style).with_prefix(zone.to_owned())
}

#[cfg(test)]
mod tests;
