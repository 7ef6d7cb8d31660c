//! The REST routes of a migration. Any replica serves them, and only to administrators.
//!
//! ```text
//! PUT  /_migration        starts mirroring, or replaces Kuma's address and credentials
//! GET  /_migration        compares both sides
//! POST /_migration/stop   makes the leader delete the mirrors, and then the settings
//! ```

use std::sync::Arc;

use higuma_api::migration::{KumaApi, MAX_LISTED, Migration, StopMode, StopRequest};
use higuma_model::{Check, Key, Kind, Snapshot};
use higuma_rest::{Action, ApiError};
use higuma_serve::axum::Router;
use higuma_serve::axum::extract::rejection::JsonRejection;
use higuma_serve::axum::extract::{DefaultBodyLimit, Json, State};
use higuma_serve::axum::http::StatusCode;
use higuma_serve::axum::routing::{get, post};
use higuma_store::Consistency;
use serde_json::{Value, json};

use crate::client::{KumaClient, KumaError};
use crate::listing::Listing;
use crate::mirroring::{Mirroring, Settings};
use crate::plan::remote_key;

/// Fits a bundle of all public CAs.
const MAX_BODY: usize = 512 << 10;
/// The number of proxies that an error names.
const MAX_NAMED: usize = 5;

type Shared = State<Arc<Mirroring>>;
type Body<T> = Result<Json<T>, JsonRejection>;

impl Mirroring {
    /// Returns the routes, which the caller must protect with authentication.
    pub fn router(self: Arc<Self>) -> Router {
        Router::new()
            .route("/_migration", get(status).put(start))
            .route("/_migration/stop", post(stop))
            .layer(DefaultBodyLimit::max(MAX_BODY))
            .with_state(self)
    }

    async fn current(&self) -> Result<(Arc<Snapshot>, Settings, Check), ApiError> {
        let read = self.store.read(Consistency::Linearizable).await;
        let snapshot = read.map_err(|error| (Action::Admin, error))?;
        let (settings, unchanged) = Settings::read(&snapshot).ok_or_else(|| {
            let detail = format!(
                "zone {} has no migration in progress: start one with `higuma migrate start`",
                self.zone()
            );
            ApiError::new(StatusCode::NOT_FOUND, "No migration", detail)
        })?;
        Ok((snapshot, settings, unchanged))
    }

    async fn save(&self, settings: &Settings, checks: Vec<Check>) -> Result<Json<Value>, ApiError> {
        let version = self.write(checks, vec![settings.put()]).await;
        Ok(Json(json!({"version": version.map_err(|error| (Action::Admin, error))?})))
    }
}

/// Not 503, because no other replica would do better.
fn conflict(detail: impl ToString) -> ApiError {
    ApiError::new(StatusCode::CONFLICT, "Could not change the migration", detail.to_string())
}

async fn start(State(mirroring): Shared, body: Body<KumaApi>) -> Result<Json<Value>, ApiError> {
    let Json(kuma) = body.map_err(|error| ApiError::bad_request(error.body_text()))?;
    let client =
        KumaClient::new(&kuma).map_err(|error| ApiError::bad_request(error.to_string()))?;
    let unusable = |error| conflict(format!("zone {} cannot use Kuma: {error}", mirroring.zone()));
    let listing = Listing::fetch(&client).await.map_err(unusable)?;
    if let Some(mismatch) = listing.mismatch(mirroring.zone()) {
        return Err(conflict(mismatch));
    }
    // Deleting a Dataplane that does not exist shows whether Kuma accepts writes.
    let mesh = listing.meshes.keys().next().ok_or_else(|| conflict("Kuma has no meshes"))?;
    let probe = remote_key(&Key::new(Kind::Dataplane, mesh, "write-access-check"));
    if !listing.proxies.contains_key(&probe) {
        client.delete(&probe).await.map_err(|error| match error {
            KumaError::Status { status: StatusCode::METHOD_NOT_ALLOWED, .. } => conflict(
                "Kuma does not accept Dataplanes at this URL: use the REST API of a universal zone, \
                 not that of a global control plane, a read-only server or Kuma on Kubernetes",
            ),
            error => unusable(error),
        })?;
    }
    let url = kuma.url.clone();
    let response = mirroring.save(&Settings { kuma, stop: None }, Vec::new()).await?;
    tracing::info!(url, "started mirroring with Kuma");
    Ok(response)
}

async fn stop(State(mirroring): Shared, body: Body<StopRequest>) -> Result<Json<Value>, ApiError> {
    let Json(StopRequest { mode }) =
        body.map_err(|error| ApiError::bad_request(error.body_text()))?;
    let (snapshot, Settings { kuma, .. }, unchanged) = mirroring.current().await?;
    if mode != StopMode::Detach {
        let listing = async { Listing::fetch(&mirroring.client(&kuma)?).await }.await;
        let listing = listing.map_err(|error| {
            conflict(format!(
                "{error}. If Kuma is gone permanently, run `higuma migrate abort --force`"
            ))
        })?;
        let names: Vec<_> = listing.instances().map(|(key, _)| key.name()).collect();
        if mode == StopMode::Finish && !names.is_empty() {
            return Err(conflict(format!(
                "Kuma still has {} of this zone's proxies, such as {}: move them first, and delete the \
                 Dataplanes of stopped ones with `kumactl delete dataplane`",
                names.len(),
                names[..names.len().min(MAX_NAMED)].join(", ")
            )));
        }
        if mode == StopMode::Finish && listing.is_unstable {
            return Err(conflict("Kuma's Dataplanes changed while they were read: try again"));
        }
        let is_empty = listing.meshes.is_empty();
        let has_orphans =
            mirroring.compare(snapshot, listing, |sides| sides.plan().has_orphans).await;
        if mode == StopMode::Finish && (is_empty || has_orphans.map_err(conflict)?) {
            return Err(conflict(
                "Kuma seems to have lost its state, so its proxies may still be running: see `higuma \
                 migrate status`",
            ));
        }
    }
    let response = mirroring.save(&Settings { kuma, stop: Some(mode) }, vec![unchanged]).await?;
    tracing::info!(?mode, "stopping mirroring with Kuma");
    Ok(response)
}

async fn status(State(mirroring): Shared) -> Result<Json<Migration>, ApiError> {
    let (_, Settings { kuma, stop }, _) = mirroring.current().await?;
    let mut migration = Migration {
        zone: mirroring.zone().to_owned(),
        kuma_url: kuma.url.clone(),
        stopping: stop.is_some(),
        ..Migration::default()
    };
    if stop == Some(StopMode::Detach) {
        return Ok(Json(migration));
    }
    let listing = match async { Listing::fetch(&mirroring.client(&kuma)?).await }.await {
        Ok(listing) => listing,
        Err(error) => return Ok(Json(Migration { error: Some(error.to_string()), ..migration })),
    };
    migration.federated = listing.is_federated;
    migration.problems.extend(listing.mismatch(mirroring.zone()));
    let compared = mirroring.compare(mirroring.current().await?.0, listing, move |sides| {
        (sides.services(), if stop.is_some() { sides.plan_stop() } else { sides.plan() })
    });
    let (services, plan) = compared.await.map_err(conflict)?;
    migration.services = services;
    migration.pending = plan.pending().take(MAX_LISTED).collect();
    let failures = mirroring.failures().clone();
    let failed = plan.remote.iter().filter_map(|(key, _)| failures.get(key).cloned());
    migration.problems.extend(failed.chain(plan.problems.iter().cloned()).take(MAX_LISTED));
    Ok(Json(migration))
}
