//! Per-client shares of the proxy port's limits.
//!
//! A request is attributed to a client from its headers, before any of its body is read. That only
//! decides which budget pays for it: `authn` decides what the client may do.

mod caller;
mod planning;
mod requests;
mod storage;
mod throttle;

use std::sync::Arc;

use higuma_model::MAX_RESOURCE_BYTES;
use higuma_rest::ApiError;
use higuma_serve::axum::body::{Body, HttpBody as _, to_bytes};
use higuma_serve::axum::extract::{Request, State};
use higuma_serve::axum::http::StatusCode;
use higuma_serve::axum::middleware::Next;
use higuma_serve::axum::response::Response;
use higuma_serve::{Budget, Turns};

use crate::zone::Zone;
pub(crate) use planning::{Job, PlanOwner, Turn};

pub(crate) use caller::{Caller, SignedCredential};
pub(crate) use requests::Requests;

/// Maximum concurrent unauthenticated requests. They are read only so that the error and `inspect`
/// can name the proxy.
const UNAUTHENTICATED_REQUESTS: usize = 64;

/// Maximum bytes read from an unauthenticated client, and the free allowance of an ADS stream.
/// Envoy's first request lists its extensions, which takes about half of this.
const SMALL_BYTES: usize = 128 << 10;

/// Bytes of request bodies, large ADS messages and unmatched subscriptions, for all clients.
const MEMORY_BYTES: usize = 64 << 20;

/// A mesh leaves an eighth of that memory, which fits the largest message of another.
const MEMORY_RESERVE: usize = 8;

/// A proxy uses one stream. Those that it has replaced stay open until it closes them or their connections time out.
const STREAMS_PER_PROXY: usize = 8;

/// How many ADS messages of up to [`SMALL_BYTES`] are received at a time. The others wait, because a restart makes all
/// proxies send one.
const ARRIVING_PER_CLIENT: usize = 64;
const ARRIVING_PER_GROUP: usize = 512;

/// Minimum charge per request, which also limits the number of requests.
const MIN_CHARGE: usize = 4 << 10;

/// Charged for a body of unknown length. More than any handler reads.
const MAX_CHARGE: usize = 3 * MAX_RESOURCE_BYTES;

/// Budgets shared by the clients of one replica.
pub(crate) struct Limits {
    unauthenticated: Budget,
    streams: Budget,
    streams_by_proxy: Turns,
    arriving_by_client: Turns,
    arriving_by_group: Turns,
    memory: Budget,
    storage: storage::Ledger,
    pub(crate) planners: planning::Planners,
    pub(crate) throttle: throttle::Throttle,
}

impl Limits {
    pub(crate) fn new(streams: usize) -> Self {
        Self {
            unauthenticated: Budget::new(UNAUTHENTICATED_REQUESTS),
            streams: Budget::new(streams),
            streams_by_proxy: Turns::new(STREAMS_PER_PROXY),
            arriving_by_client: Turns::new(ARRIVING_PER_CLIENT),
            arriving_by_group: Turns::new(ARRIVING_PER_GROUP),
            memory: Budget::with_group_reserve(MEMORY_BYTES, MEMORY_RESERVE),
            storage: storage::Ledger::default(),
            planners: planning::Planners::new(),
            throttle: throttle::Throttle::new(),
        }
    }
}

/// Middleware that charges a request's body, CPU time and response to its client, and adds an `Arc<Caller>` extension.
pub(crate) async fn charge(
    State(zone): State<Arc<Zone>>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let (mut parts, body) = request.into_parts();
    let caller = Arc::new(Caller::identify(&zone, &parts).await?);
    let too_busy = || {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "Too many requests", out_of_memory(&caller))
    };
    let acquire = |bytes: usize| {
        let permit = caller.try_acquire(&zone.limits.memory, bytes.max(MIN_CHARGE));
        permit.ok_or_else(too_busy)
    };

    let length = body.size_hint().upper().and_then(|length| usize::try_from(length).ok());
    let bytes = length.unwrap_or(usize::MAX).min(MAX_CHARGE);
    let request_permit = match caller.denial() {
        Some(denial) if bytes > SMALL_BYTES => return Err(denial.into()),
        Some(_) => None,
        None => Some(acquire(bytes)?),
    };

    parts.extensions.insert(caller.clone());
    let response = next.run(Request::from_parts(parts, body));
    let response = zone.limits.throttle.run(caller.payer(), response).await;
    drop(request_permit);

    // A response can repeat the request, and its client can read it slowly.
    let (parts, body) = response.into_parts();
    let mut body = to_bytes(body, MEMORY_BYTES).await.map_err(|_| too_busy())?;
    if body.len() > MIN_CHARGE {
        if let Some(denial) = caller.denial() {
            return Err(denial.into());
        }
        body = acquire(body.len())?.attach(body);
    }
    Ok(Response::from_parts(parts, Body::from(body)))
}

fn out_of_memory(caller: &Caller) -> String {
    format!(
        "{} or its mesh has used its share of the memory for requests; retry later",
        caller.client
    )
}
