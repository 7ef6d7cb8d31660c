//! Filtering of a zone ingress to the meshes that its zone may serve. This prevents a misbehaving
//! zone from attracting traffic for other meshes.

use std::sync::Arc;

use higuma_model::spec::{Zone, ZoneIngress};
use higuma_model::{Kind, Owner, Resource, Snapshot, canonical_spec};

/// Returns the resource as other zones should receive it.
pub(crate) fn filter_ingress(resource: &Arc<Resource>, state: &Snapshot) -> Arc<Resource> {
    let Owner::Zone(owner) = &resource.owner else { return resource.clone() };
    if resource.key.kind() != Kind::ZoneIngress {
        return resource.clone();
    }
    retain_allowed_services(&state.zone(owner), resource).map_or_else(|| resource.clone(), Arc::new)
}

/// Returns the ingress without services of disallowed meshes, or `None` if it is unchanged.
pub(crate) fn retain_allowed_services(zone: &Zone, resource: &Resource) -> Option<Resource> {
    if zone.meshes.is_empty() {
        return None;
    }
    let mut ingress: ZoneIngress = resource.decode().ok()?;
    let before = ingress.available_services.len();
    ingress.available_services.retain(|service| zone.may_serve(&service.mesh));
    if ingress.available_services.len() == before {
        return None;
    }

    let spec = canonical_spec(&ingress).ok()?;
    Some(Resource { spec, ..resource.clone() })
}

#[cfg(test)]
mod tests {
    use higuma_model::Spec;
    use higuma_model::spec::AvailableService;
    use higuma_model::testing::{snapshot, zone, zone_ingress};

    use super::*;

    #[test]
    fn advertises_only_allowed_meshes() {
        let mut ingress = zone_ingress("in").resource(Owner::zone("east"), 1);
        let mut spec: ZoneIngress = ingress.decode().unwrap();
        for mesh in ["shop", "pay"] {
            let mesh = mesh.to_owned();
            spec.available_services.push(AvailableService { mesh, ..AvailableService::default() });
        }
        ingress.spec = canonical_spec(&spec).unwrap();
        let ingress = Arc::new(ingress);
        for (allowed, expected) in [("[]", 2), (r#"["shop"]"#, 1), (r#"["other"]"#, 0)] {
            let east = zone("east").resource(Owner::Global, 2);
            let spec = Spec::Json(format!(r#"{{"meshes":{allowed}}}"#).as_str().into());
            let state = snapshot([Resource { spec, ..east }]);
            let filtered: ZoneIngress = filter_ingress(&ingress, &state).decode().unwrap();
            assert_eq!(filtered.available_services.len(), expected, "{allowed}");
        }
    }
}
