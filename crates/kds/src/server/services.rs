//! The Report and Owned gRPC services.

use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt};
use higuma_model::{Resource, Snapshot, message};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::hello::Hello;
use crate::inbox::{Flow, MAX_SKIPPED, MAX_UNLISTED_OWNERS, ZoneReport, Zones};
use crate::messages::{self, Response as List};
use crate::proto::higuma::kds::v1::owned_server::Owned;
use crate::proto::higuma::kds::v1::report_server::Report;
use crate::proto::higuma::kds::v1::{OwnedRequest, Padding, ProbeReply, ReportReceived};
use crate::wire::{self, Direction};

/// Maximum interval between a zone's reports.
const REPORT_INTERVAL_SECONDS: u32 = 10;

/// Maximum number of lagging proxies kept per report: enough to show a pattern.
pub(crate) const MAX_LAGGARDS: usize = 16;

/// Maximum number of replicas kept per report, far above any Raft group size.
const MAX_REPLICAS: usize = 64;

/// Limits on the credential notices that the global keeps in memory for each zone.
const MAX_NOTICES: usize = 256;
const MAX_NOTICE_BYTES: usize = 2 << 10;

/// Fits the longest names and a reason of 500 characters.
const MAX_SKIPPED_BYTES: usize = 4 << 10;

/// Maximum size of the resources in one Owned message. The zone writes each message in one
/// transaction and syncs it back as one batch.
const MAX_OWNED_BYTES: usize = 1 << 20;

/// Size of a probe and of its response, which is larger than a jumbo frame.
const PROBE_BYTES: usize = 9_000;

impl Padding {
    pub(crate) fn for_probe() -> Self {
        Self { data: vec![0; PROBE_BYTES] }
    }
}

/// Service that receives progress reports and answers probes.
pub(super) struct ReportService {
    pub(super) snapshots: watch::Receiver<Arc<Snapshot>>,
    pub(super) zones: Arc<dyn Zones>,
}

/// Service that lists a zone's own resources for recovery.
pub(super) struct OwnedService {
    pub(super) snapshots: watch::Receiver<Arc<Snapshot>>,
    pub(super) zones: Arc<dyn Zones>,
}

#[tonic::async_trait]
impl Owned for OwnedService {
    type ListStream = BoxStream<'static, Result<List, Status>>;

    async fn list(
        &self,
        request: Request<OwnedRequest>,
    ) -> Result<Response<Self::ListStream>, Status> {
        let hello = Hello::read(request.metadata())?;
        let admission = self.zones.admit(Flow::ToZone, &hello).await;
        admission.map_err(|error| Status::permission_denied(error.to_string()))?;
        let direction = Direction::ToGlobal(hello.zone);
        let snapshot = self.snapshots.borrow().clone();
        let lists = owned_chunks(&direction, &snapshot).into_iter().map(move |part| {
            let kind = part.first().map_or("", |resource| resource.key.kind().name());
            let entries = part.iter().map(|resource| wire::encode_for_owner(resource));
            let resources = entries.collect::<Result<_, _>>();
            let resources = resources.map_err(|error| Status::internal(error.to_string()))?;
            Ok(message!(List { resources, ..messages::response(&direction, kind, String::new()) }))
        });
        Ok(Response::new(stream::iter(lists).boxed()))
    }
}

/// Splits a zone's resources into single-kind chunks of at most [`MAX_OWNED_BYTES`]. A larger
/// resource gets its own chunk.
fn owned_chunks(direction: &Direction, snapshot: &Snapshot) -> Vec<Vec<Arc<Resource>>> {
    let mut parts = Vec::<Vec<Arc<Resource>>>::new();
    for kind in direction.kinds() {
        let mut bytes = usize::MAX;
        for resource in snapshot.of_kind(*kind).filter(|r| direction.may_write(&r.owner)) {
            bytes = bytes.saturating_add(resource.size());
            match parts.last_mut().filter(|_| bytes <= MAX_OWNED_BYTES) {
                Some(part) => part.push(resource.clone()),
                None => {
                    bytes = resource.size();
                    parts.push(vec![resource.clone()]);
                }
            }
        }
    }
    parts
}

#[tonic::async_trait]
impl Report for ReportService {
    async fn send(&self, request: Request<ZoneReport>) -> Result<Response<ReportReceived>, Status> {
        let hello = Hello::read(request.metadata())?;
        let admission = self.zones.check_admitted(&hello, &self.snapshots.borrow());
        admission.map_err(|error| Status::permission_denied(error.to_string()))?;
        let mut report = request.into_inner();
        if report.zone != *hello.zone {
            return Err(Status::invalid_argument(format!(
                "zone {} cannot send a report for zone {:?}",
                hello.zone, report.zone
            )));
        }
        report.laggards.truncate(MAX_LAGGARDS);
        report.laggards.shrink_to_fit();
        report.removed.truncate(MAX_LAGGARDS);
        report.replicas.truncate(MAX_REPLICAS);
        report.removed.shrink_to_fit();
        report.replicas.shrink_to_fit();
        report.credentials.retain(|notice| prost::Message::encoded_len(notice) <= MAX_NOTICE_BYTES);
        report.credentials.truncate(MAX_NOTICES);
        report.credentials.shrink_to_fit();
        report.skipped.retain(|skipped| prost::Message::encoded_len(skipped) <= MAX_SKIPPED_BYTES);
        report.skipped.truncate(MAX_SKIPPED);
        report.skipped.shrink_to_fit();
        report.unlisted_skips.truncate(MAX_UNLISTED_OWNERS);
        report.unlisted_skips.shrink_to_fit();
        self.zones.report(report);
        Ok(Response::new(ReportReceived { interval_ms: REPORT_INTERVAL_SECONDS * 1000 }))
    }

    async fn probe(&self, request: Request<Padding>) -> Result<Response<ProbeReply>, Status> {
        let hello = Hello::read(request.metadata())?;
        let admission = self.zones.check_admitted(&hello, &self.snapshots.borrow());
        admission.map_err(|error| Status::permission_denied(error.to_string()))?;

        let Some(version) = self.zones.read_index().await else {
            return Err(Status::unavailable("this node has no quorum"));
        };
        let node = self.zones.node();
        Ok(Response::new(ProbeReply {
            padding: Padding::for_probe().data,
            node: node.id,
            members: node.members,
            version,
            cluster_id: node.cluster.map(|id| id.to_string()).unwrap_or_default(),
        }))
    }
}
