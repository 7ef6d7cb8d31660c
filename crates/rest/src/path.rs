//! Routing of resource paths.

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use higuma_model::{Author, Key, Kind, Resource, Scope, Snapshot, render};
use http::Method;

use crate::api::Shared;
use crate::error::ApiError;
use crate::{history, overview, read, rules, write};

/// The resource or list that a path refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Target {
    One(Key),
    /// All resources of a kind, optionally in one mesh.
    All {
        kind: Kind,
        mesh: Option<String>,
    },
}

impl Target {
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Self::One(key) => key.kind(),
            Self::All { kind, .. } => *kind,
        }
    }

    /// Parses Kuma's paths: `/P`, `/P/{name}`, `/meshes/{mesh}/P`, `/meshes/{mesh}/P/{name}`.
    pub(crate) fn parse(path: &str) -> Option<Self> {
        let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
        let global = |kind: &Kind| kind.scope() == Scope::Global;
        let in_mesh = |kind: &Kind| kind.scope() == Scope::Mesh;
        Some(match parts[..] {
            [kind] => Self::All { kind: Kind::from_path(kind)?, mesh: None },
            [kind, name] => Self::One(Key::new(Kind::from_path(kind).filter(global)?, "", name)),
            ["meshes", mesh, kind] => {
                let kind = Kind::from_path(kind).filter(in_mesh)?;
                Self::All { kind, mesh: Some(mesh.to_owned()) }
            }
            ["meshes", mesh, kind, name] => {
                Self::One(Key::new(Kind::from_path(kind).filter(in_mesh)?, mesh, name))
            }
            _ => return None,
        })
    }
}

const INTERNAL_SECRETS: &str = "GlobalSecrets are internal to the control plane";

/// Returns the reason if a kind cannot be written through REST on any control plane.
pub(crate) fn read_only_reason(kind: Kind) -> Option<String> {
    match kind {
        Kind::GlobalSecret => Some(INTERNAL_SECRETS.to_owned()),
        Kind::ZoneIngress => Some(
            "a ZoneIngress is registered and removed by its proxy: run `higuma ingress run \
             --ingress-file …` in its zone"
                .to_owned(),
        ),
        Kind::ZoneEgress => {
            Some("a ZoneEgress is registered and removed by its proxy: run `higuma egress run` in its zone".to_owned())
        }
        kind if kind.info().author == Author::ControlPlane => {
            Some(format!("{kind} is managed by the control plane"))
        }
        _ => None,
    }
}

/// Handles all resource requests.
pub(crate) async fn resource(State(api): Shared, request: Request) -> Response {
    if let Some(target) = overview::target(request.uri().path()) {
        let parts = request.into_parts().0;
        return overview::handle(&api, target, &parts).await.into_response();
    }
    if let Some(filter) = history::target(request.uri().path()) {
        let parts = request.into_parts().0;
        return history::handle(&api, filter, &parts).await.into_response();
    }
    if let Some(key) = rules::target(request.uri().path()) {
        let parts = request.into_parts().0;
        return rules::handle(&api, &key, &parts).await.into_response();
    }
    let Some(target) = Target::parse(request.uri().path()) else {
        return ApiError::no_route(request.uri().path()).into_response();
    };
    if target.kind() == Kind::GlobalSecret {
        return ApiError::not_allowed(INTERNAL_SECRETS).into_response();
    }
    let (parts, body) = request.into_parts();
    let result = match (parts.method.clone(), target) {
        (Method::GET, Target::One(key)) if history::has_at_param(&parts.uri) => {
            history::at(&api, &key, &parts).await
        }
        (Method::GET, Target::One(key)) => read::get(&api, &key, &parts.uri).await,
        (Method::GET, Target::All { kind, mesh }) => {
            // Lists omit the data of Secrets.
            let show = |_: &Snapshot, resource: &Resource| render(resource);
            read::list(&api, kind, mesh.as_deref(), &parts, show).await
        }
        (method @ (Method::PUT | Method::DELETE), Target::One(key)) => {
            if let Some(reason) = read_only_reason(key.kind()) {
                Err(ApiError::not_allowed(reason))
            } else if method == Method::PUT {
                write::put(&api, &key, &parts, body).await
            } else {
                write::delete(&api, &key, &parts).await
            }
        }
        (method, target) => {
            Err(ApiError::not_allowed(format!("{method} is not supported for {}", target.kind())))
        }
    };
    result.into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_kuma_paths() {
        let one = |kind, mesh, name| Some(Target::One(Key::new(kind, mesh, name)));
        let all =
            |kind, mesh: Option<&str>| Some(Target::All { kind, mesh: mesh.map(str::to_owned) });
        for (path, expected) in [
            ("/meshes", all(Kind::Mesh, None)),
            ("/meshes/default", one(Kind::Mesh, "", "default")),
            ("/traffic-permissions", all(Kind::TrafficPermission, None)),
            ("/meshes/m/traffic-permissions", all(Kind::TrafficPermission, Some("m"))),
            ("/meshes/m/traffic-permissions/t", one(Kind::TrafficPermission, "m", "t")),
            ("/zones/east", one(Kind::Zone, "", "east")),
            ("/traffic-permissions/t", None),
            ("/meshes/m/zones/east", None),
            ("/meshes/m/unknown", None),
            ("/a/b/c/d/e", None),
        ] {
            assert_eq!(Target::parse(path), expected, "{path}");
        }
    }
}
