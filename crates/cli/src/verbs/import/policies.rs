//! Keeps the scope and precedence of policies. In Kuma both depend on metadata that a write here cannot set: the zone
//! and namespace of a policy, and its creation time.

use std::collections::BTreeSet;

use higuma_model::spec::{Selector, TrafficPermission};
use higuma_model::{Kind, Labels, hashed_name, labels, unhashed_name};
use serde::Deserialize as _;
use serde_json::Value;

use super::entry::{Entry, Outcome};
use crate::manifest::SYSTEM_NAMESPACE;

const ROLE: &str = "kuma.io/policy-role";

impl Entry {
    /// The name without the namespace that Kuma's REST API appends on Kubernetes.
    fn local_name(&self) -> &str {
        let stripped = |namespace: &str| self.name().strip_suffix(namespace)?.strip_suffix('.');
        self.namespace.as_deref().and_then(stripped).unwrap_or_else(|| self.name())
    }

    /// The name that the user gave it, which orders policies.
    fn original_name(&self) -> &str {
        let name = self.local_name();
        self.label(labels::DISPLAY_NAME).or_else(|| unhashed_name(name)).unwrap_or(name)
    }

    fn is_synced_copy(&self) -> bool {
        unhashed_name(self.local_name()).is_some()
    }

    fn is_from_zone(&self) -> bool {
        // The Kubernetes format drops the labels, but the zone is also part of the hash.
        let hashed_with_zone = self.is_synced_copy()
            && self.label(labels::DISPLAY_NAME).is_none()
            && self.local_name() != hashed_name(self.mesh(), self.original_name(), &Labels::new());
        hashed_with_zone
            || self.label(labels::ZONE).is_some()
            || self.label(labels::ORIGIN) == Some("zone")
    }

    pub(super) fn is_from_global(&self) -> bool {
        self.is_synced_copy() && !self.is_from_zone()
    }

    fn only_denies(&self) -> bool {
        let items = |field: &str| self.body["spec"][field].as_array().into_iter().flatten();
        let lacks = |rule: &Value, list: &str| rule["default"][list].get(0).is_none();
        self.is(Kind::MeshTrafficPermission)
            && items("from")
                .all(|item| matches!(item["default"]["action"].as_str(), Some("Deny" | "DENY")))
            && items("rules").all(|rule| lacks(rule, "allow") && lacks(rule, "allowWithShadowDeny"))
    }

    fn target_kind(&self) -> &str {
        self.body["spec"]["targetRef"]["kind"].as_str().unwrap_or("Mesh")
    }
}

/// Whether the source is one zone without a global, whose policies therefore apply to the whole mesh.
pub(super) fn is_standalone(entries: &[Entry]) -> bool {
    let named = entries.iter().filter(|entry| entry.is(Kind::Zone)).map(Entry::name);
    let zones: BTreeSet<_> =
        entries.iter().filter_map(|entry| entry.label(labels::ZONE)).chain(named).collect();
    let federated =
        |entry: &Entry| entry.is_synced_copy() || entry.label(labels::ORIGIN) == Some("global");
    zones.len() <= 1 && !entries.iter().any(federated)
}

/// Restores the original names in one mesh, and rejects the policies that would mean something else here.
pub(super) fn preserve(entries: &mut [Entry], standalone: bool) {
    // In a federated zone, whatever is not a copy was written there, with or without labels.
    let at_zone = entries.iter().any(Entry::is_from_global);
    let from_zone = |entry: &Entry| entry.is_from_zone() || at_zone && !entry.is_synced_copy();
    let zonal: Vec<bool> = entries.iter().map(from_zone).collect();
    for (entry, zonal) in entries.iter_mut().zip(&zonal) {
        let is_legacy = entry.is(Kind::TrafficPermission) || entry.is(Kind::TrafficRoute);
        // Zones may use the same name, so their copies keep the hash.
        if (is_legacy || entry.has_target_ref()) && (standalone || !zonal) {
            entry.body["name"] = entry.original_name().into();
        }
    }
    let mut marks = ties(entries);
    let enforced =
        |entry: &Entry| entry.is_written() && entry.has_target_ref() && !entry.is_shadow();
    for (at, entry) in entries.iter().enumerate().filter(|(_, entry)| enforced(entry)) {
        let global =
            entries.iter().zip(&zonal).filter(|(other, zonal)| !**zonal && enforced(other));
        if let Some(why) = of_namespace(entry) {
            marks.push((at, Outcome::Rejected, why));
        } else if zonal[at]
            && let Some((outcome, why)) = of_zone(entry, global.map(|(other, _)| other), standalone)
        {
            marks.push((at, outcome, why));
        }
    }
    marks.into_iter().for_each(|(at, outcome, why)| entries[at].mark(outcome, why));
}

fn of_namespace(policy: &Entry) -> Option<String> {
    let namespace = policy.namespace.as_deref()?;
    let is_system =
        policy.label(ROLE).map_or(namespace == SYSTEM_NAMESPACE, |role| role == "system");
    (!is_system).then(|| {
        format!(
            "it belongs to namespace {namespace}, and would apply to the whole mesh here: narrow its targetRef, and \
             label it {ROLE}: system"
        )
    })
}

fn of_zone<'a>(
    policy: &Entry,
    mut global: impl Iterator<Item = &'a Entry>,
    standalone: bool,
) -> Option<(Outcome, String)> {
    let zone = policy
        .label(labels::ZONE)
        .map_or_else(|| "one zone".to_owned(), |zone| format!("zone {zone}"));
    if !standalone && !policy.only_denies() {
        let why = format!(
            "it applies only in {zone}, and would apply everywhere here: rewrite it as a global policy whose \
             targetRef selects kuma.io/zone"
        );
        return Some((Outcome::Rejected, why));
    }
    // In Kuma a zone's policy overrides a global one. Here the first name would win instead.
    let overrides = |other: &&Entry| {
        (other.kind(), other.target_kind()) == (policy.kind(), policy.target_kind())
            && other.name() < policy.name()
            && !(other.only_denies() && policy.only_denies())
    };
    if let Some(other) = global.find(overrides) {
        let why =
            format!("as a policy of {zone} it overrides {other}: rename it to sort before that");
        return Some((Outcome::Rejected, why));
    }
    (!standalone)
        .then(|| (Outcome::Changed, format!("a denial of {zone}, which now applies in all zones")))
}

/// Of equally specific legacy policies the newest wins. Imported together they have the same age, and the first name
/// wins. Finds the policies that would win only here.
fn ties(entries: &[Entry]) -> Vec<(usize, Outcome, String)> {
    let tie = |a: &[Selector], b: &[Selector]| a.iter().any(|a| b.iter().any(|b| a.ties_with(b)));
    let mut marks = Vec::new();
    for kind in [Kind::TrafficPermission, Kind::TrafficRoute] {
        let all =
            entries.iter().enumerate().filter(|(_, entry)| entry.is(kind) && entry.is_written());
        // A route has the same selectors as a permission.
        let all = all.filter_map(|(at, entry)| {
            Some((at, entry, TrafficPermission::deserialize(&entry.body).ok()?))
        });
        let all: Vec<_> = all.collect();
        for (at, older, selectors) in &all {
            let displaced = all.iter().find(|(_, newer, its)| {
                newer.created > older.created
                    && newer.name() > older.name()
                    && tie(&selectors.destinations, &its.destinations)
                    && match kind {
                        Kind::TrafficPermission => selectors.sources != its.sources,
                        _ => {
                            tie(&selectors.sources, &its.sources)
                                && older.body["conf"] != newer.body["conf"]
                        }
                    }
            });
            if let Some((_, newer, _)) = displaced {
                let why = format!(
                    "in Kuma the newer {newer} overrides it: delete it, or rename it to sort after that"
                );
                marks.push((*at, Outcome::Rejected, why));
            }
        }
    }
    marks
}
