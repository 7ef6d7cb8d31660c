//! The few fields of a Dataplane that a summary needs. A zone can store millions of other tags.

use higuma_model::Resource;
use higuma_model::spec::{Health, Inbound, InboundState};
use serde::Deserialize;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Dataplane {
    networking: Networking,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Networking {
    pub(super) inbound: Vec<Endpoint>,
    pub(super) gateway: Option<Endpoint>,
}

/// An inbound or a gateway.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Endpoint {
    port: u16,
    pub(super) tags: ServiceTags,
    health: Option<Health>,
    state: Option<InboundState>,
}

#[derive(Default, Deserialize)]
pub(super) struct ServiceTags {
    #[serde(rename = "kuma.io/service")]
    pub(super) service: Option<String>,
    #[serde(rename = "kuma.io/protocol")]
    pub(super) protocol: Option<String>,
}

impl Networking {
    pub(super) fn of(proxy: &Resource) -> Option<Self> {
        let Dataplane { networking } = serde_json::from_str(proxy.spec.json()?).ok()?;
        Some(networking)
    }
}

impl Endpoint {
    /// See [`Inbound::is_unused`].
    pub(super) fn is_unused(&self) -> bool {
        Inbound { port: self.port, state: self.state, ..Inbound::default() }.is_unused()
    }

    pub(super) fn is_ready(&self) -> bool {
        self.health.is_none_or(|health| health.ready)
    }
}
