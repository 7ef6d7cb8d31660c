//! The scrape configurations that the zone has given to Envoy.
//!
//! Every local user can connect to the agent's port, and the agent's own connections bypass the mesh.
//! A request can therefore only select among the configurations that the agent has relayed.

use std::collections::{HashMap, VecDeque};
use std::sync::Mutex;

use bytes::Bytes;
use prost::{DecodeError, Message};

use super::SCRAPE_CONFIG_HEADER;
use crate::lock;
use crate::relay::wire::{CLUSTER, TypedResource};

const ROUTES: &str = "type.googleapis.com/envoy.config.route.v3.RouteConfiguration";

/// The names of the resources that send requests to the agent. Unlike in an outbound's routes, only a
/// patch can add request headers to them.
const ROUTES_PREFIX: &str = "inbound:";
const CLUSTER_PREFIX: &str = "metrics:export:";

/// Envoy uses an earlier version of a resource until it has accepted the next.
const MAX_VERSIONS: usize = 4;

/// The recent header values of each resource, by name and oldest first.
#[derive(Default)]
pub(crate) struct IssuedConfigs(Mutex<HashMap<String, VecDeque<Bytes>>>);

impl IssuedConfigs {
    /// Records the configurations in the encoded xDS resources of one response.
    pub(crate) fn record(&self, type_url: &str, resources: &[Bytes]) -> Result<(), DecodeError> {
        if type_url != ROUTES && type_url != CLUSTER {
            return Ok(());
        }

        for encoded in resources {
            let TypedResource { any, name } = TypedResource::decode(encoded.clone())?;
            let message = any.unwrap_or_default().value;
            let options = match type_url {
                ROUTES if name.starts_with(ROUTES_PREFIX) => route_headers(message)?,
                CLUSTER if name.starts_with(CLUSTER_PREFIX) => health_check_headers(message)?,
                _ => continue,
            };
            for option in options {
                let header = option.header.unwrap_or_default();
                if header.key == SCRAPE_CONFIG_HEADER {
                    self.insert(&name, &header.value);
                }
            }
        }
        Ok(())
    }

    fn insert(&self, resource: &str, value: &[u8]) {
        let mut all = lock(&self.0);
        let values = all.entry(resource.to_owned()).or_default();
        values.retain(|known| known != value);
        // Copied, so that a value does not keep its whole response in memory.
        values.push_back(Bytes::copy_from_slice(value));
        if values.len() > MAX_VERSIONS {
            values.pop_front();
        }
    }

    pub(super) fn contains(&self, value: &[u8]) -> bool {
        lock(&self.0).values().flatten().any(|known| known == value)
    }
}

fn route_headers(encoded: Bytes) -> Result<Vec<HeaderValueOption>, DecodeError> {
    let hosts = RouteConfiguration::decode(encoded)?.virtual_hosts;
    let routes = hosts.into_iter().flat_map(|host| host.routes);
    Ok(routes.flat_map(|route| route.request_headers_to_add).collect())
}

fn health_check_headers(encoded: Bytes) -> Result<Vec<HeaderValueOption>, DecodeError> {
    let checks = Cluster::decode(encoded)?.health_checks;
    let http_checks = checks.into_iter().filter_map(|check| check.http);
    Ok(http_checks.flat_map(|check| check.request_headers_to_add).collect())
}

/// `envoy.config.route.v3.RouteConfiguration`
#[derive(Message)]
struct RouteConfiguration {
    #[prost(message, repeated, tag = "2")]
    virtual_hosts: Vec<VirtualHost>,
}

/// `envoy.config.route.v3.VirtualHost`
#[derive(Message)]
struct VirtualHost {
    #[prost(message, repeated, tag = "3")]
    routes: Vec<Route>,
}

/// `envoy.config.route.v3.Route`
#[derive(Message)]
struct Route {
    #[prost(message, repeated, tag = "9")]
    request_headers_to_add: Vec<HeaderValueOption>,
}

/// `envoy.config.cluster.v3.Cluster`
#[derive(Message)]
struct Cluster {
    #[prost(message, repeated, tag = "8")]
    health_checks: Vec<HealthCheck>,
}

/// `envoy.config.core.v3.HealthCheck`
#[derive(Message)]
struct HealthCheck {
    #[prost(message, optional, tag = "8")]
    http: Option<HttpHealthCheck>,
}

/// `envoy.config.core.v3.HealthCheck.HttpHealthCheck`
#[derive(Message)]
struct HttpHealthCheck {
    #[prost(message, repeated, tag = "6")]
    request_headers_to_add: Vec<HeaderValueOption>,
}

/// `envoy.config.core.v3.HeaderValueOption`
#[derive(Message)]
struct HeaderValueOption {
    #[prost(message, optional, tag = "1")]
    header: Option<HeaderValue>,
}

/// `envoy.config.core.v3.HeaderValue`
#[derive(Message)]
struct HeaderValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::relay::wire::Any;

    fn routes(name: &str, value: &str) -> Bytes {
        let key = SCRAPE_CONFIG_HEADER.to_owned();
        let header = Some(HeaderValue { key, value: value.to_owned().into() });
        let route = Route { request_headers_to_add: vec![HeaderValueOption { header }] };
        let virtual_hosts = vec![VirtualHost { routes: vec![route] }];
        let value = RouteConfiguration { virtual_hosts }.encode_to_vec().into();
        TypedResource { any: Some(Any { value }), name: name.to_owned() }.encode_to_vec().into()
    }

    #[test]
    fn ignores_the_headers_that_a_route_policy_can_set() {
        let issued = IssuedConfigs::default();
        let resources = [routes("inbound:10.0.0.1:5670", "own"), routes("outbound:api", "planted")];
        issued.record(ROUTES, &resources).unwrap();

        assert!(issued.contains(b"own"));
        assert!(!issued.contains(b"planted"));
    }

    #[test]
    fn changes_of_one_resource_do_not_displace_another() {
        let issued = IssuedConfigs::default();
        issued.record(ROUTES, &[routes("inbound:a", "stable")]).unwrap();
        for version in 0..=MAX_VERSIONS {
            issued.record(ROUTES, &[routes("inbound:b", &version.to_string())]).unwrap();
        }

        assert!(issued.contains(b"stable"));
        assert!(issued.contains(b"1"));
        assert!(!issued.contains(b"0"));
    }
}
