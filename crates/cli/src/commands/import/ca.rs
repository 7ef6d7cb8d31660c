//! Preserves the CA of a mesh, so that Kuma and Higuma proxies trust each other.

use std::collections::BTreeSet;

use higuma_model::{Kind, ReservedSecret, ca_certificate_key, ca_private_key_key};
use serde_json::{Value, json};

use super::entry::{Entry, Outcome};

/// Converts a builtin CA to a provided one and renames its reserved Secrets. `entries` must belong
/// to one mesh, with the Mesh first.
pub(super) fn preserve(entries: &mut [Entry]) {
    let Some((mesh, rest)) = entries.split_first_mut().filter(|(first, _)| first.is(Kind::Mesh))
    else {
        return;
    };
    let name = mesh.name().to_owned();
    let Some(Value::Object(mtls)) = mesh.body.get_mut("mtls") else { return };
    mtls.shift_remove("skipValidation");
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
        } else if backend["type"] == "builtin" {
            let reason = format!(
                "the source lacks the Secrets of {ca}, so the mesh gets a new CA that Kuma's \
                 proxies do not trust"
            );
            notes.push((Outcome::Changed, reason));
        }
        for pointer in ["/conf/cert/secret", "/conf/key/secret"] {
            let Some(Value::String(secret)) = backend.pointer_mut(pointer) else { continue };
            if ReservedSecret::from_name(&name, secret).is_none() {
                continue;
            }
            if !exists(secret) {
                let reason = format!(
                    "the source lacks Secret {secret}: export with --profile \
                     federation-with-policies"
                );
                notes.push((Outcome::Rejected, reason));
                break;
            }
            renamed.insert(secret.clone());
            *secret = unreserved(secret);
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

fn unreserved(name: &str) -> String {
    format!("kuma-{name}")
}
