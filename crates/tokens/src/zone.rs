//! Tokens for zone ingresses.

use serde::{Deserialize, Serialize};

use crate::dataplane::ClaimMismatch;
use crate::jwt::Claims;
use crate::validity::Validity;

/// The only supported scope of a zone token. Kuma also has `egress`.
pub const INGRESS_SCOPE: &str = "ingress";

/// The claims of a zone token, with Kuma's names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneClaims {
    /// The zone that the token is valid in, or empty for any zone.
    #[serde(rename = "Zone", default)]
    pub zone: String,
    #[serde(rename = "Scope", default)]
    pub scope: Vec<String>,
    #[serde(flatten)]
    pub validity: Validity,
}

impl Claims for ZoneClaims {
    const WRONG_KIND: &'static str = "not a zone token";

    fn validity(&self) -> &Validity {
        &self.validity
    }
}

impl ZoneClaims {
    /// Checks that the token is valid for an ingress in `zone`.
    ///
    /// # Errors
    /// Fails if the zone or the scope does not match.
    pub fn check_ingress(&self, zone: &str) -> Result<(), ClaimMismatch> {
        if !self.zone.is_empty() && self.zone != zone {
            return Err(ClaimMismatch::Zone(self.zone.clone(), zone.to_owned()));
        }
        if !self.scope.iter().any(|scope| scope == INGRESS_SCOPE) {
            return Err(ClaimMismatch::Scope(self.scope.clone()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::Timestamp;

    use super::*;

    #[test]
    fn requires_matching_zone_and_ingress_scope() {
        let allows = |zone: &str, scope: &[&str]| {
            let scope = scope.iter().map(|&name| name.to_owned()).collect();
            let validity = Validity::new(Timestamp(0), 60).unwrap();
            ZoneClaims { zone: zone.to_owned(), scope, validity }.check_ingress("east").is_ok()
        };
        assert!(allows("east", &["ingress"]) && allows("", &["egress", "ingress"]));
        assert!(
            !allows("west", &["ingress"]) && !allows("east", &["egress"]) && !allows("east", &[])
        );
    }
}
