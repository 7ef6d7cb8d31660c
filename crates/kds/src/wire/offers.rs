//! What other zones are shown of a zone's ingress: services of the meshes that its zone may serve. The zone does not have
//! the others, so one that offers them is not what it should be, and would draw their traffic.

use std::sync::Arc;

use higuma_model::spec::{Zone, ZoneIngress};
use higuma_model::{Kind, Owner, Resource, Snapshot, canonical_spec};

/// The resource as it goes to other zones.
pub(crate) fn shown(resource: &Arc<Resource>, state: &Snapshot) -> Arc<Resource> {
    let Owner::Zone(owner) = &resource.owner else { return resource.clone() };
    if resource.key.kind() != Kind::ZoneIngress {
        return resource.clone();
    }
    within(&state.zone(owner), resource).map_or_else(|| resource.clone(), Arc::new)
}

/// An ingress without services of other meshes; none where it has no such.
fn within(zone: &Zone, resource: &Resource) -> Option<Resource> {
    if zone.meshes.is_empty() {
        return None;
    }
    let mut ingress: ZoneIngress = resource.decode().ok()?;
    let before = ingress.available_services.len();
    ingress.available_services.retain(|service| zone.may_serve(&service.mesh));
    let spec = canonical_spec(&ingress).ok()?;
    (ingress.available_services.len() < before).then(|| Resource { spec, ..resource.clone() })
}

#[cfg(test)]
mod tests {
    use higuma_model::Spec;
    use higuma_model::spec::AvailableService;
    use higuma_model::testing::{snapshot, zone, zone_ingress};

    use super::*;

    #[test]
    fn a_zone_offers_only_what_it_may_serve() {
        let mut ingress = zone_ingress("in").resource(Owner::zone("east"), 1);
        let mut spec: ZoneIngress = ingress.decode().unwrap();
        for mesh in ["shop", "pay"] {
            let mesh = mesh.to_owned();
            spec.available_services.push(AvailableService { mesh, ..AvailableService::default() });
        }
        ingress.spec = canonical_spec(&spec).unwrap();
        let ingress = Arc::new(ingress);
        for (may, offers) in [("[]", 2), (r#"["shop"]"#, 1), (r#"["other"]"#, 0)] {
            let east = zone("east").resource(Owner::Global, 2);
            let spec = Spec::Json(format!(r#"{{"meshes":{may}}}"#).as_str().into());
            let state = snapshot([Resource { spec, ..east }]);
            let shown: ZoneIngress = shown(&ingress, &state).decode().unwrap();
            assert_eq!(shown.available_services.len(), offers, "{may}");
        }
    }
}
