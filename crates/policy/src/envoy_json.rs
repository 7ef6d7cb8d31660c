//! Envoy's messages as JSON, for the policies that patch them. The descriptors load on first use.

use std::sync::LazyLock;

use prost_reflect::prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor};
use serde_json::Value;

use crate::duration::{parse_go, parse_proto};
use crate::violation::path;

/// The API of the supported Envoy, from the `envoy-protos` dependency. `make generate` updates it.
const DESCRIPTORS: &[u8] = include_bytes!("envoy.descriptors");

/// JSON or bytes that are not the expected message.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidMessage(String);

fn invalid(error: impl std::fmt::Display) -> InvalidMessage {
    InvalidMessage(error.to_string())
}

fn find(name: &str) -> Option<MessageDescriptor> {
    static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
        DescriptorPool::decode(DESCRIPTORS).expect("invariant: a test checks the descriptors")
    });
    POOL.get_message_by_name(name.rsplit('/').next()?)
}

fn descriptor(name: &str) -> Result<MessageDescriptor, InvalidMessage> {
    find(name).ok_or_else(|| invalid(format_args!("unknown type {name}")))
}

/// Converts an encoded message, given its full name or type URL.
///
/// # Errors
/// Fails if the message or one within it is unknown or malformed.
pub fn decode(name: &str, bytes: &[u8]) -> Result<Value, InvalidMessage> {
    let message = DynamicMessage::decode(descriptor(name)?, bytes).map_err(invalid)?;
    serde_json::to_value(message).map_err(invalid)
}

/// Encodes a message. As in Kuma, durations can also have Go's format. The order of map entries is not deterministic.
///
/// # Errors
/// Fails if a field is unknown or has the wrong type.
pub fn encode(name: &str, json: &Value) -> Result<Vec<u8>, InvalidMessage> {
    let descriptor = descriptor(name)?;
    if let Ok(message) = DynamicMessage::deserialize(descriptor.clone(), json) {
        return Ok(message.encode_to_vec());
    }

    let mut json = json.clone();
    convert_durations(&descriptor, &mut json, "")?;

    let message = DynamicMessage::deserialize(descriptor, &json).map_err(invalid)?;
    Ok(message.encode_to_vec())
}

/// Converts the durations in the message at the path `at` to seconds, and leaves all else to the decoder.
fn convert_durations(
    message: &MessageDescriptor,
    json: &mut Value,
    at: &str,
) -> Result<(), InvalidMessage> {
    let message = match message.full_name() {
        "google.protobuf.Duration" => return convert_duration(json, at),
        "google.protobuf.Any" => json["@type"].as_str().and_then(find),
        _ => Some(message.clone()),
    };
    let Some(message) = message else { return Ok(()) };
    let Value::Object(fields) = json else { return Ok(()) };

    for (name, value) in fields {
        let field =
            message.get_field_by_json_name(name).or_else(|| message.get_field_by_name(name));
        let Some(field) = field else { continue };
        let Kind::Message(inner) = field.kind() else { continue };
        let at = path::field(at, name);

        match value {
            Value::Object(entries) if field.is_map() => {
                let Kind::Message(inner) = inner.map_entry_value_field().kind() else { continue };
                for (key, entry) in entries {
                    convert_durations(&inner, entry, &path::key(&at, key))?;
                }
            }
            Value::Array(items) => {
                for (index, item) in items.iter_mut().enumerate() {
                    convert_durations(&inner, item, &path::index(&at, index))?;
                }
            }
            _ => convert_durations(&inner, value, &at)?,
        }
    }
    Ok(())
}

fn convert_duration(json: &mut Value, at: &str) -> Result<(), InvalidMessage> {
    if json.is_null() || json.as_str().and_then(parse_proto).is_some() {
        return Ok(());
    }

    let Some(duration) = json.as_str().and_then(parse_go) else {
        return Err(invalid(format_args!("{at} must be a duration such as 250ms, 1.5s or 2m")));
    };
    *json = format!("{}.{:09}s", duration.as_secs(), duration.subsec_nanos()).into();
    Ok(())
}

/// Merges canonical JSON as protobuf does: lists are appended, messages and maps are merged, and anything
/// else is replaced. A `typedConfig` is merged if it has the same type.
pub fn merge(name: &str, base: &mut Value, patch: &Value) {
    match (base, patch) {
        (Value::Array(base), Value::Array(patch)) => base.extend(patch.iter().cloned()),
        (Value::Object(base), Value::Object(patch)) if base.get("@type") == patch.get("@type") => {
            let message = find(patch.get("@type").and_then(Value::as_str).unwrap_or(name));
            for (key, value) in patch {
                let field =
                    message.as_ref().and_then(|message| message.get_field_by_json_name(key));
                if let Some(oneof) = field.as_ref().and_then(|field| field.containing_oneof()) {
                    base.retain(|name, _| {
                        name == key || oneof.fields().all(|it| it.json_name() != name)
                    });
                }
                let inner =
                    field.and_then(|field| Some(field.kind().as_message()?.full_name().to_owned()));
                merge(&inner.unwrap_or_default(), base.entry(key).or_insert(Value::Null), value);
            }
        }
        (base, patch) => base.clone_from(patch),
    }
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use serde_json::json;

    use super::*;

    fn files(dir: &Path) -> Vec<PathBuf> {
        let mut entries: Vec<_> =
            dir.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
        entries.sort();
        entries
            .into_iter()
            .flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] })
            .collect()
    }

    #[test]
    fn generated_files_are_current() {
        let metadata = cargo_metadata::MetadataCommand::new()
            .other_options(["--filter-platform=host-tuple".to_owned()])
            .exec()
            .unwrap();
        let releases = metadata.packages.iter().filter(|package| *package.name == "envoy-types");
        let package = releases.min_by_key(|package| &package.version).unwrap();
        let root = package.manifest_path.with_file_name("proto").into_std_path_buf();
        let mut includes: Vec<_> =
            root.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
        includes.sort();
        let local = Path::new(env!("CARGO_MANIFEST_DIR")).join("proto");
        includes.extend([root.join("cel-spec/proto"), local.clone()]);
        let api =
            ["config", "extensions"].map(|dir| files(&root.join("data-plane-api/envoy").join(dir)));
        let api = api.into_iter().flatten().filter(|path| path.parent().unwrap().ends_with("v3"));
        let mut api: Vec<_> =
            api.filter(|path| path.extension().is_some_and(|it| it == "proto")).collect();
        api.extend(files(&local));
        // Unlike protoc, protox resolves relative names against every package that it has seen. So a file
        // may need a new compiler, and this one always fails. A local file replaces it.
        api.retain(|path| !path.ends_with("clusters/dynamic_forward_proxy/v3/cluster.proto"));
        let new = || protox::Compiler::new(&includes).unwrap();
        let (mut compiler, mut files) = (new(), std::collections::BTreeMap::new());
        let mut collect = |mut compiler: protox::Compiler| {
            let all = compiler.include_imports(true).file_descriptor_set().file;
            files.extend(all.into_iter().map(|file| (file.name.clone(), file)));
        };
        for path in api {
            if compiler.open_file(&path).is_err() {
                collect(std::mem::replace(&mut compiler, new()));
                compiler.open_file(path).unwrap();
            }
        }
        collect(compiler);
        // Encoding the set through its generated type drops the validation options.
        let expected =
            prost_types::FileDescriptorSet { file: files.into_values().collect() }.encode_to_vec();
        // Writing the file makes Cargo rebuild every crate.
        if expected != DESCRIPTORS && std::env::var_os("UPDATE_GOLDEN").is_some() {
            return std::fs::write(
                concat!(env!("CARGO_MANIFEST_DIR"), "/src/envoy.descriptors"),
                expected,
            )
            .unwrap();
        }
        assert!(expected == DESCRIPTORS, "run `make generate`");
    }

    #[test]
    fn merges_like_protobuf_except_for_durations() {
        let mut base =
            json!({"connectTimeout": "0.500s", "type": "EDS", "filters": [{"name": "a"}]});
        let patch = json!({"connectTimeout": "2s", "clusterType": {"name": "c"}, "filters": [{"name": "b"}]});
        merge("envoy.config.cluster.v3.Cluster", &mut base, &patch);
        assert_eq!(
            base,
            json!({"connectTimeout": "2s", "clusterType": {"name": "c"}, "filters": [{"name": "a"}, {"name": "b"}]})
        );
    }
}
