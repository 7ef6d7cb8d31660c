//! Preserves the scope and precedence of policies. In Kuma, both depend on metadata that a manifest
//! alone does not carry: the zone, namespace and creation time.

use std::collections::BTreeSet;

use higuma_model::spec::{Selector, Selectors};
use higuma_model::{Kind, KindInfo, Labels, SYSTEM_NAMESPACES, hashed_name, labels, unhashed_name};
use serde::Deserialize as _;
use serde_json::Value;

use super::entry::{Entry, IMPORTED_ZONE, Outcome};
use crate::manifest::move_to_namespace;

/// The default system namespace of Kong Mesh.
const KONG_NAMESPACE: &str = "kong-mesh-system";

/// The treatment of policies that were created in a zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ZonePolicies<'a> {
    /// Import them for the whole mesh where that is safe, and reject the rest.
    Merge,
    Skip,
    /// Import those of this zone, and nothing else.
    Only(&'a str),
}

impl Entry {
    /// Returns the name without the namespace that Kuma's REST API appends on Kubernetes.
    fn local_name(&self) -> &str {
        let stripped = |namespace: &str| self.name().strip_suffix(namespace)?.strip_suffix('.');
        // A synced copy is stored in the system namespace, whatever its label says.
        let mut namespaces = self.namespace.as_deref().into_iter().chain(SYSTEM_NAMESPACES);
        namespaces.find_map(stripped).unwrap_or_else(|| self.name())
    }

    /// Returns the user-assigned name, which determines policy order.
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

    pub(crate) fn is_from_global(&self) -> bool {
        self.is_synced_copy() && !self.is_from_zone() && !self.is_proxy()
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

/// Returns whether the source is a standalone zone, whose policies apply to the entire mesh.
pub(super) fn is_standalone(entries: &[Entry]) -> bool {
    // Any proxy chooses its own name and labels.
    let trusted = || entries.iter().filter(|entry| !entry.is_proxy());
    let federated =
        |entry: &Entry| entry.is_synced_copy() || entry.label(labels::ORIGIN) == Some("global");
    zone_names(trusted()).len() <= 1 && !trusted().any(federated)
}

/// Returns the zones whose own policies the source has completely.
pub(super) fn source_zones(entries: &[Entry]) -> BTreeSet<String> {
    let at_zone = entries.iter().any(Entry::is_from_global);
    let own = entries.iter().filter(|entry| !at_zone || !entry.is_synced_copy());
    zone_names(own).into_iter().map(str::to_owned).collect()
}

fn zone_names<'a>(entries: impl Iterator<Item = &'a Entry>) -> BTreeSet<&'a str> {
    let zone = |entry: &'a Entry| {
        if entry.is(Kind::Zone) { Some(entry.name()) } else { entry.label(labels::ZONE) }
    };
    entries.filter_map(zone).collect()
}

/// Leaves a namespace label on exactly the policies that are limited to their namespace. Returns a
/// warning if there are any.
pub(super) fn resolve_namespaces(entries: &mut [Entry]) -> Option<&'static str> {
    // Kuma keeps its secrets in its system namespace, which can have any name.
    let secrets = entries.iter().filter(|e| e.is(Kind::Secret) || e.is(Kind::GlobalSecret));
    let mut system: BTreeSet<String> = secrets.filter_map(|e| e.namespace.clone()).collect();
    system.extend(SYSTEM_NAMESPACES.into_iter().chain([KONG_NAMESPACE]).map(str::to_owned));
    let mut warning = None;
    for policy in entries.iter_mut().filter(|entry| entry.is_written() && entry.has_target_ref()) {
        // A synced copy is stored in the system namespace, and has its own in the label.
        let namespaces = [policy.namespace.as_deref(), policy.label(labels::NAMESPACE)];
        let namespace = namespaces.into_iter().flatten().find(|name| !system.contains(*name));
        match (namespace.map(str::to_owned), policy.label(labels::POLICY_ROLE)) {
            (None, _) | (_, Some("system")) => {
                let is_system = policy.label(labels::POLICY_ROLE) == Some("system");
                if let Some(Value::Object(all)) = policy.body.get_mut("labels") {
                    all.retain(|key, _| {
                        key != labels::NAMESPACE && (key != labels::POLICY_ROLE || !is_system)
                    });
                }
            }
            (Some(namespace), None) if !policy.is_kubernetes => {
                let reason = format!(
                    "without {}, Kuma applies it outside namespace {namespace} too: add that \
                     label, or remove {}",
                    labels::POLICY_ROLE,
                    labels::NAMESPACE
                );
                policy.mark(Outcome::Rejected, reason);
            }
            (Some(namespace), _) => {
                policy.set_label(labels::NAMESPACE, &namespace);
                warning = Some(
                    "policies in an application's namespace depend on the proxies' \
                     k8s.kuma.io/namespace label: see docs/guides/zone-policies.md",
                );
            }
        }
    }
    warning
}

/// Returns, for each entry of one mesh, whether it was created in a zone.
fn zonal(entries: &[Entry]) -> Vec<bool> {
    // In a federated zone, every resource that is not a synced copy is local, even without labels.
    let at_zone = entries.iter().any(Entry::is_from_global);
    let from_zone = |entry: &Entry| entry.is_from_zone() || at_zone && !entry.is_synced_copy();
    entries.iter().map(from_zone).collect()
}

/// Skips the entries of one mesh that belong on another control plane.
pub(super) fn select(entries: &mut [Entry], zones: ZonePolicies<'_>) {
    let zonal = zonal(entries);
    for (entry, zonal) in entries.iter_mut().zip(zonal) {
        match (zones, zonal && (entry.has_target_ref() || entry.is(Kind::MeshService))) {
            (ZonePolicies::Merge, _) | (ZonePolicies::Skip, false) => {}
            (ZonePolicies::Skip, true) => {
                entry.mark(Outcome::Skipped, "created in a zone: import it there with --zone");
            }
            (ZonePolicies::Only(_), false) => entry.mark(Outcome::Skipped, "not a zone's policy"),
            (ZonePolicies::Only(zone), true) => match entry.label(labels::ZONE) {
                Some(other) if other != zone => {
                    entry.mark(Outcome::Skipped, format!("created in zone {other}"));
                }
                None if entry.is_synced_copy() => {
                    let reason = "its zone is unknown: export with --format universal";
                    entry.mark(Outcome::Rejected, reason);
                }
                _ => {}
            },
        }
    }
}

/// Restores the original names in one mesh and rejects policies whose meaning would change.
pub(super) fn preserve(entries: &mut [Entry], standalone: bool, zones: ZonePolicies<'_>) {
    let (zonal, is_merged) = (zonal(entries), zones == ZonePolicies::Merge);
    for (entry, zonal) in entries.iter_mut().zip(&zonal) {
        let info = entry.kind().parse().ok().map(Kind::info);
        let is_legacy = info.is_some_and(|info| info.policy.is_some_and(|kind| kind.is_legacy()));
        let is_hashed =
            is_legacy || entry.has_target_ref() || info.is_some_and(|i| i.spec.is_some());
        if entry.is(Kind::MeshService) && entry.is_written() && is_merged && !standalone {
            let reason = "it belongs to a zone: pass --skip-zone-policies, then import into each \
                zone with --zone";
            entry.mark(Outcome::Rejected, reason);
        }
        if *zonal && !standalone && (entry.has_target_ref() || entry.is(Kind::MeshService)) {
            let zone = if let ZonePolicies::Only(zone) = zones {
                Some(zone)
            } else {
                entry.label(labels::ZONE)
            };
            let zone = zone.unwrap_or_default().to_owned();
            entry.set_label(IMPORTED_ZONE, &zone);
        }
        // Zones may use the same name, so their merged copies keep the hash.
        if is_hashed && (standalone || !zonal || !is_merged) {
            entry.body["name"] = entry.original_name().into();
            let namespace = entry
                .label(labels::NAMESPACE)
                .filter(|_| info.is_none_or(KindInfo::has_envelope))
                .map(str::to_owned);
            if let (Some(namespace), Value::Object(policy)) = (namespace, &mut entry.body) {
                move_to_namespace(policy, &namespace);
            }
        }
    }
    let mut marks = ties(entries);
    let enforced =
        |entry: &Entry| entry.is_written() && entry.has_target_ref() && !entry.is_shadow();
    for (index, entry) in entries.iter().enumerate().filter(|(_, entry)| enforced(entry)) {
        let global =
            entries.iter().zip(&zonal).filter(|(other, zonal)| !**zonal && enforced(other));
        if is_merged
            && zonal[index]
            && let Some((outcome, reason)) =
                check_zone_scope(entry, global.map(|(other, _)| other), standalone)
        {
            marks.push((index, outcome, reason));
        }
    }
    marks.into_iter().for_each(|(index, outcome, reason)| entries[index].mark(outcome, reason));
}

fn check_zone_scope<'a>(
    policy: &Entry,
    mut global: impl Iterator<Item = &'a Entry>,
    standalone: bool,
) -> Option<(Outcome, String)> {
    let zone = policy
        .label(labels::ZONE)
        .map_or_else(|| "one zone".to_owned(), |zone| format!("zone {zone}"));
    if !standalone && !policy.only_denies() {
        let reason = format!(
            "it applies only in {zone}, and would apply everywhere here: pass \
             --skip-zone-policies, then import into each zone with --zone"
        );
        return Some((Outcome::Rejected, reason));
    }
    // In Kuma a zone's policy overrides a global one. Here the first name would win instead.
    let overrides = |other: &&Entry| {
        (other.kind(), other.target_kind()) == (policy.kind(), policy.target_kind())
            && other.name() < policy.name()
            && !(other.only_denies() && policy.only_denies())
    };
    if let Some(other) = global.find(overrides) {
        let reason =
            format!("as a policy of {zone} it overrides {other}: rename it to sort before that");
        return Some((Outcome::Rejected, reason));
    }
    (!standalone)
        .then(|| (Outcome::Changed, format!("deny policy from {zone} now applies in all zones")))
}

/// Finds legacy policies that would win a tie only after the import. The newest of equally specific
/// policies wins, but imported policies have the same age, so the first name wins.
fn ties(entries: &[Entry]) -> Vec<(usize, Outcome, String)> {
    let tie = |a: &[Selector], b: &[Selector]| a.iter().any(|a| b.iter().any(|b| a.ties_with(b)));
    let mut marks = Vec::new();
    for kind in
        Kind::ALL.into_iter().filter(|kind| kind.info().policy.is_some_and(|p| p.is_legacy()))
    {
        let policies =
            entries.iter().enumerate().filter(|(_, entry)| entry.is(kind) && entry.is_written());
        let policies = policies.filter_map(|(index, entry)| {
            Some((index, entry, Selectors::deserialize(&entry.body).ok()?))
        });
        let policies: Vec<_> = policies.collect();
        for (index, older, selectors) in &policies {
            let displaced = policies.iter().find(|(_, newer, other)| {
                newer.created > older.created
                    && newer.name() > older.name()
                    && tie(&selectors.destinations, &other.destinations)
                    && match kind {
                        Kind::TrafficPermission => selectors.sources != other.sources,
                        _ => {
                            tie(&selectors.sources, &other.sources)
                                && older.body["conf"] != newer.body["conf"]
                        }
                    }
            });
            if let Some((_, newer, _)) = displaced {
                let reason = format!(
                    "in Kuma the newer {newer} overrides it: delete it, or rename it to sort \
                     after that"
                );
                marks.push((*index, Outcome::Rejected, reason));
            }
        }
    }
    marks
}
