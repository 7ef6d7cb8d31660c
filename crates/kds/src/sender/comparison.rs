//! Whether a receiver has what it is to have: it says so, digests included, and gets what differs.

use super::Sender;
use super::contents::Difference;
use super::phase::Phase;

/// How what a receiver has compared with what it is to have. What differed was sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compared {
    /// Resources that it is to have.
    pub resources: usize,
    /// Those that it lacked or had otherwise, and those that it had and should not.
    pub differing: usize,
    /// The first of these.
    pub first: Option<String>,
}

/// Whether both ends are to be compared, or were.
#[derive(Debug, Default)]
pub(super) enum Comparison {
    #[default]
    None,
    Wanted,
    UnderWay,
    Done(Compared),
}

impl Comparison {
    pub(super) fn is_under_way(&self) -> bool {
        matches!(self, Self::UnderWay)
    }

    /// Whether one was wanted, which is under way then.
    pub(super) fn begins(&mut self) -> bool {
        let wanted = matches!(self, Self::Wanted);
        if wanted {
            *self = Self::UnderWay;
        }
        wanted
    }
}

impl Sender {
    /// Has the receiver say what it has, sends what differs, and tells of it by [`compared`](Self::compared).
    pub fn compare(&mut self) {
        self.comparison = Comparison::Wanted;
    }

    /// What came of a comparison, once the receiver has all that it lacked.
    pub fn compared(&mut self) -> Option<Compared> {
        let follows = matches!(self.phase, Phase::Following { .. });
        match std::mem::take(&mut self.comparison) {
            Comparison::Done(compared) if follows => Some(compared),
            other => {
                self.comparison = other;
                None
            }
        }
    }

    /// Notes what a comparison that is under way found.
    pub(super) fn note(&mut self, difference: &Difference) {
        if self.comparison.is_under_way() {
            self.comparison = Comparison::Done(Compared {
                resources: self.scope().count(&self.snapshot),
                differing: difference.len(),
                first: difference.first(),
            });
        }
    }
}
