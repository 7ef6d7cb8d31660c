//! Hash policies.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::duration::GoDuration;
use crate::plan::{HashPolicy, HashSource};
use crate::violation::Field;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct Hash {
    /// What to hash. The field of the same name configures it.
    #[schemars(extend("x-aliases" = {"SourceIP": "Connection"}))]
    r#type: HashType,
    /// Whether later entries are skipped if the request has this part.
    #[serde(default)]
    terminal: bool,
    /// A request header.
    header: Option<Named>,
    /// A cookie.
    cookie: Option<Cookie>,
    /// The client's connection.
    connection: Option<Connection>,
    /// A query parameter.
    query_parameter: Option<Named>,
    /// An object in Envoy's filter state.
    filter_state: Option<FilterState>,
}

#[derive(Debug, PartialEq, Deserialize, JsonSchema)]
enum HashType {
    Header,
    Cookie,
    Connection,
    QueryParameter,
    FilterState,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Named {
    /// The name.
    #[schemars(extend("format" = "token", "examples" = ["x-user"]))]
    name: String,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Cookie {
    /// The cookie's name.
    #[schemars(extend("format" = "token", "examples" = ["session"]))]
    name: String,
    /// If set, the proxy adds a missing cookie with this lifetime. 0s lasts for the browser's session.
    ttl: Option<GoDuration>,
    /// The path of an added cookie.
    #[schemars(extend("format" = "url-path"))]
    path: Option<String>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Connection {
    /// Whether to hash the application's IP address.
    #[serde(rename = "sourceIP", default)]
    source_ip: bool,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct FilterState {
    /// The object's name.
    #[schemars(length(min = 1, max = 256), extend("examples" = ["tenant"]))]
    key: String,
}

impl Hash {
    pub(super) fn validate(&self, at: &Field<'_>) {
        at.union(&[
            ("header", self.r#type == HashType::Header, self.header.is_some()),
            ("cookie", self.r#type == HashType::Cookie, self.cookie.is_some()),
            ("connection", self.r#type == HashType::Connection, self.connection.is_some()),
            (
                "queryParameter",
                self.r#type == HashType::QueryParameter,
                self.query_parameter.is_some(),
            ),
            ("filterState", self.r#type == HashType::FilterState, self.filter_state.is_some()),
        ]);
    }

    pub(super) fn to_plan(&self) -> Option<HashPolicy> {
        let source = match self.r#type {
            HashType::Header => HashSource::Header(self.header.as_ref()?.name.clone()),
            HashType::Cookie => {
                let Cookie { name, ttl, path } = self.cookie.as_ref()?;
                HashSource::Cookie {
                    name: name.clone(),
                    ttl: ttl.map(|ttl| ttl.0),
                    path: path.clone().unwrap_or_default(),
                }
            }
            HashType::Connection => {
                self.connection.as_ref()?.source_ip.then_some(HashSource::SourceIp)?
            }
            HashType::QueryParameter => {
                HashSource::QueryParameter(self.query_parameter.as_ref()?.name.clone())
            }
            HashType::FilterState => {
                HashSource::FilterState(self.filter_state.as_ref()?.key.clone())
            }
        };
        Some(HashPolicy { source, is_terminal: self.terminal })
    }
}
