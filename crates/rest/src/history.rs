//! History routes: change lists, past versions of a resource, and diffs.

use higuma_api::history as api;
use higuma_model::{
    Key, Kind, Resource, Scope, Timestamp, Violation, parse_rfc3339, render, rfc3339,
};
use higuma_serve::Peer;
use higuma_store::{Change, Consistency, Edit, Filter, History, HistoryError};
use http::request::Parts;
use http::{StatusCode, Uri, header};

use crate::api::{Api, now};
use crate::error::{Action, ApiError};
use crate::response::ApiResponse;
use crate::routes::Call;

/// Default and maximum number of changes per page.
const DEFAULT_SIZE: usize = 100;
const MAX_SIZE: usize = 1000;

pub(crate) async fn list(Call { api, params, parts, .. }: Call) -> Result<ApiResponse, ApiError> {
    let (query, filter) =
        (HistoryQuery::parse(&parts.uri, &["type", "size", "before"])?, params.filter());
    let filter = Filter { kind: query.filter.kind.or(filter.kind), ..filter };
    let version = current_version(&api, query.consistency).await?;
    let page = api.store.history().page(filter, query.before, query.size).await?;
    let (items, next) =
        (page.changes.iter().map(change).collect(), page.before.map(|it| next_page(&parts, it)));
    Ok(ApiResponse::ok(version, api::History { items, next, compacted: page.compacted }))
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
    Ok(ApiResponse::ok(version, render(&resource)))
}

/// `GET /_diff?from=&to=`: the changes between two versions.
pub(crate) async fn diff(Call { api, parts, .. }: Call) -> Result<ApiResponse, ApiError> {
    let query = HistoryQuery::parse(&parts.uri, &["from", "to", "type", "mesh", "name"])?;
    let now = current_version(&api, query.consistency).await?;
    let history = api.store.history();
    let from = query.from.unwrap_or(PointInTime::Version(now)).version(history).await?;
    let to = query.to.unwrap_or(PointInTime::Version(now)).version(history).await?;
    let edits = history.diff(from, to, query.filter).await?;
    let local = api.role.owner();
    let render = |change: &Edit| api::Edit {
        read_only: change
            .before
            .iter()
            .chain(&change.after)
            .any(|resource| resource.owner != local),
        ..edit(change)
    };
    Ok(ApiResponse::ok(now, api::Diff { from, to, changes: edits.iter().map(render).collect() }))
}

/// Returns the current version once the history has caught up with it.
async fn current_version(api: &Api, consistency: Consistency) -> Result<u64, ApiError> {
    let read = api.store.read(consistency).await;
    let version = read.map_err(|error| (Action::List, error))?.version();
    api.store.history().wait_for_version(version).await?;
    Ok(version)
}

pub(crate) fn change(change: &Change) -> api::Change {
    let origin = &change.origin;
    api::Change {
        version: change.version,
        at: rfc3339(change.at),
        who: origin.actor.as_deref().map(Into::into),
        from: origin.address.as_deref().map(Into::into),
        node: (origin.node != 0).then_some(origin.node),
        reason: origin.reason.as_deref().map(Into::into),
        changes: change.edits.iter().map(edit).collect(),
    }
}

fn edit(Edit { key, before, after }: &Edit) -> api::Edit {
    let value = |resource: Option<&Resource>| resource.map(render).unwrap_or_default();
    api::Edit {
        operation: match (before, after) {
            (None, _) => api::Operation::Created,
            (Some(_), Some(_)) => api::Operation::Updated,
            (Some(_), None) => api::Operation::Deleted,
        },
        r#type: key.kind().to_string(),
        mesh: (key.kind().scope() == Scope::Mesh).then(|| key.mesh().to_owned()),
        name: key.name().to_owned(),
        value: value(after.as_deref()),
        previous: value(before.as_deref()),
        previous_version: before.as_ref().map(|before| before.modified_at),
        read_only: false,
    }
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
        let ago = if text == "yesterday" { "1d" } else { text.trim_end_matches(" ago") };
        let relative = || {
            let millis = i64::try_from(humantime::parse_duration(ago).ok()?.as_millis()).ok()?;
            Some(Timestamp(now().0.saturating_sub(millis).max(0)))
        };
        version.or_else(|| parse_rfc3339(text).or_else(relative).map(Self::Time))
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
                "must be a version, a time such as 2026-01-31T14:00:00Z, or an age such as 2h or 30d".to_owned()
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
            let found = crate::routes::find(&http::Method::GET, path);
            let found = found.filter(|(route, _)| route.path.ends_with("/_history"));
            assert_eq!(found.map(|(_, params)| params.filter()), expected, "{path}");
        }
    }

    #[test]
    fn parses_version_or_time() {
        assert_eq!(PointInTime::parse("12"), Some(PointInTime::Version(12)));
        let time = PointInTime::parse("1970-01-01T00:00:01.5Z");
        assert_eq!(time, Some(PointInTime::Time(Timestamp(1_500))));
        for invalid in ["", "-1", "tomorrow", "2026-01-31"] {
            assert_eq!(PointInTime::parse(invalid), None, "{invalid}");
        }
    }
}
