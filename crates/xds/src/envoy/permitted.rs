//! The callers that RBAC rules permit, in a compact form that can be compared with later rules.

use envoy_types::pb::envoy::config::rbac::v3::principal::Identifier;
use envoy_types::pb::envoy::config::rbac::v3::{Principal, Rbac};
use envoy_types::pb::envoy::r#type::matcher::v3::string_matcher::MatchPattern;
use prost::Message as _;
use serde::{Deserialize, Serialize};

use super::rbac::wildcard_prefix;
use crate::config::digest;
use crate::names;

/// Larger rules (several hundred callers) are recorded only as a digest.
pub(super) const MAX_BYTES: usize = 32 << 10;
/// URI comparisons per call of [`Permitted::includes`]. Its argument may come from a client.
const MAX_WORK: usize = 4_000_000;
/// Completes a prefix to a URI that no rule names.
const UNNAMED: char = '\0';

/// A condition on the URIs of a client certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Permitted {
    Exact(String),
    Prefix(String),
    /// This prefix, followed by exactly one path segment.
    Child(String),
    All(Vec<Self>),
    Any(Vec<Self>),
    Not(Box<Self>),
    /// The digest of rules that can only be compared for equality.
    Opaque(String),
}

/// The URIs of a hypothetical client certificate.
type Caller = Vec<String>;

impl Permitted {
    /// Describes `rules`, whose action must be ALLOW.
    pub(super) fn from_rules(mesh: &str, rules: &Rbac) -> Self {
        let principals = rules.policies.values().flat_map(|policy| &policy.principals);
        let permitted: Option<_> =
            principals.map(|principal| Self::principal(mesh, principal)).collect();
        let fits = |all: &Self| serde_json::to_vec(all).is_ok_and(|json| json.len() <= MAX_BYTES);
        let opaque = || Self::Opaque(digest(&rules.encode_to_vec()));
        permitted.map(Self::Any).filter(fits).unwrap_or_else(opaque)
    }

    fn principal(mesh: &str, principal: &Principal) -> Option<Self> {
        let each = |ids: &[Principal]| -> Option<Vec<Self>> {
            ids.iter().map(|id| Self::principal(mesh, id)).collect()
        };
        Some(match principal.identifier.as_ref()? {
            Identifier::Any(_) => Self::All(Vec::new()),
            Identifier::AndIds(set) => Self::All(each(&set.ids)?),
            Identifier::OrIds(set) => Self::Any(each(&set.ids)?),
            Identifier::NotId(id) => Self::Not(Box::new(Self::principal(mesh, id)?)),
            Identifier::Authenticated(peer) => {
                Self::uri(mesh, peer.principal_name.as_ref()?.match_pattern.as_ref()?)?
            }
            _ => return None,
        })
    }

    fn uri(mesh: &str, pattern: &MatchPattern) -> Option<Self> {
        Some(match pattern {
            MatchPattern::Exact(uri) => Self::Exact(uri.clone()),
            // The TLS handshake already requires this of every caller.
            MatchPattern::Prefix(prefix) if names::spiffe_id(mesh, "").starts_with(prefix) => {
                Self::All(Vec::new())
            }
            MatchPattern::Prefix(prefix) => Self::Prefix(prefix.clone()),
            MatchPattern::SafeRegex(pattern) => {
                Self::Child(wildcard_prefix(&pattern.regex)?.replace('\\', ""))
            }
            _ => return None,
        })
    }

    /// Returns whether every caller that `earlier` permits is provably still permitted.
    ///
    /// One rule decides for each caller. So if any caller loses access, then so does the one that
    /// has just the URIs of the rule that allowed it and of the rule, if any, that now denies it.
    pub(super) fn includes(&self, earlier: &Self) -> bool {
        if self == earlier {
            return true;
        }
        if matches!(self, Self::Opaque(_)) || matches!(earlier, Self::Opaque(_)) {
            return false;
        }
        let (allowed, denied) = (earlier.examples(true), self.examples(false));
        let uris = |callers: &[Caller]| callers.iter().map(|uris| uris.len() + 1).sum::<usize>();
        let pairs = uris(&allowed) * denied.len() + uris(&denied) * allowed.len();
        if pairs.saturating_mul(self.size() + earlier.size()) > MAX_WORK {
            return false;
        }
        allowed.iter().all(|allowed| {
            denied.iter().all(|denied| {
                let caller: Vec<&str> = allowed.iter().chain(denied).map(String::as_str).collect();
                !earlier.matches(&caller) || self.matches(&caller)
            })
        })
    }

    fn matches(&self, caller: &[&str]) -> bool {
        match self {
            Self::Exact(uri) => caller.contains(&uri.as_str()),
            Self::Prefix(prefix) => caller.iter().any(|uri| uri.starts_with(prefix)),
            Self::Child(prefix) => caller
                .iter()
                .any(|uri| uri.strip_prefix(prefix).is_some_and(|rest| !rest.contains('/'))),
            Self::All(all) => all.iter().all(|part| part.matches(caller)),
            Self::Any(any) => any.iter().any(|part| part.matches(caller)),
            Self::Not(inner) => !inner.matches(caller),
            Self::Opaque(_) => false,
        }
    }

    /// Returns a caller that no rule names, and the minimal caller of each allowing (or denying)
    /// rule.
    fn examples(&self, allowing: bool) -> Vec<Caller> {
        let (mut callers, mut pending) = (vec![Caller::new()], vec![(self, allowing)]);
        while let Some((condition, wanted)) = pending.pop() {
            match (condition.example(), condition) {
                (Some(caller), _) => callers.extend(wanted.then_some(caller)),
                (None, Self::All(parts) | Self::Any(parts)) => {
                    pending.extend(parts.iter().map(|part| (part, wanted)));
                }
                (None, Self::Not(inner)) => pending.push((inner, !wanted)),
                (None, _) => {}
            }
        }
        callers.sort();
        callers.dedup();
        callers
    }

    /// Returns the minimal matching caller, if this is a single rule.
    fn example(&self) -> Option<Caller> {
        match self {
            Self::Exact(uri) => Some(vec![uri.clone()]),
            Self::Prefix(prefix) | Self::Child(prefix) => Some(vec![format!("{prefix}{UNNAMED}")]),
            Self::All(all) => {
                Some(all.iter().map(Self::example).collect::<Option<Vec<_>>>()?.concat())
            }
            Self::Any(_) | Self::Not(_) | Self::Opaque(_) => None,
        }
    }

    fn size(&self) -> usize {
        1 + match self {
            Self::All(parts) | Self::Any(parts) => parts.iter().map(Self::size).sum(),
            Self::Not(inner) => inner.size(),
            _ => 0,
        }
    }
}
