//! Traffic from the application to services.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use higuma_model::spec::{Outbound, Protocol, SERVICE_TAG, Tags};
use higuma_policy::legacy::{Destination, named_by, ruling_route};
use higuma_policy::{Value, narrowing};

use super::{LeftOut, OutboundPlan, Share, Sidecar};
use crate::names;
use crate::proxy::Problem;
use crate::world::{Held, Subset, tags};

/// Where a service listens by its name, whatever port its instances have.
const NAMED_PORT: u16 = 80;

impl Sidecar<'_> {
    pub(super) fn outbounds(&mut self) -> Vec<OutboundPlan> {
        let mut planned = Vec::new();
        for outbound in &self.dataplane.networking.outbound {
            match self.outbound(outbound) {
                Ok(plan) => planned.push(plan),
                Err(why) => self.problem(format!("outbound on port {}: {why}", outbound.port)),
            }
        }
        planned
    }

    /// One on the address of each host name that a service holds, for applications that call
    /// `http://<service>.mesh/`. An outbound of the document that has the place already keeps it.
    pub(super) fn named_outbounds(&mut self) -> Vec<OutboundPlan> {
        let mut planned = Vec::new();
        // A service without endpoints holds its name for a while, and may still have open connections.
        let holders = self.world.vips().filter_map(|(_, vip)| vip.services.get(self.key.mesh()));
        let present = self.mesh.services().map(|service| &*service.name);
        let services: BTreeSet<&str> = present.chain(holders.map(String::as_str)).collect();
        for service in services {
            for (name, held) in self.world.addresses(self.key.mesh(), service) {
                let address = match held {
                    Held::At(address) => address,
                    Held::By(_) if self.mesh.service(service).is_none() => continue,
                    Held::By(holder) => {
                        self.problem(format!(
                            "{name} leads to service {holder:?}, not to {service:?}: rename one of them"
                        ));
                        continue;
                    }
                };
                if self.bound.contains(&(IpAddr::V4(address), NAMED_PORT)) {
                    continue;
                }
                let outbound = Outbound {
                    port: NAMED_PORT,
                    address: address.to_string(),
                    tags: [(SERVICE_TAG.to_owned(), service.to_owned())].into(),
                };
                match self.outbound(&outbound) {
                    Ok(plan) => planned.push(plan),
                    Err(why) => self.problem(format!("{name}: {why}")),
                }
            }
        }
        planned
    }

    fn outbound(&mut self, outbound: &Outbound) -> Result<OutboundPlan, LeftOut> {
        let text = outbound.bind_address();
        let nowhere = |_| LeftOut::ListensNowhere(text.to_owned());
        let here = (text.parse::<IpAddr>().map_err(nowhere)?, outbound.port);
        let service = outbound.service();
        if service.is_empty() {
            return Err(LeftOut::NoService);
        }
        self.bind(here)?;
        let destinations = self.destinations(outbound);
        let protocol = self.protocol(&destinations);
        Ok(OutboundPlan {
            here,
            service: service.into(),
            asked: names::cluster(service, &narrowing(&outbound.tags)).into(),
            protocol,
            traffic: self.policies.outbound(service, protocol.is_some_and(Protocol::is_http)),
            shares: destinations.map(|all| all.into_iter().map(|to| self.share(to)).collect()),
        })
    }

    /// Where the route that rules this outbound sends traffic. Without one, or with one that says nothing
    /// usable, traffic goes to what the outbound names.
    fn destinations(&mut self, outbound: &Outbound) -> Value<Vec<Destination>> {
        let sources: Vec<&Tags> = tags(self.dataplane).collect();
        let routes = self.mesh.routes.iter().map(|(key, policy)| (key, &**policy));
        let ruled = ruling_route(routes, &sources, outbound.service());
        let Some((key, route)) = ruled else { return named_by(&outbound.tags) };
        route.destinations(&outbound.tags).unwrap_or_else(|why| {
            let service = outbound.service();
            let message = format!("not applied to traffic to {service:?}: {why}");
            self.problems.push(Problem::new(key, message));
            named_by(&outbound.tags)
        })
    }

    /// The protocol that all destinations have in common. One without instances has no say; `None`
    /// without any instance.
    fn protocol(&self, destinations: &[Destination]) -> Option<Protocol> {
        let services = destinations.iter().filter_map(|to| self.mesh.service(&to.service));
        services.filter_map(|service| service.protocol()).min()
    }

    fn share(&mut self, destination: Destination) -> Share {
        let Destination { service, tags, weight } = destination;
        let to = self.subset(&service, &tags);
        for problem in &to.problems {
            if !self.problems.contains(problem) {
                self.problems.push(problem.clone());
            }
        }
        // Between proxies all is HTTP/2 or TLS over TCP, whatever the service speaks.
        Share { traffic: self.policies.outbound(&service, true), to, weight }
    }

    /// What nobody has is there and empty, so requests fail fast until someone has it.
    fn subset(&self, service: &str, tags: &Tags) -> Arc<Subset> {
        match self.mesh.service(service) {
            Some(service) => service.subset(tags),
            None => self.world.nobody(self.key.mesh(), service).subset(tags),
        }
    }
}
