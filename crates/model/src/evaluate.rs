//! Converts stored resources into the inputs of the policy evaluator.
//!
//! Envoy's configuration and the warnings of `apply` both start here, so they select the same proxies, whether they
//! read a resource at its owner or a synced copy.

use higuma_policy::legacy::Legacy;
use higuma_policy::{Finding, Inbound, Origin, Policy, Proxy};

use crate::spec::{Dataplane, Tags};
use crate::{KindSpec, Labels, Owner, Resource, Spec, UnreadableSpec, labels, unhashed_name};

impl Resource {
    /// The targetRef policy to enforce. `None` for other kinds and for shadow policies.
    ///
    /// # Errors
    /// The spec is invalid in this version.
    pub fn to_policy(&self) -> Result<Option<Policy>, Finding> {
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

    /// The legacy policy to enforce. As in Kuma, the shadow label does not apply to these kinds.
    ///
    /// # Errors
    /// The resource is not a `T`.
    pub fn to_legacy<T: KindSpec>(&self) -> Result<Legacy<T>, UnreadableSpec> {
        Ok(Legacy::new(T::KIND.name(), self.policy_name(), self.created.0, self.decode()?))
    }

    pub(crate) fn has_shadow_label(&self) -> bool {
        self.labels.get(labels::EFFECT).is_some_and(|effect| effect == "shadow")
    }

    /// The name under which its owner stores it. KDS overwrites a display name that a user set, so the label counts
    /// only on a synced copy.
    pub fn name_at_owner(&self) -> &str {
        let name = self.key.name();
        if unhashed_name(name).is_some_and(|base| self.display_name().starts_with(base)) {
            self.display_name()
        } else {
            name
        }
    }

    /// The name that orders policies. Those of a standalone zone are never synced, and keep their display name.
    fn policy_name(&self) -> &str {
        if self.owner == Owner::Global { self.name_at_owner() } else { self.display_name() }
    }
}

impl Dataplane {
    /// The proxy as policies see it: its inbounds in order, then its gateway, then its metrics listener if the mesh
    /// has `metrics` tags. `name` is the Dataplane's name in its zone.
    pub fn to_proxy<'a>(
        &'a self,
        name: &'a str,
        labels: &'a Labels,
        metrics: Option<&'a Tags>,
    ) -> Proxy<'a> {
        let inbounds = self.networking.inbound.iter();
        let inbounds =
            inbounds.map(|one| Inbound { port: one.port, name: &one.name, tags: &one.tags });
        let gateway = self.networking.gateway.as_ref().map(|gateway| &gateway.tags);
        let others =
            gateway.into_iter().chain(metrics).map(|tags| Inbound { port: 0, name: "", tags });
        Proxy {
            name,
            labels,
            is_gateway: gateway.is_some(),
            inbounds: inbounds.chain(others).collect(),
        }
    }
}
