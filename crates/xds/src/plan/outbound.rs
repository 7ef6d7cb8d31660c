//! Traffic from the application to services.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use higuma_model::spec::{Outbound, Protocol, SERVICE_TAG, Tags};
use higuma_policy::legacy::{Destination, default_destinations, select_route};
use higuma_policy::{Value, subset_tags};

use super::{OutboundPlan, Sidecar, SkipReason, WeightedCluster};
use crate::names;
use crate::proxy::Problem;
use crate::world::{Subset, VipClaim, tags};

/// Port of every VIP listener, regardless of the instances' ports.
const VIP_PORT: u16 = 80;

impl Sidecar<'_> {
    pub(super) fn outbounds(&mut self) -> Vec<OutboundPlan> {
        let mut plans = Vec::new();
        for outbound in &self.dataplane.networking.outbound {
            match self.outbound(outbound) {
                Ok(plan) => plans.push(plan),
                Err(reason) => self.report(format!("outbound on port {}: {reason}", outbound.port)),
            }
        }
        plans
    }

    /// Plans an outbound on each service VIP, for calls to `http://<service>.mesh/`. An explicit
    /// Dataplane outbound on the same address takes precedence.
    pub(super) fn vip_outbounds(&mut self) -> Vec<OutboundPlan> {
        let mut plans = Vec::new();
        // A service without endpoints holds its name for a while, and may still have open connections.
        let owners = self.world.vips().filter_map(|(_, vip)| vip.services.get(self.key.mesh()));
        let present = self.mesh.services().map(|service| &*service.name);
        let services: BTreeSet<&str> = present.chain(owners.map(String::as_str)).collect();
        for service in services {
            for (name, claim) in self.world.vip_claims(self.key.mesh(), service) {
                let address = match claim {
                    VipClaim::Owned(address) => address,
                    VipClaim::TakenBy(_) if self.mesh.service(service).is_none() => continue,
                    VipClaim::TakenBy(owner) => {
                        self.report(format!(
                            "{name} resolves to service {owner:?}, not to {service:?}: \
                             rename one of them"
                        ));
                        continue;
                    }
                };
                if self.bound_addresses.contains(&(IpAddr::V4(address), VIP_PORT)) {
                    continue;
                }
                let outbound = Outbound {
                    port: VIP_PORT,
                    address: address.to_string(),
                    tags: [(SERVICE_TAG.to_owned(), service.to_owned())].into(),
                };
                match self.outbound(&outbound) {
                    Ok(plan) => plans.push(plan),
                    Err(reason) => self.report(format!("{name}: {reason}")),
                }
            }
        }
        plans
    }

    fn outbound(&mut self, outbound: &Outbound) -> Result<OutboundPlan, SkipReason> {
        let text = outbound.bind_address();
        let invalid = |_| SkipReason::InvalidBindAddress(text.to_owned());
        let bind_address = (text.parse::<IpAddr>().map_err(invalid)?, outbound.port);
        let service = outbound.service();
        if service.is_empty() {
            return Err(SkipReason::NoService);
        }
        self.bind(bind_address)?;
        let destinations = self.destinations(outbound);
        let protocol = self.protocol(&destinations);
        Ok(OutboundPlan {
            bind_address,
            service: service.into(),
            default_cluster: names::cluster(service, &subset_tags(&outbound.tags)).into(),
            protocol,
            traffic: self.policies.outbound(service, protocol.is_some_and(Protocol::is_http)),
            clusters: destinations
                .map(|all| all.into_iter().map(|dest| self.weighted_cluster(dest)).collect()),
        })
    }

    /// Returns the destinations of the matching route. Falls back to the outbound's own tags if no
    /// route matches or the route is invalid.
    fn destinations(&mut self, outbound: &Outbound) -> Value<Vec<Destination>> {
        let sources: Vec<&Tags> = tags(self.dataplane).collect();
        let routes = self.mesh.routes.iter().map(|(key, policy)| (key, &**policy));
        let matched = select_route(routes, &sources, outbound.service());
        let Some((key, route)) = matched else { return default_destinations(&outbound.tags) };
        route.destinations(&outbound.tags).unwrap_or_else(|reason| {
            let service = outbound.service();
            let message = format!("not applied to traffic to {service:?}: {reason}");
            self.problems.push(Problem::new(key, message));
            default_destinations(&outbound.tags)
        })
    }

    /// Returns the common protocol of the destinations that have instances, or `None` if none has
    /// any.
    fn protocol(&self, destinations: &[Destination]) -> Option<Protocol> {
        let services = destinations.iter().filter_map(|dest| self.mesh.service(&dest.service));
        services.filter_map(|service| service.protocol()).min()
    }

    fn weighted_cluster(&mut self, destination: Destination) -> WeightedCluster {
        let Destination { service, tags, weight } = destination;
        let subset = self.subset(&service, &tags);
        for problem in &subset.problems {
            if !self.problems.contains(problem) {
                self.problems.push(problem.clone());
            }
        }
        // Proxies always use HTTP/2 or TLS over TCP between them, regardless of the service's
        // protocol.
        WeightedCluster { traffic: self.policies.outbound(&service, true), subset, weight }
    }

    /// Returns a subset. For an unknown service it is empty, so requests fail fast.
    fn subset(&self, service: &str, tags: &Tags) -> Arc<Subset> {
        match self.mesh.service(service) {
            Some(service) => service.subset(tags),
            None => self.world.empty_service(self.key.mesh(), service).subset(tags),
        }
    }
}
