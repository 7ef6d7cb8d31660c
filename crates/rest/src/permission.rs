//! The permission that a request requires. Each route declares its own.
//!
//! A request that matches no route requires an administrator.

use higuma_model::{Author, Key, Kind, Scope};
use higuma_store::Filter;
use http::{Method, Uri};

use crate::caller::Caller;
use crate::history::HistoryQuery;
use crate::roles::{Access, MeshScope};
use crate::routes::{self, Params};

/// The authorization of a route, as a function of its parameters.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Rule {
    Public,
    Admin,
    AnyRead,
    AnyWrite,
    DataplaneTokens,
    /// Reading the path's resource or list.
    Read,
    Put,
    Delete,
    History,
    /// Reading these kinds, in the path's mesh if it has one.
    ReadKinds(&'static [Kind]),
    /// Reading the proxies and all policies, in the path's mesh if it has one.
    Inspect,
    WriteZones,
}

impl Rule {
    /// Describes who may call the route, for the OpenAPI document.
    pub(crate) fn describe(self) -> String {
        match self {
            Self::Public => "no authentication".to_owned(),
            Self::Admin => "the group mesh-system:admin".to_owned(),
            Self::AnyRead => "read access to anything".to_owned(),
            Self::AnyWrite => "write access to each resource".to_owned(),
            Self::DataplaneTokens => "write access to DataplaneToken in the mesh".to_owned(),
            Self::Read => {
                "read access to the type, or for Secrets the group mesh-system:admin".to_owned()
            }
            Self::Put | Self::Delete => "write access to the type".to_owned(),
            Self::History => "read access to every type that the response can contain".to_owned(),
            Self::ReadKinds(kinds) => format!("read access to {kinds:?}"),
            Self::Inspect => "read access to the proxies and all policies".to_owned(),
            Self::WriteZones => "write access to Zone".to_owned(),
        }
    }
}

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
        routes::find(method, uri.path())
            .map_or(Self::Admin, |(route, params)| Self::new(route.rule, &params, uri))
    }

    fn new(rule: Rule, params: &Params, uri: &Uri) -> Self {
        let scope = params.mesh.clone().map_or(MeshScope::All, MeshScope::Mesh);
        let read = |kind, scope| Self::All(vec![(Access::Read, kind, scope)]);
        match rule {
            _ if params.kind == Some(Kind::GlobalSecret) => Self::Admin,
            Rule::Public => Self::Public,
            Rule::Admin => Self::Admin,
            Rule::AnyRead => Self::AnyRead,
            Rule::AnyWrite => Self::AnyWrite,
            Rule::DataplaneTokens => Self::DataplaneTokens,
            // Write access to Secrets does not grant read access.
            Rule::Read if params.kind() == Kind::Secret => Self::Admin,
            Rule::Read if params.name.is_some() => {
                read(params.kind(), MeshScope::from_key(&params.key()))
            }
            Rule::Read if params.mesh.is_some() => read(params.kind(), scope),
            Rule::Read => read(params.kind(), list_scope(params.kind())),
            Rule::Put => Self::All(write_permissions(&params.key(), false)),
            Rule::Delete => Self::All(write_permissions(&params.key(), true)),
            Rule::History => Self::for_history(params.filter(), uri),
            Rule::ReadKinds(kinds) => {
                Self::All(kinds.iter().map(|kind| (Access::Read, *kind, scope.clone())).collect())
            }
            Rule::Inspect => Self::inspect(&scope),
            Rule::WriteZones => Self::All(vec![(Access::Write, Kind::Zone, MeshScope::All)]),
        }
    }

    /// Requires read access to everything that a proxy's configuration is derived from. A policy of any
    /// kind can appear in a response, if only as the cause of an override.
    pub(crate) fn inspect(scope: &MeshScope) -> Self {
        let policies = Kind::ALL.into_iter().filter(|kind| kind.info().policy.is_some());
        let zones = [Kind::Zone, Kind::ZoneIngress, Kind::ZoneEgress]
            .into_iter()
            .filter(|_| *scope == MeshScope::All);
        let kinds = [Kind::Dataplane].into_iter().chain(policies).chain(zones);
        Self::All(kinds.map(|kind| (Access::Read, kind, scope.clone())).collect())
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
            ("GET", "/_progress", RequiredPermission::AnyRead),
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
            ("GET", "/gui/", RequiredPermission::Public),
            ("GET", "/_check", RequiredPermission::inspect(&MeshScope::All)),
            ("GET", "/zoneingresses/i/xds", RequiredPermission::inspect(&MeshScope::All)),
            ("GET", "/meshes/m/dataplanes/d/xds", RequiredPermission::inspect(&mesh("m"))),
            ("GET", "/meshes/m/_diagnose", RequiredPermission::inspect(&mesh("m"))),
            ("GET", "/meshes/m/_graph", read(Kind::Dataplane, mesh("m"))),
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
