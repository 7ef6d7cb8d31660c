//! An inverted index of tag sets. Tenants choose both the sets and the selectors, so comparing each with
//! each would take quadratic time.

use std::collections::BTreeMap;

use higuma_model::spec::Tags;

/// A sparse bit set of positions: the non-zero words, by their first position.
type Positions = BTreeMap<usize, u64>;

const WORD_BITS: usize = u64::BITS as usize;

/// Finds the sets that contain every tag of a selector.
#[derive(Default)]
pub(super) struct TagIndex<'a> {
    all: Positions,
    /// By key, and then by value.
    by_tag: BTreeMap<&'a str, BTreeMap<&'a str, Positions>>,
}

impl<'a> TagIndex<'a> {
    pub(super) fn new(sets: &[&'a Tags]) -> Self {
        let mut index = Self::default();
        for (position, tags) in sets.iter().enumerate() {
            insert(&mut index.all, position);
            for (key, value) in tags.iter() {
                let by_value = index.by_tag.entry(key).or_default();
                insert(by_value.entry(value).or_default(), position);
            }
        }
        index
    }

    /// Returns the positions of the sets that include `selector`, in ascending order.
    pub(super) fn matching(&self, selector: &Tags) -> impl Iterator<Item = usize> {
        static NOWHERE: Positions = Positions::new();

        let mut required = vec![&self.all];
        for (key, value) in selector.iter() {
            let by_value = self.by_tag.get(key.as_str());
            let positions = by_value.and_then(|by_value| by_value.get(value.as_str()));
            required.push(positions.unwrap_or(&NOWHERE));
        }
        required.sort_by_key(|positions| positions.len());

        required[0].keys().flat_map(move |&first| {
            higuma_meter::charge(required.len());
            let mut word = u64::MAX;
            for positions in &required {
                word &= positions.get(&first).unwrap_or(&0);
            }

            let bits = word.trailing_zeros() as usize..WORD_BITS;
            bits.filter(move |bit| word & (1 << bit) != 0).map(move |bit| first + bit)
        })
    }
}

fn insert(positions: &mut Positions, position: usize) {
    let bit = position % WORD_BITS;
    *positions.entry(position - bit).or_default() |= 1 << bit;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::service::includes;

    #[test]
    fn finds_the_same_sets_as_a_scan() {
        let tags = |number: usize| -> Tags {
            let divisors =
                [2, 3, 7, 250].into_iter().filter(|divisor| !number.is_multiple_of(*divisor));
            divisors.map(|divisor| (divisor.to_string(), (number % divisor).to_string())).collect()
        };
        let sets = Vec::from_iter((0..200).map(tags));
        let index = TagIndex::new(&Vec::from_iter(&sets));

        for selector in (0..2000).map(tags) {
            let expected = (0..sets.len()).filter(|position| includes(&sets[*position], &selector));
            assert!(index.matching(&selector).eq(expected), "{selector:?}");
        }
    }
}
