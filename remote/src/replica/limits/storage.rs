//! Each client's share of `--state-quota`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use higuma_model::{Document, Key, Snapshot};
use higuma_serve::Budget;
use tokio::time::Instant;

/// Storage per proxy in addition to its document: labels, insight and presence.
const OVERHEAD_BYTES: usize = 1 << 10;

/// Lifetime of an unwritten reservation, and the interval between sweeps.
const GRACE: Duration = Duration::from_secs(5);

/// Storage used by each client's registrations through this replica. A registration outlives its
/// stream, so it is charged for as long as it is stored.
#[derive(Default)]
pub(super) struct Ledger(Mutex<Accounts>);

#[derive(Default)]
struct Accounts {
    entries: BTreeMap<(Arc<str>, Key), (usize, Instant)>,
    by_client: BTreeMap<Arc<str>, usize>,
    /// Reserved bytes that were not in the store at the last sweep.
    unwritten: usize,
    /// The time of the last sweep, and the size of the store then.
    swept: Option<(Instant, u64)>,
}

impl Accounts {
    /// Forgets proxies that are no longer stored. Returns the bytes that are stored or reserved.
    fn sweep(&mut self, snapshot: &Snapshot, now: Instant) -> u64 {
        if let Some((_, stored)) = self.swept.filter(|(at, _)| now < *at + GRACE) {
            return snapshot.bytes().max(stored + self.unwritten as u64);
        }
        self.entries.retain(|(_, key), (_, at)| now < *at + GRACE || snapshot.get(key).is_some());
        (self.by_client, self.unwritten) = Default::default();
        for ((client, key), (bytes, _)) in &self.entries {
            *self.by_client.entry(client.clone()).or_default() += bytes;
            self.unwritten += if snapshot.get(key).is_none() { *bytes } else { 0 };
        }
        self.swept = Some((now, snapshot.bytes()));
        snapshot.bytes() + self.unwritten as u64
    }
}

/// Returns the storage that a proxy with this document takes.
pub(super) fn document_bytes(document: &Document) -> usize {
    let spec = serde_json::to_vec(&document.spec).map_or(0, |json| json.len());
    let labels = document.labels.iter().map(|(key, value)| key.len() + value.len());
    spec + labels.sum::<usize>() + OVERHEAD_BYTES
}

impl Ledger {
    /// Charges `client` for `document`, or returns false if that exceeds its share of the quota.
    /// A proxy that is stored and does not grow is always accepted.
    pub(super) fn reserve(
        &self,
        client: &Arc<str>,
        document: &Document,
        (snapshot, quota): (&Snapshot, u64),
        now: Instant,
    ) -> bool {
        let bytes = document_bytes(document);
        let entry = (client.clone(), document.key());
        let stored = snapshot.get(&entry.1).map_or(0, |stored| stored.size() + OVERHEAD_BYTES);

        let mut accounts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let free = quota.saturating_sub(accounts.sweep(snapshot, now));
        let held = accounts.by_client.get(client).copied().unwrap_or(0);
        let reserved = accounts.entries.get(&entry).map_or(0, |(bytes, _)| *bytes);
        let growth = bytes.saturating_sub(stored.max(reserved));
        if growth > 0 && !Budget::allows(held, growth, usize::try_from(free).unwrap_or(usize::MAX))
        {
            return false;
        }
        // A smaller document may never be written, so the largest one stays charged.
        let bytes = bytes.max(stored).max(reserved);
        accounts.unwritten += growth;
        accounts.by_client.insert(client.clone(), held - reserved + bytes);
        accounts.entries.insert(entry, (bytes, now));
        true
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::Owner;
    use higuma_model::testing::{dataplane, snapshot};

    use super::*;

    #[test]
    fn charges_client_while_proxies_are_stored() {
        let proxy =
            |at: usize| dataplane(&format!("p{at}")).label("a", &"x".repeat(20_000)).inbound(80);
        let (ledger, start, empty) = (Ledger::default(), Instant::now(), snapshot([]));
        let reserve = |client: &str, at, state: &Snapshot, sweeps: u32| {
            ledger.reserve(
                &client.into(),
                &proxy(at).document(),
                (state, 220_000),
                start + GRACE * sweeps,
            )
        };
        assert_eq!((0..20).filter(|at| reserve("greedy", *at, &empty, 0)).count(), 9);
        let stored = snapshot((0..9).map(|at| proxy(at).resource(Owner::zone("east"), 1)));
        assert!(!reserve("greedy", 9, &stored, 1));
        assert!(reserve("web", 99, &stored, 1), "another client still has capacity");
        assert!(reserve("greedy", 0, &stored, 1), "a registered proxy can reconnect");
        assert!(reserve("greedy", 9, &empty, 2), "removed proxies are no longer charged");
    }
}
