//! When the proxy's tokens and certificates expire.

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use higuma_serve::pki::Described;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::Value;

/// The earliest that a warning is given.
const MAX_NOTICE_SECONDS: i64 = 30 * 86_400;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Token,
    ClientCertificate,
    ControlPlaneCa,
    WorkloadCertificate,
}

impl Kind {
    /// The metric's `kind` label.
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
    pub(crate) fn has_passed(&self, now: i64) -> bool {
        self.validity.end <= now
    }

    /// A warning if the credential has expired or should have been replaced by `now`.
    pub(crate) fn warning(&self, now: i64) -> Option<String> {
        let Range { start, end } = self.validity;
        let (fraction, advice) = match self.kind {
            // The zone renews it well before its last tenth.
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
        Some(format!(
            "the {} `{}` {when}: {advice}",
            self.kind.label().replace('_', " "),
            self.name
        ))
    }
}

pub(crate) fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The current time in Unix seconds.
pub(crate) fn now() -> i64 {
    since_epoch().as_secs().cast_signed()
}

/// The validity period that a JWT claims. The signature is not verified.
pub(crate) fn of_token(token: &[u8]) -> Option<Range<i64>> {
    let claims = URL_SAFE_NO_PAD.decode(token.split(|byte| *byte == b'.').nth(1)?).ok()?;
    let claims: Value = serde_json::from_slice(&claims).ok()?;
    Some(claims["iat"].as_i64().unwrap_or_default()..claims["exp"].as_i64()?)
}

/// The validity period of each certificate in PEM text.
pub(crate) fn of_certificates(pem: &[u8]) -> impl Iterator<Item = Range<i64>> {
    let certificates = CertificateDer::pem_slice_iter(pem).map_while(Result::ok);
    certificates.filter_map(|der| Described::of(&der).ok()).map(|one| one.begins..one.ends)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_warned_about_in_the_last_third_of_its_lifetime() {
        const DAY: i64 = 86_400;
        let claims = URL_SAFE_NO_PAD.encode(format!(r#"{{"iat":0,"exp":{}}}"#, 30 * DAY));
        let validity = of_token(format!("header.{claims}.signature\n").as_bytes()).unwrap();
        let expiry = Expiry { kind: Kind::Token, name: "web.token".to_owned(), validity };
        assert_eq!(expiry.warning(19 * DAY), None);
        for (day, text) in [(21, "within 9 days"), (29, "within 24 h"), (30, "has expired")] {
            let warning = expiry.warning(day * DAY).unwrap();
            assert!(warning.contains(text), "{warning}");
        }
    }
}
