//! Content hashes for detecting divergence between nodes at the same version.

use sha2::{Digest, Sha256};

use crate::resource::{Owner, Resource, Spec};
use crate::snapshot::ClusterId;

/// Returns the first 8 bytes of the plaintext spec's SHA-256, which peers use to compare copies.
pub fn digest(spec: &Spec) -> u64 {
    let bytes = match spec {
        Spec::Json(json) => json.as_bytes(),
        Spec::Secret(secret) => &secret.bytes,
    };
    let hash = Sha256::digest(bytes);
    hash[..8].iter().fold(0, |digest, byte| digest << 8 | u64::from(*byte))
}

/// Returns a 16-byte SHA-256 prefix of a resource, keyed with the cluster ID. The state hash is the
/// sum of these modulo 2^128, so it is order-independent and incremental. It detects corruption but
/// not tampering, because writers control the input.
///
/// The hash covers the fields that all copies share: key, owner, owner's version, labels and
/// plaintext spec. It excludes the local version, timestamps and status.
pub(crate) fn resource_hash(cluster: ClusterId, resource: &Resource) -> u128 {
    let mut hash = Sha256::new();
    hash.update(cluster.0.to_be_bytes());
    let mut add = |bytes: &[u8]| {
        // The length prefix makes the encoding unambiguous.
        hash.update((bytes.len() as u64).to_be_bytes());
        hash.update(bytes);
    };
    add(resource.key.kind().name().as_bytes());
    add(resource.key.mesh().as_bytes());
    add(resource.key.name().as_bytes());
    match &resource.owner {
        Owner::Global => add(b""),
        Owner::Zone(zone) => add(zone.as_bytes()),
    }
    add(&resource.version.to_be_bytes());
    add(&(resource.labels.len() as u64).to_be_bytes());
    for (label, value) in &resource.labels {
        add(label.as_bytes());
        add(value.as_bytes());
    }
    match &resource.spec {
        Spec::Json(json) => {
            add(b"json");
            add(json.as_bytes());
        }
        Spec::Secret(secret) => {
            add(b"secret");
            add(&secret.bytes);
        }
    }
    let bytes: [u8; 32] = hash.finalize().into();
    bytes[..16].iter().fold(0, |acc, byte| acc << 8 | u128::from(*byte))
}
