//! The network delays and sync times of a run.

use std::ops::RangeInclusive;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use turmoil::Sim;

use crate::record::{GLOBALS, Shared, ZONES};

/// Ranges in milliseconds, from which each link and each sync draws its time.
#[derive(Debug)]
pub(crate) struct Environment {
    round_trip_ms: RangeInclusive<u64>,
    /// The most that a link adds to a message's delay. Small additions are more likely.
    jitter_ms: RangeInclusive<u64>,
    pub(crate) sync_ms: RangeInclusive<u32>,
    rng: StdRng,
}

impl Environment {
    /// Draws the environment of a seed. Any seven consecutive seeds cover every kind.
    pub(crate) fn new(seed: u64) -> Self {
        // The faults use the stream of the seed itself.
        let mut rng = StdRng::seed_from_u64(!seed);
        let slowest_sync_ms = rng.random_range(20..=250);
        let slow_syncs = slowest_sync_ms / 2..=slowest_sync_ms;
        let local = Self { round_trip_ms: 0..=0, jitter_ms: 20..=20, sync_ms: 0..=10, rng };

        match seed % 7 {
            0 => Self { round_trip_ms: 20..=300, jitter_ms: 0..=60, sync_ms: slow_syncs, ..local },
            2 => Self { round_trip_ms: 20..=300, jitter_ms: 0..=60, ..local },
            4 => Self { sync_ms: slow_syncs, ..local },
            6 => Self { round_trip_ms: 200..=200, sync_ms: 150..=150, ..local },
            _ => local,
        }
    }

    /// Returns the fault-free period in which the hosts start. It grows with the cost of a commit, so
    /// that a slow cluster also has data to lose when the faults begin.
    pub(crate) fn warmup(&self) -> Duration {
        let commit_ms = self.round_trip_ms.end() + u64::from(*self.sync_ms.end());
        Duration::from_millis(1000 + 12 * commit_ms)
    }

    /// Sets the delay and jitter of each link of a global node. Proxies stay close to their zone.
    pub(crate) fn apply(&mut self, sim: &Sim<'_>, shared: &Shared) {
        let mut record = shared.borrow_mut();
        record.log(&format!("syncs take {:?} ms", self.sync_ms));

        for (index, global) in GLOBALS.into_iter().enumerate() {
            for &peer in GLOBALS[index + 1..].iter().chain(&ZONES) {
                let round_trip_ms = self.rng.random_range(self.round_trip_ms.clone());
                let jitter_ms = self.rng.random_range(self.jitter_ms.clone());
                record.log(&format!(
                    "{global} to {peer}: round trip {round_trip_ms} ms, jitter {jitter_ms} ms"
                ));

                let delay = Duration::from_millis(round_trip_ms / 2);
                let max_delay = delay + Duration::from_millis(jitter_ms);
                sim.set_link_latency(global, peer, delay);
                sim.set_link_max_message_latency(global, peer, max_delay);
            }
        }
    }
}
