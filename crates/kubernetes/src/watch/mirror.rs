//! The loop that lists and watches one type.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kube::api::DynamicObject;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{REQUEST_TIMEOUT, Watcher, backoff};
use crate::cluster::{Cluster, Entry, Table};
use crate::collection::{Change, Collection, Event, RESPONSE_TIMEOUT, RequestError};
use crate::objects::{ObjectKey, Retained};

/// Interval between attempts to fetch an object that its namespace had no room for.
const OMITTED_INTERVAL: Duration = Duration::from_secs(1);
/// How long a watch must stay up to reset its backoff. A successful list proves nothing, because a
/// role may permit lists but not watches.
pub(super) const STABLE_AFTER: Duration = Duration::from_secs(10);
/// A watch that is silent for this long has no backlog.
const QUIET_PERIOD: Duration = Duration::from_millis(250);
/// Interval between measurements of the lag of a watch that is never silent.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// Mirrors a collection into its table. An object is removed only by an event or a complete list.
pub(super) struct Mirror<T> {
    watcher: Watcher,
    collection: Collection,
    table: Box<SelectTable<T>>,
}

type SelectTable<T> = dyn Fn(&mut Cluster) -> &mut Table<T> + Send + Sync;

/// Where a watch continues.
struct Position {
    /// The UID of the cluster that was listed.
    cluster: Arc<str>,
    resource_version: String,
}

/// The resource version that the API server had at some time.
struct Checkpoint {
    time: Instant,
    resource_version: String,
}

impl Checkpoint {
    fn is_reached(&self, position: &Position) -> bool {
        // Kubernetes 1.35 guarantees that they are increasing integers, as they have always been with etcd.
        match (position.resource_version.parse::<u128>(), self.resource_version.parse::<u128>()) {
            (Ok(reached), Ok(wanted)) => reached >= wanted,
            _ => true,
        }
    }
}

impl<T: Retained> Mirror<T> {
    pub(super) fn new(
        watcher: &Watcher,
        collection: Collection,
        table: impl Fn(&mut Cluster) -> &mut Table<T> + Send + Sync + 'static,
    ) -> Self {
        Self { watcher: watcher.clone(), collection, table: Box::new(table) }
    }

    pub(super) async fn run(self) -> Infallible {
        let kind = self.collection.kind();
        let mut resumable: Option<Position> = None;
        let mut delays = backoff();
        let mut has_warned = false;

        loop {
            self.watcher.lags().begin(kind);
            let position = match resumable.take() {
                Some(position) => Ok(position),
                None => self.list().await,
            };

            let error = match position {
                Ok(mut position) => {
                    let started = Instant::now();
                    let result = self.watch(&mut position).await;
                    if started.elapsed() >= STABLE_AFTER {
                        delays = backoff();
                        has_warned = false;
                    }

                    let Err(error) = result else {
                        resumable = Some(position);
                        continue;
                    };
                    self.watcher.lags().begin(kind);
                    resumable = self.can_resume(&error, &position).await.then_some(position);
                    error
                }
                Err(error) => error,
            };

            // An outage is logged once, by `poll_keys`.
            if matches!(error, RequestError::Status { .. } | RequestError::Invalid(_))
                && !has_warned
            {
                tracing::warn!(kind, %error, "watch failed; retrying");
                has_warned = true;
            }
            if error.is_not_found() {
                // A kind without a definition has no objects.
                self.watcher.lags().end(kind);
            } else if resumable.is_none() {
                self.watcher.lags().fail(kind, error.to_string());
            }
            sleep(delays.next_delay()).await;
        }
    }

    /// Replaces the table.
    async fn list(&self) -> Result<Position, RequestError> {
        let started = Instant::now();
        self.watcher.usage().release_all(self.collection.kind());

        let mut listed = Table::default();
        let mut continue_token = None;
        let resource_version = loop {
            let page = self.collection.list(continue_token).await?;
            for object in page.objects {
                let object = object.map_err(RequestError::Invalid)?;
                listed.set(T::key(&object), self.retain(object));
            }

            continue_token = page.continue_token;
            if continue_token.is_none() {
                break page.resource_version;
            }
        };

        let cluster = self.watcher.uid().await;
        listed.cluster = Some(cluster.clone());
        self.watcher.cluster.send_modify(|state| *(self.table)(state) = listed);
        self.watcher.lags().advance(self.collection.kind(), started);
        Ok(Position { cluster, resource_version })
    }

    /// Applies the events of one watch request, until the API server ends it.
    async fn watch(&self, position: &mut Position) -> Result<(), RequestError> {
        let started = Instant::now();
        let first_version = position.resource_version.clone();
        let result = timeout(RESPONSE_TIMEOUT, self.apply_events(position)).await;
        result.map_err(|elapsed| RequestError::Interrupted(elapsed.into()))??;

        // Resuming before such an object would end the next watch too.
        if position.resource_version == first_version && started.elapsed() < STABLE_AFTER {
            return Err(RequestError::Invalid(anyhow::anyhow!(
                "the API server ended the watch without an event, probably at an object that it cannot encode"
            )));
        }
        Ok(())
    }

    async fn apply_events(&self, position: &mut Position) -> Result<(), RequestError> {
        let kind = self.collection.kind();
        let mut events = self.collection.watch(&position.resource_version).await?;
        let mut fitting = self.fetch_fitting().boxed();
        let mut next_checkpoint = self.fetch_checkpoint().boxed();
        let mut checkpoint: Option<Checkpoint> = None;
        // `None` while the watch has no backlog.
        let mut quiet_at = Some(Instant::now() + QUIET_PERIOD);

        loop {
            // A backlog of events would otherwise occupy the thread.
            tokio::task::coop::consume_budget().await;

            let deadline = quiet_at.unwrap_or_else(|| Instant::now() + RESPONSE_TIMEOUT);
            let event = tokio::select! {
                event = timeout_at(deadline, events.next()) => event,
                object = &mut fitting => {
                    fitting = self.fetch_fitting().boxed();
                    self.set(T::key(&object), self.retain(object));
                    continue;
                }
                fetched = &mut next_checkpoint, if quiet_at.is_some() && checkpoint.is_none() => {
                    next_checkpoint = self.fetch_checkpoint().boxed();
                    checkpoint = fetched;
                    continue;
                }
            };

            match event {
                Ok(event) => {
                    let Some(event) = event? else { return Ok(()) };
                    self.watcher.lags().begin(kind);
                    self.apply(event, position);
                    if let Some(reached) = checkpoint.take_if(|it| it.is_reached(position)) {
                        self.watcher.lags().advance(kind, reached.time);
                    }
                    quiet_at = Some(Instant::now() + QUIET_PERIOD);
                }
                Err(_) if events.has_partial_event() => {
                    quiet_at = Some(Instant::now() + QUIET_PERIOD);
                }
                Err(_) => {
                    self.watcher.lags().end(kind);
                    next_checkpoint = self.fetch_checkpoint().boxed();
                    checkpoint = None;
                    quiet_at = None;
                }
            }
        }
    }

    fn apply(&self, Event { change, object }: Event, position: &mut Position) {
        if let Some(version) = &object.metadata.resource_version {
            position.resource_version.clone_from(version);
        }

        let key = T::key(&object);
        match change {
            Change::Applied => self.set(key, self.retain(object)),
            Change::Deleted => {
                self.watcher.usage().release(self.collection.kind(), &key);
                self.set(key, Entry::Absent);
            }
            Change::Bookmark => {}
        }
    }

    fn set(&self, key: ObjectKey, entry: Entry<T>) {
        self.watcher.cluster.send_if_modified(|state| (self.table)(state).set(key, entry));
    }

    /// Returns what to hold of an object, within the quotas of its namespace.
    fn retain(&self, object: DynamicObject) -> Entry<T> {
        let kind = self.collection.kind();
        let key = T::key(&object);
        let version = object.metadata.resource_version.clone();
        self.watcher.usage().release(kind, &key);

        let Some(item) = T::parse(object) else { return Entry::Absent };
        let Some(cost) = item.cost() else { return Entry::Held(item) };
        let charged =
            self.watcher.usage().charge(&self.watcher.placement, kind, &key, cost, version);
        let Err(error) = charged else { return Entry::Held(item) };

        let (namespace, name) = key;
        tracing::warn!(kind, %namespace, %name, %error, "skipped an object");
        item.into_placeholder(error.to_string())
    }

    /// Waits for an interval, and then returns how far the API server is.
    async fn fetch_checkpoint(&self) -> Option<Checkpoint> {
        sleep(CHECKPOINT_INTERVAL).await;
        let time = Instant::now();
        let fetched = timeout(REQUEST_TIMEOUT, self.collection.latest_version()).await;
        Some(Checkpoint { time, resource_version: fetched.ok()?.ok()? })
    }

    /// Waits until an omitted object fits, and fetches it. If it has changed, the watch delivers it instead.
    async fn fetch_fitting(&self) -> DynamicObject {
        let placement = &self.watcher.placement;
        let next = || self.watcher.usage().next_fitting(placement, self.collection.kind());
        loop {
            if let Some(key @ (namespace, name)) = &next().map(|(key, _)| key) {
                // The key of an EndpointSlice starts with its Service.
                let name = name.rsplit('/').next().unwrap_or(name);
                let collection = self.collection.in_namespace(namespace);
                if let Ok(Ok(object)) = timeout(REQUEST_TIMEOUT, collection.get(name)).await
                    && next() == Some((key.clone(), object.metadata.resource_version.clone()))
                {
                    return object;
                }
            }
            sleep(OMITTED_INTERVAL).await;
        }
    }

    /// Returns whether a failed watch can continue from its resource version instead of listing again:
    /// only its connection broke, and the cluster that was listed still responds.
    ///
    /// During an outage, etcd may have been restored. The API server would then accept the old resource
    /// version and silently wait for it.
    async fn can_resume(&self, error: &RequestError, position: &Position) -> bool {
        if !matches!(error, RequestError::Interrupted(_)) {
            return false;
        }

        match timeout(REQUEST_TIMEOUT, self.watcher.fetch_uid()).await {
            Ok(Ok(uid)) => uid == position.cluster,
            Ok(Err(_)) | Err(_) => false,
        }
    }
}
