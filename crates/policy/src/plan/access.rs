//! The callers that an inbound accepts over mTLS.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::SERVICE_TAG;
use crate::policy::PolicyName;
use crate::tags::Tags;

/// A matcher for the identity in a client certificate.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Client {
    Any,
    /// Matches clients that have all of these tags, which may include the service tag.
    Tagged(Arc<Tags>),
    /// Matches this SPIFFE ID and, if `is_prefix` is set, any ID that extends it by whole path
    /// segments.
    Spiffe {
        id: String,
        is_prefix: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Decision {
    Allow,
    /// Allowed, but counted as denied in statistics to preview the effect of a denial.
    ShadowDeny,
    Deny,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct AccessRule {
    client: Client,
    decision: Decision,
}

/// The access rules of one inbound. Clients that no rule allows are denied.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Access {
    /// The `from` items or legacy sources. The last one that matches a client wins.
    from_items: Vec<AccessRule>,
    /// The `rules` entries. All of them apply, regardless of order.
    rules: Vec<AccessRule>,
    /// The TrafficPermission that the rules come from, if any.
    pub legacy: Option<PolicyName>,
}

/// The clients that match `include` and none of `exclude`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientSet<'a> {
    pub include: &'a Client,
    pub exclude: Vec<&'a Client>,
}

/// The tags in a proxy's certificate. A key may have several values.
pub type Caller = BTreeSet<(String, String)>;

/// The key of a [`Caller`]'s ID from a MeshIdentity. No tag can have it.
pub const SPIFFE_ID_KEY: &str = "spiffe://";

fn has_tags(caller: &Caller, required: &Tags) -> bool {
    required.iter().all(|(key, value)| match value.as_str() {
        "*" if key == SERVICE_TAG => true,
        "*" => caller.iter().any(|(name, _)| name == key),
        _ => caller.iter().any(|tag| (&tag.0, &tag.1) == (key, value)),
    })
}

/// Returns whether `id` is `prefix` followed by zero or more whole path segments.
fn extends(id: &str, prefix: &str) -> bool {
    id.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl Client {
    /// Returns how many matchers it counts as: one for each tag or ID, and more for a long one.
    pub fn matchers(&self) -> usize {
        const BYTES_PER_MATCHER: usize = 128;

        let weight = |bytes: usize| 1 + bytes / BYTES_PER_MATCHER;
        match self {
            Self::Tagged(tags) if !tags.is_empty() => {
                tags.iter().map(|(key, value)| weight(key.len() + value.len())).sum()
            }
            Self::Spiffe { id, .. } => weight(id.len()),
            Self::Any | Self::Tagged(_) => 1,
        }
    }

    /// Returns whether this matches every client that `other` does, by SPIFFE ID.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        higuma_meter::charge(1);
        match (self, other) {
            (Self::Spiffe { id: prefix, is_prefix: true }, Self::Spiffe { id, .. }) => {
                extends(id, prefix)
            }
            _ => *self == Self::Any || self == other,
        }
    }

    /// Returns the tags that a client must have. Every client has some service.
    pub(crate) fn tags(&self) -> Vec<(&str, &str)> {
        let Self::Tagged(tags) = self else { return Vec::new() };
        let tags = tags.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        tags.filter(|tag| *tag != (SERVICE_TAG, "*")).collect()
    }

    /// Returns a sort key that is greater for narrower matchers.
    pub(crate) fn specificity(&self) -> (bool, usize) {
        match self {
            Self::Spiffe { id, is_prefix } => (!is_prefix, id.len()),
            Self::Any | Self::Tagged(_) => (false, 0),
        }
    }

    /// Returns whether this matches a proxy of `mesh`.
    pub fn matches(&self, mesh: &str, caller: &Caller) -> bool {
        higuma_meter::charge(1 + self.matchers() * caller.len());
        let mut ids = caller.iter().filter_map(|(key, value)| match key.as_str() {
            SERVICE_TAG => Some(format!("spiffe://{mesh}/{value}")),
            SPIFFE_ID_KEY => Some(value.clone()),
            _ => None,
        });
        match self {
            Self::Any => true,
            Self::Tagged(tags) => has_tags(caller, tags),
            Self::Spiffe { id, is_prefix } => {
                ids.any(|own| own == *id || *is_prefix && extends(&own, id))
            }
        }
    }
}

impl Access {
    /// Returns the rules that allow every client of the mesh.
    pub fn allow_all() -> Self {
        let rules = vec![AccessRule { client: Client::Any, decision: Decision::Allow }];
        Self { rules, ..Self::default() }
    }

    pub(crate) fn add_from_item(&mut self, client: Client, decision: Decision) {
        self.from_items.push(AccessRule { client, decision });
    }

    pub(crate) fn add_rule(&mut self, client: Client, decision: Decision) {
        self.rules.push(AccessRule { client, decision });
    }

    /// Returns a bound on the number of matchers in [`allowed`](Self::allowed). Each `from` item repeats
    /// the later ones that have another decision.
    pub fn matchers(&self) -> usize {
        self.sum_over_uses(Client::matchers)
    }

    /// Returns how many of those match any value of a tag, which takes a regular expression.
    pub fn wildcards(&self) -> usize {
        self.sum_over_uses(|client| {
            let Client::Tagged(tags) = client else { return 0 };
            tags.iter().filter(|(key, value)| *key != SERVICE_TAG && *value == "*").count()
        })
    }

    fn sum_over_uses(&self, count: impl Fn(&Client) -> usize) -> usize {
        let mut earlier = [0; 3];
        let mut sum = self.rules.iter().map(|rule| count(&rule.client)).sum();
        for (index, item) in self.from_items.iter().enumerate() {
            sum += count(&item.client) * (1 + index - earlier[item.decision as usize]);
            earlier[item.decision as usize] += 1;
        }
        sum
    }

    /// Returns the clients that are allowed unless they are also [denied](Self::denied).
    pub fn allowed(&self) -> Vec<ClientSet<'_>> {
        self.client_sets(|decision| decision != Decision::Deny, |_| true)
    }

    /// Returns the clients that are denied even if another rule allows them. Without `rules`, a
    /// mesh-wide denial in `from` is omitted because [`allowed`](Self::allowed) accounts for it.
    pub fn denied(&self) -> Vec<ClientSet<'_>> {
        let is_relevant = |client: &Client| *client != Client::Any || !self.rules.is_empty();
        self.client_sets(|decision| decision == Decision::Deny, is_relevant)
    }

    /// Returns a predicate that checks whether a caller in `mesh` is allowed.
    pub fn authorizer<'a>(&'a self, mesh: &'a str) -> impl Fn(&Caller) -> bool + 'a {
        let (allowed, denied) = (self.allowed(), self.denied());
        let contains = move |sets: &[ClientSet<'_>], caller: &Caller| {
            sets.iter().any(|ClientSet { include, exclude }| {
                include.matches(mesh, caller)
                    && !exclude.iter().any(|exclude| exclude.matches(mesh, caller))
            })
        };
        move |caller| contains(&allowed, caller) && !contains(&denied, caller)
    }

    /// Returns the clients that are allowed but counted as denied.
    pub fn shadow_denied(&self) -> Vec<ClientSet<'_>> {
        self.client_sets(|decision| decision == Decision::ShadowDeny, |_| true)
    }

    fn client_sets(
        &self,
        is_selected: impl Fn(Decision) -> bool,
        is_relevant: impl Fn(&Client) -> bool,
    ) -> Vec<ClientSet<'_>> {
        higuma_meter::charge(self.rules.len() + self.from_items.len());
        let rules = self.rules.iter().filter(|rule| is_selected(rule.decision));
        let rules = rules.map(|rule| ClientSet { include: &rule.client, exclude: Vec::new() });
        let from_items = self.from_items.iter().enumerate();
        let from_items =
            from_items.filter(|(_, rule)| is_selected(rule.decision) && is_relevant(&rule.client));
        let from_items = from_items.filter_map(|(index, rule)| {
            // Only the decisions are compared.
            higuma_meter::charge((self.from_items.len() - index) / 16);
            let later =
                self.from_items[index + 1..].iter().filter(|later| !is_selected(later.decision));
            let exclude: Vec<_> = later.map(|later| &later.client).collect();
            let is_overridden =
                exclude.iter().any(|exclude| **exclude == Client::Any || **exclude == rule.client);
            (!is_overridden).then_some(ClientSet { include: &rule.client, exclude })
        });
        rules.chain(from_items).collect()
    }
}
