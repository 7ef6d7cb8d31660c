//! GET handlers for resources and resource lists.

use std::sync::Arc;

use higuma_api::List;
use higuma_model::{
    Key, Kind, Owner, Resource, Scope, Snapshot, Violation, ca_certificate_key, is_internal_secret,
    labels, render_secret,
};
use higuma_serve::Peer;
use higuma_store::Consistency;
use http::request::Parts;
use http::{StatusCode, Uri, header};
use serde_json::Value;

use crate::api::Api;
use crate::caller::Caller;
use crate::error::{Action, ApiError};
use crate::index;
use crate::query::Query;
use crate::response::ApiResponse;

pub(crate) async fn get(api: &Api, key: &Key, uri: &Uri) -> Result<ApiResponse, ApiError> {
    let (snapshot, _) = snapshot(api, Action::Get, uri).await?;
    let resource = find(&snapshot, key)?;
    let mut body = render_manifest(resource);
    add_statuses(api, &snapshot, &[resource], std::slice::from_mut(&mut body)).await?;
    let (version, modified_at) = (snapshot.version(), Some(resource.modified_at));
    Ok(ApiResponse { status: StatusCode::OK, version, modified_at, body, replayed: false })
}

/// Renders a resource for a user to export or edit, with the data of a Secret, which only administrators can request.
/// An applied Dataplane is shown as it was written: that it awaits its proxy is part of its overview.
pub(crate) fn render_manifest(resource: &Resource) -> Value {
    let mut manifest = render_secret(resource);
    let is_applied =
        resource.key.kind() == Kind::Dataplane && !resource.labels.contains_key(labels::CREDENTIAL);
    if is_applied
        && resource.is_starting()
        && let Some(shown) = manifest["labels"].as_object_mut()
    {
        shown.shift_remove(labels::STARTING);
    }
    manifest
}

/// Adds the status to the rendered `items` of `resources`, if their kind has one.
async fn add_statuses(
    api: &Api,
    snapshot: &Arc<Snapshot>,
    resources: &[&Arc<Resource>],
    items: &mut [Value],
) -> Result<(), ApiError> {
    if !resources.iter().any(|resource| resource.key.kind().has_status()) {
        return Ok(());
    }
    let (state, zone) = (snapshot.clone(), api.role.zone().cloned());
    let resources: Vec<_> = resources.iter().copied().cloned().collect();
    let statuses = move || higuma_xds::statuses(&state, zone.as_deref(), &resources);
    let statuses = index::evaluate(api, statuses).await?;
    items.iter_mut().zip(statuses).for_each(|(item, status)| item["status"] = status);
    Ok(())
}

pub(crate) fn find<'a>(snapshot: &'a Snapshot, key: &Key) -> Result<&'a Arc<Resource>, ApiError> {
    let missing = || {
        ApiError::new(StatusCode::NOT_FOUND, "Could not retrieve a resource", "Not found")
            .at(snapshot.version())
    };
    // A CA's certificate is public, but is not listed, so that an export does not contain half a CA.
    let is_certificate = key.name().starts_with(ca_certificate_key(key.mesh(), "").name());
    snapshot.get(key).filter(|_| is_visible(key) || is_certificate).ok_or_else(missing)
}

/// Finds a resource by its stored name or, if it is a synced copy, by its name at its owner.
pub(crate) fn find_by_name<'a>(
    state: &'a Snapshot,
    key: &'a Key,
) -> Result<&'a Arc<Resource>, ApiError> {
    let stored = find(state, key);
    if stored.is_ok() {
        return stored;
    }
    /// Maximum number of candidates listed for an ambiguous name.
    const MAX_CANDIDATES: usize = 10;
    let named = state.in_mesh(key.kind(), key.mesh());
    let named = named.filter(|it| it.name_at_owner() == key.name() && is_visible(&it.key));
    match named.take(MAX_CANDIDATES).collect::<Vec<_>>()[..] {
        [] => stored,
        [only] => Ok(only),
        ref several => {
            let describe = |resource: &&Arc<Resource>| match &resource.owner {
                Owner::Zone(zone) => format!("{} (zone {zone})", resource.key.name()),
                Owner::Global => resource.key.name().to_owned(),
            };
            let names = several.iter().map(describe).collect::<Vec<_>>().join(", ");
            let detail =
                format!("several {}s are named {:?}; use one of {names}", key.kind(), key.name());
            Err(ApiError::bad_request(detail).at(state.version()))
        }
    }
}

/// Returns false for internal secrets, which the API hides.
fn is_visible(key: &Key) -> bool {
    !matches!(key.kind(), Kind::Secret | Kind::GlobalSecret) || !is_internal_secret(key)
}

/// Returns a page of a kind's resources, each rendered by `show`.
pub(crate) async fn list(
    api: &Api,
    kind: Kind,
    mesh: Option<&str>,
    request: &Parts,
    show: impl Fn(&Snapshot, &Resource) -> Value,
) -> Result<ApiResponse, ApiError> {
    let (snapshot, mut query) = snapshot(api, Action::List, &request.uri).await?;
    mesh.filter(|_| kind.scope() == Scope::Mesh)
        .map(|mesh| require_mesh(&snapshot, mesh))
        .transpose()?;
    let caller = Caller::from_request(request);
    let matching: Vec<&Arc<Resource>> = snapshot
        .of_kind(kind)
        .filter(|resource| mesh.is_none_or(|mesh| resource.key.mesh() == mesh))
        .filter(|resource| caller.can_read(&resource.key) && is_visible(&resource.key))
        .filter(|resource| query.matches(resource))
        .collect();
    if let Some(after) = query.after.take()
        && let Some((mesh, name)) = after.split_once('/')
    {
        let after = Key::new(kind, mesh, name);
        query.offset = matching.partition_point(|resource| resource.key <= after);
    }

    let List { total, items: mut page, mut next } = page(request, &query, matching)?;
    if let Some(length) = shortened_length(&snapshot, &page) {
        page.truncate(length);
        next = Some(next_page(request, &query, query.offset + length));
    }
    if let Some(next) = &mut next
        && let Some(last) = page.last()
    {
        *next = format!("{next}&after={}/{}", last.key.mesh(), last.key.name());
    }

    let mut items: Vec<Value> = page.iter().map(|resource| show(&snapshot, resource)).collect();
    add_statuses(api, &snapshot, &page, &mut items).await?;
    Ok(ApiResponse::ok(snapshot.version(), List { total, items, next }))
}

/// Returns how many of the resources fit in one response, unless all do.
fn shortened_length(snapshot: &Snapshot, page: &[&Arc<Resource>]) -> Option<usize> {
    /// With the longest JSON escapes, this stays within the CLI's limit of 64 MiB.
    const MAX_PAGE_BYTES: usize = 6 << 20;

    let mut bytes = 0;
    for (index, resource) in page.iter().enumerate() {
        if bytes > MAX_PAGE_BYTES {
            return Some(index);
        }
        let insight =
            crate::overview::insight_key(&resource.key).and_then(|key| snapshot.get(&key));
        bytes += resource.size() + insight.map_or(0, |insight| insight.size());
    }
    None
}

/// Returns the requested page of `all`.
pub(crate) fn page<T>(request: &Parts, query: &Query, all: Vec<T>) -> Result<List<T>, ApiError> {
    if query.after.is_some() {
        let violation = Violation::new("after", "is not supported for this list; use offset");
        return Err(ApiError::invalid(Action::List, vec![violation]));
    }

    let total = all.len();
    let items: Vec<T> = all.into_iter().skip(query.offset).take(query.size).collect();
    let after = query.offset.saturating_add(items.len());
    Ok(List { total, items, next: (after < total).then(|| next_page(request, query, after)) })
}

pub(crate) fn require_mesh<'a>(
    snapshot: &'a Snapshot,
    mesh: &str,
) -> Result<&'a Arc<Resource>, ApiError> {
    snapshot.get(&Key::mesh_resource(mesh)).ok_or_else(|| {
        let detail = format!("mesh {mesh:?} not found");
        ApiError::new(StatusCode::NOT_FOUND, "Failed to retrieve Mesh", detail)
            .at(snapshot.version())
    })
}

pub(crate) async fn snapshot(
    api: &Api,
    action: Action,
    uri: &Uri,
) -> Result<(Arc<Snapshot>, Query), ApiError> {
    let query = Query::parse(uri).map_err(|violations| ApiError::invalid(action, violations))?;
    Ok((consistent(api, action, query.consistency).await?, query))
}

/// Reads the state. A minimum version that the cluster has not reached is the client's error, because
/// no other node can serve it either.
pub(crate) async fn consistent(
    api: &Api,
    action: Action,
    consistency: Consistency,
) -> Result<Arc<Snapshot>, ApiError> {
    let beyond_latest = async {
        if let Consistency::AtLeast(version) = consistency
            && api.store.snapshot().version() < version
            && let Ok(latest) = api.store.read(Consistency::Linearizable).await
            && latest.version() < version
        {
            return format!("is {version}, but the latest version is {}", latest.version());
        }
        std::future::pending().await
    };
    tokio::select! {
        read = api.store.read(consistency) => Ok(read.map_err(|error| (action, error))?),
        reason = beyond_latest => Err(ApiError::invalid(action, vec![Violation::new("min-version", reason)])),
    }
}

/// Returns the absolute URL of the next page, as Kuma's clients expect.
fn next_page(request: &Parts, query: &Query, offset: usize) -> String {
    let host = request.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let is_tls = request.extensions.get::<Peer>().is_some_and(|peer| peer.tls);
    let scheme = if is_tls { "https" } else { "http" };
    let (host, path) = (host.unwrap_or("localhost"), request.uri.path());
    let mut url = format!("{scheme}://{host}{path}?size={}&offset={offset}", query.size);
    for pair in request.uri.query().unwrap_or_default().split('&') {
        let key = pair.split('=').next().unwrap_or_default();
        if !["", "size", "offset", "after"].contains(&key) {
            url.push('&');
            url.push_str(pair);
        }
    }
    url
}
#[cfg(test)]
mod tests {
    use axum::response::IntoResponse as _;
    use higuma_model::testing::{dataplane, snapshot, zone};
    use higuma_model::{Owner, Spec};

    use super::*;
    use crate::response::VERSION_HEADER;

    /// The resource may exist by the time the middleware adds the version header.
    #[test]
    fn not_found_carries_read_version() {
        let read = snapshot([zone("east").resource(Owner::Global, 14)]);
        assert_eq!(read.version(), 14);
        let missing = find(&read, &Key::new(Kind::Zone, "", "west")).unwrap_err();
        let response = missing.into_response();
        assert_eq!(response.headers()[VERSION_HEADER], "14");
    }

    #[test]
    fn page_of_large_resources_is_shortened() {
        let small = Arc::new(dataplane("web").resource(Owner::zone("east"), 1));
        let large = Arc::new(Resource {
            spec: Spec::Json(" ".repeat(1 << 20).into()),
            ..Resource::clone(&small)
        });

        let snapshot = snapshot([]);
        assert_eq!(shortened_length(&snapshot, &[&small; 1000]), None);
        assert_eq!(shortened_length(&snapshot, &[&large; 1000]), Some(6));
    }
}
