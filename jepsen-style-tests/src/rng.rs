//! Seeded random numbers that are stable across machines and versions, so that the seed in a report
//! stays reproducible.

/// A `SplitMix64` generator.
#[derive(Debug, Clone)]
pub(crate) struct Rng(u64);

impl Rng {
    /// Creates the stream for `seed` and `label`. Streams with different labels are independent.
    pub(crate) fn new(seed: u64, label: &str) -> Self {
        // FNV-1a: std's hashers may change between versions.
        let hash = label.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        let mut rng = Self(seed ^ hash);
        rng.next();
        rng
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number in `0..end`. The modulo bias is below 2^-32 for the ranges used here.
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        assert!(end > 0, "empty range");
        self.next() % end
    }

    /// Returns a number in `first..=last`.
    pub(crate) fn between(&mut self, first: u64, last: u64) -> u64 {
        first + self.below(last - first + 1)
    }

    pub(crate) fn percent(&mut self, probability: u64) -> bool {
        self.below(100) < probability
    }

    /// Returns a random element, or `None` if `items` is empty.
    pub(crate) fn choose<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        let end = u64::try_from(items.len()).unwrap_or(u64::MAX);
        if end == 0 {
            return None;
        }
        items.get(usize::try_from(self.below(end)).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_and_label_determine_stream() {
        let first = |seed, label| Rng::new(seed, label).next();
        assert_eq!(first(7, "nemesis"), first(7, "nemesis"));
        assert_ne!(first(7, "nemesis"), first(8, "nemesis"));
        assert_ne!(first(7, "nemesis"), first(7, "client-1"));
        // Pinned so that seeds in old reports stay reproducible.
        assert_eq!(first(7, "nemesis"), 4_120_166_438_586_032_461);
    }

    #[test]
    fn values_cover_exactly_the_range() {
        let mut rng = Rng::new(1, "");
        let values: std::collections::BTreeSet<u64> = (0..200).map(|_| rng.between(3, 6)).collect();
        assert_eq!(values.into_iter().collect::<Vec<_>>(), [3, 4, 5, 6]);
        assert_eq!(rng.choose::<u8>(&[]), None);
        assert!((0..1000).filter(|_| rng.percent(10)).count() < 200);
    }
}
