//! Finds the outbound that a name or address leads to.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use higuma_api::diagnose::{Cause, Hop, Step};
use higuma_api::query::{Call, Trace};
use higuma_model::vip;
use higuma_policy::plan::Passthrough;
use higuma_policy::services::ServiceId;
use higuma_policy::{Destination, Tags};

use crate::names;
use crate::plan::{self, BoundOutbound, Sidecar};

/// The largest edit distance at which a name is suggested.
const MAX_DISTANCE: usize = 2;

/// Returns whether `service` is meant by a name, which may be a host name, and an optional port.
fn is_named(service: &str, host: &str, port: Option<u16>) -> bool {
    let id = ServiceId::parse(service);
    let in_cluster = host.strip_suffix(".cluster.local").unwrap_or(host).strip_suffix(".svc");
    let is_cluster_name = in_cluster.is_some_and(|name| {
        let tag = format!("{}_svc_", name.replace('.', "_"));
        let is_port = |own: &str| port.is_none_or(|port| own == port.to_string());
        id.is_some_and(|id| id.name == name) || service.strip_prefix(&tag).is_some_and(is_port)
    });
    id.zip(port).is_none_or(|(id, port)| id.port == port)
        && (is_cluster_name
            || Destination::names(service).any(|name| name == host)
            || vip::names(service).any(|name| name.eq_ignore_ascii_case(host)))
}

impl Sidecar<'_> {
    /// Adds the step for the name, and returns its destination unless the call leaves the mesh.
    pub(super) fn resolve_call(&self, call: &Call, trace: &mut Trace) -> Option<Destination> {
        let (outbounds, host) = (plan::plan(self.world, self.proxy).outbounds, &*call.host);
        let vip = self.world.vip_table().get(&*host.to_ascii_lowercase()).map(|vip| vip.address);
        let literal =
            if host == "localhost" { Some(Ipv4Addr::LOCALHOST.into()) } else { host.parse().ok() };
        let address: Option<IpAddr> = literal.or_else(|| vip.map(Into::into));
        let is_host_name = address.is_some() || vip::is_mesh_name(host);
        let is_called = |bound: &&BoundOutbound| match bound.listener.address {
            (ip, port) if is_host_name => {
                address == Some(ip) && call.port.is_none_or(|it| it == port)
            }
            _ => is_named(&bound.outbound.plan.destination.service, host, call.port),
        };
        // An exact name is preferred over an alias, and the default port over others.
        let rank = |bound: &&BoundOutbound| {
            (*bound.outbound.plan.destination.service != *host, bound.listener.address.1 != 80)
        };
        if let Some(BoundOutbound { outbound, listener }) =
            outbounds.iter().filter(is_called).min_by_key(rank)
        {
            let (to, at) = (&outbound.plan.destination, SocketAddr::from(listener.address));
            trace.resources.push(names::listener(false, listener.address));
            trace.steps.push(Step::pass(Hop::Dns, format!("the outbound on {at} leads to {to}")));
            let is_ignored = |port: &u16| {
                *port != at.port()
                    && !to.service.ends_with(&format!("_{port}"))
                    && ServiceId::parse(&to.service).is_none()
            };
            let ignored = call
                .port
                .filter(is_ignored)
                .map(|port| format!("port {port} was ignored: call {at}"));
            trace.steps.extend(ignored.map(|message| Step::warning(Hop::Dns, message)));
            return Some(to.clone());
        }
        let known = self.mesh.services().find(|service| {
            is_named(&service.name, host, call.port)
                || service.hosts.iter().any(|it| *it.name == *host)
        });
        let service = match known {
            Some(service) => {
                let is_service =
                    |it: &&BoundOutbound| it.outbound.plan.destination.service == service.name;
                let others =
                    outbounds.iter().filter(is_service).map(|it| it.listener.address.into());
                trace.steps.push(self.no_outbound(call, &service.name, others.collect()));
                service.name.clone()
            }
            None if literal.is_some() || host.contains('.') && !vip::is_mesh_name(host) => {
                trace.steps.push(self.outside(call));
                return None;
            }
            // Another zone may run it without exposing it.
            None => host.strip_suffix(".mesh").unwrap_or(host).into(),
        };
        Some(Destination { service, tags: Tags::new() })
    }

    /// Explains why a call to a known service finds no listener. `others` do lead to the service.
    fn no_outbound(&self, call: &Call, service: &str, others: Vec<SocketAddr>) -> Step {
        let (proxy, host) = (&call.proxy, &call.host);
        let fail =
            |message: String, fix: String| Step::fail(Hop::Dns, Cause::NoOutbound, message, fix);
        let is_transparent = self.dataplane.networking.transparent().is_some();
        if self.mesh.is_unlisted(&self.proxy.key, service) {
            let message = format!("{service} is not among the reachable services of {proxy}");
            fail(
                message,
                "add it to reachableServices or reachableBackends in the Dataplane".to_owned(),
            )
        } else if call.binds_outbounds.is_none() {
            Step::unknown(Hop::Dns, format!("whether {proxy} can resolve {host} is not known"))
        } else if !others.is_empty() {
            let others = others.iter().map(ToString::to_string).collect::<Vec<_>>().join(" or ");
            let port = call.port.map(|port| format!(":{port}")).unwrap_or_default();
            fail(
                format!("{proxy} has no listener for {host}{port}"),
                format!("call {others} instead"),
            )
        } else if is_transparent && !self.mesh.reachable(&self.proxy.key).any(|it| **it == *service)
        {
            // The permission step follows, and names the policy.
            Step::warning(
                Hop::Dns,
                format!("{proxy} does not resolve {host}, because it may not call {service}"),
            )
        } else if is_transparent || self.proxy.bind_outbounds {
            let fix = "check that the name is a valid host name, and that no other service has it";
            fail(format!("{service} has no host name and VIP"), fix.to_owned())
        } else {
            let fix = format!(
                "add an outbound to its Dataplane (`--upstream {service}:PORT`), or use a transparent proxy"
            );
            fail(format!("{proxy} has no outbound to {service}"), fix)
        }
    }

    fn outside(&self, Call { host, proxy, .. }: &Call) -> Step {
        let is_open = match &self.whole.settings.passthrough {
            None => self.mesh.spec.as_ref().is_some_and(|mesh| mesh.allows_passthrough()),
            Some(Passthrough::All) => true,
            Some(Passthrough::Only(allowed)) => !allowed.is_empty(),
        };
        if is_open || self.dataplane.networking.transparent().is_none() {
            return Step::unknown(
                Hop::Dns,
                format!("{host} is not a service of the mesh, so its calls are not checked"),
            );
        }
        let message =
            format!("{host} is not a service of the mesh, and {proxy} may not leave the mesh");
        Step::fail(
            Hop::Dns,
            Cause::UnknownName,
            message,
            "add a MeshExternalService or a MeshPassthrough for it",
        )
    }

    /// Returns a service whose name is nearly `name`.
    pub(super) fn similar_service(&self, name: &str) -> Option<String> {
        let names = self.mesh.services().map(|service| names::short(&service.name));
        let (distance, closest) = names.map(|own| (strsim::osa_distance(&own, name), own)).min()?;
        (1..=MAX_DISTANCE).contains(&distance).then(|| closest.to_string())
    }
}
