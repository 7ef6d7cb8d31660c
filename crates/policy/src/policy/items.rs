//! The configurations in a policy's spec.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::BackendName;
use crate::client_match::ClientMatch;
use crate::kind::{PolicyKind, Shape, items, part};
use crate::plan::Client;
use crate::selector::TagSelector;
use crate::target::TargetRef;

/// One configuration of a policy.
#[derive(Debug, Clone, Default)]
pub(crate) struct Item {
    /// The destination of a `to` item.
    pub(crate) target: TargetRef,
    /// The clients of an inbound item. Never empty for one.
    pub(crate) clients: Vec<Client>,
    pub(crate) conf: Value,
    /// The services that a `to` item routes to.
    pub(super) backends: BTreeSet<BackendName>,
}

/// The items for outbounds, inbounds and whole proxies.
#[derive(Default)]
pub(super) struct Items {
    pub(super) to: Vec<Item>,
    pub(super) inbound: Vec<Item>,
    pub(super) whole: Vec<Item>,
}

impl Items {
    pub(super) fn parse(kind: &PolicyKind, spec: &Value) -> Self {
        let only = |conf, clients| vec![Item { conf, clients, ..Item::default() }];
        let conf =
            spec.get("conf").or_else(|| spec.get("default")).cloned().unwrap_or_else(|| json!({}));
        let mut parsed = Self::default();
        match kind.shape {
            Shape::TargetRef { to, .. } => {
                parsed.to = outbound(spec, to.is_some_and(|section| section.is_inline));
                parsed.inbound = inbound(spec);
                let top: TargetRef = part(&spec["targetRef"]);
                if kind.inbound_configures_proxy && top.section_name.is_empty() {
                    parsed.whole = parsed.inbound.clone();
                }
            }
            Shape::Proxy { .. } | Shape::LegacyProxy { .. } => {
                parsed.whole = only(conf, Vec::new())
            }
            Shape::LegacyInbound { .. } => {
                let sources: Vec<TagSelector> = part(&spec["sources"]);
                parsed.inbound = only(
                    conf,
                    sources.into_iter().map(|it| Client::Tagged(it.tags.into())).collect(),
                );
            }
            Shape::Legacy { conf: Some(_) } => parsed.to = only(conf, Vec::new()),
            Shape::Legacy { conf: None } => {
                parsed.inbound =
                    only(json!({"sources": items(&spec["sources"])}), vec![Client::Any]);
            }
        }
        parsed
    }
}

fn outbound(spec: &Value, is_inline: bool) -> Vec<Item> {
    let to = items(&spec["to"]).iter().map(|item| {
        let mut conf = if is_inline { item.clone() } else { item["default"].clone() };
        conf.as_object_mut().map(|fields| fields.shift_remove("targetRef"));
        Item { target: part(&item["targetRef"]), conf, ..Item::default() }
    });
    to.collect()
}

fn inbound(spec: &Value) -> Vec<Item> {
    let inbound = items(&spec["from"]).iter().chain(items(&spec["rules"])).map(|item| {
        let matches: Vec<ClientMatch> = part(&item["matches"]);
        let mut clients: Vec<_> = matches.iter().filter_map(ClientMatch::client).collect();
        if clients.is_empty() {
            clients.push(part::<TargetRef>(&item["targetRef"]).client());
        }
        Item { clients, conf: item["default"].clone(), ..Item::default() }
    });
    inbound.collect()
}
