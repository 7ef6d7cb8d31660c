//! The cost of one resource, and the accounts that pay it.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};

use higuma_policy::ANY_SERVICE;
use higuma_policy::services::{MeshService, MultiZoneService, VirtualOutbound};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::{Account, Metric, QuotaScope};
use crate::admission::application_namespace;
use crate::policy_scope::zone_copy_key;
use crate::spec::{AvailableService, ClusterService, SERVICE_TAG, Tags};
use crate::{Audience, Author, Key, Kind, Labels, Owner, Resource, labels};

/// What storing and indexing a resource costs besides its content, so that small ones are not free.
const OVERHEAD_BYTES: u64 = 256;

/// A zone's resource costs at least this much. The global publishes all of a backlog in one step.
const MIN_ZONE_BYTES: u64 = 1 << 10;

/// Other zones look up each identity of a MeshService for each of its ports. The first is free, so that a
/// service can always become available.
const IDENTITIES_PER_SUBSET: usize = 3;

/// The global indexes a zone's inbounds to inspect it, and to check a change.
const INBOUND_BYTES: u64 = 2 << 10;

/// An outbound is small, but converting it for KDS takes as long as for this many bytes of other fields.
const OUTBOUND_BYTES: u64 = 256;
/// As many outbounds as ordinary proxies have count only with their size.
const FREE_OUTBOUNDS: usize = 128;

/// A zone keeps the reachable services and backends of a proxy parsed, which takes several times their size.
const REACHABLE_BYTES: u64 = 128;
/// The map of a backend's labels takes this much more, and each label as much as a backend.
const LABEL_MAP_BYTES: u64 = 512;

/// A subset of `*` is one of every service.
const WILDCARD_SUBSET_WEIGHT: usize = 32;

/// A namespace's route can select any subset of another's service, and each is a cluster in the ingresses of all meshes.
const NAMESPACE_SUBSET_WEIGHT: usize = 8;

/// What an identity, a trust or a collector counts as among the policies. Each change of one copies all.
const MESH_SETTING_BYTES: u64 = 8 << 10;

/// Parsing and checking Envoy messages in YAML costs this many times more than other policies.
const PATCH_WEIGHT: u64 = 8;

/// What a resource adds to one account.
#[derive(Debug)]
pub(super) struct Charge {
    pub(super) account: Account,
    pub(super) items: Vec<Item>,
}

impl Charge {
    fn new(resource: &Resource, scope: QuotaScope, name: &str, items: Vec<Item>) -> Self {
        Self { account: Account { owner: resource.owner.clone(), scope, name: name.into() }, items }
    }
}

/// A part of a [`Charge`].
#[derive(Debug, Clone, Copy)]
pub(super) enum Item {
    Amount(Metric, u64),
    /// The hash of something that counts once, however many resources have it.
    Distinct(Metric, u64),
}

impl Item {
    fn distinct(metric: Metric, value: impl Hash) -> Self {
        Self::Distinct(metric, BuildHasherDefault::<DefaultHasher>::default().hash_one(value))
    }
}

/// Returns what a resource adds to each of its accounts, from the widest to the narrowest.
pub(super) fn charges(resource: &Resource) -> Vec<Charge> {
    let mut common = common_items(resource);
    let mut charges = Vec::new();
    if let Owner::Zone(zone) = &resource.owner {
        let items = [common.clone(), zone_items(resource)].concat();
        charges.push(Charge::new(resource, QuotaScope::Zone, zone, items));
    }

    let kind = resource.key.kind();
    if kind == Kind::Dataplane {
        // Only a proxy's own zone enforces these. They would multiply what a zone costs the global.
        if !is_copy(resource) {
            charges.extend(dataplane_charges(resource, common));
        }
    } else if let Some(namespace) = tenant_namespace(&resource.key, &resource.labels) {
        if kind == Kind::ClusterService {
            let ports = parse::<ClusterService>(resource).ports.len();
            common.push(Item::Amount(Metric::ServicePorts, ports as u64));
        }
        charges.push(Charge::new(resource, QuotaScope::Namespace, namespace, common));
    } else if let Some(mesh) = resource.key.owning_mesh()
        && kind.info().author != Author::ControlPlane
    {
        // A proxy's credential need not cover its whole mesh, so it must not use up the quotas of roles.
        let is_generated = kind == Kind::MeshService && resource.is_generated();
        let scope = if is_generated { QuotaScope::Vms } else { QuotaScope::Mesh };
        charges.push(Charge::new(resource, scope, mesh, common));
    }
    charges
}

/// Returns whether a resource has the name that the global gives to its copy.
pub(crate) fn is_copy(resource: &Resource) -> bool {
    let Owner::Zone(zone) = &resource.owner else { return false };
    let key = &resource.key;
    zone_copy_key(&Key::new(key.kind(), key.mesh(), resource.display_name()), zone) == *key
}

fn dataplane_charges(resource: &Resource, mut common: Vec<Item>) -> Vec<Charge> {
    let mesh = resource.key.mesh();
    let networking = parse::<Dataplane>(resource).networking;

    let padding = networking.min_bytes().saturating_sub(stored_bytes(resource));
    common.push(Item::Amount(Metric::Storage, padding));

    let Networking { inbound, gateway, .. } = networking;
    let mut with_services = common.clone();
    for Tagged { tags, .. } in &inbound {
        with_services.push(Item::distinct(Metric::Services, (mesh, tags.get(SERVICE_TAG))));
        with_services.extend(subsets(mesh, tags));
    }

    let mut charges = Vec::new();
    let is_vm = !resource.labels.contains_key(labels::POD_UID);
    if is_vm {
        charges.push(Charge::new(resource, QuotaScope::Vms, mesh, with_services.clone()));
    }

    if let Some(namespace) = resource.labels.get(labels::NAMESPACE) {
        // A token for one mesh can name any namespace, and must not spend what that has in another.
        let name = if is_vm { &format!("{mesh}/{namespace}") } else { namespace };
        charges.push(Charge::new(resource, QuotaScope::Namespace, name, with_services));
        return charges;
    }

    for Tagged { tags, .. } in inbound.iter().chain(&gateway) {
        let Some(service) = tags.get(SERVICE_TAG) else { continue };

        // The first service pays for the storage.
        let mut items = std::mem::take(&mut common);
        items.extend(subsets(mesh, tags));
        charges.push(Charge::new(
            resource,
            QuotaScope::Service,
            &format!("{mesh}/{service}"),
            items,
        ));
    }
    charges
}

/// Returns the namespace whose tenant controls a resource. Users cannot set what this reads.
pub(crate) fn tenant_namespace<'a>(key: &'a Key, labels: &'a Labels) -> Option<&'a str> {
    match key.kind() {
        Kind::Dataplane => labels.get(labels::NAMESPACE).map(String::as_str),
        Kind::ClusterService => Some(key.name().rsplit_once('.')?.1),
        _ => application_namespace(labels),
    }
}

fn stored_bytes(resource: &Resource) -> u64 {
    resource.size() as u64 + OVERHEAD_BYTES
}

fn common_items(resource: &Resource) -> Vec<Item> {
    let kind = resource.key.kind();
    let mut items = vec![Item::Amount(Metric::Storage, stored_bytes(resource))];
    if matches!(resource.audience, Audience::AllExcept(_)) {
        items.push(Item::Amount(Metric::Shared, stored_bytes(resource)));
    }
    if kind.info().policy.is_some() {
        let is_patch = matches!(kind, Kind::MeshProxyPatch | Kind::ProxyTemplate);
        let weight = if is_patch { PATCH_WEIGHT } else { 1 };
        items.push(Item::Amount(Metric::Policies, weight * stored_bytes(resource)));
    }

    if matches!(kind, Kind::MeshIdentity | Kind::MeshTrust | Kind::MeshOpenTelemetryBackend) {
        items.push(Item::Amount(Metric::Policies, MESH_SETTING_BYTES.max(stored_bytes(resource))));
    }
    if kind == Kind::ExternalService {
        items.extend(subsets(resource.key.mesh(), &parse::<Tagged>(resource).tags));
    }

    let ports = match kind {
        Kind::MeshService => {
            let Ok(MeshService { ports, identities, .. }) = resource.decode() else { return items };
            let pairs = ports.len() * identities.len().saturating_sub(1);
            items.push(Item::Amount(Metric::Subsets, (pairs / IDENTITIES_PER_SUBSET) as u64));
            ports.len()
        }
        Kind::MeshMultiZoneService => {
            resource.decode::<MultiZoneService>().map_or(0, |spec| spec.ports.len())
        }
        Kind::MeshExternalService | Kind::ExternalService => 1,
        _ => 0,
    };
    items.push(Item::Amount(Metric::MeshServices, ports as u64));

    // Parsing a policy is slow, and most routes select no tags.
    let may_select_tags = match kind {
        Kind::MeshRetry | Kind::TrafficRoute => true,
        Kind::MeshHTTPRoute | Kind::MeshTCPRoute => {
            resource.spec.json().is_some_and(|json| json.contains("\"tags\""))
        }
        _ => false,
    };
    if may_select_tags && let Ok(Some(policy)) = resource.to_policy() {
        let mesh = resource.key.mesh();
        for tags in policy.omitted_hosts() {
            items.push(Item::distinct(Metric::OmittedHosts, (mesh, tags)));
        }

        let is_from_namespace = tenant_namespace(&resource.key, &resource.labels).is_some();
        for subset in policy.subsets() {
            let weight = if *subset.service == *ANY_SERVICE {
                WILDCARD_SUBSET_WEIGHT
            } else if is_from_namespace {
                NAMESPACE_SUBSET_WEIGHT
            } else {
                1
            };
            for part in 0..weight {
                items.push(Item::distinct(Metric::Subsets, (mesh, subset, part)));
            }
        }
    }

    if kind == Kind::VirtualOutbound
        && let Ok(outbound) = resource.decode::<VirtualOutbound>()
    {
        items.push(Item::Amount(Metric::VirtualOutbounds, outbound.weight()));
    }
    items
}

fn zone_items(resource: &Resource) -> Vec<Item> {
    let mut min_bytes = MIN_ZONE_BYTES;
    if resource.key.kind() == Kind::Dataplane {
        let networking = parse::<Dataplane<IgnoredAny>>(resource).networking;
        min_bytes = min_bytes.max(networking.min_bytes());
    }

    let padding = min_bytes.saturating_sub(stored_bytes(resource));
    let mut items = vec![Item::Amount(Metric::Storage, padding)];
    if resource.key.kind() == Kind::ZoneEgress {
        items.push(Item::Amount(Metric::Egresses, 1));
    }
    if resource.key.kind() == Kind::ZoneIngress {
        items.push(Item::Amount(Metric::Ingresses, 1));

        let offers = parse::<Ingress>(resource).available_services;
        let tags: usize = offers.iter().map(|offer| offer.tags.len()).sum();
        let min_bytes = (tags * AvailableService::MIN_TAG_BYTES) as u64;
        items.push(Item::Amount(Metric::Shared, min_bytes.saturating_sub(stored_bytes(resource))));

        for offer in offers {
            items.push(Item::distinct(Metric::Services, (offer.mesh, offer.tags.get(SERVICE_TAG))));
        }
    }
    items
}

/// Returns the subsets of a service that an inbound belongs to: one for each tag, and one for all.
fn subsets(mesh: &str, tags: &Tags) -> impl Iterator<Item = Item> {
    let service = tags.get(SERVICE_TAG);
    let all = Item::distinct(Metric::Subsets, (mesh, Vec::from_iter(tags.iter())));
    tags.iter().map(move |tag| Item::distinct(Metric::Subsets, (mesh, service, tag))).chain([all])
}

/// Reads only the fields that count, because every write of a proxy is charged.
fn parse<T: DeserializeOwned + Default>(resource: &Resource) -> T {
    let json = resource.spec.json().unwrap_or_default();
    serde_json::from_str(json).unwrap_or_default()
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Ingress {
    available_services: Vec<Tagged>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Dataplane<T: Default = Tagged> {
    networking: Networking<T>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Networking<T: Default> {
    inbound: Vec<T>,
    outbound: Vec<IgnoredAny>,
    gateway: Option<T>,
    transparent_proxying: TransparentProxying,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct TransparentProxying {
    reachable_services: Vec<IgnoredAny>,
    reachable_backends: ReachableBackends,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ReachableBackends {
    refs: Vec<ReachableBackend>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ReachableBackend {
    labels: BTreeMap<String, IgnoredAny>,
}

impl TransparentProxying {
    fn min_bytes(&self) -> u64 {
        let mut bytes = self.reachable_services.len() as u64 * REACHABLE_BYTES;
        for ReachableBackend { labels } in &self.reachable_backends.refs {
            bytes += (1 + labels.len() as u64) * REACHABLE_BYTES;
            if !labels.is_empty() {
                bytes += LABEL_MAP_BYTES;
            }
        }
        bytes
    }
}

impl<T: Default> Networking<T> {
    /// Returns the least `storage` that the Dataplane counts as.
    fn min_bytes(&self) -> u64 {
        let charged_outbounds = self.outbound.len().saturating_sub(FREE_OUTBOUNDS);
        self.inbound.len() as u64 * INBOUND_BYTES
            + charged_outbounds as u64 * OUTBOUND_BYTES
            + self.transparent_proxying.min_bytes()
    }
}

/// An inbound, a gateway, or an entry of `availableServices`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Tagged {
    mesh: String,
    tags: Tags,
}
