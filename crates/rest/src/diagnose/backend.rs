//! Follows a call from the calling proxy to the instances of one backend.

use std::time::Duration;

use futures::future::join_all;
use higuma_api::diagnose::{Cause, Hop, Status, Step};
use higuma_api::query::{
    Arrival, Backend, HttpVersion, Instance, Probe, ProbeOutcome, ProxyId, Query, Reception,
    RemoteZone, Target,
};
use higuma_model::{Key, Kind, Resource, Role};

use super::missing::not_ready;
use super::{Context, Proxy};
use crate::agent::proxy_id;
use crate::error::ApiError;
use crate::index::{with_index, zone_of};
use crate::overview::holder;

/// Maximum number of zones, addresses or instances that are checked at one hop.
pub(super) const MAX_CHECKED: usize = 16;
/// A rate limit counts as exceeded for at least this long after it rejected a call.
const MIN_LIMIT_WINDOW: Duration = Duration::from_secs(10);

/// Joins the steps of alternative paths. If one path works, the proxy's retries hide the connection
/// failures of the others.
fn alternatives(paths: Vec<Vec<Step>>) -> Vec<Step> {
    let has_working =
        paths.iter().any(|steps| steps.iter().all(|step| step.status <= Status::Warning));
    let is_retried = |cause| {
        matches!(
            cause,
            Cause::NoIngress | Cause::ZoneDown | Cause::Unreachable | Cause::DeadApplication
        )
    };
    let mut steps = paths.concat();
    for step in steps
        .iter_mut()
        .filter(|step| has_working && step.is_failure() && step.cause.is_some_and(is_retried))
    {
        step.status = Status::Warning;
        step.message += "; calls are retried elsewhere";
    }
    steps
}

impl Context<'_> {
    pub(super) async fn follow(
        &self,
        source: &Proxy,
        backend: &Backend,
    ) -> Result<Vec<Step>, ApiError> {
        if !backend.is_local && backend.zones.is_empty() && backend.servers.is_empty() {
            return self.explain_missing(source, backend).await;
        }
        let (mut exit, mut leaving) = (source.clone(), Vec::new());
        if let Some((name, _)) = backend.egresses.first() {
            let addresses =
                backend.egresses.iter().map(|(_, address)| address.to_string()).collect();
            let fix = "start the egress, and allow connections to its port";
            leaving = self
                .connect(source, addresses, (Hop::Egress, Cause::NoEgress, "the egress", fix))
                .await;
            exit.id = ProxyId {
                scope: Key::new(Kind::ZoneEgress, "", name).proxy_scope().to_owned(),
                name: name.clone(),
            };
        }
        if !backend.servers.is_empty() {
            let fix = "check the address in the external service, and the firewall";
            let failure = (Hop::Endpoint, Cause::Unreachable, "the external server", fix);
            return Ok(
                [leaving, self.connect(&exit, backend.servers.clone(), failure).await].concat()
            );
        }
        let remote = backend
            .zones
            .iter()
            .take(MAX_CHECKED)
            .map(|zone| self.follow_remote(&exit, zone, &backend.arrival));
        let local = async {
            match backend.is_local {
                true => self.arrive(&source.zone, &backend.arrival, Some(source)).await.map(Some),
                false => Ok(None),
            }
        };
        let health = self
            .probe(source, Probe { targets: Vec::new(), cluster: Some(backend.cluster.clone()) });
        let (local, remote, health) = tokio::join!(local, join_all(remote), health);
        let mut paths = Vec::from_iter(local?);
        for steps in remote {
            paths.push([leaving.clone(), steps?].concat());
        }
        let mut steps = alternatives(paths);
        if health.is_ok_and(|health| health.is_unhealthy) {
            let message = format!(
                "Envoy at {} considers every endpoint unhealthy, by a health check or a circuit breaker",
                source.id.name
            );
            steps.push(Step::unknown(Hop::Endpoint, message));
        }
        Ok(steps)
    }

    /// Has a proxy's agent connect to addresses, of which one must accept.
    async fn connect(
        &self,
        from: &Proxy,
        mut addresses: Vec<String>,
        (hop, cause, subject, fix): (Hop, Cause, &str, &str),
    ) -> Vec<Step> {
        addresses.truncate(MAX_CHECKED);
        let (name, targets) = (&from.id.name, addresses.iter().map(Target::tcp).collect());
        let outcomes = match self.probe(from, Probe { targets, cluster: None }).await {
            Ok(result) => result.outcomes,
            Err(error) => {
                return vec![Step::unknown(
                    hop,
                    format!("whether {name} can reach {subject} is unknown: {error}"),
                )];
            }
        };
        let step = |(address, outcome): (&String, ProbeOutcome)| match outcome {
            ProbeOutcome::Unreachable(error) => {
                vec![Step::fail(
                    hop,
                    cause,
                    format!("{name} cannot connect to {subject} at {address}: {error}"),
                    fix,
                )]
            }
            _ => vec![Step::pass(hop, format!("{name} reaches {subject} at {address}"))],
        };
        alternatives(addresses.iter().zip(outcomes).map(step).collect())
    }

    async fn follow_remote(
        &self,
        from: &Proxy,
        zone: &RemoteZone,
        arrival: &Arrival,
    ) -> Result<Vec<Step>, ApiError> {
        let (name, is_global) = (&zone.name, self.api.role == Role::Global);
        let (cause, subject, fix) =
            match zone.is_offline || is_global && holder(&self.state, name).is_none() {
                true => (
                    Cause::ZoneDown,
                    format!("the ingress of offline zone {name}"),
                    "restore the zone, or run the service in another one",
                ),
                false => (
                    Cause::NoIngress,
                    format!("the ingress of zone {name}"),
                    "start the ingress, and allow connections to its advertised address",
                ),
            };
        let addresses = zone.ingresses.iter().map(ToString::to_string).collect();
        let mut steps = self.connect(from, addresses, (Hop::Ingress, cause, &subject, fix)).await;
        if !is_global {
            steps.extend(zone.predicted.iter().cloned());
            let message = format!(
                "the instances and own policies of zone {name} are known only there and at the global control plane"
            );
            steps.push(Step::unknown(Hop::Endpoint, message));
            return Ok(steps);
        }
        let ids: Vec<_> = self.ingresses(name).take(MAX_CHECKED).map(proxy_id).collect();
        let statuses = self.statuses(name, ids.clone()).await;
        // Every resource of an ingress that Envoy can reject is on the path of some call.
        let rejected = statuses.iter().flatten().flat_map(|status| &status.rejections);
        let resources: Vec<_> = rejected.map(|(resource, _)| resource.clone()).collect();
        let ingresses = ids.into_iter().map(|id| Proxy { zone: name.clone(), id });
        let states = ingresses.map(async |ingress| {
            let mut steps =
                self.proxy_steps((Hop::Ingress, &ingress), &statuses, &resources, false);
            // The kernel accepts connections for an Envoy that hangs.
            if steps.iter().all(|step| step.status <= Status::Warning)
                && let Err(error) = self.probe(&ingress, Probe::default()).await
            {
                steps.push(Step::unknown(
                    Hop::Ingress,
                    format!("ingress {} was not checked: {error}", ingress.id.name),
                ));
            }
            steps
        });
        // One ingress that works is enough.
        let best = join_all(states)
            .await
            .into_iter()
            .min_by_key(|steps| steps.iter().map(|step| step.status).max());
        steps.extend(best.unwrap_or_default());
        if !steps.iter().any(Step::is_failure) {
            steps.extend(self.arrive(name, arrival, None).await?);
        }
        Ok(steps)
    }

    pub(super) fn ingresses<'a>(&'a self, zone: &'a str) -> impl Iterator<Item = &'a Resource> {
        self.state
            .of_kind(Kind::ZoneIngress)
            .map(|it| &**it)
            .filter(move |ingress| zone_of(ingress) == zone)
    }

    /// Evaluates a call in the destination's zone or, if that does not answer, from its last known state.
    pub(super) async fn receive(
        &self,
        zone: &str,
        arrival: &Arrival,
    ) -> Result<Reception, ApiError> {
        if let Ok(reception) = self.query(zone, Query::Receive(arrival.clone())).await {
            return Ok(reception);
        }
        let arrival = arrival.clone();
        with_index(self.api, &self.state, zone, self.mesh, move |index| {
            index.world().receive(&arrival)
        })
        .await
    }

    /// Checks a zone's instances. `source` is the caller, if it is in the same zone.
    async fn arrive(
        &self,
        zone: &str,
        arrival: &Arrival,
        source: Option<&Proxy>,
    ) -> Result<Vec<Step>, ApiError> {
        let mut reception = self.receive(zone, arrival).await?;
        if reception.ready == 0 {
            return Ok(vec![not_ready(zone, arrival, &reception)]);
        }
        reception.instances.truncate(MAX_CHECKED);
        let Reception { mut steps, total, ready, instances } = reception;
        let proxy = |it: &Instance| Proxy {
            zone: zone.to_owned(),
            id: ProxyId { scope: self.mesh.to_owned(), name: it.proxy.clone() },
        };
        let statuses =
            &self.statuses(zone, instances.iter().map(|it| proxy(it).id).collect()).await;
        let paths = instances.iter().map(|instance| async move {
            let (proxy, resources) = (proxy(instance), [instance.listener.clone()]);
            let mut steps =
                self.proxy_steps((Hop::Endpoint, &proxy), statuses, &resources, arrival.is_tls);
            if let Some(source) = source {
                let (subject, fix) = (
                    format!("proxy {}", instance.proxy),
                    "start the proxy, and allow connections to its inbound port. For a transparent \
                     proxy, a stateless firewall on its host must also allow port 15006",
                );
                let connected = self.connect(
                    source,
                    vec![instance.address.to_string()],
                    (Hop::Endpoint, Cause::Unreachable, &subject, fix),
                );
                steps
                    .extend(connected.await.into_iter().filter(|step| step.status != Status::Pass));
            }
            if steps.iter().all(|step| step.status <= Status::Warning) {
                steps.extend(self.application(&proxy, instance).await);
            }
            steps
        });
        steps.extend(alternatives(join_all(paths).await));
        let checked = if instances.len() < ready {
            format!("; {} were checked", instances.len())
        } else {
            String::new()
        };
        let status = if ready < total { Status::Warning } else { Status::Pass };
        let message = format!(
            "{ready} of {total} instances of {} in zone {zone} get traffic{checked}",
            arrival.service
        );
        steps.push(Step::new(Hop::Endpoint, status, message));
        steps.sort_by_key(|step| step.hop);
        Ok(steps)
    }

    /// Checks an instance's rate limit, and that its application speaks the declared protocol.
    async fn application(
        &self,
        proxy: &Proxy,
        Instance { proxy: name, application, limit, .. }: &Instance,
    ) -> Vec<Step> {
        // The agent's health checks cover TCP, whose applications may not tolerate a connection without a handshake.
        let targets =
            Vec::from_iter(application.clone().filter(|target| target.protocol.is_some()));
        let result =
            match self.probe(proxy, Probe { targets: targets.clone(), cluster: None }).await {
                Ok(result) => result,
                Err(error) => {
                    return vec![Step::unknown(
                        Hop::Endpoint,
                        format!("the application of {name} was not checked: {error}"),
                    )];
                }
            };
        let limit = limit.iter().map(|limit| {
            let rate =
                format!("{} per {}", limit.count, humantime::format_duration(limit.interval));
            let step = match result
                .rate_limited
                .filter(|ago| *ago <= limit.interval.max(MIN_LIMIT_WINDOW))
            {
                Some(_) if limit.has_others => {
                    let message = format!("{name} is rejecting calls, but it has other limits besides this caller's {rate}");
                    Step { cause: Some(Cause::RateLimited), ..Step::unknown(Hop::Limits, message) }
                }
                Some(_) => {
                    let message =
                        format!("{name} is rejecting calls that exceed the limit of {rate}");
                    Step::fail(
                        Hop::Limits,
                        Cause::RateLimited,
                        message,
                        "raise the limit, or call less often",
                    )
                }
                None => Step::warning(
                    Hop::Limits,
                    format!("calls are limited to {rate}; none was rejected recently"),
                ),
            };
            step.by(limit.policy.clone())
        });
        let outcomes = targets.iter().zip(&result.outcomes).filter_map(|(Target { address, protocol, .. }, outcome)| {
            let version = if *protocol == Some(HttpVersion::Http1) { "HTTP/1.1" } else { "HTTP/2" };
            let (subject, fix) = (format!("the application of {name} at {address}"), "set the inbound's kuma.io/protocol tag to what the application speaks");
            Some(match outcome {
                ProbeOutcome::Reachable => return None,
                ProbeOutcome::Unreachable(error) => {
                    Step::fail(Hop::Endpoint, Cause::DeadApplication, format!("{subject} is down: {error}"), "start the application")
                }
                ProbeOutcome::WrongProtocol => Step::fail(Hop::Endpoint, Cause::WrongProtocol, format!("{subject} does not speak {version}"), fix),
                ProbeOutcome::NoResponse => {
                    let message = format!("{subject} does not answer {version}: it hangs, or speaks another protocol");
                    Step::fail(Hop::Endpoint, Cause::WrongProtocol, message, format!("restart it, or {fix}"))
                }
            })
        });
        limit.chain(outcomes).collect()
    }
}
