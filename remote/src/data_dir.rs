//! Ownership checks for the data directory. A directory belongs to one zone and one mode,
//! standalone or federated. A standalone zone owns its meshes, which a global control plane would
//! mistake for the zone's part of another mesh (ADR 0018).

use std::path::{Path, PathBuf};

use higuma_model::{Author, Key, Kind, Owner, Resource, Role, Snapshot, unhashed_name};

/// The data directory belongs to another zone or mode. It was not modified.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataDirError {
    #[error(
        "data directory {} belongs to a standalone zone (it wrote {key}), but --global is \
         set: start without --global; or, to join that global, apply the zone's manifests \
         there (`higuma get KIND -o yaml`) and start with an empty --data-dir",
        dir.display()
    )]
    Standalone { dir: PathBuf, key: Key },
    #[error(
        "data directory {} syncs from a global control plane (cluster {cluster}), but \
         --global is not set: set --global, even if the global is down; or, for a standalone \
         zone, start with an empty --data-dir",
        dir.display()
    )]
    Federated { dir: PathBuf, cluster: String },
    #[error(
        "data directory {} belongs to zone {owner} (it wrote {key}), but this process is \
         zone {zone}: start with --zone {owner}, or with the data directory of {zone}. To \
         rename a zone, start the new zone with an empty --data-dir, move the proxies, and \
         run `higuma delete zone {owner}`",
        dir.display()
    )]
    OtherZone { dir: PathBuf, owner: String, zone: String, key: Key },
    #[error(
        "data directory {} was restored from a global control plane: start it with `higuma global run`",
        dir.display()
    )]
    Global { dir: PathBuf },
}

/// Rejects a directory of another zone or mode. A directory without proxies or meshes has no owner.
pub(crate) fn check(role: &Role, snapshot: &Snapshot, dir: &Path) -> Result<(), DataDirError> {
    let dir = dir.to_owned();
    let is_restored = snapshot.predecessors().len() > 0 && snapshot.upstream().is_none();
    if is_restored && snapshot.of_kind(Kind::Mesh).any(|mesh| mesh.owner == Owner::Global) {
        return Err(DataDirError::Global { dir });
    }

    if let Some((resource, owner)) = find_foreign_resource(role, snapshot) {
        let (owner, key) = (owner.to_string(), resource.key.clone());
        let zone = role.zone().map_or_else(String::new, |zone| zone.to_string());
        return Err(DataDirError::OtherZone { dir, owner, zone, key });
    }
    match role {
        Role::Standalone(_) => match snapshot.upstream() {
            Some(upstream) => {
                Err(DataDirError::Federated { dir, cluster: upstream.cluster.to_string() })
            }
            None => Ok(()),
        },
        Role::Zone(_) | Role::Global => {
            let is_local = |key: &Key, owner: &Owner| {
                let info = key.kind().info();
                info.author == Author::Operator && !info.syncs_to_global && *owner != Owner::Global
            };
            let mut resources = snapshot.iter();
            match resources.find(|resource| is_local(&resource.key, &resource.owner)) {
                Some(resource) => Err(DataDirError::Standalone { dir, key: resource.key.clone() }),
                None => Ok(()),
            }
        }
    }
}

/// Finds a resource that was written locally under another zone name. Skips the ingresses,
/// services and policies that a federated zone receives from other zones.
fn find_foreign_resource<'a>(
    role: &Role,
    snapshot: &'a Snapshot,
) -> Option<(&'a Resource, &'a str)> {
    let own_zone = role.zone()?;
    let has_upstream = snapshot.upstream().is_some();
    let is_copy = |resource: &Resource| {
        resource.key.kind() == Kind::ZoneIngress
            || resource.key.kind().info().has_envelope()
                && unhashed_name(resource.key.name()).is_some()
    };
    let local = snapshot.iter().filter(|resource| !has_upstream || !is_copy(resource));
    local.into_iter().find_map(|resource| match &resource.owner {
        Owner::Zone(owner) if owner != own_zone => Some((&**resource, &**owner)),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use higuma_model::testing::{dataplane, mesh, snapshot, zone_ingress};
    use higuma_model::{ClusterId, Upstream};

    use super::*;

    #[test]
    fn rejects_data_dir_of_another_zone() {
        let west = || Owner::zone("west");
        let proxy = dataplane("web-1").tag("kuma.io/service", "web").inbound(80);
        let proxy = snapshot([proxy.resource(west(), 1)]);
        let ingress = snapshot([zone_ingress("west-1").resource(west(), 1)]);
        let mut synced = ingress.clone();
        synced.set_upstream(Upstream { cluster: ClusterId(7), epoch: 1, version: 1 }, 2);
        let standalone = snapshot([mesh("default").resource(west(), 1)]);
        let (zone, standalone_role) = (Role::Zone("east".into()), Role::Standalone("east".into()));
        for (role, state, rejected) in [
            (&zone, &proxy, true),
            (&zone, &ingress, true),
            (&zone, &synced, false),
            (&standalone_role, &standalone, true),
            (&Role::Zone("west".into()), &proxy, false),
        ] {
            let result = check(role, state, Path::new("/data")).map_err(|error| error.to_string());
            assert_eq!(result.is_err(), rejected, "{role:?}: {result:?}");
            if let Err(error) = result {
                assert!(
                    error.contains("belongs to zone west") && error.contains("is zone east"),
                    "{error}"
                );
            }
        }
    }

    #[test]
    fn accepts_own_policies_and_copies_from_other_zones() {
        let policy = |key: Key, zone: &str, version| Resource {
            key,
            ..mesh("default").resource(Owner::zone(zone), version)
        };
        let key = Key::new(Kind::MeshTimeout, "default", "slow");
        let copy = higuma_model::zone_copy_key(&key, "west");
        let mut state = snapshot([policy(key, "east", 1), policy(copy, "west", 2)]);
        state.set_upstream(Upstream { cluster: ClusterId(7), epoch: 1, version: 1 }, 3);
        let check = |zone: &str| check(&Role::Zone(zone.into()), &state, Path::new("/data"));
        assert!(check("east").is_ok());
        assert!(
            matches!(check("north"), Err(DataDirError::OtherZone { owner, .. }) if owner == "east")
        );
    }

    #[test]
    fn rejects_data_dir_of_another_mode() {
        let (standalone_role, federated_role) =
            (Role::Standalone("east".into()), Role::Zone("east".into()));
        let east = Owner::zone("east");
        let proxy = || dataplane("web-1").tag("kuma.io/service", "web").inbound(80);
        let empty = snapshot([]);
        let standalone = snapshot([
            mesh("default").resource(east.clone(), 1),
            proxy().resource(east.clone(), 2),
        ]);
        let mut federated =
            snapshot([mesh("default").resource(Owner::Global, 1), proxy().resource(east, 2)]);
        federated.set_upstream(Upstream { cluster: ClusterId(7), epoch: 1, version: 1 }, 3);
        let check = |role: &Role, state: &Snapshot| {
            check(role, state, Path::new("/data")).map_err(|error| error.to_string())
        };
        for role in [&standalone_role, &federated_role] {
            assert_eq!(check(role, &empty), Ok(()));
        }
        assert_eq!(check(&standalone_role, &standalone), Ok(()));
        assert_eq!(check(&federated_role, &federated), Ok(()));
        let error = check(&federated_role, &standalone).expect_err("standalone data");
        assert!(
            error.contains("belongs to a standalone zone") && error.contains("/data"),
            "{error}"
        );
        let error = check(&standalone_role, &federated).expect_err("federated");
        assert!(error.contains("syncs from a global control plane (cluster 0"), "{error}");
    }
}
