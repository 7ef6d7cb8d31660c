//! ZoneStatus resources, which let proxies avoid offline or draining zones.
//!
//! A ZoneInsight records a disconnect immediately, but a ZoneStatus changes only after a lease
//! expires. Restarting a control plane, or the entire global cluster, therefore shifts no traffic.

use std::collections::BTreeSet;

use higuma_model::spec::{ZoneInsight, ZoneStatus};
use higuma_model::{Check, Key, Kind, MAX_OPERATIONS, Operation, Role, Snapshot};

use super::insights::Plan;
use super::unchanged_check;

/// Returns the zones that have connected before and are not marked offline. Disabled zones are
/// excluded because no other zone routes to them.
pub(super) fn expected_online(snapshot: &Snapshot) -> BTreeSet<String> {
    let has_connected = |insight: &ZoneInsight| !insight.subscriptions.is_empty();
    let insights = snapshot.of_kind(Kind::ZoneInsight);
    let known =
        insights.filter(|resource| resource.decode().is_ok_and(|insight| has_connected(&insight)));
    let names = known.map(|insight| insight.key.name());
    let is_active =
        |zone: &&str| !snapshot.zone_status(zone).offline && !snapshot.is_disabled(zone);
    names.filter(is_active).map(str::to_owned).collect()
}

/// Plans to mark the `expired` zones offline and the `connected` zones online.
pub(super) fn plan(
    snapshot: &Snapshot,
    expired: &BTreeSet<String>,
    connected: &BTreeSet<String>,
) -> Plan {
    let published = snapshot.of_kind(Kind::ZoneStatus).map(|status| status.key.name());
    let reconnected = published.filter(|zone| connected.contains(*zone));
    let offline = expired.iter().map(|zone| (&**zone, true));
    let mut plan = Plan::default();
    for (zone, offline) in offline.chain(reconnected.map(|zone| (zone, false))) {
        plan.set_status(snapshot, zone, ZoneStatus { offline, ..snapshot.zone_status(zone) });
    }
    plan
}

impl Plan {
    /// Adds a status update, unless the status is unchanged or the transaction is full.
    pub(super) fn set_status(&mut self, snapshot: &Snapshot, zone: &str, status: ZoneStatus) {
        let resource = Key::new(Kind::Zone, "", zone);
        let is_new = snapshot.zone_status(zone) != status && snapshot.get(&resource).is_some();
        if !is_new || self.operations.len() == MAX_OPERATIONS {
            return;
        }
        let key = ZoneStatus::key(zone);
        let operation = if status.is_normal() {
            Operation::Delete(key.clone())
        } else {
            let draft = Role::Global.draft("", zone, &status);
            Operation::Put(draft.expect("invariant: every ZoneStatus is valid"))
        };
        self.checks.extend([Check::Exists(resource), unchanged_check(snapshot, &key)]);
        self.operations.push(operation);
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::spec::KdsSubscription;
    use higuma_model::testing::{snapshot, zone, zone_status};
    use higuma_model::{KindSpec, Owner, Resource, canonical_spec};
    use serde::Serialize;

    use super::*;

    fn zone_resource<T: KindSpec + Serialize>(name: &str, spec: &T) -> Resource {
        let spec = canonical_spec(spec).unwrap();
        Resource { key: Key::new(T::KIND, "", name), spec, ..zone(name).resource(Owner::Global, 1) }
    }

    fn set(zones: &[&str]) -> BTreeSet<String> {
        zones.iter().map(|zone| (*zone).to_owned()).collect()
    }

    /// Builds a state of previously connected zones with the given statuses.
    fn state(zones: &[(&str, ZoneStatus)]) -> Snapshot {
        let insight = ZoneInsight { subscriptions: vec![KdsSubscription::default()] };
        let resources = |(name, status): &(&str, ZoneStatus)| {
            let known = [zone(name).resource(Owner::Global, 1), zone_resource(name, &insight)];
            known.into_iter().chain((!status.is_normal()).then(|| zone_status(name, *status, 1)))
        };
        snapshot(zones.iter().flat_map(resources))
    }

    const NORMAL: ZoneStatus = ZoneStatus { offline: false, draining: false };
    const OFFLINE: ZoneStatus = ZoneStatus { offline: true, draining: false };
    const DRAINING: ZoneStatus = ZoneStatus { offline: false, draining: true };
    const BOTH: ZoneStatus = ZoneStatus { offline: true, draining: true };

    #[test]
    fn writes_only_changed_statuses() {
        for (before, expired, connected, after) in [
            (NORMAL, false, true, None),
            (NORMAL, false, false, None),
            (NORMAL, true, false, Some(OFFLINE)),
            (OFFLINE, false, false, None),
            (OFFLINE, true, false, None),
            (OFFLINE, false, true, Some(NORMAL)),
            (DRAINING, false, true, None),
            (DRAINING, true, false, Some(BOTH)),
            (BOTH, false, true, Some(DRAINING)),
        ] {
            let state = state(&[("east", before), ("west", NORMAL)]);
            let zones = |included: bool| if included { set(&["east"]) } else { set(&[]) };
            let plan = plan(&state, &zones(expired), &zones(connected));
            let written = plan.operations.into_iter().map(|operation| match operation {
                Operation::Put(draft) => (draft.key, draft.spec),
                Operation::Delete(key) => (key, canonical_spec(&NORMAL).unwrap()),
                other => panic!("{other:?}"),
            });
            let after =
                after.map(|after| (ZoneStatus::key("east"), canonical_spec(&after).unwrap()));
            assert_eq!(
                written.collect::<Vec<_>>(),
                Vec::from_iter(after),
                "{before:?} {expired} {connected}"
            );
        }
        let unknown = plan(&state(&[]), &set(&["gone"]), &set(&[]));
        assert!(unknown.is_empty(), "deleted zones are skipped");
    }

    #[test]
    fn expects_only_previously_connected_zones() {
        let mut state = state(&[("east", NORMAL), ("west", OFFLINE), ("south", DRAINING)]);
        for (name, enabled) in [("new", true), ("off", false)] {
            let spec = higuma_model::spec::Zone { enabled: Some(enabled), ..Default::default() };
            state.put(std::sync::Arc::new(zone_resource(name, &spec)));
        }
        let insight = ZoneInsight { subscriptions: vec![KdsSubscription::default()] };
        state.put(std::sync::Arc::new(zone_resource("off", &insight)));
        assert_eq!(expected_online(&state), set(&["east", "south"]));
    }
}
