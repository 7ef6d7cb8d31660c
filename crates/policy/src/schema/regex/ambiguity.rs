//! Estimates what a pattern costs while it matches.
//!
//! If each byte of the input decides where a match continues, RE2 has one state for each position in the pattern
//! (Brüggemann-Klein and Wood, "One-unambiguous regular languages"). Otherwise it caches a state for each set of
//! positions, and once the cache is full it runs the whole program for each byte.

use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, ClassBytes, ClassBytesRange, Hir, HirKind, Repetition};

const STATE_BYTES: u64 = 256;
/// The states of this many wildcards take 2 MiB, which is about all that RE2 caches.
const MAX_WILDCARDS: u64 = 13;
/// The size from which the time of a match is charged. Smaller programs take microseconds.
const SMALL_PROGRAM: u64 = 256;
/// Limits the patterns of a namespace to a few milliseconds for each request.
const SLOW_INSTRUCTION_BYTES: u64 = 2 << 10;

/// Returns the bytes that matching is charged as, for a valid pattern with this many `instructions`.
pub(super) fn matching_bytes(pattern: &str, instructions: u64) -> u64 {
    // Without Unicode, translating takes linear time. A pattern with a Unicode class is assumed to be the worst.
    let translated = ParserBuilder::new().unicode(false).utf8(false).build().parse(pattern);
    let wildcards = match translated.as_ref().map(Shape::of) {
        Ok(shape) if !shape.is_ambiguous => return 0,
        Ok(shape) => shape.wildcards.min(MAX_WILDCARDS),
        Err(_) => MAX_WILDCARDS,
    };
    (STATE_BYTES << wildcards) + instructions.saturating_sub(SMALL_PROGRAM) * SLOW_INSTRUCTION_BYTES
}

/// How a part of a pattern can overlap with its neighbors.
struct Shape {
    /// The bytes that a match can start with.
    first: ClassBytes,
    /// The bytes that can extend a complete match, which may be empty.
    extends: ClassBytes,
    matches_empty: bool,
    is_ambiguous: bool,
    /// The positions that match more than the two cases of a letter. Each can double the number of states.
    wildcards: u64,
}

impl Shape {
    fn empty() -> Self {
        Self { matches_empty: true, ..Self::starting_with(ClassBytes::empty()) }
    }

    fn starting_with(first: ClassBytes) -> Self {
        let width: usize = first.iter().map(ClassBytesRange::len).sum();
        Self {
            first,
            extends: ClassBytes::empty(),
            matches_empty: false,
            is_ambiguous: false,
            wildcards: u64::from(width > 2),
        }
    }

    fn of(hir: &Hir) -> Self {
        let range = |start, end| ClassBytes::new([ClassBytesRange::new(start, end)]);
        match hir.kind() {
            HirKind::Empty | HirKind::Look(_) => Self::empty(),
            HirKind::Literal(literal) => Self::starting_with(range(literal.0[0], literal.0[0])),
            HirKind::Class(Class::Bytes(class)) => Self::starting_with(class.clone()),
            HirKind::Class(Class::Unicode(class)) => {
                Self::starting_with(class.to_byte_class().unwrap_or_else(|| range(0, u8::MAX)))
            }
            HirKind::Capture(capture) => Self::of(&capture.sub),
            HirKind::Concat(parts) => parts.iter().map(Self::of).fold(Self::empty(), Self::then),
            HirKind::Alternation(branches) => Self::alternation(branches),
            HirKind::Repetition(repetition) => Self::repetition(repetition),
        }
    }

    fn then(mut self, mut next: Self) -> Self {
        if self.matches_empty {
            self.first.union(&next.first);
        }
        if next.matches_empty {
            next.extends.union(&self.extends);
        }
        Self {
            is_ambiguous: self.is_ambiguous
                || next.is_ambiguous
                || overlap(&self.extends, &next.first),
            first: self.first,
            extends: next.extends,
            matches_empty: self.matches_empty && next.matches_empty,
            wildcards: self.wildcards + next.wildcards,
        }
    }

    fn alternation(branches: &[Hir]) -> Self {
        let mut all = Self::starting_with(ClassBytes::empty());
        for branch in branches.iter().map(Self::of) {
            all.wildcards += branch.wildcards;
            // Words with a common prefix add no states.
            all.is_ambiguous |=
                branch.is_ambiguous || all.wildcards > 0 && overlap(&all.first, &branch.first);
            all.first.union(&branch.first);
            all.extends.union(&branch.extends);
            all.matches_empty |= branch.matches_empty;
        }

        if all.matches_empty {
            all.extends.union(&all.first);
        }
        all.wildcards = all.wildcards.max(1);
        all
    }

    fn repetition(Repetition { min, max, sub, .. }: &Repetition) -> Self {
        let mut shape = Self::of(sub);
        if *max != Some(1) {
            shape.is_ambiguous |= overlap(&shape.extends, &shape.first);
        }
        if *max != Some(*min) {
            shape.extends.union(&shape.first);
        }
        shape.matches_empty |= *min == 0;
        shape.wildcards *= u64::from(max.unwrap_or(*min).max(1));
        shape
    }
}

fn overlap(first: &ClassBytes, second: &ClassBytes) -> bool {
    let mut common = first.clone();
    common.intersect(second);
    !common.ranges().is_empty()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    fn bytes(pattern: &str) -> u64 {
        super::super::compiled_bytes(&json!({"type": "RegularExpression", "value": pattern}))
    }

    #[test]
    fn ordinary_patterns_are_cheap() {
        for pattern in [
            r"/api/.*/items/.*\.json",
            r"^/(users|uploads)/[^/]+/[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}(/.*)?$",
            r"(?i).*(android|iphone|ipad).*",
            r"^(.*?;)?(user=jason)(;.*)?$",
            r"/names/[a-z]{1,63}/?",
        ] {
            assert!(bytes(pattern) < 32 << 10, "{pattern}: {}", bytes(pattern));
        }
    }

    #[test]
    fn slow_patterns_are_expensive() {
        for pattern in [
            "(.?){1000}!",
            ".*[a-m].{20}",
            ".*a{1000}a{1000}b",
            "(.|..){9}[a-m].{20}",
            r"\pL?.*[a-m].{20}",
        ] {
            assert!(bytes(pattern) > 2 << 20, "{pattern}: {}", bytes(pattern));
        }
    }
}
