//! Translation of permissions into Envoy RBAC rules that match client certificate URIs.

use envoy_types::pb::envoy::config::rbac::v3 as pb;
use envoy_types::pb::envoy::config::rbac::v3::principal::{Authenticated, Identifier, Set};
use envoy_types::pb::envoy::r#type::matcher::v3::StringMatcher;
use higuma_model::message;
use higuma_model::spec::{SERVICE_TAG, Tags};
use higuma_policy::kinds::MESH_TRAFFIC_PERMISSION;
use higuma_policy::plan::{Access, Client, ClientSet};

use super::message::{exact, prefix, regex};
use crate::names;
use crate::plan::Authorization;

/// Matches any value of a tag.
const ANY_VALUE: &str = "[^/]+";

/// Returns rules that deny every caller.
pub(super) fn deny_all() -> pb::Rbac {
    message!(pb::Rbac { action: pb::rbac::Action::Allow.into() })
}

/// The RBAC rules of an inbound.
pub(super) struct RbacRules {
    pub(super) rules: pb::Rbac,
    /// Shadow rules, whose denials are counted but not enforced.
    pub(super) shadow: Option<pb::Rbac>,
}

pub(super) fn build_rules(authorization: &Authorization) -> RbacRules {
    let Authorization { mesh, access, previous_access, .. } = authorization;
    let name = access.legacy.as_ref().map_or(MESH_TRAFFIC_PERMISSION.name, |policy| &policy.name);

    let mut callers = permitted(authorization, access);
    for previous in previous_access {
        callers = intersection(callers, permitted(authorization, previous));
    }
    let rules = if callers.is_empty() {
        deny_all()
    } else {
        policy(pb::rbac::Action::Allow, name, callers)
    };

    let shadow_denied = principals(mesh, &access.shadow_denied());
    let shadow =
        (!shadow_denied.is_empty()).then(|| policy(pb::rbac::Action::Deny, name, shadow_denied));
    RbacRules { rules, shadow }
}

/// Returns the principals of which a caller must match one to have `access`.
fn permitted(authorization: &Authorization, access: &Access) -> Vec<pb::Principal> {
    let Authorization { mesh, trust_domains, .. } = authorization;
    // A caller from another trust domain is allowed only by its SPIFFE ID.
    let allow = |set: ClientSet<'_>| match set.include {
        Client::Any | Client::Tagged(_) if !trust_domains.is_empty() => {
            both(authenticated(prefix(names::spiffe_id(mesh, ""))), clients_principal(mesh, &set))
        }
        _ => clients_principal(mesh, &set),
    };
    let allowed = access.allowed().into_iter().map(allow).collect();
    let denied = principals(mesh, &access.denied());
    if denied.is_empty() { allowed } else { intersection(allowed, vec![not(any_of(denied))]) }
}

fn intersection(first: Vec<pb::Principal>, second: Vec<pb::Principal>) -> Vec<pb::Principal> {
    if first.is_empty() || second.is_empty() {
        return Vec::new();
    }
    vec![both(any_of(first), any_of(second))]
}

fn principals(mesh: &str, sets: &[ClientSet<'_>]) -> Vec<pb::Principal> {
    sets.iter().map(|clients| clients_principal(mesh, clients)).collect()
}

/// Builds rules with a single policy, because a map with several has no deterministic encoding.
fn policy(action: pb::rbac::Action, name: &str, principals: Vec<pb::Principal>) -> pb::Rbac {
    let anything = message!(pb::Permission { rule: Some(pb::permission::Rule::Any(true)) });
    let policy = message!(pb::Policy { permissions: vec![anything], principals });
    message!(pb::Rbac { action: action.into(), policies: [(name.to_owned(), policy)].into() })
}

fn clients_principal(mesh: &str, ClientSet { include, exclude }: &ClientSet<'_>) -> pb::Principal {
    let excluded: Vec<_> = exclude.iter().map(|but| client(mesh, but)).collect();
    let are = client(mesh, include);
    if excluded.is_empty() { are } else { both(are, not(any_of(excluded))) }
}

fn client(mesh: &str, client: &Client) -> pb::Principal {
    match client {
        Client::Any => from_id(Identifier::Any(true)),
        Client::Tagged(tags) => principal(mesh, tags),
        Client::Spiffe { id, is_prefix: false } => authenticated(exact(id.clone())),
        Client::Spiffe { id, is_prefix: true } => {
            any_of(vec![authenticated(exact(id.clone())), authenticated(prefix(format!("{id}/")))])
        }
    }
}

fn from_id(identifier: Identifier) -> pb::Principal {
    higuma_meter::checkpoint();
    message!(pb::Principal { identifier: Some(identifier) })
}

fn not(principal: pb::Principal) -> pb::Principal {
    from_id(Identifier::NotId(Box::new(principal)))
}

fn both(a: pb::Principal, b: pb::Principal) -> pb::Principal {
    from_id(Identifier::AndIds(message!(Set { ids: vec![a, b] })))
}

fn any_of(mut ids: Vec<pb::Principal>) -> pb::Principal {
    if ids.len() == 1 { ids.remove(0) } else { from_id(Identifier::OrIds(message!(Set { ids }))) }
}

/// Matches a client certificate with at least one matching URI.
fn authenticated(uri: StringMatcher) -> pb::Principal {
    from_id(Identifier::Authenticated(message!(Authenticated { principal_name: Some(uri) })))
}

/// Matches all tags of a source. The service `*` matches any certificate from the mesh.
fn principal(mesh: &str, tags: &Tags) -> pb::Principal {
    let required = tags.iter().filter(|(key, value)| *key != SERVICE_TAG || *value != "*");
    let mut all: Vec<pb::Principal> = required.map(|(key, value)| tag(mesh, key, value)).collect();
    match all.len() {
        0 => from_id(Identifier::Any(true)),
        1 => all.remove(0),
        _ => from_id(Identifier::AndIds(message!(Set { ids: all }))),
    }
}

fn tag(mesh: &str, key: &str, value: &str) -> pb::Principal {
    let uri = if key == SERVICE_TAG {
        exact(names::spiffe_id(mesh, value))
    } else if value == "*" {
        any_value(key)
    } else {
        exact(format!("kuma://{key}/{value}"))
    };
    authenticated(uri)
}

/// Matches any value but requires the tag, as destinations do. Keys may contain a slash and values
/// may not, so `team` does not match `team/lead`.
fn any_value(key: &str) -> StringMatcher {
    let literal = |c: char| {
        let escape = if c.is_ascii_punctuation() { "\\" } else { "" };
        format!("{escape}{c}")
    };
    let key: String = key.chars().map(literal).collect();
    // With an anchor, RE2 compares the literal instead of compiling it, which takes up to 40 KB.
    regex(format!("^kuma://{key}/{ANY_VALUE}"))
}

/// Returns the escaped URI, without a value, of an [`any_value`] pattern.
pub(super) fn wildcard_prefix(pattern: &str) -> Option<&str> {
    pattern.strip_prefix('^')?.strip_suffix(ANY_VALUE)
}
