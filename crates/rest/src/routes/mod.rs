//! The routes of the API. One table drives dispatch, authorization and the OpenAPI document.

mod openapi;
mod table;

use std::convert::Infallible;
use std::sync::{Arc, LazyLock};

use axum::body::Body;
use axum::extract::{FromRequest, Request, State};
use axum::handler::Handler;
use axum::response::{IntoResponse, Response};
use futures::future::{BoxFuture, FutureExt as _};
use higuma_model::{Key, Kind};
use higuma_store::Filter;
use http::request::Parts;
use http::{HeaderValue, Method, header};
use schemars::{JsonSchema, Schema, SchemaGenerator};

use crate::api::{Api, Shared};
use crate::caller::Caller;
use crate::error::ApiError;
use crate::permission::Rule;

/// In the order in which they are tried.
static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(table::all);

type BoxedHandler = Box<dyn Fn(Request, Arc<Api>) -> BoxFuture<'static, Response> + Send + Sync>;

/// One operation.
pub(crate) struct Route {
    method: Method,
    /// `{mesh}` is a mesh, `{type}` the path of one of `kinds`, and any other placeholder a name.
    pub(crate) path: &'static str,
    /// The parts of `path` between its slashes.
    segments: Vec<&'static str>,
    kinds: fn(Kind) -> bool,
    pub(crate) rule: Rule,
    /// Empty for a route that the OpenAPI document omits.
    summary: &'static str,
    /// The names of its query parameters, which `openapi` describes.
    query: &'static [&'static str],
    request: Option<Content>,
    response: Content,
    /// `None` if the router of the tokens, or of one kind of control plane, serves it.
    handler: Option<BoxedHandler>,
}

/// The body of a request or response.
#[derive(Clone, Copy)]
enum Content {
    Json(fn(&mut SchemaGenerator) -> Schema),
    /// A manifest of the path's kind.
    Resource,
    ResourceList,
    /// A JSON object whose fields the document does not describe.
    Object,
    /// Another media type.
    Other(&'static str),
}

impl Content {
    fn of<T: JsonSchema>() -> Self {
        Self::Json(SchemaGenerator::subschema_for::<T>)
    }
}

/// The values of a path's placeholders.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Params {
    pub(crate) kind: Option<Kind>,
    pub(crate) mesh: Option<String>,
    pub(crate) name: Option<String>,
}

impl Params {
    pub(crate) fn kind(&self) -> Kind {
        self.kind.expect("invariant: the route has a {type}")
    }

    pub(crate) fn mesh(&self) -> &str {
        self.mesh.as_deref().unwrap_or_default()
    }

    pub(crate) fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    pub(crate) fn key(&self) -> Key {
        Key::new(self.kind(), self.mesh(), self.name())
    }

    /// Returns the part of the history that the path selects.
    pub(crate) fn filter(&self) -> Filter {
        match self.name {
            Some(_) => Filter::for_key(&self.key()),
            None => Filter { kind: self.kind, mesh: self.mesh.clone(), name: None },
        }
    }
}

/// An authorized request, as the argument of a handler.
pub(crate) struct Call {
    pub(crate) api: Arc<Api>,
    pub(crate) params: Params,
    pub(crate) parts: Parts,
    pub(crate) body: Body,
}

impl Call {
    pub(crate) fn caller(&self) -> Caller {
        Caller::from_request(&self.parts)
    }
}

impl FromRequest<Arc<Api>> for Call {
    type Rejection = Infallible;

    async fn from_request(request: Request, api: &Arc<Api>) -> Result<Self, Infallible> {
        let (mut parts, body) = request.into_parts();
        Ok(Self {
            api: api.clone(),
            params: parts.extensions.remove().unwrap_or_default(),
            parts,
            body,
        })
    }
}

impl Route {
    fn new(method: Method, path: &'static str, rule: Rule, summary: &'static str) -> Self {
        let (request, response) = (None, Content::Object);
        Self {
            method,
            path,
            segments: path.trim_matches('/').split('/').collect(),
            kinds: |_| true,
            rule,
            summary,
            query: &[],
            request,
            response,
            handler: None,
        }
    }

    fn to<T: 'static>(self, handler: impl Handler<T, Arc<Api>>) -> Self {
        Self {
            handler: Some(Box::new(move |request, api| handler.clone().call(request, api).boxed())),
            ..self
        }
    }

    fn kinds(self, kinds: fn(Kind) -> bool) -> Self {
        Self { kinds, ..self }
    }

    fn query(self, query: &'static [&'static str]) -> Self {
        Self { query, ..self }
    }

    fn takes(self, request: Content) -> Self {
        Self { request: Some(request), ..self }
    }

    fn returns(self, response: Content) -> Self {
        Self { response, ..self }
    }

    fn matches(&self, segments: &[&str]) -> Option<Params> {
        if segments.len() != self.segments.len() {
            return None;
        }

        let mut type_path = None;
        let mut mesh = None;
        let mut name = None;
        for (&expected, &segment) in self.segments.iter().zip(segments) {
            match expected {
                "{type}" => type_path = Some(segment),
                "{mesh}" if !segment.is_empty() => mesh = Some(segment),
                _ if expected.starts_with('{') && !segment.is_empty() => name = Some(segment),
                _ if segment == expected => {}
                _ => return None,
            }
        }

        let kind = match type_path {
            Some(path) => Some(Kind::from_path(path).filter(|kind| (self.kinds)(*kind))?),
            None => None,
        };
        Some(Params { kind, mesh: mesh.map(Into::into), name: name.map(Into::into) })
    }
}

/// Removes the outer slashes, and converts Kuma's legacy `TYPE+insights` to an overview's path.
fn normalize(path: &str) -> String {
    let path = path.trim_matches('/');
    match path.contains("+insights") {
        true => path.replacen("+insights", "", 1) + "/_overview",
        false => path.to_owned(),
    }
}

/// A route, and the values of its placeholders in a request's path.
type Match = (&'static Route, Params);

/// Returns the routes that share the first path template that matches.
fn candidates(path: &str) -> Vec<Match> {
    let path = normalize(path);
    let segments: Vec<&str> = path.split('/').collect();

    let mut found: Vec<Match> = Vec::new();
    for route in ROUTES.iter() {
        let has_other_template = found.first().is_some_and(|(first, _)| first.path != route.path);
        if !has_other_template && let Some(params) = route.matches(&segments) {
            found.push((route, params));
        }
    }
    found
}

pub(crate) fn find(method: &Method, path: &str) -> Option<Match> {
    candidates(path).into_iter().find(|(route, _)| route.method == *method)
}

/// Calls the handler of a request's route.
pub(crate) async fn dispatch(State(api): Shared, mut request: Request) -> Response {
    let (method, path) = (request.method(), request.uri().path());
    if let Some((Route { handler: Some(handler), .. }, params)) = find(method, path) {
        request.extensions_mut().insert(params);
        return handler(request, api).await;
    }
    let served = candidates(path).into_iter().filter(|(route, _)| route.handler.is_some());
    let allowed = served.map(|(route, _)| route.method.as_str()).collect::<Vec<_>>().join(", ");
    let Some(allow) = HeaderValue::from_str(&allowed).ok().filter(|allow| !allow.is_empty()) else {
        return ApiError::no_route(path).into_response();
    };
    let error = ApiError::not_allowed(format!("{method} is not supported here; use {allowed}"));
    ([(header::ALLOW, allow)], error).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_kuma_paths() {
        let params = |kind, mesh: &str, name: &str| {
            let [mesh, name] =
                [mesh, name].map(|text| Some(text.to_owned()).filter(|it| !it.is_empty()));
            Some(Params { kind: Some(kind), mesh, name })
        };
        for (path, expected) in [
            ("/meshes", params(Kind::Mesh, "", "")),
            ("/meshes/default/", params(Kind::Mesh, "", "default")),
            ("/traffic-permissions", params(Kind::TrafficPermission, "", "")),
            ("/meshes/m/traffic-permissions", params(Kind::TrafficPermission, "m", "")),
            ("/meshes/m/traffic-permissions/t", params(Kind::TrafficPermission, "m", "t")),
            ("/meshes/m/dataplanes+insights/d", params(Kind::Dataplane, "m", "d")),
            ("/zones/east", params(Kind::Zone, "", "east")),
            ("/traffic-permissions/t", None),
            ("/meshes//traffic-permissions", None),
            ("/meshes/m/zones/east", None),
            ("/meshes/m/unknown", None),
            ("/a/b/c/d/e", None),
        ] {
            assert_eq!(find(&Method::GET, path).map(|(_, params)| params), expected, "{path}");
        }
    }
}
