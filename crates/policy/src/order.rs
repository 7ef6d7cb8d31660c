//! Which of several settings counts: the greater one is applied later, over the others.

use std::cmp::Reverse;
use std::sync::Arc;

use crate::target::{TargetKind, TargetRef};

/// Where a policy was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    Global,
    Zone,
}

/// The place of one setting among all that reach an inbound or outbound. How narrowly proxies are selected comes
/// before how narrowly their destinations are (Kuma).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Order {
    /// The kind at the top, and of a Dataplane whether it is named, and whether one inbound is.
    top: (TargetKind, bool, bool),
    origin: Origin,
    /// The kind of the destination, if it is a resource. A `kuma.io/service` name ranks like the whole mesh.
    to: TargetKind,
    /// `a` counts more than `b`.
    name: Reverse<Arc<str>>,
    item: usize,
}

impl Order {
    pub(crate) fn new(
        top: &TargetRef,
        origin: Origin,
        to: &TargetRef,
        name: &Arc<str>,
        item: usize,
    ) -> Self {
        let top = (top.kind, top.name.is_some(), top.section_name.is_some());
        let to = if to.is_by_labels() { to.kind } else { TargetKind::Mesh };
        Self { top, origin, to, name: Reverse(name.clone()), item }
    }
}
