//! Traffic from other proxies to the application.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use higuma_model::spec::{Inbound, Selector, Tags};
use higuma_policy::Value;
use higuma_policy::legacy::callers;

use super::{Address, InboundPlan, LeftOut, Sidecar};

impl Sidecar<'_> {
    pub(super) fn inbounds(&mut self) -> Vec<InboundPlan> {
        let mut planned = Vec::new();
        for (at, inbound) in self.dataplane.networking.inbound.iter().enumerate() {
            match self.inbound(at, inbound) {
                Ok(plan) => planned.push(plan),
                Err(why) => self.problem(format!("inbound on port {}: {why}", inbound.port)),
            }
        }
        planned
    }

    fn inbound(&mut self, at: usize, inbound: &Inbound) -> Result<InboundPlan, LeftOut> {
        let (here, application) = addresses(&self.dataplane.networking.address, inbound)?;
        self.bind(here)?;
        let protocol = inbound.protocol();
        Ok(InboundPlan {
            here,
            application,
            service: inbound.service().to_owned(),
            protocol,
            traffic: self.policies.inbound(at, protocol.is_http()),
            callers: self.callers(&inbound.tags),
            takes_plain: self.mesh.mtls.takes_plain,
        })
    }

    /// Who may call an inbound with these tags by mTLS, where that is taken.
    pub(super) fn callers(&self, tags: &Tags) -> Option<Value<Vec<Selector>>> {
        let permissions = self.mesh.permissions.values().map(|policy| &**policy);
        self.mesh.mtls.takes_tls.then(|| callers(permissions, tags))
    }
}

/// Where the proxy listens, and where the application does.
fn addresses(proxy: &str, inbound: &Inbound) -> Result<(Address, Address), LeftOut> {
    let parse =
        |text: &str| text.parse::<IpAddr>().map_err(|_| LeftOut::NoAddress(text.to_owned()));
    let host = parse(if inbound.address.is_empty() { proxy } else { &inbound.address })?;
    let here = (host, inbound.port);
    let port = inbound.application_port();
    let asked = &inbound.service_address;
    let loopback = match host {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::LOCALHOST),
    };
    let loopback = (loopback, port);
    let application = match &**asked {
        "" if host.is_unspecified() => loopback,
        "" => (host, port),
        asked => (parse(asked)?, port),
    };
    match (application == here, asked.is_empty() && loopback != here) {
        (false, _) => Ok((here, application)),
        // The same port on one address: the application has the loopback's.
        (true, true) => Ok((here, loopback)),
        (true, false) => Err(LeftOut::OwnAddress),
    }
}
