//! The live state of a proxy on the path of a call.

use higuma_api::diagnose::{Cause, Hop, Status, Step};
use higuma_api::progress::Notice;
use higuma_api::query::{AgentQuery, Probe, ProbeResult, ProxyId, ProxyStatus, Query, QueryError};

use super::{Context, Proxy};
use crate::api::now;

/// Maximum number of a proxy's faults that are shown.
const MAX_FAULTS: usize = 3;

/// The connected ones among some proxies of a zone.
pub(super) type Statuses = Result<Vec<ProxyStatus>, QueryError>;

pub(super) fn rejected(hop: Hop, Notice { zone, proxy, message, .. }: &Notice) -> Step {
    let (problem, fix) = message.split_once("; ").unwrap_or((message, "replace the credential"));
    Step::fail(
        hop,
        Cause::ExpiredCredential,
        format!("zone {zone} rejects proxy {proxy}: {problem}"),
        fix,
    )
}

impl Context<'_> {
    pub(super) async fn statuses(&self, zone: &str, ids: Vec<ProxyId>) -> Statuses {
        self.query(zone, Query::Proxies(ids)).await
    }

    pub(super) async fn probe(
        &self,
        Proxy { zone, id }: &Proxy,
        probe: Probe,
    ) -> Result<ProbeResult, QueryError> {
        let count = probe.targets.len();
        let result: ProbeResult =
            self.query(zone, Query::Agent(id.clone(), AgentQuery::Probe(probe))).await?;
        (result.outcomes.len() == count)
            .then_some(result)
            .ok_or_else(|| QueryError::Failed("malformed reply".to_owned()))
    }

    /// Checks a proxy whose Envoy handles the call with `resources`.
    pub(super) fn proxy_steps(
        &self,
        (hop, Proxy { zone, id }): (Hop, &Proxy),
        statuses: &Statuses,
        resources: &[String],
        needs_certificate: bool,
    ) -> Vec<Step> {
        let (name, is_rejected) = (&id.name, |it: &&Notice| {
            (&it.zone, &it.mesh, &it.proxy) == (zone, &id.scope, &id.name)
        });
        let status = match statuses.as_ref().map(|all| all.iter().find(|status| status.id == *id)) {
            Ok(Some(status)) => status,
            Ok(None) => {
                let silent = || {
                    Step::unknown(
                        hop,
                        format!(
                            "proxy {name} is not connected to zone {zone}, so its configuration is unknown"
                        ),
                    )
                };
                // It keeps its last configuration, and its certificate until that expires.
                let unsure = |notice| Step { status: Status::Unknown, ..rejected(hop, notice) };
                return vec![self.rejected.iter().find(is_rejected).map_or_else(silent, unsure)];
            }
            Err(error) => {
                let cause = (*error != QueryError::Unsupported).then_some(Cause::ZoneDown);
                return vec![Step {
                    cause,
                    ..Step::unknown(
                        hop,
                        format!("the state of the proxies in zone {zone} is unknown: {error}"),
                    )
                }];
            }
        };
        let mut steps = Vec::from_iter(rejection(hop, status, resources));
        match status.certificate.as_ref().filter(|certificate| certificate.expires_at > now().0) {
            None if needs_certificate => {
                let (cause, state) = match status.certificate {
                    Some(_) => (Cause::ExpiredCredential, "has an expired certificate"),
                    None => (Cause::NoCertificate, "has no certificate"),
                };
                let fix = status
                    .faults
                    .first()
                    .map_or("check the mesh's CA with `higuma check`", String::as_str);
                steps.push(Step::fail(Hop::Mtls, cause, format!("proxy {name} {state}"), fix));
            }
            _ => {}
        }
        let faults = status.faults.iter().take(MAX_FAULTS);
        steps.extend(faults.map(|fault| Step::warning(hop, format!("proxy {name}: {fault}"))));
        if !status.is_current && status.rejections.is_empty() {
            steps.push(Step::warning(hop, format!("proxy {name} is still applying a change")));
        }
        let connected =
            || Step::pass(hop, format!("proxy {name} in zone {zone} is connected and up to date"));
        steps.extend((steps.is_empty() && hop == Hop::Source).then(connected));
        steps
    }
}

/// Describes what Envoy rejects. It names only the response, so other resources in it may be in effect.
fn rejection(hop: Hop, status: &ProxyStatus, resources: &[String]) -> Option<Step> {
    let name = &status.id.name;
    let is_blamed = |(resource, error): &&(String, String)| {
        error.contains(&**resource)
            || !status.rejections.iter().any(|(other, _)| error.contains(&**other))
    };
    let mut blamed = status.rejections.iter().filter(is_blamed);
    let Some((resource, error)) = blamed.clone().find(|(resource, _)| resources.contains(resource))
    else {
        let (resource, error) = blamed.next()?;
        return Some(Step::warning(
            hop,
            format!("proxy {name} rejects {resource}, which this call does not use: {error}"),
        ));
    };
    let fix =
        "correct what the error names; until then, Envoy keeps the previous version, if it has one";
    Some(Step::fail(
        hop,
        Cause::ConfigurationRejected,
        format!("Envoy at {name} rejects {resource}: {error}"),
        fix,
    ))
}
