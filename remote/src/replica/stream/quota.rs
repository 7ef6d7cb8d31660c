//! Keeps the configuration of a stream's proxy within the quotas of its owners.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use higuma_meter::Interrupted;
use higuma_model::{Account, Metric, QuotaScope, quota_remedy};
use higuma_serve::run_blocking;
use higuma_xds::{Footprint, Proxy, ProxyConfig, ProxyKind, Reduction, Versions, World};
use tokio::time::Instant;
use tonic::Status;

use super::ProxyStream;
use crate::replica::limits::{Caller, Job, PlanOwner, Turn};
use crate::replica::pods;
use crate::zone::Zone;

/// How long certificates, permissions and endpoints wait for the rest of the configuration.
const MAX_URGENT_DELAY: Duration = Duration::from_secs(1);

/// Returns the footprint of a new stream. Ingresses and egresses belong to the administrators.
pub(super) fn footprint(zone: &Zone, proxy: &Proxy, caller: &Caller) -> Footprint {
    let mut accounts = Vec::new();
    if proxy.kind == ProxyKind::Sidecar {
        let owner = zone.role.owner();
        accounts.extend(caller.account(owner.clone()));
        accounts.push(Account { owner, scope: QuotaScope::Mesh, name: proxy.key.mesh().into() });
    }
    Footprint::new(&zone.views.borrow().world, &accounts)
}

/// A plan that waits for its turn. Meanwhile, the stream handles requests and sends urgent updates.
pub(super) struct QueuedPlan {
    turn: BoxFuture<'static, Arc<Turn>>,
    job: Job,
    reduction: Option<Reduction>,
}

/// Waits for the turn of the queued plan, if there is one. Cancel safe.
pub(super) async fn next_turn(queued: &mut Option<QueuedPlan>) -> Arc<Turn> {
    match queued {
        Some(queued) => queued.turn.as_mut().await,
        None => pending().await,
    }
}

/// Why a configuration was not sent.
pub(super) enum TooExpensive {
    Interrupted(Interrupted),
    OverQuota { reason: String, rejected: Box<ProxyConfig> },
}

impl ProxyStream {
    pub(super) fn plan_owner(&self) -> PlanOwner {
        let mesh = self.proxy.key.mesh();
        let limit = self.zone.quotas.limit(QuotaScope::Mesh, mesh, Metric::Planning);
        PlanOwner {
            mesh: mesh.to_owned(),
            name: self.inbound.caller().client.to_string(),
            max_memory: limit.filter(|_| self.proxy.kind == ProxyKind::Sidecar),
        }
    }

    /// Schedules the generation of the proxy's whole configuration.
    pub(super) fn request_plan(&mut self) {
        self.urgent_deadline.get_or_insert_with(|| Instant::now() + MAX_URGENT_DELAY);

        match &self.queued {
            None => self.enqueue(Job::Plan, None),
            Some(queued) => self.is_reduction_outdated |= queued.reduction.is_some(),
        }
    }

    fn enqueue(&mut self, job: Job, reduction: Option<Reduction>) {
        let turn = Box::pin(self.zone.limits.planners.turn(job, self.plan_owner()));
        self.queued = Some(QueuedPlan { turn, job, reduction });
    }

    /// Runs the queued plan. If that is too expensive, queues one with higher limits or fewer policies.
    /// An error closes the stream.
    pub(super) fn run_plan(&mut self, turn: &Turn) -> Result<(), Status> {
        let Some(QueuedPlan { job, reduction, .. }) = self.queued.take() else { return Ok(()) };
        let in_effect = std::mem::replace(&mut self.proxy.reduction, reduction);

        pods::check_current(&self.zone, self.verified.principal())?;
        if self.connection.is_withdrawn() {
            return Err(Status::unavailable(
                "the pod has changed, so the proxy must register again",
            ));
        }
        if let Err(error) = self.generate(turn.limits) {
            let tried = std::mem::replace(&mut self.proxy.reduction, in_effect);
            match error {
                TooExpensive::Interrupted(_) if job == Job::Plan => {
                    self.enqueue(Job::SlowPlan, tried)
                }
                TooExpensive::Interrupted(error) => {
                    self.reduce(tried.as_ref(), &explain(error, &self.plan_owner()), None);
                }
                TooExpensive::OverQuota { reason, rejected } => {
                    self.reduce(tried.as_ref(), &reason, Some(&rejected));
                }
            }
        }

        if self.queued.is_none() && std::mem::take(&mut self.is_reduction_outdated) {
            self.request_plan();
        }
        self.charge_if_removed()
    }

    /// Sends certificates, permissions and endpoints ahead of a plan that is slow or does not fit. Other owners decide
    /// how many outbounds a proxy has, and must not be able to delay a denial or a failover. This confirms no version.
    pub(super) async fn send_urgent_updates(&mut self) {
        self.urgent_deadline = None;
        if !self.resumed && !self.is_active() {
            return;
        }

        let turn = self.zone.limits.planners.turn(Job::Update, self.plan_owner()).await;
        let view = self.view();
        if !self.is_stored_in(&view) {
            return;
        }

        run_blocking(|| {
            self.send_certificates(&view);
            for compute in [World::permissions, World::all_endpoints] {
                if let Ok(updates) =
                    turn.limits.run(|| compute(&view.world, &self.proxy, &self.plan))
                    && self
                        .footprint
                        .charge_updates(&updates, self.proxy.reduction.as_ref())
                        .is_ok()
                {
                    self.out.extend(self.session.on_update(updates, Versions::default()));
                }
            }
        });
    }

    /// Queues a plan that skips more policies than were `tried`. If there are none, the proxy keeps what it has and
    /// confirms no newer version.
    fn reduce(&mut self, tried: Option<&Reduction>, reason: &str, rejected: Option<&ProxyConfig>) {
        if let Some(next) = Reduction::next(tried, reason.to_owned(), rejected) {
            return self.enqueue(Job::Plan, Some(next));
        }

        self.is_over_quota = true;
        self.faults = [format!("its new configuration is rejected, because {reason}")].into();
        self.record_acks();
    }
}

fn explain(error: Interrupted, owner: &PlanOwner) -> String {
    let reason = format!("configuring one proxy {error}: simplify its policies");
    match error {
        Interrupted::Memory(_) => {
            format!(
                "{reason}, or else {}",
                quota_remedy(QuotaScope::Mesh, &owner.mesh, Metric::Planning)
            )
        }
        Interrupted::CpuTime(_) | Interrupted::Canceled => reason,
    }
}
