//! Conversion of a list in which the last match wins to Kuma's disjoint subsets of clients.

use higuma_policy::{SERVICE_TAG, Tags};
use serde::Serialize;

/// Limit on the matchers that one conversion copies. Items that combine unrelated tags multiply
/// the subsets.
const MAX_WORK: usize = 200_000;

/// A condition on one tag. The value `*` stands for any.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) struct Matcher<'a> {
    pub(super) key: &'a str,
    pub(super) value: &'a str,
    pub(super) not: bool,
}

/// The clients that meet all conditions.
pub(super) type Subset<'a> = Vec<Matcher<'a>>;

/// Returns the conditions of a selector.
pub(super) fn matchers(tags: &Tags) -> Subset<'_> {
    // Every client has a service.
    let tags = tags.iter().filter(|(key, value)| *key != SERVICE_TAG || *value != "*");
    tags.map(|(key, value)| Matcher { key, value, not: false }).collect()
}

/// Returns whether every client in `subset` has the tag (`true`), none has it (`false`), or either
/// is possible. As in Kuma, a client is taken to have one value per key.
fn decides(subset: &[Matcher<'_>], tag: Matcher<'_>) -> Option<bool> {
    subset.iter().filter(|known| known.key == tag.key).find_map(|known| match known.not {
        true => (known.value == tag.value || known.value == "*").then_some(false),
        false if known.value == tag.value || tag.value == "*" => Some(true),
        false => (known.value != "*").then_some(false),
    })
}

/// Returns whether `wider` matches every client that `subset` does.
pub(super) fn covers(wider: &[Matcher<'_>], subset: &[Matcher<'_>]) -> bool {
    wider.iter().all(|tag| decides(subset, *tag) == Some(true))
}

/// Returns disjoint subsets of the clients in `subset` that `other` does not match.
fn subtract<'a>(mut subset: Subset<'a>, other: &[Matcher<'a>]) -> Vec<Subset<'a>> {
    higuma_meter::checkpoint();
    if other.iter().any(|tag| decides(&subset, *tag) == Some(false)) {
        return vec![subset];
    }
    let mut rest = Vec::new();
    for &tag in other {
        if decides(&subset, tag).is_none() {
            rest.push([&subset[..], &[Matcher { not: true, ..tag }]].concat());
            // The value implies that the tag has no other.
            subset.retain(|known| known.key != tag.key || tag.value == "*");
            subset.push(tag);
        }
    }
    rest
}

/// Returns disjoint subsets, each with the index of the last selector that matches it, or `None` if
/// there are too many.
pub(super) fn partition<'a>(selectors: &[Subset<'a>]) -> Option<Vec<(usize, Subset<'a>)>> {
    let (mut all, mut budget) = (Vec::new(), MAX_WORK);
    for (index, selector) in selectors.iter().enumerate().rev() {
        let mut own = vec![selector.clone()];
        for later in &selectors[index + 1..] {
            own = own.into_iter().flat_map(|subset| subtract(subset, later)).collect();
            budget = budget.checked_sub(1 + own.iter().map(Vec::len).sum::<usize>())?;
        }
        all.extend(own.into_iter().map(|subset| (index, subset)));
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn tags(values: &'static str) -> impl Strategy<Value = Tags> {
        proptest::collection::btree_map("[abc]", values, 0..3).prop_map(Tags::from_iter)
    }

    fn contains(subset: &[Matcher<'_>], client: &Tags) -> bool {
        subset.iter().all(|Matcher { key, value, not }| {
            client.get(*key).is_some_and(|actual| actual == value || *value == "*") != *not
        })
    }

    proptest! {
        #[test]
        fn each_client_is_in_one_subset_of_its_last_match(
            selectors in proptest::collection::vec(tags("[xy*]"), 0..6),
            client in tags("[xyz]"),
        ) {
            let selectors: Vec<_> = selectors.iter().map(matchers).collect();
            let last = selectors.iter().rposition(|selector| contains(selector, &client));
            let mut subsets = partition(&selectors).unwrap();
            subsets.retain(|(_, subset)| contains(subset, &client));
            let found: Vec<_> = subsets.into_iter().map(|(index, _)| index).collect();
            prop_assert_eq!(found, Vec::from_iter(last));
        }
    }

    #[test]
    fn gives_up_on_exponential_input() {
        let pair = |n| ["a", "b"].map(|key| (format!("{key}{n}"), "x".to_owned()));
        let selectors: Vec<Tags> = (0..64).map(pair).map(Tags::from_iter).collect();
        assert_eq!(partition(&selectors.iter().map(matchers).collect::<Vec<_>>()), None);
    }
}
