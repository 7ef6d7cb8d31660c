//! Orders the two writes of a rolling update.
//!
//! A Deployment deletes the old pod as soon as the new one is ready. Each pod's Dataplane is written by
//! the replica that it is connected to, so the old one could become unready first and leave the
//! service without endpoints.

use higuma_model::spec::{Dataplane, Inbound};
use higuma_model::{Key, Kind, Snapshot};

use crate::cluster::Cluster;
use crate::dataplane::SERVICE_NAME_TAG;
use crate::objects::Service;
use crate::token::PodIdentity;

/// Returns whether a terminating pod must keep serving a Service: Kubernetes has other ready pods for
/// it, but the store has none of them as ready yet. A pod that is stored as unready stays so.
pub(crate) fn awaits_replacement(
    cluster: &Cluster,
    snapshot: &Snapshot,
    identity: &PodIdentity,
    mesh: &str,
    (service_name, service): (&str, &Service),
) -> bool {
    let serves = |inbound: &Inbound| {
        inbound.is_ready()
            && inbound.tags.get(SERVICE_NAME_TAG).is_some_and(|it| it == service_name)
    };
    let is_stored_ready = |pod: &str| {
        let key = Key::new(Kind::Dataplane, mesh, &format!("{pod}.{}", identity.namespace));
        let stored = snapshot.get(&key).filter(|stored| !stored.is_silent());
        let stored = stored.and_then(|stored| stored.decode::<Dataplane>().ok());
        stored.is_some_and(|stored| stored.networking.inbound.iter().any(serves))
    };
    let others = cluster.pods.find(&identity.namespace, String::new()).filter(|(_, pod)| {
        pod.is_ready && !pod.is_terminating && pod.mesh() == mesh && service.selects(pod)
    });
    let mut others = others.peekable();
    is_stored_ready(&identity.name)
        && others.peek().is_some()
        && !others.any(|(name, _)| is_stored_ready(name))
}
