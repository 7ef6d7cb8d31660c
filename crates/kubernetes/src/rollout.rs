//! Orders the two writes of a rolling update.
//!
//! A Deployment deletes the old pod as soon as the new one is ready. Each pod's Dataplane is written by
//! the replica that it is connected to, so the old one could become unready first and leave the
//! service without endpoints. The same applies to a changed selector or EndpointSlice, and to a new pod without a proxy, which
//! the leader writes.

use std::collections::BTreeSet;

use higuma_model::spec::Dataplane;
use higuma_model::{Key, Kind, Resource, Snapshot};

use crate::cluster::Cluster;
use crate::dataplane::SERVICE_NAME_TAG;
use crate::objects::{EndpointState, Service};
use crate::unmeshed::stored_service;

/// Returns the names of the Services for which a stored Dataplane gets traffic.
pub(crate) fn published_services(stored: &Resource) -> BTreeSet<String> {
    if stored.is_silent() || stored.is_starting() {
        return BTreeSet::new();
    }

    let dataplane = stored.decode::<Dataplane>().unwrap_or_default();
    let ready = dataplane.networking.inbound.iter().filter(|inbound| inbound.is_ready());
    ready.filter_map(|inbound| inbound.tags.get(SERVICE_NAME_TAG).cloned()).collect()
}

/// Returns whether a pod that leaves the Service `name` must keep serving it: Kubernetes has other ready pods for
/// it, but the store has none of them as ready yet.
pub(crate) fn awaits_replacement(
    cluster: &Cluster,
    snapshot: &Snapshot,
    namespace: &str,
    mesh: &str,
    name: &str,
    service: &Service,
) -> bool {
    let slices =
        if service.selector.is_empty() { cluster.slices_of(namespace, name) } else { Vec::new() };

    let mut has_meshed_replacement = false;
    let mut has_unmeshed_replacement = false;
    for (pod_name, pod) in cluster.pods.find(namespace, String::new()) {
        let is_listed =
            slices.iter().any(|slice| slice.state_of(pod_name, pod) == Some(EndpointState::Ready));
        if !pod.is_ready || pod.is_terminating || !(is_listed || service.selects(pod)) {
            continue;
        }

        if !pod.has_proxy {
            has_unmeshed_replacement = true;
        } else if pod.mesh() == mesh {
            let key = Key::new(Kind::Dataplane, mesh, &format!("{pod_name}.{namespace}"));
            if snapshot.get(&key).is_some_and(|stored| published_services(stored).contains(name)) {
                return false;
            }
            has_meshed_replacement = true;
        }
    }
    // Clients without passthrough depend on the meshed pods. Those of a headless Service find pods in DNS.
    if has_meshed_replacement || !has_unmeshed_replacement || service.addresses.is_empty() {
        return has_meshed_replacement;
    }

    let stored = stored_service(snapshot, namespace, name);
    let unmeshed = stored.ports.iter().filter_map(|port| port.unmeshed_in(mesh));
    unmeshed.flat_map(|endpoints| &endpoints.groups).all(|group| group.ready.is_empty())
}
