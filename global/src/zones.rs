//! What this node knows of its zones, and what it writes for them: KDS asks it who may come in,
//! hands it what zones send up, and tells it what happens to their streams.
//!
//! ```text
//! zone ══ KDS ══► admit ──► Zone            (absent: created)
//!                 apply ──► the zone's own resources, with its cursor
//!                 observe ─► open streams ──(insights)──► ZoneInsight
//!                 report ──► progress, in memory ──► REST
//! ```

mod drain;
mod insights;
mod known;
mod leases;
mod metrics;
mod reports;
mod revocations;
mod routes;
mod statuses;
mod streams;
#[cfg(test)]
mod tests;
mod verify;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use higuma_kds::batch::{Batch, MAX_VERDICTS};
use higuma_kds::inbox::{
    Denied, Flow, Inbox, InboxError, ZoneEvent, ZoneReport, ZoneStream, Zones,
};
use higuma_kds::{Hello, StreamState};
use higuma_model::spec::Zone;
use higuma_model::{
    Admission, Check, ClusterId, DEFAULT_QUOTA_BYTES, Document, Key, Kind, Labels, Loopback,
    Operation, Owner, Precondition, Received, Refusal, Rejection, RequestId, Resource, Role,
    Snapshot, Terms, Timestamp, Transaction, ZoneRevocations, owned_by,
};
use higuma_store::{Consistency, Store, WriteError};
use serde_json::{Map, Value};
use tokio::sync::watch;

pub(crate) use insights::keep as keep_insights;
pub(crate) use leases::keep as keep_leases;
pub(crate) use metrics::ZonesCollector;
pub(crate) use reports::Reports;
#[cfg(test)]
pub(crate) use revocations::revoke;
pub(crate) use routes::router;
use streams::Streams;
pub(crate) use streams::{Open, with_own_cas};

/// Rounds when another node writes the same at the same time: the second finds it.
const MAX_ROUNDS: u32 = 3;

/// One node's end of all zones.
#[derive(Clone)]
pub(crate) struct Endpoint {
    pub(crate) store: Store,
    streams: Streams,
    pub(crate) reports: Reports,
    /// `--state-quota`, in bytes.
    pub(crate) quota: u64,
}

impl Endpoint {
    pub(crate) fn new(store: Store) -> Self {
        let streams = Streams::new(store.node());
        let reports = Reports::new(store.clone(), streams.clone());
        Self { store, streams, reports, quota: DEFAULT_QUOTA_BYTES }
    }

    /// Rejects a batch that grows a zone's resources beyond half of the quota.
    fn check_share(&self, zone: &str, batch: &Received) -> Result<(), InboxError> {
        let (state, share) = (self.store.snapshot(), self.quota / 2);
        let size = |resource: &Resource| resource.size() as u64;
        let added: u64 = batch.upserts.iter().map(size).sum();
        if state.bytes() + added <= share {
            return Ok(());
        }
        let keys = batch.upserts.iter().map(|resource| &resource.key).chain(&batch.removed);
        let replaced = BTreeSet::from_iter(keys).into_iter().filter_map(|key| state.get(key));
        let growth = added.saturating_sub(replaced.map(|resource| size(resource)).sum());
        if growth == 0 || owned_by(&state, zone).map(size).sum::<u64>() + growth <= share {
            return Ok(());
        }
        Err(InboxError::Refused(format!(
            "zone {zone} would store more than {share} bytes at the global, half of its \
             --state-quota: remove proxies from the zone, or raise the quota"
        )))
    }

    /// The streams of zones that are open at this node, as they change.
    pub(crate) fn streams(&self) -> watch::Receiver<Open> {
        self.streams.watch()
    }

    async fn known(&self) -> Result<Arc<Snapshot>, String> {
        let read = self.store.read(Consistency::Linearizable).await;
        read.map_err(|error| error.to_string())
    }

    /// Why a zone that has no Zone yet can't come in; nothing: now it has one.
    async fn create(&self, snapshot: &Snapshot, zone: &str) -> Result<(), Uncreated> {
        let mut spec = Map::new();
        spec.insert("enabled".to_owned(), Value::Bool(true));
        let document = Document {
            kind: Kind::Zone,
            mesh: String::new(),
            name: zone.to_owned(),
            labels: Labels::new(),
            spec,
        };
        let (id, now) = request_id(snapshot);
        let admission = Admission {
            snapshot,
            role: &Role::Global,
            id,
            now,
            strict: true,
            disable_mtls: false,
            loopback: Loopback::Refused,
        };
        let admitted = match admission.put(document, Some(Precondition::Absent)) {
            Ok(admitted) => admitted,
            Err(Rejection::Precondition { .. }) => return Err(Uncreated::Again),
            Err(why) => return Err(Uncreated::Because(why.to_string())),
        };
        let Some(transaction) = &admitted.transaction else { return Err(Uncreated::Again) };
        match self.store.write(transaction).await {
            Ok(version) => {
                tracing::info!(zone, version, "zone created");
                Ok(())
            }
            Err(WriteError::Refused(Refusal::Demand { .. } | Refusal::Stale { .. })) => {
                Err(Uncreated::Again)
            }
            Err(error) => Err(Uncreated::Because(error.to_string())),
        }
    }
}

/// Why a zone was not created.
enum Uncreated {
    /// The state is not what was looked at: look anew.
    Again,
    Because(String),
}

#[tonic::async_trait]
impl Inbox for Endpoint {
    async fn apply(&self, batch: Batch) -> Result<(), InboxError> {
        let zone = batch.zone().clone();
        let (received, refused) = batch.into_received();
        self.check_share(&zone, &received)?;
        for verdict in refused.iter().take(MAX_VERDICTS) {
            let (kind, name, reason) = (&verdict.r#type, &verdict.name, &verdict.reason);
            tracing::warn!(%zone, kind, name, reason, "the zone sent what can't be used");
        }
        let (position, builds_on) = (received.position, received.builds_on);
        let (upserts, removed) = (received.upserts.len(), received.removed.len());
        let (id, at) = request_id(&self.store.snapshot());
        let transaction = Transaction {
            id,
            at,
            writer: Owner::Global,
            demands: Vec::new(),
            // A zone that was deleted meanwhile leaves nothing behind; the next stream creates it.
            checks: vec![Check::Exists(Key::new(Kind::Zone, "", &zone))],
            operations: vec![Operation::Receive(received)],
            terms: Terms::default(),
        };
        let written = self.store.write(&transaction).await;
        written.map_err(|error| match error {
            WriteError::Refused(Refusal::OtherStore { sent, .. }) => {
                let why = speaks_not(&self.store.snapshot(), &zone, sent);
                InboxError::Refused(why.unwrap_or_else(|| error.to_string()))
            }
            WriteError::Refused(_) | WriteError::TooLarge(_) => {
                InboxError::Refused(error.to_string())
            }
            WriteError::NoLeader(_)
            | WriteError::NoSecretsKey(_)
            | WriteError::Busy(_)
            | WriteError::TooNew { .. }
            | WriteError::Unknown(_) => InboxError::Unavailable(error.to_string()),
        })?;
        tracing::info!(
            %zone,
            version = position.version,
            from = builds_on,
            upserts,
            removed,
            "the zone's own resources are written"
        );
        Ok(())
    }

    async fn proof(&self) -> Option<u64> {
        self.known().await.ok().map(|snapshot| snapshot.version())
    }
}

#[tonic::async_trait]
impl Zones for Endpoint {
    async fn admit(&self, flow: Flow, hello: &Hello) -> Result<(), Denied> {
        let denied = |why: String| Denied { zone: hello.zone.clone(), why };
        let key = Key::new(Kind::Zone, "", &hello.zone);
        for _ in 0..MAX_ROUNDS {
            let snapshot = self.known().await.map_err(denied)?;
            // Older zones name their store by where it stands alone.
            let own = hello.position.filter(|_| flow == Flow::ToGlobal);
            let own = hello.store.or_else(|| own.map(|own| own.cluster));
            if let Some(why) = own.and_then(|own| speaks_not(&snapshot, &hello.zone, own)) {
                return Err(denied(why));
            }
            self.may_stay(hello, &snapshot)?;
            if snapshot.get(&key).is_some() {
                return Ok(());
            }
            match self.create(&snapshot, &hello.zone).await {
                Ok(()) => return Ok(()),
                Err(Uncreated::Again) => {}
                Err(Uncreated::Because(why)) => return Err(denied(why)),
            }
        }
        Err(denied("it is created and deleted at the same time: try again".to_owned()))
    }

    fn may_stay(&self, hello: &Hello, state: &Snapshot) -> Result<(), Denied> {
        let zone = &hello.zone;
        let denied = |why: String| Denied { zone: zone.clone(), why };
        // Where zones need not prove their name, a certificate may be presented under another one.
        if let Some(certificate) = &hello.certificate
            && certificate.zones.iter().map(String::as_str).chain([&**zone]).any(|zone| {
                ZoneRevocations::of(state, zone).covers(&certificate.serial, certificate.begins)
            })
        {
            return Err(denied(format!(
                "its certificate, with serial number {}, is revoked: make a new one, with \
                 `higuma generate cluster-tls --renew --zones {zone}=ADDRESS`, and give it to the zone",
                certificate.serial
            )));
        }
        let Some(resource) = state.get(&Key::new(Kind::Zone, "", zone)) else { return Ok(()) };
        let spec: Zone = resource.decode().map_err(|why| denied(why.to_string()))?;
        if spec.enabled != Some(false) {
            return Ok(());
        }
        Err(denied(format!("it is disabled: apply the Zone {zone} with `enabled: true`")))
    }

    fn observe(&self, event: ZoneEvent) {
        let (zone, stream) = (&event.zone, event.stream);
        match &event.what {
            ZoneStream::Opened(hello) => tracing::info!(
                %zone,
                flow = ?event.flow,
                stream,
                program = hello.version,
                position = hello.position.map(|position| position.version),
                certificate = hello.certificate.as_ref().map(|shown| &shown.serial),
                "stream opened"
            ),
            ZoneStream::Closed => {
                tracing::info!(%zone, flow = ?event.flow, stream, "stream closed");
            }
            ZoneStream::State(StreamState::Fenced(reason)) => {
                tracing::error!(%zone, reason, "the zone does not follow this global");
            }
            ZoneStream::State(state) => tracing::debug!(%zone, ?state, "zone"),
            ZoneStream::Comparable(_) | ZoneStream::Acknowledged(_) => {}
            ZoneStream::Compared(compared) => tracing::info!(
                %zone,
                resources = compared.resources,
                differing = compared.differing,
                first = compared.first,
                "the zone was compared"
            ),
            ZoneStream::Refused(verdicts) => {
                for verdict in verdicts {
                    let (kind, name) = (&verdict.r#type, &verdict.name);
                    tracing::warn!(%zone, kind, name, reason = verdict.reason, "zone refused");
                }
            }
        }
        if self.streams.observe(event) {
            self.reports.keep(&self.streams);
        }
    }

    fn report(&self, report: ZoneReport) {
        self.reports.take(report);
    }
}

/// Why a store does not speak for a zone, and what helps; none: it does, or may begin to.
fn speaks_not(state: &Snapshot, zone: &str, store: ClusterId) -> Option<String> {
    if state.is_replaced(zone, store) {
        return Some(format!(
            "its data folder was given up by `higuma zone replace {zone}`: another control plane has \
             its place. Stop this one"
        ));
    }
    if let Some(other) = state.zone_of(store).filter(|other| &***other != zone) {
        return Some(format!(
            "its data folder is that of zone {other}: start it with --zone {other}, or with an empty \
             --data-dir"
        ));
    }
    state.cursor(zone).filter(|bound| bound.cluster != store).map(|_| {
        format!(
            "it is bound to another store: its control plane has another data folder than the one \
             it joined with. Start it with that one; if that is lost for good, `higuma zone replace \
             {zone}` at the global lets this one take its place"
        )
    })
}

/// That a resource is still what it is in this state.
pub(crate) fn as_seen(state: &Snapshot, key: &Key) -> Check {
    match state.get(key) {
        Some(stored) => Check::Unchanged { key: key.clone(), modified_at: stored.modified_at },
        None => Check::Absent(key.clone()),
    }
}

/// A transaction that applies only if the resources it puts or deletes are unchanged since `state`.
pub(crate) fn compare_and_swap(state: &Snapshot, operations: Vec<Operation>) -> Transaction {
    let checks = operations.iter().filter_map(|operation| match operation {
        Operation::Put(draft) => Some(as_seen(state, &draft.key)),
        Operation::Delete(key) => Some(as_seen(state, key)),
        _ => None,
    });
    let ((id, at), checks) = (request_id(state), checks.collect());
    let (writer, demands, terms) = (Owner::Global, Vec::new(), Terms::default());
    Transaction { id, at, writer, demands, checks, operations, terms }
}

pub(crate) fn request_id(snapshot: &Snapshot) -> (RequestId, Timestamp) {
    let at = now();
    (snapshot.request_id(at, random()), at)
}

/// This node's clock, at the edge: stamps what is written, decides nothing about safety.
pub(crate) fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))
}

/// A number that is not used twice, for ids.
pub(crate) fn random() -> u64 {
    getrandom::u64().expect("invariant: the kernel's random source answers")
}
