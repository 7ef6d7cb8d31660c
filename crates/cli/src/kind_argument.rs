//! Parser for resource type arguments: `mesh`, `meshes`, `TrafficPermission`,
//! `traffic-permissions`.

use std::str::FromStr;

use higuma_model::{Author, Key, Kind, Scope, UnknownKind};

use crate::failure::Failure;

/// `TYPE`, `TYPE,TYPE`, `TYPE/NAME` or `all`.
#[derive(Debug, Clone)]
pub(crate) struct Selection {
    pub(crate) kinds: Vec<Kind>,
    pub(crate) name: Option<String>,
}

impl FromStr for Selection {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_listed = |kind: &Kind| {
            kind.scope() == Scope::Mesh && matches!(kind.info().author, Author::Operator)
                || matches!(kind, Kind::Dataplane | Kind::MeshService)
        };
        let (types, name) = text.split_once('/').map_or((text, None), |(a, b)| (a, Some(b)));
        let kinds = match types {
            "all" => Kind::ALL.into_iter().filter(is_listed).collect(),
            _ => types.split(',').map(parse).collect::<Result<_, _>>()?,
        };
        Ok(Self { kinds, name: name.map(str::to_owned) })
    }
}

impl Selection {
    /// Returns the one resource that this and the `NAME` argument select.
    pub(crate) fn key(&self, name: Option<&String>, mesh: &str) -> Result<Key, Failure> {
        match (&self.kinds[..], self.name.as_ref().xor(name)) {
            ([kind], Some(name)) if !name.is_empty() => {
                Ok(Key::new(*kind, if kind.scope() == Scope::Mesh { mesh } else { "" }, name))
            }
            _ => Err(Failure::usage("specify one resource, as TYPE NAME or TYPE/NAME")),
        }
    }
}

/// Parses a kind from its name, short name or REST path, singular or plural, ignoring case and hyphens.
pub(crate) fn parse(input: &str) -> Result<Kind, String> {
    let normalized = normalize(input);
    let matches = |kind: &Kind| {
        spellings(*kind).contains(&normalized) || kind.short_name() == Some(&normalized)
    };
    if let Some(kind) = Kind::ALL.into_iter().find(matches) {
        return Ok(kind);
    }
    match input.parse::<Kind>() {
        Ok(kind) => Ok(kind),
        Err(
            known @ (UnknownKind::Unsupported(_)
            | UnknownKind::ContainerPatch
            | UnknownKind::KongMesh(_)),
        ) => Err(known.to_string()),
        Err(UnknownKind::Unknown { .. }) => {
            let known: Vec<_> = Kind::ALL.iter().map(|kind| kind.path()).collect();
            Err(format!("unknown type; use one of {}", known.join(", ")))
        }
    }
}

fn spellings(kind: Kind) -> [String; 3] {
    let name = normalize(kind.name());
    [normalize(kind.path()), format!("{name}s"), name]
}

fn normalize(text: &str) -> String {
    text.chars().filter(|c| !matches!(c, '-' | '_')).map(|c| c.to_ascii_lowercase()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_all_spellings() {
        for (input, expected) in [
            ("mesh", Kind::Mesh),
            ("Mesh", Kind::Mesh),
            ("meshes", Kind::Mesh),
            ("MESHES", Kind::Mesh),
            ("TrafficPermission", Kind::TrafficPermission),
            ("trafficpermissions", Kind::TrafficPermission),
            ("traffic-permission", Kind::TrafficPermission),
            ("traffic-permissions", Kind::TrafficPermission),
            ("traffic_routes", Kind::TrafficRoute),
            ("zone-ingresses", Kind::ZoneIngress),
            ("zoneingress", Kind::ZoneIngress),
            ("tr", Kind::TrafficRoute),
            ("dataplane", Kind::Dataplane),
            ("DataplaneInsights", Kind::DataplaneInsight),
        ] {
            assert_eq!(parse(input), Ok(expected), "{input}");
        }
        for kind in Kind::ALL {
            assert_eq!(parse(kind.name()), Ok(kind));
            assert_eq!(parse(kind.path()), Ok(kind));
        }
    }

    #[test]
    fn unknown_type_error_lists_valid_types() {
        let error = parse("pods").unwrap_err();
        assert!(error.starts_with("unknown type; use one of meshes, "), "{error}");
        let error = parse("MeshGateway").unwrap_err();
        assert!(error.contains("Kuma's MeshGateway"), "{error}");
    }
}
