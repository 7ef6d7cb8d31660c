//! Application health reports from agents, and their effect on the Dataplane. Performs no I/O.

use std::net::IpAddr;
use std::sync::Arc;

use higuma_model::spec::{Dataplane, Health, Inbound};
use higuma_model::{Document, Resource, Spec, check};
use serde::Deserialize;
use serde_json::Value;

/// Maximum inbounds in a report, which is kept in memory. A host typically has tens of
/// applications.
const MAX_INBOUNDS: usize = 1024;

/// Health of the application behind one inbound.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct InboundHealth {
    pub(crate) port: u16,
    /// The inbound's address in the Dataplane. Two inbounds may share a port on different
    /// addresses.
    #[serde(default)]
    pub(crate) address: String,
    pub(crate) ready: bool,
    /// Whether the proxy is transparent, and this inbound has not been ready since it started.
    #[serde(default)]
    pub(crate) is_starting: bool,
    /// The address where the application was found, if it differs from the Dataplane's default.
    #[serde(default)]
    pub(crate) service_address: Option<IpAddr>,
}

/// Health of all probed inbounds of a proxy.
pub(crate) type Report = Arc<[InboundHealth]>;

/// Validates a report. Applications must be on the proxy's host, because another address would
/// redirect mesh traffic.
pub(crate) fn check_report(report: &[InboundHealth]) -> Result<(), String> {
    if report.len() > MAX_INBOUNDS {
        return Err(format!("too many inbounds: {}; the limit is {MAX_INBOUNDS}", report.len()));
    }
    for inbound in report {
        if inbound.address.parse::<IpAddr>().is_err() && !inbound.address.is_empty() {
            return Err(format!("invalid IP address {:?}", inbound.address));
        }
        match inbound.service_address {
            Some(address) if !address.is_loopback() => {
                return Err(format!("serviceAddress {address} is not a loopback address"));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Applies a report to a document, or returns `None` if nothing changes. An explicit `ready: false`
/// or `serviceAddress` takes precedence.
pub(crate) fn apply(document: &Document, report: &[InboundHealth]) -> Option<Document> {
    if report.is_empty() {
        return None;
    }

    let mut dataplane = decode(&check(document, false).ok()?.spec)?;
    let mut changed = false;
    for inbound in &mut dataplane.networking.inbound {
        let Some(health) = report.iter().find(|health| matches_inbound(health, inbound)) else {
            continue;
        };
        if !health.ready && inbound.is_ready() {
            inbound.health = Some(Health { ready: false });
            changed = true;
        }
        if let Some(address) = health.service_address.filter(|_| inbound.service_address.is_empty())
        {
            inbound.service_address = address.to_string();
            changed = true;
        }
    }
    let Ok(Value::Object(spec)) = serde_json::to_value(&dataplane) else { return None };
    changed.then(|| Document { spec, ..document.clone() })
}

/// Returns whether a proxy has yet to take over its application's calls.
pub(crate) fn is_starting(report: &[InboundHealth]) -> bool {
    !report.is_empty() && report.iter().all(|inbound| inbound.is_starting)
}

/// Returns whether a Dataplane has an inbound that would receive traffic.
pub(crate) fn has_ready_inbound(document: &Document) -> bool {
    let Ok(checked) = check(document, false) else { return false };
    let Some(dataplane) = decode(&checked.spec) else { return false };
    dataplane.networking.inbound.iter().any(Inbound::is_ready)
}

/// Reconstructs the last report from a stored Dataplane, for use after a restart.
pub(crate) fn stored_report(stored: &Resource) -> Vec<InboundHealth> {
    let inbounds = decode(&stored.spec).map(|dataplane| dataplane.networking.inbound);
    let to_health = |inbound: Inbound| InboundHealth {
        ready: inbound.is_ready(),
        is_starting: stored.is_starting() && !inbound.is_ready(),
        service_address: inbound.service_address.parse().ok().filter(IpAddr::is_loopback),
        port: inbound.port,
        address: inbound.address,
    };
    inbounds.unwrap_or_default().into_iter().map(to_health).collect()
}

fn matches_inbound(health: &InboundHealth, inbound: &Inbound) -> bool {
    (health.port, &health.address) == (inbound.port, &inbound.address)
}

fn decode(spec: &Spec) -> Option<Dataplane> {
    let Spec::Json(json) = spec else { return None };
    serde_json::from_str(json).ok()
}

#[cfg(test)]
mod tests {
    use higuma_model::testing::dataplane;
    use serde_json::json;

    use super::*;

    fn health(ready: bool, service_address: Option<&str>) -> InboundHealth {
        let service_address = service_address.map(|address| address.parse().unwrap());
        InboundHealth {
            port: 80,
            address: String::new(),
            ready,
            is_starting: false,
            service_address,
        }
    }

    fn inbound(fields: Value) -> Document {
        let mut document = dataplane("web-1").tag("kuma.io/service", "web").inbound(80).document();
        let inbound = &mut document.spec["networking"]["inbound"][0];
        inbound.as_object_mut().unwrap().remove("serviceAddress");
        inbound["servicePort"] = json!(8080);
        inbound.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        document
    }

    #[test]
    fn report_does_not_override_explicit_fields() {
        struct Case {
            fields: Value,
            health: InboundHealth,
            /// The resulting `health.ready` and `serviceAddress`; `None` if unchanged.
            expected: Option<(Value, Value)>,
        }
        let case = |fields, health, expected| Case { fields, health, expected };
        let loopback = Some("127.0.0.1");
        let unready = (json!(false), Value::Null);
        for case in [
            case(json!({}), health(true, None), None),
            case(json!({}), health(false, None), Some(unready.clone())),
            case(json!({"health": {"ready": true}}), health(false, None), Some(unready)),
            case(json!({"health": {"ready": false}}), health(true, None), None),
            case(json!({}), health(true, loopback), Some((Value::Null, json!("127.0.0.1")))),
            case(json!({"serviceAddress": "10.9.9.9"}), health(true, loopback), None),
            case(json!({}), InboundHealth { port: 81, ..health(false, None) }, None),
            case(json!({}), InboundHealth { address: "::1".into(), ..health(false, None) }, None),
        ] {
            let applied = apply(&inbound(case.fields.clone()), std::slice::from_ref(&case.health));
            let actual = applied.map(|document| {
                let inbound = &document.spec["networking"]["inbound"][0];
                (inbound["health"]["ready"].clone(), inbound["serviceAddress"].clone())
            });
            assert_eq!(actual, case.expected, "{} and {:?}", case.fields, case.health);
        }
    }

    #[test]
    fn rejects_oversized_or_non_local_report() {
        assert_eq!(check_report(&[health(true, Some("127.0.0.1")), health(false, None)]), Ok(()));
        assert!(check_report(&[health(true, Some("10.0.0.1"))]).is_err());
        assert!(
            check_report(&[InboundHealth { address: "x".into(), ..health(true, None) }]).is_err()
        );
        assert!(check_report(&vec![health(true, None); MAX_INBOUNDS + 1]).is_err());
    }
}
