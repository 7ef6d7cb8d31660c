//! The protobuf encoding of the built-in kinds that tenants write.
//!
//! The API server stores objects that it cannot encode as JSON, or only slowly, and one of them would stop the list and
//! the watch of its kind for all namespaces. In protobuf, the fields that are not declared here are skipped unread.
//!
//! The field numbers are those of the `generated.proto` files in `k8s.io/api` and `k8s.io/apimachinery`. Strings are
//! declared as bytes, because the API server does not check that they are UTF-8.

use std::collections::BTreeMap;

use anyhow::Context as _;
use bytes::{Buf as _, Bytes, BytesMut};
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use k8s_openapi::jiff::Timestamp;
use kube::api::DynamicObject;
use prost::Message;
use serde_json::{Value, json};

pub(crate) const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";
/// By default, etcd stores at most 1.5 MiB for an object.
pub(crate) const MAX_OBJECT_BYTES: usize = 16 << 20;
/// The start of a response, and of the object of a watch event.
const MAGIC: &[u8] = b"k8s\0";
/// A load balancer has a few, but nothing limits the status of a Service.
const MAX_LOAD_BALANCER_ADDRESSES: usize = 64;

/// A kind that is read as protobuf.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Schema {
    Namespace,
    Pod,
    Service,
    EndpointSlice,
}

impl Schema {
    pub(crate) fn for_kind(kind: &str) -> Option<Self> {
        match kind {
            "Namespace" => Some(Self::Namespace),
            "Pod" => Some(Self::Pod),
            "Service" => Some(Self::Service),
            "EndpointSlice" => Some(Self::EndpointSlice),
            _ => None,
        }
    }

    /// Returns the fields that a control plane uses, as they would be in JSON.
    pub(crate) fn decode(self, message: Bytes) -> anyhow::Result<DynamicObject> {
        let metadata = Object::decode(message.clone())?.metadata.unwrap_or_default();
        let data = match self {
            Self::Namespace => json!({}),
            Self::Pod => Pod::decode(message)?.into_json(),
            Self::Service => Service::decode(message)?.into_json(),
            Self::EndpointSlice => EndpointSlice::decode(message)?.into_json(),
        };
        Ok(DynamicObject { types: None, metadata: metadata.into(), data })
    }
}

/// Returns the message within a response, or within the object of a watch event.
pub(crate) fn unwrap_envelope(bytes: &Bytes) -> anyhow::Result<Bytes> {
    let envelope = bytes.strip_prefix(MAGIC).context("the protobuf envelope is missing")?;
    Ok(Envelope::decode(bytes.slice_ref(envelope))?.raw)
}

/// Splits the response to a list into its items as it arrives. All fields of the envelope and the list have a length.
#[derive(Default)]
pub(crate) struct ListDecoder {
    buffer: BytesMut,
    has_magic: bool,
    /// The unread bytes of the list, once the envelope has begun it.
    remaining: Option<usize>,
    resource_version: String,
}

impl ListDecoder {
    /// The keys of the length-delimited fields 1 and 2.
    const METADATA: u8 = 0x0a;
    const CONTENT: u8 = 0x12;

    pub(crate) fn extend(&mut self, chunk: &[u8]) {
        // The envelope ends with two empty fields.
        if self.remaining != Some(0) {
            self.buffer.extend_from_slice(chunk);
        }
    }

    /// Returns `None` if the next item has not arrived, or if there is none.
    pub(crate) fn next_item(&mut self) -> anyhow::Result<Option<Bytes>> {
        if !self.has_magic {
            let Some(start) = self.buffer.get(..MAGIC.len()) else { return Ok(None) };
            anyhow::ensure!(start == MAGIC, "the protobuf envelope is missing");
            self.buffer.advance(MAGIC.len());
            self.has_magic = true;
        }

        while self.remaining != Some(0) {
            let Some((&key, mut rest)) = self.buffer.split_first() else { break };
            // The last byte of a varint lacks the high bit.
            if rest.len() < 10 && rest.iter().all(|byte| *byte >= 0x80) {
                break;
            }
            let length = prost::decode_length_delimiter(&mut rest)?;
            let header = self.buffer.len() - rest.len();
            if self.remaining.is_none() && key == Self::CONTENT {
                self.buffer.advance(header);
                self.remaining = Some(length);
                continue;
            }

            anyhow::ensure!(length <= MAX_OBJECT_BYTES, "an item exceeds {MAX_OBJECT_BYTES} bytes");
            if rest.len() < length {
                break;
            }
            self.buffer.advance(header);
            let field = self.buffer.split_to(length).freeze();

            let Some(remaining) = &mut self.remaining else { continue };
            *remaining =
                remaining.checked_sub(header + length).context("an item exceeds its list")?;
            match key {
                Self::METADATA => self.resource_version = ListMeta::decode(field)?.resource_version,
                Self::CONTENT => return Ok(Some(field)),
                _ => {}
            }
        }
        Ok(None)
    }

    /// Returns the resource version of a complete list.
    pub(crate) fn finish(self) -> anyhow::Result<String> {
        anyhow::ensure!(self.remaining == Some(0), "the list is incomplete");
        Ok(self.resource_version)
    }
}

pub(crate) fn string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns `None` for an empty string, which JSON omits.
fn optional(bytes: &[u8]) -> Option<String> {
    (!bytes.is_empty()).then(|| string(bytes))
}

fn string_map(entries: &[MapEntry]) -> BTreeMap<String, String> {
    entries.iter().map(|entry| (string(&entry.key), string(&entry.value))).collect()
}

/// `runtime.Unknown`
#[derive(Message)]
struct Envelope {
    #[prost(bytes = "bytes", tag = "2")]
    raw: Bytes,
}

#[derive(Message)]
pub(crate) struct WatchEvent {
    #[prost(string, tag = "1")]
    pub(crate) r#type: String,
    #[prost(message, required, tag = "2")]
    pub(crate) object: RawExtension,
}

#[derive(Message)]
pub(crate) struct RawExtension {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) raw: Bytes,
}

#[derive(Message)]
pub(crate) struct Status {
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) message: Bytes,
    #[prost(int32, tag = "6")]
    pub(crate) code: i32,
}

/// A list of any kind.
#[derive(Message)]
pub(crate) struct List {
    #[prost(message, required, tag = "1")]
    pub(crate) metadata: ListMeta,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(crate) items: Vec<Bytes>,
}

#[derive(Message)]
pub(crate) struct ListMeta {
    #[prost(string, tag = "2")]
    pub(crate) resource_version: String,
    #[prost(string, tag = "3")]
    pub(crate) r#continue: String,
}

#[derive(Message)]
struct MapEntry {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// What all kinds have.
#[derive(Message)]
struct Object {
    #[prost(message, optional, tag = "1")]
    metadata: Option<ObjectMeta>,
}

#[derive(Message)]
struct ObjectMeta {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    namespace: Bytes,
    #[prost(bytes = "bytes", tag = "5")]
    uid: Bytes,
    #[prost(bytes = "bytes", tag = "6")]
    resource_version: Bytes,
    #[prost(message, optional, tag = "9")]
    deletion_timestamp: Option<Time>,
    #[prost(int64, optional, tag = "10")]
    deletion_grace_period_seconds: Option<i64>,
    #[prost(message, repeated, tag = "11")]
    labels: Vec<MapEntry>,
    #[prost(message, repeated, tag = "12")]
    annotations: Vec<MapEntry>,
    #[prost(message, repeated, tag = "13")]
    owner_references: Vec<OwnerReference>,
}

#[derive(Message)]
struct Time {
    #[prost(int64, tag = "1")]
    seconds: i64,
}

#[derive(Message)]
struct OwnerReference {
    #[prost(bytes = "bytes", tag = "1")]
    kind: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    name: Bytes,
}

impl From<ObjectMeta> for meta::ObjectMeta {
    fn from(metadata: ObjectMeta) -> Self {
        let to_time =
            |time: Time| meta::Time(Timestamp::from_second(time.seconds).unwrap_or(Timestamp::MAX));
        let to_owner = |owner: &OwnerReference| meta::OwnerReference {
            kind: string(&owner.kind),
            name: string(&owner.name),
            ..meta::OwnerReference::default()
        };
        Self {
            name: optional(&metadata.name),
            namespace: optional(&metadata.namespace),
            uid: optional(&metadata.uid),
            resource_version: optional(&metadata.resource_version),
            deletion_timestamp: metadata.deletion_timestamp.map(to_time),
            deletion_grace_period_seconds: metadata.deletion_grace_period_seconds,
            labels: Some(string_map(&metadata.labels)),
            annotations: Some(string_map(&metadata.annotations)),
            owner_references: Some(metadata.owner_references.iter().map(to_owner).collect()),
            ..Self::default()
        }
    }
}

#[derive(Message)]
struct Pod {
    #[prost(message, required, tag = "2")]
    spec: PodSpec,
    #[prost(message, required, tag = "3")]
    status: PodStatus,
}

#[derive(Message)]
struct PodSpec {
    #[prost(message, repeated, tag = "2")]
    containers: Vec<Container>,
    #[prost(bool, tag = "11")]
    host_network: bool,
    #[prost(message, repeated, tag = "20")]
    init_containers: Vec<Container>,
}

#[derive(Message)]
struct Container {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(message, repeated, tag = "6")]
    ports: Vec<ContainerPort>,
}

#[derive(Message)]
struct ContainerPort {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(int32, tag = "3")]
    container_port: i32,
    #[prost(bytes = "bytes", tag = "4")]
    protocol: Bytes,
}

#[derive(Message)]
struct PodStatus {
    #[prost(bytes = "bytes", tag = "1")]
    phase: Bytes,
    #[prost(message, repeated, tag = "2")]
    conditions: Vec<PodCondition>,
    #[prost(bytes = "bytes", tag = "5")]
    host_ip: Bytes,
    #[prost(message, repeated, tag = "12")]
    pod_ips: Vec<PodIp>,
}

#[derive(Message)]
struct PodCondition {
    #[prost(bytes = "bytes", tag = "1")]
    r#type: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    status: Bytes,
    #[prost(bytes = "bytes", tag = "5")]
    reason: Bytes,
}

#[derive(Message)]
struct PodIp {
    #[prost(bytes = "bytes", tag = "1")]
    ip: Bytes,
}

impl Pod {
    fn into_json(self) -> Value {
        let Self { spec, status } = self;
        let conditions = status.conditions.iter().map(|condition| {
            json!({
                "type": optional(&condition.r#type),
                "status": optional(&condition.status),
                "reason": optional(&condition.reason),
            })
        });
        let addresses = status.pod_ips.iter().map(|entry| json!({"ip": optional(&entry.ip)}));
        json!({
            "spec": {
                "containers": Value::from_iter(spec.containers.iter().map(Container::to_json)),
                "initContainers": Value::from_iter(spec.init_containers.iter().map(Container::to_json)),
                "hostNetwork": spec.host_network,
            },
            "status": {
                "phase": optional(&status.phase),
                "conditions": Value::from_iter(conditions),
                "hostIP": optional(&status.host_ip),
                "podIPs": Value::from_iter(addresses),
            },
        })
    }
}

impl Container {
    /// Omits the ports without a name, which no Service can refer to.
    fn to_json(&self) -> Value {
        let named = self.ports.iter().filter(|port| !port.name.is_empty());
        let ports = named.map(|port| {
            json!({
                "name": string(&port.name),
                "containerPort": port.container_port,
                "protocol": optional(&port.protocol),
            })
        });
        json!({"name": optional(&self.name), "ports": Value::from_iter(ports)})
    }
}

#[derive(Message)]
struct Service {
    #[prost(message, required, tag = "2")]
    spec: ServiceSpec,
    #[prost(message, required, tag = "3")]
    status: ServiceStatus,
}

#[derive(Message)]
struct ServiceSpec {
    #[prost(message, repeated, tag = "1")]
    ports: Vec<ServicePort>,
    #[prost(message, repeated, tag = "2")]
    selector: Vec<MapEntry>,
    #[prost(bytes = "bytes", tag = "4")]
    r#type: Bytes,
    /// The last of `externalIPs`.
    #[prost(bytes = "bytes", tag = "5")]
    external_ip: Bytes,
    #[prost(bytes = "bytes", tag = "7")]
    session_affinity: Bytes,
    #[prost(message, required, tag = "14")]
    session_affinity_config: SessionAffinityConfig,
    #[prost(bytes = "bytes", repeated, tag = "18")]
    cluster_ips: Vec<Bytes>,
    #[prost(bytes = "bytes", tag = "22")]
    internal_traffic_policy: Bytes,
    #[prost(bytes = "bytes", tag = "23")]
    traffic_distribution: Bytes,
}

#[derive(Message)]
struct SessionAffinityConfig {
    #[prost(message, required, tag = "1")]
    client_ip: ClientIpConfig,
}

#[derive(Message)]
struct ClientIpConfig {
    #[prost(int32, optional, tag = "1")]
    timeout_seconds: Option<i32>,
}

#[derive(Message)]
struct ServicePort {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    protocol: Bytes,
    #[prost(int32, tag = "3")]
    port: i32,
    #[prost(message, required, tag = "4")]
    target_port: IntOrString,
    #[prost(int32, tag = "5")]
    node_port: i32,
    #[prost(bytes = "bytes", tag = "6")]
    app_protocol: Bytes,
}

#[derive(Message)]
struct IntOrString {
    /// 0 for an integer, and 1 for a string.
    #[prost(int64, tag = "1")]
    r#type: i64,
    #[prost(int32, tag = "2")]
    int_val: i32,
    #[prost(bytes = "bytes", tag = "3")]
    str_val: Bytes,
}

#[derive(Message)]
struct ServiceStatus {
    #[prost(message, required, tag = "1")]
    load_balancer: LoadBalancerStatus,
}

#[derive(Message)]
struct LoadBalancerStatus {
    #[prost(message, repeated, tag = "1")]
    ingress: Vec<LoadBalancerIngress>,
}

#[derive(Message)]
struct LoadBalancerIngress {
    #[prost(bytes = "bytes", tag = "1")]
    ip: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    hostname: Bytes,
}

impl Service {
    fn into_json(self) -> Value {
        let Self { spec, status } = self;
        let ingress = status.load_balancer.ingress.iter().take(MAX_LOAD_BALANCER_ADDRESSES).map(
            |ingress| json!({"ip": optional(&ingress.ip), "hostname": optional(&ingress.hostname)}),
        );
        json!({
            "spec": {
                "ports": Value::from_iter(spec.ports.iter().map(ServicePort::to_json)),
                "selector": string_map(&spec.selector),
                "type": optional(&spec.r#type),
                "clusterIPs": Value::from_iter(spec.cluster_ips.iter().map(|ip| string(ip))),
                "externalIPs": Value::from_iter(optional(&spec.external_ip)),
                "sessionAffinity": optional(&spec.session_affinity),
                "sessionAffinityConfig": {
                    "clientIP": {"timeoutSeconds": spec.session_affinity_config.client_ip.timeout_seconds},
                },
                "internalTrafficPolicy": optional(&spec.internal_traffic_policy),
                "trafficDistribution": optional(&spec.traffic_distribution),
            },
            "status": {"loadBalancer": {"ingress": Value::from_iter(ingress)}},
        })
    }
}

impl ServicePort {
    fn to_json(&self) -> Value {
        let target = match self.target_port.r#type {
            0 => json!(self.target_port.int_val),
            _ => json!(string(&self.target_port.str_val)),
        };
        json!({
            "name": optional(&self.name),
            "protocol": optional(&self.protocol),
            "port": self.port,
            "targetPort": target,
            "nodePort": self.node_port,
            "appProtocol": optional(&self.app_protocol),
        })
    }
}

#[derive(Message)]
struct EndpointSlice {
    #[prost(message, repeated, tag = "2")]
    endpoints: Vec<Endpoint>,
    #[prost(message, repeated, tag = "3")]
    ports: Vec<EndpointPort>,
}

#[derive(Message)]
struct EndpointPort {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    protocol: Bytes,
    #[prost(int32, tag = "3")]
    port: i32,
}

#[derive(Message)]
struct Endpoint {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    addresses: Vec<Bytes>,
    #[prost(message, required, tag = "2")]
    conditions: EndpointConditions,
    #[prost(message, required, tag = "4")]
    target_ref: ObjectReference,
}

#[derive(Message)]
struct EndpointConditions {
    #[prost(bool, optional, tag = "1")]
    ready: Option<bool>,
    #[prost(bool, optional, tag = "2")]
    serving: Option<bool>,
    #[prost(bool, optional, tag = "3")]
    terminating: Option<bool>,
}

#[derive(Message)]
struct ObjectReference {
    #[prost(bytes = "bytes", tag = "1")]
    kind: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    name: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    uid: Bytes,
}

impl EndpointSlice {
    fn into_json(self) -> Value {
        let endpoints =
            self.endpoints.iter().map(|Endpoint { addresses, conditions, target_ref }| {
                // Kubernetes uses only the first address.
                let address = addresses.first().map(|address| string(address));
                json!({
                    "addresses": [address],
                    "conditions": {
                        "ready": conditions.ready,
                        "serving": conditions.serving,
                        "terminating": conditions.terminating,
                    },
                    "targetRef": {
                        "kind": optional(&target_ref.kind),
                        "name": optional(&target_ref.name),
                        "uid": optional(&target_ref.uid),
                    },
                })
            });
        let ports = self.ports.iter().map(|port| {
            json!({"name": optional(&port.name), "protocol": optional(&port.protocol), "port": port.port})
        });
        json!({"endpoints": Value::from_iter(endpoints), "ports": Value::from_iter(ports)})
    }
}
