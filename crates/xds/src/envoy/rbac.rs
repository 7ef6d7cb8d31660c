//! Permissions as Envoy's RBAC: who may call an inbound, by the URIs of certificates.

use envoy_types::pb::envoy::config::rbac::v3 as pb;
use envoy_types::pb::envoy::config::rbac::v3::principal::{Authenticated, Identifier, Set};
use envoy_types::pb::envoy::r#type::matcher::v3::StringMatcher;
use higuma_model::spec::{SERVICE_TAG, Selector};
use higuma_policy::permission::MESH_TRAFFIC_PERMISSION;
use higuma_policy::{Access, Client, Clients, Value};

use super::message::{exact, prefix, regex};
use crate::names;

/// Matches any value of a tag.
pub(super) const ANY_VALUE: &str = "[^/]+";

/// Rules that allow nobody.
pub(super) fn deny_all() -> pb::Rbac {
    pb::Rbac { action: pb::rbac::Action::Allow.into(), ..Default::default() }
}

/// What an inbound asks of its callers.
pub(super) struct Guard {
    pub(super) rules: pb::Rbac,
    /// Whom it counts as if they were denied.
    pub(super) shadow: Option<pb::Rbac>,
}

/// Allows whom the newer generation of policies allows, and whom the older one does where the newer says nothing.
pub(super) fn guard(mesh: &str, callers: &Value<Vec<Selector>>, access: &Access) -> Guard {
    let clients = |some: Vec<Clients<'_>>| -> Vec<pb::Principal> {
        some.into_iter().map(|clients| those(mesh, &clients)).collect()
    };
    let allowed = match access.is_silent() {
        true => callers.iter().map(|caller| principal(mesh, caller)).collect(),
        false => clients(access.allowed()),
    };
    let denied = clients(access.denied());
    let name = match callers.by() {
        Some(by) if access.is_silent() => &by.name,
        _ => MESH_TRAFFIC_PERMISSION.name,
    };
    let rules = match (allowed.is_empty(), denied.is_empty()) {
        (true, _) => deny_all(),
        (false, true) => policy(pb::rbac::Action::Allow, name, allowed),
        (false, false) => {
            policy(pb::rbac::Action::Allow, name, vec![both(any_of(allowed), not(any_of(denied)))])
        }
    };
    let counted = clients(access.counted());
    let shadow = (!counted.is_empty()).then(|| policy(pb::rbac::Action::Deny, name, counted));
    Guard { rules, shadow }
}

/// One policy at most, since a map of several has no order.
fn policy(action: pb::rbac::Action, name: &str, principals: Vec<pb::Principal>) -> pb::Rbac {
    let anything = pb::Permission { rule: Some(pb::permission::Rule::Any(true)) };
    let policy = pb::Policy { permissions: vec![anything], principals, ..Default::default() };
    pb::Rbac {
        action: action.into(),
        policies: [(name.to_owned(), policy)].into(),
        ..Default::default()
    }
}

fn those(mesh: &str, Clients { are, but }: &Clients<'_>) -> pb::Principal {
    let others: Vec<_> = but.iter().map(|but| client(mesh, but)).collect();
    let are = client(mesh, are);
    if others.is_empty() { are } else { both(are, not(any_of(others))) }
}

fn client(mesh: &str, client: &Client) -> pb::Principal {
    match client {
        Client::Anybody => is(Identifier::Any(true)),
        Client::Tagged(tags) => principal(mesh, &Selector { tags: tags.clone() }),
        Client::Spiffe { id, and_below: false } => certified(exact(id.clone())),
        Client::Spiffe { id, and_below: true } => {
            any_of(vec![certified(exact(id.clone())), certified(prefix(format!("{id}/")))])
        }
    }
}

fn is(identifier: Identifier) -> pb::Principal {
    pb::Principal { identifier: Some(identifier) }
}

fn not(principal: pb::Principal) -> pb::Principal {
    is(Identifier::NotId(Box::new(principal)))
}

fn both(one: pb::Principal, other: pb::Principal) -> pb::Principal {
    is(Identifier::AndIds(Set { ids: vec![one, other] }))
}

fn any_of(mut ids: Vec<pb::Principal>) -> pb::Principal {
    if ids.len() == 1 { ids.remove(0) } else { is(Identifier::OrIds(Set { ids })) }
}

/// Who has a certificate with such a URI; others that are in it don't matter.
fn certified(uri: StringMatcher) -> pb::Principal {
    is(Identifier::Authenticated(Authenticated { principal_name: Some(uri) }))
}

/// All tags of a source together. Of any service is who has a certificate of the mesh.
fn principal(mesh: &str, source: &Selector) -> pb::Principal {
    let asked = source.tags.iter().filter(|(key, value)| *key != SERVICE_TAG || *value != "*");
    let mut all: Vec<pb::Principal> = asked.map(|(key, value)| tag(mesh, key, value)).collect();
    match all.len() {
        0 => is(Identifier::Any(true)),
        1 => all.remove(0),
        _ => is(Identifier::AndIds(Set { ids: all })),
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
    certified(uri)
}

/// The tag has to be there, as in destinations. A value has no slash, but a key may have: `team` is not
/// `team/lead`.
fn any_value(key: &str) -> StringMatcher {
    let literal = |c: char| {
        let escape = if c.is_ascii_punctuation() { "\\" } else { "" };
        format!("{escape}{c}")
    };
    let key: String = key.chars().map(literal).collect();
    regex(format!("kuma://{key}/{ANY_VALUE}"))
}
