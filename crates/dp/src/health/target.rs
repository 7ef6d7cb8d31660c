//! Health check targets, derived from a Dataplane.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use higuma_model::spec::{Inbound, ProbeSettings};

use super::report::InboundHealth;
use super::request::ProbeRequest;
use super::tracker::HealthTracker;
use crate::ProxyDocument;
use crate::ports::{Listener, listeners};

/// The application behind one inbound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    /// The inbound's port and address, as in the Dataplane.
    pub(super) port: u16,
    pub(super) address: String,
    pub(super) service: String,
    /// The address that Envoy connects to.
    pub(super) application: SocketAddr,
    /// Loopback addresses to try if `application` is down. Empty if `serviceAddress` is set, and for a transparent
    /// proxy: joining the mesh must not expose a server that only its own host could reach.
    pub(super) fallbacks: Vec<SocketAddr>,
    pub(super) settings: ProbeSettings,
    /// Whether the inbound has a `serviceProbe`.
    pub(super) has_probe: bool,
    pub(super) request: Option<ProbeRequest>,
    /// The address whose connections are redirected to the proxy, unless they come from loopback.
    pub(super) redirected: Option<IpAddr>,
}

impl Target {
    pub(super) fn health(&self, tracker: &HealthTracker) -> InboundHealth {
        InboundHealth {
            port: self.port,
            address: self.address.clone(),
            ready: tracker.is_ready(),
            is_starting: false,
            service_address: tracker.fallback_address(),
        }
    }
}

/// Returns a target for each inbound that has an IP address.
pub(super) fn targets(document: &ProxyDocument) -> Vec<Target> {
    let Some(dataplane) = document.dataplane() else { return Vec::new() };
    let envoy_listeners = listeners(document);
    let networking = &dataplane.networking;
    let target = |inbound: &Inbound| {
        let text = [&inbound.address, &networking.address].into_iter().find(|a| !a.is_empty())?;
        let listener: IpAddr = text.parse().ok()?;
        if networking.transparent().is_none() || listener.is_loopback() {
            return Some(target(inbound, listener, &envoy_listeners, false));
        }
        let listener =
            if listener.is_unspecified() { networking.address.parse().ok()? } else { listener };
        Some(target(inbound, listener, &envoy_listeners, true))
    };
    networking.inbound.iter().filter_map(target).collect()
}

/// Derives the application address in the same way as `xds`.
fn target(
    inbound: &Inbound,
    listener: IpAddr,
    envoy_listeners: &[Listener],
    is_virtual: bool,
) -> Target {
    let port = if inbound.service_port == 0 { inbound.port } else { inbound.service_port };
    let loopback: [IpAddr; 2] = match listener {
        IpAddr::V4(_) => [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
        IpAddr::V6(_) => [Ipv6Addr::LOCALHOST.into(), Ipv4Addr::LOCALHOST.into()],
    };
    let explicit = inbound.service_address.parse::<IpAddr>().ok();
    // If the proxy occupies the port on its address, the application must be on loopback.
    let port_in_use = !is_virtual && (listener.is_unspecified() || port == inbound.port);
    let default_ip = if port_in_use { loopback[0] } else { listener };
    let application = SocketAddr::new(explicit.unwrap_or(default_ip), port);
    let candidates = loopback.map(|ip| SocketAddr::new(ip, port));
    // Exclude Envoy's own listeners.
    let is_free = |addr: &SocketAddr| {
        *addr != application && !envoy_listeners.iter().any(|listener| listener.covers(*addr))
    };
    Target {
        port: inbound.port,
        address: inbound.address.clone(),
        service: inbound.service().to_owned(),
        application,
        fallbacks: candidates
            .into_iter()
            .filter(|addr| explicit.is_none() && !is_virtual && is_free(addr))
            .collect(),
        redirected: is_virtual.then_some(listener),
        has_probe: inbound.service_probe.is_some(),
        request: ProbeRequest::for_inbound(inbound),
        settings: inbound.service_probe.as_ref().map(|probe| probe.settings()).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use higuma_model::Kind;
    use serde_json::{Value, json};

    use super::*;

    fn target_for(inbound: Value) -> Target {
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
    fn derives_application_and_fallback_addresses() {
        struct Case {
            inbound: Value,
            application: &'static str,
            fallbacks: &'static [&'static str],
        }
        let case = |inbound, application, fallbacks| Case { inbound, application, fallbacks };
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
            // An outbound occupies 127.0.0.1:9000.
            case(json!({"port": 80, "servicePort": 9000}), "10.1.0.3:9000", &["[::1]:9000"]),
        ] {
            let target = target_for(case.inbound.clone());
            let fallbacks: Vec<_> = target.fallbacks.iter().map(ToString::to_string).collect();
            assert_eq!(target.application.to_string(), case.application, "{}", case.inbound);
            assert_eq!(fallbacks, case.fallbacks, "{}", case.inbound);
        }
    }

    #[test]
    fn transparent_proxy_does_not_fall_back_to_loopback() {
        let inbound = serde_json::from_value(json!({"port": 6379})).unwrap();
        let target = target(&inbound, [10, 1, 0, 3].into(), &[], true);
        assert_eq!(target.fallbacks, []);
    }

    #[test]
    fn uses_service_probe_settings() {
        let probe = json!({"interval": "5s", "timeout": "0.5s", "unhealthyThreshold": 7});
        let settings =
            target_for(json!({"port": 80, "servicePort": 81, "serviceProbe": probe})).settings;
        assert_eq!(
            (settings.interval, settings.timeout.as_millis()),
            (Duration::from_secs(5), 500)
        );
        assert_eq!((settings.unhealthy_threshold, settings.healthy_threshold), (7, 1));
    }
}
