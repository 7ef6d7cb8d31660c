//! The resources that a cluster's objects define. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use higuma_model::spec::{ClusterService, Mesh, MeshServicesMode};
use higuma_model::{
    CLUSTER_KEYS_PREFIX, DEFAULT_MESH, Document, Key, Kind, Labels, Resource, SYSTEM_NAMESPACES,
    Snapshot, labels,
};
use serde_json::{Value, json};

use crate::api::{switch, text};
use crate::cluster::Cluster;
use crate::dataplane::{GATEWAY, SERVICE_NAME_TAG, is_reserved};
use crate::objects::{DISABLE_MTLS, Manifest, ObjectKey, Service};
use crate::placement::Placement;

/// The value of [`labels::MANAGED_BY`] on the MeshService of a Service, as in Kuma.
const SERVICE_CONTROLLER: &str = "k8s-controller";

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
        let is_same = std::mem::replace(&mut self.meshes, meshes) == self.meshes
            && (cluster.uid(), &cluster.keys) == (before.uid(), &before.keys)
            && cluster.services.is_same(&before.services)
            && cluster.namespaces.is_same(&before.namespaces);
        if !is_same {
            self.update_generated(&cluster, placement);
        }
    }

    fn update_generated(&mut self, cluster: &Cluster, placement: &Placement) {
        let mut documents = Vec::new();
        if let Some((uid, keys)) = &cluster.keys {
            let (name, data) = (format!("{CLUSTER_KEYS_PREFIX}{uid}"), STANDARD.encode(&**keys));
            let secret = document(Kind::GlobalSecret, name, uid, json!({"data": data}));
            documents.push((("".into(), uid.clone()), secret));
        }
        for (key, service) in cluster.services.items.iter().filter(|_| cluster.uid().is_some()) {
            let mut all = self.service_documents(cluster, key, service);
            // A MeshService from such a namespace would count as an administrator's.
            if placement.is_tenant(&key.0) && SYSTEM_NAMESPACES.contains(&&*key.0) {
                all.retain(|document| document.kind != Kind::MeshService);
            }
            documents.extend(all.into_iter().map(|document| (key.clone(), document)));
        }
        let mut previous = std::mem::take(&mut self.entries);
        for (key, document) in documents {
            let (source, document) = ((document.kind, key, true), Ok(document));
            let known = previous.remove(&source).filter(|known| known.document == document);
            let new = || Arc::new(Wanted { document, disables_mtls: false, manifest: None });
            self.entries.insert(source, known.unwrap_or_else(new));
        }
        self.entries.extend(previous.into_iter().filter(|(source, _)| !source.2));
    }

    /// Returns the ClusterService of a Service, and its MeshService if its mesh has them.
    fn service_documents(
        &self,
        cluster: &Cluster,
        key: &ObjectKey,
        service: &Service,
    ) -> Vec<Document> {
        let Some(uid) = cluster.uid().filter(|_| !service.ports.is_empty()) else {
            return Vec::new();
        };
        let (namespace, name, full_name) = (&*key.0, &*key.1, format!("{}.{}", key.1, key.0));
        let ports = service.ports.iter().map(|own| {
            let (tag, _) = cluster.service_tag((namespace, name), service, own.port);
            json!({"port": own.port, "service": tag})
        });
        let spec = json!({"addresses": service.addresses, "ports": ports.collect::<Value>()});
        let mut documents = vec![document(Kind::ClusterService, full_name.clone(), uid, spec)];

        let (home, own_mesh) =
            (cluster.namespaces.get("", namespace), service.labels.get(labels::MESH));
        let mesh = own_mesh.or_else(|| home?.mesh.as_ref()).map_or(DEFAULT_MESH, String::as_str);
        let is_gateway = service.annotations.get(GATEWAY).and_then(|it| switch(it)) == Some(true);
        let is_meshed = own_mesh.is_some() || home.is_some_and(|home| home.is_meshed);
        if is_meshed && !is_gateway && self.meshes.contains(mesh) {
            let spec = mesh_service_spec(namespace, name, service);
            let mut resource = document(Kind::MeshService, full_name, uid, spec);
            resource.mesh = mesh.to_owned();
            let own = service.labels.iter().filter(|(label, _)| !is_reserved(label));
            let computed = [
                (labels::NAMESPACE, namespace),
                (labels::SOURCE_NAMESPACE, namespace),
                (labels::DISPLAY_NAME, name),
                (SERVICE_NAME_TAG, name),
                (labels::MANAGED_BY, SERVICE_CONTROLLER),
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
        let kinds = self.cluster.manifests.keys().copied().chain([Kind::ClusterService]);
        let stored = kinds.flat_map(|kind| snapshot.of_kind(kind)).map(AsRef::as_ref);
        let is_obsolete = |resource: &&Resource| {
            let (key, source) = (&resource.key, resource.source_cluster());
            let namespace = source_namespace(&resource.labels);
            let is_generated = key.kind() == Kind::ClusterService
                || key.kind() == Kind::MeshService
                    && resource
                        .labels
                        .get(labels::MANAGED_BY)
                        .is_some_and(|by| by == SERVICE_CONTROLLER);
            let listed = match is_generated {
                true => self.cluster.uid(),
                false => self.cluster.manifests.get(&key.kind()).and_then(|it| it.cluster.as_ref()),
            };
            let service = key.name().rsplit_once('.').filter(|_| is_generated);
            let is_omitted = service
                .is_some_and(|(name, namespace)| self.cluster.services.is_omitted(namespace, name));
            let is_imported = listed.is_some_and(|uid| source == Some(uid))
                && resource.owner == placement.role.owner();
            let has_object = is_omitted
                || wanted.contains(&(key.clone(), namespace))
                || invalid.contains(&(key.kind(), key.name().to_owned(), namespace));
            is_imported && (!has_object || self.has_released_address(resource))
        };
        stored.filter(is_obsolete).collect()
    }

    /// Returns whether a ClusterService has an IP that its Service no longer has. Kubernetes can give that to
    /// another namespace, so it cannot wait for an update that may be rejected.
    fn has_released_address(&self, resource: &Resource) -> bool {
        if resource.key.kind() != Kind::ClusterService {
            return false;
        }

        let Some((name, namespace)) = resource.key.name().rsplit_once('.') else { return false };
        let Ok(stored) = resource.decode::<ClusterService>() else { return false };
        let current = self.cluster.cluster_ips(namespace, name);
        stored.addresses.iter().any(|address| !current.contains(address))
    }

    /// Returns whether the cluster is known to have no Mesh.
    pub(crate) fn has_no_mesh(&self) -> bool {
        let meshes = self.cluster.manifests.get(&Kind::Mesh);
        meshes.is_some_and(|meshes| meshes.cluster.is_some() && meshes.items.is_empty())
    }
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

fn document(kind: Kind, name: String, cluster: &str, spec: Value) -> Document {
    let labels = Labels::from([(labels::SOURCE_CLUSTER.to_owned(), cluster.to_owned())]);
    let spec = spec.as_object().cloned().unwrap_or_default();
    Document { kind, mesh: String::new(), name, labels, spec }
}

fn mesh_service_spec(namespace: &str, name: &str, service: &Service) -> Value {
    let ports = service.ports.iter().map(|own| {
        let name = if own.name.is_empty() { own.port.to_string() } else { own.name.clone() };
        json!({"name": name, "port": own.port, "targetPort": own.target, "appProtocol": own.protocol})
    });
    let tags = json!({labels::NAMESPACE: namespace, SERVICE_NAME_TAG: name});
    json!({"selector": {"dataplaneTags": tags}, "ports": ports.collect::<Value>()})
}
