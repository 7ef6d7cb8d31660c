//! Names the permission that decides a call. The decision itself is that of the inbound's plan.

use higuma_api::diagnose::{Cause, Hop, Step};
use higuma_api::query::Arrival;
use higuma_model::Kind;
use higuma_policy::plan::{Access, Client};
use higuma_policy::{Effective, Place, PolicyName, Report};
use serde_json::Value;

use crate::names;
use crate::rules::{applied, policy_ref};

/// `report` is the detailed report of the evaluation that produced `access`.
pub(super) fn explain(access: &Access, report: &Report, arrival: &Arrival) -> Step {
    let (from, to) = (&arrival.from, names::short(&arrival.service.as_str().into()));
    let is_allowed = access.authorizer(&arrival.mesh)(&arrival.caller);
    let kinds = [Kind::MeshTrafficPermission, Kind::TrafficPermission].map(Kind::name);
    let items: Vec<_> = applied(report).iter().filter(|item| kinds.contains(&item.kind)).collect();
    let matching = items.iter().rev().filter_map(|item| decision(item, arrival));
    let deciding = matching.clone().find(|(allows, _)| *allows == is_allowed).map(|(_, by)| by);
    let step = match (is_allowed, deciding) {
        (true, _) => Step::pass(Hop::Permission, format!("{from} may call {to}")),
        (false, Some(_)) => {
            let fix = format!("remove the denial of {from} from the policy, or narrow it");
            Step::fail(Hop::Permission, Cause::PermissionDenied, format!("{to} denies {from}"), fix)
        }
        (false, None) => {
            let message = format!("no permission allows {from} to call {to}");
            let fix = match items.is_empty() {
                true => {
                    format!("apply a MeshTrafficPermission that selects {to} and allows {from}")
                }
                false => format!("allow {from} in the policy that selects {to}"),
            };
            Step::fail(Hop::Permission, Cause::PermissionDenied, message, fix)
        }
    };
    let selecting = || items.last()?.policies.last();
    step.by(deciding.or(access.legacy.as_ref()).or_else(selecting).map(policy_ref))
}

/// Returns whether an item of a permission allows the caller, if it matches the caller at all.
fn decision<'a>(
    item: &'a Effective,
    Arrival { mesh, caller, .. }: &Arrival,
) -> Option<(bool, &'a PolicyName)> {
    let is_listed = |list: &str| {
        let mut entries = item.conf[list].as_array().into_iter().flatten();
        entries.any(|entry| {
            spiffe_client(&entry["spiffeID"]).is_some_and(|it| it.matches(mesh, caller))
        })
    };
    let is_rule =
        ["deny", "allow", "allowWithShadowDeny"].iter().any(|it| item.conf.get(it).is_some());
    let allows = match &item.place {
        _ if is_listed("deny") => false,
        _ if is_listed("allow") || is_listed("allowWithShadowDeny") => true,
        Place::Inbound(client) if !is_rule && client.matches(mesh, caller) => {
            !item.conf["action"].as_str().is_some_and(|action| action.eq_ignore_ascii_case("deny"))
        }
        _ => return None,
    };
    Some((allows, item.policies.last()?))
}

fn spiffe_client(matcher: &Value) -> Option<Client> {
    Some(Client::Spiffe {
        id: matcher["value"].as_str()?.to_owned(),
        is_prefix: matcher["type"] == "Prefix",
    })
}
