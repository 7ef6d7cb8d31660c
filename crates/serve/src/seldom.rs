//! Log lines that strangers can cause.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Lines about one thing in each [`PERIOD`]: whoever has one mistake sees it, and nobody fills a disk.
const MAX_LINES: u64 = 10;
const PERIOD: Duration = Duration::from_secs(10);

/// Says a thing now and then, however often it happens.
#[derive(Debug, Default)]
pub struct Seldom(Mutex<Said>);

#[derive(Debug, Default)]
struct Said {
    since: Option<Instant>,
    lines: u64,
    unsaid: u64,
}

impl Seldom {
    /// Calls `say`, unless it was said too often lately, with how often that was since the last line.
    pub fn say(&self, say: impl FnOnce(u64)) {
        if let Some(unsaid) = self.due(Instant::now()) {
            say(unsaid);
        }
    }

    fn due(&self, now: Instant) -> Option<u64> {
        let mut said = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if said.since.is_none_or(|since| now - since >= PERIOD) {
            (said.since, said.lines) = (Some(now), 0);
        }
        if said.lines == MAX_LINES {
            said.unsaid += 1;
            return None;
        }
        said.lines += 1;
        Some(std::mem::take(&mut said.unsaid))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_out_is_counted() {
        let (seldom, start) = (Seldom::default(), Instant::now());
        for _ in 0..MAX_LINES {
            assert_eq!(seldom.due(start), Some(0));
        }
        assert_eq!(seldom.due(start), None);
        assert_eq!(seldom.due(start + PERIOD / 2), None);
        assert_eq!(seldom.due(start + PERIOD), Some(2));
        assert_eq!(seldom.due(start + PERIOD), Some(0));
    }
}
