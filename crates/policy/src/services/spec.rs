//! MeshService and MeshMultiZoneService.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::destination::Protocol;
use crate::kind::{Conf, Usage};
use crate::tags::Tags;
use crate::target::{Inbound, Proxy};
use crate::violation::Field;

/// Maximum number of ports of a service. Each adds a cluster and a listener to every caller.
pub const MAX_PORTS: usize = 128;

/// A service in one zone, with its ports and the Dataplanes that serve them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MeshService {
    /// The Dataplanes of this zone that serve it. Set exactly one field.
    pub selector: DataplaneSelector,
    /// The ports that clients call.
    #[schemars(length(min = 1, max = MAX_PORTS))]
    pub ports: Vec<Port>,
    /// The identities of the selected Dataplanes. The zone control plane sets them.
    #[serde(default)]
    #[schemars(extend("readOnly" = true))]
    pub identities: Vec<Identity>,
    /// Whether a selected inbound is ready. The zone control plane sets it.
    #[schemars(extend("readOnly" = true))]
    pub state: Option<Availability>,
}

/// A selector for the inbounds of a MeshService.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DataplaneSelector {
    /// Tags that an inbound must all have.
    #[schemars(extend("format" = "tags"))]
    pub dataplane_tags: Option<Tags>,
    /// Selects Dataplanes by their labels.
    pub dataplane_labels: Option<LabelSelector>,
    /// Selects one Dataplane.
    pub dataplane_ref: Option<DataplaneRef>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LabelSelector {
    /// Labels that must all be present.
    #[serde(default)]
    #[schemars(extend("maxProperties" = 64))]
    pub match_labels: Tags,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DataplaneRef {
    /// The name of the Dataplane.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
}

/// A port of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Port {
    /// The name that a policy's sectionName matches. An unnamed port is matched by its number.
    #[serde(default)]
    #[schemars(length(max = 63), extend("format" = "name"))]
    pub name: String,
    /// The port that clients connect to.
    #[schemars(range(min = 1))]
    pub port: u16,
    /// The port or name of the inbounds that receive the traffic. Defaults to port.
    #[serde(default)]
    #[schemars(schema_with = "target_port_schema")]
    pub target_port: Option<TargetPort>,
    /// The protocol. Defaults to tcp, which is also used for kafka and if an inbound is TCP.
    pub app_protocol: Option<AppProtocol>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum TargetPort {
    Number(u16),
    Name(String),
}

fn target_port_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({"type": ["integer", "string", "null"], "format": "port-or-name"})
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum AppProtocol {
    Tcp,
    Http,
    Http2,
    Grpc,
    Kafka,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Identity {
    /// The form of the value.
    #[serde(rename = "type")]
    pub identity_type: IdentityType,
    /// A `kuma.io/service` tag, or a SPIFFE ID.
    pub value: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum IdentityType {
    ServiceTag,
    #[serde(rename = "SpiffeID")]
    SpiffeId,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Availability {
    Unavailable,
    Available,
}

/// One service made of the MeshServices of several zones. Callers prefer their own zone.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct MultiZoneService {
    /// The MeshServices that serve it.
    selector: MultiZoneSelector,
    /// The ports that clients call. Each leads to the MeshServices' ports with the same number.
    #[schemars(length(min = 1, max = MAX_PORTS), transform = remove_target_port)]
    pub ports: Vec<Port>,
}

fn remove_target_port(ports: &mut schemars::Schema) {
    let fields = ports.pointer_mut("/items/properties").and_then(|all| all.as_object_mut());
    fields.map(|fields| fields.shift_remove("targetPort"));
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct MultiZoneSelector {
    /// Selects MeshServices by their labels, such as `kuma.io/display-name` and `kuma.io/zone`.
    mesh_service: LabelSelector,
}

impl MultiZoneService {
    /// Returns the labels that a MeshService must have.
    pub fn labels(&self) -> &Tags {
        &self.selector.mesh_service.match_labels
    }
}

impl DataplaneSelector {
    /// Returns whether the selector matches an inbound of `proxy`. An empty selector matches none.
    pub fn selects(&self, proxy: &Proxy<'_>, inbound: &Inbound<'_>) -> bool {
        match (&self.dataplane_tags, &self.dataplane_labels, &self.dataplane_ref) {
            (Some(tags), ..) => {
                !tags.is_empty() && tags.iter().all(|(key, tag)| inbound.tags.get(key) == Some(tag))
            }
            (_, Some(LabelSelector { match_labels }), _) => {
                !match_labels.is_empty() && proxy.has_labels(match_labels)
            }
            (.., dataplane) => dataplane.as_ref().is_some_and(|named| named.name == proxy.name),
        }
    }
}

impl Port {
    /// Returns whether this port's traffic goes to `inbound`.
    pub fn targets(&self, inbound: &Inbound<'_>) -> bool {
        // `dp run --port` names an inbound after the application's port.
        let has_number = |number: u16| inbound.port == number || inbound.name.parse() == Ok(number);
        match &self.target_port {
            None => has_number(self.port),
            Some(TargetPort::Number(number)) => has_number(*number),
            Some(TargetPort::Name(name)) => inbound.matches_section(name),
        }
    }

    pub fn protocol(&self) -> Protocol {
        match self.app_protocol {
            None | Some(AppProtocol::Tcp | AppProtocol::Kafka) => Protocol::Tcp,
            Some(AppProtocol::Http) => Protocol::Http,
            Some(AppProtocol::Http2) => Protocol::Http2,
            Some(AppProtocol::Grpc) => Protocol::Grpc,
        }
    }
}

impl From<Protocol> for AppProtocol {
    fn from(protocol: Protocol) -> Self {
        match protocol {
            Protocol::Tcp => Self::Tcp,
            Protocol::Http => Self::Http,
            Protocol::Http2 => Self::Http2,
            Protocol::Grpc => Self::Grpc,
        }
    }
}

impl Conf for MeshService {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        let DataplaneSelector { dataplane_tags, dataplane_labels, dataplane_ref } = &self.selector;
        let labels = dataplane_labels.as_ref().map(|selector| &selector.match_labels);
        let count = dataplane_tags.iter().chain(labels).count() + dataplane_ref.iter().count();
        let reason = "must have exactly one of dataplaneTags, dataplaneLabels and dataplaneRef";
        at.ensure(count == 1, "selector", reason);
        for (field, map) in [
            ("selector.dataplaneTags", dataplane_tags.as_ref()),
            ("selector.dataplaneLabels.matchLabels", labels),
        ] {
            at.ensure(map.is_none_or(|map| !map.is_empty()), field, "cannot be empty");
        }
        validate_ports(&self.ports, at);
    }
}

impl Conf for MultiZoneService {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        at.ensure(!self.labels().is_empty(), "selector.meshService.matchLabels", "cannot be empty");
        validate_ports(&self.ports, at);
    }
}

fn validate_ports(ports: &[Port], at: &Field<'_>) {
    let (mut numbers, mut names) = (BTreeSet::new(), BTreeSet::new());
    for (at, Port { name, port, .. }) in at.each("ports", ports) {
        at.ensure(numbers.insert(port), "port", "is already used by another port");
        at.ensure(name.is_empty() || names.insert(name), "name", "is already used by another port");
    }
}
