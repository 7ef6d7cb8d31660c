//! Relays delta ADS between Envoy and one replica of the zone (ADR 0087).
//!
//! Each stream from Envoy maps to one stream to a replica, so nonces and ACKs pass through
//! unchanged. To change replica or credentials, the agent closes Envoy's stream. Envoy keeps its
//! configuration, reconnects, and states which versions it has.

mod accepted;
mod listeners;
mod queries;
mod socket;
pub(crate) mod wire;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use higuma_model::Capabilities;
use higuma_model::capability::CAPABILITIES_HEADER;
use higuma_model::printable;
use prost::{DecodeError, Message as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::bootstrap::{self, Request, SelectError};
use crate::call::CallError;
use crate::control_plane::{Body, Client, Connection};
use crate::host::DEFAULT_CAPABILITIES;
use crate::ports::Ports;
use crate::redirect::Inbounds;
use crate::scrape::IssuedConfigs;
use crate::status::{Link, Status};
use crate::upstream_limit::{PART_SEPARATOR, ProcessLimits, UpstreamLimiter};
use crate::{Admin, AdminAddress, ControlPlane, lock};
pub(crate) use accepted::{AckTracker, Resources};
use socket::Downstream;
pub(crate) use socket::Sockets;
use wire::Reader;

/// A replica responds on every new stream once the proxy is registered. After this long without a
/// response, the agent looks for another.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout doubles this often, because a busy zone starts a proxy's plan again on each new stream.
const MAX_TIMEOUT_DOUBLINGS: u32 = 4;
/// Envoy reconnects within two seconds. After this long it is hung, and must not be kept online.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long Envoy may take to load the cached configuration before the zone is tried again.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(20);
/// Envoy resets its back-off on any response, so this paces streams that fail right after one.
const MIN_STREAM_INTERVAL: Duration = Duration::from_millis(500);
const HANG_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Relay<'a> {
    pub(crate) control_plane: &'a ControlPlane,
    pub(crate) request: &'a Request,
    pub(crate) status: &'a Status,
    pub(crate) accepted: &'a Mutex<AckTracker>,
    pub(crate) scrapes: &'a IssuedConfigs,
    pub(crate) upstreams: Option<&'a UpstreamLimiter>,
    pub(crate) inbounds: Option<&'a Inbounds>,
    pub(crate) ports: &'a Ports,
    pub(crate) admin: &'a AdminAddress,
    /// Once cancelled, no new stream is opened: it could register a proxy that has left.
    pub(crate) leaving: &'a CancellationToken,
}

/// A stream to a replica. Dropping it closes it.
struct Upstream {
    connection: Arc<Connection>,
    requests: mpsc::Sender<Bytes>,
    responses: Option<Reader>,
}

/// State that outlives a stream.
#[derive(Default)]
struct Session {
    /// Kept open until its successor gets a response, so that the zone never sees the proxy
    /// offline. Nothing is read from it or written to it.
    replaced: Mutex<Option<Upstream>>,
    /// The cached configuration, until it is replayed or the zone accepts or rejects the proxy.
    cached: Mutex<Option<Resources>>,
    /// Whether the replica has responded on the current stream.
    responded: AtomicBool,
    /// How many streams in a row were abandoned for lack of a response.
    silent_streams: AtomicU32,
    /// Whether the inbound listeners were removed since the zone last sent a configuration.
    has_closed_inbounds: AtomicBool,
    /// Services that were logged as having no instances.
    missing: Mutex<BTreeSet<String>>,
    /// The nonce of the response that is being sent in parts, once Envoy has rejected one of them.
    rejected_part: Mutex<Option<String>>,
}

/// The replica to try first or last.
enum Preference {
    Any,
    Prefer(String),
    Avoid(String),
}

/// The reason a stream was closed.
enum CloseReason {
    /// The agent is moving to the replica at this address, or to new credentials.
    Handover(String),
    Envoy,
    /// Envoy has stopped serving. Without a stream it becomes silent, so callers prefer other instances.
    Hung,
    Failed(String),
    Rejected(String),
}

/// Turns Envoy's rejection of a part into one of the whole response, and returns the nonce of that. Other meshes then
/// need not wait while Envoy fails to load the rest.
fn reject_whole(message: &mut Bytes) -> Result<Option<String>, DecodeError> {
    let request = wire::Request::decode(message.clone())?;
    let part_of = request.nonce.split_once(PART_SEPARATOR).filter(|_| request.error.is_some());
    let Some((nonce, _)) = part_of else { return Ok(None) };

    // Of two values for a field, the last counts.
    let amendment = wire::Request { nonce: nonce.to_owned(), ..wire::Request::default() };
    *message = [&message[..], &amendment.encode_to_vec()].concat().into();
    Ok(Some(amendment.nonce))
}

impl From<tonic::Status> for CloseReason {
    fn from(status: tonic::Status) -> Self {
        let reason = printable(status.message()).into_owned();
        match status.code() {
            Code::Unauthenticated | Code::PermissionDenied => Self::Rejected(reason),
            // Other errors may be specific to this replica; the next probe decides.
            _ => Self::Failed(reason),
        }
    }
}

impl From<DecodeError> for CloseReason {
    fn from(error: DecodeError) -> Self {
        Self::Failed(format!("malformed ADS message: {error}"))
    }
}

impl Relay<'_> {
    /// Serves Envoy. `cached` is replayed if the zone is unavailable before it has sent anything.
    pub(crate) async fn run(&self, sockets: &Sockets, cached: Option<Resources>) -> Infallible {
        let (sender, mut streams) = mpsc::channel(1);
        let session = Session { cached: Mutex::new(cached), ..Session::default() };
        let relay = async {
            let mut preference = Preference::Any;
            loop {
                let stream = timeout(RECONNECT_TIMEOUT, streams.recv()).await.ok().flatten();
                lock(&session.replaced).take_if(|_| stream.is_none() || self.status.is_rejected());
                if let Some(downstream) = stream {
                    preference = self.serve(downstream, &session, preference).await;
                }
            }
        };
        tokio::select! {
            never = sockets.serve(sender) => never,
            never = relay => never,
        }
    }

    /// Serves one stream from Envoy, and returns the preference for the next.
    async fn serve(
        &self,
        downstream: Downstream,
        session: &Session,
        preference: Preference,
    ) -> Preference {
        lock(self.accepted).start_stream();
        session.responded.store(false, Relaxed);
        if self.status.is_evicted() && !session.has_closed_inbounds.load(Relaxed) {
            let closed = timeout(REPLAY_TIMEOUT, self.close_inbounds(downstream)).await;
            session.has_closed_inbounds.store(matches!(closed, Ok(Ok(()))), Relaxed);
            return preference;
        }

        let cached =
            lock(&session.cached).take_if(|_| *self.status.link.borrow() != Link::Starting);
        if let Some(cached) = cached.filter(|_| !self.status.is_rejected()) {
            self.replay(downstream, &cached).await;
            return preference;
        }
        let client = self.control_plane.client();
        let selected = if self.status.reconnects_to_leave.load(Relaxed) {
            Some(self.select(&preference).await)
        } else {
            self.leaving.run_until_cancelled(self.select(&preference)).await
        };
        let connection = match selected {
            Some(Ok(connection)) => connection,
            Some(Err(link)) => {
                self.status.set(link);
                return preference;
            }
            None => return preference,
        };
        let (address, opened) = (connection.address.clone(), Instant::now());
        self.status.set(match self.relay(downstream, connection, &client, session).await {
            CloseReason::Handover(next) => return Preference::Prefer(next),
            CloseReason::Rejected(reason) => Link::Rejected(reason),
            _ if self.leaving.is_cancelled() => return preference,
            CloseReason::Envoy => Link::Disconnected("Envoy's ADS stream was closed".to_owned()),
            CloseReason::Hung => Link::Disconnected("Envoy accepts no connections".to_owned()),
            CloseReason::Failed(reason) => Link::Disconnected(format!("{address}: {reason}")),
        });
        tokio::time::sleep_until(opened + MIN_STREAM_INTERVAL).await;
        Preference::Avoid(address)
    }

    async fn select(&self, preference: &Preference) -> Result<Arc<Connection>, Link> {
        let arrange = |addresses: &mut [String]| {
            // A random order spreads the proxies over the replicas.
            addresses.sort_by_cached_key(|address| {
                let later = match preference {
                    Preference::Any => false,
                    Preference::Prefer(first) => address != first,
                    Preference::Avoid(last) => address == last,
                };
                (later, getrandom::u32().unwrap_or_default())
            });
        };
        match bootstrap::select(self.control_plane, self.request, arrange, || {}).await {
            Ok(selection) => Ok(selection.connection),
            Err(SelectError::Rejected(rejection)) => Err(Link::Rejected(rejection.message)),
            Err(SelectError::Retryable(reason)) => Err(Link::Rejected(reason)),
            Err(SelectError::Unavailable(reason)) => Err(Link::Disconnected(reason)),
        }
    }

    async fn relay(
        &self,
        mut envoy: Downstream,
        connection: Arc<Connection>,
        client: &Arc<Client>,
        session: &Session,
    ) -> CloseReason {
        let (requests, body) = wire::channel(None);
        let mut upstream = Upstream { connection, requests, responses: None };
        let Upstream { connection, requests, responses } = &mut upstream;
        let (connection, requests) = (&*connection, &*requests);
        let (queries, answers) = queries::serve(self.admin, self.request.capabilities, requests);
        let to_envoy = async {
            let responses =
                responses.insert(open(connection, body, self.request.capabilities).await?);
            self.forward_responses(
                (responses, requests),
                (&envoy.responses, queries),
                connection,
                session,
            )
            .await
        };
        let handover = self.leaving.run_until_cancelled(async {
            tokio::select! {
                () = self.control_plane.replaced(client) => CloseReason::Handover(connection.address.clone()),
                closed = self.monitor(connection, session) => closed,
            }
        });
        let closed = tokio::select! {
            biased;
            // The replica may be honest, and may already have a new certificate.
            () = connection.revoked() => CloseReason::Handover(connection.address.clone()),
            Some(closed) = handover => closed,
            Err(closed) = self.forward_requests(&mut envoy.requests, requests, session) => closed,
            Err(closed) = to_envoy => closed,
            never = answers => match never {},
            () = self.wait_for_hang() => CloseReason::Hung,
        };
        if matches!(closed, CloseReason::Handover(_)) {
            *lock(&session.replaced) = Some(upstream);
        }
        closed
    }

    /// Resolves once connections wait for an Envoy that does not respond. The kernel completes their handshakes, so an
    /// ingress cannot notice that. Either sign alone can also mean that Envoy is busy.
    async fn wait_for_hang(&self) {
        let Ok(admin) = Admin::new(self.admin) else { return std::future::pending().await };
        loop {
            sleep(HANG_CHECK_INTERVAL).await;
            let waiting = self.ports.waiting_connections();
            if waiting > 0
                && admin.ping().await == Err(CallError::Timeout)
                && self.ports.waiting_connections() >= waiting
            {
                return;
            }
        }
    }

    /// Returns `Ok` if the replica has closed the stream; its response carries the reason.
    async fn forward_requests(
        &self,
        from: &mut Reader,
        to: &mpsc::Sender<Bytes>,
        session: &Session,
    ) -> Result<(), CloseReason> {
        // The first request identifies the proxy, so the agent's own follows it.
        let mut own = lock(self.accepted).request_names();
        loop {
            let mut message = self.receive(from).await?;
            if self.upstreams.is_some()
                && let Some(nonce) = reject_whole(&mut message)?
            {
                *lock(&session.rejected_part) = Some(nonce);
            }

            if to.send(message).await.is_err() {
                return Ok(());
            }
            if let Some(request) = own.take() {
                drop(to.send(request).await);
            }
        }
    }

    async fn forward_responses(
        &self,
        (from, replies): (&mut Reader, &mpsc::Sender<Bytes>),
        (to, queries): (&mpsc::Sender<Bytes>, mpsc::Sender<wire::Response>),
        connection: &Connection,
        session: &Session,
    ) -> Result<Infallible, CloseReason> {
        loop {
            let message = from.next().await?;
            let mut response = wire::Response::decode(message.clone())?;
            if response.type_url == higuma_api::query::AGENT_TYPE_URL {
                // If too many are waiting, this one times out at the zone.
                drop(queries.try_send(response));
                continue;
            }
            if response.type_url == higuma_model::hostname::TYPE_URL {
                let ack = lock(self.accepted).accept_names(response)?;
                drop(replies.send(ack).await);
                continue;
            }
            listeners::log_missing(self.request, &response, &mut lock(&session.missing));
            match listeners::claim(self.ports, &mut response)? {
                // If the replica has closed the stream, the next read reports why.
                Some(nack) => drop(replies.send(nack).await),
                None => self.send_in_parts(to, message, session).await?,
            }
            if !session.responded.swap(true, Relaxed) {
                session.silent_streams.store(0, Relaxed);
                session.has_closed_inbounds.store(false, Relaxed);
                lock(&session.replaced).take();
                lock(&session.cached).take();
                tracing::info!(
                    control_plane = connection.address,
                    "connected to the control plane"
                );
                self.set_connected(connection);
            }
        }
    }

    async fn receive(&self, envoy: &mut Reader) -> Result<Bytes, CloseReason> {
        let mut message = envoy.next().await.map_err(|_| CloseReason::Envoy)?;
        if let Some(certificates) = lock(self.accepted).on_request(&mut message)? {
            self.status.certificates.send_replace(certificates);
        }
        Ok(message)
    }

    /// Sends a response that does not come from the zone, so that no rejection is forwarded.
    async fn send(&self, envoy: &mpsc::Sender<Bytes>, message: Bytes) -> Result<(), CloseReason> {
        self.send_in_parts(envoy, message, &Session::default()).await
    }

    async fn send_in_parts(
        &self,
        envoy: &mpsc::Sender<Bytes>,
        message: Bytes,
        session: &Session,
    ) -> Result<(), CloseReason> {
        let response = wire::Response::decode(message.clone())?;
        self.scrapes.record(&response.type_url, &response.resources)?;
        if let Some(inbounds) = self.inbounds {
            inbounds.record(&response)?;
        }
        if let Some(upstreams) = self.upstreams
            && let Some(limit) = ProcessLimits::inherited()
        {
            upstreams.record(&response)?;
            lock(&session.rejected_part).take();
            for part in upstreams.split(&response, limit) {
                upstreams.wait_until_idle().await;
                // The zone sends the rest again, except for removals.
                if lock(&session.rejected_part).as_ref() == Some(&response.nonce)
                    && response.removed.is_empty()
                {
                    return Ok(());
                }
                self.deliver(envoy, part.encode_to_vec().into()).await?;
            }
        }
        self.deliver(envoy, message).await
    }

    async fn deliver(
        &self,
        envoy: &mpsc::Sender<Bytes>,
        message: Bytes,
    ) -> Result<(), CloseReason> {
        lock(self.accepted).on_response(&message)?;
        envoy.send(message).await.map_err(|_| CloseReason::Envoy)
    }

    fn set_connected(&self, connection: &Connection) {
        let (address, degraded) = (connection.address.clone(), connection.is_degraded());
        self.status.set(Link::Connected { address, degraded });
    }

    /// Probes other replicas while this one is degraded or unresponsive. Resolves when the stream
    /// should close.
    async fn monitor(&self, current: &Arc<Connection>, session: &Session) -> CloseReason {
        let doublings = session.silent_streams.load(Relaxed).min(MAX_TIMEOUT_DOUBLINGS);
        let deadline = Instant::now() + FIRST_RESPONSE_TIMEOUT * (1 << doublings);
        loop {
            sleep(bootstrap::rejection_delay()).await;
            let responded = session.responded.load(Relaxed);
            let silent = !responded && Instant::now() > deadline;
            if responded {
                self.set_connected(current);
            } else if silent {
                let reason = format!("{} has sent no configuration", current.address);
                self.status.set(Link::Disconnected(reason));
                if lock(&session.cached).is_some() {
                    return CloseReason::Failed("no configuration was received".to_owned());
                }
            }
            if !(silent || current.is_degraded() || current.has_failed()) {
                continue;
            }
            match self.select(&Preference::Avoid(current.address.clone())).await {
                Ok(other) if !Arc::ptr_eq(&other, current) && (silent || !other.is_degraded()) => {
                    session.silent_streams.fetch_add(u32::from(silent), Relaxed);
                    return CloseReason::Handover(other.address.clone());
                }
                Err(Link::Rejected(reason)) => return CloseReason::Rejected(reason),
                Ok(_) | Err(_) => {}
            }
        }
    }

    /// Removes the listeners that enforce permissions, which closes their connections after the drain time. An evicted
    /// proxy receives no more permissions, so it would keep serving callers that are denied later.
    async fn close_inbounds(&self, mut envoy: Downstream) -> Result<(), CloseReason> {
        const NONCE: &str = "evicted";
        /// Marks the version of an outbound listener that enforces the permissions of an external service.
        const EXTERNAL_SERVERS: &str = r#""external":["#;

        loop {
            let request = wire::Request::decode(self.receive(&mut envoy.requests).await?)?;
            // Without clusters, Envoy has no listeners and would never ask for any.
            if request.type_url == wire::CLUSTER && request.initial_versions.is_empty() {
                return Ok(());
            }
            if request.type_url != wire::LISTENER {
                continue;
            }
            if request.nonce == NONCE {
                return Ok(());
            }

            let mut removed = Vec::new();
            for (name, version) in request.initial_versions {
                if name.starts_with("inbound:") || version.contains(EXTERNAL_SERVERS) {
                    removed.push(name);
                }
            }
            if removed.is_empty() {
                return Ok(());
            }
            tracing::warn!("the proxy is evicted from the mesh; closing its inbound listeners");
            let response = wire::Response {
                type_url: request.type_url,
                nonce: NONCE.to_owned(),
                removed,
                resources: Vec::new(),
            };
            self.send(&envoy.responses, response.encode_to_vec().into()).await?;
        }
    }

    /// Serves the cached configuration until Envoy is ready.
    async fn replay(&self, mut envoy: Downstream, cached: &Resources) {
        tracing::warn!("the zone is unavailable; starting from the cached configuration");
        let respond = async {
            let mut types = BTreeSet::new();
            for nonce in 0..u64::MAX {
                let request = wire::Request::decode(self.receive(&mut envoy.requests).await?)?;
                let first = types.insert(request.type_url.clone());
                if let Some(mut response) = cached.respond(request, first) {
                    listeners::claim(self.ports, &mut response)?;
                    response.nonce = format!("cache-{nonce}");
                    self.send(&envoy.responses, response.encode_to_vec().into()).await?;
                }
            }
            Ok::<(), CloseReason>(())
        };
        let mut ready = self.status.envoy_ready.subscribe();
        tokio::select! {
            biased;
            _ = respond => {}
            _ = timeout(REPLAY_TIMEOUT, ready.wait_for(|ready| *ready)) => {}
        }
    }
}

async fn open(
    connection: &Connection,
    requests: Body,
    capabilities: Capabilities,
) -> Result<Reader, CloseReason> {
    let response = connection.send(wire::PATH, wire::GRPC, requests).await;
    let response = response.map_err(|error| CloseReason::Failed(error.to_string()))?;
    if let Some(status) = tonic::Status::from_header_map(response.headers()) {
        return Err(status.into());
    }
    if !response.status().is_success() {
        return Err(CloseReason::Failed(format!("the ADS request returned {}", response.status())));
    }

    let refuses_any = capabilities.union(DEFAULT_CAPABILITIES) != capabilities;
    if refuses_any && !response.headers().contains_key(CAPABILITIES_HEADER) {
        let reason = "this control plane would ignore --capabilities; upgrade it first";
        return Err(CloseReason::Failed(reason.to_owned()));
    }
    Ok(Reader::new(response.into_body()))
}
