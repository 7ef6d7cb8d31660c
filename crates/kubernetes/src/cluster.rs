//! The last known state of a Kubernetes cluster. Clones share structure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use higuma_model::{Kind, Metric, QuotaScope, Resource, Snapshot, quota_remedy};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use crate::desired::GENERATED_KINDS;
use crate::objects::{Manifest, Namespace, ObjectKey, Pod, REPLACED_CLUSTERS, Service, Slice};
use crate::placement::Placement;

/// The objects of one type.
pub(crate) struct Table<T> {
    /// The UID of the cluster that they were listed from. `None` until a list has completed.
    pub(crate) cluster: Option<Arc<str>>,
    pub(crate) items: OrdMap<ObjectKey, Arc<T>>,
    /// The objects that exist, but that their namespace has no room for. What is stored for them is kept.
    /// The values are the IPs of pods and Services.
    pub(crate) omitted: OrdMap<ObjectKey, Vec<IpAddr>>,
}

/// What is known of one object.
pub(crate) enum Entry<T> {
    Absent,
    Omitted { addresses: Vec<IpAddr> },
    Held(T),
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self { cluster: None, items: OrdMap::new(), omitted: OrdMap::new() }
    }
}

impl<T> Clone for Table<T> {
    fn clone(&self) -> Self {
        Self {
            cluster: self.cluster.clone(),
            items: self.items.clone(),
            omitted: self.omitted.clone(),
        }
    }
}

impl<T: PartialEq> Table<T> {
    pub(crate) fn get(&self, namespace: &str, name: &str) -> Option<&T> {
        self.items.get(&(namespace.into(), name.into())).map(Arc::as_ref)
    }

    pub(crate) fn is_omitted(&self, namespace: &str, name: &str) -> bool {
        !self.omitted.is_empty() && self.omitted.contains_key(&(namespace.into(), name.into()))
    }

    /// Returns the name of an omitted object of a namespace, if there is any.
    pub(crate) fn first_omitted(&self, namespace: &str) -> Option<&str> {
        let ((found, name), _) = self.omitted.get_next(&(namespace.into(), "".into()))?;
        (**found == *namespace).then_some(name)
    }

    /// Replaces an object, and returns whether that is a change.
    pub(crate) fn set(&mut self, key: ObjectKey, entry: Entry<T>) -> bool {
        let is_same = match &entry {
            Entry::Absent => !self.items.contains_key(&key) && !self.omitted.contains_key(&key),
            Entry::Omitted { addresses } => self.omitted.get(&key) == Some(addresses),
            Entry::Held(item) => self.items.get(&key).is_some_and(|held| **held == *item),
        };
        if is_same {
            return false;
        }

        self.items.remove(&key);
        self.omitted.remove(&key);
        match entry {
            Entry::Absent => {}
            Entry::Omitted { addresses } => {
                self.omitted.insert(key, addresses);
            }
            Entry::Held(item) => {
                self.items.insert(key, Arc::new(item));
            }
        }
        true
    }

    /// Returns the objects that are omitted either now or in `before`.
    pub(crate) fn changed_omissions<'a>(
        &'a self,
        before: &'a Self,
    ) -> impl Iterator<Item = &'a ObjectKey> {
        before.omitted.diff(&self.omitted).map(|item| match item {
            DiffItem::Add(key, _)
            | DiffItem::Remove(key, _)
            | DiffItem::Update { new: (key, _), .. } => key,
        })
    }

    /// Returns the objects of a namespace whose names start with `prefix`.
    pub(crate) fn find<'a>(
        &'a self,
        namespace: &'a str,
        prefix: String,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a T)> {
        let items = self.items.range((Arc::from(namespace), Arc::from(&*prefix))..);
        let items =
            items.take_while(move |(key, _)| *key.0 == *namespace && key.1.starts_with(&prefix));
        items.map(|(key, item)| (&key.1, &**item))
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self.items.ptr_eq(&other.items)
    }

    /// Returns the objects that differ from `before`, each in its old and its new version.
    fn changes<'a>(
        &'a self,
        before: &'a Self,
    ) -> impl Iterator<Item = (&'a ObjectKey, [Option<&'a T>; 2])> {
        before.items.diff(&self.items).map(|item| match item {
            DiffItem::Add(key, new) => (key, [None, Some(&**new)]),
            DiffItem::Remove(key, old) => (key, [Some(&**old), None]),
            DiffItem::Update { old, new } => (new.0, [Some(&**old.1), Some(&**new.1)]),
        })
    }
}

/// The watched objects of a cluster.
#[derive(Clone, Default)]
pub struct Cluster {
    pub(crate) namespaces: Table<Namespace>,
    pub(crate) pods: Table<Pod>,
    pub(crate) services: Table<Service>,
    pub(crate) slices: Table<Slice>,
    pub(crate) manifests: BTreeMap<Kind, Table<Manifest>>,
    /// The cluster's UID, and the JSON Web Key Set that verifies its service account tokens.
    pub(crate) keys: Option<(Arc<str>, Arc<str>)>,
    /// Whether the API server is unavailable, so that other replicas may know newer objects.
    pub(crate) is_stale: bool,
}

/// A custom resource whose current generation has the condition `Accepted=False`.
#[derive(Debug, PartialEq, Eq)]
pub struct RejectedObject {
    pub kind: Kind,
    /// Empty if the kind is cluster-scoped.
    pub namespace: Arc<str>,
    pub name: Arc<str>,
    /// The start of the condition's message.
    pub reason: String,
}

/// The stored resources whose objects were in another cluster.
#[derive(Debug, PartialEq, Eq)]
pub struct Leftovers {
    pub problem: String,
    pub remedy: String,
}

/// A namespace with sidecar injection whose pods are not all in the mesh, or cannot all join it.
#[derive(Debug, PartialEq, Eq)]
pub struct NamespaceWarning {
    pub name: Arc<str>,
    pub reason: String,
}

impl Cluster {
    /// Returns the namespaces with injection that need more than their quota `services`.
    pub fn oversized_namespaces(&self, placement: &Placement) -> Vec<NamespaceWarning> {
        let mut oversized = Vec::new();
        for ((_, name), namespace) in &self.namespaces.items {
            if !namespace.is_meshed || !placement.is_tenant(name) {
                continue;
            }
            let Some(limit) = placement.quotas.limit(QuotaScope::Namespace, name, Metric::Services)
            else {
                continue;
            };

            let services = self.count_services(name, limit);
            if services > limit {
                let remedy = quota_remedy(QuotaScope::Namespace, name, Metric::Services);
                let reason = format!(
                    "it has more Service ports and workloads without a Service than its quota of \
                     {limit} services, so some pods with sidecars cannot start; {remedy}"
                );
                oversized.push(NamespaceWarning { name: name.clone(), reason });
            }
        }
        oversized
    }

    /// Returns the namespaces with injection that have pods without a sidecar, which started before the namespace had its
    /// label, or while no injector was installed, or which use the host's network.
    pub fn namespaces_with_uninjected_pods(&self, placement: &Placement) -> Vec<NamespaceWarning> {
        let mut warnings = Vec::new();
        for ((_, name), namespace) in &self.namespaces.items {
            if !namespace.is_meshed || !placement.is_tenant(name) {
                continue;
            }

            let mut pods = self.pods.find(name, String::new());
            if let Some((pod_name, _)) = pods.find(|(_, pod)| pod.lacks_sidecar()) {
                let reason = format!(
                    "it has sidecar injection, but pods such as {pod_name} have no sidecar and \
                     accept calls from anyone"
                );
                warnings.push(NamespaceWarning { name: name.clone(), reason });
            }

            let mut pods = self.pods.find(name, String::new());
            if let Some((pod_name, _)) =
                pods.find(|(_, pod)| pod.uses_host_network && pod.expects_sidecar())
            {
                let reason = format!(
                    "pods such as {pod_name} use the host's network and get no sidecar, so strict mTLS \
                     refuses their calls; label them kuma.io/sidecar-injection=disabled to accept that"
                );
                warnings.push(NamespaceWarning { name: name.clone(), reason });
            }
        }
        warnings
    }

    /// Returns how many service tags the pods of a namespace would have in the mesh. It is exact only around `limit`.
    fn count_services(&self, namespace: &str, limit: u64) -> u64 {
        let services = self.services.find(namespace, String::new());
        let services = Vec::from_iter(services.filter(|(_, it)| !it.selector.is_empty()));
        let ports: u64 = services.iter().map(|(_, service)| service.ports.len() as u64).sum();

        let mut workloads = BTreeMap::<&str, &Pod>::new();
        for (_, pod) in self.pods.find(namespace, String::new()) {
            if !pod.uses_host_network {
                workloads.entry(&pod.workload).or_insert(pod);
            }
        }
        if ports > limit || ports + workloads.len() as u64 <= limit {
            return ports;
        }

        let mut count = ports;
        for pod in workloads.into_values() {
            let has_port = |service: &Service| !service.ports.is_empty() && service.selects(pod);
            count += u64::from(!services.iter().any(|(_, service)| has_port(service)));
            if count > limit {
                break;
            }
        }
        count
    }

    /// Returns the first few rejected objects of each kind in each namespace.
    pub fn rejected_objects(&self) -> Vec<RejectedObject> {
        const MAX_PER_NAMESPACE: usize = 8;
        const MAX_REASON_CHARS: usize = 500;

        let mut rejected = Vec::new();
        for (kind, table) in &self.manifests {
            let mut counts = BTreeMap::<&str, usize>::new();
            for ((namespace, name), manifest) in &table.items {
                let Some(reason) = manifest.reported_rejection() else { continue };
                let count = counts.entry(namespace).or_default();
                *count += 1;
                if *count <= MAX_PER_NAMESPACE {
                    rejected.push(RejectedObject {
                        kind: *kind,
                        namespace: namespace.clone(),
                        name: name.clone(),
                        reason: reason.chars().take(MAX_REASON_CHARS).collect(),
                    });
                }
            }
        }
        rejected
    }

    /// Returns whether a stored Mesh came from this cluster, and its object is gone.
    pub(crate) fn has_deleted(&self, mesh: &Resource) -> bool {
        let Some(meshes) = self.manifests.get(&Kind::Mesh) else { return false };
        let name = mesh.key.name();
        let is_imported =
            meshes.cluster.as_ref().is_some_and(|uid| mesh.source_cluster() == Some(uid));
        is_imported && meshes.get("", name).is_none() && !meshes.is_omitted("", name)
    }

    /// Returns the cluster's UID, once everything that describes its pods has been listed from it.
    pub(crate) fn uid(&self) -> Option<&Arc<str>> {
        let others = [&self.namespaces.cluster, &self.services.cluster, &self.slices.cluster];
        self.pods.cluster.as_ref().filter(|_| others.iter().all(|uid| **uid == self.pods.cluster))
    }

    /// Returns whether an administrator has declared that this cluster replaces the one with `uid`.
    pub(crate) fn replaces(&self, uid: &str, placement: &Placement) -> bool {
        let own = self.namespaces.get("", &placement.namespace);
        own.is_some_and(|own| own.replaced_clusters.iter().any(|replaced| replaced == uid))
    }

    /// Describes the resources that still come from another cluster, as after a restore, if there are any.
    pub(crate) fn leftovers(
        &self,
        snapshot: &Snapshot,
        placement: &Placement,
    ) -> Option<Leftovers> {
        const MAX_NAMES: usize = 10;

        let own_uid = self.uid()?;
        let owner = placement.role.owner();
        let mut sources = BTreeSet::new();
        let mut keys = Vec::new();
        for kind in self.manifests.keys().copied().chain(GENERATED_KINDS) {
            for resource in snapshot.of_kind(kind) {
                let Some(source) = resource.source_cluster() else { continue };
                if resource.owner == owner && source != &**own_uid {
                    sources.insert(source);
                    keys.push(&resource.key);
                }
            }
        }
        if keys.is_empty() {
            return None;
        }

        let names = Vec::from_iter(keys.iter().take(MAX_NAMES).map(ToString::to_string));
        let problem = format!(
            "{} resources of another Kubernetes cluster are in effect, including {}",
            keys.len(),
            names.join(", ")
        );
        let remedy = format!(
            "apply every Mesh and the other objects that you need, and delete the rest with \
             `kubectl annotate --overwrite namespace {} {REPLACED_CLUSTERS}={}`",
            placement.namespace,
            Vec::from_iter(sources).join(",")
        );
        Some(Leftovers { problem, remedy })
    }

    /// Returns the cluster IPs of a Service, even if it is omitted.
    pub(crate) fn cluster_ips(&self, namespace: &str, name: &str) -> &[IpAddr] {
        let held = self.services.get(namespace, name).map(|service| &service.addresses);
        let omitted = || self.services.omitted.get(&(namespace.into(), name.into()));
        held.or_else(omitted).map_or(&[], Vec::as_slice)
    }

    /// Returns a pod, if it runs a proxy.
    pub(crate) fn proxy_pod(&self, namespace: &str, name: &str) -> Option<&Pod> {
        self.pods.get(namespace, name).filter(|pod| pod.has_proxy)
    }

    /// Returns the EndpointSlices of a Service.
    pub(crate) fn slices_of<'a>(&'a self, namespace: &'a str, service: &str) -> Vec<&'a Slice> {
        self.slices.find(namespace, format!("{service}/")).map(|(_, slice)| slice).collect()
    }

    /// Returns the namespaces that differ from `before`, or whose Services, EndpointSlices or pods do.
    pub(crate) fn changed_namespaces(&self, before: &Self) -> BTreeSet<Arc<str>> {
        let mut names = BTreeSet::new();
        names.extend(self.namespaces.changes(&before.namespaces).map(|((_, name), _)| name));
        names.extend(self.services.changes(&before.services).map(|((namespace, _), _)| namespace));
        names.extend(self.slices.changes(&before.slices).map(|((namespace, _), _)| namespace));
        names.extend(self.pods.changes(&before.pods).map(|((namespace, _), _)| namespace));
        names.into_iter().cloned().collect()
    }

    /// Returns the primary IP of a pod that runs a proxy, even if it is omitted.
    pub(crate) fn pod_address(&self, namespace: &str, name: &str) -> Option<IpAddr> {
        let held = self.proxy_pod(namespace, name).map(|pod| &pod.addresses);
        let omitted = || self.pods.omitted.get(&(namespace.into(), name.into()));
        held.or_else(omitted)?.first().copied()
    }

    /// Returns whether the namespaces are unchanged, and with them the service names that each may use.
    pub fn has_same_namespaces(&self, before: &Self) -> bool {
        self.uid() == before.uid() && self.namespaces.is_same(&before.namespaces)
    }

    /// Returns the pods whose proxies may be defined differently than in `before`.
    pub(crate) fn changed_pods(&self, before: &Self) -> BTreeSet<ObjectKey> {
        if self.uid() != before.uid() {
            return self.pods.items.keys().chain(before.pods.items.keys()).cloned().collect();
        }
        let mut pods: BTreeSet<_> =
            self.pods.changes(&before.pods).map(|(key, _)| key.clone()).collect();
        let mut whole_namespaces = BTreeSet::new();
        for ((namespace, _), slices) in self.slices.changes(&before.slices) {
            let has_addresses =
                slices.into_iter().flatten().any(|slice| !slice.addresses.is_empty());
            let has_new_ports = matches!(slices, [Some(old), Some(new)] if old.ports != new.ports);
            if has_addresses || has_new_ports {
                whole_namespaces.insert(namespace);
            }

            let states = |name| slices.map(|slice| slice.and_then(|slice| slice.pods.get(name)));
            let names = slices.into_iter().flatten().flat_map(|slice| slice.pods.keys());
            let changed = names.filter(|name| states(*name)[0] != states(*name)[1]);
            pods.extend(changed.map(|name| (namespace.clone(), name.clone())));
        }
        let namespaces = self.namespaces.changes(&before.namespaces).map(|(key, _)| &key.1);
        let services = self.services.changes(&before.services).map(|(key, _)| key);
        let services = services.chain(self.services.changed_omissions(&before.services));
        let services = services.map(|(namespace, _)| namespace);
        whole_namespaces.extend(namespaces.chain(services));
        for namespace in whole_namespaces {
            let all = self.pods.find(namespace, String::new());
            pods.extend(all.map(|(name, _)| (namespace.clone(), name.clone())));
        }
        pods
    }
}
