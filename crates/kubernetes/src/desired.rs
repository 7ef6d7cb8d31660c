//! The resources that a cluster's objects define. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use higuma_model::spec::{ClusterService, Mesh, MeshServicesMode, MeshedPods};
use higuma_model::{
    CLUSTER_KEYS_PREFIX, ClusterVersion, DEFAULT_MESH, Document, Key, Kind, Labels, Resource,
    SYSTEM_NAMESPACES, Snapshot, labels,
};
use serde_json::{Value, json};

use crate::api::{switch, text};
use crate::cluster::Cluster;
use crate::dataplane::{GATEWAY, SERVICE_NAME_TAG, is_reserved};
use crate::meshed::meshed_pods;
use crate::objects::{DISABLE_MTLS, Manifest, ObjectKey, Service};
use crate::placement::Placement;
use crate::unmeshed::{DerivedService, NamespaceView};

/// The namespace of a cluster-scoped object.
const CLUSTER_SCOPE: &str = "";
/// The kinds that users cannot write.
pub(crate) const GENERATED_KINDS: [Kind; 2] = [Kind::ClusterService, Kind::MeshedPods];

/// What one object asks for.
pub(crate) struct Wanted {
    pub(crate) document: Result<Document, String>,
    pub(crate) disables_mtls: bool,
    /// The object that gets the status, if a user wrote the resource.
    pub(crate) manifest: Option<Arc<Manifest>>,
}

/// The kind of a wanted resource, the object that defines it, and whether that is a Service.
pub(crate) type Source = (Kind, ObjectKey, bool);

/// The wanted resources, updated incrementally. An entry is replaced only if its object changes.
#[derive(Default)]
pub(crate) struct Desired {
    pub(crate) entries: BTreeMap<Source, Arc<Wanted>>,
    cluster: Cluster,
    /// The meshes that have MeshServices.
    meshes: BTreeSet<String>,
    /// The store at the last update.
    snapshot: Option<Snapshot>,
}

impl Desired {
    pub(crate) fn update(&mut self, cluster: Cluster, snapshot: &Snapshot, placement: &Placement) {
        let before = std::mem::replace(&mut self.cluster, cluster.clone());
        for (kind, table) in &cluster.manifests {
            let old = before.manifests.get(kind);
            if old.is_some_and(|old| old.is_same(table)) {
                continue;
            }
            let is_same_cluster = old.is_some_and(|old| old.cluster == table.cluster);
            self.entries.retain(|(of, key, is_service), wanted| {
                let current = table.items.get(key).filter(|_| is_same_cluster);
                let manifests = current.zip(wanted.manifest.as_ref());
                of != kind || *is_service || manifests.is_some_and(|(a, b)| Arc::ptr_eq(a, b))
            });
            for (key, manifest) in &table.items {
                let source = (*kind, key.clone(), false);
                if !self.entries.contains_key(&source)
                    && let Some(document) = placement.resource(*kind, &manifest.value)
                {
                    let wanted = from_manifest(document, manifest, table.cluster.as_deref());
                    self.entries.insert(source, Arc::new(wanted));
                }
            }
        }
        let has_services = |mesh: &&Arc<Resource>| {
            mesh.decode::<Mesh>().is_ok_and(|it| it.services_mode() != MeshServicesMode::Disabled)
        };
        let meshes = snapshot.of_kind(Kind::Mesh).filter(has_services);
        let meshes = meshes.map(|mesh| mesh.key.name().to_owned()).collect();
        let old_meshes = std::mem::replace(&mut self.meshes, meshes);
        let old_snapshot = self.snapshot.replace(snapshot.clone());
        let is_same_cluster = cluster.uid() == before.uid() && cluster.keys == before.keys;

        let mut namespaces = cluster.changed_namespaces(&before);
        let changed_in_store = old_snapshot.and_then(|old| changed_namespaces(snapshot, &old));
        match changed_in_store {
            Some(changed) if is_same_cluster && old_meshes == self.meshes => {
                namespaces.extend(changed);
            }
            _ => {
                let services = cluster.services.items.keys();
                namespaces.extend(services.map(|(namespace, _)| namespace.clone()));
                namespaces.insert(CLUSTER_SCOPE.into());
            }
        }
        if !namespaces.is_empty() {
            self.update_generated(&namespaces, snapshot, placement);
        }
    }

    /// Replaces the generated resources of some namespaces.
    fn update_generated(
        &mut self,
        namespaces: &BTreeSet<Arc<str>>,
        snapshot: &Snapshot,
        placement: &Placement,
    ) {
        let mut documents = BTreeMap::<Source, Document>::new();
        if let Some((uid, keys)) = &self.cluster.keys {
            let name = format!("{CLUSTER_KEYS_PREFIX}{uid}");
            let spec = json!({"data": STANDARD.encode(&**keys)});
            let secret = document(Kind::GlobalSecret, name, uid, spec);
            documents.insert((secret.kind, (CLUSTER_SCOPE.into(), uid.clone()), true), secret);
        }

        for namespace in namespaces {
            // A MeshService from such a namespace would count as an administrator's.
            let has_system_name =
                placement.is_tenant(namespace) && SYSTEM_NAMESPACES.contains(&&**namespace);

            let view = NamespaceView::new(&self.cluster, snapshot, namespace);
            for derived in view.services() {
                for document in self.service_documents(&view, namespace, &derived) {
                    if !has_system_name || document.kind != Kind::MeshService {
                        let key = (namespace.clone(), derived.name.clone());
                        documents.insert((document.kind, key, true), document);
                    }
                }
            }

            if let Some(pods) = self.pods_document(namespace, snapshot, placement) {
                documents.insert((pods.kind, (namespace.clone(), namespace.clone()), true), pods);
            }
        }

        self.entries.retain(|source, wanted| {
            let (_, (namespace, _), is_generated) = source;
            let is_regenerated = *is_generated && namespaces.contains(namespace);
            !is_regenerated || wanted.document.as_ref().ok() == documents.get(source)
        });
        for (source, document) in documents {
            let wanted = Wanted { document: Ok(document), disables_mtls: false, manifest: None };
            self.entries.entry(source).or_insert_with(|| Arc::new(wanted));
        }
    }

    /// Returns the MeshedPods of a namespace, if it has any.
    fn pods_document(
        &self,
        namespace: &str,
        snapshot: &Snapshot,
        placement: &Placement,
    ) -> Option<Document> {
        if snapshot.cluster_version() < ClusterVersion::MESHED_PODS {
            return None;
        }

        let uid = self.cluster.uid()?;
        let pods = meshed_pods(&self.cluster, snapshot, &placement.quotas, namespace);
        if pods == MeshedPods::default() {
            return None;
        }
        Some(document(Kind::MeshedPods, namespace.to_owned(), uid, json!(pods)))
    }

    /// Returns the ClusterService of a Service, and its MeshService if its mesh has them.
    fn service_documents(
        &self,
        view: &NamespaceView<'_>,
        namespace: &str,
        derived: &DerivedService<'_>,
    ) -> Vec<Document> {
        let cluster = &self.cluster;
        let Some(uid) = cluster.uid() else { return Vec::new() };
        let service = derived.service;
        let name = &**derived.name;
        let full_name = format!("{name}.{namespace}");
        let spec = json!(derived.spec);
        let mut documents = vec![document(Kind::ClusterService, full_name.clone(), uid, spec)];
        if service.is_ignored {
            return documents;
        }

        let (home, own_mesh) =
            (cluster.namespaces.get("", namespace), service.labels.get(labels::MESH));
        let mesh = own_mesh.or_else(|| home?.mesh.as_ref()).map_or(DEFAULT_MESH, String::as_str);
        let is_gateway = service.annotations.get(GATEWAY).and_then(|it| switch(it)) == Some(true);
        let is_meshed = own_mesh.is_some() || home.is_some_and(|home| home.is_meshed);
        // Pods keep their sidecars when their namespace loses its label, and clients keep their connections.
        let is_leaving = || {
            view.has_mesh_service(mesh, name)
                && derived.spec.ports.iter().any(|port| view.holds_host_name(mesh, &port.service))
        };
        if self.meshes.contains(mesh) && !is_gateway && (is_meshed || is_leaving()) {
            let spec = mesh_service_spec(cluster, namespace, name, service);
            let mut resource = document(Kind::MeshService, full_name, uid, spec);
            resource.mesh = mesh.to_owned();
            let own = service.labels.iter().filter(|(label, _)| !is_reserved(label));
            let computed = [
                (labels::NAMESPACE, namespace),
                (labels::SOURCE_NAMESPACE, namespace),
                (labels::DISPLAY_NAME, name),
                (SERVICE_NAME_TAG, name),
                (labels::MANAGED_BY, labels::SERVICE_CONTROLLER),
                // Selects the default host name. Kuma sets it to true on one MeshService per pod.
                ("k8s.kuma.io/is-headless-service", "false"),
            ];
            let all = own.map(|(label, value)| (&**label, &**value)).chain(computed);
            resource.labels.extend(all.map(|(label, value)| (label.to_owned(), value.to_owned())));
            documents.push(resource);
        }
        documents
    }

    /// Returns whether a user's object defines the same resource as this Service, and so replaces it.
    pub(crate) fn is_replaced(&self, source: &Source) -> bool {
        let key = |source: &Source| Some(self.entries.get(source)?.document.as_ref().ok()?.key());
        source.2
            && key(&(source.0, source.1.clone(), false)).is_some_and(|it| key(source) == Some(it))
    }

    /// Returns the imported resources that no object defines, although their cluster listed them all.
    /// An object that is invalid or `is_rejected` keeps its last accepted version, in whichever mesh.
    pub(crate) fn obsolete<'a>(
        &self,
        snapshot: &'a Snapshot,
        placement: &Placement,
        is_rejected: impl Fn(&Source) -> bool,
    ) -> Vec<&'a Resource> {
        // An object in another namespace does not keep a resource, even if it wants the same name.
        let mut wanted = BTreeSet::<(Key, &str)>::new();
        let mut invalid = BTreeSet::new();
        for (source @ (kind, (namespace, name), _), entry) in &self.entries {
            if let Ok(document) = &entry.document {
                wanted.insert((document.key(), source_namespace(&document.labels)));
            }
            if entry.document.is_err() || is_rejected(source) {
                let names = [name.to_string(), format!("{name}.{namespace}")];
                invalid.extend(names.map(|name| (*kind, name, &**namespace)));
            }
        }
        let kinds = self.cluster.manifests.keys().copied().chain(GENERATED_KINDS);
        let stored = kinds.flat_map(|kind| snapshot.of_kind(kind)).map(AsRef::as_ref);
        let is_obsolete = |resource: &&Resource| {
            let (key, source) = (&resource.key, resource.source_cluster());
            let namespace = source_namespace(&resource.labels);
            let is_generated = GENERATED_KINDS.contains(&key.kind())
                || key.kind() == Kind::MeshService
                    && resource
                        .labels
                        .get(labels::MANAGED_BY)
                        .is_some_and(|by| by == labels::SERVICE_CONTROLLER);
            let listed = match is_generated {
                true => self.cluster.uid(),
                false => self.cluster.manifests.get(&key.kind()).and_then(|it| it.cluster.as_ref()),
            };
            let service = key.name().rsplit_once('.').filter(|_| is_generated);
            let is_omitted = service
                .is_some_and(|(name, namespace)| self.cluster.services.is_omitted(namespace, name));
            // A mesh would take its CA and its other resources along, and the default one would return without mTLS.
            let is_replaced = key.kind() != Kind::Mesh
                && source.is_some_and(|uid| self.cluster.replaces(uid, placement));
            let is_imported = listed.is_some_and(|uid| is_replaced || source == Some(uid))
                && resource.owner == placement.role.owner();
            let has_object = is_omitted
                || wanted.contains(&(key.clone(), namespace))
                || invalid.contains(&(key.kind(), key.name().to_owned(), namespace));
            is_imported && (!has_object || self.has_lost_claim(resource))
        };
        stored.filter(is_obsolete).collect()
    }

    /// Returns whether a ClusterService has an IP that its Service no longer has, or endpoints for a name that its
    /// namespace may no longer use. Either can be another's, so it cannot wait for an update that may be rejected.
    fn has_lost_claim(&self, resource: &Resource) -> bool {
        if resource.key.kind() != Kind::ClusterService {
            return false;
        }

        let Some((name, namespace)) = resource.key.name().rsplit_once('.') else { return false };
        let Ok(stored) = resource.decode::<ClusterService>() else { return false };
        let current = self.cluster.cluster_ips(namespace, name);
        let mut with_endpoints = stored.ports.iter().filter(|port| port.unmeshed.is_some());
        stored.addresses.iter().any(|address| !current.contains(address))
            || with_endpoints.any(|port| !self.cluster.may_provide(namespace, &port.service))
    }

    /// Returns whether the cluster is known to have no Mesh.
    pub(crate) fn has_no_mesh(&self) -> bool {
        let meshes = self.cluster.manifests.get(&Kind::Mesh);
        meshes.is_some_and(|meshes| meshes.cluster.is_some() && meshes.items.is_empty())
    }
}

/// Returns the namespaces whose generated resources depend on a change of the store, or `None` if all may.
fn changed_namespaces(snapshot: &Snapshot, before: &Snapshot) -> Option<BTreeSet<Arc<str>>> {
    if snapshot.cluster_version() != before.cluster_version() {
        return None;
    }

    let mut namespaces = BTreeSet::new();
    for key in snapshot.since(before).keys() {
        match key.kind() {
            // A service may have lost its host name.
            Kind::Vip if before.get(key).is_some() => return None,
            Kind::Dataplane | Kind::MeshService => {
                if let Some((_, namespace)) = key.name().rsplit_once('.') {
                    namespaces.insert(namespace.into());
                }
            }
            _ => {}
        }
    }
    Some(namespaces)
}

fn source_namespace(labels: &Labels) -> &str {
    labels.get(labels::SOURCE_NAMESPACE).map_or("", String::as_str)
}

fn from_manifest(
    mut document: Result<Document, String>,
    manifest: &Arc<Manifest>,
    cluster: Option<&str>,
) -> Wanted {
    if let Some(reason) = &manifest.rejection {
        document = Err(reason.clone());
    }
    if let Ok(document) = &mut document {
        let cluster = cluster.unwrap_or_default().to_owned();
        document.labels.insert(labels::SOURCE_CLUSTER.to_owned(), cluster);
    }
    Wanted {
        document,
        disables_mtls: disables_mtls(&manifest.value),
        manifest: Some(manifest.clone()),
    }
}

pub(crate) fn disables_mtls(object: &Value) -> bool {
    switch(text(&object["metadata"]["annotations"][DISABLE_MTLS])) == Some(true)
}

pub(crate) fn document(kind: Kind, name: String, cluster: &str, spec: Value) -> Document {
    let labels = Labels::from([(labels::SOURCE_CLUSTER.to_owned(), cluster.to_owned())]);
    let spec = spec.as_object().cloned().unwrap_or_default();
    Document { kind, mesh: String::new(), name, labels, spec }
}

fn mesh_service_spec(cluster: &Cluster, namespace: &str, name: &str, service: &Service) -> Value {
    // Without a selector, Kubernetes ignores `targetPort`.
    let slices =
        if service.selector.is_empty() { cluster.slices_of(namespace, name) } else { Vec::new() };

    let ports = service.ports.iter().map(|own| {
        let listed = slices.iter().find_map(|slice| slice.ports.get(&own.name));
        let target = listed.map_or_else(|| own.target.clone(), |number| json!(number));
        let name = if own.name.is_empty() { own.port.to_string() } else { own.name.clone() };
        json!({"name": name, "port": own.port, "targetPort": target, "appProtocol": own.protocol})
    });
    let tags = json!({labels::NAMESPACE: namespace, SERVICE_NAME_TAG: name});
    json!({"selector": {"dataplaneTags": tags}, "ports": ports.collect::<Value>()})
}
