//! The REST routes of a migration. Any replica serves them, and only to administrators.
//!
//! ```text
//! PUT  /_migration        starts mirroring, or replaces Kuma's address and credentials
//! GET  /_migration        compares both sides; `?ready=[MESH/]NAME` also checks one instance
//! POST /_migration/stop   makes the leader delete the mirrors, and then the settings
//! ```

use std::sync::Arc;
use std::time::Duration;

use higuma_api::migration::{KumaApi, MAX_LISTED, Migration, StopMode, StopRequest};
use higuma_model::{Check, Key, Kind, Snapshot};
use higuma_rest::{Action, ApiError};
use higuma_serve::axum::Router;
use higuma_serve::axum::extract::rejection::QueryRejection;
use higuma_serve::axum::extract::{DefaultBodyLimit, Query, State};
use higuma_serve::axum::http::StatusCode;
use higuma_serve::axum::routing::{get, post};
use higuma_serve::{Json, JsonRejection};
use higuma_store::Consistency;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::{KumaClient, KumaError};
use crate::listing::{Listing, other_zone};
use crate::mirroring::{Mirroring, Settings};
use crate::plan::remote_key;
use crate::reconcile::confirm_deletions;

/// Fits a bundle of all public CAs.
const MAX_BODY: usize = 512 << 10;
/// The number of proxies that an error names.
const MAX_NAMED: usize = 5;
/// Shorter than the CLI's default timeout, so that it does not blame the zone for a slow Kuma.
const KUMA_TIMEOUT: Duration = Duration::from_secs(7);

#[derive(Deserialize)]
struct StatusQuery {
    ready: Option<String>,
}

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

    async fn list(&self, kuma: &KumaApi) -> Result<Listing, KumaError> {
        let client = self.client(kuma)?;
        client.within(KUMA_TIMEOUT, Listing::fetch(&client)).await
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

/// Lists a Kuma zone, and fails unless it can be mirrored with `zone`.
async fn probe(client: &KumaClient, zone: &str) -> Result<Listing, KumaError> {
    let refuse = |reason: &str| KumaError::Settings(reason.to_owned());
    let listing = Listing::fetch(client).await?;
    if let Some(mismatch) = listing.mismatch(zone) {
        return Err(refuse(&mismatch));
    }
    // Deleting a Dataplane that does not exist shows whether Kuma accepts writes.
    let mesh = listing.meshes.keys().next().ok_or_else(|| refuse("it has no meshes"))?;
    let key = remote_key(&Key::new(Kind::Dataplane, mesh, "write-access-check"));
    if !listing.proxies.contains_key(&key) {
        client.delete(&key).await.map_err(|error| match error {
            KumaError::Status { status: StatusCode::METHOD_NOT_ALLOWED, .. } => refuse(
                "it does not accept Dataplanes at this URL: use the REST API of a universal zone, \
                 not that of a global control plane, a read-only server or Kuma on Kubernetes",
            ),
            error => error,
        })?;
    }
    // Without Dataplanes, the listing does not show the zone's name.
    match client.metadata("config", "/multizone/zone/name").await {
        Some(name) if !name.is_empty() && name != zone => Err(refuse(&other_zone(&name, zone))),
        _ => Ok(listing),
    }
}

async fn start(State(mirroring): Shared, body: Body<KumaApi>) -> Result<Json<Value>, ApiError> {
    let Json(kuma) = body.map_err(|error| ApiError::bad_request(error.to_string()))?;
    let client =
        KumaClient::new(&kuma).map_err(|error| ApiError::bad_request(error.to_string()))?;
    let listing = client.within(KUMA_TIMEOUT, probe(&client, mirroring.zone())).await;
    let listing = listing
        .map_err(|error| conflict(format!("zone {} cannot use Kuma: {error}", mirroring.zone())))?;
    if let Ok((snapshot, current, _)) = mirroring.current().await
        && current.kuma.url != kuma.url
        && mirroring
            .compare(snapshot, listing, |it| it.shares_no_instance())
            .await
            .map_err(conflict)?
    {
        return Err(conflict(format!(
            "{} has none of the proxies that are mirrored from {}: check the URL, or run `higuma \
             migrate abort` first",
            kuma.url, current.kuma.url
        )));
    }
    let url = kuma.url.clone();
    let response = mirroring.save(&Settings { kuma, stop: None }, Vec::new()).await?;
    tracing::info!(url, "started mirroring with Kuma");
    Ok(response)
}

async fn stop(State(mirroring): Shared, body: Body<StopRequest>) -> Result<Json<Value>, ApiError> {
    let Json(StopRequest { mode }) =
        body.map_err(|error| ApiError::bad_request(error.to_string()))?;
    let (snapshot, Settings { kuma, .. }, unchanged) = mirroring.current().await?;
    if mode != StopMode::Detach {
        let listing = mirroring.list(&kuma).await.map_err(|error| {
            conflict(format!(
                "{error}. If Kuma's address or token changed, run `higuma migrate start` again. If it \
                 is gone permanently, run `higuma migrate abort --force`"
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
        let plan = mirroring.compare(snapshot, listing, |it| it.plan()).await.map_err(conflict)?;
        if mode == StopMode::Finish && (is_empty || plan.has_orphans) {
            return Err(conflict(
                "Kuma seems to have lost its state, so its proxies may still be running: see `higuma \
                 migrate status`",
            ));
        }
        let (client, unlisted) = (mirroring.client(&kuma).map_err(conflict)?, plan.unlisted.len());
        if mode == StopMode::Finish
            && confirm_deletions(&client, plan.unlisted).await.len() < unlisted
        {
            return Err(conflict(
                "Kuma has not confirmed that all mirrored proxies are gone: see `higuma migrate status`",
            ));
        }
    }
    let response = mirroring.save(&Settings { kuma, stop: Some(mode) }, vec![unchanged]).await?;
    tracing::info!(?mode, "stopping mirroring with Kuma");
    Ok(response)
}

async fn status(
    State(mirroring): Shared,
    query: Result<Query<StatusQuery>, QueryRejection>,
) -> Result<Json<Migration>, ApiError> {
    let Query(StatusQuery { ready }) = query.map_err(|it| ApiError::bad_request(it.to_string()))?;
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
    let listing = match mirroring.list(&kuma).await {
        Ok(listing) => listing,
        Err(error) => return Ok(Json(Migration { error: Some(error.to_string()), ..migration })),
    };
    migration.federated = listing.is_federated;
    migration.problems.extend(listing.mismatch(mirroring.zone()));
    let compared = mirroring.compare(mirroring.current().await?.0, listing, move |sides| {
        let plan = if stop.is_some() { sides.plan_stop() } else { sides.plan() };
        (sides.services(), ready.map(|instance| sides.is_ready(&instance)), plan)
    });
    let plan;
    (migration.services, migration.ready, plan) = compared.await.map_err(conflict)?;
    let errors = mirroring.leader_errors().await;
    // The errors may predate a recovery, so clients wait for the leader as for any other change.
    let retry = (!errors.is_empty()).then(|| "wait for the zone's leader to retry".to_owned());
    migration.pending = retry.into_iter().chain(plan.pending()).take(MAX_LISTED).collect();
    migration.problems.extend(errors.into_iter().chain(plan.problems).take(MAX_LISTED));
    Ok(Json(migration))
}
