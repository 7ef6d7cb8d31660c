//! The cost of one resource, and the accounts that pay it.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};

use higuma_policy::services::{MeshService, MultiZoneService, VirtualOutbound};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{Account, Metric, QuotaScope};
use crate::admission::application_namespace;
use crate::spec::{ClusterService, SERVICE_TAG, Tags};
use crate::{Audience, Author, Key, Kind, Labels, Owner, Resource, labels};

/// What storing and indexing a resource costs besides its content, so that small ones are not free.
const OVERHEAD_BYTES: u64 = 256;

/// Parsing and checking Envoy messages in YAML costs this many times more than other policies.
const PATCH_WEIGHT: u64 = 8;

/// What a resource adds to one account.
#[derive(Debug)]
pub(super) struct Charge {
    pub(super) account: Account,
    pub(super) items: Vec<Item>,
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

/// Returns what a resource adds to its zone, and to its namespace or mesh.
pub(super) fn charges(resource: &Resource) -> Vec<Charge> {
    let account =
        |scope, name: &str| Account { owner: resource.owner.clone(), scope, name: name.into() };

    let mut common = common_items(resource);
    let mut charges = Vec::new();
    if let Owner::Zone(zone) = &resource.owner {
        let account = account(QuotaScope::Zone, zone);
        charges.push(Charge { account, items: [common.clone(), zone_items(resource)].concat() });
    }

    if let Some(namespace) = tenant_namespace(&resource.key, &resource.labels) {
        // A token for one mesh can name any namespace, and must not spend what that has in another.
        let is_vm = resource.key.kind() == Kind::Dataplane
            && !resource.labels.contains_key(labels::POD_UID);
        let name = if is_vm { &format!("{}/{namespace}", resource.key.mesh()) } else { namespace };
        let account = account(QuotaScope::Namespace, name);
        charges.push(Charge { account, items: [common, namespace_items(resource)].concat() });
    } else if resource.key.kind() == Kind::Dataplane {
        let mesh = resource.key.mesh();
        let Networking { inbound, gateway } = parse::<Dataplane>(resource).networking;
        for Tagged { tags, .. } in inbound.into_iter().chain(gateway) {
            let Some(service) = tags.get(SERVICE_TAG) else { continue };
            let account = account(QuotaScope::Service, &format!("{mesh}/{service}"));

            // The first service pays for the storage.
            let mut items = std::mem::take(&mut common);
            items.extend(subsets(mesh, service, &tags));
            charges.push(Charge { account, items });
        }
    } else if let Some(mesh) = resource.key.owning_mesh()
        && is_charged_to_mesh(resource)
    {
        let account = account(QuotaScope::Mesh, mesh);
        charges.push(Charge { account, items: common });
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

/// A proxy's credential need not cover its whole mesh, so neither it nor its generated MeshService counts.
fn is_charged_to_mesh(resource: &Resource) -> bool {
    let kind = resource.key.kind();
    let is_generated = kind == Kind::MeshService && resource.is_generated();
    kind.info().author != Author::ControlPlane && !kind.is_proxy() && !is_generated
}

fn stored_bytes(resource: &Resource) -> u64 {
    resource.size() as u64 + OVERHEAD_BYTES
}

fn common_items(resource: &Resource) -> Vec<Item> {
    let kind = resource.key.kind();
    let mut items = vec![Item::Amount(Metric::Storage, stored_bytes(resource))];
    if kind.info().policy.is_some() {
        let is_patch = matches!(kind, Kind::MeshProxyPatch | Kind::ProxyTemplate);
        let weight = if is_patch { PATCH_WEIGHT } else { 1 };
        items.push(Item::Amount(Metric::Policies, weight * stored_bytes(resource)));
    }

    let ports = match kind {
        Kind::MeshService => resource.decode::<MeshService>().map_or(0, |spec| spec.ports.len()),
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
        for subset in policy.subsets() {
            items.push(Item::distinct(Metric::Subsets, (mesh, subset)));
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
    let mut items = Vec::new();
    if matches!(resource.audience, Audience::AllExcept(_)) {
        items.push(Item::Amount(Metric::Shared, stored_bytes(resource)));
    }

    if resource.key.kind() == Kind::ZoneIngress {
        items.push(Item::Amount(Metric::Ingresses, 1));
        for offer in parse::<Ingress>(resource).available_services {
            items.push(Item::distinct(Metric::Services, (offer.mesh, offer.tags.get(SERVICE_TAG))));
        }
    }
    items
}

fn namespace_items(resource: &Resource) -> Vec<Item> {
    let mesh = resource.key.mesh();
    let mut items = Vec::new();

    if resource.key.kind() == Kind::ClusterService {
        let ports = parse::<ClusterService>(resource).ports.len();
        items.push(Item::Amount(Metric::ServicePorts, ports as u64));
    }

    if resource.key.kind() == Kind::Dataplane {
        for Tagged { tags, .. } in parse::<Dataplane>(resource).networking.inbound {
            let Some(service) = tags.get(SERVICE_TAG) else { continue };
            items.push(Item::distinct(Metric::Services, (mesh, service)));
            items.extend(subsets(mesh, service, &tags));
        }
    }
    items
}

/// Returns the subsets of a service that an inbound belongs to: one for each tag, and one for all.
fn subsets(mesh: &str, service: &str, tags: &Tags) -> impl Iterator<Item = Item> {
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
struct Dataplane {
    networking: Networking,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Networking {
    inbound: Vec<Tagged>,
    gateway: Option<Tagged>,
}

/// An inbound, a gateway, or an entry of `availableServices`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Tagged {
    mesh: String,
    tags: Tags,
}
