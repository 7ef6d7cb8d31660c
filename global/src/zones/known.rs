//! What the nodes of the global know of zones, and tell each other. A zone's streams are at one node; any
//! node answers for all zones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use higuma_kds::inbox::{KnownZone, KnownZones, Verify, ZoneReport};
use prost::Message as _;
use prost::bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;

use super::streams::{Receipt, Streams};

/// A report this old says nothing of now: three times as old as the next is due.
pub(super) const STALE: Duration = Duration::from_secs(30);

/// A report, and when it came.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Reported {
    pub(super) report: Box<ZoneReport>,
    pub(super) at: Instant,
    /// Nothing that concerns the zone was written after `report.received` up to here.
    pub(super) reached: u64,
}

/// What is known of a zone.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Known {
    Reported(Reported),
    /// Why it does not follow this global: its versions are of another history.
    Fenced(String),
}

/// The zones whose streams are at this node.
#[derive(Clone)]
pub(super) struct Here {
    pub(super) streams: Streams,
    /// At most one for each Zone.
    pub(super) reports: Arc<watch::Sender<BTreeMap<String, Reported>>>,
}

impl Reported {
    /// Limits the report to what the zone has accepted. A report can overtake the NACK of the batch that it covers.
    fn limited_to(mut self, receipt: Receipt) -> Self {
        let report = &mut self.report;
        if receipt.version < report.received {
            (report.received, self.reached) = (receipt.version, receipt.version);
        }
        report.rejected = receipt.rejected.unwrap_or_default();
        if !report.rejected.is_empty() {
            // Older nodes and clients know only these fields.
            report.pending = report.rejected.clone();
            (report.version, report.connected_version) = (0, 0);
        }
        self
    }

    /// A version of the report, or the version up to which it is as good.
    pub(super) fn holds(&self, version: u64) -> u64 {
        if version >= self.report.received { self.reached } else { version }
    }

    pub(super) fn age_ms(&self) -> u64 {
        u64::try_from(self.at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

impl Known {
    /// Of a zone that moves two nodes may tell for a moment.
    fn is_newer(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Reported(own), Self::Reported(other)) => own.at > other.at,
            (own, _) => matches!(own, Self::Reported(_)),
        }
    }
}

impl Here {
    pub(super) fn of(&self, zone: &str) -> Option<Known> {
        if let Some(why) = self.streams.fenced(zone) {
            return Some(Known::Fenced(why));
        }
        let reported = self.reports.borrow().get(zone)?.clone();
        match self.streams.receipt(zone) {
            Some(Receipt { version: 0, .. }) => None,
            receipt => Some(Known::Reported(reported.limited_to(receipt.unwrap_or_default()))),
        }
    }

    /// What this node tells the others: every zone that it holds. The question may be to compare one.
    pub(super) fn tell(&self, question: &[u8]) -> Bytes {
        if let Ok(Verify { zone, asked }) = Verify::decode(question)
            && asked > 0
        {
            self.streams.compare(&zone, asked);
        }
        let zones = self.streams.zones().into_iter().map(|zone| {
            let verified = self.streams.verified(&zone);
            KnownZone { verified, ..told(&zone, self.of(&zone)) }
        });
        let zones = zones.collect();
        KnownZones { zones }.encode_to_vec().into()
    }
}

fn told(zone: &str, known: Option<Known>) -> KnownZone {
    let name = || Some(ZoneReport { zone: zone.to_owned(), ..ZoneReport::default() });
    match known {
        None => KnownZone { report: name(), age_ms: u64::MAX, ..KnownZone::default() },
        Some(Known::Reported(reported)) => KnownZone {
            age_ms: reported.age_ms(),
            reached: reported.reached,
            report: Some(*reported.report),
            ..KnownZone::default()
        },
        Some(Known::Fenced(fenced)) => KnownZone { report: name(), fenced, ..KnownZone::default() },
    }
}

/// The zones that the nodes hold which told this.
pub(super) fn held(told: impl IntoIterator<Item = Bytes>) -> BTreeSet<String> {
    let told = told.into_iter().filter_map(|told| KnownZones::decode(told).ok());
    told.flat_map(|told| told.zones).filter_map(|zone| Some(zone.report?.zone)).collect()
}

/// What the other nodes told, by zone.
pub(super) fn learned(told: impl IntoIterator<Item = Bytes>) -> BTreeMap<String, Known> {
    let told = told.into_iter().filter_map(|told| KnownZones::decode(told).ok());
    let mut all: BTreeMap<String, Known> = BTreeMap::new();
    for KnownZone { report, age_ms, reached, fenced, .. } in told.flat_map(|told| told.zones) {
        let age = Some(Duration::from_millis(age_ms)).filter(|age| *age < STALE);
        let at = age.and_then(|age| Instant::now().checked_sub(age));
        let (Some(report), Some(at)) = (report, at) else { continue };
        let zone = report.zone.clone();
        let known = match fenced.is_empty() {
            true => Known::Reported(Reported { report: Box::new(report), at, reached }),
            false => Known::Fenced(fenced),
        };
        if all.get(&zone).is_none_or(|other| known.is_newer(other)) {
            all.insert(zone, known);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(version: u64, age_ms: u64) -> Known {
        let report = ZoneReport { zone: "east".to_owned(), version, ..ZoneReport::default() };
        let at =
            Instant::now().checked_sub(Duration::from_millis(age_ms)).expect("it is up so long");
        Known::Reported(Reported { report: Box::new(report), at, reached: version })
    }

    #[test]
    fn a_report_counts_only_up_to_the_acknowledged_version() {
        let report = Box::new(ZoneReport { received: 9, version: 9, ..ZoneReport::default() });
        let reported = Reported { report, at: Instant::now(), reached: 12 };
        for (version, expected) in [(7, 7), (9, 12)] {
            let limited = reported.clone().limited_to(Receipt { version, rejected: None });
            assert_eq!((limited.reached, limited.holds(9)), (expected, expected));
        }
    }

    #[test]
    fn of_several_nodes_the_youngest_report_counts() {
        let tell = |known: Known| -> Bytes {
            KnownZones { zones: vec![told("east", Some(known))] }.encode_to_vec().into()
        };
        let version = |told: [Bytes; 2]| match learned(told).remove("east") {
            Some(Known::Reported(reported)) => reported.report.version,
            other => panic!("{other:?}"),
        };
        for swap in [false, true] {
            let mut both = [tell(reported(7, 5)), tell(reported(6, 900))];
            if swap {
                both.reverse();
            }
            assert_eq!(version(both), 7);
        }
        let fenced = Known::Fenced("another history".to_owned());
        assert_eq!(version([tell(fenced.clone()), tell(reported(7, 5))]), 7, "it moved");
        assert_eq!(learned([tell(fenced.clone())])["east"], fenced);
        assert!(
            learned([Bytes::from_static(b"\xff"), Bytes::new()]).is_empty(),
            "an older program"
        );
        let silent = KnownZones { zones: vec![told("east", None)] }.encode_to_vec();
        assert!(learned([silent.clone().into()]).is_empty(), "it has not reported");
        assert_eq!(held([silent.into()]), BTreeSet::from(["east".to_owned()]), "and is held");
    }
}
