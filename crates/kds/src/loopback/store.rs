//! A minimal in-memory store for KDS tests.

use std::sync::Arc;
use std::time::Duration;

use higuma_model::{Audience, Kind, Owner, Resource, Snapshot};
use tokio::sync::{mpsc, watch};

use crate::Hello;
use crate::batch::Batch;
use crate::inbox::{
    AdmissionError, ClientInbox, Flow, Inbox, InboxError, ZoneEvent, ZoneReport, Zones,
};
use crate::testing::{History, write};

/// A generous timeout that allows for busy machines.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

/// A fake store that also records stream events and reports.
pub(super) struct Store {
    pub(super) state: watch::Sender<Arc<Snapshot>>,
    pub(super) events: mpsc::UnboundedSender<ZoneEvent>,
    pub(super) reports: watch::Sender<Option<ZoneReport>>,
    /// The number of resources in each batch that was applied.
    pub(super) batch_lengths: watch::Sender<Vec<usize>>,
    /// Stream directions that are rejected for all zones.
    pub(super) denied_flows: &'static [Flow],
    /// Whether read index requests succeed.
    pub(super) has_quorum: bool,
}

impl Store {
    pub(super) fn new(state: Arc<Snapshot>) -> (Arc<Self>, mpsc::UnboundedReceiver<ZoneEvent>) {
        let (events, receiver) = mpsc::unbounded_channel();
        let store = Self {
            state: watch::channel(state).0,
            events,
            reports: watch::channel(None).0,
            batch_lengths: watch::Sender::default(),
            denied_flows: &[],
            has_quorum: true,
        };
        (Arc::new(store), receiver)
    }

    pub(super) fn put(&self, kind: Kind, name: &str, owner: Owner, audience: Audience) {
        self.state.send_modify(|state| {
            let mut history = History::from_state(state.clone());
            history.put(kind, name, owner, audience);
            *state = history.latest();
        });
    }

    fn contents(&self) -> Vec<Arc<Resource>> {
        self.state.borrow().iter().cloned().collect()
    }

    pub(super) async fn wait_until(&self, description: &str, done: impl Fn(&Snapshot) -> bool) {
        let mut states = self.state.subscribe();
        let wait = tokio::time::timeout(TIMEOUT, states.wait_for(|state| done(state)));
        assert!(wait.await.is_ok(), "{description}: {:?}", self.contents());
    }
}

#[tonic::async_trait]
impl Inbox for Store {
    async fn apply(&self, batch: Batch) -> Result<(), InboxError> {
        self.batch_lengths.send_modify(|lengths| lengths.push(batch.upserts.len()));
        self.state.send_modify(|state| *state = Arc::new(write(state, &batch)));
        Ok(())
    }

    async fn read_index(&self) -> Option<u64> {
        self.has_quorum.then(|| self.state.borrow().version())
    }
}

#[tonic::async_trait]
impl ClientInbox for Store {
    async fn revoke(&self, _: higuma_model::ZoneRevocations) -> Result<(), InboxError> {
        Ok(())
    }

    async fn recover_owned(&self, owned: Vec<Resource>) -> Result<(), InboxError> {
        self.state.send_modify(|state| {
            let mut next = (**state).clone();
            let modified_at = next.version() + 1;
            for resource in owned {
                next.put(Arc::new(Resource { modified_at, version: modified_at, ..resource }));
            }
            *state = Arc::new(next);
        });
        Ok(())
    }
}

#[tonic::async_trait]
impl Zones for Store {
    async fn admit(&self, flow: Flow, hello: &Hello) -> Result<(), AdmissionError> {
        if self.denied_flows.contains(&flow) {
            return Err(AdmissionError { zone: hello.zone.clone(), reason: "disabled".to_owned() });
        }
        Ok(())
    }

    fn check_admitted(&self, _: &Hello, _: &Snapshot) -> Result<(), AdmissionError> {
        Ok(())
    }

    fn observe(&self, event: ZoneEvent) {
        self.events.send(event).ok();
    }

    fn report(&self, report: ZoneReport) {
        self.reports.send_replace(Some(report));
    }
}
