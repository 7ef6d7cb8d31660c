//! Measures what a pattern can cost while it matches.
//!
//! RE2 builds a DFA as inputs arrive, and once its cache is full it runs the whole program for each byte. This builds the
//! same states in advance, and counts the work. The builders of `regex_automata` limit only their memory.

use std::collections::BTreeSet;

use regex_automata::nfa::thompson::{self, NFA, State, WhichCaptures};
use regex_automata::util::look::LookSet;
use regex_automata::util::primitives::StateID;
use regex_automata::util::syntax;

/// RE2 stores a transition in 8 bytes, and each takes at least two steps.
const STEP_BYTES: u64 = 4;
/// About all that RE2 caches for one pattern.
const CACHE_BYTES: u64 = 2 << 20;
/// Limits a namespace to about 3,000 instructions in patterns that overflow the cache. Each runs for every input byte.
const SLOW_INSTRUCTION_BYTES: u64 = 2 << 10;

/// Returns the bytes that matching is charged as, for a valid pattern with this many `instructions`. The time that this
/// takes is proportional to the result.
pub(super) fn matching_bytes(pattern: &str, instructions: u64) -> u64 {
    let bytes = dfa_bytes(pattern);
    higuma_meter::charge((bytes.unwrap_or(CACHE_BYTES) / STEP_BYTES) as usize);
    bytes.unwrap_or_else(|| worst_case_bytes(instructions))
}

pub(super) fn worst_case_bytes(instructions: u64) -> u64 {
    CACHE_BYTES + instructions * SLOW_INSTRUCTION_BYTES
}

/// Returns `None` if the DFA exceeds the cache, or if the pattern cannot be translated.
fn dfa_bytes(pattern: &str) -> Option<u64> {
    let nfa = NFA::compiler()
        .syntax(syntax::Config::new().unicode(false).utf8(false))
        .configure(thompson::Config::new().utf8(false).which_captures(WhichCaptures::None))
        .build(&super::dialect::from_re2(pattern)?)
        .ok()?;
    let inputs =
        Vec::from_iter(nfa.byte_classes().representatives(..).filter_map(|unit| unit.as_u8()));
    let assumptions = subsets(nfa.look_set_any());
    let mut search = Search { nfa: &nfa, visited_at: vec![0; nfa.states().len()], steps: 1 };

    let start = vec![nfa.start_anchored()];
    let mut known = BTreeSet::from([start.clone()]);
    let mut remaining = vec![start];
    while let Some(states) = remaining.pop() {
        let outcomes = BTreeSet::from_iter(
            assumptions.iter().map(|holding| search.closure(&states, *holding)),
        );
        for reached in outcomes {
            for &byte in &inputs {
                let next = search.advance(&reached, byte);
                if search.steps * STEP_BYTES > CACHE_BYTES {
                    return None;
                }
                if !known.contains(&next) {
                    known.insert(next.clone());
                    remaining.push(next);
                }
            }
        }
    }
    Some(search.steps * STEP_BYTES)
}

/// Returns all combinations of assertions such as `^` and `\b`, because the input decides which hold. RE2 has six.
fn subsets(assertions: LookSet) -> Vec<LookSet> {
    let mut subsets = vec![LookSet::empty()];
    for assertion in assertions.iter() {
        for without in subsets.clone() {
            subsets.push(without.insert(assertion));
        }
    }
    subsets
}

struct Search<'a> {
    nfa: &'a NFA,
    /// For each state, the number of steps before the closure that last reached it.
    visited_at: Vec<u64>,
    steps: u64,
}

impl Search<'_> {
    /// Returns the states that consume a byte, and that `states` lead to without one.
    fn closure(&mut self, states: &[StateID], holding: LookSet) -> Vec<StateID> {
        let started_at = self.steps;
        let mut reached = Vec::new();
        let mut remaining = states.to_vec();
        while let Some(id) = remaining.pop() {
            self.steps += 1;
            if std::mem::replace(&mut self.visited_at[id], started_at) == started_at {
                continue;
            }
            match self.nfa.state(id) {
                State::ByteRange { .. } | State::Sparse(_) | State::Dense(_) => reached.push(id),
                State::Union { alternates } => remaining.extend(alternates),
                State::BinaryUnion { alt1, alt2 } => remaining.extend([alt1, alt2]),
                State::Capture { next, .. } => remaining.push(*next),
                State::Look { look, next } if holding.contains(*look) => remaining.push(*next),
                State::Look { .. } | State::Fail | State::Match { .. } => {}
            }
        }
        reached
    }

    /// Returns the states that `states` lead to with `byte`, in order.
    fn advance(&mut self, states: &[StateID], byte: u8) -> Vec<StateID> {
        self.steps += 1 + states.len() as u64;
        let target = |id: &StateID| match self.nfa.state(*id) {
            State::ByteRange { trans } => trans.matches_byte(byte).then_some(trans.next),
            State::Sparse(transitions) => transitions.matches_byte(byte),
            State::Dense(transitions) => transitions.matches_byte(byte),
            _ => None,
        };

        let mut next = Vec::from_iter(states.iter().filter_map(target));
        next.sort_unstable();
        next.dedup();
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_patterns_are_cheap() {
        for (pattern, max_kib) in [
            (r"/api/.*/items/.*\.json", 32),
            (r"(/api)?/users/[0-9a-f]{24}", 16),
            (r".*/[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}(/.*)?$", 32),
            (r"(?i).*\b(android|iphone|ipad)\b.*", 128),
            (r"^(.*?;)?(user=jason)(;.*)?$", 32),
            (r"/café/\S+[\s-]", 16),
            (r"/files/[^/]{1,255}\.pdf", 512),
        ] {
            let bytes = dfa_bytes(pattern).unwrap();
            assert!(bytes < max_kib << 10, "{pattern}: {bytes}");
        }
    }

    #[test]
    fn slow_patterns_exceed_the_cache() {
        for pattern in [
            "(.?){1000}!",
            "[ab]*a[ab]{20}",
            r"(?:[ab](?:\B?x{0}){1000})*a[ab]{8}",
            "(?:[ab]*a[ab]{20}){00}",
            "(?:[ab]*a[ab]{20}){0 }",
            r"[^\s\x00-\x0a\x0c-\xff][ab]*a[ab]{20}",
            r"(?i)[\xe8\xe9]*\xc9[\xe8\xe9]{20}",
            r"[\xe8\xe9]*\x{e9}[\xe8\xe9]{20}",
            r"[a\xc3]*é{0}[a\xc3]{20}",
            r".*\b.{20}",
            r".*a\B(?:.|^){16}x",
            ".*a{1000}a{1000}b",
            "(?:a|b|a{1000}a{1000}c)*x",
            "(xa|xb|xay)*y(xa|xb|xay){20}",
            "(a{7})*|(a{11})*|(a{13})*|(a{17})*|(a{19})*",
        ] {
            assert_eq!(dfa_bytes(pattern), None, "{pattern}");
        }
    }
}
