//! Tokens of people and programs that use REST.

use serde::{Deserialize, Serialize};

use crate::jwt::Claims;
use crate::term::Term;

/// What a user token says; Kuma's names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserClaims {
    #[serde(rename = "Name")]
    pub name: String,
    /// Kuma writes none as null.
    #[serde(rename = "Groups", default)]
    pub groups: Option<Vec<String>>,
    #[serde(flatten)]
    pub term: Term,
}

impl Claims for UserClaims {
    const STRANGE: &'static str = "its claims are not those of a user token";

    fn term(&self) -> &Term {
        &self.term
    }
}
