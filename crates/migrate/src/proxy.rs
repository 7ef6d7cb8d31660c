//! The part of a Dataplane that mirroring reads and writes. It has the same JSON on both sides.

use std::net::IpAddr;

use higuma_model::spec::{self, Health, PROTOCOL_TAG, SERVICE_TAG, Tags, ZONE_TAG};
use higuma_model::{Key, Labels, Resource, labels};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The only label under `kuma.io/` that users set on a Dataplane. Control planes compute the others.
const WORKLOAD_LABEL: &str = "kuma.io/workload";

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub(crate) struct Proxy {
    #[serde(default)]
    pub(crate) labels: Labels,
    pub(crate) networking: Networking,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Networking {
    address: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    advertised_address: String,
    #[serde(default)]
    pub(crate) inbound: Vec<Inbound>,
    #[serde(default, skip_serializing)]
    gateway: Option<Gateway>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
struct Gateway {
    #[serde(default)]
    tags: Tags,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Inbound {
    port: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    service_port: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    #[serde(default)]
    tags: Tags,
    #[serde(skip_serializing)]
    protocol: Option<String>,
    #[serde(skip_serializing)]
    state: Option<String>,
    #[serde(skip_serializing)]
    health: Option<Health>,
}

impl Inbound {
    pub(crate) fn service(&self) -> &str {
        self.tags.get(SERVICE_TAG).map_or("", String::as_str)
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.state.as_ref().is_none_or(|state| state == "Ready")
            && self.health.is_none_or(|health| health.ready)
    }
}

impl Proxy {
    pub(crate) fn from_resource(resource: &Resource) -> Option<Self> {
        let mut proxy: Self = serde_json::from_str(resource.spec.json()?).ok()?;
        if resource.is_starting() {
            for inbound in &mut proxy.networking.inbound {
                inbound.health = Some(Health { ready: false });
            }
        }
        Some(Self { labels: resource.labels.clone(), ..proxy })
    }

    /// Returns the side whose proxy this mirrors, if it is a mirror.
    pub(crate) fn mirror_of(&self) -> Option<&str> {
        self.labels.get(labels::MIRROR_OF).map(String::as_str)
    }

    /// Returns whether callers would connect to their own host. Admission checks only IP addresses.
    pub(crate) fn is_localhost(&self) -> bool {
        let Networking { address, advertised_address, .. } = &self.networking;
        [advertised_address, address]
            .iter()
            .find(|it| !it.is_empty())
            .is_some_and(|it| *it == "localhost")
    }

    /// Returns each service of the proxy, and whether it is ready. A proxy that offers none yields
    /// an empty name.
    pub(crate) fn services(&self) -> Vec<(&str, bool)> {
        let Networking { inbound, gateway, .. } = &self.networking;
        let gateway = gateway.as_ref().and_then(|gateway| gateway.tags.get(SERVICE_TAG));
        let mut services: Vec<_> = inbound.iter().map(|it| (it.service(), it.is_ready())).collect();
        services.sort_by_key(|(service, is_ready)| (*service, !is_ready));
        services.dedup_by_key(|(service, _)| *service);
        if services.is_empty() {
            services.push((gateway.map_or("", String::as_str), true));
        }
        services
    }

    /// Returns the content of this proxy's mirror, without what a control plane computes. For a
    /// mirror, that is its own content.
    pub(crate) fn to_mirror(&self, zone: &str) -> Self {
        let is_copied = |label: &str| {
            label == WORKLOAD_LABEL
                || !label.starts_with("kuma.io/") && !label.starts_with("higuma.io/")
        };
        let is_specific = |address: &String| {
            !address.is_empty() && !address.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
        };
        let ready = self.networking.inbound.iter();
        let ready = ready.filter(|it| it.is_ready() && it.port != spec::Inbound::UNUSED_PORT);
        let inbound = ready.map(|inbound| {
            let mut tags = inbound.tags.clone();
            tags.insert(ZONE_TAG.to_owned(), zone.to_owned());
            tags.extend(inbound.protocol.clone().map(|it| (PROTOCOL_TAG.to_owned(), it)));
            Inbound {
                port: inbound.port,
                service_port: inbound.service_port.filter(|port| ![0, inbound.port].contains(port)),
                address: inbound.address.clone().filter(is_specific),
                name: inbound.name.clone().filter(|name| !name.is_empty()),
                tags,
                ..Inbound::default()
            }
        });
        let mut labels = self.labels.clone();
        labels.retain(|label, _| is_copied(label));
        let networking = Networking {
            address: self.networking.address.clone(),
            advertised_address: self.networking.advertised_address.clone(),
            inbound: inbound.collect(),
            gateway: None,
        };
        Self { labels, networking }
    }

    /// Renders the result of [`to_mirror`](Self::to_mirror) as the Dataplane `key`.
    pub(crate) fn document(&self, key: &Key, mirror_of: &str) -> Value {
        let mut document = json!({"type": "Dataplane", "mesh": key.mesh(), "name": key.name(),
            "labels": self.labels, "networking": self.networking});
        document["labels"][labels::MIRROR_OF] = mirror_of.into();
        document
    }
}
