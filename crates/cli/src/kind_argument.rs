//! Parser for resource type arguments: `mesh`, `meshes`, `TrafficPermission`,
//! `traffic-permissions`.

use higuma_model::{Kind, UnknownKind};

/// Parses a kind from its name or REST path, singular or plural, ignoring case and hyphens.
pub(crate) fn parse(input: &str) -> Result<Kind, String> {
    let normalized = normalize(input);
    let matches = |kind: &Kind| spellings(*kind).contains(&normalized);
    if let Some(kind) = Kind::ALL.into_iter().find(matches) {
        return Ok(kind);
    }
    match input.parse::<Kind>() {
        Ok(kind) => Ok(kind),
        Err(known @ (UnknownKind::Unsupported(_) | UnknownKind::KongMesh(_))) => {
            Err(known.to_string())
        }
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
