//! The forms that documents come in beside our own: lists, as `get -o json`, REST and `kubectl` write them,
//! and Kubernetes' resources.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use higuma_model::{Kind, labels};
use serde_json::{Map, Value, json};

use super::tree::{Content, Node};

/// What Kuma's resources are of in Kubernetes.
const GROUP: &str = "kuma.io";

/// The type of its secrets there, and where its system is installed by default.
const SECRET: &str = "system.kuma.io/secret";
pub(crate) const GLOBAL_SECRET: &str = "system.kuma.io/global-secret";
pub(crate) const SYSTEM_NAMESPACE: &str = "kuma-system";

/// What a document is, apart from what it says.
#[derive(Debug, PartialEq)]
pub(crate) enum Form {
    /// Type, mesh, name and labels beside the fields of the spec.
    Ours(Value),
    /// The same, of what was written in Kubernetes' form.
    Kubernetes(Value),
    /// Not Kuma's: what to say of it.
    Foreign(String),
}

/// A document, or those of a list, each with the places of its fields.
pub(super) fn documents(value: Value, tree: Option<Node>) -> Vec<(Value, Option<Node>)> {
    let kind = value.get("kind").map(|kind| kind.as_str().unwrap_or_default());
    let typed = value.get("type").is_some() || kind.is_some_and(|kind| !kind.ends_with("List"));
    let items = match value {
        Value::Object(mut fields) if !typed && fields.get("items").is_some_and(Value::is_array) => {
            fields.remove("items")
        }
        value => return vec![(value, tree)],
    };
    let Some(Value::Array(items)) = items else { return Vec::new() };
    let mut places = tree.map(|tree| places_of_items(tree.content)).unwrap_or_default().into_iter();
    items.into_iter().map(|item| (item, places.next())).collect()
}

fn places_of_items(list: Content) -> Vec<Node> {
    let Content::Map(entries) = list else { return Vec::new() };
    let items = entries.into_iter().find(|(key, ..)| key == "items");
    match items.map(|(.., items)| items.content) {
        Some(Content::List(items)) => items,
        _ => Vec::new(),
    }
}

/// Turns a document of Kubernetes' form into ours.
pub(crate) fn read(value: Value) -> Form {
    let text = |name: &str| value.get(name).and_then(Value::as_str).map(str::to_owned);
    let (Some(version), Some(kind)) = (text("apiVersion"), text("kind")) else {
        return Form::Ours(value);
    };
    if let ("v1", "Secret", Some(SECRET)) = (&*version, &*kind, text("type").as_deref()) {
        return Form::Kubernetes(secret(&value));
    }
    if let ("v1", "Secret", Some(GLOBAL_SECRET)) = (&*version, &*kind, text("type").as_deref()) {
        return Form::Foreign(
            "a GlobalSecret holds what the control plane makes itself, such as the keys that sign tokens; skipped".to_owned(),
        );
    }
    if version.split_once('/').map(|(group, _)| group) != Some(GROUP) {
        return Form::Foreign(format!("{kind} of {version} is no resource of Kuma; skipped"));
    }
    let Value::Object(mut fields) = value else { return Form::Ours(value) };
    let object = |value: Option<Value>| match value {
        Some(Value::Object(fields)) => fields,
        _ => Map::new(),
    };
    let mut metadata = object(fields.remove("metadata"));
    let labelled = metadata.get("labels").and_then(|labels| labels.get("kuma.io/mesh")).cloned();
    let has_spec = kind.parse::<Kind>().ok().is_none_or(|kind| kind.info().policy.is_some());
    let mut ours = Map::new();
    ours.insert("type".to_owned(), kind.into());
    for (name, value) in [
        ("mesh", fields.remove("mesh").or(labelled)),
        ("name", metadata.remove("name")),
        ("labels", metadata.remove("labels")),
    ] {
        ours.extend(value.map(|value| (name.to_owned(), value)));
    }
    // A spec that is no object stays where it is, and is refused there.
    match fields.remove("spec") {
        Some(Value::Object(spec)) if !has_spec => ours.extend(spec),
        other => ours.extend(other.map(|spec| ("spec".to_owned(), spec))),
    }
    // What Kubernetes and its controllers add.
    ["apiVersion", "kind", "status"].iter().for_each(|name| drop(fields.remove(*name)));
    ours.extend(fields);
    Form::Kubernetes(Value::Object(ours))
}

/// One of Kuma's secrets, which are Kubernetes' own with a type.
fn secret(value: &Value) -> Value {
    let metadata = &value["metadata"];
    let data = match value["stringData"]["value"].as_str() {
        Some(text) => STANDARD.encode(text).into(),
        None => value["data"]["value"].clone(),
    };
    let mut ours = json!({"type": "Secret", "name": metadata["name"], "data": data});
    if let Some(mesh) = metadata["labels"].get(labels::MESH) {
        ours["mesh"] = mesh.clone();
    }
    ours
}

/// A document of ours as Kuma has it on Kubernetes.
pub(crate) fn to_kubernetes(ours: &Value) -> Value {
    let Value::Object(mut fields) = ours.clone() else { return ours.clone() };
    let mut take = |name: &str| fields.shift_remove(name);
    let (kind, mesh, name) = (take("type"), take("mesh"), take("name"));
    let mut given = match take("labels") {
        Some(Value::Object(labels)) => labels,
        _ => Map::new(),
    };
    ["creationTime", "modificationTime", "status"].iter().for_each(|name| drop(take(name)));
    // Those that the control plane sets.
    let computed = [labels::ENV, labels::MESH, labels::ORIGIN, labels::PROXY_TYPE, labels::ZONE];
    given.retain(|label, _| !computed.contains(&label.as_str()));
    let kind = kind.unwrap_or_default();
    let known = kind.as_str().and_then(|kind| kind.parse::<Kind>().ok());
    let has_spec = known.is_some_and(|kind| kind.info().policy.is_some());
    let is_secret = known == Some(Kind::Secret);
    let mut metadata = Map::from_iter([("name".to_owned(), name.unwrap_or_default())]);
    if has_spec || is_secret {
        metadata.insert("namespace".to_owned(), SYSTEM_NAMESPACE.into());
        given.extend(mesh.clone().map(|mesh| (labels::MESH.to_owned(), mesh)));
    }
    if !given.is_empty() {
        metadata.insert("labels".to_owned(), Value::Object(given));
    }
    if is_secret {
        let data = json!({"value": fields.get("data")});
        return json!({"apiVersion": "v1", "kind": kind, "type": SECRET, "metadata": metadata, "data": data});
    }
    let mut document = json!({"apiVersion": format!("{GROUP}/v1alpha1"), "kind": kind});
    if let (Some(mesh), false) = (mesh, has_spec) {
        document["mesh"] = mesh;
    }
    document["metadata"] = Value::Object(metadata);
    let spec = if has_spec { fields.shift_remove("spec") } else { Some(Value::Object(fields)) };
    match spec {
        Some(Value::Object(spec)) if spec.is_empty() => {}
        spec => document["spec"] = spec.unwrap_or_default(),
    }
    document
}

/// Where a field of ours stands in Kubernetes' form.
pub(super) fn in_kubernetes(field: &str) -> String {
    let first = field.split(['.', '[']).next().unwrap_or_default();
    match first {
        "" | "mesh" | "spec" => field.to_owned(),
        "type" => "kind".to_owned(),
        "name" | "labels" => format!("metadata.{field}"),
        _ => format!("spec.{field}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn kubernetes_form_is_turned_into_ours() {
        let written = |mesh: Value, labels: Value| {
            let mut document = json!({
                "apiVersion": "kuma.io/v1alpha1", "kind": "TrafficPermission",
                "metadata": {"name": "a", "namespace": "shop", "uid": "1", "labels": labels},
                "spec": {"sources": [1]}, "status": {},
            });
            if !mesh.is_null() {
                document["mesh"] = mesh;
            }
            read(document)
        };
        let ours = |mesh: Value, labels: Value| {
            let mut document = json!({"type": "TrafficPermission", "name": "a", "labels": labels,
                "sources": [1]});
            if !mesh.is_null() {
                document["mesh"] = mesh;
            }
            Form::Kubernetes(document)
        };
        let labels = json!({"kuma.io/mesh": "b"});
        assert_eq!(written(json!("m"), json!({})), ours(json!("m"), json!({})));
        assert_eq!(written(json!("m"), labels.clone()), ours(json!("m"), labels.clone()));
        assert_eq!(written(Value::Null, labels.clone()), ours(json!("b"), labels));
        assert_eq!(written(Value::Null, json!({})), ours(Value::Null, json!({})));
        let labels = json!({"kuma.io/mesh": "m"});
        let own = json!({"apiVersion": "v1", "kind": "Secret", "type": "system.kuma.io/secret",
            "metadata": {"name": "ca", "labels": labels}, "data": {"value": "YQ=="}});
        let plain = json!({"apiVersion": "v1", "kind": "Secret", "type": "system.kuma.io/secret",
            "metadata": own["metadata"], "stringData": {"value": "a"}});
        let ours = json!({"type": "Secret", "name": "ca", "data": "YQ==", "mesh": "m"});
        assert_eq!([read(own), read(plain)], [ours.clone(), ours].map(Form::Kubernetes));
        for (version, kind) in [("v1", "Namespace"), ("apps/v1", "Deployment")] {
            let text = format!("{kind} of {version} is no resource of Kuma; skipped");
            let foreign = json!({"apiVersion": version, "kind": kind});
            assert_eq!(read(foreign), Form::Foreign(text));
        }
    }

    #[test]
    fn what_is_written_in_kubernetes_form_reads_as_it_was() {
        let spec =
            json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1s"}}]});
        for ours in [
            json!({"type": "Mesh", "name": "shop", "mtls": {"enabledBackend": "ca-1"}}),
            json!({"type": "Mesh", "name": "plain"}),
            json!({"type": "TrafficPermission", "mesh": "m", "name": "a", "labels": {"team": "x"},
                "sources": [{"match": {"kuma.io/service": "*"}}]}),
            json!({"type": "MeshTimeout", "mesh": "m", "name": "t", "spec": spec,
                "labels": {"kuma.io/effect": "shadow"}}),
            json!({"type": "Secret", "mesh": "m", "name": "s", "data": "YQ=="}),
        ] {
            let mut stored = ours.clone();
            stored["creationTime"] = json!("2026-01-31T14:00:00.000Z");
            stored["labels"]["kuma.io/origin"] = json!("global");
            let Form::Kubernetes(mut again) = read(to_kubernetes(&stored)) else {
                panic!("{ours}")
            };
            if let Some(labels) = again.get_mut("labels").and_then(Value::as_object_mut) {
                labels.shift_remove("kuma.io/mesh");
                if labels.is_empty() {
                    again.as_object_mut().unwrap().shift_remove("labels");
                }
            }
            assert_eq!(again, ours);
        }
    }
}
