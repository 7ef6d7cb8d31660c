//! Conversion of Envoy messages to JSON, using the descriptors shipped with `envoy-types`.

use std::path::PathBuf;
use std::sync::OnceLock;

use prost_reflect::{DescriptorPool, DynamicMessage, ReflectMessage, Value};
use serde_json::Value as Json;

/// Loads the descriptors of the linked version, located through `cargo metadata`.
fn pool() -> &'static DescriptorPool {
    static POOL: OnceLock<DescriptorPool> = OnceLock::new();
    POOL.get_or_init(|| {
        let mut command = cargo_metadata::MetadataCommand::new();
        // Without the filter, cargo needs the dependencies of all platforms, which builds do not
        // fetch.
        let options = ["--locked", "--offline", "--filter-platform=host-tuple"];
        command.other_options(options.map(str::to_owned));
        let metadata = command.exec().expect("cargo metadata");
        let package = metadata.packages.iter().find(|package| *package.name == *"envoy-types");
        let manifest = &package.expect("envoy-types is a dependency").manifest_path;
        let types = manifest.parent().unwrap().join("src/generated/types.bin");
        let bytes = std::fs::read(PathBuf::from(&types)).expect("read descriptors");
        DescriptorPool::decode(&*bytes).expect("valid descriptor set")
    })
}

pub(crate) fn message(type_url: &str, bytes: &[u8]) -> DynamicMessage {
    let name = type_url.rsplit('/').next().unwrap();
    let descriptor = pool().get_message_by_name(name).unwrap_or_else(|| panic!("no type {name}"));
    DynamicMessage::decode(descriptor, bytes).expect("valid message")
}

/// Returns canonical JSON with sorted keys.
pub(crate) fn json(type_url: &str, bytes: &[u8]) -> Json {
    let message = message(type_url, bytes);
    sorted(serde_json::to_value(&message).expect("all nested types are known"))
}

/// Returns a resource as it appears in a bootstrap.
pub(crate) fn resource(encoded: &higuma_xds::Encoded) -> Json {
    let mut json = json(&encoded.any().type_url, &encoded.any().value);
    json.as_object_mut().unwrap().shift_remove("@type");
    json
}

pub(crate) fn sorted(json: Json) -> Json {
    match json {
        Json::Object(map) => {
            let mut entries: Vec<_> = map.into_iter().collect();
            entries.sort_by(|a, b| a.0.cmp(&b.0));
            Json::Object(entries.into_iter().map(|(key, value)| (key, sorted(value))).collect())
        }
        Json::Array(items) => Json::Array(items.into_iter().map(sorted).collect()),
        other => other,
    }
}

/// Returns the length of the largest map in a message, including nested `Any`s but not the JSON
/// formats of log files.
pub(crate) fn max_map_len(message: &DynamicMessage) -> usize {
    if message.descriptor().full_name() == "google.protobuf.Any" {
        let url = message.get_field_by_name("type_url").unwrap();
        let bytes = message.get_field_by_name("value").unwrap();
        let inner = self::message(url.as_str().unwrap(), bytes.as_bytes().unwrap());
        let is_file_log = inner.descriptor().name() == "FileAccessLog";
        return if is_file_log { 0 } else { max_map_len(&inner) };
    }
    message.fields().map(|(_, value)| max_map_len_in(value)).max().unwrap_or(0)
}

fn max_map_len_in(value: &Value) -> usize {
    match value {
        Value::Message(message) => max_map_len(message),
        Value::List(items) => items.iter().map(max_map_len_in).max().unwrap_or(0),
        Value::Map(map) => {
            let nested = map.values().map(max_map_len_in).max().unwrap_or(0);
            nested.max(map.len())
        }
        _ => 0,
    }
}
