//! Warnings about a change: newly denied calls, excluded proxies and selectors that match nothing.
//! The change may be intentional, so these are not violations.

mod calls;
mod effect;
mod names;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use higuma_policy::services::{ExternalService, MultiZoneService};

use crate::spec::{Dataplane, Mesh, MeshServicesMode, MtlsMode};
use crate::{Key, Kind, Snapshot, labels};

pub use effect::unenforced_permissions;

/// Maximum number of warnings per category.
const MAX_LINES: usize = 10;

/// Returns the warnings for a change from `before` to `after` that puts the `written` resources.
pub fn change_warnings(before: &Snapshot, after: &Snapshot, written: &[Key]) -> Vec<String> {
    warnings(before, after, written, true)
}

/// Like [`change_warnings`], for a caller that lists the denied calls itself.
pub fn plan_warnings(before: &Snapshot, after: &Snapshot, written: &[Key]) -> Vec<String> {
    warnings(before, after, written, false)
}

fn warnings(
    before: &Snapshot,
    after: &Snapshot,
    written: &[Key],
    lists_calls: bool,
) -> Vec<String> {
    let affects_access = |key: &&Key| {
        matches!(
            key.kind(),
            Kind::Mesh | Kind::MeshIdentity | Kind::TrafficPermission | Kind::MeshTrafficPermission
        )
    };
    // Use the delta, because deletions also affect access.
    let changed = after.since(before);
    let mesh = |key: &Key| match key.kind() {
        Kind::Mesh => key.name().to_owned(),
        _ => key.mesh().to_owned(),
    };
    let meshes: BTreeSet<String> = changed.keys().filter(affects_access).map(mesh).collect();
    let (mut lines, mut budget) = (Vec::new(), calls::MAX_EVALUATIONS);
    for mesh in &meshes {
        lines.extend(mtls_warning(before, after, mesh));
        lines.extend(services_mode_warning(before, after, mesh));
        append_truncated(&mut lines, excluded_proxies(before, after, mesh));
        let denied = lists_calls.then(|| calls::newly_denied(before, after, mesh, &mut budget));
        let denied = denied.unwrap_or_default();
        let pairs = denied.pairs.iter();
        let pairs = pairs.map(|(from, to)| format!("now denied in mesh {mesh}: {from} → {to}"));
        append_truncated(&mut lines, pairs.collect());
        append_truncated(&mut lines, denied.overlaps.into_iter().collect());
        lines.extend(effect::mixed_forms(after, mesh));
        if denied.truncated {
            lines.push(format!(
                "mesh {mesh} is too large to analyze completely; other calls may also be \
                 denied"
            ));
        }
    }
    let (mut inventory, mut names) = (BTreeMap::new(), names::MAX_REFERENCES);
    let policies = written.iter().filter(|key| names::references_proxies(key.kind()));
    for policy in policies.filter_map(|key| after.get(key)) {
        let mesh = policy.key.mesh();
        let inventory =
            inventory.entry(mesh).or_insert_with(|| names::Inventory::from_snapshot(after, mesh));
        append_truncated(&mut lines, inventory.check_policy(policy, &mut names));
    }
    for warnings in effect::policy_warnings(after, written) {
        append_truncated(&mut lines, warnings);
    }

    let services = written.iter().filter(|key| key.kind() == Kind::MeshMultiZoneService);
    let open = services.take(MAX_LINES).filter_map(|key| open_selector_warning(after, key));
    lines.extend(open);

    let externals = || changed.keys().filter(|key| key.kind() == Kind::ExternalService);
    let withdrawn = externals().filter_map(|key| withdrawn_name_warning(before, after, key));
    lines.extend(withdrawn.take(MAX_LINES));
    let deleted = externals().filter(|key| after.get(key).is_none()).take(MAX_LINES);
    lines.extend(deleted.filter_map(|key| intercepted_server_warning(before, after, key)));
    let has_lost_host = |key: &&Key| {
        let host = intercepted_host(before, key);
        host.is_some() && host != intercepted_host(after, key)
    };
    let lost_hosts = externals().filter(has_lost_host).take(MAX_LINES);
    lines.extend(lost_hosts.filter_map(|key| expiring_vip_warning(before, after, key)));

    // Deleting a Zone also deletes the global's copies of its proxies.
    if changed.keys().all(|key| key.kind() != Kind::Zone) {
        let connected = changed.keys().filter(|key| before.connected_proxy(key).is_some());
        lines.extend(connected.take(MAX_LINES).map(|key| connected_proxy_warning(after, key)));
    }

    let zones = changed.keys().filter(|key| key.kind() == Kind::Zone);
    lines.extend(zones.filter_map(|key| lifted_restriction_warning(before, after, key)));
    lines
}

/// Warns that a connected proxy restores its resource after a deletion, or a change of its services.
fn connected_proxy_warning(after: &Snapshot, key: &Key) -> String {
    let outcome = if after.get(key).is_some() {
        "undoes this change if its credential covers these services"
    } else {
        "will register again"
    };
    format!("the proxy of {key} is connected, and {outcome}: stop it, or revoke its credential")
}

/// Warns about deleting a service whose outbounds also carry the calls to its server's own address. Those drain without
/// endpoints, whereas the server is otherwise still reachable through passthrough.
fn intercepted_server_warning(before: &Snapshot, after: &Snapshot, key: &Key) -> Option<String> {
    let external = before.get(key)?.decode::<ExternalService>().ok()?;
    if !external.intercepts_address() {
        return None;
    }

    let mut has_transparent_proxy = false;
    for resource in after.in_mesh(Kind::Dataplane, key.mesh()) {
        let Ok(dataplane) = resource.decode::<Dataplane>() else { continue };
        if dataplane.services().any(|service| service == external.service()) {
            return None;
        }
        has_transparent_proxy |= dataplane.networking.transparent().is_some();
    }

    has_transparent_proxy.then(|| {
        format!(
            "deleting {key} can fail one call on each connection to its server's own address; if \
             applications still call that, first set networking.disableHostDNSEntry and wait 30 s"
        )
    })
}

/// Warns that `disableHostDNSEntry` changes the calls of every transparent proxy to a server's own address.
fn withdrawn_name_warning(before: &Snapshot, after: &Snapshot, key: &Key) -> Option<String> {
    let old = before.get(key)?.decode::<ExternalService>().ok()?;
    let new = after.get(key)?.decode::<ExternalService>().ok()?;
    if !old.intercepts_address() || new.intercepts_address() {
        return None;
    }

    let effect = if old.servers().tls.is_some() {
        "are no longer encrypted by it"
    } else {
        "now follow the passthrough settings"
    };
    Some(format!(
        "calls to the own address of {key} through any transparent proxy {effect}: first change \
         those applications to {}.mesh",
        old.service()
    ))
}

/// Returns the host name that an ExternalService makes transparent proxies resolve to a VIP.
fn intercepted_host(state: &Snapshot, key: &Key) -> Option<String> {
    let external = state.get(key)?.decode::<ExternalService>().ok()?;
    let host = external.servers().endpoints.pop()?.address;
    let is_name = host.parse::<IpAddr>().is_err();
    (is_name && external.intercepts_address()).then_some(host)
}

/// Warns that a server's host name loses its VIP, which a client that never resolves it again goes on calling.
fn expiring_vip_warning(before: &Snapshot, after: &Snapshot, key: &Key) -> Option<String> {
    let host = intercepted_host(before, key)?;
    for other in after.in_mesh(Kind::ExternalService, key.mesh()) {
        if intercepted_host(after, &other.key).as_ref() == Some(&host) {
            return None;
        }
    }

    let mut proxies = after.in_mesh(Kind::Dataplane, key.mesh());
    let has_transparent_proxy = proxies.any(|proxy| {
        let dataplane = proxy.decode::<Dataplane>();
        dataplane.is_ok_and(|dataplane| dataplane.networking.transparent().is_some())
    });
    has_transparent_proxy.then(|| {
        format!(
            "{host} no longer resolves to a VIP, and calls to that VIP fail in an hour, or as soon \
             as they need mTLS: reload the applications that resolve names only once, as nginx does"
        )
    })
}

/// Warns if a zone that was limited to some meshes no longer is.
fn lifted_restriction_warning(before: &Snapshot, after: &Snapshot, key: &Key) -> Option<String> {
    let zone = key.name();
    let was_limited = !before.zone(zone).meshes.is_empty();
    let is_unlimited = after.get(key).is_some() && after.zone(zone).meshes.is_empty();
    (was_limited && is_unlimited)
        .then(|| format!("zone {zone} may now serve all meshes, and gets a CA for each"))
}

/// Warns about a MeshMultiZoneService that a Service of any Kubernetes namespace can join.
fn open_selector_warning(state: &Snapshot, key: &Key) -> Option<String> {
    let service = state.get(key)?.decode::<MultiZoneService>().ok()?;
    if service.labels().contains_key(labels::NAMESPACE) {
        return None;
    }

    let mut services = state.in_mesh(Kind::MeshService, key.mesh());
    services.find(|service| service.tenant_namespace().is_some())?;
    Some(format!(
        "{key} selects MeshServices of all namespaces, so any tenant can receive its calls: add {} \
         to its matchLabels",
        labels::NAMESPACE
    ))
}

/// Returns a warning for each service, tag or proxy that a mesh's policies refer to and that does not
/// exist, and whether all references were checked.
pub fn unmatched_references(state: &Snapshot, mesh: &str) -> (Vec<String>, bool) {
    let (inventory, mut budget) =
        (names::Inventory::from_snapshot(state, mesh), 4 * names::MAX_REFERENCES);
    let kinds = Kind::ALL.into_iter().filter(|kind| names::references_proxies(*kind));
    let policies = kinds.flat_map(|kind| state.in_mesh(kind, mesh));
    let lines = policies.flat_map(|policy| inventory.check_policy(policy, &mut budget)).collect();
    (lines, budget > 0)
}

fn append_truncated(lines: &mut Vec<String>, mut more: Vec<String>) {
    let omitted = more.len().saturating_sub(MAX_LINES);
    more.truncate(MAX_LINES);
    lines.append(&mut more);
    if omitted > 0 {
        lines.push(format!("… and {omitted} more"));
    }
}

/// Warns about existing proxies that violate the mesh's new constraints.
fn excluded_proxies(before: &Snapshot, after: &Snapshot, mesh: &str) -> Vec<String> {
    let constraints =
        |state: &Snapshot| state.get(&Key::mesh_resource(mesh))?.decode::<Mesh>().ok()?.constraints;
    let Some(updated) =
        constraints(after).filter(|updated| constraints(before).as_ref() != Some(updated))
    else {
        return Vec::new();
    };
    let excluded = after.in_mesh(Kind::Dataplane, mesh).filter_map(|proxy| {
        let (_, reason) = updated.violation(&proxy.decode().ok()?)?;
        let name = proxy.display_name();
        Some(format!("proxy {name} in mesh {mesh} will be rejected when it restarts: {reason}"))
    });
    excluded.collect()
}

/// Warns about a `meshServices.mode` that takes host names away from transparent proxies.
fn services_mode_warning(before: &Snapshot, after: &Snapshot, mesh: &str) -> Option<String> {
    let mode = |state: &Snapshot| {
        Some(state.get(&Key::mesh_resource(mesh))?.decode::<Mesh>().ok()?.services_mode())
    };
    let (old, new) = mode(before).zip(mode(after)).filter(|(old, new)| old != new)?;
    let proxies = after.in_mesh(Kind::Dataplane, mesh).filter_map(|proxy| proxy.decode().ok());
    let settings = proxies.filter_map(|proxy: Dataplane| proxy.networking.transparent().cloned());
    let count = |has_backends: bool| {
        let unlisted = settings.filter(|settings| settings.reachable_services.is_empty());
        let count = unlisted.filter(|s| s.reachable_backends.is_some() == has_backends).count();
        Some(count).filter(|count| *count > 0)
    };
    let effect = match new {
        MeshServicesMode::Disabled => {
            let mut services = after.in_mesh(Kind::MeshService, mesh);
            services.find(|service| service.is_generated())?;
            "its generated MeshServices and their host names are deleted in one hour".to_owned()
        }
        MeshServicesMode::ReachableBackends if old != MeshServicesMode::Disabled => format!(
            "{} proxies without reachableBackends can no longer call MeshServices by name",
            count(false)?
        ),
        MeshServicesMode::Exclusive => format!(
            "{} proxies with reachableBackends can no longer call .mesh names, unless they list \
             them in reachableServices",
            count(true)?
        ),
        _ => return None,
    };
    Some(format!("mesh {mesh} switches meshServices.mode to {new:?}: {effect}"))
}

/// Warns about disabling mTLS, or enabling it without going through PERMISSIVE mode.
fn mtls_warning(before: &Snapshot, after: &Snapshot, mesh: &str) -> Option<String> {
    let mode = |state: &Snapshot| Some(state.mtls_target(mesh)?.mode());
    // A mesh without proxies has no traffic to break.
    after.in_mesh(Kind::Dataplane, mesh).next()?;
    match (mode(before)?, mode(after)?) {
        (None, Some(MtlsMode::Strict)) => Some(format!(
            "mesh {mesh} switches from plaintext to strict mTLS in one step, which blocks \
             clients without a proxy. Set mode: PERMISSIVE first to keep them working"
        )),
        (Some(MtlsMode::Strict), None) => Some(format!(
            "mesh {mesh} switches from strict mTLS to plaintext in one step, but cross-zone \
             traffic requires mTLS. Set mode: PERMISSIVE first to see what still depends on \
             it"
        )),
        (Some(_), None) => Some(format!(
            "services of mesh {mesh} in other zones become unreachable, because cross-zone \
             traffic requires mTLS"
        )),
        _ => None,
    }
}
