//! The ADS stream of one Envoy: its requests, configuration and acknowledgments.
//!
//! The response body drives the stream. When the connection closes, the stream is dropped, which
//! removes the proxy from the connected set.

mod certificate;
mod pacing;
mod quota;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse,
};
use futures::future::OptionFuture;
use futures::stream::{self, Stream};
use higuma_api::progress::Laggard;
use higuma_meter::Limits;
use higuma_model::{Key, Rejection};
use higuma_serve::{run_blocking, run_on_thread};
use higuma_xds::{
    Dependencies, Footprint, PlanState, Proxy, ProxyKind, Session, Versions, unwritable_log,
};
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tonic::Status;

use crate::progress::skipped::{self, SkipList};
use crate::replica::agents::Agent;
use crate::replica::authn::{AuthnError, DataplaneAuth, Principal, RequestAuth};
use crate::replica::connected::{ConnectedProxy, ConnectionGuard, RegisterError};
use crate::replica::credential::Credential;
use crate::replica::fanout::{Interest, Mailbox, Work, interest};
use crate::replica::handshake::{MAX_LOG_PATH_BYTES, admit, describe, parse_node};
use crate::replica::limits::{Job, Requests, Turn};
use crate::replica::pods;
use crate::replica::removed_meshes::is_mesh_removed;
use crate::replica::verified::{VerifiedProxy, VerifyError};
use crate::view::View;
use crate::zone::{PARTITIONED, Zone, now, random};
use pacing::Pacer;
use quota::{QueuedPlan, TooExpensive};

/// Maximum faults kept per proxy. The first few are enough to diagnose it.
const MAX_FAULTS: usize = 8;

/// Maximum number of log files that a proxy can report as unwritable.
const MAX_UNWRITABLE_LOGS: usize = 64;

/// Timeout for the request that identifies the proxy. Envoy sends it when it opens the stream.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between renewal checks and attempts. A single timer would pause while the machine is
/// suspended and miss the expiry.
const CREDENTIAL_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// What an update of endpoints may take on one of the runtime's workers.
const INLINE_UPDATE: Limits = Limits { memory: 8 << 20, cpu_time: Duration::from_millis(20) };

/// Registration state of a stream's proxy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Registration {
    /// The registrar's write is pending.
    Pending,
    Registered,
    /// The proxy is leaving or was deleted.
    Removed,
}

/// What a stream does next.
enum Step {
    Respond(DeltaDiscoveryResponse),
    Plan(Arc<Turn>),
    Close,
}

/// A stream whose proxy is registered.
pub(crate) struct ProxyStream {
    zone: Arc<Zone>,
    connection: ConnectionGuard,
    proxy: Proxy,
    agent: Arc<Agent>,
    inbound: Requests,
    mailbox: Arc<Mailbox>,
    session: Session,
    plan: PlanState,
    footprint: Footprint,
    pacer: Pacer,
    /// The latest plan, if the pacer let only parts of it through. It keeps what the next can reuse.
    deferred: Option<Box<PlanState>>,
    /// Set while that plan waits for Envoy to load the previous one.
    loading_deadline: Option<Instant>,
    /// Whether Envoy has ever been ready.
    has_listened: bool,
    /// The newer of the versions of the proxy's own resource and its Mesh in the latest plan.
    own_version: Option<u64>,
    queued: Option<QueuedPlan>,
    /// Whether a change may have made the queued plan's reduction unnecessary.
    is_reduction_outdated: bool,
    /// When to send certificates, permissions and endpoints alone, unless a plan has included them.
    urgent_deadline: Option<Instant>,
    /// Whether the latest configuration was withheld, so that `plan` is outdated.
    is_over_quota: bool,
    /// Time of the oldest unacknowledged change.
    unacked_since: Option<Instant>,
    /// The ticks of `credential_timer` that found a change unconfirmed, since the proxy last confirmed one.
    unconfirmed_ticks: u32,
    /// By mesh. Only an egress has more than one.
    credentials: Vec<(Arc<str>, Credential)>,
    credential_timer: Interval,
    verified: Arc<VerifiedProxy>,
    /// The authentication error, in a zone where authentication is optional.
    authn_error: Option<AuthnError>,
    /// An earlier stream has configured the proxy.
    resumed: bool,
    /// See [`ConnectedProxy::starting`].
    starting: bool,
    /// The clock skew warning that was last reported.
    skew: Option<String>,
    /// Whether Envoy's responses have changed the allowed patches, logs or services since the last plan.
    needs_plan: bool,
    applied: Option<Versions>,
    /// A new certificate is withheld because of clock skew.
    withheld: bool,
    registration: Registration,
    faults: Arc<[String]>,
    skipped: Arc<SkipList>,
    out: VecDeque<DeltaDiscoveryResponse>,
}

impl ProxyStream {
    /// Reads the first request and registers the proxy that it identifies. Envoy keeps its current
    /// configuration while this waits.
    pub(crate) async fn open(
        zone: Arc<Zone>,
        mut inbound: Requests,
        auth: RequestAuth,
    ) -> Result<Self, Status> {
        tokio::select! {
            () = zone.stop.cancelled() => return Err(shutting_down()),
            () = zone.start.wait() => {}
        }
        zone.catch_up().await.map_err(Status::unavailable)?;
        let first = tokio::time::timeout(FIRST_REQUEST_TIMEOUT, inbound.message()).await;
        let first = first
            .map_err(|_| Status::deadline_exceeded("timed out waiting for the first request"))??;
        let first = first
            .ok_or_else(|| Status::invalid_argument("stream closed before the first request"))?;
        let node = first.node.as_ref();
        let node = node.ok_or_else(|| Status::invalid_argument("the first request has no node"))?;
        let (document, instance) = parse_node(node)?;
        inbound.caller().record_rejection(&zone, &document);
        let key = document.key();
        let verified =
            VerifiedProxy::verify(&zone, &auth, &document).map_err(|error| match error {
                VerifyError::Unauthenticated(error) => {
                    Status::unauthenticated(error.with_hint(&key))
                }
                VerifyError::Invalid(violations) => {
                    Status::invalid_argument(Rejection::Invalid(violations).to_string())
                }
                VerifyError::Pod(error) => Status::unavailable(error.to_string()),
            })?;
        let document = verified.document().unpack();
        admit(&zone, &document)?;
        let claims = zone.admit(&verified, &instance).map_err(register_status)?;
        inbound.charge_proxy(&key)?;
        inbound.charge_storage(&document)?;
        let resumed = !first.initial_resource_versions.is_empty();
        let starting = !resumed || was_starting(&zone, &key);
        let mut proxy = ConnectedProxy::verified(random(), instance, verified.clone(), now());
        proxy.starting = starting;
        let connection = zone.connected.register(proxy, &claims).map_err(register_status)?;
        tracing::info!(proxy = %key, "proxy connected");
        inbound.connected(&key);
        inbound.require({
            let zone = zone.clone();
            let verified = verified.clone();
            move || is_authorized(&zone, verified.principal())
        });
        let proxy = describe(node, key, &zone);
        let mut stream = Self {
            mailbox: zone.fanout.join(&proxy.key, connection.stream()),
            footprint: quota::footprint(&zone, &proxy, inbound.caller()),
            agent: zone.agents.join(&proxy, node),
            proxy,
            zone,
            connection,
            inbound,
            session: Session::new(),
            plan: PlanState::default(),
            pacer: Pacer::new(),
            deferred: None,
            loading_deadline: None,
            has_listened: resumed,
            own_version: None,
            queued: None,
            is_reduction_outdated: false,
            urgent_deadline: None,
            is_over_quota: false,
            unacked_since: None,
            unconfirmed_ticks: 0,
            credentials: Vec::new(),
            credential_timer: credential_timer(),
            authn_error: verified.principal().failure().cloned(),
            verified,
            resumed,
            starting,
            skew: None,
            needs_plan: false,
            applied: None,
            withheld: false,
            registration: Registration::Pending,
            faults: Arc::default(),
            skipped: Arc::default(),
            out: VecDeque::new(),
        };
        stream.charge_if_removed()?;
        stream.record_acks();
        stream.handle_request(&first)?;
        Ok(stream)
    }

    /// Returns the responses. An error closes the stream.
    pub(crate) fn into_responses(
        self,
    ) -> impl Stream<Item = Result<DeltaDiscoveryResponse, Status>> {
        // Boxed, because the future would otherwise hold two copies.
        stream::try_unfold(Box::new(self), async |mut stream| {
            loop {
                match stream.next_step().await? {
                    Step::Respond(response) => return Ok(Some((response, stream))),
                    Step::Close => return Ok(None),
                    Step::Plan(turn) => {
                        // The connection runs in this task. If it answered no pings, the agent would reconnect
                        // during every slow plan and never receive one.
                        let plan = move || stream.run_plan(&turn).map(|()| stream);
                        stream = run_on_thread(plan).await?;
                    }
                }
            }
        })
    }

    /// Handles requests, changes and timers until there is a step to take.
    async fn next_step(&mut self) -> Result<Step, Status> {
        loop {
            if let Some(response) = self.out.pop_front() {
                self.zone.metrics.sent(&response.type_url);
                self.agent.on_response();
                self.pace_after_response();
                return Ok(Step::Respond(response));
            }

            let urgent_timer =
                OptionFuture::from(self.urgent_deadline.map(tokio::time::sleep_until));
            let deferral_timer = OptionFuture::from(self.deferral().map(tokio::time::sleep));
            let session_deadline = self.session.deadline().map(Instant::from_std);
            let session_timer = OptionFuture::from(session_deadline.map(tokio::time::sleep_until));
            tokio::select! {
                () = self.zone.stop.cancelled() => {
                    return Err(shutting_down());
                }
                () = self.zone.wait_partitioned() => return Err(Status::unavailable(PARTITIONED)),
                request = self.inbound.message() => match request? {
                    Some(request) => self.handle_request_fairly(request).await?,
                    None => return Ok(Step::Close),
                },
                work = self.mailbox.next() => {
                    // Revoking a token triggers a replan of every proxy that could hold it.
                    if work.plan {
                        self.reauthenticate()?;
                    }
                    self.handle_work(&work).await;
                    // Constant changes must not starve the connection, which runs in this task.
                    if self.out.is_empty() {
                        tokio::task::yield_now().await;
                    }
                }
                turn = quota::next_turn(&mut self.queued) => return Ok(Step::Plan(turn)),
                Some(()) = urgent_timer => self.send_urgent_updates().await,
                Some(()) = deferral_timer => self.request_plan(),
                Some(()) = session_timer => self.record_acks(),
                query = self.agent.next_query() => return Ok(Step::Respond(query)),
                _ = self.credential_timer.tick() => {
                    self.reauthenticate()?;
                    // A superseded stream gets no plans, which would notice that its pod is gone.
                    if !self.connection.is_current() {
                        run_blocking(|| pods::check_current(&self.zone, self.verified.principal()))?;
                    }
                    // An owner that exceeds its rate of changes can keep a registration pending.
                    if self.registration != Registration::Registered {
                        self.inbound.charge_unstored(&self.verified)?;
                    }
                    self.renew()?;
                    if self.proxy.rejected.retry(&self.session) || self.plan.awaits_removals {
                        self.mailbox.plan();
                    }
                    if !self.session.is_current() {
                        self.unconfirmed_ticks += 1;
                        self.record_acks();
                    }
                }
            }
        }
    }

    /// Checks that the credential is still valid and still covers the stored Dataplane. An error closes the stream.
    fn reauthenticate(&mut self) -> Result<(), Status> {
        let (principal, snapshot) = (self.verified.principal(), self.zone.store.snapshot());
        if is_mesh_removed(&snapshot, &self.proxy.key) {
            return Err(Status::unauthenticated(AuthnError::MeshRemoved.to_string()));
        }
        if !principal.covers_stored(&snapshot) {
            return Err(register_status(RegisterError::NotCovered(self.proxy.key.clone())));
        }
        let (Some(credential), None) = (principal.credential(), &self.authn_error) else {
            return Ok(());
        };
        let Err(error) = credential.check(self.zone.trust(&snapshot), now()) else { return Ok(()) };
        tracing::warn!(proxy = %self.proxy.key, %error, "proxy token is no longer valid");
        let error = AuthnError::from(error);
        if self.zone.auth == DataplaneAuth::Required {
            return Err(Status::unauthenticated(error.with_hint(&self.proxy.key)));
        }
        self.authn_error = Some(error);
        // The next plan reports the fault.
        self.mailbox.plan();
        Ok(())
    }

    /// Handles a request so that a flood of them starves no other stream.
    async fn handle_request_fairly(
        &mut self,
        request: DeltaDiscoveryRequest,
    ) -> Result<(), Status> {
        if self.inbound.is_expensive(&request) {
            let _turn = self.zone.limits.planners.turn(Job::Update, self.plan_owner()).await;
            run_blocking(|| self.handle_request(&request))?;
        } else {
            self.handle_request(&request)?;
        }

        if self.out.is_empty() {
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    fn handle_request(&mut self, request: &DeltaDiscoveryRequest) -> Result<(), Status> {
        if self.agent.on_request(request) {
            return Ok(());
        }
        if let Some(error) = &request.error_detail {
            self.zone.metrics.rejected(&request.type_url);
            self.skip_unwritable_log(&error.message);
        }
        let sent = self.session.on_request(request);
        self.out.extend(sent.map_err(|error| Status::invalid_argument(error.to_string()))?);
        self.inbound.charge_subscriptions(request, &self.session)?;
        self.has_listened = self.has_listened || self.session.are_listeners_warm();
        if self.starting && self.session.accepts_calls(&self.plan) {
            self.starting = false;
            self.connection.mark_listening();
        }
        if self.pacer.is_warming() && !self.session.is_warming() {
            self.pacer.finish_warming();
        }
        self.record_acks();
        Ok(())
    }

    /// Replans without an access log that Envoy cannot open, for which it rejects the whole listener.
    fn skip_unwritable_log(&mut self, error: &str) {
        let paths = &mut self.proxy.unwritable_logs;
        let path = unwritable_log(error).filter(|path| path.len() <= MAX_LOG_PATH_BYTES);
        if path
            .is_some_and(|path| paths.len() < MAX_UNWRITABLE_LOGS && paths.insert(path.to_owned()))
        {
            self.needs_plan = true;
        }
    }

    /// An error closes the stream.
    fn charge_if_removed(&mut self) -> Result<(), Status> {
        if self.registration == Registration::Removed || self.connection.is_leaving() {
            self.inbound.charge_unstored(&self.verified)?;
        }
        Ok(())
    }

    /// Returns the latest view for this proxy.
    fn view(&self) -> Arc<View> {
        self.zone.views.borrow().for_mesh(self.proxy.key.mesh())
    }

    fn is_active(&self) -> bool {
        self.registration == Registration::Registered && self.connection.is_current()
    }

    /// Returns whether the stored resource, which the configuration is built from, is this proxy's. A
    /// replacement with the same name can connect while this proxy drains, also to another replica. The identity
    /// of a leaving pod is no longer updated, so it must not get further certificates.
    fn is_stored_in(&self, view: &View) -> bool {
        self.connection.is_current()
            && !self.connection.is_leaving()
            && self.verified.principal().covers_stored(&view.snapshot)
            && view.snapshot.get(&self.proxy.key).is_some()
    }

    /// Processes pending changes.
    async fn handle_work(&mut self, work: &Work) {
        self.unacked_since = self.unacked_since.or(work.since);
        let is_outdated = self.queued.is_some() || self.deferred.is_some() || self.is_over_quota;
        if work.plan || is_outdated || !self.is_active() {
            return self.request_plan();
        }

        let view = self.view();
        let mut updates = None;
        if !work.evaluates_policies() {
            updates =
                INLINE_UPDATE.run(|| work.updates(&view.world, &self.proxy, &mut self.plan)).ok();
        }
        if updates.is_none() {
            let turn = self.zone.limits.planners.turn(Job::Update, self.plan_owner()).await;
            let update = || work.updates(&view.world, &self.proxy, &mut self.plan);
            updates = run_blocking(|| turn.limits.run(update)).ok();
        }
        drop(view);

        match updates.flatten() {
            Some(updates) if self.footprint.charge_updates(&updates, None).is_ok() => {
                self.out.extend(self.session.on_update(updates, work.until));
                self.record_acks();
            }
            _ => self.request_plan(),
        }
    }

    /// Generates and sends the proxy's configuration. A proxy that is leaving or was deleted keeps its last
    /// configuration until its stream closes.
    fn generate(&mut self, limits: Limits) -> Result<(), TooExpensive> {
        let needed_plan = std::mem::take(&mut self.needs_plan);
        let _reusable = self.deferred.take();
        let view = self.view();
        if !self.is_stored_in(&view) {
            if self.registration == Registration::Registered || self.connection.is_leaving() {
                // The proxy acknowledges no further versions, so stop waiting for it.
                self.registration = Registration::Removed;
                self.zone.acks.remove(self.connection.key(), self.connection.stream());
            }
            return Ok(());
        }
        self.registration = Registration::Registered;
        self.inbound.release_unstored();
        // A pod's identity changes with its Services and labels.
        self.verified = self.connection.verified().unwrap_or_else(|| self.verified.clone());

        // The credential may have been revoked during the wait for a turn. The next work closes the stream.
        if self.reauthenticate().is_err() {
            self.mailbox.plan();
            return Ok(());
        }
        self.zone.metrics.planned();

        let (configured, issue_errors) =
            limits.run(|| self.configure(&view)).map_err(TooExpensive::Interrupted)?;
        if let Err(error) =
            self.footprint.charge_config(&configured.config, self.proxy.reduction.as_ref())
        {
            return Err(TooExpensive::OverQuota {
                reason: error.to_string(),
                rejected: Box::new(configured),
            });
        }
        self.is_over_quota = false;

        if self.start_deferral(&view, &configured.dependencies.state) {
            self.needs_plan = needed_plan;
            self.defer(&view.world, configured);
            self.track_moves();
            return Ok(());
        }
        self.urgent_deadline = None;

        self.skipped =
            skipped::describe(&self.zone.role, &view.snapshot, &configured.problems).into();
        let problems = configured.problems.iter().map(ToString::to_string);
        let problems = problems.chain(self.verified.problems().iter().cloned());
        let authn_error = self.authn_error.as_ref().map(|error| error.with_hint(&self.proxy.key));
        self.skew = self.current_skew();
        let faults =
            authn_error.into_iter().chain(self.skew.clone()).chain(issue_errors).chain(problems);
        self.faults = faults.take(MAX_FAULTS).collect();
        let state = &configured.dependencies.state;
        self.pacer.record(self.plan.drained_policy_weight(state), state.outbound_count());
        self.update_interest(&view, configured.dependencies);
        self.out.extend(self.session.on_config(configured.config, view.world.versions()));
        self.record_acks();
        Ok(())
    }

    /// Subscribes to the configuration's dependencies, and replans if any changed before the
    /// subscription.
    fn update_interest(&mut self, view: &Arc<View>, depends: Dependencies) {
        self.plan = depends.state;
        let key = &self.proxy.key;
        let interest = interest(key, self.proxy.bind_outbounds, depends.services.clone());
        let is_per_service = matches!(interest, Interest::Services(_));
        if !self.zone.fanout.set_interest(key, self.connection.stream(), interest) {
            return;
        }
        let latest = self.view();
        let same = if is_per_service {
            latest.world.services_unchanged(&depends.services, &view.world)
        } else {
            Arc::ptr_eq(&latest, view)
        };
        if !same {
            self.mailbox.plan();
        }
    }

    /// Sends an egress the new servers of an external service when they are due, and replans once it has them.
    fn track_moves(&mut self) {
        self.out.extend(self.session.on_time(Instant::now().into_std()));
        if self.proxy.kind == ProxyKind::Egress
            && self.proxy.moves.update(&self.plan, self.deferred.as_deref(), &self.session)
        {
            self.mailbox.plan();
        }
    }

    /// Publishes the proxy's acknowledged version and faults.
    fn record_acks(&mut self) {
        self.track_moves();

        // Otherwise a mesh with many unusable external services would cause a plan for each.
        if self.proxy.kind == ProxyKind::Egress && self.session.is_bisecting() {
            return;
        }

        if self.needs_plan || self.proxy.update(&self.plan, &self.session) {
            self.needs_plan = true;
            return self.mailbox.plan();
        }
        let is_current =
            self.session.is_current() && self.queued.is_none() && self.deferred.is_none();
        if is_current && let Some(unacked_since) = self.unacked_since.take() {
            self.zone.metrics.acknowledged(unacked_since.elapsed());
        }
        // A superseded stream no longer reports for the proxy, and nothing waits for one that is leaving.
        if self.registration == Registration::Removed
            || !self.connection.is_current()
            || self.connection.is_leaving()
        {
            return;
        }
        let nacks = self.session.nacks();
        self.agent.set_delivery(self.session.is_current(), &nacks, &self.faults);

        let acked = match self.proxy.kind {
            ProxyKind::Egress => self.proxy.moves.applied_versions(),
            ProxyKind::Sidecar | ProxyKind::Ingress => self.session.acked_version(),
        };
        if self.session.is_current() || acked != self.applied {
            self.unconfirmed_ticks = 0;
        }
        let faults = if nacks.is_empty() && self.unconfirmed_ticks > 1 {
            [Laggard::STALLED.to_owned()].into_iter().chain(self.faults.iter().cloned()).collect()
        } else if nacks.is_empty() {
            self.faults.clone()
        } else {
            let rejections =
                nacks.iter().map(|nack| format!("{}: rejected: {}", nack.name, nack.error));
            rejections.chain(self.faults.iter().cloned()).take(MAX_FAULTS).collect()
        };
        let (key, stream) = (&self.proxy.key, self.connection.stream());
        // A version is not in effect until each of its patches has been tried.
        if self.proxy.patches.is_settled(&self.plan) {
            self.applied = acked;
        }
        self.zone.acks.record(key, stream, self.applied, &faults, &self.skipped);
    }
}

impl Drop for ProxyStream {
    fn drop(&mut self) {
        let (key, stream) = (self.connection.key(), self.connection.stream());
        self.zone.fanout.leave(key, stream);
        self.zone.acks.remove(key, stream);
        self.zone.agents.leave(&self.agent);
        tracing::info!(proxy = %self.proxy.key, "proxy disconnected");
    }
}

/// Returns false if [`ProxyStream::reauthenticate`] would close the stream.
fn is_authorized(zone: &Zone, principal: &Principal) -> bool {
    let snapshot = zone.store.snapshot();
    let required = principal.credential().filter(|_| zone.auth == DataplaneAuth::Required);
    let is_valid =
        required.is_none_or(|credential| credential.check(zone.trust(&snapshot), now()).is_ok());
    is_valid && principal.covers_stored(&snapshot) && !is_mesh_removed(&snapshot, principal.key())
}

/// Returns whether a proxy's earlier stream, at any replica, closed before its Envoy was listening.
fn was_starting(zone: &Zone, key: &Key) -> bool {
    zone.store.snapshot().get(key).is_some_and(|stored| stored.is_starting())
}

fn credential_timer() -> Interval {
    let first = higuma_serve::coarse_deadline(CREDENTIAL_CHECK_INTERVAL);
    let mut timer = tokio::time::interval_at(first, CREDENTIAL_CHECK_INTERVAL);
    timer.set_missed_tick_behavior(MissedTickBehavior::Skip);
    timer
}

fn register_status(error: RegisterError) -> Status {
    match error {
        RegisterError::Full(_) => Status::resource_exhausted(error.to_string()),
        RegisterError::Degraded => Status::unavailable(error.to_string()),
        _ => Status::already_exists(error.to_string()),
    }
}

fn shutting_down() -> Status {
    Status::unavailable("the control plane is shutting down")
}
