//! The part of a `_rules` response that Kuma defines. It covers targetRef policies only.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use higuma_model::{Key, Kind, Resource, Snapshot};
use higuma_policy::services::ServiceKind;
use higuma_policy::{Effective, Place, Report, SERVICE_TAG};
use serde_json::{Value, json};

use super::subsets::{Matcher, partition};
use super::{applied, matches, spiffe_match, tagged_clients};
use crate::plan::effective_bytes;
use crate::{InboundInspection, Inspection};

/// The tag by which Kuma refers to a rule of a MeshHTTPRoute.
const ROUTE_TAG: &str = "__rule-matches-hash__";

/// The memory for the subsets of all inbounds as JSON values, and for one of their matchers.
const MAX_SUBSET_BYTES: usize = 64 << 20;
const MATCHER_BYTES: usize = 1 << 10;

pub(super) fn response(state: &Snapshot, dataplane: &Resource, inspection: &Inspection) -> Value {
    let kinds = Kind::ALL.into_iter().filter(|kind| kind.info().is_target_ref_policy());
    let mesh = dataplane.key.mesh();
    let remaining_bytes = &Cell::new(MAX_SUBSET_BYTES);
    let rules = kinds
        .filter_map(|kind| KindRules { state, mesh, kind, remaining_bytes }.render(inspection));
    let all = inspection.outbounds.iter().flat_map(|outbound| applied(&outbound.report));
    let routes = all.filter_map(|effective| match &effective.place {
        Place::Route(rule) => Some((rule.hash(), rule)),
        _ => None,
    });
    let routes = routes.collect::<BTreeMap<_, _>>().into_iter();
    let routes = routes.map(|(hash, rule)| json!({"hash": hash, "match": matches(rule)}));
    json!({
        "resource": meta(dataplane),
        "httpMatches": routes.collect::<Value>(),
        "rules": rules.collect::<Value>(),
    })
}

fn meta(resource: &Resource) -> Value {
    let key = &resource.key;
    json!({"type": key.kind(), "mesh": key.mesh(), "name": key.name(), "labels": resource.labels})
}

/// Like [`meta`], but with only the first labels, because every rule repeats its origins.
fn origin(policy: &Resource) -> Value {
    higuma_meter::checkpoint();
    const MAX_LABELS: usize = 24;

    let key = &policy.key;
    let labels = BTreeMap::from_iter(policy.labels.iter().take(MAX_LABELS));
    json!({"type": key.kind(), "mesh": key.mesh(), "name": key.name(), "labels": labels})
}

/// The renderer of one kind's entry in `rules`.
struct KindRules<'a> {
    state: &'a Snapshot,
    mesh: &'a str,
    kind: Kind,
    /// The remainder of [`MAX_SUBSET_BYTES`].
    remaining_bytes: &'a Cell<usize>,
}

impl KindRules<'_> {
    /// Returns `None` if no policy of the kind concerns the proxy.
    fn render(&self, inspection: &Inspection) -> Option<Value> {
        let inbounds = inspection.inbounds.iter().map(|inbound| &inbound.report);
        let reports = inbounds.chain(inspection.outbounds.iter().map(|outbound| &outbound.report));
        let notes = reports.chain([&inspection.whole]).flat_map(|report| &report.notes);
        let mut warnings: BTreeSet<_> = notes
            .filter(|note| note.policy.kind == self.kind.name())
            .map(|note| format!("{}: {}", note.policy, note.message))
            .collect();
        let (mut by_tags, mut by_identity) = (Vec::new(), Vec::new());
        for inbound in &inspection.inbounds {
            let subsets = self.rules_by_tags(inbound).unwrap_or_else(|| {
                let port = inbound.port;
                warnings.insert(format!("fromRules omits port {port}, which has too many subsets"));
                Vec::new()
            });
            let entry = |rules: Vec<Value>| {
                let inbound = json!({"port": inbound.port, "tags": inbound.tags});
                (!rules.is_empty()).then(|| json!({"inbound": inbound, "rules": rules}))
            };
            by_tags.extend(entry(subsets));
            by_identity.extend(entry(self.rules_by_identity(inbound)));
        }
        let (to, to_resources) = (self.outbound_rules(inspection), self.resource_rules(inspection));
        let is_empty =
            [&to, &to_resources, &by_tags, &by_identity].iter().all(|rules| rules.is_empty());
        let whole = self.applied(&inspection.whole).find(|_| is_empty);
        let whole =
            whole.map(|it| json!({"conf": it.conf, "origin": self.origins(it).collect::<Value>()}));
        (!is_empty || whole.is_some() || !warnings.is_empty()).then(|| {
            let mut rule = json!({"type": self.kind, "toRules": to, "toResourceRules": to_resources,
                "fromRules": by_tags, "inboundRules": by_identity, "warnings": warnings});
            whole.into_iter().for_each(|whole| rule["proxyRule"] = whole);
            rule
        })
    }

    fn applied<'r>(&self, report: &'r Report) -> impl Iterator<Item = &'r Effective> {
        applied(report).iter().filter(|effective| effective.kind == self.kind.name())
    }

    fn origins(&self, effective: &Effective) -> impl Iterator<Item = Value> {
        let names = effective.policies.iter();
        let keys = names.map(|policy| Key::new(self.kind, self.mesh, &policy.stored_name));
        keys.filter_map(|key| self.state.get(&key).map(|policy| origin(policy)))
    }

    fn rule(&self, matchers: &[Matcher<'_>], effective: &Effective) -> Value {
        higuma_meter::checkpoint();
        let origin: Value = self.origins(effective).collect();
        json!({"matchers": matchers, "conf": effective.conf, "origin": origin})
    }

    fn outbound_rules(&self, inspection: &Inspection) -> Vec<Value> {
        let (mut rules, mut seen) = (Vec::new(), BTreeSet::new());
        // Policies select whole services, so all subsets of one have the same rules.
        let by_tags = inspection.outbounds.iter().filter(|outbound| outbound.port.is_none());
        for outbound in by_tags.filter(|outbound| seen.insert(&outbound.destination.service)) {
            let mut own: Vec<_> = self.applied(&outbound.report).collect();
            // A client may take the first match, so the routes come before their service.
            own.sort_by_key(|effective| effective.place == Place::Outbound);
            for effective in own {
                let hash = match &effective.place {
                    Place::Route(rule) => Some(rule.hash()),
                    _ => None,
                };
                let service = Some(&*outbound.destination.service);
                let tags = [(ROUTE_TAG, hash.as_deref()), (SERVICE_TAG, service)].into_iter();
                let tags = tags
                    .filter_map(|(key, value)| Some(Matcher { key, value: value?, not: false }));
                rules.push(self.rule(&tags.collect::<Vec<_>>(), effective));
            }
        }
        rules
    }

    /// Returns the rules for the ports of resources, and for the routes of their traffic.
    fn resource_rules(&self, inspection: &Inspection) -> Vec<Value> {
        let mut rules = Vec::new();
        for outbound in &inspection.outbounds {
            let Some(port) = &outbound.port else { continue };
            for effective in self.applied(&outbound.report) {
                let (kind, name, section) = match &effective.place {
                    Place::Route(rule) => {
                        (json!(rule.policy.kind), &*rule.policy.stored_name, None)
                    }
                    _ => {
                        let has_sections = port.meta.kind != ServiceKind::MeshExternalService;
                        let section = has_sections.then(|| port.section());
                        (json!(port.meta.kind), &*port.meta.stored_name, section)
                    }
                };
                let origin = self.origins(effective).map(|meta| json!({"resourceMeta": meta}));
                let rule = json!({
                    "resourceMeta": {"type": kind, "mesh": self.mesh, "name": name},
                    "resourceSectionName": section.unwrap_or_default(),
                    "conf": [effective.conf],
                    "origin": origin.collect::<Value>(),
                });
                if matches!(effective.place, Place::Outbound) || !rules.contains(&rule) {
                    rules.push(rule);
                }
            }
        }
        rules
    }

    /// Returns `None` if there are too many subsets of clients.
    fn rules_by_tags(&self, inbound: &InboundInspection) -> Option<Vec<Value>> {
        let items = self.applied(&inbound.report);
        let (items, selectors): (Vec<_>, Vec<_>) =
            items.filter_map(|item| Some((item, tagged_clients(item)?))).unzip();

        let mut rules = Vec::new();
        for (index, subset) in partition(&selectors)? {
            let bytes = subset.len() * MATCHER_BYTES + effective_bytes(items[index]);
            self.remaining_bytes.set(self.remaining_bytes.get().checked_sub(bytes)?);
            rules.push(self.rule(&subset, items[index]));
        }
        Some(rules)
    }

    fn rules_by_identity(&self, inbound: &InboundInspection) -> Vec<Value> {
        let items = self.applied(&inbound.report).filter(|item| tagged_clients(item).is_none());
        let rule = |effective: &Effective| {
            let Place::Inbound(client) = &effective.place else { return None };
            let origin = self.origins(effective).map(|meta| json!({"resourceMeta": meta}));
            let origin: Value = origin.collect();
            Some(json!({"match": spiffe_match(client), "conf": [effective.conf], "origin": origin}))
        };
        items.filter_map(rule).collect()
    }
}
