//! Conditions on HTTP requests and responses.

use std::cmp::Reverse;

use schemars::JsonSchema;
use serde::Deserialize;

use crate::plan::{HeaderMatch, PathMatch, RequestMatch, ValueMatch};
use crate::schema::{formats, regex};
use crate::violation::Field;

/// Conditions that must all hold.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct Match {
    /// A condition on the path, without the query.
    path: Option<Path>,
    /// The request method.
    method: Option<Method>,
    /// Conditions on query parameters.
    #[serde(default)]
    #[schemars(length(max = 16))]
    query_params: Vec<QueryParam>,
    /// Conditions on headers.
    #[serde(default)]
    #[schemars(length(max = 16))]
    headers: Vec<Header>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Path {
    /// How to compare. A prefix matches whole segments: `/api` matches `/api/x` but not `/apix`.
    r#type: PathType,
    /// An absolute path, or an RE2 expression for the whole path.
    #[schemars(length(min = 1), extend("examples" = ["/api"]))]
    value: String,
}

/// In descending order of precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize, JsonSchema)]
enum PathType {
    Exact,
    PathPrefix,
    RegularExpression,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "UPPERCASE")]
pub(super) enum Method {
    Connect,
    Delete,
    Get,
    Head,
    Options,
    Patch,
    Post,
    Put,
    Trace,
}

impl Method {
    pub(super) fn name(self) -> String {
        format!("{self:?}").to_uppercase()
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
struct QueryParam {
    /// How to compare.
    r#type: QueryType,
    /// The parameter's name.
    #[schemars(length(min = 1, max = 1024))]
    name: String,
    /// The value, or an RE2 expression for the whole value.
    #[schemars(extend("format" = "header-value"))]
    value: String,
}

#[derive(Debug, PartialEq, Deserialize, JsonSchema)]
enum QueryType {
    Exact,
    RegularExpression,
}

/// A condition on a header.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct Header {
    /// How to compare.
    #[serde(default)]
    r#type: HeaderType,
    /// The header's name, in lowercase.
    #[schemars(extend("format" = "header-name", "examples" = ["x-canary"]))]
    name: String,
    /// The value, its prefix, or an RE2 expression for the whole value.
    #[serde(default)]
    #[schemars(extend("format" = "header-value"))]
    value: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize, JsonSchema)]
enum HeaderType {
    #[default]
    Exact,
    Present,
    RegularExpression,
    Absent,
    Prefix,
}

/// Rejects the field `name` unless it is a valid regular expression.
pub(super) fn check_regex(pattern: &str, name: &str, at: &Field<'_>) {
    regex::check(pattern).unwrap_or_else(|reason| at.field(name).reject(reason));
}

impl Header {
    pub(super) fn validate(&self, at: &Field<'_>) {
        match self.r#type {
            HeaderType::Exact => {}
            HeaderType::Prefix => at.ensure(!self.value.is_empty(), "value", "cannot be empty"),
            HeaderType::RegularExpression => check_regex(&self.value, "value", at),
            HeaderType::Present | HeaderType::Absent => {
                at.ensure(self.value.is_empty(), "value", "must not be set for this type");
            }
        }
    }

    pub(super) fn to_plan(&self) -> HeaderMatch {
        let value = match self.r#type {
            HeaderType::Exact => ValueMatch::Exact(self.value.clone()),
            HeaderType::Prefix => ValueMatch::Prefix(self.value.clone()),
            HeaderType::RegularExpression => ValueMatch::Regex(self.value.clone()),
            HeaderType::Present => ValueMatch::Present,
            HeaderType::Absent => ValueMatch::Absent,
        };
        header(&self.name, value)
    }
}

/// Builds a condition on a header. Envoy stores `host` as `:authority`.
pub(super) fn header(name: &str, value: ValueMatch) -> HeaderMatch {
    let name = name.to_ascii_lowercase();
    HeaderMatch::new(if name == "host" { ":authority" } else { &name }, value)
}

impl Match {
    pub(super) fn validate(&self, at: &Field<'_>) {
        match &self.path {
            Some(Path { r#type: PathType::RegularExpression, value }) => {
                check_regex(value, "path.value", at);
            }
            Some(Path { r#type, value }) => {
                let is_path = value.starts_with('/') && formats::is_path_text(value);
                at.ensure(is_path, "path.value", "must be an absolute path without a query");
                let has_slash =
                    *r#type == PathType::PathPrefix && value != "/" && value.ends_with('/');
                let reason = "must not end with a slash: a prefix matches whole segments";
                at.ensure(!has_slash, "path.value", reason);
            }
            None => {}
        }
        at.each("headers", &self.headers).for_each(|(at, header)| header.validate(&at));
        for (at, (index, param)) in at.each("queryParams", self.query_params.iter().enumerate()) {
            let is_first = self.query_params[..index].iter().all(|other| other.name != param.name);
            at.ensure(is_first, "name", "is already used by another entry");
            if param.r#type == QueryType::RegularExpression {
                check_regex(&param.value, "value", &at);
            }
        }
    }

    pub(super) fn is_prefix(&self) -> bool {
        self.path.as_ref().is_some_and(|path| path.r#type == PathType::PathPrefix)
    }

    /// Returns the sort key of the Gateway API, by which the most specific match is the least.
    pub(super) fn order(&self) -> impl Ord + use<> {
        let path = self.path.as_ref().map(|path| (path.r#type, Reverse(path.value.len())));
        let conditions = (self.method.is_some(), self.headers.len(), self.query_params.len());
        (path.is_none(), path, Reverse(conditions))
    }

    pub(super) fn to_plan(&self) -> RequestMatch {
        let path = match self.path.as_ref().map(|path| (path.r#type, path.value.clone())) {
            Some((PathType::Exact, path)) => PathMatch::Exact(path),
            Some((PathType::PathPrefix, path)) if path != "/" => PathMatch::Segments(path),
            Some((PathType::RegularExpression, pattern)) => PathMatch::Regex(pattern),
            _ => PathMatch::Any,
        };
        let method = self.method.map(|method| header(":method", ValueMatch::Exact(method.name())));
        let query =
            self.query_params.iter().map(|QueryParam { r#type, name, value }| match r#type {
                QueryType::Exact => (name.clone(), ValueMatch::Exact(value.clone())),
                QueryType::RegularExpression => (name.clone(), ValueMatch::Regex(value.clone())),
            });
        let headers = method.into_iter().chain(self.headers.iter().map(Header::to_plan)).collect();
        RequestMatch { path, headers, query: query.collect() }
    }
}
