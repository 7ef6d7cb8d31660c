//! Zone management on a global node: admission, storage of zone-owned resources, and tracking of
//! KDS streams and progress.
//!
//! ```text
//! zone ══ KDS ══► admit ──► Zone            (created if absent)
//!                 apply ──► the zone's own resources, with its cursor
//!                 observe ─► open streams ──(insights)──► ZoneInsight
//!                 report ──► progress, in memory ──► REST
//! ```

mod cost;
mod drain;
mod insights;
mod leases;
mod metrics;
mod peers;
mod query;
mod reports;
mod revocations;
mod routes;
mod statuses;
mod streams;
#[cfg(test)]
mod tests;
mod verify;

use std::sync::Arc;
use std::time::Duration;
use std::time::{SystemTime, UNIX_EPOCH};

use higuma_kds::batch::{Batch, MAX_VERDICTS};
use higuma_kds::inbox::{
    AdmissionContext, AdmissionError, Flow, GlobalNode, Inbox, InboxError, StreamEvent, ZoneEvent,
    ZoneReport, Zones,
};
use higuma_kds::{Hello, StreamState, ZoneQueries};
use higuma_model::spec::Zone;
use higuma_model::{
    Admission, ApplyRejection, Check, ClusterId, Document, Key, Kind, Labels, Operation, Owner,
    Precondition, QuotaScope, Quotas, Rejection, RequestId, Role, Snapshot, SyncBatch, Timestamp,
    Transaction, WriteOptions, ZoneRevocations,
};
use higuma_serve::Throttle;
use higuma_store::{Consistency, Store, WriteError};
use serde_json::{Map, Value};
use tokio::sync::{Notify, watch};

pub(crate) use insights::run as run_insights;
pub(crate) use leases::run as run_leases;
pub(crate) use metrics::ZonesCollector;
pub(crate) use reports::Reports;
#[cfg(test)]
pub(crate) use revocations::revoke;
pub(crate) use routes::router;
use streams::Streams;
pub(crate) use streams::{OpenStreams, supporting_zone_cas};

/// Maximum attempts for a write that races with another node. A retry sees the other write.
const MAX_ATTEMPTS: u32 = 3;

/// The state that a node keeps about zones, and its KDS callbacks.
#[derive(Clone)]
pub(crate) struct ZoneRegistry {
    pub(crate) store: Store,
    streams: Streams,
    pub(crate) reports: Reports,
    pub(crate) quotas: Arc<Quotas>,
    throttle: Arc<Throttle>,
    quorum_lost: Arc<Notify>,
}

impl ZoneRegistry {
    pub(crate) fn new(store: Store) -> Self {
        let streams = Streams::new(store.node());
        let reports = Reports::new(store.clone(), streams.clone());
        Self {
            store,
            streams,
            reports,
            quotas: Arc::default(),
            throttle: Arc::default(),
            quorum_lost: Arc::default(),
        }
    }

    /// Closes the zones' streams because this node's state may be outdated. Admitting a zone again
    /// takes a linearizable read.
    pub(crate) fn report_quorum_lost(&self) {
        self.quorum_lost.notify_waiters();
    }

    /// Charges a batch to its zone's rate of changes.
    fn charge(&self, zone: &str, batch: &SyncBatch) {
        let changes = cost::changes(batch);
        self.throttle.charge(zone, changes, self.quotas.changes_per_minute(QuotaScope::Zone, zone));
    }

    /// Subscribes to the zone streams that are open on this node.
    pub(crate) fn streams(&self) -> watch::Receiver<OpenStreams> {
        self.streams.watch()
    }

    async fn read_linearizable(&self) -> Result<Arc<Snapshot>, String> {
        let read = self.store.read(Consistency::Linearizable).await;
        read.map_err(|error| error.to_string())
    }

    /// Creates the Zone resource for a zone that connects for the first time.
    async fn create(&self, snapshot: &Snapshot, zone: &str) -> Result<(), CreateError> {
        let mut spec = Map::new();
        spec.insert("enabled".to_owned(), Value::Bool(true));
        if let Some(meshes) = higuma_model::meshes_of_deleted_zone(snapshot, zone) {
            spec.insert("meshes".to_owned(), meshes.into());
        }
        let document = Document {
            kind: Kind::Zone,
            mesh: String::new(),
            name: zone.to_owned(),
            labels: Labels::new(),
            spec,
        };
        let (id, now) = request_id(snapshot);
        let admission = Admission::new(snapshot, &Role::Global, id, now);
        let admitted = match admission.put(document, Some(Precondition::Absent)) {
            Ok(admitted) => admitted,
            Err(Rejection::Precondition { .. }) => return Err(CreateError::Conflict),
            Err(reason) => return Err(CreateError::Failed(reason.to_string())),
        };
        let Some(transaction) = &admitted.transaction else { return Err(CreateError::Conflict) };
        match self.store.write(transaction).await {
            Ok(version) => {
                tracing::info!(zone, version, "zone created");
                Ok(())
            }
            Err(WriteError::Rejected(
                ApplyRejection::Precondition { .. } | ApplyRejection::Stale { .. },
            )) => Err(CreateError::Conflict),
            Err(error) => Err(CreateError::Failed(error.to_string())),
        }
    }
}

/// An error from creating a Zone.
enum CreateError {
    /// The state changed concurrently. Read it again and retry.
    Conflict,
    Failed(String),
}

#[tonic::async_trait]
impl Inbox for ZoneRegistry {
    async fn apply(&self, batch: Batch) -> Result<(), InboxError> {
        let zone = batch.zone().clone();
        let (received, rejected) = batch.into_received();
        self.charge(&zone, &received);
        for verdict in rejected.iter().take(MAX_VERDICTS) {
            let (kind, name, reason) = (&verdict.r#type, &verdict.name, &verdict.reason);
            tracing::warn!(%zone, kind, name, reason, "rejected resource from zone");
        }
        let (position, builds_on) = (received.position, received.base_version);
        let (upserts, removed) = (received.upserts.len(), received.removed.len());
        let (id, at) = request_id(&self.store.snapshot());
        let transaction = Transaction {
            id,
            at,
            writer: Owner::Global,
            preconditions: Vec::new(),
            // Avoid orphans if the Zone was deleted concurrently. The next stream recreates it.
            checks: vec![Check::Exists(Key::new(Kind::Zone, "", &zone))],
            operations: vec![Operation::Receive(received)],
            options: WriteOptions::default(),
        };
        let result = self.store.write_slow(&transaction).await;
        result.map_err(|error| match error {
            WriteError::Rejected(ApplyRejection::StoreMismatch { sender, .. }) => {
                let reason = store_conflict(&self.store.snapshot(), &zone, sender);
                InboxError::Rejected(reason.unwrap_or_else(|| error.to_string()))
            }
            WriteError::Rejected(_) | WriteError::TooLarge(_) => {
                InboxError::Rejected(error.to_string())
            }
            WriteError::NoLeader(_)
            | WriteError::NoSecretsKey(_)
            | WriteError::Busy(_)
            | WriteError::UpgradeRequired { .. }
            | WriteError::Unknown(_) => InboxError::Unavailable(error.to_string()),
        })?;
        tracing::info!(
            %zone,
            version = position.version,
            from = builds_on,
            upserts,
            removed,
            "stored zone resources"
        );
        Ok(())
    }

    async fn read_index(&self) -> Option<u64> {
        self.read_linearizable().await.ok().map(|snapshot| snapshot.version())
    }
}

#[tonic::async_trait]
impl Zones for ZoneRegistry {
    fn delay(&self, zone: &str) -> Duration {
        self.throttle.delay(zone)
    }

    async fn admit(&self, flow: Flow, hello: &Hello) -> Result<(), AdmissionError> {
        let denied = |reason: String| AdmissionError { zone: hello.zone.clone(), reason };
        let key = Key::new(Kind::Zone, "", &hello.zone);
        for _ in 0..MAX_ATTEMPTS {
            let snapshot = self.read_linearizable().await.map_err(denied)?;
            // Older zones identify their store only through their position.
            let store_id = hello.position.filter(|_| flow == Flow::ToGlobal);
            let store_id = hello.store.or_else(|| store_id.map(|store_id| store_id.cluster));
            if let Some(reason) =
                store_id.and_then(|store_id| store_conflict(&snapshot, &hello.zone, store_id))
            {
                return Err(denied(reason));
            }
            self.check_admitted(hello, &snapshot)?;
            if snapshot.get(&key).is_some() {
                return Ok(());
            }
            match self.create(&snapshot, &hello.zone).await {
                Ok(()) => return Ok(()),
                Err(CreateError::Conflict) => {}
                Err(CreateError::Failed(reason)) => return Err(denied(reason)),
            }
        }
        Err(denied("the Zone is being created and deleted concurrently; try again".to_owned()))
    }

    fn check_admitted(&self, hello: &Hello, state: &Snapshot) -> Result<(), AdmissionError> {
        let zone = &hello.zone;
        let denied = |reason: String| AdmissionError { zone: zone.clone(), reason };
        // Without zone authentication, a certificate may be presented under another zone's name.
        if let Some(certificate) = &hello.certificate
            && certificate.zones.iter().map(String::as_str).chain([&**zone]).any(|zone| {
                ZoneRevocations::load(state, zone)
                    .covers(&certificate.serial, certificate.not_before)
            })
        {
            return Err(denied(format!(
                "certificate with serial number {} is revoked; generate a new one with \
                 `higuma generate cluster-tls --renew --zones {zone}=ADDRESS` and install it \
                 in the zone",
                certificate.serial
            )));
        }
        let Some(resource) = state.get(&Key::new(Kind::Zone, "", zone)) else { return Ok(()) };
        let spec: Zone = resource.decode().map_err(|reason| denied(reason.to_string()))?;
        if spec.enabled != Some(false) {
            return Ok(());
        }
        Err(denied(format!("the zone is disabled; apply Zone {zone} with `enabled: true`")))
    }

    fn admission_context(&self) -> AdmissionContext {
        AdmissionContext { quotas: self.quotas.clone(), now: now() }
    }

    fn node(&self) -> GlobalNode {
        let members = u32::try_from(self.store.members().len()).unwrap_or(u32::MAX);
        GlobalNode { id: self.store.node(), cluster: Some(self.store.cluster_id()), members }
    }

    async fn quorum_lost(&self) {
        self.quorum_lost.notified().await;
    }

    fn observe(&self, event: ZoneEvent) {
        let (zone, stream) = (&event.zone, event.stream);
        match &event.kind {
            StreamEvent::Opened(hello) => tracing::info!(
                %zone,
                flow = ?event.flow,
                stream,
                binary_version = hello.version,
                position = hello.position.map(|position| position.version),
                certificate = hello.certificate.as_ref().map(|certificate| &certificate.serial),
                "stream opened"
            ),
            StreamEvent::Closed => {
                tracing::info!(%zone, flow = ?event.flow, stream, "stream closed");
            }
            StreamEvent::State(StreamState::Fenced(reason)) => {
                tracing::error!(%zone, reason, "zone is fenced");
            }
            StreamEvent::State(state) => tracing::debug!(%zone, ?state, "stream state changed"),
            StreamEvent::Comparable(_) | StreamEvent::Acknowledged(_) => {}
            StreamEvent::Compared(result) => tracing::info!(
                %zone,
                resources = result.resources,
                differing = result.differing,
                first = result.first,
                "zone verification finished"
            ),
            StreamEvent::Rejected(verdicts) => {
                for verdict in verdicts {
                    let (kind, name) = (&verdict.r#type, &verdict.name);
                    tracing::warn!(%zone, kind, name, reason = verdict.reason, "zone rejected resource");
                }
            }
        }
        if self.streams.observe(event, &self.store.snapshot()) {
            self.reports.retain_connected(&self.streams);
        }
    }

    fn report(&self, report: ZoneReport) {
        self.reports.record(report);
    }

    fn queries(&self) -> ZoneQueries {
        self.reports.queries.clone()
    }
}

/// Returns an error message if `store` may not act as the store of `zone`.
fn store_conflict(state: &Snapshot, zone: &str, store: ClusterId) -> Option<String> {
    if state.is_replaced(zone, store) {
        return Some(format!(
            "its data directory was retired by `higuma zone replace {zone}`; stop this \
             control plane"
        ));
    }
    if let Some(other) = state.zone_for_store(store).filter(|other| &***other != zone) {
        return Some(format!(
            "its data directory belongs to zone {other}; start it with --zone {other} or an \
             empty --data-dir"
        ));
    }
    state.cursor(zone).filter(|bound| bound.cluster != store).map(|_| {
        format!(
            "the zone is bound to another store; start its control plane with the original \
             data directory or, if that is permanently lost, run `higuma zone replace \
             {zone}` against the global control plane"
        )
    })
}

/// Returns a check that `key` is unchanged since `state`.
pub(crate) fn unchanged_check(state: &Snapshot, key: &Key) -> Check {
    match state.get(key) {
        Some(stored) => Check::Unchanged { key: key.clone(), modified_at: stored.modified_at },
        None => Check::Absent(key.clone()),
    }
}

/// Builds a transaction that applies only if the resources it writes are unchanged since `state`.
pub(crate) fn compare_and_swap(state: &Snapshot, operations: Vec<Operation>) -> Transaction {
    let checks = operations.iter().filter_map(|operation| match operation {
        Operation::Put(draft) => Some(unchanged_check(state, &draft.key)),
        Operation::Delete(key) => Some(unchanged_check(state, key)),
        _ => None,
    });
    let ((id, at), checks) = (request_id(state), checks.collect());
    let (writer, preconditions, options) = (Owner::Global, Vec::new(), WriteOptions::default());
    Transaction { id, at, writer, preconditions, checks, operations, options }
}

pub(crate) fn request_id(snapshot: &Snapshot) -> (RequestId, Timestamp) {
    let at = now();
    (snapshot.request_id(at, random()), at)
}

/// Returns the wall-clock time. It is used for timestamps, not for consistency.
pub(crate) fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))
}

/// Returns a random number for use in IDs.
pub(crate) fn random() -> u64 {
    getrandom::u64().expect("invariant: the OS random source is available")
}
