//! Converts stored resources into the inputs of the policy evaluator.
//!
//! Envoy's configuration and the warnings of `apply` both start here, so they select the same proxies, whether they
//! read a resource at its owner or a synced copy.

use higuma_policy::plan::{Caller, SPIFFE_ID_KEY};
use higuma_policy::{Inbound, Metadata, Origin, Policy, Proxy, Violation};

use crate::spec::{Dataplane, SERVICE_TAG, Tags};
use crate::{Labels, Owner, Resource, Spec, labels, unhashed_name};

impl Resource {
    /// Returns the policy to enforce, or `None` for other kinds and for shadow policies. As in Kuma,
    /// legacy kinds ignore the shadow label.
    ///
    /// # Errors
    /// Fails if the spec is invalid in this version.
    pub fn to_policy(&self) -> Result<Option<Policy>, Violation> {
        let (Some(kind), Spec::Json(spec)) = (self.key.kind().info().policy, &self.spec) else {
            return Ok(None);
        };
        if self.has_shadow_label() && !kind.is_legacy() {
            return Ok(None);
        }
        let origin = match &self.owner {
            Owner::Global => Origin::Global,
            Owner::Zone(zone) => Origin::Zone(zone.clone()),
        };
        let (name, stored_name) = (self.name_at_owner(), self.key.name());
        let meta =
            Metadata { name, stored_name, origin, labels: &self.labels, created: self.created.0 };
        Policy::new(kind, meta, spec).map(Some)
    }

    /// Returns whether the resource has the label `kuma.io/effect: shadow`.
    pub fn has_shadow_label(&self) -> bool {
        self.labels.get(labels::EFFECT).is_some_and(|effect| effect == "shadow")
    }

    /// Returns the name under which the owner stores the resource. KDS overwrites a user-set
    /// display name, so the label is used only on a synced copy.
    pub fn name_at_owner(&self) -> &str {
        let name = self.key.name();
        if unhashed_name(name).is_some_and(|base| self.display_name().starts_with(base)) {
            self.display_name()
        } else {
            name
        }
    }
}

impl Dataplane {
    /// Returns the names in the proxy's certificate, which permissions match. `name` is the Dataplane's
    /// name in its zone, and `spiffe_id` is the ID that a MeshIdentity gives it, if any.
    pub fn to_caller(&self, name: &str, spiffe_id: Option<String>) -> Caller {
        let inbounds = self.networking.inbound.iter().map(|inbound| &inbound.tags);
        let gateway = self.networking.gateway.iter().map(|gateway| &gateway.tags);
        let tags = inbounds.chain(gateway).flatten();
        let mut caller: Caller = tags.map(|(key, value)| (key.clone(), value.clone())).collect();

        // A client-only proxy is identified by its name.
        if caller.is_empty() {
            caller.insert((SERVICE_TAG.to_owned(), format!("dataplane/{name}")));
        }

        if let Some(id) = spiffe_id {
            caller.insert((SPIFFE_ID_KEY.to_owned(), id));
        }
        caller
    }

    /// Returns the proxy for policy matching: its inbounds in order, then its gateway, then its
    /// metrics listener if `metrics` is set. `name` is the Dataplane's name in its zone.
    pub fn to_proxy<'a>(
        &'a self,
        name: &'a str,
        zone: &'a str,
        labels: &'a Labels,
        metrics: Option<&'a Tags>,
    ) -> Proxy<'a> {
        let inbounds = self.networking.inbound.iter();
        let inbounds = inbounds.map(|inbound| Inbound {
            address: &inbound.address,
            port: inbound.port,
            name: &inbound.name,
            tags: &inbound.tags,
        });
        let gateway = self.networking.gateway.as_ref().map(|gateway| &gateway.tags);
        let portless = gateway.into_iter().chain(metrics).map(Inbound::without_port);
        Proxy {
            name,
            zone,
            labels,
            is_gateway: gateway.is_some(),
            inbounds: inbounds.chain(portless).collect(),
        }
    }
}
