//! Tests of the parts that perform no I/O. The end-to-end tests cover the rest with a real cluster.

mod identity;
mod injection;
mod meshed;
mod proxies;
mod resources;
mod unmeshed;

use std::sync::Arc;

use higuma_model::testing::{dataplane, snapshot};
use higuma_model::{Document, Key, Kind, Owner, Resource, Spec};
use serde_json::{Value, json};

use crate::cluster::{Entry, Table};
use crate::objects::Retained;
use crate::{Cluster, PodIdentity, Progress};

const UID: &str = "cluster-1";

fn table<T: Retained>(objects: &[Value]) -> Table<T> {
    let items = objects.iter().filter_map(|object| {
        let object = serde_json::from_value(object.clone()).unwrap();
        Some((T::key(&object), Arc::new(T::parse(object)?)))
    });
    Table { cluster: Some(UID.into()), items: items.collect(), ..Table::default() }
}

fn pod() -> Value {
    let labels = json!({"app": "api", "pod-template-hash": "5f", "kuma.io/service": "billing", "higuma.io/proxy": "sidecar"});
    let owner =
        json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "api-5f", "uid": "r"});
    json!({
        "metadata": {"namespace": "shop", "name": "api-5f-x", "uid": "pod-1", "labels": labels, "ownerReferences": [owner]},
        "spec": {
            "initContainers": [{"name": "kuma-sidecar"}],
            "containers": [{"ports": [{"name": "http", "containerPort": 8080}]}],
        },
        "status": {"podIPs": [{"ip": "10.0.0.7"}]},
    })
}

fn service() -> Value {
    let port = json!({"port": 80, "targetPort": "http", "appProtocol": "http"});
    json!({
        "metadata": {"namespace": "shop", "name": "api"},
        "spec": {"selector": {"app": "api"}, "ports": [port], "clusterIPs": ["10.96.0.7"]},
    })
}

fn slice(is_ready: bool) -> Value {
    let pod = json!({"kind": "Pod", "name": "api-5f-x", "uid": "pod-1"});
    json!({
        "metadata": {"namespace": "shop", "name": "api-1", "labels": {"kubernetes.io/service-name": "api"}},
        "endpoints": [{"addresses": ["10.0.0.7"], "targetRef": pod, "conditions": {"ready": is_ready}}],
        "ports": [{"port": 8080}],
    })
}

/// Returns a cluster with one ready pod behind one Service.
fn cluster() -> Cluster {
    Cluster {
        namespaces: table(&[json!({"metadata": {"name": "shop"}})]),
        pods: table(&[pod()]),
        services: table(&[service()]),
        slices: table(&[slice(true)]),
        ..Cluster::default()
    }
}

fn identity() -> PodIdentity {
    let [cluster, namespace, name, uid, service_account] =
        [UID, "shop", "api-5f-x", "pod-1", "api"].map(str::to_owned);
    PodIdentity { cluster, namespace, name, uid, service_account }
}

fn key() -> Key {
    Key::new(Kind::Dataplane, "default", "api-5f-x.shop")
}

/// Returns the `networking` of the pod's Dataplane.
fn networking(cluster: &Cluster) -> Value {
    let mut proxy =
        cluster.proxy(&identity(), &key(), &snapshot([]), Progress::Acknowledged).unwrap();
    higuma_model::check(&proxy.document, true).unwrap();
    proxy.document.spec["networking"].take()
}

fn stored(document: &Document, owner: Owner) -> Resource {
    let (key, labels) = (document.key(), document.labels.clone());
    let spec = Spec::Json(json!(document.spec).to_string().into());
    Resource { key, labels, spec, ..dataplane("any").resource(owner, 1) }
}
