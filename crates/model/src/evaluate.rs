//! Converts stored resources into the inputs of the policy evaluator.
//!
//! Envoy's configuration and the warnings of `apply` both start here, so they select the same proxies, whether they
//! read a resource at its owner or a synced copy.

use higuma_policy::legacy::Legacy;
use higuma_policy::{Inbound, Origin, Policy, Proxy, Violation};

use crate::spec::{Dataplane, Tags};
use crate::{KindSpec, Labels, Owner, Resource, Spec, SpecDecodeError, labels, unhashed_name};

impl Resource {
    /// Returns the targetRef policy to enforce, or `None` for other kinds and for shadow policies.
    ///
    /// # Errors
    /// Fails if the spec is invalid in this version.
    pub fn to_policy(&self) -> Result<Option<Policy>, Violation> {
        let (Some(kind), Spec::Json(spec)) = (self.key.kind().info().policy, &self.spec) else {
            return Ok(None);
        };
        if self.has_shadow_label() {
            return Ok(None);
        }
        let origin = match self.owner {
            Owner::Global => Origin::Global,
            Owner::Zone(_) => Origin::Zone,
        };
        Policy::new(kind, self.policy_name(), origin, spec).map(Some)
    }

    /// Returns the legacy policy to enforce. As in Kuma, these kinds ignore the shadow label.
    ///
    /// # Errors
    /// Fails if the resource is not a `T`.
    pub fn to_legacy<T: KindSpec>(&self) -> Result<Legacy<T>, SpecDecodeError> {
        Ok(Legacy::new(T::KIND.name(), self.policy_name(), self.created.0, self.decode()?))
    }

    pub(crate) fn has_shadow_label(&self) -> bool {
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

    /// Returns the name used for precedence. Policies of a standalone zone are never synced and
    /// keep their display name.
    fn policy_name(&self) -> &str {
        if self.owner == Owner::Global { self.name_at_owner() } else { self.display_name() }
    }
}

impl Dataplane {
    /// Returns the proxy for policy matching: its inbounds in order, then its gateway, then its
    /// metrics listener if `metrics` is set. `name` is the Dataplane's name in its zone.
    pub fn to_proxy<'a>(
        &'a self,
        name: &'a str,
        labels: &'a Labels,
        metrics: Option<&'a Tags>,
    ) -> Proxy<'a> {
        let inbounds = self.networking.inbound.iter();
        let inbounds = inbounds.map(|inbound| Inbound {
            port: inbound.port,
            name: &inbound.name,
            tags: &inbound.tags,
        });
        let gateway = self.networking.gateway.as_ref().map(|gateway| &gateway.tags);
        let portless =
            gateway.into_iter().chain(metrics).map(|tags| Inbound { port: 0, name: "", tags });
        Proxy {
            name,
            labels,
            is_gateway: gateway.is_some(),
            inbounds: inbounds.chain(portless).collect(),
        }
    }
}
