//! Traffic from other proxies to the application.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use higuma_model::spec::{Inbound, Selector, Tags};
use higuma_policy::Value;
use higuma_policy::legacy::callers;

use super::{Address, InboundPlan, Sidecar, SkipReason};

impl Sidecar<'_> {
    pub(super) fn inbounds(&mut self) -> Vec<InboundPlan> {
        let mut plans = Vec::new();
        for (index, inbound) in self.dataplane.networking.inbound.iter().enumerate() {
            match self.inbound(index, inbound) {
                Ok(plan) => plans.push(plan),
                Err(reason) => self.report(format!("inbound on port {}: {reason}", inbound.port)),
            }
        }
        plans
    }

    fn inbound(&mut self, index: usize, inbound: &Inbound) -> Result<InboundPlan, SkipReason> {
        let (bind_address, application) = addresses(&self.dataplane.networking.address, inbound)?;
        self.bind(bind_address)?;
        let protocol = inbound.protocol();
        Ok(InboundPlan {
            bind_address,
            application,
            service: inbound.service().to_owned(),
            protocol,
            traffic: self.policies.inbound(index, protocol.is_http()),
            callers: self.callers(&inbound.tags),
            accepts_plaintext: self.mesh.mtls.takes_plain,
        })
    }

    /// Returns the callers permitted for an inbound with these tags, or `None` without mTLS.
    pub(super) fn callers(&self, tags: &Tags) -> Option<Value<Vec<Selector>>> {
        let permissions = self.mesh.permissions.values().map(|policy| &**policy);
        self.mesh.mtls.takes_tls.then(|| callers(permissions, tags))
    }
}

/// Returns the proxy's bind address and the application's address.
fn addresses(proxy: &str, inbound: &Inbound) -> Result<(Address, Address), SkipReason> {
    let parse = |text: &str| {
        text.parse::<IpAddr>().map_err(|_| SkipReason::InvalidAddress(text.to_owned()))
    };
    let host = parse(if inbound.address.is_empty() { proxy } else { &inbound.address })?;
    let bind_address = (host, inbound.port);
    let port = inbound.application_port();
    let service_address = &inbound.service_address;
    let loopback = match host {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::LOCALHOST),
    };
    let loopback = (loopback, port);
    let application = match &**service_address {
        "" if host.is_unspecified() => loopback,
        "" => (host, port),
        service_address => (parse(service_address)?, port),
    };
    match (application == bind_address, service_address.is_empty() && loopback != bind_address) {
        (false, _) => Ok((bind_address, application)),
        // Both use the same port, so the application must be on loopback.
        (true, true) => Ok((bind_address, loopback)),
        (true, false) => Err(SkipReason::SelfLoop),
    }
}
