//! One Envoy's ADS stream: what it asks, what it is to run, what it confirms.
//!
//! Driven by whoever polls its responses: when the connection ends, the value is dropped and with
//! it the proxy's presence.

mod certificate;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse,
};
use higuma_model::{Kind, Rejection};
use higuma_xds::{Depends, Endpoints, Proxy, ProxyKind, Session, configure};
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tonic::Status;

use crate::replica::credential::Credential;
use crate::replica::fanout::{Mailbox, Sees, Work, sees};
use crate::replica::introduction::{BIND_OUTBOUNDS_KEY, METRICS_KEY, admit, introduced, text};
use crate::replica::limits::Requests;
use crate::replica::live::{LiveProxy, Presence, Taken};
use crate::replica::proof::{DataplaneAuth, Shown, Unproven};
use crate::replica::verified::{Unverified, VerifiedProxy};
use crate::view::View;
use crate::zone::{CUT_OFF, Zone, now, random};

/// Faults that are kept of one proxy; the first ones say what to mend.
const MAX_FAULTS: usize = 8;

/// How long a stream may be open before it says whose it is. Envoy sends its first request with
/// the stream.
const FIRST_REQUEST_LIMIT: Duration = Duration::from_secs(10);

/// Between two looks at whether a certificate is due, and between attempts to renew one. A timer to its
/// end would stand still while the machine sleeps, and the certificate ends all the same.
const CREDENTIAL_LOOK: Duration = Duration::from_secs(30);

/// Whether a stream's proxy is in the state.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Registration {
    /// The registrar is about to write it.
    Awaited,
    Registered,
    /// No longer: it is leaving, or was deleted.
    Gone,
}

/// A stream whose proxy is registered.
pub(crate) struct ProxyStream {
    zone: Arc<Zone>,
    presence: Presence,
    proxy: Proxy,
    inbound: Requests,
    mailbox: Arc<Mailbox>,
    session: Session,
    endpoints: Endpoints,
    /// Since when there is something that the proxy has not acknowledged.
    changed: Option<Instant>,
    credential: Option<Credential>,
    credential_looks: Interval,
    verified: Arc<VerifiedProxy>,
    /// Why it is not authenticated, in a zone where that is optional.
    unproven: Option<Unproven>,
    /// An earlier stream has configured the proxy.
    resumed: bool,
    /// The clock skew warning that was last reported.
    skew: Option<String>,
    /// A new certificate is withheld because of clock skew.
    withheld: bool,
    registration: Registration,
    faults: Arc<[String]>,
    out: VecDeque<DeltaDiscoveryResponse>,
}

impl ProxyStream {
    /// Reads the first request, which names the proxy, and registers it. Envoy goes on with what it has
    /// while that waits.
    pub(crate) async fn open(
        zone: Arc<Zone>,
        mut inbound: Requests,
        shown: Shown,
    ) -> Result<Self, Status> {
        tokio::select! {
            () = zone.stop.cancelled() => return Err(stopping()),
            () = zone.start.begun() => {}
        }
        zone.catch_up().await.map_err(Status::unavailable)?;
        let first = tokio::time::timeout(FIRST_REQUEST_LIMIT, inbound.message()).await;
        let first = first.map_err(|_| Status::deadline_exceeded("no request came"))??;
        let first = first.ok_or_else(|| Status::invalid_argument("no request came"))?;
        let node = first.node.as_ref();
        let node = node.ok_or_else(|| Status::invalid_argument("the first request has no node"))?;
        let (document, instance) = introduced(node)?;
        inbound.caller().record_rejection(&zone, &document);
        let bind_outbounds = text(node, BIND_OUTBOUNDS_KEY).is_some_and(|value| value == "true");
        // Envoy itself connects to it, so it is on the proxy's own host.
        let metrics = text(node, METRICS_KEY).and_then(|at| at.parse::<SocketAddr>().ok());
        let metrics = metrics.filter(|at| at.ip().is_loopback());
        let key = document.key();
        let verified =
            VerifiedProxy::verify(&zone, &shown, &document).map_err(|why| match why {
                Unverified::Unauthenticated(why) => Status::unauthenticated(why.advice(&key)),
                Unverified::Invalid(all) => {
                    Status::invalid_argument(Rejection::Invalid(all).to_string())
                }
            })?;
        admit(&zone, &document)?;
        let addresses = zone.admit(&verified, &instance).map_err(refused)?;
        inbound.charge_storage(&document)?;
        let proxy = LiveProxy::verified(random(), instance, verified.clone(), now());
        let presence = zone.live.enter(proxy, &addresses).map_err(refused)?;
        tracing::info!(proxy = %key, "proxy connected");
        inbound.connected(&key);
        let kind = match key.kind() {
            Kind::ZoneIngress => ProxyKind::Ingress,
            _ => ProxyKind::Sidecar,
        };
        let mut stream = Self {
            mailbox: zone.fanout.join(&key, presence.stream()),
            proxy: Proxy { key, kind, zone: zone.name.clone(), bind_outbounds, metrics },
            zone,
            presence,
            inbound,
            session: Session::new(),
            endpoints: Endpoints::default(),
            changed: None,
            credential: None,
            credential_looks: credential_looks(),
            unproven: verified.principal().failure().cloned(),
            verified,
            resumed: !first.initial_resource_versions.is_empty(),
            skew: None,
            withheld: false,
            registration: Registration::Awaited,
            faults: Arc::default(),
            out: VecDeque::new(),
        };
        stream.note();
        stream.requested(&first)?;
        Ok(stream)
    }

    /// The next response; an error ends the stream.
    pub(crate) async fn next(&mut self) -> Option<Result<DeltaDiscoveryResponse, Status>> {
        loop {
            if let Some(response) = self.out.pop_front() {
                self.zone.metrics.sent(&response.type_url);
                return Some(Ok(response));
            }
            tokio::select! {
                () = self.zone.stop.cancelled() => {
                    return Some(Err(stopping()));
                }
                () = self.zone.cut_off() => return Some(Err(Status::unavailable(CUT_OFF))),
                request = self.inbound.message() => match request {
                    Ok(Some(request)) => {
                        if let Err(status) = self.requested(&request) {
                            return Some(Err(status));
                        }
                    }
                    Ok(None) => return None,
                    Err(status) => return Some(Err(status)),
                },
                work = self.mailbox.next() => {
                    // A token that is revoked is a change of its mesh.
                    if work.plan && let Err(status) = self.prove_again() {
                        return Some(Err(status));
                    }
                    self.work(&work);
                }
                _ = self.credential_looks.tick() => {
                    if let Err(status) = self.prove_again().and_then(|()| self.renew()) {
                        return Some(Err(status));
                    }
                }
            }
        }
    }

    /// Checks that the credential is still valid and still covers the stored Dataplane. An error closes the stream.
    fn prove_again(&mut self) -> Result<(), Status> {
        let (principal, snapshot) = (self.verified.principal(), self.zone.store.snapshot());
        if !principal.covers_stored(&snapshot) {
            return Err(refused(Taken::NotCovered(self.proxy.key.clone())));
        }
        let (Some(proof), None) = (principal.proof(), &self.unproven) else { return Ok(()) };
        let Err(why) = proof.is_good(self.zone.trust(&snapshot), now()) else { return Ok(()) };
        tracing::warn!(proxy = %self.proxy.key, %why, "a proxy's token is no longer valid");
        let why = Unproven::from(why);
        if self.zone.auth == DataplaneAuth::Required {
            return Err(Status::unauthenticated(why.advice(&self.proxy.key)));
        }
        self.unproven = Some(why);
        // Its faults are told with its next plan.
        self.mailbox.plan();
        Ok(())
    }

    fn requested(&mut self, request: &DeltaDiscoveryRequest) -> Result<(), Status> {
        if request.error_detail.is_some() {
            self.zone.metrics.rejected(&request.type_url);
        }
        let sent = self.session.on_request(request);
        self.out.extend(sent.map_err(|error| Status::invalid_argument(error.to_string()))?);
        self.inbound.charge_subscriptions(request, &self.session)?;
        self.note();
        Ok(())
    }

    /// Does what a change asks for.
    fn work(&mut self, work: &Work) {
        self.changed = self.changed.or(work.since);
        let mine = self.registration == Registration::Registered && self.presence.is_current();
        if work.plan || !mine {
            return self.generate();
        }
        let view = self.zone.views.borrow().clone();
        let new = |service| view.world.endpoints(&self.proxy, &self.endpoints, service);
        match work.endpoints.iter().map(new).collect::<Option<Vec<_>>>() {
            Some(changed) => {
                let changed = changed.into_iter().flatten();
                self.out.extend(self.session.on_endpoints(changed, work.until));
                self.note();
            }
            None => self.generate(),
        }
    }

    /// Generates what the proxy is to run now. One that left the state (it is leaving, or was
    /// deleted) keeps what it has until its stream ends.
    fn generate(&mut self) {
        let view = self.zone.views.borrow().clone();
        // Its successor of the same name has come while it drains.
        let succeeded = !self.presence.is_current();
        // The configuration is built from the stored Dataplane, so that must not be another proxy's.
        let foreign = !self.verified.principal().covers_stored(&view.snapshot);
        if succeeded || foreign || view.snapshot.get(&self.proxy.key).is_none() {
            if self.registration == Registration::Registered {
                // It confirms no later version, and nobody is to wait for one.
                self.registration = Registration::Gone;
                self.zone.acks.forget(self.presence.key(), self.presence.stream());
            }
            return;
        }
        self.registration = Registration::Registered;
        self.zone.metrics.planned();
        let (identity, unissued) = self.identity(&view);
        let configured = configure(&view.world, &self.proxy, &identity);
        let problems = configured.problems.iter().map(ToString::to_string);
        let unproven = self.unproven.as_ref().map(|why| why.advice(&self.proxy.key));
        self.skew = self.current_skew();
        let faults = unproven.into_iter().chain(self.skew.clone()).chain(unissued).chain(problems);
        self.faults = faults.take(MAX_FAULTS).collect();
        self.follow(&view, configured.depends);
        self.out.extend(self.session.on_config(configured.config, view.world.versions()));
        self.note();
    }

    /// Has the stream woken by what its configuration depends on. What of that changed before this was known
    /// woke nobody.
    fn follow(&mut self, view: &Arc<View>, depends: Depends) {
        self.endpoints = depends.endpoints;
        let key = &self.proxy.key;
        let sees = sees(key, self.proxy.bind_outbounds, depends.services.clone());
        let sees_services = matches!(sees, Sees::Services(_));
        if !self.zone.fanout.sees(key, self.presence.stream(), sees) {
            return;
        }
        let now = self.zone.views.borrow().clone();
        let same = if sees_services {
            now.world.has_same(&depends.services, &view.world)
        } else {
            Arc::ptr_eq(&now, view)
        };
        if !same {
            self.mailbox.plan();
        }
    }

    /// Notes what is known of the proxy.
    fn note(&mut self) {
        if self.session.is_current()
            && let Some(changed) = self.changed.take()
        {
            self.zone.metrics.acknowledged(changed.elapsed());
        }
        // A stream that another of the same process has followed speaks for the proxy no more.
        if self.registration == Registration::Gone || !self.presence.is_current() {
            return;
        }
        let nacks = self.session.nacks();
        let faults = if nacks.is_empty() {
            self.faults.clone()
        } else {
            let refused =
                nacks.iter().map(|nack| format!("{}: refused: {}", nack.name, nack.error));
            refused.chain(self.faults.iter().cloned()).take(MAX_FAULTS).collect()
        };
        let (key, stream) = (&self.proxy.key, self.presence.stream());
        self.zone.acks.note(key, stream, self.session.acked_version(), &faults);
    }
}

impl Drop for ProxyStream {
    fn drop(&mut self) {
        let (key, stream) = (self.presence.key(), self.presence.stream());
        self.zone.fanout.leave(key, stream);
        self.zone.acks.forget(key, stream);
        tracing::info!(proxy = %self.proxy.key, "proxy disconnected");
    }
}

fn credential_looks() -> Interval {
    let mut looks = tokio::time::interval(CREDENTIAL_LOOK);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    looks
}

fn refused(taken: Taken) -> Status {
    match taken {
        Taken::Full(_) => Status::resource_exhausted(taken.to_string()),
        Taken::Degraded => Status::unavailable(taken.to_string()),
        _ => Status::already_exists(taken.to_string()),
    }
}

fn stopping() -> Status {
    Status::unavailable("the control plane stops")
}
