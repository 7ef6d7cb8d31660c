//! The loop that lists and watches one type.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kube::api::DynamicObject;
use tokio::time::{Instant, sleep, timeout};

use super::probe::{Probed, has_reached};
use super::{REQUEST_TIMEOUT, Watcher, backoff};
use crate::cluster::{Cluster, Entry, Table};
use crate::collection::{Change, Collection, Event, RESPONSE_TIMEOUT, RequestError};
use crate::objects::{ObjectKey, Retained};

/// Interval between attempts to fetch an object that its namespace had no room for.
const OMITTED_INTERVAL: Duration = Duration::from_secs(1);
/// How long a watch must stay up to reset its backoff. A successful list proves nothing, because a
/// role may permit lists but not watches.
pub(super) const STABLE_AFTER: Duration = Duration::from_secs(10);

/// Mirrors a collection into its table. An object is removed only by an event or a complete list.
pub(super) struct Mirror<T> {
    watcher: Watcher,
    collection: Collection,
    table: Box<SelectTable<T>>,
    /// See [`listing_from_cache`](Self::listing_from_cache).
    probed: Option<Probed>,
}

type SelectTable<T> = dyn Fn(&mut Cluster) -> &mut Table<T> + Send + Sync;

/// Where a watch continues.
struct Position {
    /// The UID of the cluster that was listed.
    cluster: Arc<str>,
    resource_version: String,
}

impl<T: Retained> Mirror<T> {
    pub(super) fn new(
        watcher: &Watcher,
        collection: Collection,
        table: impl Fn(&mut Cluster) -> &mut Table<T> + Send + Sync + 'static,
    ) -> Self {
        Self { watcher: watcher.clone(), collection, table: Box::new(table), probed: None }
    }

    /// Lists from the API server's cache, once that has received a probe.
    ///
    /// For a list from etcd, it decodes all objects. A tenant can create pods that each
    /// take seconds, so that no such list ever ends.
    pub(super) fn listing_from_cache(self, probed: Probed) -> Self {
        Self { probed: Some(probed), ..self }
    }

    pub(super) async fn run(self) -> Infallible {
        let kind = self.collection.kind();
        let mut resumable: Option<Position> = None;
        let mut delays = backoff();
        let mut has_warned = false;
        let mut not_older_than = None;

        loop {
            let position = match resumable.take() {
                Some(position) => Ok(position),
                None => {
                    not_older_than = self.version_to_list(not_older_than).await;
                    self.list(not_older_than.as_deref()).await
                }
            };

            let error = match position {
                Ok(mut position) => {
                    not_older_than = None;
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
                self.watcher.lags().clear_failure(kind);
            } else if resumable.is_none() {
                self.watcher.lags().record_failure(kind, error.to_string());
            }
            sleep(delays.next_delay()).await;
        }
    }

    /// Returns the resource version that the API server's cache must have for a list, or `None` to list from etcd.
    ///
    /// A retry keeps the `previous` one, because a cache that lags steadily never has the latest. Only a restore of
    /// etcd, which lowers the versions, replaces it.
    async fn version_to_list(&self, previous: Option<String>) -> Option<String> {
        let Ok(latest) = self.watcher.probe(self.probed?).await else { return previous };
        let latest = latest?;
        let previous = previous.filter(|previous| has_reached(&latest, previous));
        Some(previous.unwrap_or(latest))
    }

    /// Replaces the table.
    async fn list(&self, not_older_than: Option<&str>) -> Result<Position, RequestError> {
        let kind = self.collection.kind();
        self.watcher.usage().release_all(kind);
        let mut listed = Table::default();
        let add = |object: DynamicObject| {
            listed.set(T::key(&object), self.retain(object));
        };
        let resource_version = match not_older_than {
            Some(version) => self.collection.list_cached(version, add).await?,
            None => self.collection.list(add).await?,
        };

        let cluster = self.watcher.uid().await;
        listed.cluster = Some(cluster.clone());
        self.watcher.cluster.send_modify(|state| *(self.table)(state) = listed);
        self.watcher.lags().clear_failure(kind);

        let position = Position { cluster, resource_version };
        self.publish(&position);
        Ok(position)
    }

    fn publish(&self, position: &Position) {
        self.watcher.positions.send_modify(|positions| {
            positions.insert(self.collection.kind().to_owned(), position.resource_version.clone());
        });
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
        let mut events = self.collection.watch(&position.resource_version).await?;
        let mut fitting = self.fetch_fitting().boxed();
        loop {
            // A backlog of events would otherwise occupy the thread.
            tokio::task::coop::consume_budget().await;

            tokio::select! {
                event = events.next() => {
                    let Some(event) = event? else { return Ok(()) };
                    self.apply(event, position);
                    self.publish(position);
                }
                object = &mut fitting => {
                    fitting = self.fetch_fitting().boxed();
                    self.set(T::key(&object), self.retain(object));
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
