//! Keeps the configuration of a stream's proxy within the quotas of its owners.

use higuma_meter::Interrupted;
use higuma_model::{Account, Metric, QuotaScope, quota_remedy};
use higuma_xds::{Footprint, Proxy, ProxyConfig, ProxyKind, Reduction, ResourceType, Versions};

use super::ProxyStream;
use crate::replica::limits::{Caller, PlanOwner};
use crate::zone::Zone;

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

/// The outcome of one attempt to generate a configuration.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Attempt {
    Finished,
    /// It was too expensive, and the next attempt skips more policies.
    Reduced,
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

    /// Generates and sends the proxy's configuration, without expensive policies if it does not fit otherwise.
    pub(super) async fn generate(&mut self) {
        let zone = self.zone.clone();
        let owner = self.plan_owner();
        self.proxy.reduction = None;
        self.is_over_quota = false;

        loop {
            let result = zone.limits.planners.run(&owner, |limits| self.try_generate(limits)).await;
            let attempt = result.unwrap_or_else(|error| self.reduce(explain(error, &owner), None));
            if attempt == Attempt::Finished {
                return;
            }
        }
    }

    /// Skips further policies. If there are none, the proxy keeps what it has and confirms no newer version. It
    /// gets only the certificates and endpoints of the `rejected` configuration.
    pub(super) fn reduce(&mut self, reason: String, rejected: Option<&ProxyConfig>) -> Attempt {
        if let Some(next) = Reduction::next(self.proxy.reduction.as_ref(), reason.clone(), rejected)
        {
            self.proxy.reduction = Some(next);
            return Attempt::Reduced;
        }

        if let Some(ProxyConfig { config, .. }) = rejected {
            let mut updates = Vec::new();
            for kind in [ResourceType::Secret, ResourceType::Endpoints] {
                for resource in config.resources(kind).clone() {
                    updates.push((kind, resource));
                }
            }
            self.out.extend(self.session.on_update(updates, Versions::default()));
        }

        self.is_over_quota = true;
        self.faults = [format!("its new configuration is rejected, because {reason}")].into();
        self.record_acks();
        Attempt::Finished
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
