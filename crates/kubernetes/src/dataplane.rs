//! The Dataplane, ZoneIngress or ZoneEgress of a pod. Nothing in it comes from the pod's agent.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use higuma_api::rejection::POD_IS_GONE;
use higuma_model::spec::{
    Dataplane, Inbound, InboundState, PROTOCOL_TAG, SERVICE_PORT_TAG, SERVICE_TAG, Tags,
    TransparentProxying, VERIFIED_ACCOUNT_LABEL,
};
use higuma_model::{
    Document, Key, Kind, Labels, Metric, QuotaScope, Resource, Snapshot, labels, quota_remedy,
    render,
};
use serde_json::{Value, json};

use crate::api::{check_length, port, reachable_backends, split, switch};
use crate::cluster::Cluster;
use crate::conflicts::PortConflict;
use crate::objects::{
    ALLOWED_SERVICES, EndpointState, INJECTION_LABEL, PROTOCOLS, Pod, SERVICE_NAME, Service,
    ServicePort, protocol,
};
use crate::placement::Placement;
use crate::rollout::{awaits_replacement, published_services};
use crate::token::PodIdentity;

/// The label of the pods that run a proxy, set to `sidecar`, `ingress` or `egress`.
pub(crate) const PROXY_LABEL: &str = "higuma.io/proxy";
/// The label that binds a stored proxy to one pod. A later pod may have the same name.
pub const POD_UID_LABEL: &str = labels::POD_UID;
pub(crate) const SERVICE_NAME_TAG: &str = "k8s.kuma.io/service-name";

pub(crate) const GATEWAY: &str = "kuma.io/gateway";
pub(crate) const EXCLUDE_INBOUND_PORTS: &str = "traffic.kuma.io/exclude-inbound-ports";
pub(crate) const DIRECT_ACCESS: &str = "kuma.io/direct-access-services";
pub(crate) const REACHABLE_SERVICES: &str = "kuma.io/transparent-proxying-reachable-services";
pub(crate) const REACHABLE_BACKENDS: &str = "kuma.io/reachable-backends";
pub(crate) const IP_FAMILY_MODE: &str = "kuma.io/transparent-proxying-ip-family-mode";
pub(crate) const PROBE_PROXY_PORT: &str = "kuma.io/application-probe-proxy-port";
pub(crate) const BUILTIN_DNS_PORT: &str = "kuma.io/builtin-dns-port";

/// The name of the zone ingresses' Service and service account.
const INGRESS: &str = "higuma-ingress";
const INGRESS_PORT: u16 = 10_001;
/// The name of the zone egresses' service account.
const EGRESS: &str = "higuma-egress";
const EGRESS_PORT: u16 = 10_002;
/// The default port on which the agent answers the kubelet. Kuma's 9001 is also that of common applications, whose pods
/// need not declare it.
pub(crate) const PROBE_PORT: u16 = 15_020;
const DNS_PORT: u16 = TransparentProxying::DEFAULT_DNS_PORT;
/// The ports on which a sidecar listens, unless annotations move them.
pub(crate) const DEFAULT_SIDECAR_PORTS: [u16; 4] = [
    PROBE_PORT,
    DNS_PORT,
    TransparentProxying::DEFAULT_INBOUND_PORT,
    TransparentProxying::DEFAULT_OUTBOUND_PORT,
];
/// Maximum number of a pod's labels that become tags, leaving room for the computed ones.
const MAX_LABEL_TAGS: usize = 48;
/// Each range is compared with each port of a Service. Further ones only leave unused inbounds.
const MAX_EXCLUDED_RANGES: usize = 1024;
/// The Kubernetes limit for a label value.
pub(crate) const MAX_LABEL_BYTES: usize = 63;

/// Labels whose value differs between pods or rollouts. As tags, each value would be advertised to
/// all other zones.
const VOLATILE_LABELS: [&str; 9] = [
    "apps.kubernetes.io/",
    "batch.kubernetes.io/",
    "controller-revision-hash",
    "controller-uid",
    "job-name",
    "pod-template-generation",
    "pod-template-hash",
    "rollouts-pod-template-hash",
    POD_NAME_LABEL,
];
/// The label of the pods of a StatefulSet.
pub(crate) const POD_NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";

/// The resource of a pod's proxy.
#[derive(Debug, PartialEq)]
pub struct PodProxy {
    pub document: Document,
    /// The settings that were ignored, and why.
    pub problems: Vec<String>,
    /// Whether the pod keeps an inbound ready until its replacement is published, or a new one unpublished until its
    /// proxy listens. If so, the resource must be derived again when the store changes, or the proxy acknowledges it.
    pub is_waiting: bool,
    /// Whether it keeps ports that their Services no longer use, until it has [settled](Progress::Settled).
    pub has_former_ports: bool,
}

/// How far the last change of a pod's proxy has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// The proxy has yet to acknowledge its stored Dataplane.
    Stored,
    Acknowledged,
    /// It has also not changed for a long time.
    Settled,
    /// The change has taken too long, so the pod [waits](PodProxy::is_waiting) no longer.
    Overdue,
}

/// The reason a pod has no proxy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PodError {
    /// The pod was deleted, has no network namespace of its own, or is so new that its event has not arrived.
    #[error("the zone {POD_IS_GONE} {0} with this UID and the label {PROXY_LABEL}")]
    Unknown(String),
    /// A later attempt may succeed.
    #[error("{0}")]
    Pending(String),
}

pub(crate) fn is_reserved(label: &str) -> bool {
    label.contains("kuma.io/") || label.starts_with("higuma.io/")
}

/// Parses a list such as `80,8000-8080`, and skips its invalid items.
pub(crate) fn port_ranges(list: &str) -> Vec<RangeInclusive<u16>> {
    split(list).take(MAX_EXCLUDED_RANGES).filter_map(port_range).collect()
}

/// Parses `PORT` or `FIRST-LAST`.
pub(crate) fn port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse().ok()?..=last.parse().ok()?;
    (*range.start() > 0 && !range.is_empty()).then_some(range)
}

impl Pod {
    fn annotation(&self, name: &str) -> &str {
        let value = self.annotations.get(name);
        value.filter(|value| check_length(value).is_ok()).map_or("", String::as_str)
    }

    /// Returns whether it is a delegated gateway, whose inbound traffic bypasses the proxy.
    pub(crate) fn is_gateway(&self) -> bool {
        let value = self.annotation(GATEWAY);
        value == "provided" || switch(value) == Some(true)
    }

    /// Returns whether it has no sidecar, although a replacement in a namespace with injection would get one.
    pub(crate) fn lacks_sidecar(&self) -> bool {
        self.expects_sidecar() && !self.uses_host_network
    }

    /// Returns whether it has no sidecar, although it has not opted out of its namespace's injection.
    pub(crate) fn expects_sidecar(&self) -> bool {
        let label = self.labels.get(INJECTION_LABEL);
        let opts_out = label.and_then(|value| switch(value)) == Some(false);
        !(self.has_proxy || self.is_terminating || opts_out)
    }

    /// Returns whether it runs a zone ingress or a zone egress.
    pub(crate) fn is_zone_proxy(&self) -> bool {
        self.labels.get(PROXY_LABEL).is_some_and(|proxy| proxy == "ingress" || proxy == "egress")
    }

    /// Returns the ports on which its sidecar listens, or would listen.
    pub(crate) fn sidecar_ports(&self) -> [u16; 4] {
        DEFAULT_SIDECAR_PORTS.map(|port| match port {
            PROBE_PORT => self.annotation(PROBE_PROXY_PORT).parse().unwrap_or(port),
            DNS_PORT => self.annotation(BUILTIN_DNS_PORT).parse().unwrap_or(port),
            _ => port,
        })
    }

    /// Returns the inbound ports that bypass the proxy.
    pub(crate) fn excluded_ports(&self) -> Vec<RangeInclusive<u16>> {
        port_ranges(self.annotation(EXCLUDE_INBOUND_PORTS))
    }

    /// Returns the tags that come from the pod's labels and its namespace.
    pub(crate) fn tags(&self, namespace: &str) -> Tags {
        let is_volatile = |key: &str| VOLATILE_LABELS.iter().any(|start| key.starts_with(start));
        let usable = self
            .labels
            .iter()
            .filter(|(key, value)| !(is_reserved(key) || is_volatile(key) || value.is_empty()));

        let mut tags: Tags =
            usable.take(MAX_LABEL_TAGS).map(|(key, value)| (key.clone(), value.clone())).collect();
        tags.insert(labels::NAMESPACE.to_owned(), namespace.to_owned());
        tags
    }
}

impl PodIdentity {
    fn owns(&self, proxy: &Resource) -> bool {
        proxy.labels.get(POD_UID_LABEL) == Some(&self.uid)
            && proxy.source_cluster() == Some(&self.cluster)
    }

    /// Returns whether the pod may run the proxy `key`. Any pod may join any mesh.
    pub fn may_run(&self, key: &Key, placement: &Placement) -> bool {
        let account = if key.kind() == Kind::ZoneEgress { EGRESS } else { INGRESS };
        let is_zone_proxy =
            self.namespace == placement.namespace && self.service_account == account;
        key.name() == format!("{}.{}", self.name, self.namespace)
            && (key.kind() == Kind::Dataplane || is_zone_proxy)
    }
}

impl Cluster {
    /// Returns the resource for the proxy `key`, which the pod [may run](PodIdentity::may_run).
    /// While the pod's cluster cannot be watched, that is the stored one.
    ///
    /// # Errors
    /// Fails if the pod is unknown, is not in the proxy's mesh, or lacks an address.
    pub fn proxy(
        &self,
        identity: &PodIdentity,
        key: &Key,
        snapshot: &Snapshot,
        progress: Progress,
    ) -> Result<PodProxy, PodError> {
        let stored = snapshot.get(key).map(AsRef::as_ref).filter(|it| identity.owns(it));
        if self.uid().is_none_or(|uid| **uid != *identity.cluster) {
            let reason = "the pod is not registered, and the zone cannot reach its API server";
            return stored.and_then(stored_proxy).ok_or_else(|| PodError::Pending(reason.into()));
        }

        let known = self.proxy_pod(&identity.namespace, &identity.name);
        let may_be_newer = self.is_stale
            && known.is_none_or(|pod| pod.uid != identity.uid)
            && !self.pods.is_omitted(&identity.namespace, &identity.name);
        if may_be_newer && let Some(proxy) = stored.and_then(stored_proxy) {
            return Ok(proxy);
        }

        let address = self.pod_address(&identity.namespace, &identity.name);
        if stored.is_some() && address.is_none() {
            return Err(PodError::Unknown(key.name().to_owned()));
        }
        if self.pods.is_omitted(&identity.namespace, &identity.name) {
            if stored.is_some_and(|stored| self.has_withdrawn_name(stored)) {
                return Err(PodError::Unknown(key.name().to_owned()));
            }

            let reason = omission("the pod", &identity.namespace, Metric::Storage);
            let Some(mut proxy) = stored.and_then(stored_proxy) else {
                return Err(PodError::Pending(reason));
            };
            proxy.document.spec["networking"]["address"] = json!(address);
            return Ok(PodProxy { problems: vec![reason], ..proxy });
        }

        let pod =
            known.filter(|pod| pod.uid == identity.uid && keys(key.name(), pod).contains(key));
        let pod = pod.filter(|pod| !pod.uses_host_network || key.kind() != Kind::Dataplane);
        let pod = pod.ok_or_else(|| PodError::Unknown(key.name().to_owned()))?;
        let address = address.ok_or_else(|| PodError::Pending("the pod has no IP yet".into()))?;
        let mut builder = Builder {
            cluster: self,
            snapshot,
            identity,
            pod,
            stored,
            progress,
            problems: Vec::new(),
            is_waiting: false,
            has_former_ports: false,
        };
        let mut networking = match key.kind() {
            Kind::Dataplane => builder.sidecar(),
            Kind::ZoneEgress => json!({"port": EGRESS_PORT}),
            _ => builder.ingress().map_err(PodError::Pending)?,
        };
        networking["address"] = address.to_string().into();
        let document = Document {
            kind: key.kind(),
            mesh: key.mesh().to_owned(),
            name: key.name().to_owned(),
            labels: builder.labels(),
            spec: [("networking".to_owned(), networking)].into_iter().collect(),
        };
        let Builder { problems, is_waiting, has_former_ports, .. } = builder;
        Ok(PodProxy { document, problems, is_waiting, has_former_ports })
    }

    /// Returns whether a service tag is derived from a namespace, or allowed to it.
    pub(crate) fn may_provide(&self, namespace: &str, service: &str) -> bool {
        let mut allowed =
            self.namespaces.get("", namespace).into_iter().flat_map(|it| &it.allowed_services);
        service.split('_').skip(1).take(2).eq([namespace, "svc"])
            || service.rsplit('_').take(2).eq(["svc", namespace])
            || allowed.any(|name| name == service)
    }

    /// Returns whether a stored Dataplane of this cluster has a service name that its namespace may no longer use.
    pub fn has_withdrawn_name(&self, stored: &Resource) -> bool {
        let is_pod = stored.labels.contains_key(POD_UID_LABEL)
            && self.uid().is_some_and(|uid| stored.source_cluster() == Some(uid));
        let Some(namespace) = stored.tenant_namespace().filter(|_| is_pod) else { return false };
        let Ok(dataplane) = stored.decode::<Dataplane>() else { return false };
        dataplane.services().any(|service| !self.may_provide(namespace, service))
    }

    /// Returns whether a stored Dataplane has an address that its pod has released, and that any other may get.
    pub fn has_released_address(&self, stored: &Resource) -> bool {
        let Some((name, namespace)) = stored.key.name().rsplit_once('.') else { return false };
        let Ok(dataplane) = stored.decode::<Dataplane>() else { return false };
        self.uid().is_some_and(|uid| stored.source_cluster() == Some(uid))
            && dataplane.networking.address.parse().ok() != self.pod_address(namespace, name)
    }

    /// Returns the proxies that may be defined differently than in `before`.
    pub fn changed_proxies(&self, before: &Self) -> BTreeSet<Key> {
        let mut proxies = BTreeSet::new();
        for key in self.changed_pods(before) {
            let pods = [before, self].map(|cluster| cluster.proxy_pod(&key.0, &key.1));
            let name = format!("{}.{}", key.1, key.0);
            proxies.extend(pods.into_iter().flatten().flat_map(|pod| keys(&name, pod)));
        }
        proxies
    }

    /// Returns whether a pod's labels are unknown, because its namespace has more objects than are read.
    pub fn omits_pod(&self, identity: &PodIdentity) -> bool {
        self.pods.is_omitted(&identity.namespace, &identity.name)
    }

    /// Returns the names of the proxies whose pods changed while the zone had no room for them. Their meshes are unknown.
    pub fn changed_omitted_proxies(&self, before: &Self) -> BTreeSet<String> {
        let pods = self.pods.changed_omissions(&before.pods);
        pods.map(|(namespace, name)| format!("{name}.{namespace}")).collect()
    }

    /// Returns whether a stored proxy belongs to a pod that still runs, as far as Kubernetes knows.
    pub fn has_running_pod(&self, proxy: &Resource) -> bool {
        let Some((name, namespace)) = proxy.key.name().rsplit_once('.') else { return false };
        let Some(pod) = self.proxy_pod(namespace, name) else { return false };
        proxy.labels.get(POD_UID_LABEL) == Some(&pod.uid)
            && keys(proxy.key.name(), pod).contains(&proxy.key)
            && !pod.is_terminating
            && !pod.has_lost_node
    }

    /// Returns whether a stored proxy belongs to a pod that this cluster no longer has.
    pub fn is_deleted(&self, proxy: &Resource) -> bool {
        let Some((name, namespace)) = proxy.key.name().rsplit_once('.') else { return false };
        self.uid().is_some_and(|uid| proxy.source_cluster() == Some(uid))
            && !self.is_stale
            && !self.pods.is_omitted(namespace, name)
            && self.proxy_pod(namespace, name).map(|pod| &pod.uid)
                != proxy.labels.get(POD_UID_LABEL)
    }

    /// Returns the service tag of a port, and a problem if its Service asks for a forbidden name.
    pub(crate) fn service_tag(
        &self,
        (namespace, name): (&str, &str),
        service: &Service,
        port: u16,
    ) -> (String, Option<String>) {
        let derived = format!("{name}_{namespace}_svc_{port}");
        let for_port = service.annotations.get(&format!("{port}.{SERVICE_NAME}"));
        let Some(wanted) = for_port.or_else(|| service.annotations.get(SERVICE_NAME)) else {
            return (derived, None);
        };
        let allowed = self.namespaces.get("", namespace).map(|own| &own.allowed_services);
        let reason = if for_port.is_none() && service.ports.len() > 1 {
            format!("it has several ports: use PORT.{SERVICE_NAME}")
        } else if allowed.is_some_and(|allowed| allowed.contains(wanted)) {
            return (wanted.clone(), None);
        } else {
            format!("an administrator must list that name in {ALLOWED_SERVICES} of the Namespace")
        };
        (derived, Some(format!("Service {name} is not named {wanted:.64}: {reason}")))
    }
}

/// Returns the keys that a pod's proxy could have.
fn keys(name: &str, pod: &Pod) -> [Key; 3] {
    [(Kind::Dataplane, pod.mesh()), (Kind::ZoneIngress, ""), (Kind::ZoneEgress, "")]
        .map(|(kind, mesh)| Key::new(kind, mesh, name))
}

/// Explains why an object is [omitted](crate::cluster::Table::omitted).
fn omission(object: &str, namespace: &str, metric: Metric) -> String {
    format!(
        "{object} is rejected, because namespace {namespace} exceeds its {} quota; {}",
        metric.name(),
        quota_remedy(QuotaScope::Namespace, namespace, metric)
    )
}

fn stored_proxy(stored: &Resource) -> Option<PodProxy> {
    let mut document = Document::parse(render(stored)).ok()?;
    document.labels.remove(labels::SILENT);
    document.spec.remove("availableServices");
    Some(PodProxy { document, problems: Vec::new(), is_waiting: false, has_former_ports: false })
}

struct Builder<'a> {
    cluster: &'a Cluster,
    snapshot: &'a Snapshot,
    identity: &'a PodIdentity,
    pod: &'a Pod,
    stored: Option<&'a Resource>,
    progress: Progress,
    problems: Vec<String>,
    is_waiting: bool,
    has_former_ports: bool,
}

/// A port of a Service that leads to the pod.
struct Exposed {
    port: u16,
    protocol: &'static str,
    tags: Tags,
    state: PortState,
}

/// What a Service port, even of an ignored Service, needs from the listener of the pod's `port`.
struct PortUse<'a> {
    port: u16,
    protocol: &'static str,
    /// `None` if the Service no longer has it.
    service_port: Option<&'a ServicePort>,
}

impl PortUse<'_> {
    /// Returns whether it may carry something else than the HTTP of those that share its port.
    fn is_opaque(&self, all: &[Self]) -> bool {
        let Some(own) = self.service_port else { return false };
        if own.is_declared {
            return own.protocol == "tcp";
        }

        let siblings =
            all.iter().filter(|other| other.port == self.port && other.protocol != "tcp");
        !siblings.filter_map(|other| other.service_port).any(|other| own.resembles(other))
    }
}

impl Exposed {
    fn position_in(&self, inbounds: &[Inbound]) -> Option<usize> {
        inbounds.iter().position(|inbound| {
            inbound.port == self.port && have_same_service_port(&inbound.tags, &self.tags)
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PortState {
    Ready,
    NotReady,
    /// The proxy listens, but the Service does not lead here yet, or no longer does.
    Ignored,
}

impl PortState {
    fn from_readiness(is_ready: bool) -> Self {
        if is_ready { Self::Ready } else { Self::NotReady }
    }
}

/// Returns whether the inbounds with these tags belong to the same port of the same Service.
fn have_same_service_port(first: &Tags, second: &Tags) -> bool {
    [SERVICE_NAME_TAG, SERVICE_PORT_TAG].iter().all(|tag| first.get(*tag) == second.get(*tag))
}

/// Returns the port of the ready inbound that serves a port of a Service.
fn stored_port(inbounds: &[Inbound], service: &str, service_port: u16) -> Option<u16> {
    let tags = Tags::from([
        (SERVICE_NAME_TAG.to_owned(), service.to_owned()),
        (SERVICE_PORT_TAG.to_owned(), service_port.to_string()),
    ]);
    let mut ready = inbounds.iter().filter(|inbound| inbound.is_ready());
    ready.find(|inbound| have_same_service_port(&inbound.tags, &tags)).map(|inbound| inbound.port)
}

impl Builder<'_> {
    fn annotation(&self, name: &str) -> &str {
        self.pod.annotation(name)
    }

    fn labels(&self) -> Labels {
        let own = self.pod.labels.iter().filter(|(key, _)| !is_reserved(key));
        let mut all: Labels = own.map(|(key, value)| (key.clone(), value.clone())).collect();
        let PodIdentity { cluster, namespace, name, uid, service_account } = self.identity;
        let computed = [
            (labels::SOURCE_CLUSTER, cluster),
            (labels::SOURCE_NAMESPACE, namespace),
            (labels::NAMESPACE, namespace),
            (labels::DISPLAY_NAME, name),
            (POD_UID_LABEL, uid),
            ("k8s.kuma.io/service-account", service_account),
            ("kuma.io/workload", service_account),
        ];
        let computed = computed.into_iter().filter(|(_, value)| value.len() <= MAX_LABEL_BYTES);
        all.extend(computed.map(|(key, value)| (key.to_owned(), value.clone())));
        // The pod's SPIFFE ID needs it, however long it is.
        all.insert(VERIFIED_ACCOUNT_LABEL.to_owned(), service_account.clone());
        if self.pod.is_terminating {
            let state = if self.serves_while_terminating() { labels::SERVING } else { "unready" };
            all.insert(labels::TERMINATING.to_owned(), state.to_owned());
        }
        if let Some(seconds) = self.pod.grace_seconds {
            all.insert(labels::GRACE_SECONDS.to_owned(), seconds.to_string());
        }
        all
    }

    /// Returns whether the pod passes its readiness probe, or one of its Services ignores that.
    fn serves_while_terminating(&self) -> bool {
        if self.pod.is_ready {
            return true;
        }

        let PodIdentity { namespace, name, .. } = self.identity;
        for service in self.stored_inbounds().iter().filter_map(|it| it.tags.get(SERVICE_NAME_TAG))
        {
            for slice in self.cluster.slices_of(namespace, service) {
                if slice.state_of(name, self.pod).is_some_and(|it| it != EndpointState::NotReady) {
                    return true;
                }
            }
        }
        false
    }

    fn tags(&self, service: &str) -> Tags {
        let mut tags = self.pod.tags(&self.identity.namespace);
        tags.insert(SERVICE_TAG.to_owned(), service.to_owned());
        tags
    }

    fn sidecar(&mut self) -> Value {
        let (mut exposed, gateway) = (self.exposed_ports(), self.annotation(GATEWAY));
        // An owner reference can have any name, and underscores delimit the namespace.
        let workload = self.pod.workload.replace('_', "-");
        let own_service = format!("{workload}_{}_svc", self.identity.namespace);
        let mut networking = json!({});
        if self.pod.is_gateway() {
            let first = exposed.into_iter().next().filter(|_| gateway != "provided");
            let tags = first.map_or_else(|| self.tags(&own_service), |first| first.tags);
            networking["gateway"] = json!({"tags": tags});
        } else {
            let tags = self.tags(&own_service);
            let unused = Exposed {
                port: Inbound::UNUSED_PORT,
                protocol: "tcp",
                tags,
                state: PortState::NotReady,
            };
            exposed.extend(exposed.is_empty().then_some(unused));
            self.use_tcp_for_mixed_ports(&mut exposed);
            networking["inbound"] = exposed.iter().map(|own| self.inbound(own, &exposed)).collect();
        }
        networking["transparentProxying"] = self.transparent_proxying();
        networking
    }

    /// The Services of one port share a listener. It must be TCP if one of them is opaque, or if they need different
    /// versions of HTTP, because an HTTP listener uses only one with the application.
    fn use_tcp_for_mixed_ports(&mut self, exposed: &mut [Exposed]) {
        let mut mixed_ports = BTreeSet::new();
        let mut http1_ports = BTreeSet::new();
        let mut http2_ports = BTreeSet::new();
        let uses = self.port_uses(exposed);
        for own in &uses {
            match own.protocol {
                "http" => http1_ports.insert(own.port),
                "http2" | "grpc" => http2_ports.insert(own.port),
                _ if own.is_opaque(&uses) => mixed_ports.insert(own.port),
                _ => continue,
            };
        }
        mixed_ports.extend(http1_ports.intersection(&http2_ports));

        for own in exposed {
            if own.protocol != "tcp" && mixed_ports.contains(&own.port) {
                let service = own.tags.get(SERVICE_TAG).map_or("", String::as_str);
                self.problems.push(format!(
                    "HTTP policies do not apply to {service}, because another Service port leads to port {} with \
                     another appProtocol or none: give them all the same",
                    own.port
                ));
                own.protocol = "tcp";
            }
        }
    }

    fn port_uses(&self, exposed: &[Exposed]) -> Vec<PortUse<'_>> {
        let mut uses = Vec::new();
        for own in exposed {
            let service_port = self.service_port(own);
            uses.push(PortUse { port: own.port, protocol: own.protocol, service_port });
        }

        let mut ignored = Vec::new();
        for (_, service) in self.cluster.services.find(&self.identity.namespace, String::new()) {
            if service.is_ignored && service.selects(self.pod) {
                ignored.extend(&service.ignored_ports);
            }
        }
        for own in ignored.into_iter().take(Inbound::MAX_PER_PROXY) {
            if let Some(port) = self.target_port(&own.target) {
                uses.push(PortUse { port, protocol: own.protocol, service_port: Some(own) });
            }
        }
        uses
    }

    fn service_port(&self, own: &Exposed) -> Option<&ServicePort> {
        let name = own.tags.get(SERVICE_NAME_TAG)?;
        let number: u16 = own.tags.get(SERVICE_PORT_TAG)?.parse().ok()?;
        let service = self.cluster.services.get(&self.identity.namespace, name)?;
        service.ports.iter().find(|port| port.port == number)
    }

    fn inbound(&self, own: &Exposed, all: &[Exposed]) -> Value {
        // The Services of one port share a listener, which must understand the clients of each.
        let declared =
            |name: &&str| all.iter().any(|it| it.port == own.port && it.protocol == *name);
        let protocol = PROTOCOLS.into_iter().rfind(declared).unwrap_or(own.protocol);
        let mut inbound = json!({"port": own.port, "tags": own.tags});
        inbound["tags"][PROTOCOL_TAG] = protocol.into();
        let name = self.pod.ports.iter().find(|(_, port)| *port == own.port).map(|(name, _)| name);
        // Containers may give the same name to different ports.
        if let Some(name) = name.filter(|name| self.named_port(name) == Some(own.port)) {
            inbound["name"] = name.as_str().into();
        }
        if own.state != PortState::Ready {
            inbound["health"] = json!({"ready": false});
        }
        if own.state == PortState::Ignored {
            inbound["state"] = json!(InboundState::Ignored);
        }
        inbound
    }

    fn named_port(&self, name: &str) -> Option<u16> {
        self.pod.ports.iter().find(|(own, _)| own == name).map(|(_, port)| *port)
    }

    /// Resolves the `targetPort` of a Service.
    fn target_port(&self, target: &Value) -> Option<u16> {
        port(target).or_else(|| self.named_port(target.as_str()?))
    }

    fn exposed_ports(&mut self) -> Vec<Exposed> {
        let Self { cluster, snapshot, identity, pod, progress, .. } = *self;
        let namespace = &*identity.namespace;
        let excluded = pod.excluded_ports();
        let published = self.stored.map(published_services).unwrap_or_default();
        let stored = self.stored_inbounds();

        let mut exposed = Vec::new();
        for (name, service) in cluster.services.find(namespace, String::new()) {
            if exposed.len() > Inbound::MAX_PER_PROXY {
                break;
            }

            let has_selector = !service.selector.is_empty();
            let is_selected = service.selects(pod);
            if service.is_ignored || has_selector && !is_selected && !published.contains(&**name) {
                continue;
            }

            let mut slices = cluster.slices_of(namespace, name);
            slices.retain(|slice| slice.state_of(&identity.name, pod).is_some());
            let is_member = if has_selector { is_selected } else { !slices.is_empty() };

            let is_leaving = pod.is_terminating || !is_member;
            let awaits = is_leaving
                && pod.is_ready
                && published.contains(&**name)
                && awaits_replacement(cluster, snapshot, namespace, pod.mesh(), name, service);
            self.is_waiting |= awaits;
            let is_retained = awaits && progress != Progress::Overdue;
            if !is_member && !is_retained {
                continue;
            }

            let is_listed_ready = slices
                .iter()
                .any(|slice| slice.state_of(&identity.name, pod) == Some(EndpointState::Ready));
            // The pod's condition arrives before its EndpointSlice does.
            let is_serving = is_listed_ready || (is_selected && pod.is_ready);
            let is_ready = is_retained || (is_serving && !pod.is_terminating);

            for of in &service.ports {
                let target = if has_selector {
                    self.target_port(&of.target)
                } else if is_member {
                    slices.iter().find_map(|slice| slice.ports.get(&of.name).copied())
                } else {
                    stored_port(&stored, name, of.port)
                };
                let Some(port) = target else { continue };
                if pod.sidecar_ports().contains(&port) {
                    self.problems.push(PortConflict { service: name, port }.to_string());
                    continue;
                }
                if excluded.iter().any(|range| range.contains(&port)) {
                    continue;
                }

                let (tag, problem) = cluster.service_tag((namespace, name), service, of.port);
                self.problems.extend(problem);
                let mut tags = self.tags(&tag);
                tags.insert(SERVICE_NAME_TAG.to_owned(), name.to_string());
                tags.insert(SERVICE_PORT_TAG.to_owned(), of.port.to_string());
                if service.addresses.is_empty() && pod.labels.contains_key(POD_NAME_LABEL) {
                    tags.insert("kuma.io/instance".to_owned(), identity.name.clone());
                }

                // Without this tag, a pod that has left by its own labels keeps no former port after the wait.
                let is_unchanged = |inbound: &Inbound| {
                    have_same_service_port(&inbound.tags, &tags) && self.has_same_labels()
                };
                if !is_member && !stored.iter().any(is_unchanged) {
                    tags.remove(SERVICE_PORT_TAG);
                }

                let state = PortState::from_readiness(is_ready);
                let mut own = Exposed { port, protocol: of.protocol, tags, state };
                if !is_retained && self.awaits_listener(&own, &stored) {
                    own.state = PortState::Ignored;
                    self.is_waiting = true;
                }
                exposed.push(own);
            }
        }
        if let Some(name) = cluster.services.first_omitted(namespace) {
            self.problems.push(omission(
                &format!("Service {name}"),
                namespace,
                Metric::ServicePorts,
            ));
            exposed.extend(self.ports_of_omitted_services());
        }
        if let Some(first) = exposed.get(Inbound::MAX_PER_PROXY) {
            let (max, service) =
                (Inbound::MAX_PER_PROXY, first.tags.get(SERVICE_TAG).map_or("", String::as_str));
            self.problems
                .push(format!("only {max} Service ports are served, those before {service}"));
            exposed.truncate(max);
        }

        let former = stored.iter().filter_map(|inbound| self.former_port(inbound, &exposed));
        let former = Vec::from_iter(former.take(Inbound::MAX_PER_PROXY - exposed.len()));
        self.has_former_ports = !former.is_empty();
        self.is_waiting |= former.iter().any(|old| exposed.iter().any(|it| it.port == old.port));
        exposed.extend(former);

        // Access logs and traces name the first inbound of a port, so another one could replace its listener.
        exposed.sort_by_key(|own| own.position_in(&stored).unwrap_or(stored.len()));
        exposed
    }

    fn stored_inbounds(&self) -> Vec<Inbound> {
        let dataplane = self.stored.and_then(|stored| stored.decode::<Dataplane>().ok());
        dataplane.map(|dataplane| dataplane.networking.inbound).unwrap_or_default()
    }

    /// Returns whether the stored Dataplane has the pod's current labels.
    fn has_same_labels(&self) -> bool {
        let is_own = |(key, _): &(&String, &String)| !is_reserved(key);
        let stored = self.stored.iter().flat_map(|stored| &stored.labels);
        stored.filter(is_own).eq(self.pod.labels.iter().filter(is_own))
    }

    /// Returns whether a port is new to a running proxy, which needs its listener and its certificate before any caller.
    fn awaits_listener(&self, own: &Exposed, stored: &[Inbound]) -> bool {
        let is_running = !stored.is_empty() && !self.stored.is_some_and(Resource::is_starting);
        if own.state != PortState::Ready || !is_running || self.progress == Progress::Overdue {
            return false;
        }

        match own.position_in(stored) {
            Some(index) => stored[index].is_unused() && self.progress == Progress::Stored,
            None => true,
        }
    }

    /// Keeps a stored inbound after its Service has selected other pods or another port, because removing it would
    /// close its connections. A pod whose own labels have changed loses it, and with it the Service's identity.
    fn former_port(&self, inbound: &Inbound, exposed: &[Exposed]) -> Option<Exposed> {
        let namespace = &*self.identity.namespace;
        let name = inbound.tags.get(SERVICE_NAME_TAG)?;
        let service = self.cluster.services.get(namespace, name)?;
        let number = inbound.tags.get(SERVICE_PORT_TAG)?.parse().ok()?;
        let of = service.ports.iter().find(|of| of.port == number)?;
        let (tag, _) = self.cluster.service_tag((namespace, name), service, number);
        let has_expired = inbound.is_unused() && self.progress == Progress::Settled;
        if has_expired || tag != inbound.service() || !self.has_same_labels() {
            return None;
        }

        // Another Service keeps the listener. This one's policies would apply to it, so it stays only for late callers.
        let is_shared = exposed.iter().any(|it| it.port == inbound.port);
        if is_shared && inbound.is_unused() && self.progress != Progress::Stored {
            return None;
        }

        let mut state = PortState::Ignored;
        let current = exposed.iter().find(|it| have_same_service_port(&it.tags, &inbound.tags));
        if let Some(current) = current {
            if current.port == inbound.port {
                return None;
            }
            if current.state == PortState::Ignored && inbound.is_ready() {
                state = PortState::Ready;
            }
        }

        Some(Exposed {
            port: inbound.port,
            protocol: of.protocol,
            tags: inbound.tags.clone(),
            state,
        })
    }

    /// Returns the stored inbounds whose Services the zone has no room for.
    fn ports_of_omitted_services(&self) -> Vec<Exposed> {
        let mut exposed = Vec::new();
        for inbound in self.stored_inbounds() {
            let Some(name) = inbound.tags.get(SERVICE_NAME_TAG) else { continue };
            let namespace = &self.identity.namespace;
            if !self.cluster.services.is_omitted(namespace, name)
                || !self.cluster.may_provide(namespace, inbound.service())
            {
                continue;
            }

            // The pod's labels are its identity, so they must be the current ones.
            let mut tags = self.tags(inbound.service());
            for (key, value) in inbound.tags.iter().filter(|(key, _)| is_reserved(key)) {
                tags.insert(key.clone(), value.clone());
            }
            let protocol = tags.get(PROTOCOL_TAG).and_then(|name| protocol(name)).unwrap_or("tcp");
            let state = if inbound.is_unused() {
                PortState::Ignored
            } else {
                PortState::from_readiness(self.pod.is_ready && !self.pod.is_terminating)
            };
            exposed.push(Exposed { port: inbound.port, protocol, tags, state });
        }
        exposed
    }

    fn transparent_proxying(&mut self) -> Value {
        // The injector does not see the annotations that are added to a running pod.
        for (name, value) in &self.pod.annotations {
            if let Err(error) = check_length(value) {
                self.problems.push(format!("{name} is ignored: it {error}"));
            }
        }

        let has_ipv6 = self.pod.addresses.iter().any(|address| address.is_ipv6());
        let is_dual = has_ipv6 && self.annotation(IP_FAMILY_MODE) != "ipv4";
        let mut settings = json!({
            "redirectPortInbound": TransparentProxying::DEFAULT_INBOUND_PORT,
            "redirectPortOutbound": TransparentProxying::DEFAULT_OUTBOUND_PORT,
            "ipFamilyMode": if is_dual { "DualStack" } else { "IPv4" },
            "directAccessServices": Vec::from_iter(split(self.annotation(DIRECT_ACCESS))),
            "reachableServices": Vec::from_iter(split(self.annotation(REACHABLE_SERVICES))),
        });
        match reachable_backends(self.annotation(REACHABLE_BACKENDS)) {
            Ok(Value::Null) => {}
            Ok(backends) => settings["reachableBackends"] = backends,
            Err(reason) => self.problems.push(format!("{REACHABLE_BACKENDS} is ignored: {reason}")),
        }
        settings
    }

    fn ingress(&self) -> Result<Value, String> {
        let service = self.cluster.services.get(&self.identity.namespace, INGRESS);
        let exposed = service.and_then(|service| Some((service, service.ports.first()?)));
        let (service, exposed) = exposed.ok_or_else(|| format!("there is no Service {INGRESS}"))?;
        let (address, port) = match &*service.exposure {
            "NodePort" => (self.pod.host_address.map(|ip| ip.to_string()), exposed.node_port),
            _ => (service.external_address.clone(), Some(exposed.port)),
        };
        let public = self.pod.annotations.get("kuma.io/ingress-public-address").cloned();
        let address = public.or(address).ok_or_else(|| {
            format!(
                "Service {INGRESS} has no external address: wait for its load balancer, or set \
                 ingress.service.type=NodePort or ingress.publicAddress"
            )
        })?;
        let port = self.annotation("kuma.io/ingress-public-port").parse().ok().or(port);
        Ok(json!({"port": INGRESS_PORT, "advertisedAddress": address, "advertisedPort": port}))
    }
}
