//! A proxy's document, verified against its credential. Registering a proxy and issuing its certificate both require a
//! [`VerifiedProxy`], which only [`VerifiedProxy::verify`] constructs.

use std::collections::BTreeSet;
use std::sync::Arc;

use higuma_kubernetes::{PodError, PodProxy, Progress};
use higuma_model::spec::{Dataplane, VERIFIED_WORKLOAD_LABEL};
use higuma_model::{
    Document, Key, Kind, Resource, Role, Snapshot, Spec, Violation, check, count_values, labels,
};

use crate::replica::authn::{AuthnError, Principal, RequestAuth};
use crate::replica::packed::PackedDocument;
use crate::zone::Zone;

/// Prefix of labels that only control planes set.
const RESERVED_LABELS: &str = "higuma.io/";

/// Enough for about 5,000 outbounds. The other proxies of a zone wait while it validates one document.
const MAX_VALUES: usize = 25_000;
/// Ingresses and egresses do not take turns with other proxies, so they must stay small.
const MAX_ZONE_PROXY_LABELS: usize = 64;

/// An authenticated caller and a document that its credential covers.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct VerifiedProxy {
    principal: Principal,
    document: PackedDocument,
    role: Role,
    uris: Arc<[String]>,
    /// The settings of a pod that were ignored.
    problems: Vec<String>,
    /// See [`PodProxy::is_waiting`].
    is_waiting: bool,
    /// See [`PodProxy::has_former_ports`].
    has_former_ports: bool,
}

/// The reason a proxy's document was rejected.
#[derive(Debug)]
pub(crate) enum VerifyError {
    Unauthenticated(AuthnError),
    Invalid(Vec<Violation>),
    Pod(PodError),
}

impl VerifiedProxy {
    /// Authenticates the caller, validates its document and checks that the credential covers it.
    /// Of a pod's document, only the name is used.
    pub(crate) fn verify(
        zone: &Zone,
        auth: &RequestAuth,
        document: &Document,
    ) -> Result<Arc<Self>, VerifyError> {
        let principal = Principal::authenticate(zone, auth, &document.key());
        let mut principal = principal.map_err(VerifyError::Unauthenticated)?;
        if let Some(derived) = Self::for_pod(zone, &principal, Progress::Stored) {
            return derived;
        }
        check_size(document).map_err(|violation| VerifyError::Invalid(vec![violation]))?;
        let dataplane = canonical(&zone.role, document).map_err(VerifyError::Invalid)?;
        if let Err(error) = principal.check_request(&document.labels, &dataplane) {
            principal.fail(zone, error.into()).map_err(VerifyError::Unauthenticated)?;
        }
        let violations = impersonations(document, &dataplane);
        if !violations.is_empty() {
            return Err(VerifyError::Invalid(violations));
        }
        let (role, uris) = (zone.role.clone(), uris(principal.key(), &dataplane));
        let mut document = retained(document).map_err(VerifyError::Invalid)?;
        // Otherwise a proxy could escape the policies of its namespace by omitting the label.
        let namespace = tags(&dataplane).into_iter().find(|(tag, _)| *tag == labels::NAMESPACE);
        if let Some((label, namespace)) = namespace.filter(|_| principal.may_claim_namespace()) {
            document.labels.entry(label.clone()).or_insert_with(|| namespace.clone());
        }
        let workload =
            document.labels.get("kuma.io/workload").filter(|_| principal.may_claim_workload());
        document
            .labels
            .extend(workload.cloned().map(|it| (VERIFIED_WORKLOAD_LABEL.to_owned(), it)));
        Ok(Arc::new(Self {
            principal,
            document: document.into(),
            role,
            uris,
            problems: Vec::new(),
            is_waiting: false,
            has_former_ports: false,
        }))
    }

    /// Derives the proxy from the current state of its pod. Returns `None` if the caller is not a pod.
    /// With `may_wait`, a terminating pod stays ready until its replacement is stored.
    pub(super) fn for_pod(
        zone: &Zone,
        principal: &Principal,
        progress: Progress,
    ) -> Option<Result<Arc<Self>, VerifyError>> {
        let (pod, cluster) =
            (principal.pod()?, zone.kubernetes.as_ref()?.cluster().borrow().clone());
        let derived = cluster.proxy(pod, principal.key(), &zone.store.snapshot(), progress);
        Some(derived.map_err(VerifyError::Pod).and_then(|proxy| {
            let PodProxy { document, problems, is_waiting, has_former_ports } = proxy;
            let dataplane = canonical(&zone.role, &document).map_err(VerifyError::Invalid)?;
            let (role, uris) = (zone.role.clone(), uris(principal.key(), &dataplane));
            let (principal, document) = (principal.clone(), document.into());
            Ok(Arc::new(Self {
                principal,
                document,
                role,
                uris,
                problems,
                is_waiting,
                has_former_ports,
            }))
        }))
    }

    /// Removes the services and tags that the certificate of `previous` lacks. Returns whether there were any.
    pub(super) fn limit_identity_to(&mut self, previous: &Self) -> bool {
        let allowed = BTreeSet::from_iter(previous.uris.iter());
        let count = self.uris.len();
        self.uris = self.uris.iter().filter(|uri| allowed.contains(uri)).cloned().collect();
        self.uris.len() < count
    }

    pub(super) fn add_problem(&mut self, problem: String) {
        self.problems.push(problem);
    }

    pub(super) fn problems(&self) -> &[String] {
        &self.problems
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    pub(super) fn has_former_ports(&self) -> bool {
        self.has_former_ports
    }

    pub(crate) fn principal(&self) -> &Principal {
        &self.principal
    }

    pub(crate) fn key(&self) -> &Key {
        self.principal.key()
    }

    pub(super) fn document(&self) -> &PackedDocument {
        &self.document
    }

    /// Returns the URI SANs of the proxy's certificate, in order.
    pub(super) fn uris(&self) -> &Arc<[String]> {
        &self.uris
    }

    /// Returns the services that the proxy's certificate names.
    pub(super) fn services(&self) -> impl Iterator<Item = &str> {
        self.uris.iter().filter_map(|uri| {
            let (_mesh, service) = uri.strip_prefix("spiffe://")?.split_once('/')?;
            Some(service)
        })
    }

    /// Returns whether `caller` could have registered this proxy, and so may act for it.
    pub(super) fn is_covered_by(&self, caller: &Principal) -> bool {
        let covers = || {
            let document = self.document.unpack();
            let dataplane = canonical(&self.role, &document).unwrap_or_default();
            caller.cover(&document.labels, &dataplane).is_ok()
        };
        caller.key() == self.key() && (caller.has_grant_of(&self.principal) || covers())
    }

    /// Returns whether `stored` has the same labels and tags, apart from those that the mesh itself defines.
    pub(super) fn has_labels_of(&self, stored: &Resource) -> bool {
        let document = self.document.unpack();
        let own = canonical(&self.role, &document).unwrap_or_default();
        let other = stored.decode::<Dataplane>().unwrap_or_default();
        user_defined(&document.labels) == user_defined(&stored.labels)
            && user_defined(tags(&own)) == user_defined(tags(&other))
    }

    /// Returns whether the proxy is stored with exactly the identity that it requests.
    pub(super) fn is_registered(&self, snapshot: &Snapshot) -> bool {
        let key = self.key();
        snapshot.get(key).is_some_and(|stored| {
            key.kind() != Kind::Dataplane
                || stored.decode().is_ok_and(|dataplane| uris(key, &dataplane) == self.uris)
        })
    }
}

fn user_defined<'a>(
    pairs: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> Vec<(&'a String, &'a String)> {
    let is_reserved = |key: &str| key.contains("kuma.io/") || key.contains(RESERVED_LABELS);
    pairs.into_iter().filter(|(key, _)| !is_reserved(key)).collect()
}

/// Counts unknown fields too, because the Dataplane of a connected proxy is kept as it was sent.
fn check_size(document: &Document) -> Result<(), Violation> {
    let values: usize = document.spec.values().map(count_values).sum();
    if values > MAX_VALUES {
        let reason = format!(
            "the {} has {values} values; at most {MAX_VALUES} are allowed: list fewer outbounds, \
             reachableServices or reachableBackends",
            document.kind
        );
        return Err(Violation { field: "networking".to_owned(), reason });
    }

    let labels = document.labels.len();
    if document.kind != Kind::Dataplane && labels > MAX_ZONE_PROXY_LABELS {
        let reason = format!("has {labels} labels; at most {MAX_ZONE_PROXY_LABELS} are allowed");
        return Err(Violation { field: "labels".to_owned(), reason });
    }
    Ok(())
}

/// Returns what to keep of a document. An ingress or an egress loses the fields that validation ignores.
fn retained(document: &Document) -> Result<Document, Vec<Violation>> {
    if document.kind == Kind::Dataplane {
        return Ok(document.clone());
    }
    let spec = check(document, false)?.spec;
    let spec = serde_json::from_str(spec.json().unwrap_or_default())
        .map_err(|error| vec![Violation { field: String::new(), reason: error.to_string() }])?;
    Ok(Document { spec, ..document.clone() })
}

/// Returns the Dataplane as admission would store it; empty for an ingress.
fn canonical(role: &Role, document: &Document) -> Result<Dataplane, Vec<Violation>> {
    let (Kind::Dataplane, Spec::Json(json)) = (document.kind, check(document, false)?.spec) else {
        return Ok(Dataplane::default());
    };
    let mut dataplane = serde_json::from_str(&json)
        .map_err(|error| vec![Violation { field: String::new(), reason: error.to_string() }])?;
    role.set_zone_tag(&mut dataplane);
    Ok(dataplane)
}

fn tags(dataplane: &Dataplane) -> BTreeSet<(&String, &String)> {
    let inbound = dataplane.networking.inbound.iter().map(|inbound| &inbound.tags);
    let gateway = dataplane.networking.gateway.iter().map(|gateway| &gateway.tags);
    inbound.chain(gateway).flatten().collect()
}

/// Finds labels and tags that would let a proxy impersonate another, whatever its credential
/// allows.
fn impersonations(document: &Document, dataplane: &Dataplane) -> Vec<Violation> {
    let labels = document.labels.iter().filter_map(|(label, value)| {
        let reason = if label == labels::DISPLAY_NAME && *value != document.name {
            "must be the proxy's own name; remove the label"
        } else if label.starts_with(RESERVED_LABELS) {
            "is reserved for the control plane; remove the label"
        } else {
            return None;
        };
        Some(Violation { field: format!("labels[{label:?}]"), reason: reason.to_owned() })
    });
    // Applications search `x-forwarded-client-cert` for a SPIFFE ID, which `kuma://TAG/VALUE` must not contain.
    let tags = tags(dataplane).into_iter().filter(|(tag, _)| tag.contains(":/"));
    let tags = tags.map(|(tag, _)| Violation {
        field: "networking".to_owned(),
        reason: format!("tag name {tag:?} must not contain \":/\"; rename the tag"),
    });
    labels.chain(tags).take(higuma_model::MAX_VIOLATIONS).collect()
}

/// `spiffe://MESH/SERVICE` for each service, then `kuma://TAG/VALUE` for each tag, as in Kuma. A proxy without a service
/// gets its own name, after a slash that no service name can contain.
fn uris(key: &Key, dataplane: &Dataplane) -> Arc<[String]> {
    let (mesh, services) = (key.mesh(), dataplane.services().collect::<BTreeSet<_>>());
    if services.is_empty() {
        return [format!("spiffe://{mesh}/dataplane/{}", key.name())].into();
    }
    let services = services.into_iter().map(|service| format!("spiffe://{mesh}/{service}"));
    let tags = tags(dataplane).into_iter().map(|(tag, value)| format!("kuma://{tag}/{value}"));
    services.chain(tags).collect()
}

#[cfg(test)]
impl VerifiedProxy {
    /// Creates a proxy in zone east whose credential is bound to `service`, or is unrestricted.
    pub(crate) fn for_test(document: Document, service: Option<&str>) -> Arc<Self> {
        let (key, role) = (document.key(), Role::Zone("east".into()));
        let uris = uris(&key, &canonical(&role, &document).unwrap_or_default());
        let principal = Principal::for_test(key, service);
        Arc::new(Self {
            principal,
            document: document.into(),
            role,
            uris,
            problems: Vec::new(),
            is_waiting: false,
            has_former_ports: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::spec::ZoneIngress;
    use higuma_model::testing::{dataplane, zone_ingress};
    use serde_json::json;

    use super::*;

    #[test]
    fn document_is_limited_with_its_unknown_fields() {
        for mut document in [dataplane("web").document(), zone_ingress("in").document()] {
            document.spec.insert("unknown".into(), json!(vec![0; MAX_VALUES - 100]));
            check_size(&document).unwrap();

            document.spec.insert("unknown".into(), json!(vec![0; MAX_VALUES]));
            assert!(check_size(&document).unwrap_err().reason.contains("at most 25000"));
        }
    }

    #[test]
    fn ingress_keeps_nothing_that_could_fail_its_registration() {
        let mut document = zone_ingress("in").document();
        document.spec.insert("unknown".into(), json!([1, 2]));
        document.spec.insert("availableServices".into(), json!(5));

        let spec = retained(&document).unwrap().spec;
        assert!(!spec.contains_key("unknown"));
        serde_json::from_value::<ZoneIngress>(spec.into()).unwrap();
    }
}
