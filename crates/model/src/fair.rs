//! Fair ordering of items that compete for limited space.

use std::collections::BTreeMap;

/// Reorders `items` so that truncating the result cuts the largest owners first.
///
/// `charge` returns an item's owner and cost. Owners take turns, each spending `quantum` (not zero)
/// per turn. Within a turn, and within an owner, items keep their order.
pub fn fair_order<T, O: Ord>(
    items: impl IntoIterator<Item = T>,
    quantum: usize,
    charge: impl Fn(&T) -> (O, usize),
) -> Vec<T> {
    let mut spent = BTreeMap::<O, usize>::new();
    let with_turn = |item| {
        let (owner, cost) = charge(&item);
        let total = spent.entry(owner).or_default();
        *total += cost;
        (total.div_ceil(quantum), item)
    };
    let mut items: Vec<_> = items.into_iter().map(with_turn).collect();
    items.sort_by_key(|(turn, _)| *turn);
    items.into_iter().map(|(_, item)| item).collect()
}
