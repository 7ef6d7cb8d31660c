//! Expiry tracking for the proxy's tokens and certificates.

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use higuma_serve::pki::CertInfo;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::Value;

/// Warnings start at most this long before expiry.
const MAX_NOTICE_SECONDS: i64 = 30 * 86_400;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Token,
    ClientCertificate,
    ControlPlaneCa,
    WorkloadCertificate,
}

impl Kind {
    /// Returns the metric's `kind` label.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Token => "token",
            Self::ClientCertificate => "client_certificate",
            Self::ControlPlaneCa => "control_plane_ca",
            Self::WorkloadCertificate => "workload_certificate",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Expiry {
    pub(crate) kind: Kind,
    /// The name of the file or the SDS secret.
    pub(crate) name: String,
    /// In Unix seconds.
    pub(crate) validity: Range<i64>,
}

impl Expiry {
    pub(crate) fn is_expired(&self, now: i64) -> bool {
        self.validity.end <= now
    }

    /// Returns a warning if the credential has expired or should have been replaced by `now`.
    pub(crate) fn warning(&self, now: i64) -> Option<String> {
        let Range { start, end } = self.validity;
        let (fraction, hint) = match self.kind {
            // The zone renews it well before the last 10% of its lifetime.
            Kind::WorkloadCertificate => (10, "check the zone's control plane and the mesh's CA"),
            _ => (3, "replace the file; no restart is needed"),
        };
        let notice = (end.saturating_sub(start) / fraction).clamp(0, MAX_NOTICE_SECONDS);
        let when = match end.saturating_sub(now) {
            left if left > notice => return None,
            ..=0 => "has expired".to_owned(),
            left @ ..=172_800 => format!("expires within {} h", (left - 1) / 3_600 + 1),
            left => format!("expires within {} days", (left - 1) / 86_400 + 1),
        };
        Some(format!("the {} `{}` {when}: {hint}", self.kind.label().replace('_', " "), self.name))
    }
}

pub(crate) fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns the current time in Unix seconds.
pub(crate) fn now() -> i64 {
    since_epoch().as_secs().cast_signed()
}

/// Returns a JWT's validity period, without verifying the signature.
pub(crate) fn token_validity(token: &[u8]) -> Option<Range<i64>> {
    let claims = URL_SAFE_NO_PAD.decode(token.split(|byte| *byte == b'.').nth(1)?).ok()?;
    let claims: Value = serde_json::from_slice(&claims).ok()?;
    Some(claims["iat"].as_i64().unwrap_or_default()..claims["exp"].as_i64()?)
}

/// Returns the validity period of each PEM certificate.
pub(crate) fn certificate_validities(pem: &[u8]) -> impl Iterator<Item = Range<i64>> {
    let certificates = CertificateDer::pem_slice_iter(pem).map_while(Result::ok);
    certificates
        .filter_map(|der| CertInfo::from_der(&der).ok())
        .map(|cert| cert.not_before..cert.not_after)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_in_last_third_of_token_lifetime() {
        const DAY: i64 = 86_400;
        let claims = URL_SAFE_NO_PAD.encode(format!(r#"{{"iat":0,"exp":{}}}"#, 30 * DAY));
        let validity = token_validity(format!("header.{claims}.signature\n").as_bytes()).unwrap();
        let expiry = Expiry { kind: Kind::Token, name: "web.token".to_owned(), validity };
        assert_eq!(expiry.warning(19 * DAY), None);
        for (day, text) in [(21, "within 9 days"), (29, "within 24 h"), (30, "has expired")] {
            let warning = expiry.warning(day * DAY).unwrap();
            assert!(warning.contains(text), "{warning}");
        }
    }
}
