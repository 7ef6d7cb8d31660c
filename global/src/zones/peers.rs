//! Exchange of zone state between global nodes. A zone connects to one node, but any node can serve
//! requests about it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use higuma_api::progress::MeshVersions;
use higuma_kds::inbox::{KnownZone, KnownZones, Verify, ZoneReport};
use higuma_rest::expiry::Credentials;
use prost::Message as _;
use prost::bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;

use super::streams::{Receipt, Streams};

/// Age at which a report is ignored: three report intervals.
pub(super) const MAX_REPORT_AGE: Duration = Duration::from_secs(30);

/// A zone report with its arrival time.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ReceivedReport {
    pub(super) report: Box<ZoneReport>,
    pub(super) received_at: Instant,
    /// The version up to which no change after `report.received` affects the zone.
    pub(super) reached: u64,
}

/// The last known state of a zone.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum ZoneState {
    Reported(ReceivedReport),
    /// The zone is fenced for this reason. Its versions belong to another history.
    Fenced(String),
}

/// The zones connected to this node.
#[derive(Clone)]
pub(super) struct LocalZones {
    pub(super) streams: Streams,
    /// The latest report of each zone.
    pub(super) reports: Arc<watch::Sender<BTreeMap<String, ReceivedReport>>>,
    /// This node's TLS files, whose expiry it reports along with its zones.
    pub(super) credentials: Arc<OnceLock<Credentials>>,
}

impl ReceivedReport {
    /// Limits the report to what the zone has accepted. A report can overtake the NACK of the batch that it covers.
    fn limited_to(mut self, receipt: Receipt) -> Self {
        let report = &mut self.report;
        if receipt.version < report.received {
            (report.received, self.reached) = (receipt.version, receipt.version);
        }
        (report.updates, report.updated_ms) = receipt.updates;
        report.skipped.extend(receipt.skipped);
        report.rejected = receipt.rejected.unwrap_or_default();
        if !report.rejected.is_empty() {
            // Older nodes and clients know only these fields.
            report.pending = report.rejected.clone();
            (report.version, report.connected_version) = (0, 0);
        }

        let mut mesh_versions = MeshVersions(std::mem::take(&mut report.mesh_versions));
        for mesh in &receipt.rejected_meshes {
            mesh_versions.lower(mesh, 0);
        }
        report.mesh_versions = mesh_versions.0;
        self
    }

    /// Advances a reported version to `reached` if it covers everything that the zone received.
    pub(super) fn effective_version(&self, version: u64) -> u64 {
        if version >= self.report.received { self.reached } else { version }
    }

    pub(super) fn age_ms(&self) -> u64 {
        u64::try_from(self.received_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

impl ZoneState {
    /// Compares two states. Two nodes can briefly report the same zone while it fails over.
    fn is_newer(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Reported(this), Self::Reported(other)) => this.received_at > other.received_at,
            (this, _) => matches!(this, Self::Reported(_)),
        }
    }
}

impl LocalZones {
    pub(super) fn get(&self, zone: &str) -> Option<ZoneState> {
        if let Some(reason) = self.streams.fenced(zone) {
            return Some(ZoneState::Fenced(reason));
        }
        let reported = self.reports.borrow().get(zone)?.clone();
        // A report can arrive after the stream has closed. It must not hide another node's.
        let receipt = self.streams.receipt(zone).filter(|receipt| receipt.version > 0)?;
        Some(ZoneState::Reported(reported.limited_to(receipt)))
    }

    /// Returns the state of all local zones to a peer. The query may also start a verification.
    pub(super) fn handle_query(&self, query: &[u8]) -> Bytes {
        if let Ok(Verify { zone, request_id }) = Verify::decode(query)
            && request_id > 0
        {
            self.streams.compare(&zone, request_id);
        }
        let zones = self.streams.zones().into_iter().map(|zone| {
            let verified = self.streams.verified(&zone);
            KnownZone { verified, ..to_proto(&zone, self.get(&zone)) }
        });
        let zones = zones.collect();
        let credential_warnings =
            self.credentials.get().map(Credentials::file_warnings).unwrap_or_default();
        KnownZones { zones, credential_warnings }.encode_to_vec().into()
    }
}

fn to_proto(zone: &str, state: Option<ZoneState>) -> KnownZone {
    let name = || Some(ZoneReport { zone: zone.to_owned(), ..ZoneReport::default() });
    match state {
        None => KnownZone { report: name(), age_ms: u64::MAX, ..KnownZone::default() },
        Some(ZoneState::Reported(reported)) => KnownZone {
            age_ms: reported.age_ms(),
            reached: reported.reached,
            report: Some(*reported.report),
            ..KnownZone::default()
        },
        Some(ZoneState::Fenced(fenced)) => {
            KnownZone { report: name(), fenced, ..KnownZone::default() }
        }
    }
}

/// Returns the zones connected to any of the replying nodes.
pub(super) fn connected_zones(replies: impl IntoIterator<Item = Bytes>) -> BTreeSet<String> {
    let replies = replies.into_iter().filter_map(|replies| KnownZones::decode(replies).ok());
    replies.flat_map(|replies| replies.zones).filter_map(|zone| Some(zone.report?.zone)).collect()
}

/// Returns the warnings about each replying node's TLS files.
pub(super) fn credential_warnings(replies: &BTreeMap<u64, Bytes>) -> BTreeMap<u64, Vec<String>> {
    let mut warnings = BTreeMap::new();
    for (node, reply) in replies {
        if let Ok(reply) = KnownZones::decode(reply.clone()) {
            warnings.insert(*node, reply.credential_warnings);
        }
    }
    warnings
}

/// Merges the peers' replies into the newest state of each zone.
pub(super) fn merge_states(
    replies: impl IntoIterator<Item = Bytes>,
) -> BTreeMap<String, ZoneState> {
    let replies = replies.into_iter().filter_map(|replies| KnownZones::decode(replies).ok());
    let mut states: BTreeMap<String, ZoneState> = BTreeMap::new();
    for KnownZone { report, age_ms, reached, fenced, .. } in
        replies.flat_map(|replies| replies.zones)
    {
        let age = Some(Duration::from_millis(age_ms)).filter(|age| *age < MAX_REPORT_AGE);
        let received_at = age.and_then(|age| Instant::now().checked_sub(age));
        let (Some(report), Some(received_at)) = (report, received_at) else { continue };
        let zone = report.zone.clone();
        let state = match fenced.is_empty() {
            true => ZoneState::Reported(ReceivedReport {
                report: Box::new(report),
                received_at,
                reached,
            }),
            false => ZoneState::Fenced(fenced),
        };
        if states.get(&zone).is_none_or(|other| state.is_newer(other)) {
            states.insert(zone, state);
        }
    }
    states
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(version: u64, age_ms: u64) -> ZoneState {
        let report = ZoneReport { zone: "east".to_owned(), version, ..ZoneReport::default() };
        let received_at = Instant::now()
            .checked_sub(Duration::from_millis(age_ms))
            .expect("uptime should exceed the age");
        ZoneState::Reported(ReceivedReport {
            report: Box::new(report),
            received_at,
            reached: version,
        })
    }

    #[test]
    fn report_is_capped_at_acknowledged_version() {
        let report = Box::new(ZoneReport { received: 9, version: 9, ..ZoneReport::default() });
        let reported = ReceivedReport { report, received_at: Instant::now(), reached: 12 };
        for (version, expected) in [(7, 7), (9, 12)] {
            let limited = reported.clone().limited_to(Receipt { version, ..Receipt::default() });
            assert_eq!((limited.reached, limited.effective_version(9)), (expected, expected));
        }
    }

    #[test]
    fn newest_report_wins() {
        let encode = |state: ZoneState| -> Bytes {
            KnownZones { zones: vec![to_proto("east", Some(state))], ..KnownZones::default() }
                .encode_to_vec()
                .into()
        };
        let version = |replies: [Bytes; 2]| match merge_states(replies).remove("east") {
            Some(ZoneState::Reported(reported)) => reported.report.version,
            other => panic!("{other:?}"),
        };
        for swap in [false, true] {
            let mut both = [encode(reported(7, 5)), encode(reported(6, 900))];
            if swap {
                both.reverse();
            }
            assert_eq!(version(both), 7);
        }
        let fenced = ZoneState::Fenced("another history".to_owned());
        assert_eq!(
            version([encode(fenced.clone()), encode(reported(7, 5))]),
            7,
            "the zone failed over"
        );
        assert_eq!(merge_states([encode(fenced.clone())])["east"], fenced);
        assert!(
            merge_states([Bytes::from_static(b"\xff"), Bytes::new()]).is_empty(),
            "replies from older binaries are ignored"
        );
        let silent = KnownZones { zones: vec![to_proto("east", None)], ..KnownZones::default() }
            .encode_to_vec();
        assert!(merge_states([silent.clone().into()]).is_empty(), "no report yet");
        assert_eq!(
            connected_zones([silent.into()]),
            BTreeSet::from(["east".to_owned()]),
            "still connected"
        );
    }
}
