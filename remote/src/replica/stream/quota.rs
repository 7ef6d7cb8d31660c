//! Keeps the configuration of a stream's proxy within the quotas of its owners.

use higuma_model::{Account, QuotaScope};
use higuma_xds::{
    Footprint, FootprintExceeded, Proxy, ProxyConfig, ProxyKind, Reduction, ResourceType, Versions,
};

use super::ProxyStream;
use crate::replica::limits::Caller;
use crate::view::View;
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

impl ProxyStream {
    /// Like [`configure`](Self::configure), but skips expensive policies if the result does not fit. Returns
    /// `None` if it still does not, and the proxy keeps what it has.
    pub(super) fn configure_within_quota(
        &mut self,
        view: &View,
    ) -> Option<(ProxyConfig, Vec<String>)> {
        self.proxy.reduction = None;
        self.is_over_quota = false;
        loop {
            let (configured, issue_errors) = self.configure(view);
            let reduction = self.proxy.reduction.as_ref();
            let Err(error) = self.footprint.charge_config(&configured.config, reduction) else {
                return Some((configured, issue_errors));
            };

            match &mut self.proxy.reduction {
                None => self.proxy.reduction = Some(Reduction::new(error, &configured)),
                Some(reduction) if !reduction.includes_inbounds => {
                    reduction.includes_inbounds = true
                }
                Some(_) => {
                    self.reject(&configured, &error);
                    return None;
                }
            }
        }
    }

    /// Sends only the certificates and endpoints of a configuration, and confirms no newer version.
    fn reject(&mut self, configured: &ProxyConfig, error: &FootprintExceeded) {
        let mut updates = Vec::new();
        for kind in [ResourceType::Secret, ResourceType::Endpoints] {
            for resource in configured.config.resources(kind).clone() {
                updates.push((kind, resource));
            }
        }
        self.out.extend(self.session.on_update(updates, Versions::default()));

        self.is_over_quota = true;
        self.faults = [format!("its new configuration is rejected, because {error}")].into();
        self.record_acks();
    }
}
