//! Restrictions of zones, applied to retained resources.
//!
//! The global withholds the resources of a zone that is disabled, deleted or limited to some meshes.
//! It cannot do that for the resources that another zone [retains](crate::adoption), so it sends the
//! restriction itself, and that zone applies it.

use std::collections::BTreeMap;

use higuma_model::spec::Zone;
use higuma_model::{Changes, Kind, Owner, Resource};

use crate::proto::higuma::ZoneRestriction;
use crate::wire::retain_allowed_services;

/// Returns the restrictions that `changes` impose.
pub(crate) fn imposed_by(changes: &Changes) -> Vec<ZoneRestriction> {
    let mut restrictions: Vec<_> = changes.upserts.iter().filter_map(|it| of_zone(it)).collect();
    for (key, _) in &changes.removed {
        if key.kind() == Kind::Zone {
            let zone = key.name().to_owned();
            restrictions.push(ZoneRestriction { zone, excluded: true, meshes: Vec::new() });
        }
    }
    restrictions
}

/// Returns the restriction in `resource`, if it is a Zone that has one.
pub(crate) fn of_zone(resource: &Resource) -> Option<ZoneRestriction> {
    if resource.key.kind() != Kind::Zone {
        return None;
    }

    let Zone { enabled, meshes } = resource.decode().ok()?;
    let excluded = enabled == Some(false);
    let zone = resource.key.name().to_owned();
    (excluded || !meshes.is_empty()).then_some(ZoneRestriction { zone, excluded, meshes })
}

/// The restrictions that a zone has received, by the name of the restricted zone.
#[derive(Debug, Default)]
pub(crate) struct Restrictions(BTreeMap<String, Zone>);

/// The effect of a restriction on a resource.
pub(crate) enum Effect {
    Remove,
    Replace(Box<Resource>),
}

impl Restrictions {
    pub(crate) fn extend(&mut self, restrictions: &[ZoneRestriction]) {
        for ZoneRestriction { zone, excluded, meshes } in restrictions {
            let settings = Zone { enabled: Some(!excluded), meshes: meshes.clone() };
            self.0.insert(zone.clone(), settings);
        }
    }

    /// Returns `None` if `resource` may be used as it is.
    pub(crate) fn effect_on(&self, resource: &Resource) -> Option<Effect> {
        let Owner::Zone(owner) = &resource.owner else { return None };
        let zone = self.0.get(&**owner)?;

        let serves_mesh = resource.key.owning_mesh().is_none_or(|mesh| zone.may_serve(mesh));
        if zone.enabled == Some(false) || !serves_mesh {
            return Some(Effect::Remove);
        }
        if resource.key.kind() != Kind::ZoneIngress {
            return None;
        }
        let filtered = retain_allowed_services(zone, resource)?;
        Some(Effect::Replace(Box::new(filtered)))
    }
}
