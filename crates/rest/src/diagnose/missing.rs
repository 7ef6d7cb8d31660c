//! Explains why a caller has no endpoint for a backend.

use std::collections::BTreeSet;

use higuma_api::diagnose::{Cause, Hop, Step};
use higuma_api::query::{Arrival, Backend, Reception};
use higuma_model::{Kind, Role};

use super::backend::MAX_CHECKED;
use super::request::offering;
use super::{Context, Proxy, proxy};
use crate::error::ApiError;
use crate::index::zone_of;
use crate::overview::holder;

impl Context<'_> {
    pub(super) async fn explain_missing(
        &self,
        source: &Proxy,
        backend: &Backend,
    ) -> Result<Vec<Step>, ApiError> {
        let Arrival { service, tags, .. } = &backend.arrival;
        let proxies = || self.state.in_mesh(Kind::Dataplane, self.mesh);
        // Any zone may have instances of a MeshService or MeshMultiZoneService.
        let others: BTreeSet<_> = match service.contains('/') {
            true => proxies().map(|it| zone_of(it)).collect(),
            false => offering(proxies(), service).map(|it| zone_of(it)).collect(),
        };
        let mut steps = Vec::new();
        for zone in others.into_iter().take(MAX_CHECKED) {
            let reception = self.receive(zone, &backend.arrival).await?;
            match reception.ready {
                _ if reception.total == 0 => {}
                0 => steps.push(not_ready(zone, &backend.arrival, &reception)),
                _ => steps.push(self.not_exposed(source, zone, &backend.arrival)),
            }
        }
        steps.extend(
            self.rejected_like(service)
                .filter(|_| steps.is_empty())
                .map(|it| proxy::rejected(Hop::Endpoint, it)),
        );
        if !steps.is_empty() {
            return Ok(steps);
        }
        let hint = backend
            .suggestion
            .as_ref()
            .map(|name| format!("did you mean {name}? Otherwise, "))
            .unwrap_or_default();
        let elsewhere = if matches!(self.api.role, Role::Zone(_)) {
            "; another zone needs an ingress and a healthy instance to offer it"
        } else {
            ""
        };
        let fix = format!("{hint}start an instance, or see `higuma inspect services`{elsewhere}");
        let subset =
            if tags.is_empty() { String::new() } else { format!(" with the tags {tags:?}") };
        let step = match &backend.policy {
            Some(_) => Step::fail(
                Hop::Route,
                Cause::NoBackend,
                format!("the route leads to {service}, which has no instance{subset}"),
                fix,
            ),
            None => Step::fail(
                Hop::Dns,
                Cause::UnknownName,
                format!("mesh {} has no service {service}{subset}", self.mesh),
                fix,
            ),
        };
        Ok(vec![step.by(backend.policy.clone())])
    }

    /// Explains why the healthy instances in `zone` get no traffic from the caller.
    fn not_exposed(
        &self,
        source: &Proxy,
        zone: &str,
        Arrival { service, is_tls, .. }: &Arrival,
    ) -> Step {
        let runs = format!("{service} runs in zone {zone}");
        let rejected =
            self.rejected.iter().find(|notice| notice.zone == zone && notice.mesh.is_empty());
        if zone == source.zone {
            Step::unknown(Hop::Endpoint, format!("{service} has changed during the diagnosis"))
        } else if !is_tls {
            Step::fail(
                Hop::Mtls,
                Cause::MtlsMismatch,
                format!("{runs}, and calls between zones require mTLS"),
                "set mtls.enabledBackend in the Mesh",
            )
        } else if holder(&self.state, zone).is_none() {
            Step::fail(
                Hop::Ingress,
                Cause::ZoneDown,
                format!("{runs}, which is offline"),
                "restore the zone, or run the service in another one",
            )
        } else if self.ingresses(zone).next().is_some() {
            let fix = "check `higuma inspect zoneingresses`, the `meshes` of both Zones, and any MeshLoadBalancingStrategy";
            Step::fail(
                Hop::Ingress,
                Cause::Unreachable,
                format!("{runs}, but zone {} does not use its ingress for it", source.zone),
                fix,
            )
        } else if let Some(notice) = rejected {
            proxy::rejected(Hop::Ingress, notice)
        } else {
            Step::fail(
                Hop::Ingress,
                Cause::NoIngress,
                format!("{runs}, which has no ingress"),
                format!("run `higuma ingress run` in zone {zone}"),
            )
        }
    }
}

pub(super) fn not_ready(
    zone: &str,
    Arrival { service, .. }: &Arrival,
    reception: &Reception,
) -> Step {
    let example = reception
        .instances
        .first()
        .and_then(|it| Some((&it.proxy, &it.application.as_ref()?.address)));
    let Some((proxy, address)) = example else {
        return Step::unknown(
            Hop::Endpoint,
            format!("zone {zone} has no instance of {service} any more"),
        );
    };
    let message = format!(
        "no instance of {service} in zone {zone} is healthy: the application of {proxy} is not ready at {address}"
    );
    Step::fail(
        Hop::Endpoint,
        Cause::DeadApplication,
        message,
        "start the application, or correct the inbound's servicePort and serviceAddress",
    )
}
