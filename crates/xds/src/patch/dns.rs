//! The DNS settings of a patched cluster.
//!
//! Patches that were written for a `STRICT_DNS` cluster set them on the cluster itself. Envoy ignores those fields if
//! the cluster's type is the DNS extension, which has fields of the same names.

use higuma_model::hostname::FilteredName;
use serde_json::{Map, Value};

use crate::envoy::DNS_CLUSTER_TYPE;

const SETTINGS: [&str; 6] = [
    "dnsFailureRefreshRate",
    "dnsJitter",
    "dnsLookupFamily",
    "dnsRefreshRate",
    "respectDnsTtl",
    "typedDnsResolverConfig",
];

/// A name server for a cluster whose host names only the agent resolves.
#[derive(Debug, thiserror::Error)]
#[error(
    "the agent resolves the host name {0} with the settings of its host, so its cluster cannot \
     have a DNS resolver of its own"
)]
pub(super) struct OwnResolver(String);

/// Checks that Envoy still asks the agent for each [`FilteredName`], which no other server knows. The JSON must be in
/// canonical form.
pub(super) fn check_resolver(cluster: &Value) -> Result<(), OwnResolver> {
    const RESOLVER_FIELDS: [&str; 4] =
        ["dnsResolutionConfig", "dnsResolvers", "typedDnsResolverConfig", "useTcpForDnsLookups"];

    let extension = &cluster["clusterType"]["typedConfig"];
    let is_set = |field: &&str| cluster.get(field).is_some() || extension.get(field).is_some();
    if !RESOLVER_FIELDS.iter().any(is_set) {
        return Ok(());
    }

    for locality in items(&cluster["loadAssignment"]["endpoints"]) {
        for server in items(&locality["lbEndpoints"]) {
            let address = server["endpoint"]["address"]["socketAddress"]["address"].as_str();
            if let Some(name) = address.and_then(FilteredName::parse) {
                return Err(OwnResolver(name.host.to_owned()));
            }
        }
    }
    Ok(())
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Moves a cluster's DNS settings into its extension, where they replace those of the same names. The JSON must be in
/// canonical form.
pub(super) fn move_settings_to_extension(cluster: &mut Value) {
    if cluster["clusterType"]["name"] != DNS_CLUSTER_TYPE {
        return;
    }

    let Some(fields) = cluster.as_object_mut() else { return };
    let mut settings = Map::new();
    for name in SETTINGS {
        if let Some(value) = fields.remove(name) {
            settings.insert(name.to_owned(), value);
        }
    }

    let Some(Value::Object(extension)) = cluster.pointer_mut("/clusterType/typedConfig") else {
        return;
    };
    extension.extend(settings);
}
