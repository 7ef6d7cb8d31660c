//! The conditions `Accepted` and `Converged` of custom resources.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use higuma_model::{Backoff, Key, Timestamp, rfc3339};
use imbl::OrdMap;
use kube::Client;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::api::{Type, items};
use crate::desired::Source;
use crate::import::{Applied, Target};
use crate::objects::Manifest;

/// Range of the interval between checks while a change has not converged.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(25), Duration::from_secs(1));
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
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
        let skipped = self.key.as_ref().and_then(|key| applied.skipped.get(key));
        let [accepted, converged] = match &self.result {
            Err(reason) => [(false, "Rejected", &**reason), (false, "Rejected", "")],
            Ok(version) if *version > applied.version_for(self.key.as_ref()) => {
                [stored, (false, "Pending", &*applied.pending)]
            }
            Ok(_) => match skipped {
                Some(reason) => [stored, (false, "Skipped", &**reason)],
                None => [stored, (true, "Applied", "")],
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

/// Writes the conditions that differ from those of the objects.
pub(crate) async fn report(
    client: &Client,
    target: &dyn Target,
    mut outcomes: watch::Receiver<Outcomes>,
) -> Infallible {
    let new_backoff = || Backoff::new(POLL_INTERVALS.0, POLL_INTERVALS.1);
    // The objects that were patched, as long as the watch still reports their previous version.
    let (mut patched, mut backoff) = (BTreeMap::<Source, Arc<Manifest>>::new(), new_backoff());
    loop {
        let all = outcomes.borrow_and_update().clone();
        patched
            .retain(|source, old| all.get(source).is_some_and(|it| Arc::ptr_eq(&it.manifest, old)));
        let open: Vec<_> = all.iter().filter(|(_, outcome)| !outcome.has_converged()).collect();
        let applied = if open.is_empty() { Default::default() } else { target.applied().await };
        let mut is_waiting = false;
        for (source, outcome) in open {
            let conditions = outcome.conditions(&applied, &now());
            is_waiting |= outcome.result.is_ok();
            if conditions != outcome.manifest.conditions && !patched.contains_key(source) {
                if let Err(error) = patch(client, source, &outcome.manifest, conditions).await {
                    tracing::debug!(error = format!("{error:#}"), "failed to write a status");
                    is_waiting = true;
                    continue;
                }
                patched.insert(source.clone(), outcome.manifest.clone());
            }
        }
        tokio::select! {
            Ok(()) = outcomes.changed() => backoff = new_backoff(),
            () = tokio::time::sleep(backoff.next_delay()), if is_waiting => {}
            else => std::future::pending().await,
        }
    }
}

async fn patch(
    client: &Client,
    (kind, (namespace, name), _): &Source,
    manifest: &Manifest,
    conditions: Value,
) -> anyhow::Result<()> {
    // The UID is a precondition: a new object of the same name must not get this status.
    let body = json!({"metadata": {"uid": manifest.uid}, "status": {"conditions": conditions}});
    let (api, params) = (Type::of(*kind).api(client, namespace), PatchParams::default());
    tokio::time::timeout(REQUEST_TIMEOUT, api.patch_status(name, &params, &Patch::Merge(body)))
        .await??;
    Ok(())
}

pub(crate) fn unix_now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs().cast_signed()
}

fn now() -> String {
    rfc3339(Timestamp(unix_now() * 1000)).replace(".000Z", "Z")
}
