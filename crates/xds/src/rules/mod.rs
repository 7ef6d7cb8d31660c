//! The response of the `_rules` endpoint, which describes the effect of policies on one proxy.

mod kuma;
mod subsets;

use std::collections::{BTreeMap, BTreeSet};

use higuma_model::{Kind, Loopback, Owner, Resource, Snapshot};
use higuma_policy::plan::{Client, RuleId};
use higuma_policy::violation::path;
use higuma_policy::{Effective, Origin, Place, PolicyName, Report, Severity};
use serde_json::{Value, json};

use crate::disruption::{resolve, visible};
use crate::{InboundInspection, OutboundInspection, Problem, World};

/// Evaluates the policies of a Dataplane as its zone does. `state` may be that of the zone or of the
/// global control plane. The cost is proportional to the size of the mesh.
///
/// The result has Kuma's fields, and the origin of each setting under `higuma`.
///
/// # Errors
/// Fails if the zone cannot configure the Dataplane at all.
pub fn rules(state: &Snapshot, dataplane: &Resource) -> Result<Value, Problem> {
    let (key, mesh) = (&dataplane.key, dataplane.key.mesh());
    let Owner::Zone(zone) = &dataplane.owner else {
        return Err(Problem::new(key, "does not belong to a zone"));
    };
    let in_mesh = state.iter().filter(|resource| match resource.key.kind() {
        Kind::Mesh => resource.key.name() == mesh,
        Kind::ZoneIngress | Kind::ZoneEgress | Kind::ZoneStatus => true,
        _ => resource.key.mesh() == mesh,
    });
    let state = visible(state, zone, in_mesh);
    let mut world = World::new(zone, Loopback::Allowed, &state);
    resolve(&mut world, &state);
    let inspection = world.inspect(key)?;

    let mut response = kuma::response(&state, dataplane, &inspection);
    let problems = world.problems_for(key).iter().chain(&inspection.problems);
    response["higuma"] = json!({
        "zone": **zone,
        "proxy": with_report(json!({}), &inspection.whole),
        "inbounds": inspection.inbounds.iter().map(inbound).collect::<Value>(),
        "outbounds": inspection.outbounds.iter().map(outbound).collect::<Value>(),
        "problems": problems.map(ToString::to_string).collect::<Value>(),
    });
    Ok(response)
}

fn applied(report: &Report) -> &[Effective] {
    report.effective.as_deref().unwrap_or_default()
}

fn inbound(inbound: &InboundInspection) -> Value {
    let InboundInspection { port, service, accepts_mtls, report, .. } = inbound;
    with_report(json!({"service": service, "port": port, "mtls": accepts_mtls}), report)
}

fn outbound(outbound: &OutboundInspection) -> Value {
    let destination = &outbound.destination;
    let mut entry = json!({"service": *destination.service, "declared": outbound.is_declared});
    if !destination.tags.is_empty() {
        entry["tags"] = json!(destination.tags);
    }
    with_report(entry, &outbound.report)
}

fn with_report(mut entry: Value, report: &Report) -> Value {
    let engine =
        report.notes.iter().map(|note| (&note.policy, note.severity, note.message.clone()));
    let overridden = overridden(applied(report));
    let overridden = overridden.map(|(policy, message)| (policy, Severity::Overridden, message));
    let notes = engine.chain(overridden).map(|(name, severity, message)| {
        let status = if severity == Severity::Skipped { "skipped" } else { "overridden" };
        json!({"policy": policy(name), "status": status, "message": message})
    });
    entry["settings"] = applied(report).iter().map(setting).collect();
    entry["notes"] = notes.collect();
    entry
}

fn setting(effective: &Effective) -> Value {
    let mut entry = json!({"type": effective.kind});
    match &effective.place {
        Place::Proxy | Place::Outbound | Place::Inbound(Client::Any) => {}
        Place::Inbound(Client::Tagged(tags)) => entry["client"] = json!({"tags": tags}),
        Place::Inbound(client) => entry["client"] = spiffe_match(client),
        Place::Route(rule) => {
            entry["route"] = json!({"name": *rule.policy.name, "matches": matches(rule)});
        }
    }
    let mut fields = Vec::new();
    collect_fields("", &effective.conf, &effective.origins, &mut fields);
    entry["fields"] = fields.into();
    entry
}

/// Lists the values that policies set, in the order of the configuration.
fn collect_fields(
    at: &str,
    value: &Value,
    origins: &BTreeMap<String, PolicyName>,
    fields: &mut Vec<Value>,
) {
    match (origins.get(at), value) {
        (Some(origin), _) => {
            fields.push(json!({"path": at, "value": value, "policy": policy(origin)}));
        }
        (None, Value::Object(entries)) => {
            for (name, value) in entries {
                collect_fields(&path::join(at, name), value, origins, fields);
            }
        }
        (None, Value::Array(items)) => {
            for (index, value) in items.iter().enumerate() {
                collect_fields(&path::index(at, index), value, origins, fields);
            }
        }
        (None, _) => {}
    }
}

/// Returns the policies that were merged but decide nothing, each with the reason.
fn overridden(all: &[Effective]) -> impl Iterator<Item = (&PolicyName, String)> {
    let mut deciding = BTreeSet::new();
    let mut winners = BTreeMap::<&PolicyName, BTreeSet<&str>>::new();
    for (index, effective) in all.iter().enumerate() {
        let decided_by = superseding(effective, &all[index + 1..]).unwrap_or(effective);
        let origins: BTreeSet<_> = decided_by.origins.values().collect();
        if std::ptr::eq(decided_by, effective) {
            deciding.extend(origins.iter().copied());
        }
        for policy in &effective.policies {
            winners.entry(policy).or_default().extend(origins.iter().map(|by| &*by.name));
        }
    }
    winners.into_iter().filter(move |(policy, _)| !deciding.contains(policy)).map(|(policy, by)| {
        let by = Vec::from_iter(by).join(", ");
        (policy, format!("all of its settings are replaced by those of {by}"))
    })
}

/// Returns the last of the `later` permission items that matches every client of `item`.
fn superseding<'a>(item: &Effective, later: &'a [Effective]) -> Option<&'a Effective> {
    let clients = tagged_clients(item)?;
    let covers = |other: &&Effective| {
        other.kind == item.kind
            && tagged_clients(other).is_some_and(|wider| subsets::covers(&wider, &clients))
    };
    later.iter().rfind(covers)
}

/// Returns the clients of a permission's `from` item. The last item that matches a client decides.
fn tagged_clients(effective: &Effective) -> Option<subsets::Subset<'_>> {
    effective.conf.get("action")?;
    match &effective.place {
        Place::Inbound(Client::Any) => Some(Vec::new()),
        Place::Inbound(Client::Tagged(tags)) => Some(subsets::matchers(tags)),
        _ => None,
    }
}

/// Returns a client as an entry of `matches`, or null if it is not a SPIFFE ID.
fn spiffe_match(client: &Client) -> Value {
    let Client::Spiffe { id, is_prefix } = client else { return Value::Null };
    json!({"spiffeID": {"type": if *is_prefix { "Prefix" } else { "Exact" }, "value": id}})
}

fn matches(rule: &RuleId) -> Value {
    serde_json::from_str(&rule.matches).unwrap_or_default()
}

fn policy(name: &PolicyName) -> Value {
    let mut policy = json!({"type": name.kind, "name": *name.name});
    if let Origin::Zone(zone) = &name.origin {
        policy["zone"] = (**zone).into();
    }
    policy
}
