//! DNS names that proxies have for addresses: asked again and again, as long as somebody has them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use higuma_dns::{HostAddresses, HostResolver, LookupError};
use higuma_model::printable;
use higuma_xds::{Hosts, World};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::view::View;

/// Names that are followed: as many as a large zone has proxies. Others have no address.
const MAX_HOSTS: usize = 4_096;

/// Questions under way at one time.
const MAX_LOOKUPS: usize = 32;

/// How long a start waits for the first answers. Without them the zone's other proxies would be told that
/// nobody is there.
const FIRST_ANSWERS: Duration = Duration::from_secs(5);

/// An answer is kept for its TTL, within these bounds; after a failure the shorter one counts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pace {
    pub(crate) shortest: Duration,
    pub(crate) longest: Duration,
}

pub(crate) const PACE: Pace =
    Pace { shortest: Duration::from_secs(5), longest: Duration::from_secs(300) };

/// Waits until every name was answered, or until it is known not to be for now.
pub(crate) async fn first_answers(views: &watch::Receiver<Arc<View>>) {
    let mut views = views.clone();
    let answered = |view: &Arc<View>| {
        let world = &view.world;
        world.wanted_hosts().iter().all(|host| world.hosts().contains_key(host))
    };
    if timeout(FIRST_ANSWERS, views.wait_for(answered)).await.is_err() {
        tracing::warn!("proxies whose addresses are DNS names without an answer are left out");
    }
}

/// Keeps the answers up with what the views want.
pub(crate) async fn follow(
    resolver: HostResolver,
    pace: Pace,
    mut views: watch::Receiver<Arc<View>>,
    answers: watch::Sender<Arc<Hosts>>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut names = Names::default();
    let mut lookups = FuturesUnordered::new();
    let resolver = &resolver;
    names.follow(&views.borrow_and_update().world);
    loop {
        while lookups.len() < MAX_LOOKUPS
            && let Some(host) = names.next_due(Instant::now())
        {
            lookups.push(async move {
                let answer = resolver.lookup(&host).await;
                (host, answer)
            });
        }
        let wake = if lookups.len() < MAX_LOOKUPS { names.due_at() } else { None };
        tokio::select! {
            // First: the views end when the zone stops, which is no failure.
            biased;
            () = stop.cancelled() => return Ok(()),
            changed = views.changed() => {
                changed?;
                names.follow(&views.borrow_and_update().world);
            }
            Some((host, answer)) = lookups.next() => names.answered(&host, answer, pace),
            () = sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => continue,
        }
        answers.send_if_modified(|current| {
            let hosts = names.hosts();
            let changed = **current != hosts;
            if changed {
                *current = Arc::new(hosts);
            }
            changed
        });
    }
}

/// The names that are followed.
#[derive(Debug, Default)]
struct Names {
    by_name: BTreeMap<Arc<str>, Followed>,
    left_out: usize,
}

#[derive(Debug)]
struct Followed {
    /// The last answer, which may be that there is none.
    ips: Option<Vec<IpAddr>>,
    /// When to ask next; none: it is being asked.
    due: Option<Instant>,
    fails: bool,
}

impl Names {
    /// Follows the names in `world`. If there are too many, each service keeps its share.
    fn follow(&mut self, world: &World) {
        let (wanted, now) = (world.wanted_hosts(), Instant::now());
        if wanted.len() > MAX_HOSTS {
            let reported = self.left_out;
            self.want(&world.wanted_hosts_within(MAX_HOSTS), now);
            self.left_out = reported;
        }
        // Also reports the names that did not fit.
        self.want(&wanted, now);
    }

    /// Forgets what nobody has any more, and takes what is new, as long as there is room.
    fn want(&mut self, wanted: &BTreeSet<Arc<str>>, now: Instant) {
        self.by_name.retain(|name, _| wanted.contains(name));
        let mut left_out = 0;
        for name in wanted {
            if self.by_name.contains_key(name) {
                continue;
            }
            if self.by_name.len() == MAX_HOSTS {
                left_out += 1;
                continue;
            }
            self.by_name.insert(name.clone(), Followed { ips: None, due: Some(now), fails: false });
        }
        if left_out > self.left_out {
            tracing::error!(
                left_out,
                most = MAX_HOSTS,
                "too many proxies have DNS names for addresses: some are not resolved; give IP addresses"
            );
        }
        self.left_out = left_out;
    }

    /// A name that is to be asked now; it counts as being asked.
    fn next_due(&mut self, now: Instant) -> Option<Arc<str>> {
        let due = |followed: &Followed| followed.due.is_some_and(|due| due <= now);
        let (name, followed) = self.by_name.iter_mut().find(|(_, followed)| due(followed))?;
        followed.due = None;
        Some(name.clone())
    }

    fn due_at(&self) -> Option<Instant> {
        self.by_name.values().filter_map(|followed| followed.due).min()
    }

    /// Takes an answer. A resolver that fails says nothing of the name: the last answer stays.
    fn answered(&mut self, host: &str, answer: Result<HostAddresses, LookupError>, pace: Pace) {
        let Some(followed) = self.by_name.get_mut(host) else { return };
        let wait = match answer {
            Ok(HostAddresses { ips, ttl }) => {
                if followed.ips.as_ref() != Some(&ips) {
                    tracing::info!(host, ?ips, "DNS has new addresses for a proxy's name");
                }
                (followed.ips, followed.fails) = (Some(ips), false);
                ttl.clamp(pace.shortest, pace.longest)
            }
            Err(why) => {
                if !std::mem::replace(&mut followed.fails, true) {
                    let why = why.to_string();
                    let why = printable(&why);
                    tracing::warn!(host, %why, "no answer for a proxy's DNS name; what was known of it stays");
                }
                pace.shortest
            }
        };
        followed.due = Some(Instant::now() + wait);
    }

    fn hosts(&self) -> Hosts {
        let answered = self.by_name.iter();
        answered.filter_map(|(name, one)| Some((name.clone(), one.ips.clone()?))).collect()
    }
}

#[cfg(test)]
mod tests;
