//! TrafficPermission: who may call, in meshes with mTLS.

use serde::{Deserialize, Serialize};

use super::{Legacy, Selector, best, ruling};
use crate::plan::Value;
use crate::tags::Tags;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TrafficPermission {
    pub sources: Vec<Selector>,
    pub destinations: Vec<Selector>,
}

/// Who may call an inbound with these tags: the sources of the permission that rules it, and nobody without one.
pub fn callers<'a>(
    permissions: impl Iterator<Item = &'a Legacy<TrafficPermission>>,
    inbound: &Tags,
) -> Value<Vec<Selector>> {
    let ranked = permissions.filter_map(|policy| {
        let rank = best(&policy.spec.destinations, &[inbound])?;
        Some((rank, (), policy))
    });
    let mut callers = Value::default(Vec::new());
    if let Some(((), policy)) = ruling(ranked) {
        callers.set(Some(policy.spec.sources.clone()), &policy.by);
    }
    callers
}
