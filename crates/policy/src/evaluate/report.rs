//! What an evaluation found: skipped policies and, on request, the origin of every setting.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use crate::plan::{Client, RuleId};
use crate::policy::PolicyName;

/// Beyond this many notes, a report keeps only the first of each policy and severity.
const MAX_DETAILED_NOTES: usize = 64;

/// The findings of evaluating one inbound or outbound.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    pub notes: Vec<Note>,
    /// The configurations that were applied, or `None` if they are not recorded.
    pub effective: Option<Vec<Effective>>,
}

impl Report {
    /// Returns a report that records the effective configurations.
    pub fn detailed() -> Self {
        Self { notes: Vec::new(), effective: Some(Vec::new()) }
    }

    pub(super) fn note(&mut self, policy: &PolicyName, severity: Severity, message: String) {
        higuma_meter::checkpoint();
        let note = Note { policy: policy.clone(), severity, message };
        let is_repeated = if self.notes.len() < MAX_DETAILED_NOTES {
            self.notes.contains(&note)
        } else {
            self.notes
                .iter()
                .rev()
                .any(|known| known.severity == severity && known.policy == *policy)
        };
        if !is_repeated {
            self.notes.push(note);
        }
    }
}

/// A policy, or a part of one, that has no effect on an inbound or outbound.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Note {
    pub policy: PolicyName,
    pub severity: Severity,
    pub message: String,
}

/// Why a [`Note`] was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The policy cannot be applied as written. This is a problem of the proxy.
    Skipped,
    /// The policy applies, but a part of it refers to something that is missing or unsuitable.
    Incomplete,
    /// Another policy or rule takes its place, which may be intended.
    Overridden,
}

/// The merged configuration of one kind, as it was applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Effective {
    pub kind: &'static str,
    pub place: Place,
    /// Has the layout of the kind's `default`, or of a legacy kind's `conf`.
    pub conf: Value,
    /// The policy that set each field of `conf`, by a path such as `http.requestTimeout`.
    pub origins: BTreeMap<String, PolicyName>,
    /// The merged policies, in ascending order of precedence.
    pub policies: Vec<PolicyName>,
}

/// The part of an inbound's or outbound's traffic that a configuration applies to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Place {
    /// All traffic of the outbound, except on routes that have their own configuration.
    Outbound,
    /// All traffic of the proxy.
    Proxy,
    /// The requests that match a MeshHTTPRoute rule.
    Route(Arc<RuleId>),
    /// An inbound's traffic from a client. Kinds whose items add up, such as permissions, have one
    /// entry per item, in ascending order of precedence.
    Inbound(Client),
}
