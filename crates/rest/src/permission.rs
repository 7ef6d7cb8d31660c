//! The permission that a request requires, derived from its method and URL.
//!
//! Routes that are not listed here require an administrator, so new routes are denied by default.

use higuma_model::{Author, Key, Kind, Scope};
use higuma_store::Filter;
use http::{Method, Uri};

use crate::caller::Caller;
use crate::history::{self, HistoryQuery};
use crate::path::Target;
use crate::roles::{Access, MeshScope};
use crate::{overview, rules};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RequiredPermission {
    /// No authentication.
    Public,
    Admin,
    /// All of the listed permissions.
    All(Vec<(Access, Kind, MeshScope)>),
    /// Permission to issue dataplane tokens. The handler checks the mesh in the body.
    DataplaneTokens,
    /// Read access to any resource.
    AnyRead,
    /// Write access to any resource. The handler checks each operation in the body.
    AnyWrite,
}

impl RequiredPermission {
    pub(crate) fn for_request(method: &Method, uri: &Uri) -> Self {
        let path = uri.path();
        let is_read = *method == Method::GET;
        match path {
            "/" | "/who-am-i" if is_read => return Self::Public,
            // These routes describe nodes and zones, which are not mesh-scoped.
            "/_cluster" | "/_progress" if is_read => return Self::read(Kind::Zone, MeshScope::All),
            "/_credentials" if is_read => return Self::AnyRead,
            "/_transactions" => return Self::AnyWrite,
            "/tokens/dataplane" if *method == Method::POST => return Self::DataplaneTokens,
            "/_diff" | "/_watch" if is_read => return Self::for_history(Filter::default(), uri),
            _ => {}
        }
        if is_read && is_zone_owned_path(path) {
            let all = |kind| (Access::Read, kind, MeshScope::All);
            return Self::All(vec![all(Kind::Zone), all(Kind::Dataplane)]);
        }
        if *method == Method::POST && is_zone_write_path(path) {
            return Self::All(vec![(Access::Write, Kind::Zone, MeshScope::All)]);
        }
        if let Some(target) = overview::target(path) {
            return Self::for_target(method, target);
        }
        if let Some(filter) = history::target(path) {
            return if is_read { Self::for_history(filter, uri) } else { Self::Admin };
        }
        if let Some(key) = rules::target(path).filter(|_| is_read) {
            // A policy of any kind can appear in the response, if only as the cause of an override.
            let policies = Kind::ALL.into_iter().filter(|kind| kind.info().policy.is_some());
            let kinds = [Kind::Dataplane].into_iter().chain(policies);
            let read = |kind| (Access::Read, kind, MeshScope::from_key(&key));
            return Self::All(kinds.map(read).collect());
        }
        Target::parse(path).map_or(Self::Admin, |target| Self::for_target(method, target))
    }

    fn read(kind: Kind, scope: MeshScope) -> Self {
        Self::All(vec![(Access::Read, kind, scope)])
    }

    fn for_target(method: &Method, target: Target) -> Self {
        match (method.clone(), target) {
            (_, target) if target.kind() == Kind::GlobalSecret => Self::Admin,
            // Write access to Secrets does not grant read access.
            (Method::GET, target) if target.kind() == Kind::Secret => Self::Admin,
            (Method::GET, Target::One(key)) => Self::read(key.kind(), MeshScope::from_key(&key)),
            (Method::GET, Target::All { kind, mesh: Some(mesh) }) => {
                Self::read(kind, MeshScope::Mesh(mesh))
            }
            (Method::GET, Target::All { kind, mesh: None }) => Self::read(kind, list_scope(kind)),
            (Method::PUT, Target::One(key)) => Self::All(write_permissions(&key, false)),
            (Method::DELETE, Target::One(key)) => Self::All(write_permissions(&key, true)),
            _ => Self::Admin,
        }
    }

    /// Requires read access to everything that a history, diff or watch could return.
    fn for_history(filter: Filter, uri: &Uri) -> Self {
        let allowed = ["from", "to", "type", "mesh", "name", "size", "before"];
        let Ok(HistoryQuery { filter: requested, .. }) = HistoryQuery::parse(uri, &allowed) else {
            // A malformed query returns no data. The handler reports the error.
            return Self::AnyRead;
        };
        let kind = requested.kind.or(filter.kind);
        let (mesh, name) = (filter.mesh.or(requested.mesh), filter.name.or(requested.name));
        let recorded = Kind::ALL.into_iter().filter(|kind| kind.info().author == Author::Operator);
        let kinds = recorded.filter(|candidate| kind.is_none_or(|kind| kind == *candidate));
        let scope = |kind: Kind| match (kind, &mesh, &name) {
            (Kind::Mesh, Some(mesh), _) | (Kind::Mesh, None, Some(mesh)) => {
                Some(MeshScope::Mesh(mesh.clone()))
            }
            (kind, Some(mesh), _) if kind.scope() == Scope::Mesh => {
                Some(MeshScope::Mesh(mesh.clone()))
            }
            (kind, Some(_), _) if kind.scope() == Scope::Global => None,
            _ => Some(MeshScope::All),
        };
        let permissions: Vec<_> =
            kinds.filter_map(|kind| Some((Access::Read, kind, scope(kind)?))).collect();
        // Empty for kinds without a history.
        if permissions.is_empty() { Self::Admin } else { Self::All(permissions) }
    }

    /// Returns the reason for denying the caller, or `None` if access is allowed.
    pub(crate) fn missing(&self, caller: &Caller) -> Option<String> {
        if caller.is_admin() {
            return None;
        }
        match self {
            Self::Public => None,
            Self::Admin => Some(
                "may not perform this operation: it requires the group mesh-system:admin"
                    .to_owned(),
            ),
            Self::All(permissions) => caller.missing_permission(permissions),
            Self::DataplaneTokens if caller.can_issue_tokens(&MeshScope::Any) => None,
            Self::DataplaneTokens => Some("may not issue dataplane tokens in any mesh".to_owned()),
            Self::AnyRead if caller.has_any_access(Access::Read) => None,
            Self::AnyRead => Some("may not read anything".to_owned()),
            Self::AnyWrite if caller.has_any_access(Access::Write) => None,
            Self::AnyWrite => Some("may not write anything".to_owned()),
        }
    }
}

/// Matches `/zones/NAME/_owned`, which covers a zone's resources in all meshes.
fn is_zone_owned_path(path: &str) -> bool {
    is_zone_path(path, "_owned")
}

/// Matches draining and verifying a zone, which need the same permission as disabling it.
fn is_zone_write_path(path: &str) -> bool {
    ["_drain", "_undrain", "_verify"].iter().any(|suffix| is_zone_path(path, suffix))
}

fn is_zone_path(path: &str, suffix: &str) -> bool {
    let name = path.strip_prefix("/zones/").and_then(|rest| rest.strip_suffix(suffix));
    name.and_then(|name| name.strip_suffix('/')).is_some_and(|name| !name.contains('/'))
}

/// Returns the scope of a list request without a mesh.
fn list_scope(kind: Kind) -> MeshScope {
    match (kind, kind.scope()) {
        (Kind::Mesh, _) | (_, Scope::Mesh) => MeshScope::Any,
        (_, Scope::Global) => MeshScope::All,
    }
}

/// Returns the permissions needed to change a resource. Deleting a Mesh also deletes its contents.
pub(crate) fn write_permissions(key: &Key, is_delete: bool) -> Vec<(Access, Kind, MeshScope)> {
    let scope = MeshScope::from_key(key);
    let mut permissions = vec![(Access::Write, key.kind(), scope.clone())];
    if is_delete && key.kind() == Kind::Mesh {
        let in_meshes = Kind::ALL
            .into_iter()
            .filter(|kind| kind.scope() == Scope::Mesh && kind.info().author == Author::Operator);
        permissions.extend(in_meshes.map(|kind| (Access::Write, kind, scope.clone())));
    }
    permissions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::too_many_lines, reason = "a table")]
    fn maps_routes_to_permissions_and_defaults_to_admin() {
        use Access::{Read, Write};
        let mesh = |name: &str| MeshScope::Mesh(name.to_owned());
        let permissions =
            |list: &[(Access, Kind, MeshScope)]| RequiredPermission::All(list.to_vec());
        let read = |kind, scope: MeshScope| permissions(&[(Read, kind, scope)]);
        let and_policies = |kinds: &[Kind], access, scope: MeshScope| {
            let written =
                Kind::ALL.into_iter().filter(|kind| kind.info().author == Author::Operator);
            let policies = written.filter(|kind| ![Kind::Mesh, Kind::Zone].contains(kind));
            let policies =
                policies.filter(|kind| scope == MeshScope::All || kind.scope() == Scope::Mesh);
            let kinds = kinds.iter().copied().chain(policies);
            kinds.map(|kind| (access, kind, scope.clone())).collect::<Vec<_>>()
        };
        let all_of_mesh = |access, name: &str| and_policies(&[Kind::Mesh], access, mesh(name));
        let everything =
            permissions(&and_policies(&[Kind::Mesh, Kind::Zone], Read, MeshScope::All));
        let route = "/meshes/m/traffic-routes";
        for (method, path, expected) in [
            ("GET", "/", RequiredPermission::Public),
            ("GET", "/who-am-i", RequiredPermission::Public),
            ("POST", "/", RequiredPermission::Admin),
            ("GET", "/_cluster", read(Kind::Zone, MeshScope::All)),
            ("GET", "/_progress", read(Kind::Zone, MeshScope::All)),
            ("POST", "/_transactions", RequiredPermission::AnyWrite),
            ("GET", "/_watch", everything.clone()),
            ("GET", "/_diff?from=1", everything.clone()),
            ("GET", "/_history", everything),
            ("POST", "/_watch", RequiredPermission::Admin),
            ("GET", "/_watch?mesh=m", RequiredPermission::All(all_of_mesh(Read, "m"))),
            ("GET", "/meshes/m/_history", RequiredPermission::All(all_of_mesh(Read, "m"))),
            // The query cannot widen the scope of the path.
            (
                "GET",
                "/meshes/m/_history?mesh=other",
                RequiredPermission::All(all_of_mesh(Read, "m")),
            ),
            ("GET", "/meshes/m/_history?type=TrafficRoute", read(Kind::TrafficRoute, mesh("m"))),
            ("GET", "/_watch?type=Mesh&name=m", read(Kind::Mesh, mesh("m"))),
            ("GET", "/_watch?type=TrafficRoute&name=r", read(Kind::TrafficRoute, MeshScope::All)),
            ("GET", "/_watch?type=Zone", read(Kind::Zone, MeshScope::All)),
            ("GET", "/_watch?type=Secret", RequiredPermission::Admin),
            ("GET", "/_diff?from=0&type=GlobalSecret", RequiredPermission::Admin),
            ("GET", "/meshes/m/_history?type=Zone", RequiredPermission::Admin),
            ("GET", "/_watch?type=Pod", RequiredPermission::AnyRead),
            ("GET", "/zones/east/_history", read(Kind::Zone, MeshScope::All)),
            ("GET", "/meshes", read(Kind::Mesh, MeshScope::Any)),
            ("GET", "/meshes/m", read(Kind::Mesh, mesh("m"))),
            ("GET", "/meshes/m?at=7", read(Kind::Mesh, mesh("m"))),
            ("PUT", "/meshes/m", permissions(&[(Write, Kind::Mesh, mesh("m"))])),
            ("DELETE", "/meshes/m", RequiredPermission::All(all_of_mesh(Write, "m"))),
            ("GET", "/traffic-routes", read(Kind::TrafficRoute, MeshScope::Any)),
            ("GET", route, read(Kind::TrafficRoute, mesh("m"))),
            (
                "PUT",
                "/meshes/m/traffic-routes/r",
                permissions(&[(Write, Kind::TrafficRoute, mesh("m"))]),
            ),
            ("POST", route, RequiredPermission::Admin),
            ("GET", "/zones", read(Kind::Zone, MeshScope::All)),
            (
                "GET",
                "/zones/east/_owned",
                permissions(&[
                    (Read, Kind::Zone, MeshScope::All),
                    (Read, Kind::Dataplane, MeshScope::All),
                ]),
            ),
            ("POST", "/zones/east/_replace", RequiredPermission::Admin),
            ("POST", "/zones/east/_rotate-cas", RequiredPermission::Admin),
            ("POST", "/zones/east/_revoke", RequiredPermission::Admin),
            ("POST", "/zones/east/_drain", permissions(&[(Write, Kind::Zone, MeshScope::All)])),
            ("POST", "/zones/east/_undrain", permissions(&[(Write, Kind::Zone, MeshScope::All)])),
            ("POST", "/zones/east/more/_drain", RequiredPermission::Admin),
            ("PUT", "/zones/east", permissions(&[(Write, Kind::Zone, MeshScope::All)])),
            ("GET", "/zones/_overview", read(Kind::Zone, MeshScope::All)),
            ("GET", "/zones+insights", read(Kind::Zone, MeshScope::All)),
            ("GET", "/dataplanes/_overview", read(Kind::Dataplane, MeshScope::Any)),
            ("GET", "/meshes/m/dataplanes/_overview", read(Kind::Dataplane, mesh("m"))),
            ("GET", "/meshes/m/dataplanes/d/_overview", read(Kind::Dataplane, mesh("m"))),
            ("GET", "/meshes/m/dataplane-insights/d", read(Kind::DataplaneInsight, mesh("m"))),
            ("GET", "/meshes/m/secrets", RequiredPermission::Admin),
            ("GET", "/secrets", RequiredPermission::Admin),
            ("GET", "/globalsecrets/user-token-signing-key-1", RequiredPermission::Admin),
            ("POST", "/tokens/user", RequiredPermission::Admin),
            ("POST", "/tokens/dataplane", RequiredPermission::DataplaneTokens),
            ("POST", "/tokens/dataplane/m/signing-keys", RequiredPermission::Admin),
            ("POST", "/tokens/zone", RequiredPermission::Admin),
            ("GET", "/tokens/user/signing-keys", RequiredPermission::Admin),
            ("GET", "/_kds", RequiredPermission::Admin),
            ("POST", "/_kds/adopt", RequiredPermission::Admin),
            ("GET", "/what-ever", RequiredPermission::Admin),
            ("GET", "/meshes/m/what-ever", RequiredPermission::Admin),
        ] {
            let required =
                RequiredPermission::for_request(&method.parse().unwrap(), &path.parse().unwrap());
            assert_eq!(required, expected, "{method} {path}");
        }
    }
}
