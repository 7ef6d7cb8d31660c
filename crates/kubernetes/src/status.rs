//! The conditions `Accepted` and `Converged` of custom resources.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use higuma_model::{Backoff, Key, Timestamp, rfc3339};
use imbl::OrdMap;
use kube::Client;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use crate::api::{Type, items};
use crate::collection::Collection;
use crate::desired::Source;
use crate::import::{Applied, Target};
use crate::objects::Manifest;

/// Range of the interval between checks while a change has not converged.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(25), Duration::from_secs(1));
/// The interval otherwise. Another change can make a proxy skip a resource that has converged.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_REQUESTS: usize = 16;
/// How long a namespace waits after a batch with a failed request.
const FAILURE_DELAY: Duration = Duration::from_secs(1);
/// Kubernetes allows 32 KiB.
const MAX_MESSAGE_CHARS: usize = 4096;

/// The result of importing one version of an object.
#[derive(Clone)]
pub(crate) struct Outcome {
    pub(crate) manifest: Arc<Manifest>,
    /// The key of its resource, unless the object is invalid.
    pub(crate) key: Option<Key>,
    /// The version of the stored resource, or the reason it was rejected.
    pub(crate) result: Result<u64, String>,
}

pub(crate) type Outcomes = OrdMap<Source, Outcome>;

impl Outcome {
    fn version(&self) -> Option<u64> {
        self.result.as_ref().ok().copied()
    }

    fn condition(&self, name: &str) -> Option<&Value> {
        items(&self.manifest.conditions).iter().find(|condition| condition["type"] == name)
    }

    /// Returns whether this generation has been reported as converged. A proxy that falls behind
    /// later does not undo that.
    fn has_converged(&self) -> bool {
        self.result.is_ok()
            && self.condition("Converged").is_some_and(|condition| {
                condition["status"] == "True"
                    && condition["observedGeneration"] == self.manifest.generation
            })
    }

    /// Returns the conditions, given the result of [`Target::applied`].
    pub(crate) fn conditions(&self, applied: &Applied, now: &str) -> Value {
        let stored = (true, "Stored", "");
        let skipped = self.key.as_ref().and_then(|key| applied.skip_reason(key));
        let scope = match &applied.zone {
            Some(zone) => format!("in effect in zone {zone}; other zones are not checked"),
            None => String::new(),
        };
        let [accepted, converged] = match &self.result {
            Err(reason) => [(false, "Rejected", &**reason), (false, "Rejected", "")],
            Ok(version) if *version > applied.version_for(self.key.as_ref()) => {
                [stored, (false, "Pending", &*applied.pending)]
            }
            Ok(_) => match skipped {
                Some(reason) => [stored, (false, "Skipped", reason)],
                None => [stored, (true, "Applied", &*scope)],
            },
        };
        let conditions = [("Accepted", accepted), ("Converged", converged)];
        let conditions = conditions.map(|(name, (is_true, reason, message))| {
            let status = if is_true { "True" } else { "False" };
            let unchanged = self.condition(name).filter(|known| known["status"] == status);
            json!({
                "type": name,
                "status": status,
                "reason": reason,
                "message": message.chars().take(MAX_MESSAGE_CHARS).collect::<String>(),
                "observedGeneration": self.manifest.generation,
                "lastTransitionTime": unchanged.map_or_else(|| json!(now), |it| it["lastTransitionTime"].clone()),
            })
        });
        conditions.into()
    }
}

/// The stored version that each object's conditions were written for. Its generation is not enough: that changes with
/// labels such as `kuma.io/effect` only if the injector sees the update.
#[derive(Default)]
struct ConfirmedVersions(BTreeMap<Source, Option<u64>>);

impl ConfirmedVersions {
    /// Returns the objects whose conditions may still change. A new leader trusts those that it finds.
    fn open<'a>(&mut self, all: &'a Outcomes, applied: &Applied) -> Vec<(&'a Source, &'a Outcome)> {
        self.0.retain(|source, _| all.contains_key(source));

        let mut open = Vec::new();
        for (source, outcome) in all {
            let confirmed = self.0.entry(source.clone()).or_insert_with(|| outcome.version());
            let is_skipped =
                outcome.key.as_ref().is_some_and(|key| applied.skip_reason(key).is_some());
            if *confirmed != outcome.version() || !outcome.has_converged() || is_skipped {
                open.push((source, outcome));
            }
        }
        open
    }

    /// Records the version of an object that already has the `conditions` that it should have.
    fn record(&mut self, source: &Source, outcome: &Outcome, conditions: &Value) {
        if *conditions == outcome.manifest.conditions {
            self.0.insert(source.clone(), outcome.version());
        }
    }
}

/// Writes the conditions that differ from those of the objects.
pub(crate) async fn report(
    client: &Client,
    target: &dyn Target,
    mut outcomes: watch::Receiver<Outcomes>,
) -> Infallible {
    let new_backoff = || Backoff::new(POLL_INTERVALS.0, POLL_INTERVALS.1);
    let mut backoff = new_backoff();
    // The objects that were patched, as long as the watch still reports their previous version.
    let mut patched = BTreeMap::<Source, Arc<Manifest>>::new();
    let mut confirmed = ConfirmedVersions::default();
    let mut writer = StatusWriter::new(client.clone());
    loop {
        let all = outcomes.borrow_and_update().clone();
        patched
            .retain(|source, old| all.get(source).is_some_and(|it| Arc::ptr_eq(&it.manifest, old)));
        let applied = if all.is_empty() { Applied::default() } else { target.applied().await };

        let mut is_waiting = false;
        let mut updates = BTreeMap::<Arc<str>, Vec<Update>>::new();
        for (source, outcome) in confirmed.open(&all, &applied) {
            let (_, (namespace, _), _) = source;
            is_waiting |= outcome.result.is_ok();
            if writer.busy_namespaces.contains(namespace) || patched.contains_key(source) {
                continue;
            }

            let conditions = outcome.conditions(&applied, &now());
            confirmed.record(source, outcome, &conditions);
            if conditions != outcome.manifest.conditions {
                let update = Update {
                    source: source.clone(),
                    manifest: outcome.manifest.clone(),
                    conditions,
                };
                updates.entry(namespace.clone()).or_default().push(update);
            }
        }
        for (namespace, updates) in updates {
            writer.start(Batch { namespace, updates });
        }

        let delay = if is_waiting { backoff.next_delay() } else { RECHECK_INTERVAL };
        tokio::select! {
            Ok(()) = outcomes.changed() => backoff = new_backoff(),
            Some(written) = writer.next_written() => {
                patched.extend(written.into_iter().map(|update| (update.source, update.manifest)));
            }
            () = tokio::time::sleep(delay) => {}
        }
    }
}

/// New conditions for one version of an object.
struct Update {
    source: Source,
    manifest: Arc<Manifest>,
    conditions: Value,
}

struct Batch {
    namespace: Arc<str>,
    updates: Vec<Update>,
}

/// Writes the statuses of each namespace independently, because a tenant can make the requests for its own slow or fail.
struct StatusWriter {
    client: Client,
    requests: Arc<Semaphore>,
    busy_namespaces: BTreeSet<Arc<str>>,
    /// Each returns the part of its batch that it wrote.
    tasks: JoinSet<Batch>,
}

impl StatusWriter {
    fn new(client: Client) -> Self {
        let requests = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
        Self { client, requests, busy_namespaces: BTreeSet::new(), tasks: JoinSet::new() }
    }

    fn start(&mut self, Batch { namespace, updates }: Batch) {
        let client = self.client.clone();
        let requests = self.requests.clone();
        self.busy_namespaces.insert(namespace.clone());
        self.tasks.spawn(async move {
            let mut written = Vec::new();
            let mut delay = Duration::ZERO;
            for update in updates {
                let _permit = requests.acquire().await;
                match patch(&client, &update).await {
                    Ok(()) => written.push(update),
                    Err(error) => {
                        tracing::debug!(error = format!("{error:#}"), "failed to write a status");
                        delay = FAILURE_DELAY;
                    }
                }
            }

            tokio::time::sleep(delay).await;
            Batch { namespace, updates: written }
        });
    }

    /// Waits until a batch ends, and returns its successful updates. Returns `None` if none is running. Cancel safe.
    async fn next_written(&mut self) -> Option<Vec<Update>> {
        let batch = self.tasks.join_next().await?.expect("invariant: a batch does not panic");
        self.busy_namespaces.remove(&batch.namespace);
        Some(batch.updates)
    }
}

async fn patch(
    client: &Client,
    Update { source, manifest, conditions }: &Update,
) -> anyhow::Result<()> {
    let (kind, (namespace, name), _) = source;
    // The UID is a precondition: a new object of the same name must not get this status.
    let body = json!({"metadata": {"uid": manifest.uid}, "status": {"conditions": conditions}});
    let collection = Collection::new(client, Type::of(*kind), namespace);
    tokio::time::timeout(REQUEST_TIMEOUT, collection.patch_status(name, body)).await??;
    Ok(())
}

pub(crate) fn unix_now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs().cast_signed()
}

fn now() -> String {
    rfc3339(Timestamp(unix_now() * 1000)).replace(".000Z", "Z")
}

#[cfg(test)]
mod tests {
    use higuma_model::Kind;
    use higuma_serve::Json;
    use higuma_serve::axum::Router;

    use super::*;
    use crate::objects::Retained as _;

    #[tokio::test(start_paused = true)]
    async fn stalled_namespace_delays_no_other() {
        let object = || json!({"metadata": {"name": "deny", "uid": "1"}});
        let server: Router = Router::new().fallback(move |uri: http::Uri| async move {
            if uri.path().contains("/evil/") {
                std::future::pending::<()>().await;
            }
            Json(object())
        });

        let mut writer = StatusWriter::new(Client::new(server, "default"));
        for (namespace, count) in [("evil", 100), ("shop", 1)] {
            let update = |_| Update {
                source: (Kind::MeshTimeout, (namespace.into(), "deny".into()), false),
                manifest: Arc::new(
                    Manifest::parse(serde_json::from_value(object()).unwrap()).unwrap(),
                ),
                conditions: Value::Null,
            };
            writer.start(Batch {
                namespace: namespace.into(),
                updates: (0..count).map(update).collect(),
            });
        }

        let written = tokio::time::timeout(REQUEST_TIMEOUT / 2, writer.next_written()).await;
        assert_eq!(written.unwrap().unwrap().len(), 1);
    }

    #[test]
    fn must_converge_again_after_a_new_version_or_a_skip() {
        let conditions = json!([{"type": "Converged", "status": "True", "observedGeneration": 1}]);
        let object = json!({"metadata": {"name": "deny", "uid": "1", "generation": 1}, "status": {"conditions": conditions}});
        let manifest = Arc::new(Manifest::parse(serde_json::from_value(object).unwrap()).unwrap());
        let source = (Kind::MeshTrafficPermission, ("shop".into(), "deny".into()), false);
        let key = Key::new(Kind::MeshTrafficPermission, "default", "deny.shop");
        let stored_at = |version| {
            let outcome =
                Outcome { manifest: manifest.clone(), key: Some(key.clone()), result: Ok(version) };
            Outcomes::unit(source.clone(), outcome)
        };

        let mut applied = Applied::default();
        let mut confirmed = ConfirmedVersions::default();
        assert_eq!(confirmed.open(&stored_at(5), &applied).len(), 0);
        assert_eq!(confirmed.open(&stored_at(6), &applied).len(), 1);

        confirmed.record(&source, &stored_at(6)[&source], &conditions);
        assert_eq!(confirmed.open(&stored_at(6), &applied).len(), 0);

        applied.skipped.insert(key.clone(), "over quota".into());
        assert_eq!(confirmed.open(&stored_at(6), &applied).len(), 1);
    }
}
