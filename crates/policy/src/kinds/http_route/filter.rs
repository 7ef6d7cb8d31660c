//! The filters of a MeshHTTPRoute rule.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::kinds::backend::BackendRef;
use crate::kinds::headers::HeaderValue;
use crate::plan::{HeaderChanges, HeaderUpdate, Redirect};
use crate::schema::Unsupported;
use crate::schema::formats::{self, Percent};
use crate::violation::Field;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct Filter {
    /// The type of the filter. The field of the same name configures it.
    r#type: FilterType,
    /// Changes the headers of the request.
    pub(super) request_header_modifier: Option<HeaderModifier>,
    /// Changes the headers of the response.
    pub(super) response_header_modifier: Option<HeaderModifier>,
    /// Responds with a redirect instead of forwarding the request.
    pub(super) request_redirect: Option<RequestRedirect>,
    /// Changes the host or path that the backend sees.
    pub(super) url_rewrite: Option<UrlRewrite>,
    /// Sends a copy of the request to another backend, with `-shadow` appended to its host.
    pub(super) request_mirror: Option<RequestMirror>,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize, JsonSchema)]
enum FilterType {
    RequestHeaderModifier,
    ResponseHeaderModifier,
    RequestRedirect,
    #[serde(rename = "URLRewrite")]
    UrlRewrite,
    RequestMirror,
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct HeaderModifier {
    /// Headers to set, replacing any existing values.
    #[serde(default)]
    #[schemars(length(max = 16))]
    set: Vec<HeaderValue>,
    /// Headers to add, keeping any existing values.
    #[serde(default)]
    #[schemars(length(max = 16))]
    add: Vec<HeaderValue>,
    /// The names of headers to remove.
    #[serde(default)]
    #[schemars(length(max = 16))]
    remove: Vec<HeaderName>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[schemars(extend("format" = "mutable-header", "examples" = ["x-debug"]))]
struct HeaderName(String);

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct RequestRedirect {
    /// The scheme of the new URL. Defaults to that of the request.
    scheme: Option<Scheme>,
    /// The host of the new URL. Defaults to that of the request.
    #[schemars(extend("format" = "hostname"))]
    hostname: Option<String>,
    /// The path of the new URL. Defaults to that of the request.
    pub(super) path: Option<PathModifier>,
    /// The port of the new URL.
    #[schemars(range(min = 1))]
    port: Option<u16>,
    /// The status of the response. Defaults to 302.
    #[schemars(extend("enum" = [301, 302, 303, 307, 308]))]
    status_code: Option<u16>,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum Scheme {
    Http,
    Https,
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct UrlRewrite {
    /// The new `Host` header.
    #[schemars(extend("format" = "hostname"))]
    pub(super) hostname: Option<String>,
    /// The new path.
    pub(super) path: Option<PathModifier>,
    /// It applies to built-in gateways. Set hostname instead.
    #[serde(rename = "hostToBackendHostname")]
    _host_to_backend_hostname: Option<Unsupported>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct PathModifier {
    /// What to replace. The field of the same name has the replacement.
    r#type: PathModifierType,
    /// Replaces the whole path.
    #[schemars(extend("format" = "url-path"))]
    pub(super) replace_full_path: Option<String>,
    /// Replaces the segments that a PathPrefix matched.
    #[schemars(extend("format" = "url-path"))]
    pub(super) replace_prefix_match: Option<String>,
}

#[derive(Debug, PartialEq, Deserialize, JsonSchema)]
enum PathModifierType {
    ReplaceFullPath,
    ReplacePrefixMatch,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct RequestMirror {
    /// The percentage of requests to copy. Defaults to 100.
    pub(super) percentage: Option<Percent>,
    /// The backend that receives the copies. Its responses are discarded.
    pub(super) backend_ref: BackendRef,
}

/// Validates the list `filters`. `has_only_prefixes` tells whether each match is a PathPrefix.
pub(super) fn validate(filters: &[Filter], has_only_prefixes: bool, at: &Field<'_>) {
    use FilterType as Type;
    let has_redirect = filters.iter().any(|filter| filter.r#type == Type::RequestRedirect);
    for (at, (index, filter)) in at.each("filters", filters.iter().enumerate()) {
        let is = |other| filter.r#type == other;
        at.union(&[
            (
                "requestHeaderModifier",
                is(Type::RequestHeaderModifier),
                filter.request_header_modifier.is_some(),
            ),
            (
                "responseHeaderModifier",
                is(Type::ResponseHeaderModifier),
                filter.response_header_modifier.is_some(),
            ),
            ("requestRedirect", is(Type::RequestRedirect), filter.request_redirect.is_some()),
            ("urlRewrite", is(Type::UrlRewrite), filter.url_rewrite.is_some()),
            ("requestMirror", is(Type::RequestMirror), filter.request_mirror.is_some()),
        ]);
        let is_repeated = filters[..index].iter().any(|other| is(other.r#type));
        let is_single = is(Type::RequestRedirect) || is(Type::UrlRewrite);
        at.ensure(!is_single || !is_repeated, "type", "may be used only once in a rule");
        let needs_backend = is(Type::UrlRewrite) || is(Type::RequestMirror);
        let reason = "cannot be combined with RequestRedirect, which forwards nothing";
        at.ensure(!needs_backend || !has_redirect, "type", reason);
        filter.validate(has_only_prefixes, &at);
    }
}

impl Filter {
    fn validate(&self, has_only_prefixes: bool, at: &Field<'_>) {
        for (name, modifier) in [
            ("requestHeaderModifier", &self.request_header_modifier),
            ("responseHeaderModifier", &self.response_header_modifier),
        ] {
            modifier.iter().for_each(|modifier| modifier.validate(&at.field(name)));
        }
        for (name, path) in [
            ("requestRedirect.path", self.request_redirect.as_ref().and_then(|r| r.path.as_ref())),
            ("urlRewrite.path", self.url_rewrite.as_ref().and_then(|r| r.path.as_ref())),
        ] {
            let (at, Some(path)) = (at.field(name), path) else { continue };
            let is_prefix = path.r#type == PathModifierType::ReplacePrefixMatch;
            at.union(&[
                ("replaceFullPath", !is_prefix, path.replace_full_path.is_some()),
                ("replacePrefixMatch", is_prefix, path.replace_prefix_match.is_some()),
            ]);
            let reason = "requires that every match of the rule has a path of type PathPrefix";
            at.ensure(!is_prefix || has_only_prefixes, "replacePrefixMatch", reason);
        }
        if let Some(UrlRewrite { hostname: None, path: None, .. }) = self.url_rewrite {
            at.field("urlRewrite").reject("must have a hostname or a path");
        }
        if let Some(RequestMirror { backend_ref, .. }) = &self.request_mirror {
            let at = at.field("requestMirror.backendRef");
            backend_ref.validate(&at);
            at.ensure(!backend_ref.has_weight(), "weight", "has no effect: set percentage instead");
        }
    }
}

impl HeaderModifier {
    fn validate(&self, at: &Field<'_>) {
        let mut names = Vec::new();
        let mut check_name = |name: &str, at: &Field<'_>| {
            if let Err(reason) = formats::mutable_header(name) {
                at.reject(reason);
            }
            let name = name.to_ascii_lowercase();
            at.ensure(!names.contains(&name), "", "is already used by another entry");
            names.push(name);
        };
        for (at, header) in at.each("set", &self.set).chain(at.each("add", &self.add)) {
            check_name(&header.name, &at.field("name"));
        }
        for (at, name) in at.each("remove", &self.remove) {
            check_name(&name.0, &at);
        }
        at.ensure(!names.is_empty(), "", "at least one of set, add or remove must be set");
    }

    pub(super) fn add_to(&self, changes: &mut HeaderChanges) {
        for (headers, append) in [(&self.set, false), (&self.add, true)] {
            let updates = headers.iter().map(|h| HeaderUpdate::new(&h.name, &h.value, append));
            changes.update.extend(updates);
        }
        for HeaderName(name) in &self.remove {
            let name = name.to_ascii_lowercase();
            // Envoy removes headers first, which would keep what an earlier filter added.
            changes.update.retain(|update| update.name != name);
            changes.remove.push(name);
        }
    }
}

impl RequestRedirect {
    /// Converts the redirect, except for its path.
    pub(super) fn to_plan(&self) -> Redirect {
        Redirect {
            scheme: self
                .scheme
                .map(|scheme| if scheme == Scheme::Https { "https" } else { "http" }),
            host: self.hostname.clone(),
            port: self.port,
            path: None,
            status: self.status_code.unwrap_or(302),
        }
    }
}
