//! The DNS settings of a patched cluster.
//!
//! Patches that were written for a `STRICT_DNS` cluster set them on the cluster itself. Envoy ignores those fields if
//! the cluster's type is the DNS extension, which has fields of the same names.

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
