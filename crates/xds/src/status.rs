//! The `status` of MeshServices and MeshMultiZoneServices. It is computed for each read, because it
//! differs between zones and changes with every proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_model::spec::DataplaneInsight;
use higuma_model::{Backing, Key, Kind, Loopback, Owner, Resource, ServiceResource, Snapshot};
use serde_json::{Value, json};

use crate::index::{ZoneIndex, resolve, visible};
use crate::world::{MeshWorld, VipClaim, World};

/// Returns the status of each of `resources`, in Kuma's format. `zone` is the zone whose `state` this
/// is. At the global control plane it is `None`, and a MeshService is seen as in its own zone, but
/// without VIPs. The cost is proportional to the size of the resources' meshes.
pub fn statuses(state: &Snapshot, zone: Option<&str>, resources: &[Arc<Resource>]) -> Vec<Value> {
    let mut positions = BTreeMap::<_, Vec<_>>::new();
    for (position, resource) in resources.iter().enumerate() {
        let owner: &str = match &resource.owner {
            Owner::Zone(owner) => owner,
            Owner::Global => "",
        };
        positions.entry((zone.unwrap_or(owner), resource.key.mesh())).or_default().push(position);
    }

    let mut statuses = vec![json!({}); resources.len()];
    for ((owner, mesh), positions) in positions {
        let world = index(state, owner, mesh);
        for position in positions {
            if let Some(status) = status(state, &world, &resources[position], zone.is_some()) {
                statuses[position] = status;
            }
        }
        higuma_meter::exempt(|| drop(world));
    }
    statuses
}

fn status(state: &Snapshot, world: &World, resource: &Resource, is_zone: bool) -> Option<Value> {
    let mesh = world.mesh(resource.key.mesh())?;
    let service = mesh.catalog.get(&resource.key)?;
    let mut status = addresses(world, resource.key.mesh(), service, is_zone);
    match &service.backing {
        Backing::Local(_) => {
            status["dataplaneProxies"] = proxies(state, mesh, service);
            let tls = if mesh.mtls.takes_tls { "Ready" } else { "NotReady" };
            status["tls"] = json!({"status": tls});
        }
        Backing::Remote { .. } => {}
        Backing::External(_) => {
            let mut vips = status.as_object_mut()?.shift_remove("vips")?;
            status["vip"] = vips.get_mut(0).map_or_else(|| json!({}), Value::take);
        }
        Backing::MultiZone(labels) => {
            let parts = mesh.catalog.parts(labels).map(|part| {
                let meta = &part.meta;
                json!({"name": meta.display_name(), "namespace": meta.namespace().unwrap_or(""),
                        "zone": meta.zone.as_deref(), "mesh": resource.key.mesh()})
            });
            status["meshServices"] = parts.collect();
        }
    }
    Some(status)
}

fn index(state: &Snapshot, zone: &str, mesh: &str) -> World {
    let in_mesh = [
        Kind::Dataplane,
        Kind::MeshService,
        Kind::MeshMultiZoneService,
        Kind::MeshExternalService,
        Kind::MeshIdentity,
    ];
    let in_mesh = in_mesh.into_iter().flat_map(|kind| state.in_mesh(kind, mesh));
    let shared = [Kind::HostnameGenerator, Kind::Vip].into_iter().flat_map(|k| state.of_kind(k));
    let resources = in_mesh.chain(shared).chain(state.get(&Key::mesh_resource(mesh)));
    let state = visible(state, zone, resources);
    let mut world =
        ZoneIndex::LIMITS.run_separately(|| World::new(zone, Loopback::Allowed, &state));
    resolve(&mut world, &state);
    world
}

/// Returns the host names, their VIPs and the outcome of each generator.
fn addresses(world: &World, mesh: &str, service: &ServiceResource, is_zone: bool) -> Value {
    let (mut addresses, mut vips, mut generators) = (Vec::new(), Vec::new(), Vec::new());
    for (name, hostname) in world.generate_hostnames(mesh, &service.meta) {
        let reference = json!({"coreName": name});
        let claim = hostname.map(|host| (world.host_claim(mesh, &service.meta.id(), &host), host));
        let (status, reason, message) = match claim {
            Err(reason) => ("False", "TemplateError", format!("the template {reason}")),
            Ok((Some(VipClaim::TakenBy(owner)), host)) => {
                ("False", "Collision", format!("{host} belongs to {owner}"))
            }
            Ok((None, host)) if is_zone => ("Unknown", "Pending", format!("{host} has no VIP yet")),
            Ok((claim, host)) => {
                if let Some(VipClaim::Owned(ip)) = claim {
                    vips.push(json!({"ip": ip}));
                }
                addresses.push(json!({"hostname": host, "origin": "HostnameGenerator",
                    "hostnameGeneratorRef": reference}));
                ("True", "Generated", String::new())
            }
        };
        let condition =
            json!({"type": "Generated", "status": status, "reason": reason, "message": message});
        generators.push(json!({"hostnameGeneratorRef": reference, "conditions": [condition]}));
    }
    json!({"addresses": addresses, "vips": vips, "hostnameGenerators": generators})
}

fn proxies(state: &Snapshot, mesh: &MeshWorld, service: &ServiceResource) -> Value {
    let ports = service.ports.iter().filter_map(|port| mesh.service(&port.id));
    let instances = ports.flat_map(|port| port.members.instances.values());
    let (mut all, mut unhealthy) = (BTreeSet::new(), BTreeSet::new());
    for instance in instances {
        all.insert(&instance.dataplane);
        unhealthy.extend((!instance.ready).then_some(&instance.dataplane));
    }
    let is_connected = |proxy: &&&Key| {
        let insight = state.get(&Key::new(Kind::DataplaneInsight, proxy.mesh(), proxy.name()));
        insight.is_some_and(|all| all.decode().is_ok_and(|all: DataplaneInsight| all.is_online()))
    };
    let connected = all.iter().filter(is_connected).count();
    json!({"connected": connected, "healthy": all.len() - unhealthy.len(), "total": all.len()})
}
