//! The parameters of a diagnosis, and the proxies that it starts from.

use std::collections::BTreeMap;
use std::sync::Arc;

use higuma_api::query::Call;
use higuma_model::spec::Dataplane;
use higuma_model::{Key, Kind, Resource, Snapshot, Violation};
use http::{HeaderName, Method, StatusCode, Uri};

use crate::error::{Action, ApiError};
use crate::index::zone_of;

/// Each is compared with every condition of the routes.
const MAX_HEADERS: usize = 32;

/// Maximum number of a service's instances from which a call is followed.
const MAX_SOURCES: usize = 8;
/// Maximum length of the query, all of which is sent to the zones.
const MAX_QUERY_BYTES: usize = 16 << 10;

pub(super) struct Request {
    pub(super) source: String,
    pub(super) destination: String,
    zone: Option<String>,
    /// Without the fields that depend on the calling proxy.
    pub(super) call: Call,
}

/// The proxies that stand for a caller.
pub(super) struct Sources {
    /// Never empty.
    pub(super) proxies: Vec<Arc<Resource>>,
    pub(super) omitted: usize,
}

fn invalid(field: &str, reason: &str) -> ApiError {
    ApiError::invalid(Action::Diagnose, vec![Violation::new(field, reason)])
}

impl Request {
    pub(super) fn parse(uri: &Uri) -> Result<Self, ApiError> {
        if uri.query().is_some_and(|query| query.len() > MAX_QUERY_BYTES) {
            return Err(invalid("", &format!("the query is longer than {MAX_QUERY_BYTES} bytes")));
        }
        let pairs = axum::extract::Query::<Vec<(String, String)>>::try_from_uri(uri);
        let (mut fields, mut headers) = (BTreeMap::new(), Vec::new());
        for (key, value) in pairs.map_err(|error| invalid("", &error.body_text()))?.0 {
            match (&*key, value.split_once([':', '='])) {
                ("header", _) if headers.len() == MAX_HEADERS => {
                    return Err(invalid(&key, &format!("can be given {MAX_HEADERS} times")));
                }
                ("header", Some((name, value))) if name.trim().parse::<HeaderName>().is_ok() => {
                    headers.push((name.trim().to_ascii_lowercase(), value.trim().to_owned()));
                }
                ("header", _) => return Err(invalid(&key, "must be NAME: VALUE")),
                ("source" | "destination" | "zone" | "method" | "path", _) => {
                    drop(fields.insert(key, value))
                }
                _ => return Err(invalid(&key, "is not supported here")),
            }
        }
        let mut take = |name: &str| fields.remove(name).filter(|value| !value.is_empty());
        let source =
            take("source").ok_or_else(|| invalid("source", "must be a service or a Dataplane"))?;
        let malformed = || invalid("destination", "must be a service, HOST[:PORT] or a URL");
        let destination = take("destination").ok_or_else(malformed)?;
        let (host, port, own_path) = split_destination(&destination).ok_or_else(malformed)?;
        let mut path = take("path").or(own_path).unwrap_or_else(|| "/".to_owned());
        // Clients do not send the fragment.
        path.truncate(path.find('#').unwrap_or(path.len()));
        let method =
            take("method").map_or_else(|| "GET".to_owned(), |method| method.to_ascii_uppercase());
        if !path.starts_with('/') {
            return Err(invalid("path", "must start with /"));
        }
        if !method.parse::<Method>().is_ok_and(|method| method != Method::CONNECT) {
            return Err(invalid("method", "must be an HTTP method other than CONNECT"));
        }
        let (mesh, proxy) = Default::default();
        let call = Call { mesh, proxy, binds_outbounds: None, host, port, method, path, headers };
        Ok(Self { source, destination, zone: take("zone"), call })
    }

    /// Returns one Dataplane for each distinct zone and set of tags among the instances of the source or,
    /// if it is not a service, among the Dataplanes with its name.
    pub(super) fn sources(&self, state: &Snapshot, mesh: &str) -> Result<Sources, ApiError> {
        let (name, is_in_zone) = (&*self.source, |it: &&Arc<Resource>| {
            self.zone.as_ref().is_none_or(|zone| zone == zone_of(it))
        });
        let all = || state.in_mesh(Kind::Dataplane, mesh).filter(is_in_zone);
        let stored =
            state.get(&Key::new(Kind::Dataplane, mesh, name)).into_iter().filter(is_in_zone);
        let named = stored
            .chain(all().filter(|proxy| proxy.name_at_owner() == name && proxy.key.name() != name));
        let instances = offering(all(), name);
        // A Dataplane that is named after its service is only one of the instances.
        let mut proxies: Vec<_> = instances.collect();
        if proxies.is_empty() {
            proxies.extend(named);
        }
        let mut classes = BTreeMap::new();
        proxies.sort_by_key(|proxy| proxy.is_silent());
        for proxy in &proxies {
            let inbounds =
                proxy.decode::<Dataplane>().map(|it| it.networking.inbound).unwrap_or_default();
            let tags: Vec<_> = inbounds.into_iter().map(|inbound| inbound.tags).collect();
            classes.entry((zone_of(proxy), tags)).or_insert(*proxy);
        }
        let chosen: Vec<_> = classes.into_values().take(MAX_SOURCES).cloned().collect();
        if chosen.is_empty() {
            let place =
                self.zone.as_ref().map(|zone| format!(" in zone {zone}")).unwrap_or_default();
            let detail = format!(
                "mesh {mesh} has no service or Dataplane named {name:?}{place}; see `higuma inspect dataplanes`"
            );
            return Err(ApiError::new(StatusCode::NOT_FOUND, Action::Diagnose.title(), detail));
        }
        Ok(Sources { omitted: proxies.len() - chosen.len(), proxies: chosen })
    }
}

/// Returns those `proxies` that offer a service.
pub(super) fn offering<'a>(
    proxies: impl Iterator<Item = &'a Arc<Resource>>,
    service: &'a str,
) -> impl Iterator<Item = &'a Arc<Resource>> {
    // Searching the text is much cheaper than decoding it.
    let candidates =
        proxies.filter(move |proxy| proxy.spec.json().is_some_and(|json| json.contains(service)));
    candidates.filter(move |proxy| {
        proxy.decode::<Dataplane>().is_ok_and(|it| it.services().any(|own| own == service))
    })
}

/// Returns the host, the port and the path.
fn split_destination(text: &str) -> Option<(String, Option<u16>, Option<String>)> {
    let is_url = text.contains("://");
    let uri: Uri = if is_url { text.parse() } else { format!("mesh://{text}").parse() }.ok()?;
    let authority = uri.authority().filter(|it| it.port().is_some() || it.as_str() == it.host())?;
    let default = match uri.scheme_str() {
        Some("http") => Some(80),
        Some("https") => Some(443),
        _ => None,
    };
    let host = Some(authority.host().trim_matches(['[', ']']).to_owned())
        .filter(|host| !host.is_empty())?;
    Some((
        host,
        authority.port_u16().or(default),
        uri.path_and_query().map(ToString::to_string).filter(|it| it.starts_with('/')),
    ))
}
