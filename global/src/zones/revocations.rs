//! Revocation of a zone's control plane certificates.

use higuma_model::{Operation, Snapshot, Timestamp, Transaction, ZoneRevocations};
use higuma_serve::pki::CLOCK_SKEW;

use super::compare_and_swap;

const _: () = assert!(ZoneRevocations::BACKDATING == CLOCK_SKEW.as_secs().cast_signed());

/// Revokes all certificates issued up to and including the Unix second `now`, plus `serial`.
/// Returns `None` if the list of serial numbers is full.
fn extended(
    mut revoked: ZoneRevocations,
    now: i64,
    serial: Option<String>,
) -> Option<ZoneRevocations> {
    // A date far in the future came from a wrong clock, and would lock the zone out until then.
    if revoked.min_not_before() > now {
        revoked.before = now;
    }
    let serials = serial.map(|serial| (serial, now)).into_iter().collect();
    revoked.merge(ZoneRevocations { times: 0, before: now + 1, serials });
    revoked.times += 1;
    (revoked.serials.len() <= ZoneRevocations::MAX_SERIALS).then_some(revoked)
}

/// Returns the transaction that revokes the certificates issued to a zone until `now`, or `None` if
/// too many serial numbers were revoked within an hour.
pub(crate) fn revoke(
    state: &Snapshot,
    zone: &str,
    serial: Option<String>,
    now: Timestamp,
) -> Option<Transaction> {
    let revoked = extended(ZoneRevocations::load(state, zone), now.0 / 1000, serial)?;
    Some(compare_and_swap(state, vec![Operation::Put(revoked.draft(zone))]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revokes_only_earlier_certificates() {
        let backdated = |issued: i64| issued - ZoneRevocations::BACKDATING;
        assert!(!ZoneRevocations::default().covers("0a", backdated(0)));
        let revoked = extended(ZoneRevocations::default(), 10_000, None).unwrap();
        assert!(
            revoked.covers("0a", backdated(10_000)) && !revoked.covers("0a", backdated(10_001))
        );
        assert!(!revoked.covers("0b", 9_999), "a certificate that is not backdated appears new");
        let revoked = extended(revoked, 10_100, Some("0b".to_owned())).unwrap();
        assert!(revoked.covers("0b", 9_999) && revoked.times == 2);
        let revoked = extended(revoked, 10_020, None).unwrap();
        assert!(revoked.covers("0a", backdated(10_050)), "clock skew must not undo a revocation");
        // A serial number is kept until the date covers it.
        let add = |revoked, n: usize| extended(revoked, 10_200, Some(format!("{n:x}")));
        let full = (1..ZoneRevocations::MAX_SERIALS).try_fold(revoked, add).unwrap();
        assert!(
            full.covers("0b", 9_999) && add(full.clone(), ZoneRevocations::MAX_SERIALS).is_none()
        );
        let later = extended(full, 20_000, Some("0".to_owned())).unwrap();
        assert!(later.serials.len() == 1 && later.covers("0b", 9_999));
    }
}
