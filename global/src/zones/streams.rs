//! The zone streams that are open on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_api::progress::MeshVersions;
use higuma_kds::batch::Verdict;
use higuma_kds::inbox::{
    CompareTrigger, Flow, MAX_SKIPPED, Skipped, StreamEvent, Verified, ZoneEvent,
};
use higuma_kds::wire::Direction;
use higuma_kds::{ComparisonResult, StreamState};
use higuma_model::{Key, Owner, Snapshot, Timestamp};
use higuma_store::NodeId;
use tokio::sync::watch;

use super::{now, random};

/// An open stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stream {
    pub(super) flow: Flow,
    /// Cluster-wide unique ID, used in the zone's insight.
    pub(super) id: String,
    pub(super) connected_at: Timestamp,
    /// The zone's binary version.
    pub(super) version: String,
    /// The fence reason, if the zone is fenced.
    pub(super) fenced: Option<String>,
    pub(super) supports_zone_cas: bool,
    /// Trigger for a verification. `None` for zone-to-global streams.
    pub(super) compare: Option<CompareTrigger>,
    pub(super) verified: Option<Verified>,
    pub(super) receipt: Receipt,
}

/// The zone's latest acknowledgment on a stream.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Receipt {
    /// The acknowledged version, initially 0.
    pub(super) version: u64,
    /// The number of acknowledgments, and the time of the last one in Unix milliseconds.
    pub(super) updates: (u64, i64),
    /// A summary of the rejected resources.
    pub(super) rejected: Option<String>,
    /// The meshes of those resources. [`MeshVersions::ALL`] stands for one that belongs to no mesh.
    pub(super) rejected_meshes: BTreeSet<String>,
    /// The resources of other zones that were not delivered.
    pub(super) skipped: Vec<Skipped>,
}

/// Describes a rejected resource, if it belongs to another zone and was sent to `receiver`.
fn to_skipped(verdict: &Verdict, receiver: &Arc<str>, snapshot: &Snapshot) -> Option<Skipped> {
    let key = Key::new(verdict.r#type.parse().ok()?, &verdict.mesh, &verdict.name);
    let resource = snapshot.get(&key)?;
    let Owner::Zone(zone) = &resource.owner else { return None };
    if !Direction::ToZone(receiver.clone()).sends(resource, snapshot) {
        return None;
    }

    Some(Skipped {
        r#type: verdict.r#type.clone(),
        mesh: verdict.mesh.clone(),
        name: resource.name_at_owner().to_owned(),
        zone: zone.to_string(),
        reason: format!("not delivered: {}", verdict.reason),
        ..Skipped::default()
    })
}

/// Names the first rejected resource and counts the others.
fn describe(blocking: &[&Verdict]) -> Option<String> {
    let (Verdict { r#type: kind, mesh, name, reason, .. }, others) = blocking.split_first()?;
    let mesh = if mesh.is_empty() { String::new() } else { format!(" in mesh {mesh}") };
    let more =
        if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    Some(format!(
        "the zone rejected {kind} {name}{mesh} ({reason}){more}: fix or delete the resource, or \
         upgrade the zone"
    ))
}

fn owning_mesh(verdict: &Verdict) -> String {
    let key = verdict.r#type.parse().map(|kind| Key::new(kind, &verdict.mesh, &verdict.name));
    let mesh = key.as_ref().ok().and_then(Key::owning_mesh);
    mesh.unwrap_or(MeshVersions::ALL).to_owned()
}

impl Receipt {
    fn record_rejections(&mut self, verdicts: &[Verdict], zone: &Arc<str>, snapshot: &Snapshot) {
        // Another zone must not be able to block this zone's progress.
        let blocking = Vec::from_iter(verdicts.iter().filter(|item| !item.is_of_zone(snapshot)));
        self.rejected = describe(&blocking);
        self.rejected_meshes = blocking.into_iter().map(owning_mesh).collect();

        let skipped = verdicts.iter().filter_map(|verdict| to_skipped(verdict, zone, snapshot));
        self.skipped = skipped.take(MAX_SKIPPED).collect();
    }
}

impl Stream {
    fn start_verification(&mut self, request_id: u64) {
        if self.verified.as_ref().is_some_and(|last| last.request_id == request_id) {
            return;
        }
        let mut error = String::new();
        match (&self.fenced, &self.compare) {
            (Some(reason), _) => error = format!("the zone is fenced: {reason}"),
            (None, None) => "the zone is still connecting: try again".clone_into(&mut error),
            (None, Some(compare)) => compare.request(),
        }
        let done = !error.is_empty();
        self.verified = Some(Verified { request_id, done, error, ..Verified::default() });
    }

    fn finish_verification(&mut self, result: ComparisonResult) {
        let to_u64 = |n: usize| u64::try_from(n).unwrap_or(u64::MAX);
        if let Some(verified) = &mut self.verified {
            verified.done = true;
            verified.compared = to_u64(result.resources);
            verified.differing = to_u64(result.differing);
            verified.first = result.first.unwrap_or_default();
        }
    }
}

/// Streams by zone and node-local stream ID. Later streams have higher IDs.
pub(crate) type OpenStreams = BTreeMap<Arc<str>, BTreeMap<u64, Stream>>;

/// A watchable set of open streams.
#[derive(Clone)]
pub(super) struct Streams {
    node: NodeId,
    open: Arc<watch::Sender<OpenStreams>>,
}

impl Streams {
    pub(super) fn new(node: NodeId) -> Self {
        Self { node, open: Arc::new(watch::Sender::new(OpenStreams::new())) }
    }

    pub(super) fn watch(&self) -> watch::Receiver<OpenStreams> {
        self.open.subscribe()
    }

    /// Applies a stream event. Returns `true` if the zone's last stream on this node closed.
    pub(super) fn observe(&self, event: ZoneEvent, snapshot: &Snapshot) -> bool {
        let ZoneEvent { zone, flow, stream, kind } = event;
        if let StreamEvent::State(state) = &kind {
            self.update_fence(&zone, stream, state);
        }
        let opened = match kind {
            StreamEvent::Opened(hello) => {
                let id = format!("{}-{:016x}", self.node, random());
                let (connected_at, version, supports_zone_cas) =
                    (now(), hello.version, hello.supports_zone_cas);
                Some(Stream {
                    flow,
                    id,
                    connected_at,
                    version,
                    fenced: None,
                    supports_zone_cas,
                    compare: None,
                    verified: None,
                    receipt: Receipt::default(),
                })
            }
            StreamEvent::Closed => None,
            StreamEvent::Comparable(compare) => {
                self.update_silently(&zone, stream, |stream| stream.compare = Some(compare));
                return false;
            }
            StreamEvent::Compared(result) => {
                self.update_silently(&zone, stream, |stream| stream.finish_verification(result));
                return false;
            }
            StreamEvent::Rejected(verdicts) => {
                self.update_silently(&zone, stream, |stream| {
                    stream.receipt.record_rejections(&verdicts, &zone, snapshot);
                });
                return false;
            }
            StreamEvent::Acknowledged(version) => {
                self.update_silently(&zone, stream, |Stream { receipt, .. }| {
                    (receipt.version, receipt.updates) =
                        (version, (receipt.updates.0 + 1, now().0));
                });
                return false;
            }
            StreamEvent::State(_) => return false,
        };
        let mut disconnected = false;
        self.open.send_modify(|open| {
            let streams = open.entry(zone.clone()).or_default();
            match opened {
                Some(opened) => drop(streams.insert(stream, opened)),
                None => drop(streams.remove(&stream)),
            }
            disconnected = streams.is_empty();
            if disconnected {
                open.remove(&zone);
            }
        });
        disconnected
    }

    /// Updates a stream without notifying watchers.
    fn update_silently(&self, zone: &str, stream: u64, change: impl FnOnce(&mut Stream)) {
        self.open.send_if_modified(|open| {
            open.get_mut(zone).and_then(|streams| streams.get_mut(&stream)).map(change);
            false
        });
    }

    /// Starts verifying a locally connected zone, at most once per `request_id`.
    pub(super) fn compare(&self, zone: &str, request_id: u64) {
        let newest = connection(&self.open.borrow(), zone).map(|stream| stream.id.clone());
        self.open.send_if_modified(|open| {
            let streams = open.get_mut(zone).into_iter().flat_map(BTreeMap::values_mut);
            for stream in streams.filter(|stream| Some(&stream.id) == newest.as_ref()) {
                stream.start_verification(request_id);
            }
            false
        });
    }

    /// Returns the status of the latest verification.
    pub(super) fn verified(&self, zone: &str) -> Option<Verified> {
        connection(&self.open.borrow(), zone)?.verified.clone()
    }

    /// Returns `None` if the zone is not connected to this node.
    pub(super) fn receipt(&self, zone: &str) -> Option<Receipt> {
        connection(&self.open.borrow(), zone).map(|stream| stream.receipt.clone())
    }

    fn update_fence(&self, zone: &Arc<str>, stream: u64, state: &StreamState) {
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

    /// Returns the fence reason of a locally connected zone.
    pub(super) fn fenced(&self, zone: &str) -> Option<String> {
        connection(&self.open.borrow(), zone)?.fenced.clone()
    }

    /// Returns the zones that have streams on this node.
    pub(super) fn zones(&self) -> Vec<Arc<str>> {
        self.open.borrow().keys().cloned().collect()
    }

    pub(super) fn is_connected(&self, zone: &str) -> bool {
        self.open.borrow().contains_key(zone)
    }
}

/// Returns the connected zones that support zone CAs.
pub(crate) fn supporting_zone_cas(open: &OpenStreams) -> BTreeSet<Arc<str>> {
    let zones = open
        .keys()
        .filter(|zone| connection(open, zone).is_some_and(|item| item.supports_zone_cas));
    zones.cloned().collect()
}

/// Returns the zone's newest global-to-zone stream, which determines whether it is online.
pub(super) fn connection<'a>(open: &'a OpenStreams, zone: &str) -> Option<&'a Stream> {
    open.get(zone)?.values().rev().find(|stream| stream.flow == Flow::ToZone)
}
