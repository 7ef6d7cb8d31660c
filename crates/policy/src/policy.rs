//! A parsed policy: its scope, its precedence and the configuration of each item.

mod items;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value;

use crate::capability::{Capabilities, requirements};
use crate::destination::{ANY_SERVICE, Destination};
use crate::kind::{PolicyKind, Shape, SpecSource, part};
pub use crate::metadata::{Metadata, Origin, PolicyName};
use crate::role::{DISPLAY_NAME_LABEL, PolicyRole};
use crate::selector::{Rank, TagSelector};
use crate::services::ServiceRef;
use crate::target::{Inbound, Labels, Named, Proxy, TargetKind, TargetRef};
use crate::violation::Violation;
use crate::{SERVICE_TAG, Tags};
pub(crate) use items::Item;
use items::Items;

/// A backend of a route, as the policy refers to it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackendName {
    Tag(Arc<str>),
    Resource(ServiceRef),
}

/// The instance tags that a policy depends on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct References {
    /// The subsets that it routes to. The service `*` stands for the outbound's own.
    pub(crate) subsets: BTreeSet<Destination>,
    /// The services that one item routes to, until they are moved to that item.
    pub(crate) backends: BTreeSet<BackendName>,
    /// The tag sets of instances that its retries avoid.
    pub(crate) omitted_hosts: BTreeSet<Tags>,
}

impl References {
    pub(crate) fn add(&mut self, destination: Destination) {
        let service = Some(destination.service.clone()).filter(|name| **name != *ANY_SERVICE);
        self.backends.extend(service.map(BackendName::Tag));
        self.subsets.extend((!destination.tags.is_empty()).then_some(destination));
    }
}

/// The circumstances that the order of policies depends on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Order {
    /// Whether the destination is a resource, not a `kuma.io/service` tag.
    pub(crate) is_resource: bool,
    /// Whether one of the policies selects its Dataplane by name.
    pub(crate) has_named_dataplane: bool,
}

/// The size up to which a policy can be repeated for every destination of its owner's own proxies.
pub(crate) const UNCHARGED_BYTES: usize = 8 << 10;

/// A legacy route with more destinations counts as one for any service, instead of pairing each of them
/// with each backend.
const MAX_REDIRECTED_SERVICES: usize = 16;

/// A parsed and validated policy.
#[derive(Debug)]
pub struct Policy {
    pub(crate) kind: &'static PolicyKind,
    pub(crate) id: PolicyName,
    pub(crate) role: PolicyRole,
    labels: Labels,
    pub(crate) top: TargetRef,
    pub(crate) to: Vec<Item>,
    /// The `from` and `rules` items.
    pub(crate) inbound: Vec<Item>,
    /// The configurations of whole proxies.
    pub(crate) whole: Vec<Item>,
    /// Whether its inbound items are in `from`, not in `rules`.
    pub(crate) uses_from: bool,
    /// The selectors of a legacy policy, which has a single item.
    sources: Vec<TagSelector>,
    destinations: Vec<TagSelector>,
    created: i64,
    references: References,
    capabilities: Capabilities,
    /// Whether the kind's `FAIL_CLOSED` applies instead of the items.
    pub(crate) fails_closed: bool,
    problem: Option<String>,
    spec: Arc<str>,
}

impl Policy {
    /// Parses a stored `spec`.
    ///
    /// # Errors
    /// Returns the first violation, unless the kind fails closed (see [`problem`](Self::problem)).
    /// Also fails if the policy reaches beyond its role.
    pub fn new(
        kind: &'static PolicyKind,
        meta: Metadata<'_>,
        spec: &Arc<str>,
    ) -> Result<Self, Violation> {
        let json: Value = serde_json::from_str(spec).unwrap_or_default();
        let parsed = kind.parse(&json, SpecSource::Stored);
        let (canonical, unknown) = (&parsed.canonical, parsed.unknown.join(", "));
        let problem = match (parsed.violations.first(), kind.fail_closed) {
            (Some(violation), None) => return Err(violation.clone()),
            (Some(violation), Some(_)) => {
                Some(format!("denies all callers of the inbounds that it selects: {violation}"))
            }
            (None, _) if unknown.is_empty() => None,
            (None, None) => Some(format!("ignored unknown fields {unknown}: upgrade the zone")),
            (None, Some(_)) => Some(format!(
                "denies all callers of the inbounds that it selects, because it has unknown fields \
                 {unknown}: upgrade the zone"
            )),
        };
        // A policy that was stored before roles were checked stays within its namespace.
        let narrowest = |_| match (Named { name: meta.name, labels: meta.labels }).namespace() {
            Some(_) => PolicyRole::WorkloadOwner,
            None => PolicyRole::System,
        };
        let role = match kind.is_legacy() {
            true => PolicyRole::System,
            false => PolicyRole::from_policy(meta.labels, canonical).unwrap_or_else(narrowest),
        };
        let requirements = requirements(kind.schema(), canonical);
        let fails_closed = problem.is_some() && kind.fail_closed.is_some();
        if !fails_closed {
            role.check_scope(canonical, &requirements)?;
        }

        let Items { mut to, inbound, whole } = Items::parse(kind, canonical);
        let mut references = References::default();
        for item in &mut to {
            (kind.references)(&item.conf, &mut references);
            item.backends = std::mem::take(&mut references.backends);
        }

        let has_valid_top = !parsed.violations.iter().any(|v| v.field.starts_with("targetRef"));
        let (name, stored_name) = (meta.name.into(), meta.stored_name.into());
        Ok(Self {
            kind,
            id: PolicyName { kind: kind.name, name, origin: meta.origin, stored_name },
            role,
            labels: meta.labels.clone(),
            top: if has_valid_top { part(&canonical["targetRef"]) } else { TargetRef::default() },
            to,
            inbound,
            whole,
            uses_from: canonical.get("from").is_some(),
            sources: part(canonical.get("selectors").unwrap_or_else(|| &canonical["sources"])),
            destinations: part(&canonical["destinations"]),
            created: meta.created,
            references,
            capabilities: requirements.iter().map(|required| required.capability).collect(),
            fails_closed,
            problem,
            spec: spec.clone(),
        })
    }

    pub fn name(&self) -> &PolicyName {
        &self.id
    }

    /// Returns the capabilities that its fields need.
    pub fn capabilities(&self) -> Capabilities {
        self.capabilities
    }

    /// Returns the size of its spec in JSON.
    pub fn bytes(&self) -> usize {
        self.spec.len()
    }

    /// Returns whether the memory that it takes in a proxy counts toward a quota.
    pub fn is_charged(&self) -> bool {
        self.role == PolicyRole::Producer || self.bytes() > UNCHARGED_BYTES
    }

    pub fn role(&self) -> PolicyRole {
        self.role
    }

    /// Returns whether two policies differ at most in their names and origins.
    pub(crate) fn has_same_effect(&self, other: &Self) -> bool {
        self.kind == other.kind && self.namespace() == other.namespace() && self.spec == other.spec
    }

    /// Returns whether the policy selects by `sources` and `destinations`.
    pub fn is_legacy(&self) -> bool {
        self.kind.is_legacy()
    }

    /// Returns why the policy is not enforced as written, such as fields from a newer version.
    pub fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Returns the subsets that the policy routes to. The service `*` stands for any.
    pub fn subsets(&self) -> &BTreeSet<Destination> {
        &self.references.subsets
    }

    /// Returns each pair of a called service, which may be [`ANY_SERVICE`], and another service to
    /// which the policy may send its traffic.
    pub fn redirections(&self) -> impl Iterator<Item = (&str, BackendName)> {
        self.to.iter().flat_map(|item| self.item_redirections(item))
    }

    fn item_redirections<'a>(
        &'a self,
        item: &'a Item,
    ) -> impl Iterator<Item = (&'a str, BackendName)> {
        let called = if self.kind.is_legacy() {
            service_names(&self.destinations).filter(|names| names.len() <= MAX_REDIRECTED_SERVICES)
        } else {
            let name = item.target.kind.service_kind().and_then(|_| item.target.display_name());
            name.map(|name| vec![name])
        };

        called.unwrap_or_else(|| vec![ANY_SERVICE]).into_iter().flat_map(move |name| {
            item.backends.iter().filter_map(move |backend| match backend {
                // A MeshService is usually named after its tag, and has the same permissions.
                BackendName::Tag(tag) => (**tag != *name).then(|| (name, backend.clone())),
                BackendName::Resource(to) => {
                    Some((name, BackendName::Resource(self.localize(to.clone()))))
                }
            })
        })
    }

    /// Makes the names in a reference relative to this policy's namespace and zone.
    pub(crate) fn localize(&self, reference: ServiceRef) -> ServiceRef {
        let own_namespace = self.namespace().map(str::to_owned);
        ServiceRef { own_namespace, own_zone: self.id.origin.zone().cloned(), ..reference }
    }

    /// Returns whether the policy configures inbounds.
    pub fn has_inbound(&self) -> bool {
        !self.inbound.is_empty() || self.fails_closed
    }

    /// Returns whether the policy tells clients apart by tags that Kuma's proxies take from a header.
    pub fn needs_tags_header(&self) -> bool {
        let mut clients = self.inbound.iter().flat_map(|item| &item.clients);
        self.kind.fail_closed.is_none() && clients.any(|client| !client.tags().is_empty())
    }

    /// Returns the tag sets of the instances that the policy's retries avoid.
    pub fn omitted_hosts(&self) -> &BTreeSet<Tags> {
        &self.references.omitted_hosts
    }

    pub(crate) fn named(&self) -> Named<'_> {
        Named { name: &self.id.name, labels: &self.labels }
    }

    pub fn namespace(&self) -> Option<&str> {
        self.named().namespace()
    }

    /// Returns whether the policy can configure any proxy in `zone`.
    pub fn reaches_zone(&self, zone: &str) -> bool {
        let is_foreign = matches!(&self.id.origin, Origin::Zone(origin) if **origin != *zone);
        self.role == PolicyRole::Producer || !is_foreign
    }

    fn reaches(&self, proxy: &Proxy<'_>) -> bool {
        let is_limited = matches!(self.role, PolicyRole::Consumer | PolicyRole::WorkloadOwner);
        self.reaches_zone(proxy.zone)
            && (!is_limited || self.namespace() == proxy.named().namespace())
    }

    /// Returns whether the policy may configure the proxy or one of its inbounds.
    pub fn selects(&self, proxy: &Proxy<'_>) -> bool {
        higuma_meter::charge(1);
        match self.kind.shape {
            Shape::TargetRef { .. } | Shape::Proxy { .. } => {
                self.reaches(proxy) && self.top.selects(proxy, self.namespace())
            }
            Shape::Legacy { conf: Some(_) } | Shape::LegacyProxy { .. } => {
                self.source_rank(proxy).is_some()
            }
            Shape::Legacy { conf: None } | Shape::LegacyInbound { .. } => {
                proxy.inbounds.iter().any(|inbound| self.inbound_rank(inbound).is_some())
            }
        }
    }

    pub(crate) fn selects_inbound(&self, proxy: &Proxy<'_>, inbound: &Inbound<'_>) -> bool {
        self.reaches(proxy) && self.top.selects_inbound(proxy, inbound, self.namespace())
    }

    /// Returns whether the policy selects MeshExternalServices. They belong to no namespace.
    pub fn selects_external(&self) -> bool {
        self.top.kind == TargetKind::MeshExternalService && self.role == PolicyRole::System
    }

    /// For a permission of a namespace, returns the name of the service that it protects.
    pub fn namespaced_permission_target(&self) -> Option<&str> {
        let is_namespaced = self.kind.fail_closed.is_some() && self.role != PolicyRole::System;
        let service = match self.top.kind {
            TargetKind::MeshService | TargetKind::MeshServiceSubset => self.top.name.as_deref(),
            TargetKind::MeshSubset => self.top.tags.as_ref()?.get(SERVICE_TAG).map(String::as_str),
            _ => None,
        };
        service.filter(|_| is_namespaced)
    }

    /// Returns whether any field of its inbound or outbound configurations has the value `text`.
    pub fn has_value(&self, text: &str) -> bool {
        fn contains(conf: &Value, text: &str) -> bool {
            higuma_meter::charge(1);
            match conf {
                Value::Array(items) => items.iter().any(|item| contains(item, text)),
                Value::Object(fields) => fields.values().any(|field| contains(field, text)),
                other => other == text,
            }
        }
        self.to.iter().chain(&self.inbound).any(|item| contains(&item.conf, text))
    }

    /// Returns whether the policy can distinguish proxies that differ only in their names.
    pub fn may_select_by_name(&self) -> bool {
        self.top.kind == TargetKind::Dataplane
    }

    /// Returns whether the policy selects proxies regardless of their names, labels and tags.
    pub fn is_mesh_wide(&self) -> bool {
        !self.kind.is_legacy()
            && matches!(self.top.kind, TargetKind::Mesh | TargetKind::MeshHTTPRoute)
            && matches!(self.role, PolicyRole::System | PolicyRole::Producer)
    }

    /// Returns the services that a selected proxy must offer, if the policy names them all.
    pub fn selected_services(&self) -> Option<Vec<&str>> {
        match self.kind.shape {
            Shape::Legacy { conf: Some(_) } | Shape::LegacyProxy { .. } => {
                service_names(&self.sources)
            }
            Shape::Legacy { conf: None } | Shape::LegacyInbound { .. } => {
                service_names(&self.destinations)
            }
            Shape::TargetRef { .. } | Shape::Proxy { .. } => None,
        }
    }

    /// Returns the names of the services whose outbounds the policy configures, or `None` if it
    /// configures anything else as well. Each is one of a service's [`Destination::names`], or
    /// [`ANY_SERVICE`].
    pub fn outbound_services(&self) -> Option<Vec<&str>> {
        (!self.has_inbound() && self.whole.is_empty())
            .then(|| self.destination_names().unwrap_or_else(|| vec![ANY_SERVICE]))
    }

    /// Returns the service names of the `to` items, or `None` unless each names a service.
    pub(crate) fn destination_names(&self) -> Option<Vec<&str>> {
        if self.kind.is_legacy() {
            return service_names(&self.destinations);
        }
        let services = self.to.iter().map(|item| &item.target);
        services.map(|to| to.kind.service_kind().and_then(|_| to.display_name())).collect()
    }

    /// Returns the names of the routes that the policy targets, or `None` unless it only targets
    /// routes by name.
    pub(crate) fn route_names(&self) -> Option<Vec<&str>> {
        let targets: Vec<&TargetRef> = match self.top.kind {
            TargetKind::MeshHTTPRoute => vec![&self.top],
            _ => self.to.iter().map(|item| &item.target).collect(),
        };
        let routes = targets.into_iter();
        routes
            .map(|to| to.display_name().filter(|_| to.kind == TargetKind::MeshHTTPRoute))
            .collect()
    }

    pub(crate) fn source_rank(&self, proxy: &Proxy<'_>) -> Option<Rank> {
        // The metrics listener has no port, like a gateway, but is not a source of traffic.
        let gateway = proxy.inbounds.iter().find(|inbound| inbound.port == 0 && proxy.is_gateway);
        let sources = proxy.inbounds.iter().filter(|inbound| inbound.port != 0).chain(gateway);
        Rank::best(&self.sources, |selector| sources.clone().any(|s| selector.matches(s.tags)))
    }

    /// Returns the rank of a legacy policy for the proxy's traffic to `service`, if it matches.
    pub(crate) fn outbound_rank(&self, proxy: &Proxy<'_>, service: &str) -> Option<Rank> {
        let rank = Rank::best(&self.destinations, |selector| selector.matches_service(service))?;
        Some(rank.plus(self.source_rank(proxy)?))
    }

    /// Returns the rank of a legacy policy for an inbound, if it matches.
    pub(crate) fn inbound_rank(&self, inbound: &Inbound<'_>) -> Option<Rank> {
        Rank::best(&self.destinations, |selector| selector.matches(inbound.tags))
    }

    /// Returns the key that breaks ties between legacy policies: the newest wins, then the first name.
    pub(crate) fn tie_breaker(&self) -> impl Ord + use<'_> {
        (self.created, Reverse(self.display_name()), Reverse(&self.id))
    }

    /// Returns the sort key of the policy's item for `to`. Greater keys override lesser ones. As in
    /// Kuma, the top-level targetRef outranks the destination, and policy `a` overrides policy `b`.
    pub(crate) fn precedence(&self, to: &TargetRef, order: Order) -> impl Ord + use<'_> {
        // A standalone zone keeps the origin label of policies that were exported from a global.
        let is_labeled_global = self.labels.get("kuma.io/origin").is_some_and(|o| o == "global");
        let is_zone = self.id.origin != Origin::Global
            && (!is_labeled_global || self.id.name != self.id.stored_name);
        let name = Reverse(self.display_name());
        (
            self.top.specificity(order.has_named_dataplane),
            is_zone,
            self.role,
            to.destination_rank(order.is_resource),
            name,
            &self.id.name,
            &self.id.origin,
        )
    }

    /// KDS overwrites the display name label, so it counts only for a policy that is never synced.
    fn display_name(&self) -> &str {
        let is_local = self.id.origin != Origin::Global && self.id.name == self.id.stored_name;
        let label = self.labels.get(DISPLAY_NAME_LABEL).filter(|_| is_local);
        label.map_or_else(|| self.named().short_name(), String::as_str)
    }
}

impl PartialEq for Policy {
    fn eq(&self, other: &Self) -> bool {
        (&self.id, &self.labels, self.created, &self.spec)
            == (&other.id, &other.labels, other.created, &other.spec)
    }
}

/// Returns the service of each selector, or `None` if one matches any service.
fn service_names(selectors: &[TagSelector]) -> Option<Vec<&str>> {
    let services = selectors.iter().map(|selector| selector.tags.get(SERVICE_TAG));
    services
        .map(|service| service.map(String::as_str).filter(|name| *name != ANY_SERVICE))
        .collect()
}
