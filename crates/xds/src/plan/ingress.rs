//! What comes into the zone from others.

use std::collections::BTreeMap;
use std::sync::Arc;

use higuma_model::Key;

use super::{Address, IngressPlan};
use crate::names;
use crate::proxy::{Problem, Proxy};
use crate::world::{Door, Held, Ingress, World};

pub(super) fn plan(
    world: &World,
    proxy: &Proxy,
    problems: &mut Vec<Problem>,
) -> Result<IngressPlan, Problem> {
    let ingress = world.ingress(&proxy.key).ok_or_else(|| {
        let message = format!("no such ZoneIngress in zone {}: nothing to configure", world.zone());
        Problem::new(&proxy.key, message)
    })?;
    let here = own_address(world, ingress)?;
    let (doors, has_conflict) = open_doors(world, problems);
    Ok(IngressPlan { here, doors, has_conflict })
}

/// All doors of the zone by SNI. Of services whose names differ only in case, the one that holds the
/// host name has it, so that one that joins takes nothing from one that is there. Also returns whether that happened.
fn open_doors(world: &World, problems: &mut Vec<Problem>) -> (Vec<Arc<Door>>, bool) {
    let mut has_conflict = false;
    let mut open = BTreeMap::<&str, &Arc<Door>>::new();
    for (mesh, mesh_index) in world.meshes() {
        let mut services: Vec<_> = mesh_index.services().collect();
        services.sort_by_key(|service| {
            world.addresses(mesh, &service.name).any(|(_, held)| matches!(held, Held::By(_)))
        });
        for door in services.into_iter().flat_map(|service| service.doors().iter()) {
            for problem in &door.problems {
                if !problems.contains(problem) {
                    problems.push(problem.clone());
                }
            }
            if door.sni.len() > names::MAX_SNI_BYTES {
                continue;
            }
            if let Some(other) = open.get(&*door.sni) {
                let message = format!(
                    "{} is not offered to other zones: its SNI is that of {} but for the case",
                    door.name, other.name
                );
                problems.push(Problem::new(&Key::mesh_resource(mesh), message));
                has_conflict = true;
                continue;
            }
            open.insert(&door.sni, door);
        }
    }
    (open.into_values().cloned().collect(), has_conflict)
}

fn own_address(world: &World, ingress: &Ingress) -> Result<Address, Problem> {
    let (networking, zone) = (&ingress.spec.networking, world.zone());
    if *ingress.zone != *zone {
        let message = format!("it leads into zone {}, and this is zone {zone}", ingress.zone);
        return Err(Problem::new(&ingress.key, message));
    }
    let text = &networking.address;
    let listens = text.parse().or_else(|_| match world.announced(text) {
        Ok(found) => Ok(found[0]),
        Err(why) => {
            let message = format!("it listens nowhere: its networking.address {why}");
            Err(Problem::new(&ingress.key, message))
        }
    });
    Ok((listens?, networking.port))
}
