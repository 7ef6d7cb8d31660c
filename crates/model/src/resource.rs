//! Stored resources and their metadata.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

pub use higuma_policy::Labels;
use serde::de::DeserializeOwned;

use crate::{Key, Kind};

/// Milliseconds since the Unix epoch. This crate never reads the clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(pub i64);

/// The single writer of a resource.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Owner {
    Global,
    Zone(Arc<str>),
}

impl Owner {
    pub fn zone(name: &str) -> Self {
        Self::Zone(name.into())
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Global => f.write_str("the global control plane"),
            Self::Zone(name) => write!(f, "zone {name}"),
        }
    }
}

/// The zones that receive a resource. It is computed at admission and stored, so that later code
/// changes do not alter what a zone sees.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Audience {
    AllZones,
    /// Every zone except the owner.
    AllExcept(Owner),
    /// Only the listed zones.
    Only(BTreeSet<Arc<str>>),
    None,
}

impl Audience {
    pub fn includes(&self, zone: &str) -> bool {
        match self {
            Self::AllZones => true,
            Self::AllExcept(Owner::Zone(owner)) => **owner != *zone,
            Self::AllExcept(Owner::Global) => true,
            Self::Only(zones) => zones.contains(zone),
            Self::None => false,
        }
    }
}

/// Secret data that `Debug` redacts. It holds the plaintext and, with encryption at rest, the
/// ciphertext. Equality compares only the plaintext.
#[derive(Clone)]
pub struct SecretBytes {
    pub bytes: Arc<[u8]>,
    /// `None` if the secret is stored in plaintext.
    pub encrypted: Option<Ciphertext>,
}

/// An encrypted secret as stored in the log, snapshots and backups.
#[derive(Clone, PartialEq, Eq)]
pub struct Ciphertext {
    pub key: SecretsKeyId,
    pub bytes: Arc<[u8]>,
}

/// The ID of an encryption key, derived from the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SecretsKeyId(pub u64);

impl fmt::Display for SecretsKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl SecretBytes {
    pub fn plain(bytes: &[u8]) -> Self {
        Self { bytes: bytes.into(), encrypted: None }
    }

    /// Returns the ID of the key that the secret is encrypted with.
    pub fn key(&self) -> Option<SecretsKeyId> {
        self.encrypted.as_ref().map(|encrypted| encrypted.key)
    }
}

impl PartialEq for SecretBytes {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for SecretBytes {}

impl fmt::Debug for SecretBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretBytes({} bytes)", self.bytes.len())
    }
}

impl fmt::Debug for Ciphertext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ciphertext({} bytes, key {})", self.bytes.len(), self.key)
    }
}

/// The content of a resource: canonical JSON or secret bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Spec {
    /// Proto3 JSON with defaults omitted and map keys sorted, so that equal specs have identical
    /// bytes.
    Json(Arc<str>),
    Secret(SecretBytes),
}

/// An error from decoding a stored spec. Admission validates every spec, so this indicates a bug or
/// data from a newer version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key}: failed to decode spec: {reason}")]
pub struct SpecDecodeError {
    pub key: Key,
    pub reason: String,
}

/// The typed spec of a kind.
pub trait KindSpec: DeserializeOwned {
    const KIND: Kind;
}

/// A resource in the form that is stored and synced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resource {
    pub key: Key,
    pub owner: Owner,
    /// The owner's version of the last change. It is the same in every synced copy.
    pub version: u64,
    /// The local version of the last change, used for `ETag` and compare-and-set.
    pub modified_at: u64,
    pub created: Timestamp,
    pub modified: Timestamp,
    pub audience: Audience,
    pub labels: Labels,
    pub spec: Spec,
    /// JSON of the status, for kinds that have one.
    pub status: Option<Arc<str>>,
}

impl Spec {
    /// Returns the spec, unless it is a secret.
    pub fn json(&self) -> Option<&str> {
        if let Self::Json(json) = self { Some(json) } else { None }
    }
}

impl Resource {
    /// Decodes the spec as `T`.
    pub fn decode<T: KindSpec>(&self) -> Result<T, SpecDecodeError> {
        let decode_error = |reason: String| SpecDecodeError { key: self.key.clone(), reason };
        if self.key.kind() != T::KIND {
            return Err(decode_error(format!("expected a {}", T::KIND)));
        }
        let Spec::Json(json) = &self.spec else {
            return Err(decode_error("expected JSON, found a secret".to_owned()));
        };
        serde_json::from_str(json).map_err(|error| decode_error(error.to_string()))
    }

    /// Returns the original name, which a synced copy carries in a label.
    pub fn display_name(&self) -> &str {
        self.labels.get(labels::DISPLAY_NAME).map_or_else(|| self.key.name(), String::as_str)
    }

    /// Returns the Kubernetes namespace whose tenant controls the resource, if any.
    pub fn tenant_namespace(&self) -> Option<&str> {
        crate::quota::tenant_namespace(&self.key, &self.labels)
    }

    /// Returns whether this proxy has the [`labels::SILENT`] label.
    pub fn is_silent(&self) -> bool {
        self.labels.contains_key(labels::SILENT)
    }

    /// Returns whether this proxy is labeled as [`labels::STARTING`].
    pub fn is_starting(&self) -> bool {
        self.labels.get(labels::STARTING).is_some_and(|value| value == "true")
    }

    /// Returns whether this Dataplane is only an endpoint, which no proxy connects as.
    pub fn is_mirror(&self) -> bool {
        self.labels.contains_key(labels::MIRROR_OF)
    }

    /// Returns the combined size of the key, labels, spec and status in bytes.
    pub fn size(&self) -> usize {
        let labels: usize = self.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
        let spec = match &self.spec {
            Spec::Json(json) => json.len(),
            Spec::Secret(secret) => secret.bytes.len(),
        };
        let status = self.status.as_ref().map_or(0, |status| status.len());
        self.key.mesh().len() + self.key.name().len() + labels + spec + status
    }
}

/// Well-known label keys.
pub mod labels {
    /// Set by a zone on a DataplaneInsight, a ZoneIngress or a ZoneEgress: the ID of the proxy's last credential.
    pub const CREDENTIAL: &str = "higuma.io/credential";
    pub const DISPLAY_NAME: &str = "kuma.io/display-name";
    pub const EFFECT: &str = "kuma.io/effect";
    pub const ENV: &str = "kuma.io/env";
    /// If `disabled`, a zone's resource is not sent to the global control plane.
    pub const KDS_SYNC: &str = "kuma.io/kds-sync";
    /// The controller that generated a resource, and overwrites changes to it.
    pub const MANAGED_BY: &str = higuma_policy::services::MANAGED_BY_LABEL;
    pub const MESH: &str = "kuma.io/mesh";
    /// On a Dataplane that only represents a proxy of another control plane, the name of that product.
    pub const MIRROR_OF: &str = "higuma.io/mirror-of";
    pub const NAMESPACE: &str = higuma_policy::NAMESPACE_LABEL;
    pub const ORIGIN: &str = "kuma.io/origin";
    pub const POLICY_ROLE: &str = higuma_policy::ROLE_LABEL;
    pub const PROXY_TYPE: &str = "kuma.io/proxy-type";
    /// Set by a zone on its copy of another zone's resource that an adopted global lacks, or has in
    /// an older version.
    pub const RETAINED: &str = "higuma.io/retained";
    /// On the Dataplane of a pod, the UID of that pod.
    pub const POD_UID: &str = "higuma.io/pod-uid";
    /// On a Secret that a user with a role has written, a value that differs for each write.
    pub const REVISION: &str = "higuma.io/revision";
    /// Set by a zone on a Dataplane or ZoneIngress that disconnected without deregistering. Its
    /// endpoints are tried last.
    pub const SILENT: &str = "higuma.io/silent";
    /// On the ledger of a root CA, the mesh that used it last.
    pub const CA_MESH: &str = "higuma.io/ca-mesh";
    /// On a resource that comes from Kubernetes, the UID of the cluster's `kube-system` namespace.
    pub const SOURCE_CLUSTER: &str = "higuma.io/source-cluster";
    /// The namespace of the Kubernetes object that a resource comes from.
    pub const SOURCE_NAMESPACE: &str = "higuma.io/source-namespace";
    /// Set by a zone on a proxy whose Envoy is not listening yet, or whose host is on standby. A sidecar gets no traffic, and an ingress or an
    /// egress is tried last. An operator sets it to `false` on a proxy that gets traffic without connecting.
    pub const STARTING: &str = "higuma.io/starting";
    /// Set on the Dataplane of a pod that is terminating, whose inbounds are not ready. The value is [`SERVING`] while
    /// it passes its readiness probe: as in Kubernetes, its zone then calls it if a service has no other endpoint.
    pub const TERMINATING: &str = "higuma.io/terminating";
    /// The value of [`MANAGED_BY`] on the MeshService of a Kubernetes Service, as in Kuma.
    pub const SERVICE_CONTROLLER: &str = "k8s-controller";
    /// Set with [`TERMINATING`]: the seconds that the pod has to terminate.
    pub const GRACE_SECONDS: &str = "higuma.io/grace-seconds";
    /// A value of [`TERMINATING`].
    pub const SERVING: &str = "serving";
    /// Set to `true` by a user, so that a write replaces a resource that has another source.
    pub const TAKE_OVER: &str = "higuma.io/take-over";
    /// With the value `true`, a Mesh may use the CA of another mesh.
    pub const SHARED_CA: &str = "mtls.higuma.io/shared-ca";
    pub const ZONE: &str = "kuma.io/zone";
}
