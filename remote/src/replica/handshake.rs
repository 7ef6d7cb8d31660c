//! Parsing and admission of the node metadata that a proxy sends when it connects.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use envoy_types::pb::envoy::config::core::v3::Node;
use envoy_types::pb::google::protobuf::value::Kind as ValueKind;
use higuma_api::enforcement::{ENFORCEMENT_KEY, Enforcement, LIMITS_CONNECTIONS_KEY};
use higuma_model::spec::Inbound;
use higuma_model::spec::SERVICE_TAG;
use higuma_model::{
    Admission, Capabilities, Document, Key, Principal, QuotaExceeded, Rejection, RequestId,
    UniqueKeys, Violation, labels,
};
use higuma_xds::{HostPolicy, ListenerRevision, Proxy};
use tonic::Status;

use crate::replica::connected::check_instance;
use crate::zone::{Zone, now, random};

/// Node metadata keys set by the bootstrap: the proxy's document and its agent's instance ID.
pub(crate) const DOCUMENT_KEY: &str = "dataplane.resource";
pub(crate) const INSTANCE_KEY: &str = "higuma.instance";
/// Node metadata key, set to `true` if the proxy listens on `.mesh` VIPs.
pub(crate) const BIND_OUTBOUNDS_KEY: &str = "higuma.bind-outbounds";

/// Node metadata key for the agent's local metrics address.
pub(crate) const METRICS_KEY: &str = "higuma.metrics";
/// Node metadata key, set to `true` by an agent that forwards access logs to TCP collectors.
pub(crate) const ACCESS_LOGS_KEY: &str = "higuma.access-logs";
/// The file with the CAs that the proxy's host trusts, and the address of its Kubernetes node.
pub(crate) const SYSTEM_ROOTS_KEY: &str = "higuma.system-roots";
pub(crate) const NODE_ADDRESS_KEY: &str = "higuma.node-address";
/// The `serviceAddress` values that belong to the proxy's host, separated by commas.
const LOCAL_SERVICE_ADDRESSES_KEY: &str = "higuma.local-service-addresses";
/// Set to `true` by an agent that redirects the calls to VIPs.
const REDIRECTS_VIPS_KEY: &str = "higuma.redirects-vips";
/// The inbound port, if the agent has picked it.
const AUTOMATIC_PORT_KEY: &str = "higuma.automatic-port";
/// What the operator of the proxy's host lets policies do. Older agents do not send it.
const CAPABILITIES_KEY: &str = "higuma.capabilities";
/// How many connections an ingress or an egress accepts.
const MAX_CONNECTIONS_KEY: &str = "higuma.max-connections";

/// No policy can have a longer path.
pub(super) const MAX_LOG_PATH_BYTES: usize = 1024;

/// Extracts the document and the instance ID from a node's metadata.
pub(crate) fn parse_node(node: &Node) -> Result<(Document, String), Status> {
    let required = |key: &str| {
        metadata_str(node, key).ok_or_else(|| {
            Status::invalid_argument(format!(
                "node metadata {key} is missing: start Envoy with a bootstrap from this \
                 control plane (`higuma dp run` fetches it)"
            ))
        })
    };
    let invalid =
        |error: String| Status::invalid_argument(format!("node metadata {DOCUMENT_KEY}: {error}"));
    let UniqueKeys(value) =
        serde_json::from_str(required(DOCUMENT_KEY)?).map_err(|e| invalid(e.to_string()))?;
    let document = Document::parse(value).map_err(|violations| {
        invalid(violations.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))
    })?;
    let instance = required(INSTANCE_KEY)?;
    check_instance(instance).map_err(Status::invalid_argument)?;
    Ok((document, instance.to_owned()))
}

/// Returns a string from a node's metadata.
pub(crate) fn metadata_str<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    match node.metadata.as_ref()?.fields.get(key)?.kind.as_ref()? {
        ValueKind::StringValue(text) => Some(text),
        _ => None,
    }
}

/// The reason a proxy is not admitted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdmissionError {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error("the zone cannot accept new proxies: {0}")]
    Full(QuotaExceeded),
}

/// Checks a proxy's document against the state; the registrar writes it.
pub(crate) fn check_admission(zone: &Zone, document: &Document) -> Result<(), AdmissionError> {
    match check_document(zone, document) {
        // A running pod must be able to reconnect. The registrar stores what fits.
        Err(AdmissionError::Full(_)) if is_stored_pod(zone, document) => Ok(()),
        result => result,
    }
}

fn is_stored_pod(zone: &Zone, document: &Document) -> bool {
    let Some(uid) = document.labels.get(labels::POD_UID) else { return false };
    let snapshot = zone.store.snapshot();
    snapshot
        .get(&document.key())
        .is_some_and(|stored| stored.labels.get(labels::POD_UID) == Some(uid))
}

/// Checks that all of a proxy's document can be stored.
pub(super) fn check_document(zone: &Zone, document: &Document) -> Result<(), AdmissionError> {
    let snapshot = zone.store.snapshot();
    let id = RequestId { at: now(), random: random() };
    let admission = Admission {
        principal: Principal::Proxy,
        quotas: &zone.quotas,
        strict: false,
        loopback: zone.loopback,
        ..Admission::new(&snapshot, &zone.role, id, id.at)
    };
    match admission.register(document.clone()) {
        Ok(_) => Ok(check_tag_count(document)?),
        Err(Rejection::QuotaExceeded(error)) => Err(AdmissionError::Full(error)),
        Err(rejection) => Err(rejection.into()),
    }
}

/// Limits the URIs in a proxy's certificate. At each call, even a denied one, the destination compares every URI
/// with every caller that its permissions name.
fn check_tag_count(document: &Document) -> Result<(), Rejection> {
    const MAX_SHARED_TAGS: usize = 192;
    /// Each Service of a pod adds its service tag, name and port.
    const TAGS_PER_SERVICE: usize = 3;

    let inbounds =
        document.spec.get("networking").and_then(|networking| networking["inbound"].as_array());
    let mut distinct = BTreeSet::new();
    for tags in inbounds.into_iter().flatten().filter_map(|inbound| inbound["tags"].as_object()) {
        distinct.extend(tags.iter().map(|(key, value)| (key, value.to_string())));
    }

    let services = distinct.iter().filter(|(key, _)| *key == SERVICE_TAG).count();
    let limit = MAX_SHARED_TAGS + TAGS_PER_SERVICE * services;
    if distinct.len() <= limit {
        return Ok(());
    }
    let reason = format!(
        "has {} distinct tags, but this proxy's certificate can have {limit}: use fewer",
        distinct.len()
    );
    Err(Rejection::Invalid(vec![Violation::new("networking.inbound", reason)]))
}

pub(crate) fn admit(zone: &Zone, document: &Document) -> Result<(), Status> {
    check_admission(zone, document).map_err(|error| match error {
        AdmissionError::Rejected(Rejection::MeshNotFound(_)) => {
            Status::not_found(error.to_string())
        }
        AdmissionError::Rejected(_) => Status::invalid_argument(error.to_string()),
        AdmissionError::Full(_) => Status::resource_exhausted(error.to_string()),
    })
}

/// Describes a proxy with the features of its host.
pub(super) fn describe(node: &Node, key: Key, zone: &Zone) -> Proxy {
    let [bind_outbounds, forwards_logs] =
        [BIND_OUTBOUNDS_KEY, ACCESS_LOGS_KEY].map(|key| metadata_str(node, key) == Some("true"));
    // Envoy connects to this address, so it must be on the proxy's own host.
    let metrics =
        metadata_str(node, METRICS_KEY).and_then(|address| address.parse::<SocketAddr>().ok());
    let metrics = metrics.filter(|address| address.ip().is_loopback());

    let host = match metadata_str(node, CAPABILITIES_KEY) {
        Some(list) => {
            // A newer agent may list capabilities that this release lacks.
            let known = list.split(',').filter_map(|name| name.parse().ok());
            let capabilities = known.fold(Capabilities::NONE, Capabilities::union);
            HostPolicy { capabilities, loopback: zone.loopback }
        }
        None => HostPolicy::UNRESTRICTED,
    };
    let enforcement = metadata_str(node, ENFORCEMENT_KEY).and_then(Enforcement::from_name);
    Proxy {
        host,
        enforcement: enforcement.unwrap_or(Enforcement::FirstByte),
        revision: ListenerRevision::from_metadata(metadata_str(node, ListenerRevision::KEY)),
        limits_connections: metadata_str(node, LIMITS_CONNECTIONS_KEY) == Some("true"),
        bind_outbounds,
        redirects_vips: metadata_str(node, REDIRECTS_VIPS_KEY) == Some("true"),
        automatic_port: metadata_str(node, AUTOMATIC_PORT_KEY).and_then(|port| port.parse().ok()),
        metrics,
        forwards_logs,
        system_roots: metadata_str(node, SYSTEM_ROOTS_KEY)
            .filter(|it| it.len() <= MAX_LOG_PATH_BYTES)
            .map(Into::into),
        node_address: metadata_str(node, NODE_ADDRESS_KEY).and_then(|it| it.parse().ok()),
        local_service_addresses: local_service_addresses(node),
        max_connections: metadata_str(node, MAX_CONNECTIONS_KEY)
            .and_then(|count| count.parse().ok()),
        ..Proxy::new(key, zone.name.clone())
    }
}

fn local_service_addresses(node: &Node) -> Vec<IpAddr> {
    let list = metadata_str(node, LOCAL_SERVICE_ADDRESSES_KEY).unwrap_or_default();
    let items = list.split(',').take(Inbound::MAX_PER_PROXY);
    items.filter_map(|item| item.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_distinct_tags() {
        let check = |tag_sets: usize| {
            let inbounds = (0..128).map(|port| {
                let value = (port % tag_sets).to_string();
                serde_json::json!({"port": port + 1, "tags": {SERVICE_TAG: "web", "a": value, "b": value}})
            });
            let mut document = higuma_model::testing::dataplane("web").document();
            document.spec["networking"]["inbound"] = inbounds.collect();
            check_tag_count(&document)
        };
        assert!(check(97).is_ok());
        assert!(check(98).is_err());
    }
}
