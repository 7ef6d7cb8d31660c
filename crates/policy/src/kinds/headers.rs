//! Headers that a proxy adds to a request or response.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::plan::HeaderUpdate;
use crate::schema::formats;
use crate::violation::Field;

#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct HeaderValue {
    /// The header's name, in lowercase.
    #[schemars(extend("format" = "header-name", "examples" = ["x-version"]))]
    pub(super) name: String,
    /// The value. It may use Envoy's access log operators, such as `%HOSTNAME%`.
    #[schemars(extend("format" = "header-value"))]
    pub(super) value: String,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
pub(super) struct Headers {
    /// Headers to set, replacing any existing values.
    #[serde(default)]
    #[schemars(length(max = 16))]
    set: Vec<HeaderValue>,
    /// Headers to add, keeping any existing values.
    #[serde(default)]
    #[schemars(length(max = 16))]
    add: Vec<HeaderValue>,
}

impl Headers {
    pub(super) fn validate(&self, at: &Field<'_>) {
        for (at, header) in at.each("set", &self.set).chain(at.each("add", &self.add)) {
            formats::mutable_header(&header.name)
                .unwrap_or_else(|reason| at.field("name").reject(reason));
        }
    }

    pub(super) fn to_plan(&self) -> Vec<HeaderUpdate> {
        let all = self.set.iter().map(|it| (it, false)).chain(self.add.iter().map(|it| (it, true)));
        all.map(|(header, append)| HeaderUpdate::new(&header.name, &header.value, append)).collect()
    }
}
