//! Update ordering: referenced resources first, removals last.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{MAX_RESPONSE_BYTES, Session};
use crate::config::{Encoded, NamedResource, ResourceType};
use crate::envoy::chains;
use crate::names;

/// The next response of a type.
pub(super) enum Update {
    Nothing,
    /// May be empty if it is the initial response.
    Upserts(Vec<NamedResource>),
    Removed(Vec<Arc<str>>),
}

/// Whether a resource can be sent.
#[derive(PartialEq, Eq)]
enum Readiness {
    Ready,
    /// The client does not have its dependencies yet.
    Waiting,
    /// The client rejected a cluster that it refers to.
    Blocked,
}

pub(super) fn next_update(session: &mut Session, kind: ResourceType) -> Update {
    let is_partial = session.target.is_none();
    if is_partial && session.subscription(kind).table().desired().next().is_none() {
        return Update::Nothing;
    }

    if kind == ResourceType::Cluster && !session.resumed_moves.is_empty() {
        return Update::Upserts(take_batch(session.emptied_clusters().into_iter()));
    }

    session.subscription_mut(kind).prune_dirty();
    if let Some(batch) = session.subscription_mut(kind).next_bisect_batch() {
        return Update::Upserts(batch);
    }
    let subscription = session.subscription(kind);
    if kind == ResourceType::Hostname
        && subscription.pending().next().is_some()
        && !can_serve(session)
    {
        return Update::Nothing;
    }
    let mut pending: Vec<NamedResource> = subscription.pending().collect();
    if kind == ResourceType::Cluster {
        hold_external_servers(session, &mut pending);
    } else if kind == ResourceType::Endpoints {
        hold_endpoints_until_mtls(session, &mut pending);
    }
    let readiness = |resource: &NamedResource| match readiness(session, &resource.1) {
        Readiness::Ready if kind == ResourceType::Listener && awaits_rules(session, resource) => {
            Readiness::Waiting
        }
        readiness => readiness,
    };
    let mut waiting = false;
    pending.retain(|resource| {
        let readiness = readiness(resource);
        waiting |= readiness == Readiness::Waiting;
        readiness == Readiness::Ready
    });
    let awaits_first = subscription.awaits_first() && !is_partial;
    if waiting && awaits_first {
        // Envoy treats the initial response as complete, and would report readiness too early.
        return Update::Nothing;
    }

    subscription.rotate_to_backlog(&mut pending);
    // Envoy applies them in order, and an internal listener must be ready for the connections that another gives it.
    pending.sort_by_key(|(name, _)| !names::is_inspection(name));
    // Each response with a health check delays the next, so these go last and together.
    pending.sort_by_key(|(_, resource)| resource.refs().has_health_check);
    let ready = take_batch(pending.iter().cloned());
    if !ready.is_empty() || awaits_first {
        let backlog = pending.get(ready.len()).map(|(name, _)| name.clone());
        session.subscription_mut(kind).set_backlog(backlog);
        return Update::Upserts(ready);
    }
    if is_partial {
        // Only a whole configuration shows what no longer exists.
        return Update::Nothing;
    }

    let missing = subscription.missing();
    if !missing.is_empty() {
        return Update::Removed(missing);
    }
    let stale = if waiting { Vec::new() } else { stale(session, kind) };
    if stale.is_empty() { Update::Nothing } else { Update::Removed(stale) }
}

/// Returns whether the client has accepted or rejected everything that a new host name needs.
fn can_serve(session: &Session) -> bool {
    session.subscription(ResourceType::Listener).is_subscribed()
        && [ResourceType::Listener, ResourceType::Route, ResourceType::Filter]
            .into_iter()
            .all(|kind| is_settled(session, kind))
}

/// Returns whether the client has accepted or rejected its listeners and everything that they wait
/// for while warming.
pub(super) fn are_listeners_warm(session: &Session) -> bool {
    !session.subscription(ResourceType::Listener).awaits_first()
        && can_serve(session)
        && !awaits_first_secret(session)
}

/// Returns whether the client has yet to respond to a secret of which it has no version.
fn awaits_first_secret(session: &Session) -> bool {
    let secrets = session.subscription(ResourceType::Secret);
    secrets.in_flight().any(|(name, _)| !secrets.has(name))
        || secrets.pending().any(|(name, _)| !secrets.has(&name))
}

/// Returns whether the client is working through its configuration, and needs no newer one to finish.
pub(super) fn is_warming(session: &Session) -> bool {
    let secrets = session.subscription(ResourceType::Secret).table();
    let has_certificates = secrets.subscribed().all(|name| secrets.is_desired(name));
    // The clusters of an egress need no certificates, and any one mesh can be without them.
    let mut clusters = session.subscription(ResourceType::Cluster).table().desired();
    let can_finish = has_certificates || clusters.any(|(_, cluster)| cluster.refs().mesh.is_some());
    can_finish && !(are_listeners_warm(session) && is_settled(session, ResourceType::Cluster))
}

/// See [`Session::is_loading`].
pub(super) fn is_loading(session: &Session) -> bool {
    let delays_listeners = |kind: &ResourceType| match kind {
        ResourceType::Listener | ResourceType::Route | ResourceType::Filter => true,
        ResourceType::Cluster => {
            !session.is_listening() || session.warming_clusters().next().is_none()
        }
        ResourceType::Endpoints | ResourceType::Secret => !session.is_listening(),
        ResourceType::Hostname => false,
    };
    let mut kinds = ResourceType::ALL.into_iter().filter(delays_listeners);
    session.target.is_some() && is_warming(session) && kinds.any(|kind| !is_settled(session, kind))
}

/// Returns the next clusters to send while the client waits for health checks.
pub(super) fn overtaking_clusters(session: &Session) -> Vec<NamedResource> {
    let clusters = session.subscription(ResourceType::Cluster);
    let can_overtake = |(name, cluster): &NamedResource| {
        if clusters.has(name) {
            return !clusters.was_sent(name, cluster);
        }
        // The client has yet to drop the endpoints of a cluster that was just removed.
        let endpoints = session.subscription(ResourceType::Endpoints);
        if endpoints.wants(name) {
            return false;
        }
        // A rejection would be withheld too. Only a request for its endpoints shows that the client has a cluster.
        if cluster.refs().is_patched && !endpoints.table().is_desired(name) {
            return false;
        }
        // Routes wait until a new cluster is warm, which only the acknowledgment shows if it has a health check.
        !cluster.refs().has_health_check || names::is_at_egress(name)
    };
    let mut pending = Vec::from_iter(clusters.pending().filter(can_overtake));
    hold_external_servers(session, &mut pending);
    take_batch(pending.into_iter())
}

/// Removes the changed external services from the `pending` clusters until an egress has their permissions. Otherwise
/// a caller that is being denied would reach the [new servers](crate::moves).
fn hold_external_servers(session: &Session, pending: &mut Vec<NamedResource>) {
    let clusters = session.subscription(ResourceType::Cluster);
    let is_changed = |(name, _): &NamedResource| {
        names::is_at_egress(name) && (clusters.has(name) || clusters.is_in_flight(name))
    };
    if !session.is_listening() {
        return;
    }

    pending.retain(|(name, _)| !session.has_stale_handshakes(name));
    if pending.iter().any(is_changed) && !are_listeners_warm(session) {
        pending.retain(|cluster| !is_changed(cluster));
    }
}

/// Keeps the endpoints of a cluster that is changing to mTLS as they are, until the client has acknowledged it.
///
/// The new ones include the ingresses of other zones. Envoy would also give those to the plaintext cluster, which stays
/// active while the updated cluster warms. Warming requires an EDS response, so the previous endpoints are sent again.
fn hold_endpoints_until_mtls(session: &Session, pending: &mut Vec<NamedResource>) {
    let clusters = session.subscription(ResourceType::Cluster);
    let endpoints = session.subscription(ResourceType::Endpoints);
    let is_gaining_mtls = |name: &str| {
        let Some(desired) = clusters.table().get(name) else { return false };
        desired.refs().has_mtls
            && clusters.table().acked_content(name).is_some_and(|current| !current.refs().has_mtls)
            && !clusters.has_rejected(name, desired.version())
    };

    pending.retain_mut(|(name, encoded)| {
        if is_gaining_mtls(name)
            && let Some(previous) = endpoints.table().acked_content(name)
        {
            *encoded = previous.clone();
            return endpoints.is_marked_for_resend(name);
        }
        true
    });
}

/// Returns whether the client has accepted or rejected every resource of a type that can be sent.
fn is_settled(session: &Session, kind: ResourceType) -> bool {
    let client = session.subscription(kind);
    !client.awaits_ack()
        && client.is_settled(|encoded| readiness(session, encoded) == Readiness::Blocked)
}

/// Returns whether the client has all desired resources and no other listeners.
pub(super) fn is_synced(session: &Session) -> bool {
    let subscribed = session.subscription(ResourceType::Cluster).is_subscribed()
        && session.subscription(ResourceType::Listener).is_subscribed();
    let has_all = |kind: ResourceType| {
        let subscription = session.subscription(kind);
        let exact = kind == ResourceType::Listener;
        !subscription.awaits_ack() && subscription.has_all(exact)
    };
    subscribed && ResourceType::ALL.into_iter().all(has_all)
}

/// Returns whether a listener that disconnects callers must wait for the rules that deny them.
/// Otherwise they could reconnect in between.
fn awaits_rules(session: &Session, (name, listener): &NamedResource) -> bool {
    let is_outdated = |kind: ResourceType, name: &Arc<str>| {
        let client = session.subscription(kind);
        client.table().get(name).is_some_and(|rules| {
            let is_acked = client.has_version(name, rules.version()) && !client.awaits_ack();
            !is_acked
                && !client.has_rejected(name, rules.version())
                && readiness(session, rules) != Readiness::Blocked
        })
    };
    let (current, refs) =
        (session.subscription(ResourceType::Listener).version(name), listener.refs());
    current.is_some_and(|current| chains::revokes_access(current, listener.version()))
        && (refs.routes.iter().any(|name| is_outdated(ResourceType::Route, name))
            || refs.filters.iter().any(|name| is_outdated(ResourceType::Filter, name)))
}

fn readiness(session: &Session, encoded: &Encoded) -> Readiness {
    let refs = encoded.refs();
    if refs.clusters.is_empty() && refs.routes.is_empty() && refs.filters.is_empty() {
        return Readiness::Ready;
    }
    let clusters = session.subscription(ResourceType::Cluster);
    let endpoints = session.subscription(ResourceType::Endpoints);
    let secrets = session.subscription(ResourceType::Secret);
    let mut readiness = Readiness::Ready;
    let is_listening = !session.subscription(ResourceType::Listener).awaits_first();
    for name in &refs.clusters {
        if session.resumed_moves.contains(name) {
            return Readiness::Waiting;
        }

        // An egress has one listener for all meshes, and one's external service must not delay another's
        // denial. That cluster keeps its name, so only a new service can be without it.
        if is_listening && names::is_at_egress(name) {
            continue;
        }

        let known = clusters.has(name);
        let rejected =
            || clusters.table().get(name).is_none_or(|c| clusters.has_rejected(name, c.version()));
        if (!known || clusters.early_version(name).is_some()) && rejected() {
            return Readiness::Blocked;
        }
        // Rejected endpoints leave the cluster in place, so they do not block its users.
        let warm = endpoints.table().get(name).is_none_or(|encoded| {
            endpoints.has(name) || endpoints.has_rejected(name, encoded.version())
        });
        if !known || !warm {
            readiness = Readiness::Waiting;
        }
    }
    // One mesh's changing CAs must not delay the others at an egress.
    let is_at_egress = refs.clusters.iter().any(|name| names::is_at_egress(name));
    let secrets_pending = !is_at_egress
        && (secrets.in_flight().next().is_some() || secrets.pending().next().is_some());
    if secrets_pending { Readiness::Waiting } else { readiness }
}

/// Returns the obsolete resources that are safe to remove. Envoy drops unused endpoints, routes and
/// secrets automatically, routes only after their connections drain.
pub(super) fn stale(session: &Session, kind: ResourceType) -> Vec<Arc<str>> {
    if !matches!(kind, ResourceType::Listener | ResourceType::Cluster | ResourceType::Hostname) {
        return Vec::new();
    }
    let mut stale = session.subscription(kind).stale();
    if kind == ResourceType::Cluster && !stale.is_empty() {
        match used_clusters(session) {
            Some(used) => stale.retain(|name| !used.contains(name)),
            None => stale.clear(),
        }
    }
    stale
}

/// Returns the clusters that the client's listeners, routes and filters refer to, or `None` if any
/// of those is unknown.
fn used_clusters(session: &Session) -> Option<BTreeSet<Arc<str>>> {
    let (listeners, routes) =
        (session.subscription(ResourceType::Listener), session.subscription(ResourceType::Route));
    let filters = session.subscription(ResourceType::Filter);
    if !listeners.is_subscribed() {
        return None;
    }
    let mut used = BTreeSet::new();
    for encoded in listeners.client_resources() {
        let refs = encoded?.refs();
        if refs.routes.iter().any(|route| !routes.has(route))
            || refs.filters.iter().any(|filter| !filters.has(filter))
        {
            return None;
        }
        used.extend(refs.clusters.iter().cloned());
    }
    for encoded in routes.client_resources().chain(filters.client_resources()) {
        used.extend(encoded?.refs().clusters.iter().cloned());
    }
    for (_, encoded) in listeners.in_flight().chain(routes.in_flight()).chain(filters.in_flight()) {
        used.extend(encoded.refs().clusters.iter().cloned());
    }
    Some(used)
}

/// Takes as many resources as fit in one response, but at least one.
fn take_batch(resources: impl Iterator<Item = NamedResource>) -> Vec<NamedResource> {
    let mut bytes = 0;
    let fits = |(_, encoded): &NamedResource| {
        let fits = bytes == 0 || bytes + encoded.size() <= MAX_RESPONSE_BYTES;
        bytes += encoded.size();
        fits
    };
    resources.take_while(fits).collect()
}
