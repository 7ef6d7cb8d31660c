//! TrafficPermission: access control for meshes with mTLS.

use serde::{Deserialize, Serialize};

use super::{Legacy, Selector, best_rank, most_specific};
use crate::plan::Value;
use crate::tags::Tags;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TrafficPermission {
    pub sources: Vec<Selector>,
    pub destinations: Vec<Selector>,
}

/// Returns the sources of the most specific permission that matches the inbound's tags, or an empty
/// list if none matches.
pub fn callers<'a>(
    permissions: impl Iterator<Item = &'a Legacy<TrafficPermission>>,
    inbound: &Tags,
) -> Value<Vec<Selector>> {
    let ranked = permissions.filter_map(|policy| {
        let rank = best_rank(&policy.spec.destinations, &[inbound])?;
        Some((rank, (), policy))
    });
    let mut callers = Value::default(Vec::new());
    if let Some(((), policy)) = most_specific(ranked) {
        callers.set(Some(policy.spec.sources.clone()), &policy.name);
    }
    callers
}
