//! Tokens for zone ingresses.

use higuma_model::Kind;
use serde::{Deserialize, Serialize};

use crate::dataplane::ClaimMismatch;
use crate::jwt::Claims;
use crate::validity::Validity;

/// The only supported scope of a zone token. Kuma also has `egress`.
pub const INGRESS_SCOPE: &str = "ingress";
/// The scope of a zone token for egresses, which get certificates and the keys of external services.
pub const EGRESS_SCOPE: &str = "egress";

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
    /// Checks that the token is valid for a proxy of `kind` in `zone`.
    ///
    /// # Errors
    /// Fails if the zone or the scope does not match.
    pub fn check(&self, zone: &str, kind: Kind) -> Result<(), ClaimMismatch> {
        let required = if kind == Kind::ZoneEgress { EGRESS_SCOPE } else { INGRESS_SCOPE };
        if !self.zone.is_empty() && self.zone != zone {
            return Err(ClaimMismatch::Zone(self.zone.clone(), zone.to_owned()));
        }
        if !self.scope.iter().any(|scope| scope == required) {
            return Err(ClaimMismatch::Scope(self.scope.clone(), required));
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
            ZoneClaims { zone: zone.to_owned(), scope, validity }
                .check("east", Kind::ZoneIngress)
                .is_ok()
        };
        assert!(allows("east", &["ingress"]) && allows("", &["egress", "ingress"]));
        assert!(
            !allows("west", &["ingress"]) && !allows("east", &["egress"]) && !allows("east", &[])
        );
    }
}
