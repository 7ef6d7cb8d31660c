//! Where the applications of a Dataplane are. Pure.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use higuma_model::spec::{Inbound, ProbeTerms};

use super::judge::Judge;
use super::report::Finding;
use crate::ProxyDocument;
use crate::ports::{Listener, listeners};

/// The application behind one inbound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    /// The inbound's, as the Dataplane has them.
    pub(super) port: u16,
    pub(super) address: String,
    pub(super) service: String,
    /// Where Envoy calls it.
    pub(super) application: SocketAddr,
    /// Where it may be if it is not there and nobody has said where it is.
    pub(super) elsewhere: Vec<SocketAddr>,
    pub(super) terms: ProbeTerms,
    /// Whether the inbound has a `serviceProbe`.
    pub(super) has_probe: bool,
}

impl Target {
    pub(super) fn finding(&self, judge: &Judge) -> Finding {
        Finding {
            port: self.port,
            address: self.address.clone(),
            ready: judge.is_ready(),
            service_address: judge.found_at(),
        }
    }
}

/// One for each inbound that Envoy listens on.
pub(super) fn targets(document: &ProxyDocument) -> Vec<Target> {
    let Some(dataplane) = document.dataplane() else { return Vec::new() };
    let own = listeners(document);
    let networking = &dataplane.networking;
    let target = |inbound: &Inbound| {
        let text = [&inbound.address, &networking.address].into_iter().find(|a| !a.is_empty())?;
        let listener: IpAddr = text.parse().ok()?;
        Some(target(inbound, listener, &own))
    };
    networking.inbound.iter().filter_map(target).collect()
}

/// As `xds` leads Envoy to it.
fn target(inbound: &Inbound, listener: IpAddr, own: &[Listener]) -> Target {
    let port = if inbound.service_port == 0 { inbound.port } else { inbound.service_port };
    let loopback: [IpAddr; 2] = match listener {
        IpAddr::V4(_) => [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
        IpAddr::V6(_) => [Ipv6Addr::LOCALHOST.into(), Ipv4Addr::LOCALHOST.into()],
    };
    let said = inbound.service_address.parse::<IpAddr>().ok();
    // Where the proxy has the port of its address, the application has the loopback's.
    let taken = listener.is_unspecified() || port == inbound.port;
    let here = if taken { loopback[0] } else { listener };
    let application = SocketAddr::new(said.unwrap_or(here), port);
    let places = loopback.map(|ip| SocketAddr::new(ip, port));
    // What Envoy itself listens on is no application.
    let free = |place: &SocketAddr| {
        *place != application && !own.iter().any(|listener| listener.covers(*place))
    };
    Target {
        port: inbound.port,
        address: inbound.address.clone(),
        service: inbound.service().to_owned(),
        application,
        elsewhere: places.into_iter().filter(|place| said.is_none() && free(place)).collect(),
        has_probe: inbound.service_probe.is_some(),
        terms: inbound.service_probe.as_ref().map(|probe| probe.terms()).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use higuma_model::Kind;
    use serde_json::{Value, json};

    use super::*;

    fn of(inbound: Value) -> Target {
        let mut inbound = inbound;
        inbound["tags"] = json!({"kuma.io/service": "api"});
        let networking = json!({"address": "10.1.0.3", "inbound": [inbound],
            "outbound": [{"port": 9000, "tags": {"kuma.io/service": "b"}}]});
        let value = json!({"type": "Dataplane", "name": "a", "networking": networking});
        let document =
            ProxyDocument { kind: Kind::Dataplane, mesh: "m".into(), name: "a".into(), value };
        targets(&document).remove(0)
    }

    #[test]
    fn an_application_is_where_envoy_calls_it_or_on_the_loopback() {
        struct Case {
            inbound: Value,
            application: &'static str,
            elsewhere: &'static [&'static str],
        }
        let case = |inbound, application, elsewhere| Case { inbound, application, elsewhere };
        let both = &["127.0.0.1:8080", "[::1]:8080"];
        for case in [
            case(json!({"port": 80, "servicePort": 8080}), "10.1.0.3:8080", both),
            case(
                json!({"port": 80, "servicePort": 8080, "address": "fd00::3"}),
                "[fd00::3]:8080",
                &["[::1]:8080", "127.0.0.1:8080"],
            ),
            case(
                json!({"port": 80, "servicePort": 8080, "serviceAddress": "10.1.0.4"}),
                "10.1.0.4:8080",
                &[],
            ),
            case(json!({"port": 80, "serviceAddress": "127.0.0.1"}), "127.0.0.1:80", &[]),
            case(json!({"port": 80}), "127.0.0.1:80", &["[::1]:80"]),
            case(
                json!({"port": 80, "servicePort": 8080, "address": "0.0.0.0"}),
                "127.0.0.1:8080",
                &["[::1]:8080"],
            ),
            // An outbound is there.
            case(json!({"port": 80, "servicePort": 9000}), "10.1.0.3:9000", &["[::1]:9000"]),
        ] {
            let target = of(case.inbound.clone());
            let elsewhere: Vec<_> = target.elsewhere.iter().map(ToString::to_string).collect();
            assert_eq!(target.application.to_string(), case.application, "{}", case.inbound);
            assert_eq!(elsewhere, case.elsewhere, "{}", case.inbound);
        }
    }

    #[test]
    fn a_service_probe_is_followed() {
        let probe = json!({"interval": "5s", "timeout": "0.5s", "unhealthyThreshold": 7});
        let terms = of(json!({"port": 80, "servicePort": 81, "serviceProbe": probe})).terms;
        assert_eq!((terms.interval, terms.timeout.as_millis()), (Duration::from_secs(5), 500));
        assert_eq!((terms.unhealthy_threshold, terms.healthy_threshold), (7, 1));
    }
}
