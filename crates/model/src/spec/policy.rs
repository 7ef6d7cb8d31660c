//! The selectors that all legacy policies have. The `policy` crate parses the rest.

use serde::{Deserialize, Serialize};

use super::Selector;

/// The `sources` and `destinations` of a legacy policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Selectors {
    pub sources: Vec<Selector>,
    pub destinations: Vec<Selector>,
}
