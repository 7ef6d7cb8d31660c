//! The MeshedPods of a namespace (ADR 0118). Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use higuma_model::spec::{Dataplane, Inbound, MeshedPods, PodGroup};
use higuma_model::{Key, Kind, Metric, QuotaScope, Quotas, Snapshot, quota_remedy};
use serde::Deserialize;

use crate::cluster::{Cluster, NamespaceWarning};
use crate::dataplane::{POD_NAME_LABEL, POD_UID_LABEL};
use crate::objects::Pod;

/// The pods of one namespace. Each takes about 200 bytes in its clients.
const MAX_ADDRESSES: usize = 4096;
/// The ports of all groups of a namespace, for each service of its quota. Each takes about 750 bytes in its clients.
const PORTS_PER_SERVICE: u64 = 2;
/// The service tags of one namespace beyond the first of each port. Only direct access needs those.
const MAX_FURTHER_TAGS: usize = 1024;

/// A pod with a sidecar, and what its Services say about it.
struct Endpoint<'a> {
    pod: &'a Pod,
    is_called_directly: bool,
    ports: BTreeMap<String, u16>,
}

/// What the pods of a group have in common. Those that any client may call sort first, so that the limits apply to the others first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey<'a> {
    has_only_cluster_ips: bool,
    mesh: &'a str,
    ports: BTreeSet<u16>,
}

/// Returns the pods of a namespace that serve a Service through their sidecars.
pub(crate) fn meshed_pods(
    cluster: &Cluster,
    snapshot: &Snapshot,
    quotas: &Quotas,
    namespace: &str,
) -> MeshedPods {
    let mut groups = BTreeMap::<GroupKey<'_>, PodGroup>::new();
    let mut free_tags = MAX_FURTHER_TAGS;
    for (name, Endpoint { pod, is_called_directly, mut ports }) in endpoints(cluster, namespace) {
        let Some(address) = pod.addresses.first() else { continue };

        let excluded = pod.excluded_ports();
        ports.retain(|_, port| !excluded.iter().any(|range| range.contains(port)));
        ports.retain(|_, port| !pod.sidecar_ports().contains(port));

        // Until a running proxy listens on a new port, it would pass TLS through to the application.
        let key = Key::new(Kind::Dataplane, pod.mesh(), &format!("{name}.{namespace}"));
        if let Some(listening) = listening_ports(snapshot, &key, pod) {
            ports.retain(|_, port| listening.contains(port));
        }

        if ports.is_empty() {
            continue;
        }

        let numbers = ports.values().copied().collect();
        let key = GroupKey {
            has_only_cluster_ips: !is_called_directly,
            mesh: pod.mesh(),
            ports: numbers,
        };
        let group = groups.entry(key).or_insert_with(|| PodGroup {
            mesh: pod.mesh().to_owned(),
            is_called_directly,
            ports: BTreeMap::new(),
            addresses: Vec::new(),
        });
        group.addresses.push(*address);

        for (tag, port) in ports {
            let is_new_port = !group.ports.values().any(|known| *known == port);
            if !group.ports.contains_key(&tag) && (is_new_port || free_tags > 0) {
                free_tags -= usize::from(!is_new_port);
                group.ports.insert(tag, port);
            }
        }
    }

    let services = quotas.limit(QuotaScope::Namespace, namespace, Metric::Services);
    let max_ports = services.unwrap_or(u64::MAX).saturating_mul(PORTS_PER_SERVICE);
    within_limits(groups, usize::try_from(max_ports).unwrap_or(usize::MAX))
}

/// Returns the pods with sidecars that the namespace's EndpointSlices list, ready or not, by name.
fn endpoints<'a>(cluster: &'a Cluster, namespace: &'a str) -> BTreeMap<&'a str, Endpoint<'a>> {
    let mut pods = BTreeMap::new();
    let mut names_by_address = BTreeMap::new();
    for (name, pod) in cluster.pods.find(namespace, String::new()) {
        if pod.has_proxy && !pod.is_gateway() && !pod.uses_host_network && !pod.is_zone_proxy() {
            pods.insert(&**name, pod);
            names_by_address.extend(pod.addresses.iter().map(|address| (address, &**name)));
        }
    }

    let mut endpoints = BTreeMap::new();
    if pods.is_empty() {
        return endpoints;
    }

    let services = cluster.services.find(namespace, String::new());
    for (service_name, service) in services.filter(|(_, service)| !service.is_ignored) {
        for slice in cluster.slices_of(namespace, service_name) {
            let by_name = slice.pods.keys().map(|name| &**name);
            let by_address = slice.addresses.keys().filter_map(|it| names_by_address.get(it));
            let mut ports = Vec::new();
            for port in service.ports.iter().take(Inbound::MAX_PER_PROXY) {
                let (tag, _) = cluster.service_tag((namespace, service_name), service, port.port);
                ports.extend(slice.ports.get(&port.name).map(|target| (tag, *target)));
            }

            for name in by_name.chain(by_address.copied()) {
                let Some(pod) = pods.get(name).copied() else { continue };
                if !service.selector.is_empty() && !service.selects(pod) {
                    continue;
                }

                // After a failover, DNS can return another member before its clients learn of that.
                let is_called_directly = pod.labels.contains_key(POD_NAME_LABEL);
                let new = || Endpoint { pod, is_called_directly, ports: BTreeMap::new() };
                let endpoint = endpoints.entry(name).or_insert_with(new);
                endpoint.is_called_directly |= service.addresses.is_empty();
                if endpoint.ports.len() < Inbound::MAX_PER_PROXY {
                    endpoint.ports.extend(ports.iter().cloned());
                }
            }
        }
    }
    endpoints
}

/// Returns the ports that the stored Dataplane of a pod serves, if there is one.
fn listening_ports(snapshot: &Snapshot, key: &Key, pod: &Pod) -> Option<BTreeSet<u16>> {
    let stored = snapshot.get(key)?;
    if stored.labels.get(POD_UID_LABEL) != Some(&pod.uid) {
        return None;
    }

    let dataplane = stored.decode::<Dataplane>().ok()?;
    let used = dataplane.networking.inbound.iter().filter(|inbound| !inbound.is_unused());
    Some(used.map(|inbound| inbound.port).collect())
}

fn within_limits(groups: BTreeMap<GroupKey<'_>, PodGroup>, max_ports: usize) -> MeshedPods {
    let mut pods = MeshedPods::default();
    let mut free_addresses = MAX_ADDRESSES;
    let mut free_ports = max_ports;
    let mut omitted = 0;
    for (key, mut group) in groups {
        if key.ports.len() > free_ports || free_addresses == 0 {
            omitted += group.addresses.len();
            continue;
        }

        omitted += group.addresses.len().saturating_sub(free_addresses);
        group.addresses.sort_unstable();
        group.addresses.truncate(free_addresses);
        free_addresses -= group.addresses.len();
        free_ports -= key.ports.len();
        pods.groups.push(group);
    }

    pods.omitted = u32::try_from(omitted).unwrap_or(u32::MAX);
    pods
}

/// Returns the namespaces whose stored MeshedPods omits pods.
pub fn namespaces_with_omitted_pods(snapshot: &Snapshot) -> Vec<NamespaceWarning> {
    /// The part of a MeshedPods that is needed here. Skipping the groups saves parsing their addresses.
    #[derive(Deserialize)]
    struct Summary {
        #[serde(default)]
        omitted: u32,
    }

    let mut namespaces = Vec::new();
    for stored in snapshot.of_kind(Kind::MeshedPods) {
        let Some(json) = stored.spec.json() else { continue };
        let Ok(Summary { omitted }) = serde_json::from_str(json) else { continue };
        if omitted == 0 {
            continue;
        }

        let name = stored.key.name();
        let remedy = quota_remedy(QuotaScope::Namespace, name, Metric::Services);
        let reason = format!(
            "calls to the addresses of {omitted} of its pods can be sent in plaintext, because it \
             has more than {MAX_ADDRESSES} pods, or more than {PORTS_PER_SERVICE} ports of \
             differing pods for each service of its quota; {remedy}"
        );
        namespaces.push(NamespaceWarning { name: name.into(), reason });
    }
    namespaces
}
