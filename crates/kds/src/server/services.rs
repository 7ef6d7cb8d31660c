//! The global's services beside the two streams.

use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt};
use higuma_model::{Resource, Snapshot};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::hello::Hello;
use crate::inbox::{Flow, ZoneReport, Zones};
use crate::messages::{self, Response as List};
use crate::proto::higuma::kds::v1::owned_server::Owned;
use crate::proto::higuma::kds::v1::report_server::Report;
use crate::proto::higuma::kds::v1::{OwnedRequest, ReportReceived};
use crate::wire::{self, Direction};

/// When the next report is due at the latest.
const INTERVAL_SECONDS: u32 = 10;

/// Laggards that one report names: enough to see a pattern, bounded for whoever keeps them.
pub(crate) const MAX_LAGGARDS: usize = 16;

/// Far more than a Raft group has.
const MAX_REPLICAS: usize = 64;

/// Limits on the credential notices that the global keeps in memory for each zone.
const MAX_NOTICES: usize = 256;
const MAX_NOTICE_BYTES: usize = 2 << 10;

/// Bytes of resources in one message of what a zone owns. It becomes one transaction of the zone, and
/// one batch when that sends it up again.
const MAX_OWNED_BYTES: usize = 1 << 20;

/// Takes reports of progress.
pub(super) struct Reports {
    pub(super) snapshots: watch::Receiver<Arc<Snapshot>>,
    pub(super) zones: Arc<dyn Zones>,
}

/// Tells a zone what it owns.
pub(super) struct OwnedResources {
    pub(super) snapshots: watch::Receiver<Arc<Snapshot>>,
    pub(super) zones: Arc<dyn Zones>,
}

#[tonic::async_trait]
impl Owned for OwnedResources {
    type ListStream = BoxStream<'static, Result<List, Status>>;

    async fn list(
        &self,
        request: Request<OwnedRequest>,
    ) -> Result<Response<Self::ListStream>, Status> {
        let hello = Hello::read(request.metadata())?;
        let admission = self.zones.admit(Flow::ToZone, &hello).await;
        admission.map_err(|denied| Status::permission_denied(denied.to_string()))?;
        let direction = Direction::ToGlobal(hello.zone);
        let snapshot = self.snapshots.borrow().clone();
        let lists = parts(&direction, &snapshot).into_iter().map(move |part| {
            let kind = part.first().map_or("", |resource| resource.key.kind().name());
            let entries = part.iter().map(|resource| wire::encode_for_owner(resource));
            let resources = entries.collect::<Result<_, _>>();
            let resources = resources.map_err(|error| Status::internal(error.to_string()))?;
            Ok(List { resources, ..messages::response(&direction, kind, String::new()) })
        });
        Ok(Response::new(stream::iter(lists).boxed()))
    }
}

/// What a zone owns, each part of one kind and within [`MAX_OWNED_BYTES`], but for a resource that is larger.
fn parts(direction: &Direction, snapshot: &Snapshot) -> Vec<Vec<Arc<Resource>>> {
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
impl Report for Reports {
    async fn send(&self, request: Request<ZoneReport>) -> Result<Response<ReportReceived>, Status> {
        let hello = Hello::read(request.metadata())?;
        let stays = self.zones.may_stay(&hello, &self.snapshots.borrow());
        stays.map_err(|denied| Status::permission_denied(denied.to_string()))?;
        let mut report = request.into_inner();
        if report.zone != *hello.zone {
            return Err(Status::invalid_argument(format!(
                "zone {} reports about zone {:?}; a zone reports about itself",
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
        self.zones.report(report);
        Ok(Response::new(ReportReceived { interval_ms: INTERVAL_SECONDS * 1000 }))
    }
}
