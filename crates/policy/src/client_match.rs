//! Conditions on the clients of an inbound.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::plan::Client;
use crate::schema::Unsupported;
use crate::violation::Field;

/// A condition on the client of an inbound.
#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct ClientMatch {
    /// Matches the SPIFFE ID in the client's certificate, `spiffe://MESH/SERVICE`.
    #[serde(rename = "spiffeID")]
    spiffe_id: Option<SpiffeId>,
    /// It applies to zone proxy listeners in a Dataplane. Match on spiffeID instead.
    #[serde(rename = "sni")]
    _sni: Option<Unsupported>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct SpiffeId {
    /// How to compare. A prefix matches whole path segments.
    r#type: SpiffeMatch,
    /// A SPIFFE ID without a trailing slash.
    #[schemars(extend("format" = "spiffe-id", "examples" = ["spiffe://default/web"]))]
    value: String,
}

#[derive(Debug, PartialEq, Deserialize, JsonSchema)]
enum SpiffeMatch {
    Exact,
    Prefix,
}

impl ClientMatch {
    pub(crate) fn client(&self) -> Option<Client> {
        let SpiffeId { r#type, value } = self.spiffe_id.as_ref()?;
        Some(Client::Spiffe { id: value.clone(), is_prefix: *r#type == SpiffeMatch::Prefix })
    }

    pub(crate) fn validate(&self, at: &Field<'_>) {
        at.ensure(self.spiffe_id.is_some(), "", "must specify spiffeID");
    }
}
