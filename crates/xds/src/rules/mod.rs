//! The response of the `_rules` endpoint, which describes the effect of policies on one proxy.

mod kuma;
mod subsets;

use std::collections::{BTreeMap, BTreeSet};

use higuma_api::PolicyRef;
use higuma_model::Resource;
use higuma_policy::plan::{Client, RuleId};
use higuma_policy::violation::path;
use higuma_policy::{Effective, Origin, Place, PolicyName, Report, Severity};
use serde_json::{Value, json};

use crate::{InboundInspection, OutboundInspection, Problem, ZoneIndex};

/// Evaluates the policies of a Dataplane of the indexed zone. The cost is proportional to the number of
/// services in its mesh.
///
/// The result has Kuma's fields, and the origin of each setting under `higuma`.
///
/// # Errors
/// Fails if the zone cannot configure the Dataplane at all.
pub fn rules(index: &ZoneIndex, dataplane: &Resource) -> Result<Value, Problem> {
    let (key, world) = (&dataplane.key, index.world());
    let inspection = world.inspect(key)?;
    let mut response = kuma::response(&index.visible, dataplane, &inspection);
    let problems = world.problems_for(key).iter().chain(&inspection.problems);
    response["higuma"] = json!({
        "zone": world.zone(),
        "proxy": with_report(json!({}), &inspection.whole),
        "inbounds": inspection.inbounds.iter().map(inbound).collect::<Value>(),
        "outbounds": inspection.outbounds.iter().map(outbound).collect::<Value>(),
        "problems": problems.map(ToString::to_string).collect::<Value>(),
    });
    Ok(response)
}

pub(crate) fn applied(report: &Report) -> &[Effective] {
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
        let status = if severity == Severity::Overridden { "overridden" } else { "skipped" };
        json!({"policy": policy(name), "status": status, "message": message})
    });
    entry["settings"] = applied(report).iter().map(setting).collect();
    entry["notes"] = notes.collect();
    entry
}

fn setting(effective: &Effective) -> Value {
    higuma_meter::checkpoint();
    let mut entry = json!({"type": effective.kind});
    match &effective.place {
        Place::Proxy | Place::Outbound | Place::Inbound(Client::Any) => {}
        Place::Inbound(Client::Tagged(tags)) => entry["client"] = json!({"tags": **tags}),
        Place::Inbound(client) => entry["client"] = spiffe_match(client),
        Place::Route(rule) => {
            entry["route"] = json!({"name": *rule.policy.name, "matches": matches(rule)});
        }
    }
    let field =
        |(path, value, origin)| json!({"path": path, "value": value, "policy": policy(origin)});
    entry["fields"] = fields(effective).into_iter().map(field).collect();
    entry
}

/// A path such as `http.requestTimeout`, its value, and the policy that set it.
pub(crate) type Field<'a> = (String, &'a Value, &'a PolicyName);

/// Lists the values that policies set, in the order of the configuration.
pub(crate) fn fields(effective: &Effective) -> Vec<Field<'_>> {
    let mut fields = Vec::new();
    collect_fields("", &effective.conf, &effective.origins, &mut fields);
    fields
}

fn collect_fields<'a>(
    at: &str,
    value: &'a Value,
    origins: &'a BTreeMap<String, PolicyName>,
    fields: &mut Vec<Field<'a>>,
) {
    match (origins.get(at), value) {
        (Some(origin), _) => fields.push((at.to_owned(), value, origin)),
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
    higuma_meter::checkpoint();
    json!(policy_ref(name))
}

pub(crate) fn policy_ref(PolicyName { kind, name, origin, .. }: &PolicyName) -> PolicyRef {
    let zone = if let Origin::Zone(zone) = origin { Some(zone.to_string()) } else { None };
    PolicyRef { r#type: (*kind).to_owned(), name: name.to_string(), zone }
}
