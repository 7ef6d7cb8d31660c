//! The other replicas of the zone: who runs, what their proxies run, and whether this one belongs to them still.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use higuma_kds::inbox::ZoneReport;
use higuma_model::spec::Presence;
use higuma_model::{Kind, Snapshot};
use higuma_store::{Consistency, NodeId, Store};
use prost::Message;
use prost::bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// Between two looks at the others; what they know of their proxies is as old.
const LOOK: Duration = Duration::from_millis(250);

/// After this a replica does not run, or can't be reached: several looks.
const SILENT_AFTER: Duration = Duration::from_secs(3);

/// How long until the proxies of a silent replica are demoted. It may be paused, and Envoys find that out by pings, those of an
/// earlier release after 70 s; then the proxy has a stream to another replica.
pub(crate) const LOST_AFTER: Duration = Duration::from_secs(90);

/// How long the others may confirm nothing until this replica sends its proxies to them. Longer than an election.
const CUT_OFF_AFTER: Duration = Duration::from_secs(3);

/// After this nobody else is there, it seems: proxies get the last state here.
const LAST_AFTER: Duration = Duration::from_secs(8);

/// What a replica tells the others.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Told {
    /// Its process.
    #[prost(string, tag = "1")]
    pub(crate) instance: String,
    /// Its proxies run what concerns them up to this version of the zone's store.
    #[prost(uint64, tag = "2")]
    pub(crate) all_run: u64,
    /// How far they are, in the versions of who writes policies.
    #[prost(message, optional, tag = "3")]
    pub(crate) report: Option<ZoneReport>,
    /// Where proxies find it; empty: it does not say.
    #[prost(string, tag = "4")]
    pub(crate) address: String,
    /// The sorted fingerprints of the proxies that `report` covers.
    #[prost(fixed64, repeated, tag = "10")]
    pub(crate) connected: Vec<u64>,
    /// A hash of its resources from the global. Older releases send neither this nor `connected`.
    #[prost(fixed64, optional, tag = "11")]
    pub(crate) received_digest: Option<u64>,
}

/// Another replica as it was heard of last.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Heard {
    pub(crate) told: Told,
    pub(crate) at: Instant,
    /// Proxies that the zone still shows at it since it is silent; the others are connected elsewhere.
    pub(crate) left: Option<u32>,
}

impl Heard {
    pub(crate) fn is_silent(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.at) > SILENT_AFTER
    }

    fn all_run(&self, local: u64) -> bool {
        self.left == Some(0) || self.told.all_run >= local
    }
}

/// How many proxies a zone shows at a process of its control plane.
fn proxies_at(snapshot: &Snapshot, instance: &str) -> u32 {
    let presences =
        snapshot.of_kind(Kind::Presence).filter_map(|one| one.decode::<Presence>().ok());
    let left = presences.filter(|presence| presence.control_plane == instance).count();
    u32::try_from(left).unwrap_or(u32::MAX)
}

/// By their numbers.
pub(crate) type Others = BTreeMap<NodeId, Heard>;

/// Who holds the stream that a presence is of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holder {
    /// This process.
    Here,
    /// A replica that runs.
    Running,
    /// A process that is no more.
    Ended,
    /// A replica that says nothing since then. Its proxies may run all the same.
    Silent(Instant),
}

/// This replica among the others, at one moment.
#[derive(Debug, Clone)]
pub(crate) struct Standpoint {
    pub(crate) node: NodeId,
    /// This process.
    pub(crate) instance: Arc<str>,
    pub(crate) started: Instant,
    pub(crate) others: Arc<Others>,
}

impl Standpoint {
    pub(crate) fn holder(&self, presence: &Presence, now: Instant) -> Holder {
        if *presence.control_plane == *self.instance {
            return Holder::Here;
        }
        let replica = NodeId::from(presence.replica);
        if replica == self.node {
            return Holder::Ended;
        }
        match self.others.get(&replica) {
            Some(heard) if heard.told.instance != presence.control_plane => Holder::Ended,
            Some(heard) if heard.is_silent(now) => Holder::Silent(heard.at),
            Some(_) => Holder::Running,
            None => Holder::Silent(self.started),
        }
    }
}

/// Whether a replica has what the others have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    Together,
    /// The others do not answer: proxies are better off with them.
    CutOff,
    /// Nobody has answered for so long that this may be the last one: proxies get the last state.
    Last,
}

/// The others, kept up to date.
pub(crate) struct Replicas {
    started: Instant,
    node: NodeId,
    instance: Arc<str>,
    address: SocketAddr,
    others: watch::Sender<Arc<Others>>,
    /// Who runs, by number and process: what is told of proxies changes far more often.
    running: watch::Sender<Running>,
    standing: watch::Sender<Standing>,
}

/// Which process each replica that runs has.
pub(crate) type Running = BTreeMap<NodeId, String>;

impl Replicas {
    /// `address`: where this one listens for proxies.
    pub(crate) fn new(node: NodeId, instance: Arc<str>, address: SocketAddr) -> Self {
        Self {
            started: Instant::now(),
            node,
            instance,
            address,
            others: watch::Sender::default(),
            running: watch::Sender::default(),
            standing: watch::Sender::new(Standing::CutOff),
        }
    }

    /// Where proxies find this replica. One that listens at all addresses has that of its membership, if that is
    /// no name.
    pub(crate) fn address(&self, store: &Store) -> Option<SocketAddr> {
        if !self.address.ip().is_unspecified() {
            return Some(self.address);
        }
        let member: SocketAddr = store.members().get(&self.node)?.parse().ok()?;
        Some(SocketAddr::new(member.ip(), self.address.port()))
    }

    /// Where proxies find the replicas, and whether these are all.
    pub(crate) fn addresses(&self, store: &Store) -> (Vec<SocketAddr>, bool) {
        let others = self.others.borrow().clone();
        let told = others.values().filter_map(|heard| heard.told.address.parse().ok());
        let known: Vec<SocketAddr> = self.address(store).into_iter().chain(told).collect();
        let complete = known.len() >= store.members().len();
        (known, complete)
    }

    pub(crate) fn standpoint(&self) -> Standpoint {
        Standpoint {
            node: self.node,
            instance: self.instance.clone(),
            started: self.started,
            others: self.others.borrow().clone(),
        }
    }

    /// Told of whatever another replica says anew.
    pub(crate) fn others(&self) -> watch::Receiver<Arc<Others>> {
        self.others.subscribe()
    }

    pub(crate) fn running(&self) -> watch::Receiver<Running> {
        self.running.subscribe()
    }

    pub(crate) fn standing(&self) -> watch::Receiver<Standing> {
        self.standing.subscribe()
    }

    /// Whether the proxies of all other replicas run what concerns them up to a version. Of one that is silent that
    /// is not known.
    pub(crate) fn all_run(&self, local: u64) -> bool {
        self.others.borrow().values().all(|heard| heard.all_run(local))
    }

    /// Asks the others. One that is a member no more is forgotten once it has been silent for long.
    pub(crate) async fn ask(&self, store: &Store) {
        let answers = store.ask_others(Bytes::new()).await;
        let now = Instant::now();
        self.others.send_if_modified(|others| {
            let mut next = Others::clone(others);
            for (node, told) in answers {
                if let Ok(told) = Told::decode(told) {
                    next.insert(node, Heard { told, at: now, left: None });
                }
            }
            next.retain(|_, heard| now.saturating_duration_since(heard.at) < LOST_AFTER);
            let snapshot = store.snapshot();
            for heard in next.values_mut().filter(|heard| heard.is_silent(now)) {
                heard.left = Some(proxies_at(&snapshot, &heard.told.instance));
            }
            let told = |others: &Others| {
                others.values().map(|heard| (heard.told.clone(), heard.left)).collect::<Vec<_>>()
            };
            let is_news = told(others) != told(&next);
            *others = Arc::new(next);
            is_news
        });
        let others = self.others.borrow().clone();
        let runs = others.iter().filter(|(_, heard)| !heard.is_silent(now));
        let runs: Running =
            runs.map(|(node, heard)| (*node, heard.told.instance.clone())).collect();
        self.running.send_if_modified(|running| {
            let changed = *running != runs;
            *running = runs;
            changed
        });
    }

    /// Keeps all of it up to date until the zone stops.
    pub(crate) async fn follow(&self, store: Store, stop: CancellationToken) -> anyhow::Result<()> {
        // What this one missed while it was down is not known before the others have confirmed something.
        let mut lost = Some(Instant::now());
        loop {
            let confirmed = timeout(CUT_OFF_AFTER, store.read(Consistency::Linearizable));
            let (confirmed, ()) = tokio::join!(confirmed, self.ask(&store));
            lost = match confirmed {
                Ok(Ok(_)) => None,
                _ => lost.or_else(|| Some(Instant::now())),
            };
            self.stands(lost.map(|since| since.elapsed()));
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                () = tokio::time::sleep(LOOK) => {}
            }
        }
    }

    fn stands(&self, lost_for: Option<Duration>) {
        self.standing.send_if_modified(|standing| {
            let now = match lost_for {
                None => Standing::Together,
                Some(time) if time >= LAST_AFTER => Standing::Last,
                Some(time) if time >= CUT_OFF_AFTER => Standing::CutOff,
                Some(_) => *standing,
            };
            if now == *standing {
                return false;
            }
            match now {
                Standing::Together => tracing::info!("this replica has what the others have"),
                Standing::CutOff => {
                    tracing::warn!("the other replicas do not answer: proxies are sent to them");
                }
                Standing::Last => tracing::warn!(
                    "no majority of the zone's replicas answers: this replica is degraded and serves only registered proxies"
                ),
            }
            *standing = now;
            true
        });
    }

    /// Resolves when proxies are better off elsewhere.
    pub(crate) async fn cut_off(&self) {
        // The sender is this value's own: it can't be gone.
        let _ = self.standing().wait_for(|standing| *standing == Standing::CutOff).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_is_held_by_the_process_that_took_it() {
        let now = Instant::now();
        let heard = |instance: &str, ago: u64| Heard {
            told: Told { instance: instance.to_owned(), ..Told::default() },
            at: now - Duration::from_secs(ago),
            left: None,
        };
        let started = now - Duration::from_secs(60);
        let others = Others::from([(2, heard("b", 0)), (3, heard("c", 20))]);
        let here = Standpoint { node: 1, instance: "a".into(), started, others: Arc::new(others) };
        let silent = Holder::Silent(now - Duration::from_secs(20));
        for (replica, control_plane, expected) in [
            (1, "a", Holder::Here),
            (1, "earlier", Holder::Ended),
            (2, "b", Holder::Running),
            (2, "earlier", Holder::Ended),
            (3, "c", silent),
            (4, "d", Holder::Silent(started)),
        ] {
            let control_plane = control_plane.to_owned();
            let presence = Presence { replica, control_plane, ..Presence::default() };
            assert_eq!(here.holder(&presence, now), expected, "{presence:?}");
        }
    }

    #[test]
    fn whom_a_silent_replica_left_behind_counts_where_it_is() {
        let told = Told { all_run: 7, ..Told::default() };
        let heard = |left| Heard { told: told.clone(), at: Instant::now(), left };
        for (left, all_run) in [(None, false), (Some(1), false), (Some(0), true)] {
            assert_eq!(heard(left).all_run(8), all_run, "{left:?}");
        }
    }
}
