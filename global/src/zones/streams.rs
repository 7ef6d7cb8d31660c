//! The streams of zones that are open at this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_kds::batch::Verdict;
use higuma_kds::inbox::{Compare, Flow, Verified, ZoneEvent, ZoneStream};
use higuma_kds::{Compared, StreamState};
use higuma_model::{Kind, Timestamp};
use higuma_store::NodeId;
use tokio::sync::watch;

use super::{now, random};

/// An open stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stream {
    pub(super) flow: Flow,
    /// Names it in the zone's insight, among the streams of all nodes.
    pub(super) id: String,
    pub(super) connected: Timestamp,
    /// The version of the zone's program.
    pub(super) version: String,
    /// Why the zone does not follow this global.
    pub(super) fenced: Option<String>,
    /// Whether the zone can do with CAs of its own.
    pub(super) own_cas: bool,
    /// Compares what the zone has with what it is to have. None: a stream that goes up.
    pub(super) compare: Option<Compare>,
    pub(super) verified: Option<Verified>,
    pub(super) receipt: Receipt,
}

/// What a zone has acknowledged on a stream.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Receipt {
    /// 0 before the first acknowledgement.
    pub(super) version: u64,
    /// Describes the resources that it rejects.
    pub(super) rejected: Option<String>,
}

/// Names the first rejected resource and counts the others.
fn describe(verdicts: &[Verdict]) -> Option<String> {
    // Ingresses belong to other zones, which must not be able to block this zone's progress.
    let own: Vec<_> =
        verdicts.iter().filter(|one| one.r#type != Kind::ZoneIngress.name()).collect();
    let (Verdict { r#type: kind, mesh, name, reason, .. }, others) = own.split_first()?;
    let mesh = if mesh.is_empty() { String::new() } else { format!(" of mesh {mesh}") };
    let more =
        if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    Some(format!(
        "the zone rejected {kind} {name}{mesh} ({reason}){more}: fix or delete the resource, or upgrade the zone"
    ))
}

impl Stream {
    fn ask(&mut self, asked: u64) {
        if self.verified.as_ref().is_some_and(|last| last.asked == asked) {
            return;
        }
        let mut undone = String::new();
        match (&self.fenced, &self.compare) {
            (Some(why), _) => undone = format!("the zone does not follow this global: {why}"),
            (None, None) => "the zone is still connecting: try again".clone_into(&mut undone),
            (None, Some(compare)) => compare.ask(),
        }
        let done = !undone.is_empty();
        self.verified = Some(Verified { asked, done, undone, ..Verified::default() });
    }

    fn note(&mut self, compared: Compared) {
        let number = |n: usize| u64::try_from(n).unwrap_or(u64::MAX);
        if let Some(verified) = &mut self.verified {
            verified.done = true;
            verified.compared = number(compared.resources);
            verified.differing = number(compared.differing);
            verified.first = compared.first.unwrap_or_default();
        }
    }
}

/// By zone, and by the stream's number at this node: a higher one opened later.
pub(crate) type Open = BTreeMap<Arc<str>, BTreeMap<u64, Stream>>;

/// The open streams as they change.
#[derive(Clone)]
pub(super) struct Streams {
    node: NodeId,
    open: Arc<watch::Sender<Open>>,
}

impl Streams {
    pub(super) fn new(node: NodeId) -> Self {
        Self { node, open: Arc::new(watch::Sender::new(Open::new())) }
    }

    pub(super) fn watch(&self) -> watch::Receiver<Open> {
        self.open.subscribe()
    }

    /// Notes what opens and closes. True: the zone has no stream here any more.
    pub(super) fn observe(&self, event: ZoneEvent) -> bool {
        let ZoneEvent { zone, flow, stream, what } = event;
        if let ZoneStream::State(state) = &what {
            self.stands(&zone, stream, state);
        }
        let opened = match what {
            ZoneStream::Opened(hello) => {
                let id = format!("{}-{:016x}", self.node, random());
                let (connected, version, own_cas) = (now(), hello.version, hello.own_cas);
                Some(Stream {
                    flow,
                    id,
                    connected,
                    version,
                    fenced: None,
                    own_cas,
                    compare: None,
                    verified: None,
                    receipt: Receipt::default(),
                })
            }
            ZoneStream::Closed => None,
            ZoneStream::Comparable(compare) => {
                self.change(&zone, stream, |stream| stream.compare = Some(compare));
                return false;
            }
            ZoneStream::Compared(compared) => {
                self.change(&zone, stream, |stream| stream.note(compared));
                return false;
            }
            ZoneStream::Refused(verdicts) => {
                self.change(&zone, stream, |stream| stream.receipt.rejected = describe(&verdicts));
                return false;
            }
            ZoneStream::Acknowledged(version) => {
                self.change(&zone, stream, |stream| stream.receipt.version = version);
                return false;
            }
            ZoneStream::State(_) => return false,
        };
        let mut gone = false;
        self.open.send_modify(|open| {
            let streams = open.entry(zone.clone()).or_default();
            match opened {
                Some(opened) => drop(streams.insert(stream, opened)),
                None => drop(streams.remove(&stream)),
            }
            gone = streams.is_empty();
            if gone {
                open.remove(&zone);
            }
        });
        gone
    }

    /// Changes a stream of which nobody else has to hear.
    fn change(&self, zone: &str, stream: u64, change: impl FnOnce(&mut Stream)) {
        self.open.send_if_modified(|open| {
            open.get_mut(zone).and_then(|streams| streams.get_mut(&stream)).map(change);
            false
        });
    }

    /// Has a zone that is connected here compared, once for each `asked`.
    pub(super) fn compare(&self, zone: &str, asked: u64) {
        let newest = connection(&self.open.borrow(), zone).map(|stream| stream.id.clone());
        self.open.send_if_modified(|open| {
            let streams = open.get_mut(zone).into_iter().flat_map(BTreeMap::values_mut);
            for stream in streams.filter(|stream| Some(&stream.id) == newest.as_ref()) {
                stream.ask(asked);
            }
            false
        });
    }

    /// What came of the last time.
    pub(super) fn verified(&self, zone: &str) -> Option<Verified> {
        connection(&self.open.borrow(), zone)?.verified.clone()
    }

    /// `None` if the zone is not connected here.
    pub(super) fn receipt(&self, zone: &str) -> Option<Receipt> {
        connection(&self.open.borrow(), zone).map(|stream| stream.receipt.clone())
    }

    fn stands(&self, zone: &Arc<str>, stream: u64, state: &StreamState) {
        let fenced = match state {
            StreamState::Fenced(reason) => Some(reason.clone()),
            StreamState::Held
            | StreamState::Opening
            | StreamState::Sending
            | StreamState::Applied(_) => None,
        };
        self.open.send_if_modified(|open| {
            let stream = open.get_mut(zone).and_then(|streams| streams.get_mut(&stream));
            let Some(stream) = stream.filter(|stream| stream.fenced != fenced) else {
                return false;
            };
            stream.fenced = fenced;
            true
        });
    }

    /// Why a zone that is connected here does not follow this global.
    pub(super) fn fenced(&self, zone: &str) -> Option<String> {
        connection(&self.open.borrow(), zone)?.fenced.clone()
    }

    /// The zones that have streams here.
    pub(super) fn zones(&self) -> Vec<Arc<str>> {
        self.open.borrow().keys().cloned().collect()
    }

    /// Whether a zone has a stream here.
    pub(super) fn any(&self, zone: &str) -> bool {
        self.open.borrow().contains_key(zone)
    }
}

/// The zones that can do with CAs of their own.
pub(crate) fn with_own_cas(open: &Open) -> BTreeSet<Arc<str>> {
    let zones = open.keys().filter(|zone| connection(open, zone).is_some_and(|one| one.own_cas));
    zones.cloned().collect()
}

/// The stream by which a zone counts as online: its newest one to the zone.
pub(super) fn connection<'a>(open: &'a Open, zone: &str) -> Option<&'a Stream> {
    open.get(zone)?.values().rev().find(|stream| stream.flow == Flow::ToZone)
}
