//! Periodic resolution of the DNS names that proxies use as addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use higuma_dns::{HostAddresses, HostResolver, LookupError};
use higuma_model::{Kind, printable};
use higuma_xds::{Hosts, World};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::view::View;

/// Maximum tracked names, sized for a large zone. Further names are not resolved.
const MAX_HOSTS: usize = 4_096;

/// Maximum concurrent lookups.
const MAX_LOOKUPS: usize = 32;

/// Time to wait for the first answers at startup. Without them, proxies would receive empty
/// endpoint lists.
const INITIAL_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// After a name of an ingress has changed, the next lookup waits this long for each tag set that its zone offers behind
/// DNS names. All meshes wait while those are indexed again, and no quota covers a zone's name server.
const DELAY_PER_TAG_SET: Duration = Duration::from_micros(500);

/// Bounds on the TTL of a cached answer. A failed lookup is retried after the minimum.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TtlBounds {
    pub(crate) min: Duration,
    pub(crate) max: Duration,
}

pub(crate) const TTL_BOUNDS: TtlBounds =
    TtlBounds { min: Duration::from_secs(5), max: Duration::from_secs(300) };

/// Waits until every name has an answer, or the timeout expires.
pub(crate) async fn wait_for_initial_lookups(views: &watch::Receiver<Arc<View>>) {
    let mut views = views.clone();
    let resolved = |view: &Arc<View>| {
        let world = &view.world;
        world.dns_names().iter().all(|host| world.hosts().contains_key(host))
    };
    if timeout(INITIAL_LOOKUP_TIMEOUT, views.wait_for(resolved)).await.is_err() {
        tracing::warn!("initial DNS lookups timed out; omitting proxies with unresolved addresses");
    }
}

/// Keeps the names in the current view resolved.
pub(crate) async fn run(
    resolver: HostResolver,
    bounds: TtlBounds,
    mut views: watch::Receiver<Arc<View>>,
    answers: watch::Sender<Arc<Hosts>>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut cache = HostCache::default();
    let mut lookups = FuturesUnordered::new();
    let resolver = &resolver;
    cache.update(&views.borrow_and_update().world);
    loop {
        while lookups.len() < MAX_LOOKUPS
            && let Some(host) = cache.next_due(Instant::now())
        {
            lookups.push(async move {
                let answer = resolver.lookup(&host).await;
                (host, answer)
            });
        }
        let wake = if lookups.len() < MAX_LOOKUPS { cache.due_at() } else { None };
        tokio::select! {
            // Check for shutdown first: it also closes the view channel, which is not an error.
            biased;
            () = stop.cancelled() => return Ok(()),
            changed = views.changed() => {
                changed?;
                cache.update(&views.borrow_and_update().world);
            }
            Some((host, answer)) = lookups.next() => cache.record_answer(&host, answer, bounds),
            () = sleep_until(wake.unwrap_or_else(Instant::now)), if wake.is_some() => continue,
        }
        answers.send_if_modified(|current| {
            let hosts = cache.hosts();
            let changed = **current != hosts;
            if changed {
                *current = Arc::new(hosts);
            }
            changed
        });
    }
}

/// The tracked names.
#[derive(Debug, Default)]
struct HostCache {
    by_name: BTreeMap<Arc<str>, HostEntry>,
    skipped: usize,
}

#[derive(Debug)]
struct HostEntry {
    /// The last answer, which may be empty.
    ips: Option<Vec<IpAddr>>,
    /// Time of the next lookup; `None` while one is in flight.
    due: Option<Instant>,
    is_failing: bool,
    owners: BTreeSet<NameOwner>,
    /// The least time from a changed answer to the next lookup.
    change_delay: Duration,
}

impl HostEntry {
    fn new(due: Instant) -> Self {
        Self {
            ips: None,
            due: Some(due),
            is_failing: false,
            owners: BTreeSet::new(),
            change_delay: Duration::ZERO,
        }
    }
}

/// A mesh and one of its services, or the ingresses and one of their zones. The numbers last until the next update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct NameOwner {
    group: usize,
    member: usize,
}

impl HostCache {
    /// Tracks the names in `world`. If there are too many, each service keeps its share.
    fn update(&mut self, world: &World) {
        let (wanted, now) = (world.dns_names(), Instant::now());
        if wanted.len() > MAX_HOSTS {
            let reported = self.skipped;
            self.track(&world.dns_names_up_to(MAX_HOSTS), now);
            self.skipped = reported;
        }
        // Also reports the names that did not fit.
        self.track(&wanted, now);
        self.assign_owners(world);
        self.assign_change_delays(world);
    }

    /// Gives each name the delay of its smallest user, so that a zone cannot slow a name by using it too.
    fn assign_change_delays(&mut self, world: &World) {
        let tag_sets = world.tag_sets_behind_dns_names();
        let mut delays = BTreeMap::<&str, Duration>::new();
        for (proxy, name) in world.dns_name_users() {
            let zone = world.dns_name_owner(proxy).filter(|_| proxy.kind() == Kind::ZoneIngress);
            let count = zone.and_then(|zone| tag_sets.get(zone)).copied().unwrap_or(0);
            let delay = DELAY_PER_TAG_SET * u32::try_from(count).unwrap_or(u32::MAX);

            let shortest = delays.entry(name).or_insert(delay);
            *shortest = delay.min(*shortest);
        }

        for (name, entry) in &mut self.by_name {
            entry.change_delay = delays.get(&**name).copied().unwrap_or_default();
        }
    }

    fn assign_owners(&mut self, world: &World) {
        for entry in self.by_name.values_mut() {
            entry.owners.clear();
        }

        let mut groups = BTreeMap::new();
        let mut members = BTreeMap::new();
        for (number, (proxy, name)) in world.dns_name_users().enumerate() {
            let Some(entry) = self.by_name.get_mut(name) else { continue };
            let group = *groups.entry(proxy.mesh()).or_insert(number);
            let member = *members.entry((group, world.dns_name_owner(proxy))).or_insert(number);
            entry.owners.insert(NameOwner { group, member });
        }
    }

    /// Drops unused names and adds new ones up to the limit.
    fn track(&mut self, wanted: &BTreeSet<Arc<str>>, now: Instant) {
        self.by_name.retain(|name, _| wanted.contains(name));
        let mut skipped = 0;
        for name in wanted {
            if self.by_name.contains_key(name) {
                continue;
            }
            if self.by_name.len() == MAX_HOSTS {
                skipped += 1;
                continue;
            }
            self.by_name.insert(name.clone(), HostEntry::new(now));
        }
        if skipped > self.skipped {
            tracing::error!(
                skipped,
                max = MAX_HOSTS,
                "too many proxy addresses are DNS names, so some are not resolved; use IP \
                 addresses"
            );
        }
        self.skipped = skipped;
    }

    /// Returns a name that is due for a lookup and marks it as in flight. The owner with the fewest lookups in flight goes
    /// first, because an owner decides whether its names are ever answered.
    fn next_due(&mut self, now: Instant) -> Option<Arc<str>> {
        let mut by_group = BTreeMap::<usize, usize>::new();
        let mut by_member = BTreeMap::<usize, usize>::new();
        let in_flight = self.by_name.values().filter(|entry| entry.due.is_none());
        for owner in in_flight.flat_map(|entry| &entry.owners) {
            *by_group.entry(owner.group).or_default() += 1;
            *by_member.entry(owner.member).or_default() += 1;
        }

        let load = |owner: &NameOwner| (by_group.get(&owner.group), by_member.get(&owner.member));
        let due =
            self.by_name.iter_mut().filter(|(_, entry)| entry.due.is_some_and(|due| due <= now));
        let (name, entry) =
            due.min_by_key(|(_, entry)| (entry.owners.iter().map(load).min(), entry.due))?;
        entry.due = None;
        Some(name.clone())
    }

    fn due_at(&self) -> Option<Instant> {
        self.by_name.values().filter_map(|entry| entry.due).min()
    }

    /// Records a lookup result. A resolver failure keeps the last answer.
    fn record_answer(
        &mut self,
        host: &str,
        answer: Result<HostAddresses, LookupError>,
        bounds: TtlBounds,
    ) {
        let Some(entry) = self.by_name.get_mut(host) else { return };
        let wait = match answer {
            Ok(HostAddresses { ips, ttl }) => {
                let mut wait = ttl.clamp(bounds.min, bounds.max);
                if entry.ips.as_ref().is_some_and(|previous| *previous != ips) {
                    wait = wait.max(entry.change_delay);
                }
                if entry.ips.as_ref() != Some(&ips) {
                    tracing::info!(host, ?ips, "proxy DNS name resolved to new addresses");
                }
                (entry.ips, entry.is_failing) = (Some(ips), false);
                wait
            }
            Err(error) => {
                if !std::mem::replace(&mut entry.is_failing, true) {
                    let error = error.to_string();
                    let error = printable(&error);
                    tracing::warn!(host, %error, "failed to resolve proxy DNS name; keeping the \
                        last answer");
                }
                bounds.min
            }
        };
        entry.due = Some(Instant::now() + wait);
    }

    fn hosts(&self) -> Hosts {
        let resolved = self.by_name.iter();
        resolved.filter_map(|(name, entry)| Some((name.clone(), entry.ips.clone()?))).collect()
    }
}

#[cfg(test)]
mod tests;
