//! The parts of Kubernetes objects that a control plane keeps in memory.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use higuma_model::spec::Inbound;
use higuma_model::{Labels, Metric, labels};
use kube::api::DynamicObject;
use serde_json::Value;

use crate::api::{items, port, split, switch, text};
use crate::cluster::Entry;
use crate::dataplane::PROXY_LABEL;
use crate::injector::pod::SIDECAR;

/// A namespace, empty for a cluster-scoped object, and a name.
pub(crate) type ObjectKey = (Arc<str>, Arc<str>);

pub(crate) const INJECTION_LABEL: &str = "kuma.io/sidecar-injection";
/// On a Namespace, the service names that its Services may take with [`SERVICE_NAME`].
pub(crate) const ALLOWED_SERVICES: &str = "higuma.io/allowed-services";
/// On the control plane's Namespace, the UIDs of the clusters whose resources this cluster may delete.
pub(crate) const REPLACED_CLUSTERS: &str = "higuma.io/replaced-clusters";
/// On a Service, optionally after `PORT.`, the service name to use instead of the derived one.
pub(crate) const SERVICE_NAME: &str = "higuma.io/service";

/// Eight times as many as a proxy can have inbounds.
const MAX_NAMED_PORTS: usize = 1024;

/// The retained form of one type of object.
pub(crate) trait Retained: Sized + PartialEq + Send + Sync + 'static {
    /// Returns `None` for an object that counts as absent.
    fn parse(object: DynamicObject) -> Option<Self>;

    /// Returns what holding the object costs its namespace, if its tenant decides that.
    fn cost(&self) -> Option<Cost> {
        None
    }

    /// Returns what to hold instead if the namespace has no room for the object.
    fn into_placeholder(self, _reason: String) -> Entry<Self> {
        Entry::Omitted { addresses: Vec::new() }
    }

    fn key(object: &DynamicObject) -> ObjectKey {
        let [namespace, name] = [&object.metadata.namespace, &object.metadata.name];
        (
            namespace.as_deref().unwrap_or_default().into(),
            name.as_deref().unwrap_or_default().into(),
        )
    }
}

/// An amount of one of a namespace's quotas.
#[derive(Clone, Copy)]
pub(crate) struct Cost {
    pub(crate) metric: Metric,
    pub(crate) amount: u64,
}

/// The memory of an entry of a map, besides its text.
const ENTRY_BYTES: usize = 100;

/// Estimates the memory of labels or annotations.
fn label_bytes(maps: &[&Labels]) -> u64 {
    let entries = maps.iter().copied().flatten();
    entries.map(|(key, value)| (ENTRY_BYTES + key.len() + value.len()) as u64).sum()
}

/// Returns the annotations that Kuma or Higuma defines, except those that the injector adds.
fn own_annotations(annotations: Option<Labels>) -> Labels {
    let is_own = |key: &str| key.contains("kuma.io/") || key.ends_with(SERVICE_NAME);
    annotations.into_iter().flatten().filter(|(key, _)| is_own(key)).collect()
}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Namespace {
    pub(crate) mesh: Option<String>,
    /// Whether injection is enabled for all of its pods.
    pub(crate) is_meshed: bool,
    pub(crate) allowed_services: Vec<String>,
    pub(crate) replaced_clusters: Vec<String>,
}

impl Retained for Namespace {
    fn parse(object: DynamicObject) -> Option<Self> {
        let mut labels = object.metadata.labels.unwrap_or_default();
        let mut annotations = object.metadata.annotations.unwrap_or_default();
        let allowed = annotations.remove(ALLOWED_SERVICES).unwrap_or_default();
        let replaced = annotations.remove(REPLACED_CLUSTERS).unwrap_or_default();
        Some(Self {
            mesh: labels.remove(labels::MESH).or_else(|| annotations.remove(labels::MESH)),
            is_meshed: labels.get(INJECTION_LABEL).and_then(|value| switch(value)) == Some(true),
            allowed_services: split(&allowed).map(str::to_owned).collect(),
            replaced_clusters: split(&replaced).map(str::to_owned).collect(),
        })
    }
}

/// A pod that has not finished.
#[derive(Debug, PartialEq)]
pub(crate) struct Pod {
    pub(crate) uid: String,
    /// Whether it has a proxy and the [`PROXY_LABEL`]. If not, it has no sidecar either.
    pub(crate) has_proxy: bool,
    pub(crate) labels: Labels,
    pub(crate) annotations: Labels,
    /// The primary address comes first. Empty while the pod has no sandbox.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) host_address: Option<IpAddr>,
    /// Such a pod shares its address with the node, so it cannot have a Dataplane.
    pub(crate) uses_host_network: bool,
    /// The name of its Deployment, CronJob or other controller, or else its own.
    pub(crate) workload: String,
    /// The containers' named TCP ports.
    pub(crate) ports: Vec<(String, u16)>,
    /// Its `Ready` condition.
    pub(crate) is_ready: bool,
    pub(crate) is_terminating: bool,
    /// Whether its node has stopped responding. Kubernetes then deletes it too, unless it belongs to a DaemonSet.
    pub(crate) has_lost_node: bool,
    /// How long it may take to terminate. Its deletion can override the pod's own setting.
    pub(crate) grace_seconds: Option<i64>,
}

impl Pod {
    pub(crate) fn mesh(&self) -> &str {
        self.labels.get(labels::MESH).map_or(higuma_model::DEFAULT_MESH, String::as_str)
    }
}

impl Retained for Pod {
    fn into_placeholder(self, _reason: String) -> Entry<Self> {
        if self.has_proxy { Entry::Omitted { addresses: self.addresses } } else { Entry::Absent }
    }

    fn cost(&self) -> Option<Cost> {
        // Kubernetes does not limit the name of an owner.
        let port_bytes: usize =
            self.ports.iter().map(|(name, _)| size_of::<(String, u16)>() + name.len()).sum();
        let other_bytes = (self.workload.len() + port_bytes) as u64;
        Some(Cost {
            metric: Metric::Storage,
            amount: label_bytes(&[&self.labels, &self.annotations]) + other_bytes,
        })
    }

    fn parse(DynamicObject { metadata, data, .. }: DynamicObject) -> Option<Self> {
        let (spec, status) = (&data["spec"], &data["status"]);
        if matches!(text(&status["phase"]), "Succeeded" | "Failed") {
            return None;
        }
        let labels = metadata.labels.unwrap_or_default();
        let owner = metadata.owner_references.into_iter().flatten().next();
        let workload = owner.map(|owner| workload(&owner.kind, &owner.name, &labels).to_owned());
        let containers = items(&spec["containers"]).iter().chain(items(&spec["initContainers"]));
        let has_container = |name: &str| containers.clone().any(|it| it["name"] == name);
        let has_sidecar = has_container(SIDECAR);
        // A template that was copied from another pod can have the label without the proxy.
        let has_proxy = match labels.get(PROXY_LABEL).map(String::as_str) {
            None | Some("none") => false,
            Some(name @ ("ingress" | "egress")) => has_container(name),
            Some(_) => has_sidecar,
        };
        // A sidecar that has lost its label is not in the mesh, but must not be called in plaintext either.
        if !has_proxy && has_sidecar {
            return None;
        }

        let ports = containers.flat_map(|container| items(&container["ports"])).filter(is_tcp);
        let ports = ports
            .filter_map(|it| Some((it["name"].as_str()?.to_owned(), port(&it["containerPort"])?)));

        let has_condition = |name: &str, value: &str| {
            items(&status["conditions"])
                .iter()
                .any(|it| it["type"] == name && it["status"] == value)
        };
        let is_ready = has_condition("Ready", "True");
        // The node controller changes only the status of this condition, whereas a kubelet gives a reason.
        let has_lost_node = items(&status["conditions"]).iter().any(|condition| {
            condition["type"] == "Ready"
                && condition["status"] == "False"
                && text(&condition["reason"]).is_empty()
        });
        // The status keeps the IPs of a stopped sandbox, although other pods can get them.
        let lacks_sandbox = !is_ready && has_condition("PodReadyToStartContainers", "False");
        let addresses = if lacks_sandbox { &[] } else { items(&status["podIPs"]) };
        let addresses = addresses.iter().map(|entry| text(&entry["ip"]));
        Some(Self {
            uid: metadata.uid?,
            has_proxy,
            labels,
            annotations: own_annotations(metadata.annotations),
            addresses: addresses.filter_map(|ip| ip.parse().ok()).collect(),
            host_address: text(&status["hostIP"]).parse().ok(),
            uses_host_network: spec["hostNetwork"] == true,
            workload: workload.or(metadata.name)?,
            ports: ports.take(MAX_NAMED_PORTS).collect(),
            is_ready,
            is_terminating: metadata.deletion_timestamp.is_some(),
            has_lost_node,
            grace_seconds: metadata.deletion_grace_period_seconds,
        })
    }
}

/// Derives a Deployment's name from its ReplicaSet's, and a CronJob's from its Job's.
fn workload<'a>(kind: &str, owner: &'a str, labels: &Labels) -> &'a str {
    let Some((parent, suffix)) = owner.rsplit_once('-') else { return owner };
    let mut hashes = labels.iter().filter(|(key, _)| key.ends_with("pod-template-hash"));
    // A CronJob appends the minutes since 1970.
    let is_generated = match kind {
        "ReplicaSet" => hashes.any(|(_, hash)| hash == suffix),
        "Job" => suffix.len() == 8 && suffix.bytes().all(|c| c.is_ascii_digit()),
        _ => false,
    };
    if is_generated { parent } else { owner }
}

fn is_tcp(port: &&Value) -> bool {
    matches!(text(&port["protocol"]), "" | "TCP")
}

/// A Service that is not an alias of an external name.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Service {
    /// Whether it has the annotation `kuma.io/ignore`. It then has only its `selector` and `ignored_ports`.
    pub(crate) is_ignored: bool,
    /// Their clients still reach the listeners that other Services give a pod.
    pub(crate) ignored_ports: Vec<ServicePort>,
    pub(crate) labels: Labels,
    pub(crate) annotations: Labels,
    pub(crate) selector: Labels,
    /// Empty if the Service is headless.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) ports: Vec<ServicePort>,
    /// `spec.type`
    pub(crate) exposure: String,
    /// The IP address or host name of its load balancer.
    pub(crate) external_address: Option<String>,
    /// Whether it has a node port, a load balancer or an external IP.
    pub(crate) is_exposed: bool,
    pub(crate) has_session_affinity: bool,
    /// See [`ignored_fields`].
    pub(crate) ignored_fields: Vec<String>,
}

impl Service {
    /// A Service without a selector selects no pod: its EndpointSlices are managed by the user.
    pub(crate) fn selects(&self, pod: &Pod) -> bool {
        !self.selector.is_empty()
            && self.selector.iter().all(|(key, value)| pod.labels.get(key) == Some(value))
    }
}

/// A TCP port of a Service.
#[derive(Debug, PartialEq)]
pub(crate) struct ServicePort {
    pub(crate) name: String,
    pub(crate) port: u16,
    /// The number or name of the container's port.
    pub(crate) target: Value,
    pub(crate) node_port: Option<u16>,
    /// A value of `kuma.io/protocol`.
    pub(crate) protocol: &'static str,
    /// Whether it states a protocol. If not, that is TCP.
    pub(crate) is_declared: bool,
}

impl ServicePort {
    /// Returns whether two ports with the same target seem to be the same, as in a Service and its headless twin.
    pub(crate) fn resembles(&self, other: &Self) -> bool {
        self.port == other.port || (!self.name.is_empty() && self.name == other.name)
    }
}

/// The values of `kuma.io/protocol`, from the least to the most specific.
pub(crate) const PROTOCOLS: [&str; 4] = ["tcp", "http", "http2", "grpc"];

pub(crate) fn protocol(name: &str) -> Option<&'static str> {
    match &*name.to_ascii_lowercase() {
        "kubernetes.io/h2c" => Some("http2"),
        "kubernetes.io/ws" => Some("http"),
        name => PROTOCOLS.into_iter().find(|known| *known == name),
    }
}

/// Returns the fields and annotations of a Service that affect routing in Kubernetes, but not in the mesh.
fn ignored_fields(spec: &Value, annotations: &Labels) -> Vec<String> {
    const DEFAULT_AFFINITY_SECONDS: u64 = 10_800;
    const TOPOLOGY_ANNOTATIONS: [&str; 2] =
        ["service.kubernetes.io/topology-mode", "service.kubernetes.io/topology-aware-hints"];

    let mut fields = Vec::new();
    if spec["internalTrafficPolicy"] == "Local" {
        fields.push("internalTrafficPolicy".to_owned());
    }
    if spec["trafficDistribution"].is_string() {
        fields.push("trafficDistribution".to_owned());
    }

    let affinity_seconds = spec["sessionAffinityConfig"]["clientIP"]["timeoutSeconds"].as_u64();
    if affinity_seconds.is_some_and(|seconds| seconds != DEFAULT_AFFINITY_SECONDS) {
        fields.push("sessionAffinityConfig".to_owned());
    }

    for name in TOPOLOGY_ANNOTATIONS {
        if annotations.get(name).is_some_and(|mode| mode.eq_ignore_ascii_case("auto")) {
            fields.push(name.to_owned());
        }
    }
    fields
}

impl Retained for Service {
    fn into_placeholder(self, _reason: String) -> Entry<Self> {
        Entry::Omitted { addresses: self.addresses }
    }

    fn cost(&self) -> Option<Cost> {
        /// The memory of one port, with the documents that are derived from it.
        const PORT_BYTES: u64 = 8 << 10;
        const IGNORED_PORT_BYTES: u64 = 256;

        let labels = label_bytes(&[&self.labels, &self.annotations, &self.selector]);
        let other_bytes = labels + self.ignored_ports.len() as u64 * IGNORED_PORT_BYTES;
        let amount = self.ports.len().max(1) as u64 + other_bytes / PORT_BYTES;
        Some(Cost { metric: Metric::ServicePorts, amount })
    }

    fn parse(DynamicObject { metadata, data, .. }: DynamicObject) -> Option<Self> {
        let spec = &data["spec"];
        let annotations = metadata.annotations.unwrap_or_default();
        let ignored_fields = ignored_fields(spec, &annotations);
        let annotations = own_annotations(Some(annotations));
        let is_ignored = annotations.get("kuma.io/ignore").and_then(|value| switch(value));
        if spec["type"] == "ExternalName" {
            return None;
        }

        let ports = items(&spec["ports"]).iter().filter(is_tcp).filter_map(|entry| {
            let number = port(&entry["port"])?;
            let annotated = annotations.get(&format!("{number}.service.kuma.io/protocol"));
            let annotated = annotated.map_or("", String::as_str);
            let app_protocol = text(&entry["appProtocol"]);
            let declared = protocol(app_protocol).or_else(|| protocol(annotated)).unwrap_or("tcp");

            let name = text(&entry["name"]);
            let is_declared = !app_protocol.is_empty() || !annotated.is_empty();
            Some(ServicePort {
                name: name.to_owned(),
                port: number,
                target: entry["targetPort"].clone(),
                node_port: port(&entry["nodePort"]),
                protocol: declared,
                is_declared,
            })
        });
        let selector = serde_json::from_value(spec["selector"].clone()).unwrap_or_default();
        if is_ignored == Some(true) {
            let ignored_ports = ports.take(Inbound::MAX_PER_PROXY).collect();
            return Some(Self { is_ignored: true, ignored_ports, selector, ..Self::default() });
        }

        let external = &data["status"]["loadBalancer"]["ingress"][0];
        let external = external["ip"].as_str().or_else(|| external["hostname"].as_str());
        let addresses = items(&spec["clusterIPs"]).iter().filter_map(|ip| text(ip).parse().ok());
        Some(Self {
            is_ignored: false,
            ignored_ports: Vec::new(),
            labels: metadata.labels.unwrap_or_default(),
            selector,
            addresses: addresses.collect(),
            ports: ports.collect(),
            exposure: text(&spec["type"]).to_owned(),
            external_address: external.map(str::to_owned),
            is_exposed: matches!(text(&spec["type"]), "NodePort" | "LoadBalancer")
                || !items(&spec["externalIPs"]).is_empty(),
            has_session_affinity: spec["sessionAffinity"] == "ClientIP",
            ignored_fields,
            annotations,
        })
    }
}

/// An EndpointSlice that is not empty.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Slice {
    /// The endpoints that refer to a pod by its name and UID.
    pub(crate) pods: BTreeMap<Arc<str>, PodEndpoint>,
    /// The others, which a user has written.
    pub(crate) addresses: BTreeMap<IpAddr, EndpointState>,
    /// The TCP ports of the endpoints, by the name of the Service's port.
    pub(crate) ports: BTreeMap<String, u16>,
}

#[derive(Debug, PartialEq)]
pub(crate) struct PodEndpoint {
    pub(crate) uid: String,
    pub(crate) address: IpAddr,
    pub(crate) state: EndpointState,
}

/// The conditions of an endpoint, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EndpointState {
    Ready,
    /// It still passes its readiness probe, or its Service ignores that.
    Terminating,
    NotReady,
}

impl EndpointState {
    fn parse(conditions: &Value) -> Self {
        if conditions["terminating"] == true {
            // It stays ready only with `publishNotReadyAddresses`.
            let is_serving = conditions["serving"] != false || conditions["ready"] == true;
            return if is_serving { Self::Terminating } else { Self::NotReady };
        }
        if conditions["ready"] == false { Self::NotReady } else { Self::Ready }
    }
}

impl Slice {
    /// Returns the state of the pod `name`, if the slice lists it.
    pub(crate) fn state_of(&self, name: &str, pod: &Pod) -> Option<EndpointState> {
        match self.pods.get(name) {
            Some(endpoint) if endpoint.uid == pod.uid => Some(endpoint.state),
            _ => pod.addresses.iter().find_map(|address| self.addresses.get(address).copied()),
        }
    }
}

impl Retained for Slice {
    fn cost(&self) -> Option<Cost> {
        let entries = self.pods.len() + self.addresses.len() + self.ports.len();
        let pod_bytes: usize = self.pods.iter().map(|(name, pod)| name.len() + pod.uid.len()).sum();
        let port_bytes: usize = self.ports.keys().map(String::len).sum();
        let bytes = entries * ENTRY_BYTES + pod_bytes + port_bytes;
        Some(Cost { metric: Metric::Storage, amount: bytes as u64 })
    }

    fn parse(object: DynamicObject) -> Option<Self> {
        let mut slice = Self::default();
        for endpoint in items(&object.data["endpoints"]) {
            let Ok(address) = text(&endpoint["addresses"][0]).parse() else { continue };
            let state = EndpointState::parse(&endpoint["conditions"]);
            let target = &endpoint["targetRef"];

            if let Some(uid) = target["uid"].as_str()
                && target["kind"] == "Pod"
            {
                let pod = PodEndpoint { uid: uid.to_owned(), address, state };
                slice.pods.insert(text(&target["name"]).into(), pod);
            } else {
                slice.addresses.insert(address, state);
            }
        }
        if slice.pods.is_empty() && slice.addresses.is_empty() {
            return None;
        }

        for entry in items(&object.data["ports"]).iter().filter(is_tcp) {
            if let Some(number) = port(&entry["port"]) {
                slice.ports.insert(text(&entry["name"]).to_owned(), number);
            }
        }
        Some(slice)
    }

    /// The name is `SERVICE/SLICE`, so that the slices of a Service are adjacent.
    fn key(object: &DynamicObject) -> ObjectKey {
        let (namespace, name) = Namespace::key(object);
        let labels = object.metadata.labels.as_ref();
        let service = labels.and_then(|labels| labels.get("kubernetes.io/service-name"));
        (namespace, format!("{}/{name}", service.map_or("", String::as_str)).into())
    }
}

/// A custom resource or Secret that a user wrote. Does not implement `Debug`, because it may be
/// secret.
#[derive(PartialEq)]
pub(crate) struct Manifest {
    pub(crate) uid: String,
    pub(crate) generation: i64,
    /// The object without its status, and with only the metadata that affects its meaning.
    pub(crate) value: Value,
    pub(crate) conditions: Value,
    /// The reason that `value` lacks its content.
    pub(crate) rejection: Option<String>,
}

impl Manifest {
    /// Returns the message of the condition `Accepted`, if it is false for this generation.
    pub(crate) fn reported_rejection(&self) -> Option<&str> {
        let accepted =
            items(&self.conditions).iter().find(|condition| condition["type"] == "Accepted")?;
        let is_rejected =
            accepted["status"] == "False" && accepted["observedGeneration"] == self.generation;
        is_rejected.then(|| text(&accepted["message"]))
    }
}

/// The annotation that confirms that a Mesh may turn off its mTLS.
pub(crate) const DISABLE_MTLS: &str = "higuma.io/disable-mtls";

/// Returns null for more than a control plane writes. A tenant may be able to write the status too, and no quota
/// counts it.
fn bounded_conditions(conditions: &Value) -> Value {
    const MAX_CONDITIONS: usize = 2;
    const MAX_FIELDS: usize = 6;
    const MAX_BYTES: usize = 32 << 10;

    let is_flat = |condition: &Value| {
        let Some(fields) = condition.as_object() else { return false };
        fields.len() <= MAX_FIELDS
            && fields.values().all(|field| !field.is_array() && !field.is_object())
    };
    let fits = (1..=MAX_CONDITIONS).contains(&items(conditions).len())
        && items(conditions).iter().all(is_flat)
        && conditions.to_string().len() <= MAX_BYTES;
    if fits { conditions.clone() } else { Value::Null }
}

impl Retained for Manifest {
    fn cost(&self) -> Option<Cost> {
        /// The parsed values are held. In most valid resources, each has more text than this.
        const VALUE_BYTES: usize = 8;

        let json = self.value.to_string();
        let bytes = json.len().max(VALUE_BYTES * higuma_serve::count_json_values(json.as_bytes()));
        Some(Cost { metric: Metric::Policies, amount: bytes as u64 })
    }

    /// Keeps enough to write the object's status, and to know that it has not been deleted.
    fn into_placeholder(self, reason: String) -> Entry<Self> {
        let metadata = &self.value["metadata"];
        let metadata =
            serde_json::json!({"name": metadata["name"], "namespace": metadata["namespace"]});
        Entry::Held(Self {
            value: serde_json::json!({"metadata": metadata}),
            rejection: Some(reason),
            ..self
        })
    }

    fn parse(DynamicObject { metadata, mut data, .. }: DynamicObject) -> Option<Self> {
        let status = data.as_object_mut()?.remove("status").unwrap_or_default();
        let conditions = bounded_conditions(&status["conditions"]);
        let confirmed = metadata.annotations.unwrap_or_default().remove(DISABLE_MTLS);
        data["metadata"] = serde_json::json!({
            "name": metadata.name,
            "namespace": metadata.namespace,
            "labels": metadata.labels.unwrap_or_default(),
            "annotations": {DISABLE_MTLS: confirmed},
        });
        let generation = metadata.generation.unwrap_or_default();
        Some(Self { uid: metadata.uid?, generation, value: data, conditions, rejection: None })
    }
}
