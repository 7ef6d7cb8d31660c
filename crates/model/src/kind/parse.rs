//! Parsing of kind names, including the Kuma kinds that are not supported yet.

use std::str::FromStr;

use super::Kind;

const CONTAINER_PATCH: &str = "ContainerPatch";

/// An error from parsing a [`Kind`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnknownKind {
    #[error("Higuma does not support Kuma's {name} yet{}", alternative(.0), name = .0)]
    Unsupported(String),
    #[error("a {CONTAINER_PATCH} exists only on Kubernetes: manage it with kubectl")]
    ContainerPatch,
    #[error("{0} is a Kong Mesh type, which Higuma does not support")]
    KongMesh(String),
    #[error("unknown type {given:?}{}; run `higuma explain` to list the types", hint(.given))]
    Unknown { given: String },
}

/// Returns a message suffix that suggests an alternative to an unsupported kind.
fn alternative(name: &str) -> &'static str {
    match name.starts_with("MeshGateway") {
        true => "; run your own gateway with a Dataplane that sets networking.gateway",
        false => "",
    }
}

fn hint(given: &str) -> String {
    let matches = |kind: &Kind| kind.name().eq_ignore_ascii_case(given);
    match Kind::ALL.into_iter().find(matches) {
        Some(kind) => format!(" (did you mean {kind}?)"),
        None => String::new(),
    }
}

impl FromStr for Kind {
    type Err = UnknownKind;

    fn from_str(name: &str) -> Result<Self, UnknownKind> {
        if let Some(kind) = Self::ALL.into_iter().find(|kind| kind.name() == name) {
            return Ok(kind);
        }
        if name == CONTAINER_PATCH {
            return Err(UnknownKind::ContainerPatch);
        }
        if KUMA_KINDS.contains(&name) {
            return Err(UnknownKind::Unsupported(name.to_owned()));
        }
        if KONG_KINDS.contains(&name) {
            return Err(UnknownKind::KongMesh(name.to_owned()));
        }
        Err(UnknownKind::Unknown { given: name.chars().take(64).collect() })
    }
}

/// The types that only Kong Mesh has.
const KONG_KINDS: &[&str] = &[
    "AccessAudit",
    "AccessRole",
    "AccessRoleBinding",
    "MeshGlobalRateLimit",
    "MeshOPA",
    "OPAPolicy",
];

/// The remaining types of Kuma v2.13, including Kubernetes-only ones. They are reported as
/// unsupported instead of unknown.
pub const KUMA_KINDS: &[&str] = &[
    "Config",
    "MeshGateway",
    "MeshGatewayConfig",
    "MeshGatewayInstance",
    "MeshGatewayRoute",
    "MeshInsight",
    "MeshZoneAddress",
    "ServiceInsight",
    "Workload",
    "ZoneEgressInsight",
    "ZoneIngressInsight",
];
