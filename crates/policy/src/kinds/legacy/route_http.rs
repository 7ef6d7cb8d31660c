//! The HTTP rules of a TrafficRoute.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Deserialize;

use super::route::{Split, Targets};
use crate::destination::Destination;
use crate::kinds::http_match::header;
use crate::plan::{
    self, Action, Forward, HeaderChanges, HeaderUpdate, HostRewrite, PathMatch, PathRewrite,
    RequestMatch, RoutePlan, ValueMatch,
};
use crate::schema::{formats, regex};
use crate::tags::Tags;
use crate::violation::Field;

#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct HttpRule {
    /// Conditions that must all hold.
    r#match: Match,
    /// Changes to the request and response.
    #[serde(default)]
    modify: Modify,
    /// Splits the requests across destinations by weight.
    #[serde(default)]
    #[schemars(length(max = 64))]
    split: Vec<Split>,
    /// The tags of the instances that get all matching requests.
    #[serde(default)]
    #[schemars(extend("format" = "selector"))]
    destination: Tags,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[schemars(extend("minProperties" = 1))]
struct Match {
    /// A condition on the method.
    method: Option<Matcher>,
    /// A condition on the path. A prefix is compared as text: `/api` matches `/apix`.
    path: Option<Matcher>,
    /// Conditions on headers, by name.
    #[schemars(extend("maxProperties" = 16))]
    headers: Option<BTreeMap<String, Matcher>>,
}

/// Exactly one of the fields must be set.
#[derive(Debug, Deserialize, JsonSchema)]
struct Matcher {
    /// The value starts with this text.
    #[schemars(length(min = 1), extend("format" = "header-value"))]
    prefix: Option<String>,
    /// The value is this text.
    #[schemars(extend("format" = "header-value"))]
    exact: Option<String>,
    /// The whole value matches this RE2 expression.
    #[schemars(extend("format" = "regex"))]
    regex: Option<String>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Modify {
    /// Changes the path. Exactly one of the fields must be set.
    path: Option<ModifyPath>,
    /// Changes the `Host` header. Exactly one of the fields must be set.
    host: Option<ModifyHost>,
    /// Changes the headers of the request.
    #[serde(default)]
    request_headers: ModifyHeaders,
    /// Changes the headers of the response.
    #[serde(default)]
    response_headers: ModifyHeaders,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct ModifyPath {
    /// Replaces the text that `match.path.prefix` matched.
    #[schemars(extend("format" = "url-path"))]
    rewrite_prefix: Option<String>,
    /// Replaces the matches of a regular expression.
    regex: Option<RegexReplace>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct ModifyHost {
    /// The new host.
    #[schemars(length(min = 1), extend("format" = "header-value"))]
    value: Option<String>,
    /// Derives the host from the path, by replacing the matches of a regular expression.
    from_path: Option<RegexReplace>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct RegexReplace {
    /// An RE2 expression.
    #[schemars(extend("format" = "regex", "examples" = ["^/old/(.*)"]))]
    pattern: String,
    /// The replacement, which can refer to groups as `\1`.
    #[schemars(length(min = 1), extend("format" = "header-value", "examples" = ["/new"]))]
    substitution: String,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
struct ModifyHeaders {
    /// Headers to set or add.
    #[serde(default)]
    #[schemars(length(max = 64))]
    add: Vec<AddHeader>,
    /// Headers to remove.
    #[serde(default)]
    #[schemars(length(max = 64))]
    remove: Vec<RemoveHeader>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct AddHeader {
    /// The header's name.
    #[schemars(extend("format" = "mutable-header", "examples" = ["x-version"]))]
    name: String,
    /// The value. It may use Envoy's access log operators, such as `%HOSTNAME%`.
    #[serde(default)]
    #[schemars(extend("format" = "header-value"))]
    value: String,
    /// Keeps existing values instead of replacing them.
    #[serde(default)]
    append: bool,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct RemoveHeader {
    /// The header's name.
    #[schemars(extend("format" = "mutable-header", "examples" = ["x-debug"]))]
    name: String,
}

const ONE_OF: &str = "must have exactly one of its fields";

impl Matcher {
    fn to_plan(&self) -> Option<ValueMatch> {
        match (self.prefix.clone(), self.exact.clone(), self.regex.clone()) {
            (Some(prefix), None, None) => Some(ValueMatch::Prefix(prefix)),
            (None, Some(exact), None) => Some(ValueMatch::Exact(exact)),
            (None, None, Some(pattern)) => Some(ValueMatch::Regex(pattern)),
            _ => None,
        }
    }

    fn validate(&self, at: &Field<'_>) {
        at.ensure(self.to_plan().is_some(), "", "must have exactly one of prefix, exact or regex");
    }
}

impl RegexReplace {
    fn validate(&self, at: &Field<'_>) {
        let (groups, mut chars) = (regex::groups(&self.pattern), self.substitution.chars());
        while chars.any(|c| c == '\\') {
            let is_group = |c: char| c.to_digit(10).is_some_and(|group| group as usize <= groups);
            if !chars.next().is_some_and(|c| c == '\\' || is_group(c)) {
                let reason =
                    r"may use a backslash only in \\ or to refer to a group of the pattern";
                return at.field("substitution").reject(reason);
            }
        }
    }

    fn to_plan(&self) -> plan::RegexReplace {
        plan::RegexReplace {
            pattern: self.pattern.clone(),
            substitution: self.substitution.clone(),
        }
    }
}

impl ModifyHeaders {
    fn to_plan(&self) -> HeaderChanges {
        HeaderChanges {
            remove: self.remove.iter().map(|header| header.name.to_ascii_lowercase()).collect(),
            update: self
                .add
                .iter()
                .map(|h| HeaderUpdate::new(&h.name, &h.value, h.append))
                .collect(),
        }
    }
}

impl HttpRule {
    pub(super) fn targets(&self) -> Targets<'_> {
        Targets(&self.split, &self.destination)
    }

    pub(super) fn validate(&self, at: &Field<'_>) {
        self.targets().validate(at);
        let Match { method, path, headers } = &self.r#match;
        method.iter().for_each(|matcher| matcher.validate(&at.field("match.method")));
        path.iter().for_each(|matcher| matcher.validate(&at.field("match.path")));
        at.ensure(
            headers.as_ref().is_none_or(|all| !all.is_empty()),
            "match.headers",
            "cannot be empty",
        );
        let headers_field = at.field("match.headers");
        for (name, matcher) in headers.iter().flatten() {
            let at = headers_field.key(name);
            let is_name = formats::is_header_name(name.strip_prefix(':').unwrap_or(name));
            at.ensure(is_name, "", "the key must be a header name");
            matcher.validate(&at);
        }
        if let Some(ModifyPath { rewrite_prefix, regex }) = &self.modify.path {
            let at = at.field("modify.path");
            at.ensure(rewrite_prefix.is_some() != regex.is_some(), "", ONE_OF);
            let has_prefix = path.as_ref().is_some_and(|path| path.prefix.is_some());
            at.ensure(
                rewrite_prefix.is_none() || has_prefix,
                "rewritePrefix",
                "requires match.path.prefix",
            );
            regex.iter().for_each(|regex| regex.validate(&at.field("regex")));
        }
        if let Some(ModifyHost { value, from_path }) = &self.modify.host {
            at.ensure(value.is_some() != from_path.is_some(), "modify.host", ONE_OF);
            from_path.iter().for_each(|regex| regex.validate(&at.field("modify.host.fromPath")));
        }
    }

    pub(super) fn to_plan(&self, own: &Destination) -> Result<RoutePlan, String> {
        let Match { method, path, headers } = &self.r#match;
        let path = match path.as_ref().and_then(Matcher::to_plan) {
            Some(ValueMatch::Exact(path)) => PathMatch::Exact(path),
            Some(ValueMatch::Prefix(prefix)) if prefix != "/" => PathMatch::Prefix(prefix),
            Some(ValueMatch::Regex(pattern)) => PathMatch::Regex(pattern),
            _ => PathMatch::Any,
        };
        let headers = headers.iter().flatten().map(|(name, matcher)| (name.as_str(), matcher));
        let headers = method.iter().map(|matcher| (":method", matcher)).chain(headers);
        let headers = headers.filter_map(|(name, matcher)| Some(header(name, matcher.to_plan()?)));
        let matches = RequestMatch { path, headers: headers.collect(), query: Vec::new() };
        let mut forward = Forward::new(self.targets().backends(own)?);
        forward.path =
            self.modify.path.as_ref().and_then(|ModifyPath { rewrite_prefix, regex }| {
                let regex = regex.as_ref().map(|regex| PathRewrite::Regex(regex.to_plan()));
                rewrite_prefix.clone().map(PathRewrite::Prefix).or(regex)
            });
        forward.host = self.modify.host.as_ref().and_then(|ModifyHost { value, from_path }| {
            let from_path = from_path.as_ref().map(|regex| HostRewrite::FromPath(regex.to_plan()));
            value.clone().map(HostRewrite::Literal).or(from_path)
        });
        let mut route = RoutePlan::new(matches, Action::Forward(forward));
        route.request_headers = self.modify.request_headers.to_plan();
        route.response_headers = self.modify.response_headers.to_plan();
        Ok(route)
    }
}
