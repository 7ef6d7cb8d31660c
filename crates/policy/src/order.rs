//! Policy precedence. A setting with higher precedence is applied later and overrides the others.

use std::cmp::Reverse;
use std::sync::Arc;

use crate::target::{TargetKind, TargetRef};

/// The control plane on which a policy was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    Global,
    Zone,
}

/// The sort key of a setting. As in Kuma, the specificity of the top-level targetRef outranks that
/// of the destination.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Precedence {
    /// The top-level kind, whether it has a `name`, and whether it has a `sectionName`.
    top: (TargetKind, bool, bool),
    origin: Origin,
    /// The kind of the destination, if it is a resource. A `kuma.io/service` name ranks like the whole mesh.
    to: TargetKind,
    /// Reversed, so that policy `a` overrides policy `b`.
    name: Reverse<Arc<str>>,
    item: usize,
}

impl Precedence {
    pub(crate) fn new(
        top: &TargetRef,
        origin: Origin,
        to: &TargetRef,
        name: &Arc<str>,
        item: usize,
    ) -> Self {
        let top = (top.kind, top.name.is_some(), top.section_name.is_some());
        let to = if to.uses_labels() { to.kind } else { TargetKind::Mesh };
        Self { top, origin, to, name: Reverse(name.clone()), item }
    }
}
