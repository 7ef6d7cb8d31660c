//! The watches that keep a [`Cluster`] up to date.

mod usage;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use futures::future::{BoxFuture, select_all};
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _};
use higuma_model::{Backoff, Kind, Role};
use higuma_serve::Readiness;
use kube::Client;
use kube::api::DynamicObject;
use kube::runtime::watcher::{self, Event};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::api::{self, Type, text};
use crate::cluster::{Cluster, Entry, Table};
use crate::dataplane::PROXY_LABEL;
use crate::lenient::Lenient;
use crate::objects::Retained;
use crate::placement::Placement;
use crate::token::ISSUER_FIELD;
use crate::{crd, manifest};
use usage::Usage;

/// Objects per page of a list. A page is in memory as text, at up to 9 MB for each of a tenant's objects.
const PAGE_SIZE: u32 = 25;
/// Interval between attempts to fetch an object that its namespace had no room for.
const OMITTED_INTERVAL: Duration = Duration::from_secs(1);
const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(3);
/// How long a watch must stay up to reset its backoff. A successful list proves nothing, because a
/// role may permit lists but not watches.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// How long a watch must keep failing to be reported.
const REPORT_AFTER: Duration = Duration::from_secs(10);
/// Interval between requests for the service account keys, which also detect an outage.
const KEYS_INTERVAL: Duration = Duration::from_secs(15);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A key set has a few keys of 500 bytes each.
const MAX_KEYS_BYTES: usize = 256 << 10;
/// The component name in `/ready`.
const COMPONENT: &str = "kubernetes";

/// A control plane's connection to its API server.
#[derive(Clone)]
pub struct Watcher {
    pub(crate) client: Client,
    pub(crate) placement: Arc<Placement>,
    cluster: watch::Sender<Cluster>,
    usage: Arc<Mutex<Usage>>,
    /// By kind.
    failures: Arc<Mutex<BTreeMap<String, WatchFailure>>>,
}

/// The state of a watch that has not caught up since an error.
struct WatchFailure {
    since: Instant,
    last_error: String,
}

impl Watcher {
    /// Loads the credentials. Does not need the API server to be reachable.
    ///
    /// # Errors
    /// Fails if the process has no Kubernetes credentials.
    pub async fn new(placement: Placement) -> anyhow::Result<Self> {
        let (client, cluster) = (api::client().await?, watch::Sender::default());
        Ok(Self {
            client,
            placement: Arc::new(placement),
            cluster,
            usage: Arc::default(),
            failures: Arc::default(),
        })
    }

    pub fn placement(&self) -> &Placement {
        &self.placement
    }

    pub fn cluster(&self) -> watch::Receiver<Cluster> {
        self.cluster.subscribe()
    }

    /// Describes the kinds whose changes do not arrive, if there are any.
    pub fn problem(&self) -> Option<String> {
        let failures = self.failures();
        let mut lasting =
            failures.iter().filter(|(_, failure)| failure.since.elapsed() >= REPORT_AFTER);
        let (kind, failure) = lasting.next()?;
        let others = match lasting.count() {
            0 => String::new(),
            count => format!(" and {count} more kinds"),
        };
        Some(format!(
            "it cannot watch {kind}{others} on Kubernetes, and misses their changes: {}",
            failure.last_error
        ))
    }

    /// Returns whether pods or Services can change, although their watch has failed. A permission may then not
    /// apply to a pod that it selects.
    pub fn misses_workloads(&self) -> bool {
        let has_failed = ["Pod", "Service"].iter().any(|kind| self.failures().contains_key(*kind));
        has_failed && !self.cluster.borrow().is_stale
    }

    /// Watches until `stop`. An outage is noted in `readiness`, and leaves the state as it was.
    pub async fn run(
        self,
        readiness: watch::Sender<Readiness>,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let (all, this) = (watcher::Config::default().page_size(PAGE_SIZE), &self);
        let mut tasks: Vec<BoxFuture<'_, Infallible>> = vec![this.poll_keys(readiness).boxed()];
        if this.placement.role != Role::Global {
            let slices = Type::new("discovery.k8s.io/v1", "EndpointSlice", "endpointslices");
            let proxies = all.clone().labels(PROXY_LABEL);
            tasks.extend([
                this.watch(Type::core("Namespace"), "", all.clone(), |c| &mut c.namespaces).boxed(),
                this.watch(Type::core("Pod"), "", proxies, |c| &mut c.pods).boxed(),
                this.watch(Type::core("Service"), "", all.clone(), |c| &mut c.services).boxed(),
                this.watch(slices, "", all.clone(), |c| &mut c.slices).boxed(),
            ]);
        }
        let mut kinds: Vec<_> = crd::kinds().map(|kind| (kind, "", all.clone())).collect();
        if this.placement.role.check_writable(Kind::Secret).is_ok() {
            let secrets = all.fields(&format!("type={}", manifest::SECRET));
            kinds.push((Kind::Secret, &this.placement.namespace, secrets));
        }
        tasks.extend(kinds.into_iter().map(|(kind, namespace, config)| {
            let watch = this.watch(Type::of(kind), namespace, config, move |cluster| {
                cluster.manifests.entry(kind).or_default()
            });
            watch.boxed()
        }));
        stop.run_until_cancelled(select_all(tasks)).await;
        Ok(())
    }

    /// Mirrors one type into its table. An object is removed only by an event or a complete list.
    async fn watch<T: Retained>(
        &self,
        of: Type,
        namespace: &str,
        config: watcher::Config,
        table: impl Fn(&mut Cluster) -> &mut Table<T> + Send,
    ) -> Infallible {
        let start =
            || watcher::watcher(of.lenient_api(&self.client, namespace), config.clone()).boxed();
        let mut events = start();
        let mut fitting = self.fetch_fitting(&of).boxed();
        let mut listed = Table::default();
        let mut listed_from: Option<Arc<str>> = None;
        let mut watching_since: Option<Instant> = None;
        let mut delays = backoff();
        let mut has_warned = false;

        loop {
            let event = tokio::select! {
                event = events.next() => event.expect("invariant: a watcher never ends"),
                object = &mut fitting, if watching_since.is_some() => {
                    fitting = self.fetch_fitting(&of).boxed();
                    Ok(Event::Apply(Lenient::new(&object)))
                }
            };
            let event = match event {
                Ok(event) => event,
                Err(error) => {
                    if watching_since.take().is_some_and(|since| since.elapsed() >= STABLE_AFTER) {
                        delays = backoff();
                        has_warned = false;
                    }

                    // An outage is logged once, by `poll_keys`.
                    if is_response(&error) && !has_warned {
                        tracing::warn!(kind = of.kind(), %error, "watch failed; retrying");
                        has_warned = true;
                    }

                    let can_resume = self.can_resume(&error, listed_from.as_deref()).await;
                    if !can_resume {
                        self.record_failure(&of, &error);
                    }
                    tokio::time::sleep(delays.next_delay()).await;
                    if can_resume {
                        watching_since = Some(Instant::now());
                    } else {
                        events = start();
                    }
                    continue;
                }
            };

            let (key, entry) = match event {
                Event::Init => {
                    listed = Table::default();
                    watching_since = None;
                    self.usage().release_all(of.kind());
                    continue;
                }
                Event::InitApply(object) => {
                    let object = object.into_object();
                    let key = T::key(&object);
                    listed.set(key, self.retain(&of, object));
                    continue;
                }
                Event::InitDone => {
                    listed_from = Some(self.uid().await);
                    listed.cluster.clone_from(&listed_from);
                    self.cluster.send_modify(|state| *table(state) = std::mem::take(&mut listed));
                    self.failures().remove(of.kind());
                    watching_since = Some(Instant::now());
                    continue;
                }
                Event::Apply(object) => {
                    let object = object.into_object();
                    (T::key(&object), self.retain(&of, object))
                }
                Event::Delete(object) => {
                    let key = T::key(&object.into_object());
                    self.usage().release(of.kind(), &key);
                    (key, Entry::Absent)
                }
            };

            self.cluster.send_if_modified(|state| table(state).set(key, entry));
        }
    }

    fn record_failure(&self, of: &Type, error: &watcher::Error) {
        let mut failures = self.failures();
        // A kind without a definition has no objects.
        if matches!(error, watcher::Error::InitialListFailed(kube::Error::Api(status)) if status.code == 404)
        {
            failures.remove(of.kind());
            return;
        }

        let since = failures.get(of.kind()).map_or_else(Instant::now, |failure| failure.since);
        failures
            .insert(of.kind().to_owned(), WatchFailure { since, last_error: error.to_string() });
    }

    fn failures(&self) -> MutexGuard<'_, BTreeMap<String, WatchFailure>> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns what to hold of an object, within the quotas of its namespace.
    fn retain<T: Retained>(&self, of: &Type, object: DynamicObject) -> Entry<T> {
        let key = T::key(&object);
        let version = object.metadata.resource_version.clone();
        self.usage().release(of.kind(), &key);

        let Some(item) = T::parse(object) else { return Entry::Absent };
        let Some(cost) = item.cost() else { return Entry::Held(item) };
        let Err(error) = self.usage().charge(&self.placement, of.kind(), &key, cost, version)
        else {
            return Entry::Held(item);
        };

        let (namespace, name) = key;
        tracing::warn!(kind = of.kind(), %namespace, %name, %error, "skipped an object");
        item.into_placeholder(error.to_string())
    }

    /// Waits until an omitted object fits, and fetches it. If it has changed, the watch delivers it instead.
    async fn fetch_fitting(&self, of: &Type) -> DynamicObject {
        let next = || self.usage().next_fitting(&self.placement, of.kind());
        loop {
            if let Some(key @ (namespace, name)) = &next().map(|(key, _)| key) {
                // The key of an EndpointSlice starts with its Service.
                let name = name.rsplit('/').next().unwrap_or(name);
                let api = of.lenient_api(&self.client, namespace);
                if let Ok(Ok(object)) = tokio::time::timeout(
                    REQUEST_TIMEOUT,
                    api.get(name).map_ok(Lenient::into_object),
                )
                .await
                    && next() == Some((key.clone(), object.metadata.resource_version.clone()))
                {
                    return object;
                }
            }
            tokio::time::sleep(OMITTED_INTERVAL).await;
        }
    }

    /// Returns whether a failed watch can continue from its resource version instead of listing again:
    /// only its connection broke, and the cluster with the UID `listed_from` still responds.
    ///
    /// During an outage, etcd may have been restored. The API server would then accept the old resource
    /// version and silently wait for it.
    async fn can_resume(&self, error: &watcher::Error, listed_from: Option<&str>) -> bool {
        if !matches!(error, watcher::Error::WatchFailed(kube::Error::ReadEvents(_))) {
            return false;
        }

        match tokio::time::timeout(REQUEST_TIMEOUT, self.fetch_uid()).await {
            Ok(Ok(uid)) => listed_from == Some(&*uid),
            Ok(Err(_)) | Err(_) => false,
        }
    }

    /// Waits until the API server has told which cluster it belongs to.
    async fn uid(&self) -> Arc<str> {
        let mut backoff = backoff();
        loop {
            match tokio::time::timeout(REQUEST_TIMEOUT, self.fetch_uid()).await {
                Ok(Ok(uid)) => return uid,
                Ok(Err(_)) | Err(_) => tokio::time::sleep(backoff.next_delay()).await,
            }
        }
    }

    async fn fetch_uid(&self) -> anyhow::Result<Arc<str>> {
        let namespace = Type::core("Namespace").get(&self.client, "", "kube-system").await?;
        Ok(text(&namespace.context("there is no namespace kube-system")?["metadata"]["uid"]).into())
    }

    async fn fetch_keys(&self) -> anyhow::Result<(Arc<str>, Arc<str>)> {
        let mut keys = self.fetch_json("/openid/v1/jwks").await?;
        let discovery = self.fetch_json("/.well-known/openid-configuration").await?;
        let issuer = discovery["issuer"].as_str().context("the API server names no issuer")?;

        let fields = keys.as_object_mut().context("the key set is not an object")?;
        fields.insert(ISSUER_FIELD.to_owned(), issuer.into());
        Ok((self.fetch_uid().await?, keys.to_string().into()))
    }

    async fn fetch_json(&self, path: &str) -> anyhow::Result<serde_json::Value> {
        let request = http::Request::get(path).body(Vec::new())?;
        let text = self.client.request_text(request).await?;
        anyhow::ensure!(text.len() <= MAX_KEYS_BYTES, "{path} exceeds {MAX_KEYS_BYTES} bytes");
        serde_json::from_str(&text).with_context(|| format!("{path} is not JSON"))
    }

    fn set_stale(&self, is_stale: bool) {
        self.cluster
            .send_if_modified(|state| std::mem::replace(&mut state.is_stale, is_stale) != is_stale);
    }

    async fn poll_keys(&self, readiness: watch::Sender<Readiness>) -> Infallible {
        let mut failures = None;
        loop {
            let fetched = tokio::time::timeout(REQUEST_TIMEOUT, self.fetch_keys()).await;
            let delay = match fetched.context("timed out").and_then(|fetched| fetched) {
                Ok(keys) => {
                    self.cluster.send_if_modified(|state| state.keys.replace(keys) != state.keys);
                    self.set_stale(false);
                    readiness.send_modify(|readiness| readiness.done(COMPONENT));
                    failures = None;
                    KEYS_INTERVAL
                }
                Err(error) => {
                    self.set_stale(true);
                    let reason = format!("the API server is unavailable: {error:#}");
                    readiness.send_modify(|readiness| readiness.note(COMPONENT, &*reason));
                    let start = || {
                        tracing::warn!("{reason}; serving the last known state");
                        backoff()
                    };
                    failures.get_or_insert_with(start).next_delay()
                }
            };
            tokio::time::sleep(delay).await;
        }
    }
}

fn backoff() -> Backoff {
    Backoff::with_jitter(INITIAL_BACKOFF, MAX_BACKOFF, getrandom::u64().unwrap_or_default())
}

fn is_response(error: &watcher::Error) -> bool {
    use watcher::Error::{InitialListFailed, WatchError, WatchFailed, WatchStartFailed};

    let (InitialListFailed(cause) | WatchStartFailed(cause) | WatchFailed(cause)) = error else {
        return matches!(error, WatchError(_));
    };
    matches!(cause, kube::Error::Api(_) | kube::Error::SerdeError(_))
}

#[cfg(test)]
mod tests;
