//! The query string of a request.

use higuma_model::spec::{Dataplane, SERVICE_TAG, Tags};
use higuma_model::{Resource, Violation};
use higuma_store::Consistency;
use http::Uri;

/// Default and maximum number of resources per page, as in Kuma.
const DEFAULT_SIZE: usize = 100;
const MAX_SIZE: usize = 1000;

/// Query parameters. Unknown ones are rejected, because ignoring them would give misleading
/// results.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Query {
    pub(crate) consistency: Consistency,
    pub(crate) strict: bool,
    /// Whether a delete also removes owned resources.
    pub(crate) cascade: bool,
    /// Whether a put may disable a mesh's mTLS.
    pub(crate) disable_mtls: bool,
    pub(crate) size: usize,
    pub(crate) offset: usize,
    /// The `MESH/NAME` of the resource that precedes the page. It overrides `offset`, which other writers can shift.
    pub(crate) after: Option<String>,
    /// Substring filter on the display name.
    pub(crate) name: String,
    /// Labels that a listed resource must have.
    pub(crate) labels: Vec<(String, String)>,
    /// Tags that an inbound or gateway must have. As in Kuma, values match as substrings.
    pub(crate) tags: Vec<(String, String)>,
    /// A service that a listed Dataplane must offer.
    pub(crate) service: Option<String>,
    pub(crate) is_gateway: Option<bool>,
}

impl Query {
    pub(crate) fn parse(uri: &Uri) -> Result<Self, Vec<Violation>> {
        let mut query = Self {
            consistency: Consistency::Linearizable,
            strict: false,
            cascade: false,
            disable_mtls: false,
            size: DEFAULT_SIZE,
            offset: 0,
            after: None,
            name: String::new(),
            labels: Vec::new(),
            tags: Vec::new(),
            service: None,
            is_gateway: None,
        };
        let pairs = axum::extract::Query::<Vec<(String, String)>>::try_from_uri(uri)
            .map_err(|error| vec![violation("", error.to_string())])?;
        let violations: Vec<_> =
            pairs.0.iter().filter_map(|(key, value)| query.set(key, value).err()).collect();
        if violations.is_empty() { Ok(query) } else { Err(violations) }
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), Violation> {
        match (key, value) {
            ("consistency", "linearizable") => {}
            ("consistency", "stale") => self.consistency = Consistency::Stale,
            ("consistency", _) => {
                return Err(violation(key, "must be \"linearizable\" or \"stale\""));
            }
            ("min-version", _) => {
                let version = value.parse().map_err(|_| violation(key, "must be a version"))?;
                self.consistency = Consistency::AtLeast(version);
            }
            ("strict", "true" | "false") => self.strict = value == "true",
            ("cascade", "true" | "false") => self.cascade = value == "true",
            ("disable-mtls", "true" | "false") => self.disable_mtls = value == "true",
            ("strict" | "cascade" | "disable-mtls", _) => {
                return Err(violation(key, "must be true or false"));
            }
            ("size", _) => match value.parse() {
                Ok(size) if (1..=MAX_SIZE).contains(&size) => self.size = size,
                _ => return Err(violation(key, format!("must be a number from 1 to {MAX_SIZE}"))),
            },
            ("offset", _) => {
                self.offset =
                    value.parse().map_err(|_| violation(key, "must be the offset of a page"))?;
            }
            ("after", _) if value.contains('/') => self.after = Some(value.to_owned()),
            ("after", _) => {
                return Err(violation(key, "must be MESH/NAME, as in the URL of the next page"));
            }
            ("name", _) => value.clone_into(&mut self.name),
            ("format", "universal") => {}
            ("tag", _) => {
                let (tag, value) =
                    value.split_once(':').ok_or_else(|| violation(key, "must be KEY:VALUE"))?;
                self.tags.push((tag.to_owned(), value.to_owned()));
            }
            ("service", _) => self.service = Some(value.to_owned()),
            ("gateway", "true" | "delegated" | "false") => self.is_gateway = Some(value != "false"),
            ("gateway", _) => return Err(violation(key, "must be true, delegated or false")),
            _ => {
                let label = key.strip_prefix("filter[labels.").and_then(|it| it.strip_suffix(']'));
                let label = label.ok_or_else(|| violation(key, "is not supported here"))?;
                self.labels.push((label.to_owned(), value.to_owned()));
            }
        }
        Ok(())
    }

    /// Returns whether a resource passes the filters of a list.
    pub(crate) fn matches(&self, resource: &Resource) -> bool {
        let is_match = resource.display_name().contains(&self.name)
            && self.labels.iter().all(|(key, value)| resource.labels.get(key) == Some(value));
        if !is_match || self.tags.is_empty() && self.service.is_none() && self.is_gateway.is_none()
        {
            return is_match;
        }
        let has_tags = |own: &Tags| {
            self.tags.iter().all(|(key, value)| own.get(key).is_some_and(|own| own.contains(value)))
                && self.service.as_ref().is_none_or(|service| own.get(SERVICE_TAG) == Some(service))
        };
        // Searching the text is much cheaper than decoding it.
        let may_offer = self
            .service
            .as_ref()
            .is_none_or(|it| resource.spec.json().is_some_and(|json| json.contains(it)));
        let Some(Ok(Dataplane { networking, .. })) = may_offer.then(|| resource.decode()) else {
            return false;
        };
        let mut sets = networking
            .inbound
            .iter()
            .map(|it| &it.tags)
            .chain(networking.gateway.iter().map(|it| &it.tags));
        self.is_gateway.is_none_or(|is_gateway| is_gateway == networking.gateway.is_some())
            && (has_tags(&Tags::new()) || sets.any(has_tags))
    }
}

fn violation(field: &str, reason: impl Into<String>) -> Violation {
    Violation { field: field.to_owned(), reason: reason.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_query_or_reports_all_violations() {
        let parse = |text: &str| Query::parse(&text.parse().unwrap());
        let query = parse("/meshes?size=7&offset=14&name=a&min-version=5&strict=true").unwrap();
        assert_eq!((query.size, query.offset, query.strict), (7, 14, true));
        assert_eq!(query.consistency, Consistency::AtLeast(5));
        assert_eq!(parse("/meshes").unwrap().consistency, Consistency::Linearizable);
        let violations =
            parse("/meshes?size=1001&offset=x&consistency=maybe&color=red").unwrap_err();
        let fields: Vec<_> = violations.iter().map(|v| v.field.as_str()).collect();
        assert_eq!(fields, ["size", "offset", "consistency", "color"]);
    }
}
