//! Tokens of a zone's ingresses.

use serde::{Deserialize, Serialize};

use crate::dataplane::NotItsToken;
use crate::jwt::Claims;
use crate::term::Term;

/// What a zone token may be for; Kuma has `egress`, too.
pub const INGRESS: &str = "ingress";

/// What a zone token says; Kuma's names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneClaims {
    /// Empty: any.
    #[serde(rename = "Zone", default)]
    pub zone: String,
    #[serde(rename = "Scope", default)]
    pub scope: Vec<String>,
    #[serde(flatten)]
    pub term: Term,
}

impl Claims for ZoneClaims {
    const STRANGE: &'static str = "its claims are not those of a zone token";

    fn term(&self) -> &Term {
        &self.term
    }
}

impl ZoneClaims {
    /// Whether the token is for an ingress of this zone.
    ///
    /// # Errors
    /// It is for another zone, or for something else.
    pub fn cover_ingress(&self, zone: &str) -> Result<(), NotItsToken> {
        if !self.zone.is_empty() && self.zone != zone {
            return Err(NotItsToken::Zone(self.zone.clone(), zone.to_owned()));
        }
        if !self.scope.iter().any(|scope| scope == INGRESS) {
            return Err(NotItsToken::Scope(self.scope.clone()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::Timestamp;

    use super::*;

    #[test]
    fn a_token_is_for_ingresses_of_its_zone() {
        let says = |zone: &str, scope: &[&str]| {
            let scope = scope.iter().map(|&one| one.to_owned()).collect();
            let term = Term::new(Timestamp(0), 60).unwrap();
            ZoneClaims { zone: zone.to_owned(), scope, term }.cover_ingress("east").is_ok()
        };
        assert!(says("east", &["ingress"]) && says("", &["egress", "ingress"]));
        assert!(!says("west", &["ingress"]) && !says("east", &["egress"]) && !says("east", &[]));
    }
}
