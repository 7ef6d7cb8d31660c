//! Untyped access to the API server. Callers keep only the fields that they need.

use std::time::Duration;

use anyhow::Context as _;
use higuma_model::{Document, Kind};
use kube::api::{Api, ApiResource, DynamicObject};
use kube::client::retry::RetryPolicy;
use kube::{Client, Config, Resource as _};
use serde_json::{Value, json};
use tower::BoxError;
use tower::retry::Retry;

use crate::collection::Collection;

/// Kuma's API group and version.
pub(crate) const GROUP: &str = "kuma.io";
pub(crate) const VERSION: &str = "v1alpha1";

/// A type of object: its API version, kind and plural name.
#[derive(Debug, Clone)]
pub(crate) struct Type(ApiResource);

impl Type {
    pub(crate) fn new(api_version: &str, kind: &str, plural: &str) -> Self {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let [group, version, api_version, kind, plural] =
            [group, version, api_version, kind, plural].map(str::to_owned);
        Self(ApiResource { group, version, api_version, kind, plural })
    }

    /// Returns a type of the core group.
    pub(crate) fn core(kind: &str) -> Self {
        Self::new("v1", kind, &format!("{}s", kind.to_lowercase()))
    }

    pub(crate) fn custom(kind: &str, plural: &str) -> Self {
        Self::new(&format!("{GROUP}/{VERSION}"), kind, plural)
    }

    /// Returns the type of the objects that define resources of `kind`.
    pub(crate) fn of(kind: Kind) -> Self {
        match kind {
            Kind::Secret => Self::core("Secret"),
            _ => Self::custom(kind.name(), &plural(kind)),
        }
    }

    pub(crate) fn kind(&self) -> &str {
        &self.0.kind
    }

    /// Returns the URL path of the objects in one namespace, or in the whole cluster if `namespace` is empty.
    pub(crate) fn path(&self, namespace: &str) -> String {
        DynamicObject::url_path(&self.0, Some(namespace).filter(|name| !name.is_empty()))
    }

    /// Returns the API for one namespace, or for the whole cluster if `namespace` is empty. To read objects that a
    /// tenant can write, use a [`Collection`].
    pub(crate) fn api(&self, client: &Client, namespace: &str) -> Api<DynamicObject> {
        match namespace {
            "" => Api::all_with(client.clone(), &self.0),
            _ => Api::namespaced_with(client.clone(), namespace, &self.0),
        }
    }

    /// Returns an object as JSON, or `None` if it does not exist. Of a kind that is read as
    /// [protobuf](crate::protobuf), it has only some fields.
    pub(crate) async fn get(
        &self,
        client: &Client,
        namespace: &str,
        name: &str,
    ) -> anyhow::Result<Option<Value>> {
        match Collection::new(client, self.clone(), namespace).get(name).await {
            Ok(object) => Ok(Some(serde_json::to_value(object)?)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error).context(format!("failed to get {} {name}", self.kind())),
        }
    }
}

pub(crate) fn plural(kind: Kind) -> String {
    kind.path().replace('-', "")
}

/// Creates a client from the pod's service account or from `KUBECONFIG`, without connecting.
pub(crate) async fn client() -> anyhow::Result<Client> {
    let mut config = Config::infer().await.context("no Kubernetes credentials: run in a pod")?;
    config.default_retry = false;
    let client = Client::try_from(config).context("invalid Kubernetes credentials")?;
    with_brief_retries(client)
}

/// Retries requests that the API server has no capacity for. kube's default would hide an error for several minutes.
fn with_brief_retries(client: Client) -> anyhow::Result<Client> {
    const MAX_RETRIES: u32 = 3;

    let policy =
        RetryPolicy::new(Duration::from_millis(200), Duration::from_secs(1), MAX_RETRIES, false)?;
    let namespace = client.default_namespace().to_owned();
    let send = tower::service_fn(move |request| {
        let client = client.clone();
        async move { client.send(request).await.map_err(BoxError::from) }
    });
    Ok(Client::new(Retry::new(policy, send), namespace))
}

/// Returns the elements of an array, or none for any other value.
pub(crate) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a string, or an empty one for any other value.
pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn port(value: &Value) -> Option<u16> {
    u16::try_from(value.as_u64()?).ok().filter(|port| *port != 0)
}

/// Parses the values of Kuma's boolean labels and annotations.
pub(crate) fn switch(value: &str) -> Option<bool> {
    match value {
        "enabled" | "true" | "yes" => Some(true),
        "disabled" | "false" | "no" => Some(false),
        _ => None,
    }
}

/// Splits a comma-separated annotation.
pub(crate) fn split(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// The longest annotation that is evaluated. Kubernetes allows eight times as much.
const MAX_ANNOTATION_BYTES: usize = 32 << 10;

/// An annotation that is too long to evaluate.
#[derive(Debug, thiserror::Error)]
#[error("has {0} bytes, but the limit is {MAX_ANNOTATION_BYTES}")]
pub(crate) struct AnnotationTooLong(usize);

pub(crate) fn check_length(annotation: &str) -> Result<(), AnnotationTooLong> {
    if annotation.len() > MAX_ANNOTATION_BYTES {
        return Err(AnnotationTooLong(annotation.len()));
    }
    Ok(())
}

/// Parses and validates the annotation `kuma.io/reachable-backends`. Returns null if it is empty.
pub(crate) fn reachable_backends(yaml: &str) -> Result<Value, String> {
    if yaml.trim().is_empty() {
        return Ok(Value::Null);
    }
    let backends = higuma_model::yaml::parse_yaml(yaml).map_err(|error| format!("it {error}"))?;
    let settings = json!({"reachableBackends": backends});
    let networking = json!({"address": "192.0.2.1", "transparentProxying": settings});
    let document =
        Document::parse(json!({"type": "Dataplane", "name": "a", "networking": networking}));
    let checked = document.and_then(|document| higuma_model::check(&document, true));
    checked.map(|_| backends).map_err(|violations| violations[0].to_string())
}
