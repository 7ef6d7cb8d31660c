//! History routes: change lists, past versions of a resource, and diffs.

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use higuma_model::{
    Key, Kind, Resource, Scope, Timestamp, Violation, parse_rfc3339, render, rfc3339,
};
use higuma_serve::Peer;
use higuma_store::{Change, Consistency, Edit, Filter, History, HistoryError};
use http::request::Parts;
use http::{Method, StatusCode, Uri, header};
use serde_json::{Value, json};

use crate::api::{Api, Shared};
use crate::error::{Action, ApiError};
use crate::path::Target;
use crate::response::ApiResponse;

/// Path suffix of history requests.
const SUFFIX: &str = "/_history";
/// Default and maximum number of changes per page.
const DEFAULT_SIZE: usize = 100;
const MAX_SIZE: usize = 1000;

/// Parses a history path into a filter. Returns `None` for other paths.
pub(crate) fn target(path: &str) -> Option<Filter> {
    let path = path.trim_end_matches('/').strip_suffix(SUFFIX)?;
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    match parts[..] {
        [""] => Some(Filter::default()),
        ["meshes", mesh] => Some(Filter { mesh: Some(mesh.to_owned()), ..Filter::default() }),
        _ => match Target::parse(path)? {
            Target::One(key) => Some(Filter::for_key(&key)),
            Target::All { kind, mesh } => Some(Filter { kind: Some(kind), mesh, name: None }),
        },
    }
}

/// Handles a history request.
pub(crate) async fn handle(
    api: &Api,
    filter: Filter,
    request: &Parts,
) -> Result<ApiResponse, ApiError> {
    if request.method != Method::GET {
        return Err(ApiError::not_allowed("the history is read-only: use GET"));
    }
    let mut query = HistoryQuery::parse(&request.uri, &["type", "size", "before"])?;
    query.filter.kind = query.filter.kind.or(filter.kind);
    let filter = Filter { kind: query.filter.kind, ..filter };
    let version = current_version(api, query.consistency).await?;
    let page = api.store.history().page(filter, query.before, query.size).await?;
    let items: Vec<Value> = page.changes.iter().map(change).collect();
    let next = page.before.map(|before| next_page(request, before));
    let body = json!({"items": items, "next": next, "compacted": page.compacted});
    Ok(ApiResponse { status: StatusCode::OK, version, modified_at: None, body, replayed: false })
}

/// Returns whether the query requests a past version.
pub(crate) fn has_at_param(uri: &Uri) -> bool {
    let pairs = uri.query().unwrap_or_default().split('&');
    pairs.into_iter().any(|pair| pair.split('=').next() == Some("at"))
}

/// `GET …?at=VERSION|TIME`: a past version of a resource.
pub(crate) async fn at(api: &Api, key: &Key, request: &Parts) -> Result<ApiResponse, ApiError> {
    let query = HistoryQuery::parse(&request.uri, &["at"])?;
    let now = current_version(api, query.consistency).await?;
    let history = api.store.history();
    let point = query.at.unwrap_or(PointInTime::Version(now));
    let version = point.version(history).await?;
    let resource = history.at(key, version).await?.ok_or_else(|| {
        let detail = format!("{key} did not exist at version {version}");
        ApiError::new(StatusCode::NOT_FOUND, Action::Get.title(), detail)
    })?;
    Ok(ApiResponse {
        status: StatusCode::OK,
        version,
        modified_at: None,
        body: render(&resource),
        replayed: false,
    })
}

/// `GET /_diff?from=&to=`: the changes between two versions.
pub(crate) async fn diff(State(api): Shared, request: Request) -> Response {
    difference(&api, &request.into_parts().0).await.into_response()
}

async fn difference(api: &Api, request: &Parts) -> Result<ApiResponse, ApiError> {
    let query = HistoryQuery::parse(&request.uri, &["from", "to", "type", "mesh", "name"])?;
    let now = current_version(api, query.consistency).await?;
    let history = api.store.history();
    let from = query.from.unwrap_or(PointInTime::Version(now)).version(history).await?;
    let to = query.to.unwrap_or(PointInTime::Version(now)).version(history).await?;
    let edits = history.diff(from, to, query.filter).await?;
    let local = api.role.owner();
    let render = |change: &Edit| {
        let mut body = edit(change);
        if change.before.iter().chain(&change.after).any(|resource| resource.owner != local) {
            body["readOnly"] = true.into();
        }
        body
    };
    let changes: Vec<Value> = edits.iter().map(render).collect();
    let body = json!({"from": from, "to": to, "changes": changes});
    Ok(ApiResponse {
        status: StatusCode::OK,
        version: now,
        modified_at: None,
        body,
        replayed: false,
    })
}

/// Returns the current version once the history has caught up with it.
async fn current_version(api: &Api, consistency: Consistency) -> Result<u64, ApiError> {
    let read = api.store.read(consistency).await;
    let version = read.map_err(|error| (Action::List, error))?.version();
    api.store.history().wait_for_version(version).await?;
    Ok(version)
}

/// Renders one version as JSON, with its edits, author, time, source and reason.
pub(crate) fn change(change: &Change) -> Value {
    let origin = &change.origin;
    json!({
        "version": change.version,
        "at": rfc3339(change.at),
        "who": origin.actor.as_deref(),
        "from": origin.address.as_deref(),
        "node": (origin.node != 0).then_some(origin.node),
        "reason": origin.reason.as_deref(),
        "changes": change.edits.iter().map(edit).collect::<Vec<_>>(),
    })
}

fn edit(edit: &Edit) -> Value {
    let operation = match (&edit.before, &edit.after) {
        (None, _) => "created",
        (Some(_), Some(_)) => "updated",
        (Some(_), None) => "deleted",
    };
    let value = |resource: &Option<std::sync::Arc<Resource>>| {
        resource.as_ref().map(|resource| render(resource))
    };
    let mut body = json!({"operation": operation, "type": edit.key.kind().name()});
    if edit.key.kind().scope() == Scope::Mesh {
        body["mesh"] = edit.key.mesh().into();
    }
    body["name"] = edit.key.name().into();
    body["value"] = value(&edit.after).into();
    body["previous"] = value(&edit.before).into();
    body["previousVersion"] = edit.before.as_ref().map(|before| before.modified_at).into();
    body
}

/// A version, specified directly or by timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PointInTime {
    Version(u64),
    Time(Timestamp),
}

impl PointInTime {
    fn parse(text: &str) -> Option<Self> {
        let version = text.parse().ok().map(Self::Version);
        version.or_else(|| parse_rfc3339(text).map(Self::Time))
    }

    async fn version(self, history: &History) -> Result<u64, HistoryError> {
        match self {
            Self::Version(version) => Ok(version),
            Self::Time(at) => history.version_at(at).await,
        }
    }
}

/// Query parameters of a history request. Unknown parameters are rejected.
#[derive(Debug)]
pub(crate) struct HistoryQuery {
    pub(crate) filter: Filter,
    consistency: Consistency,
    size: usize,
    before: Option<u64>,
    at: Option<PointInTime>,
    from: Option<PointInTime>,
    to: Option<PointInTime>,
}

impl HistoryQuery {
    /// Parses `consistency` and the parameters listed in `allowed`.
    pub(crate) fn parse(uri: &Uri, allowed: &[&str]) -> Result<Self, ApiError> {
        let invalid = |violations: Vec<Violation>| ApiError::invalid(Action::History, violations);
        let pairs = axum::extract::Query::<Vec<(String, String)>>::try_from_uri(uri)
            .map_err(|error| invalid(vec![violation("", error.to_string())]))?;
        let mut query = Self {
            filter: Filter::default(),
            consistency: Consistency::Linearizable,
            size: DEFAULT_SIZE,
            before: None,
            at: None,
            from: None,
            to: None,
        };
        let mut violations = Vec::new();
        for (key, value) in &pairs.0 {
            let known = allowed.contains(&&**key) || key == "consistency";
            let set =
                if known { query.set(key, value) } else { Err("is not supported here".into()) };
            violations.extend(set.err().map(|reason: String| violation(key, reason)));
        }
        if violations.is_empty() { Ok(query) } else { Err(invalid(violations)) }
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        let point = || {
            PointInTime::parse(value).map(Some).ok_or_else(|| {
                "must be a version, or a time such as 2026-01-31T14:00:00Z".to_owned()
            })
        };
        match key {
            "consistency" => match value {
                "linearizable" => self.consistency = Consistency::Linearizable,
                "stale" => self.consistency = Consistency::Stale,
                _ => return Err("must be \"linearizable\" or \"stale\"".to_owned()),
            },
            "size" => match value.parse() {
                Ok(size) if (1..=MAX_SIZE).contains(&size) => self.size = size,
                _ => return Err(format!("must be a number from 1 to {MAX_SIZE}")),
            },
            "before" => {
                let before = value.parse().map_err(|_| "must be a version".to_owned())?;
                self.before = Some(before);
            }
            "at" => self.at = point()?,
            "from" => self.from = point()?,
            "to" => self.to = point()?,
            "type" => {
                let kind: Kind = value.parse().map_err(|error| format!("{error}"))?;
                self.filter.kind = Some(kind);
            }
            "mesh" => self.filter.mesh = Some(value.to_owned()),
            _ => self.filter.name = Some(value.to_owned()),
        }
        Ok(())
    }

    /// Returns the version after which a watch starts.
    pub(crate) fn start_version(&self) -> Result<Option<u64>, ApiError> {
        match self.from {
            None => Ok(None),
            Some(PointInTime::Version(version)) => Ok(Some(version)),
            Some(PointInTime::Time(_)) => {
                let violations = vec![violation("from", "must be a version")];
                Err(ApiError::invalid(Action::History, violations))
            }
        }
    }
}

fn violation(field: &str, reason: impl Into<String>) -> Violation {
    Violation { field: field.to_owned(), reason: reason.into() }
}

fn next_page(request: &Parts, before: u64) -> String {
    let host = request.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let is_tls = request.extensions.get::<Peer>().is_some_and(|peer| peer.tls);
    let scheme = if is_tls { "https" } else { "http" };
    let (host, path) = (host.unwrap_or("localhost"), request.uri.path());
    let mut url = format!("{scheme}://{host}{path}?before={before}");
    for pair in request.uri.query().unwrap_or_default().split('&') {
        if !pair.is_empty() && pair.split('=').next() != Some("before") {
            url.push('&');
            url.push_str(pair);
        }
    }
    url
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_history_paths() {
        let mesh = |name: &str| Some(name.to_owned());
        for (path, expected) in [
            ("/_history", Some(Filter::default())),
            ("/meshes/m/_history", Some(Filter { mesh: mesh("m"), ..Filter::default() })),
            (
                "/meshes/m/traffic-routes/r/_history",
                Some(Filter::for_key(&Key::new(Kind::TrafficRoute, "m", "r"))),
            ),
            ("/zones/east/_history", Some(Filter::for_key(&Key::new(Kind::Zone, "", "east")))),
            ("/meshes/m/traffic-routes/r", None),
            ("/nothing/_history", None),
        ] {
            assert_eq!(target(path), expected, "{path}");
        }
    }

    #[test]
    fn parses_version_or_time() {
        assert_eq!(PointInTime::parse("12"), Some(PointInTime::Version(12)));
        let time = PointInTime::parse("1970-01-01T00:00:01.5Z");
        assert_eq!(time, Some(PointInTime::Time(Timestamp(1_500))));
        for invalid in ["", "-1", "yesterday", "2026-01-31"] {
            assert_eq!(PointInTime::parse(invalid), None, "{invalid}");
        }
    }
}
