//! The available services that this zone publishes through its ingresses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_model::spec::{AvailableService, SERVICE_TAG, Tags, ZONE_TAG};
use higuma_model::{MAX_AVAILABLE_SERVICES_BYTES, Metric, QuotaScope, fair_order, labels};
use higuma_policy::services::ServiceId;

use super::affected::ServiceKey;
use super::service::MAX_PORTS;
use super::{Ingress, World};

/// Maximum number of published tag sets, equal to the length limit for lists.
const MAX_TAG_SETS: usize = 16_384;

/// JSON overhead per tag and per tag set.
const TAG_OVERHEAD_BYTES: usize = 6;
const SET_OVERHEAD_BYTES: usize = 72;

/// Services within this many bytes count as equally large. Among those, published entries are kept.
const QUANTUM_BYTES: usize = 4 << 10;

/// What a namespace publishes beyond this is truncated first.
const NAMESPACE_SHARE_BYTES: usize = MAX_AVAILABLE_SERVICES_BYTES / 6;

/// Ready instances by mesh and full tag set, in that order. Silent instances are not counted: other zones try
/// a set with a count of 0 last.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AvailableServices {
    pub services: Vec<AvailableService>,
    /// Number of tag sets that do not fit in a ZoneIngress and are invisible to other zones.
    pub omitted: usize,
}

type Sets = BTreeMap<(Arc<str>, Arc<Tags>), u32>;

/// Returns the services to publish in the zone's ingresses. If they exceed the resource size limit,
/// the largest services of the largest meshes are truncated first.
pub fn available_services(world: &World) -> AvailableServices {
    let mut sets = Sets::new();
    // Cross-zone traffic requires mTLS, so it must stop before proxies stop accepting mTLS.
    for (mesh, mesh_world) in world.meshes.iter().filter(|(_, mesh)| mesh.mtls.sends_tls) {
        for service in mesh_world.services().filter(|service| service.is_tag()) {
            for (tags, count) in &service.members.sets {
                // Withdrawing an unready instance would send other zones back to the external server that it has replaced.
                let is_offered = count.ready > 0 || service.facts.has_taken_over(tags);
                // An external service without a zone tag is called through each zone's own egress.
                if is_offered && tags.contains_key(ZONE_TAG) && tags.is_well_formed() {
                    let instances = sets.entry((mesh.clone(), tags.clone())).or_default();
                    *instances += count.ready - count.silent;
                }
            }
        }
    }
    let published = published_counts(world);
    for ((mesh, tags), instances) in &mut sets {
        if let Some(published) = published.get(&(&**mesh, &**tags)) {
            *instances = with_hysteresis(*published, *instances);
        }
    }
    let omitted = if count_fitting(world, sets.keys()) < sets.len() {
        truncate(world, &mut sets, &published)
    } else {
        0
    };
    let services = sets.into_iter().map(|((mesh, tags), instances)| {
        let (ports, callers) = details(world, &mesh, &tags);
        AvailableService {
            tags: Tags::clone(&tags),
            instances,
            mesh: mesh.to_string(),
            ports,
            callers,
        }
    });
    AvailableServices { services: services.collect(), omitted }
}

/// Returns the ports and callers to publish for the service with these tags.
fn details(world: &World, mesh: &str, tags: &Tags) -> (Vec<u16>, Vec<String>) {
    let (Some(mesh), Some(service)) = (world.mesh(mesh), tags.get(SERVICE_TAG)) else {
        return Default::default();
    };

    // Other zones recognize external servers by their lack of ports. A Dataplane can have the same tags.
    let is_external = mesh.facts(service).is_some_and(|facts| facts.is_external_set(tags));
    let members = mesh.members.get(service.as_str()).filter(|_| !is_external);
    let ports = members.into_iter().flat_map(|all| all.ports.keys());
    let callers = mesh.callers.get(service.as_str()).into_iter().flat_map(|all| &all.published);
    (ports.take(MAX_PORTS).copied().collect(), callers.cloned().collect())
}

/// The currently published instance counts, by mesh and tags.
type PublishedCounts<'a> = BTreeMap<(&'a str, &'a Tags), u32>;

fn published_counts(world: &World) -> PublishedCounts<'_> {
    let local = world.ingresses.values().filter(|ingress| ingress.zone == world.zone);
    let sets = local.flat_map(|ingress| &ingress.spec.available_services);
    sets.map(|set| ((&*set.mesh, &set.tags), set.instances)).collect()
}

/// Keeps the published count while it is within 25%. Every change is sent to all other zones, which
/// use the count as a weight.
fn with_hysteresis(published: u32, current: u32) -> u32 {
    let is_near = current > 0 && published.abs_diff(current) <= published / 4;
    if is_near { published } else { current }
}

/// Returns how many leading tag sets fit in a ZoneIngress.
fn count_fitting<'a>(
    world: &World,
    sets: impl Iterator<Item = &'a (Arc<str>, Arc<Tags>)>,
) -> usize {
    // The global admits one ingress at a time, while the others still have the previous list.
    let quota = world.quotas().limit(QuotaScope::Zone, &world.zone, Metric::Services);
    let max_services = quota.unwrap_or(u64::MAX).div_ceil(2);

    let mut bytes = 0;
    let mut services = BTreeSet::new();
    let fits = |&(mesh, tags): &&'a (Arc<str>, Arc<Tags>)| {
        bytes += size(world, mesh, tags);
        services.insert((mesh, tags.get(SERVICE_TAG)));
        bytes <= MAX_AVAILABLE_SERVICES_BYTES && services.len() as u64 <= max_services
    };
    sets.take(MAX_TAG_SETS).take_while(fits).count()
}

fn size(world: &World, mesh: &str, tags: &Tags) -> usize {
    let (ports, callers) = details(world, mesh, tags);
    let items = callers.iter().map(String::len).chain(ports.iter().map(|_| 0));
    let details: usize = items.map(|bytes| bytes + TAG_OVERHEAD_BYTES).sum();
    let min_bytes = tags.len() * AvailableService::MIN_TAG_BYTES;
    let tags = tags.iter().map(|(key, value)| key.len() + value.len() + TAG_OVERHEAD_BYTES);
    min_bytes.max(mesh.len() + tags.sum::<usize>() + details + SET_OVERHEAD_BYTES)
}

/// Removes the tag sets that do not fit and returns their number.
fn truncate(world: &World, sets: &mut Sets, published: &PublishedCounts<'_>) -> usize {
    let mut all: Vec<_> = sets.keys().cloned().collect();
    all.sort_by_key(|(mesh, tags)| !published.contains_key(&(&**mesh, &**tags)));
    let all = fair_order(all, QUANTUM_BYTES, |(mesh, tags)| {
        ((mesh.clone(), tags.get(SERVICE_TAG).cloned()), size(world, mesh, tags))
    });
    let mut all =
        fair_order(all, QUANTUM_BYTES, |(mesh, tags)| (mesh.clone(), size(world, mesh, tags)));

    // A namespace can join every mesh, and must not get the share of each.
    let of_pods = sets_of_pods(world);
    let mut by_namespace = BTreeMap::<String, usize>::new();
    let excess = Vec::from_iter(all.extract_if(.., |(mesh, tags)| {
        let namespace =
            tags.get(labels::NAMESPACE).filter(|_| of_pods.contains(&Arc::as_ptr(tags)));
        let Some(namespace) = namespace else { return false };
        let bytes = by_namespace.entry(namespace.clone()).or_default();
        *bytes += size(world, mesh, tags);
        *bytes > NAMESPACE_SHARE_BYTES
    }));
    all.extend(excess);

    let dropped = all.split_off(count_fitting(world, all.iter()));
    dropped.iter().for_each(|set| {
        sets.remove(set);
    });
    dropped.len()
}

/// Returns the tag sets that pods have. In any other, the writers of a mesh can name any namespace.
fn sets_of_pods(world: &World) -> BTreeSet<*const Tags> {
    let mut sets = BTreeSet::new();
    for mesh in world.meshes.values() {
        for instance in mesh.services().flat_map(|service| service.members.instances.values()) {
            let dataplane = mesh.labels.get(&instance.dataplane);
            if dataplane.is_some_and(|dataplane| dataplane.labels.contains_key(labels::POD_UID)) {
                sets.insert(Arc::as_ptr(&instance.tags));
            }
        }
    }
    sets
}

/// Returns the tag sets of an ingress, by the mesh and name of their service.
pub(super) fn ingress_services(ingress: &Ingress) -> BTreeMap<ServiceKey, Vec<&AvailableService>> {
    let mut services = BTreeMap::<ServiceKey, Vec<_>>::new();
    // An earlier version may have stored any tags.
    for set in ingress.spec.available_services.iter().filter(|set| set.tags.is_well_formed()) {
        // Another zone must not be able to add endpoints to a MeshService of this one.
        let tag = set.tags.get(SERVICE_TAG).filter(|tag| ServiceId::parse(tag).is_none());
        if let Some(service) = tag {
            let key = (set.mesh.as_str().into(), service.as_str().into());
            services.entry(key).or_default().push(set);
        }
    }
    services
}

#[cfg(test)]
mod tests {
    use higuma_model::testing::{dataplane, mesh, snapshot, zone_ingress};
    use higuma_model::{Loopback, Owner, Resource};

    use super::*;

    const LONG: &str = "kilobyte";

    /// Returns a Dataplane with 1 KB of tags.
    fn proxy(service: &str, version: u64) -> Resource {
        let mut proxy = dataplane(service).tag("kuma.io/service", service);
        for key in ["a", "b", "c", "d"] {
            proxy = proxy.tag(key, &LONG.repeat(31));
        }
        proxy.inbound(80).resource(Owner::zone("east"), version)
    }

    #[test]
    fn republishes_count_only_after_large_change() {
        for (published, current, expected) in
            [(1, 2, 2), (3, 4, 4), (4, 5, 4), (4, 3, 4), (4, 6, 6), (100, 125, 100), (8, 0, 0)]
        {
            assert_eq!(with_hysteresis(published, current), expected, "{published} and {current}");
        }
    }

    #[test]
    fn truncation_keeps_published_services() {
        let mut state = snapshot([mesh("default").mtls("ca").resource(Owner::Global, 1)]);
        for i in 500..1000 {
            state.put(Arc::new(proxy(&format!("s-{i:03}"), 2)));
        }
        let all = available_services(&World::new("east", Loopback::Denied, &state));
        assert_eq!((all.services.len(), all.omitted), (500, 0));
        let mut ingress = zone_ingress("east-1").zone("east");
        for set in &all.services {
            let tags: Vec<_> = set.tags.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
            ingress = ingress.available(&set.mesh, &tags, set.instances);
        }
        state.put(Arc::new(ingress.resource(Owner::zone("east"), 3)));

        // These sort first, and not all of them fit.
        for i in 0..500 {
            state.put(Arc::new(proxy(&format!("s-{i:03}"), 4)));
        }
        let truncated = available_services(&World::new("east", Loopback::Denied, &state));
        assert_eq!(truncated.services.len() + truncated.omitted, 1000);
        assert!(all.services.iter().all(|set| truncated.services.contains(set)));
        let bytes = serde_json::to_string(&truncated.services).unwrap().len();
        assert!(
            bytes <= MAX_AVAILABLE_SERVICES_BYTES && bytes > MAX_AVAILABLE_SERVICES_BYTES / 10 * 9,
            "{bytes}"
        );
    }

    #[test]
    fn only_pods_use_the_share_of_their_namespace() {
        let published = |label: &str| {
            let meshes = ["default", "other"].map(|name| mesh(name).mtls("ca"));
            let mut state = snapshot(meshes.map(|mesh| mesh.resource(Owner::Global, 1)));
            for number in 0..1000 {
                state.put(Arc::new(proxy(&format!("s-{number}"), 2)));
            }
            for number in 0..500 {
                let name = format!("api-{number}");
                let api = dataplane(&name).mesh("other").tag(SERVICE_TAG, &name);
                let api = api.tag("a", &LONG.repeat(31));
                let mut api = api.inbound(80).resource(Owner::zone("east"), 2);
                api.labels.insert(labels::NAMESPACE.to_owned(), "shop".to_owned());
                api.labels.insert(label.to_owned(), name);
                state.put(Arc::new(api));
            }

            let available = available_services(&World::new("east", Loopback::Denied, &state));
            available.services.iter().filter(|set| set.mesh == "other").count()
        };
        assert_eq!(published("app"), 500);
        assert!(published(labels::POD_UID) < 400);
    }

    #[test]
    fn large_service_or_mesh_does_not_displace_others() {
        for other_mesh in ["default", "other"] {
            let meshes = ["default", "other"].map(|name| mesh(name).mtls("ca"));
            let mut state = snapshot(meshes.map(|mesh| mesh.resource(Owner::Global, 1)));
            for i in 0..250 {
                let name = format!("aaa-{i}");
                let service = if other_mesh == "default" { "aaa" } else { name.as_str() };
                let mut large = dataplane(&name).tag(SERVICE_TAG, service);
                for tag in 0..14 {
                    large = large.tag(&format!("a{tag}"), &format!("{i:0245}"));
                }
                state.put(Arc::new(large.inbound(80).resource(Owner::zone("east"), 2)));
            }
            let web = dataplane("web").mesh(other_mesh).tag(SERVICE_TAG, "web").inbound(80);
            state.put(Arc::new(web.resource(Owner::zone("east"), 3)));
            let available = available_services(&World::new("east", Loopback::Denied, &state));
            assert!(available.omitted > 0);
            assert!(
                available.services.iter().any(|set| set.tags.get(SERVICE_TAG).unwrap() == "web"),
                "{other_mesh}"
            );
        }
    }
}
