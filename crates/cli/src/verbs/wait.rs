//! `higuma wait`, and `--wait` of the verbs that change something: until a change has arrived.

mod standing;

use std::collections::BTreeMap;
use std::time::Duration;

use higuma_model::printable_lines;
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::Session;
use crate::args::{Receivers, WaitArgs, Waiting};
use crate::client::{CallError, Client, Request};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, note, print};
use standing::{Progress, Standing, State, Tracker};

/// Between two looks at how far the zones are.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Zones that have a bar of their own at the same time.
const MAX_BARS: usize = 10;

/// Zones that are late and named at the end.
const MAX_NAMED: usize = 20;

pub(crate) async fn wait(args: &WaitArgs) -> Result<(), Failure> {
    let client = Session::open(&args.connection)?.client;
    let newest = newest(&client).await?;
    let version = args.version.unwrap_or(newest);
    if version > newest {
        let text = format!("there is no version {version} yet: the newest is {newest}");
        return Err(Failure::refused(text));
    }
    let waited = arrive(&client, (args.receivers, None), version, args.timeout).await?;
    match args.output {
        Format::Table => {}
        format => print(output::value(&waited.value(), format)?)?,
    }
    let told = waited.told()?;
    if args.output == Format::Table { print(told) } else { Ok(()) }
}

/// The current version of the server's store.
async fn newest(client: &Client) -> Result<u64, Failure> {
    let version = client.send(&Request::get(&["zones"]).query("size", "1")).await?.version;
    version.ok_or_else(|| Failure::new(Exit::Unconfirmed, "the server did not report its version"))
}

impl Waiting {
    /// With `--wait`, waits for everything that is stored so far.
    pub(super) async fn until_current(&self, client: &Client) -> Result<(), Failure> {
        if self.wait.is_some() { self.confirm(client, None).await } else { Ok(()) }
    }

    /// Waits until a revoked token is rejected. Every replica accepts tokens, even one that has no proxies.
    pub(super) async fn until_revoked(&self, client: &Client) -> Result<(), Failure> {
        Self { wait: self.wait.map(|_| Receivers::Zones), ..*self }.confirm(client, None).await
    }

    /// With `--wait`, waits for everything that is stored so far, in all zones but `except`. Otherwise says that
    /// delivery is not confirmed.
    pub(super) async fn confirm(
        &self,
        client: &Client,
        except: Option<&str>,
    ) -> Result<(), Failure> {
        let Some(receivers) = self.wait else {
            note(
                "the change is stored and takes effect in each zone as it arrives; --wait confirms that",
            );
            return Ok(());
        };
        let version = newest(client).await.map_err(|why| {
            let text = format!("the change is stored, but its delivery is unknown: {why}");
            Failure::new(Exit::Unconfirmed, text)
        })?;
        note(arrive(client, (receivers, except), version, self.timeout).await?.told()?);
        Ok(())
    }

    /// After a change was applied at `version`; at once, where nobody asked to wait. A request that writes
    /// a Zone also stores revocation lists, at later versions, so with `wrote_zone` this waits for those too.
    pub(super) async fn until_arrived(
        &self,
        session: &Session,
        version: Option<u64>,
        wrote_zone: bool,
    ) -> Result<(), Failure> {
        let (Some(receivers), Some(version)) = (self.wait, version) else { return Ok(()) };
        if wrote_zone {
            return self.until_current(&session.client).await;
        }
        let waited = arrive(&session.client, (receivers, None), version, self.timeout).await?;
        note(waited.told()?);
        Ok(())
    }
}

/// Until the proxies of all zones but one run `version`; then the zones that were not waited for, as lines.
///
/// # Errors
/// See [`Waited::told`].
pub(super) async fn until_others_run(
    client: &Client,
    zone: &str,
    version: u64,
    limit: Duration,
) -> Result<String, Failure> {
    let waited = arrive(client, (Receivers::Proxies, Some(zone)), version, limit).await?;
    waited.told()?;
    Ok(waited.remarks())
}

/// How far a change came, and how long that was waited for.
struct Waited {
    receivers: Receivers,
    version: u64,
    standings: Vec<Standing>,
    took: Duration,
}

async fn look(client: &Client) -> Result<Progress, CallError> {
    let body = client.send(&Request::get(&["_progress"])).await?.body;
    // One that can't be read is of another version.
    Ok(serde_json::from_value(body).unwrap_or_default())
}

/// Until all have the version, but for one zone that may be named, or the time is over.
async fn arrive(
    client: &Client,
    (receivers, except): (Receivers, Option<&str>),
    version: u64,
    limit: Duration,
) -> Result<Waited, Failure> {
    let started = Instant::now();
    let (mut bars, mut seen, mut unanswered) = (Bars::new(), None, String::new());
    let mut tracker = Tracker::default();
    while started.elapsed() < limit {
        match tokio::time::timeout_at(started + limit, look(client)).await {
            Ok(Ok(progress)) if !progress.is_whole() => {
                return Err(unknown(
                    version,
                    "the server's program is older, and knows some zones alone",
                ));
            }
            // It may not know of all zones yet.
            Ok(Ok(progress)) if progress.version < version => {
                unanswered = format!("the server is still at version {}", progress.version);
            }
            Ok(Ok(progress)) => {
                let mut standings = tracker.standings(&progress, receivers, version);
                standings.retain(|standing| Some(&*standing.zone) != except);
                bars.show(&standings);
                let arrived = standings.iter().all(Standing::is_settled);
                seen = Some(standings);
                if arrived {
                    break;
                }
            }
            Ok(Err(CallError::Refused(why))) => return Err(unknown(version, &why.to_string())),
            Ok(Err(error)) => unanswered = Failure::from(error).message,
            Err(_) => break,
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    let standings = seen.ok_or_else(|| unknown(version, &unanswered))?;
    Ok(Waited { receivers, version, standings, took: started.elapsed() })
}

/// Nobody says how far a change is that was applied.
fn unknown(version: u64, why: &str) -> Failure {
    let text = format!("version {version} is applied, but its delivery is unknown: {why}");
    Failure::new(Exit::Unconfirmed, text)
}

impl Waited {
    /// The result over all zones.
    fn state(&self) -> State {
        self.standings.iter().map(|standing| standing.state).fold(State::Confirmed, State::max)
    }

    /// How it went, in words.
    ///
    /// # Errors
    /// [`Exit::Late`] if a connected proxy or zone is late, or else [`Exit::Unconfirmed`] if one is silent.
    fn told(&self) -> Result<String, Failure> {
        let Self { version, standings, took, .. } = self;
        let took = format!("{:.1} s", took.as_secs_f64());
        let open: Vec<_> = standings.iter().filter(|standing| !standing.is_settled()).collect();
        if !open.is_empty() {
            let mut lines = vec![format!(
                "version {version} is applied, but not confirmed everywhere after {took}:"
            )];
            lines.extend(open.iter().take(MAX_NAMED).map(|standing| format!("  {standing}")));
            if open.len() > MAX_NAMED {
                lines.push(format!("  and {} more zones", open.len() - MAX_NAMED));
            }
            let only = if self.receivers == Receivers::Zones { " --for zones" } else { "" };
            lines.push(format!("Run `higuma wait --version {version}{only}` to keep waiting."));
            let exit = if self.state() == State::Late { Exit::Late } else { Exit::Unconfirmed };
            return Err(Failure::new(exit, lines.join("\n")));
        }
        let confirmed = standings.iter().filter(|standing| standing.state == State::Confirmed);
        let (zones, proxies) =
            confirmed.fold((0, 0), |(zones, proxies), one| (zones + 1, proxies + one.of));
        let what = match self.receivers {
            _ if zones == 0 => {
                format!("version {version} is applied; there is no zone to wait for")
            }
            Receivers::Zones => format!("version {version} is at all zones: {zones}"),
            Receivers::Proxies => {
                let zones = if zones == 1 { "1 zone" } else { &format!("{zones} zones") };
                format!("version {version} runs at all proxies: {proxies} in {zones}")
            }
        };
        Ok(format!("{what} ({took}){}", self.remarks()))
    }

    /// What a success does not cover, each on a new line.
    fn remarks(&self) -> String {
        let remarks = self.standings.iter().filter(|standing| !standing.reasons.is_empty());
        remarks.take(MAX_NAMED).map(|standing| format!("\n{standing}")).collect()
    }

    fn value(&self) -> Value {
        let state = self.state();
        let zones: Map<_, _> =
            self.standings.iter().map(|one| (one.zone.clone(), one.value())).collect();
        json!({"version": self.version, "arrived": state == State::Confirmed, "state": state, "zones": zones})
    }
}

/// A bar for each zone that is late, on stderr, and only on a terminal.
struct Bars {
    all: MultiProgress,
    of: BTreeMap<String, ProgressBar>,
}

impl Bars {
    fn new() -> Self {
        let all = MultiProgress::with_draw_target(ProgressDrawTarget::stderr());
        Self { all, of: BTreeMap::new() }
    }

    fn show(&mut self, standings: &[Standing]) {
        for standing in standings {
            if standing.is_settled() {
                if let Some(bar) = self.of.remove(&standing.zone) {
                    bar.finish_and_clear();
                }
                continue;
            }
            if !self.of.contains_key(&standing.zone) && self.of.len() < MAX_BARS {
                let bar = self.all.add(bar(&standing.zone));
                self.of.insert(standing.zone.clone(), bar);
            }
            if let Some(bar) = self.of.get(&standing.zone) {
                bar.set_length(standing.of);
                bar.set_position(standing.done);
                bar.set_message(printable_lines(&standing.why()).into_owned());
            }
        }
    }
}

impl Drop for Bars {
    fn drop(&mut self) {
        self.of.values().for_each(ProgressBar::finish_and_clear);
    }
}

fn bar(zone: &str) -> ProgressBar {
    let style = ProgressStyle::with_template("{prefix:12} {bar:12} {pos}/{len}  {wide_msg}");
    let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::no_length().with_style(style).with_prefix(zone.to_owned())
}

#[cfg(test)]
mod tests;
