//! The policies that select a Dataplane, and the Dataplanes that a policy selects.

use std::collections::BTreeSet;

use higuma_api::insight::Attachment;
use higuma_model::{Key, Kind};
use higuma_policy::{Policy, Selection};

use crate::world::{MeshWorld, World};

fn stored_key(mesh: &str, policy: &Policy) -> Key {
    let kind: Kind = policy.name().kind.parse().expect("invariant: every policy has a Kind");
    Key::new(kind, mesh, &policy.name().stored_name)
}

impl World {
    /// Returns the parts of a Dataplane that policies select, with their keys. As in Kuma, targetRef
    /// policies select the whole Dataplane, and legacy ones an inbound or a declared outbound.
    pub fn attachments(&self, key: &Key) -> Vec<(Attachment, BTreeSet<Key>)> {
        let Some((mesh, dataplane)) =
            self.mesh(key.mesh()).and_then(|it| Some((it, it.dataplanes.get(key)?)))
        else {
            return Vec::new();
        };
        let proxy = mesh.proxy(self.zone(), key, dataplane);
        let (selector, networking) = (mesh.policies.selector(&proxy), &dataplane.networking);
        let legacy = |selection: Selection| {
            let policies = selection.policies().filter(|policy| policy.is_legacy());
            policies.map(|policy| stored_key(key.mesh(), policy)).collect::<BTreeSet<_>>()
        };
        let attachment = |kind: &str, name: String, service: &str| Attachment {
            r#type: kind.to_owned(),
            name,
            service: service.to_owned(),
        };
        let mut whole = legacy(mesh.policies.for_proxy(&proxy));
        let selecting = mesh.policies.values().filter(|it| !it.is_legacy() && it.selects(&proxy));
        whole.extend(selecting.map(|policy| stored_key(key.mesh(), policy)));
        let mut all = vec![(attachment("dataplane", String::new(), ""), whole)];
        for (index, inbound) in networking.inbound.iter().enumerate() {
            let address =
                if inbound.address.is_empty() { &networking.address } else { &inbound.address };
            let name = format!("{address}:{}:{}", inbound.port, inbound.application_port());
            all.push((
                attachment("inbound", name, inbound.service()),
                legacy(selector.inbound(index)),
            ));
        }
        for outbound in mesh.outbounds(key) {
            let (name, service) =
                (format!("{}:{}", outbound.bind_address(), outbound.port), outbound.service());
            all.push((
                attachment("outbound", name, service),
                legacy(selector.outbound(service, mesh)),
            ));
        }
        all.retain(|(_, policies)| !policies.is_empty());
        all
    }

    /// Returns the keys of this zone's Dataplanes that the policy stored under `key` may select.
    pub fn selected_by(&self, key: &Key) -> Vec<Key> {
        let select = |mesh: &MeshWorld| {
            let policy = mesh.policies.get(key)?;
            let proxies = mesh.dataplanes.iter();
            let selected =
                proxies.filter(|(key, it)| policy.selects(&mesh.proxy(self.zone(), key, it)));
            Some(selected.map(|(key, _)| key.clone()).collect())
        };
        self.mesh(key.mesh()).and_then(select).unwrap_or_default()
    }
}
