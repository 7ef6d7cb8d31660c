//! Tokens for REST API users.

use serde::{Deserialize, Serialize};

use crate::jwt::Claims;
use crate::validity::Validity;

/// The claims of a user token, with Kuma's names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserClaims {
    #[serde(rename = "Name")]
    pub name: String,
    /// Kuma writes `null` for an empty list.
    #[serde(rename = "Groups", default)]
    pub groups: Option<Vec<String>>,
    #[serde(flatten)]
    pub validity: Validity,
}

impl Claims for UserClaims {
    const WRONG_KIND: &'static str = "not a user token";

    fn validity(&self) -> &Validity {
        &self.validity
    }
}
