//! Preserves the CA of a mesh, so that Kuma and Higuma proxies trust each other.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use higuma_model::{Kind, ReservedSecret, ca_certificate_key, ca_private_key_key, labels};
use serde_json::{Value, json};

use super::entry::{Entry, Outcome};

const REMEDY: &str = "import Kuma's URL, or export with --profile federation-with-policies";

/// Moves the certificates and keys that are written in a Mesh to Secrets, because every zone
/// receives the Mesh. `entries` is as for [`preserve`].
pub(super) fn extract_inline(entries: &mut Vec<Entry>) {
    let Some(mesh) = entries.first_mut().filter(|first| first.is(Kind::Mesh)) else { return };
    let (name, mut secrets) = (mesh.name().to_owned(), Vec::new());
    let backends = mesh.body.pointer_mut("/mtls/backends").and_then(Value::as_array_mut);
    for backend in backends.into_iter().flatten() {
        for part in ["cert", "key"] {
            let source = &backend["conf"][part];
            let text = source["inlineString"].as_str().map(|text| STANDARD.encode(text));
            let Some(data) = text.or_else(|| source["inline"].as_str().map(str::to_owned)) else {
                continue;
            };
            let secret =
                unreserved(&format!("ca-{part}-{}", backend["name"].as_str().unwrap_or_default()));
            backend["conf"][part] = json!({ "secret": secret });
            secrets.push(json!({"type": "Secret", "mesh": name, "name": secret, "data": data}));
        }
    }
    if !secrets.is_empty() {
        mesh.mark(Outcome::Changed, "the inline CA was moved to Secrets");
    }
    entries.extend(secrets.into_iter().map(Entry::new));
}

/// Converts a builtin CA to a provided one and renames its reserved Secrets. `entries` must belong
/// to one mesh, with the Mesh first. Unless `new_ca` is set, a Mesh whose CA is missing is rejected.
pub(super) fn preserve(entries: &mut [Entry], new_ca: bool) {
    let Some((mesh, rest)) = entries.split_first_mut().filter(|(first, _)| first.is(Kind::Mesh))
    else {
        return;
    };
    let name = mesh.name().to_owned();
    let Some(Value::Object(mtls)) = mesh.body.get_mut("mtls") else { return };
    mtls.shift_remove("skipValidation");
    let enabled = mtls.get("enabledBackend").cloned().unwrap_or_default();
    let exists =
        |secret: &str| rest.iter().any(|entry| entry.is(Kind::Secret) && entry.name() == secret);
    let (mut renamed, mut notes) = (BTreeSet::new(), Vec::new());
    for backend in mtls.get_mut("backends").and_then(Value::as_array_mut).into_iter().flatten() {
        let ca = backend["name"].as_str().unwrap_or_default().to_owned();
        let (cert, key) = (ca_certificate_key(&name, &ca), ca_private_key_key(&name, &ca));
        if backend["type"] == "builtin" && (exists(cert.name()) || exists(key.name())) {
            backend["type"] = "provided".into();
            backend["conf"] =
                json!({"cert": {"secret": cert.name()}, "key": {"secret": key.name()}});
        } else if backend["type"] == "builtin" && enabled == ca && !new_ca {
            let reason =
                format!("the source lacks the Secrets of CA {ca}: {REMEDY}, or pass --new-ca");
            notes.push((Outcome::Rejected, reason));
        } else if backend["type"] == "builtin" {
            let reason = format!(
                "the source lacks the Secrets of {ca}, so the mesh gets a new CA that Kuma's \
                 proxies do not trust"
            );
            notes.push((Outcome::Changed, reason));
        }
        for pointer in ["/conf/cert/secret", "/conf/key/secret"] {
            let Some(Value::String(secret)) = backend.pointer_mut(pointer) else { continue };
            if !exists(secret) {
                notes.push((
                    Outcome::Rejected,
                    format!("the source lacks Secret {secret}: {REMEDY}"),
                ));
                break;
            }
            if ReservedSecret::from_name(&name, secret).is_some() {
                renamed.insert(secret.clone());
                *secret = unreserved(secret);
            }
        }
    }
    notes.into_iter().for_each(|(outcome, reason)| mesh.mark(outcome, reason));
    for secret in
        rest.iter_mut().filter(|entry| entry.is(Kind::Secret) && renamed.contains(entry.name()))
    {
        secret.mark(Outcome::Changed, format!("renamed from {}, which is reserved", secret.name()));
        secret.body["name"] = unreserved(secret.name()).into();
    }
}

/// Labels the meshes that already share the key of a CA in the source, so that they can go on doing so. Returns a
/// warning for each such key.
pub(super) fn allow_shared(meshes: &mut BTreeMap<String, Vec<Entry>>) -> Vec<String> {
    let mut users = BTreeMap::<String, BTreeSet<String>>::new();
    for (mesh, entries) in meshes.iter() {
        for key in provided_keys(entries) {
            users.entry(key.to_owned()).or_default().insert(mesh.clone());
        }
    }

    let mut warnings = Vec::new();
    for names in users.into_values().filter(|names| names.len() > 1) {
        for name in &names {
            if let Some(mesh) = meshes.get_mut(name).and_then(|entries| entries.first_mut()) {
                mesh.set_label(labels::SHARED_CA, "true");
            }
        }
        warnings.push(format!(
            "the meshes {} share a CA, so the zones and roles of one can impersonate the services of the others: \
             after the migration, rotate each to its own CA",
            Vec::from_iter(names).join(", ")
        ));
    }
    warnings
}

/// Returns the encoded keys of the provided CAs. `entries` is as for [`preserve`].
fn provided_keys(entries: &[Entry]) -> Vec<&str> {
    let mesh = entries.first().filter(|first| first.is(Kind::Mesh));
    let backends = mesh.and_then(|mesh| mesh.body["mtls"]["backends"].as_array());

    let mut keys = Vec::new();
    for backend in backends.into_iter().flatten() {
        let name = &backend["conf"]["key"]["secret"];
        let secret = entries.iter().find(|entry| entry.is(Kind::Secret) && name == entry.name());
        keys.extend(secret.and_then(|secret| secret.body["data"].as_str()));
    }
    keys
}

fn unreserved(name: &str) -> String {
    format!("kuma-{name}")
}
