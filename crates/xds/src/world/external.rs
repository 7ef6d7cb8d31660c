//! Servers outside the mesh. With a zone egress, their services have the egresses as instances.

use std::collections::{BTreeSet, HashMap};
use std::iter::repeat;
use std::sync::Arc;

use higuma_meter::Steps;
use higuma_model::spec::{EGRESS_IDENTITY, PROTOCOL_TAG, SERVICE_TAG, Tags, ZONE_TAG};
use higuma_model::{Backing, CaSecrets, Key, Kind, is_internal_secret};
use higuma_policy::plan::Locality;
use higuma_policy::services::{ExternalEndpoint, ExternalServers, Origination, Pem, Source};
use higuma_policy::{Destination, PolicyRole, Protocol, Selection, Services as _, subset_tags};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::public_key::PublicKey;

use super::MeshWorld;
use super::affected::MATCHING_STEPS;
use super::egress::Egress;
use super::permissions::{LazyAccess, PermissionCache};
use super::service::{Instance, MAX_PORTS, Members, Service, ServiceFacts, includes};
use crate::names;
use crate::plan::policy_key;
use crate::proxy::Problem;

/// The tag with the name of an ExternalService, as in Kuma.
const NAME_TAG: &str = "kuma.io/external-service-name";

/// A MeshExternalService or an ExternalService.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct External {
    pub(crate) key: Key,
    pub(crate) tags: Tags,
    pub(crate) protocol: Protocol,
    pub(crate) endpoints: Vec<ExternalEndpoint>,
    /// Whether transparent proxies also take calls to the endpoints' own addresses.
    pub(crate) intercepts: bool,
    /// Fails if Envoy would reject a certificate or key, or if its policies are unknown.
    pub(crate) tls: Result<Option<Arc<Origination<Pem>>>, Problem>,
    /// The names of the Secrets that `tls` comes from.
    pub(crate) secrets: Vec<String>,
    /// The Secrets whose content makes `tls` fail. Their writers may not be able to see the service.
    pub(crate) unusable_secrets: Vec<Problem>,
    /// Its inbound policies, and the callers that they allow.
    pub(crate) selection: Selection,
    pub(crate) access: Arc<LazyAccess>,
}

/// Whether the instances of a subset have replaced its external servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Takeover {
    /// It has no instance that has started.
    None,
    /// A load balancing strategy keeps the client from all zones with instances.
    Unreachable,
    Complete,
}

impl Takeover {
    /// Returns what the operator must know about one of the subset's servers.
    pub(crate) fn problem(self, server: &External) -> Option<Problem> {
        let message = match self {
            Self::None => return None,
            Self::Unreachable => {
                "must not be deleted yet: a load balancing strategy keeps some callers from the zones of the \
                 Dataplanes that replace it"
            }
            Self::Complete => {
                "gets calls again whenever a caller has no Dataplane of its service, as while those or their \
                 ingress restart: delete it if the service has moved into the mesh for all zones"
            }
        };
        Some(Problem::new(&server.key, message))
    }
}

/// What the external services of a mesh share during one update.
pub(super) struct ExternalCache {
    /// For selecting the policies of ExternalServices.
    steps: Steps,
    permissions: PermissionCache,
    ca_secrets: Option<CaSecrets>,
    /// The certificates of each CA bundle, or `None` if it has anything else.
    bundles: HashMap<Pem, Option<Pem>>,
}

impl Default for ExternalCache {
    fn default() -> Self {
        Self {
            steps: MATCHING_STEPS,
            permissions: PermissionCache::default(),
            ca_secrets: None,
            bundles: HashMap::new(),
        }
    }
}

impl External {
    /// Returns the subset that a call to its own address selects. That must not lead to a server with another role.
    pub(crate) fn subset(&self) -> Tags {
        let tags = subset_tags(&self.tags);
        let has_own_tags = tags.keys().any(|key| key != PROTOCOL_TAG);
        if has_own_tags { tags } else { Tags::new() }
    }

    /// Returns whether it is bound to a zone other than `zone`.
    pub(crate) fn is_elsewhere(&self, zone: &str) -> bool {
        self.tags.get(ZONE_TAG).is_some_and(|own| own != zone)
    }
}

/// Gives a [`NAME_TAG`] to each ExternalService whose own address would otherwise also select another of `externals`.
fn distinguish_servers(externals: &mut [External]) {
    let selects_another = |own: &External| {
        let subset = own.subset();
        externals.iter().any(|it| it.endpoints != own.endpoints && includes(&it.tags, &subset))
    };
    let are_ambiguous =
        Vec::from_iter(externals.iter().map(|it| it.intercepts && selects_another(it)));

    for (external, is_ambiguous) in externals.iter_mut().zip(are_ambiguous) {
        if is_ambiguous {
            external.tags.insert(NAME_TAG.to_owned(), external.key.name().to_owned());
        }
    }
}

impl Service {
    pub(super) fn add_externals(&mut self, externals: Vec<Arc<External>>) {
        let Some(protocol) = externals.iter().map(|external| external.protocol).min() else {
            return;
        };
        let mut facts = ServiceFacts::clone(&self.facts);
        if self.is_tag() {
            facts.namespaces = self.namespaces(&externals);
            facts.zones = facts.namespaces.iter().map(|(_, zone)| zone.clone()).collect();

            let ports = externals.iter().flat_map(|it| &it.endpoints).map(|endpoint| endpoint.port);
            self.ports.extend(ports.collect::<BTreeSet<_>>().into_iter().take(MAX_PORTS));
        }
        let tag_sets = self.started_tag_sets(&externals);
        let protocol = Some(self.facts.protocol.map_or(protocol, |own| own.min(protocol)));
        self.facts = Arc::new(ServiceFacts { protocol, externals, tag_sets, ..facts });
    }

    /// Returns whether clients with this `locality` call the instances of a subset instead of its external servers.
    pub(crate) fn takeover(&self, tags: &Tags, locality: Option<&Locality>) -> Takeover {
        if self.facts.has_instances(tags, |zone| self.may_call(zone, locality)) {
            Takeover::Complete
        } else if self.facts.has_instances(tags, |_| true) {
            Takeover::Unreachable
        } else {
            Takeover::None
        }
    }

    /// Returns whether instances of this zone have replaced the external servers of a subset.
    pub(crate) fn has_local_takeover(&self, tags: &Tags) -> bool {
        self.facts.has_instances(tags, |zone| *zone == *self.settings.zone)
    }

    /// Returns regular expressions for the SNIs of those subsets of `tags` that instances have taken over.
    pub(crate) fn snis_taken_over(&self, tags: &Tags, locality: Option<&Locality>) -> Vec<String> {
        let mut common_sets = BTreeSet::new();
        for set in &self.facts.tag_sets {
            if set.get(ZONE_TAG).is_none_or(|zone| self.may_call(zone, locality)) {
                higuma_meter::charge(tags.len());
                let common = tags.iter().filter(|(key, value)| set.get(*key) == Some(*value));
                let common = common.map(|(key, value)| (key.clone(), value.clone()));
                common_sets.insert(Tags::from_iter(common));
            }
        }

        let pattern = |common| names::subset_snis(&self.settings.mesh, &self.name, common);
        common_sets.iter().map(pattern).collect()
    }

    /// Returns whether this zone's ingress may forward a `subset` to the egresses.
    ///
    /// They pass it on to other zones once those have instances. If such a zone has external servers too, it could send
    /// the connection back while both have outdated states.
    pub(super) fn offers_external_servers(&self, subset: &Tags) -> bool {
        let has_servers = |zone: &str| {
            let mut zones = self.facts.externals.iter().map(|it| it.tags.get(ZONE_TAG));
            zones.any(|own| own.is_none_or(|own| own == zone))
        };
        !self.facts.has_instances(subset, |zone| *zone == *self.settings.zone || has_servers(zone))
    }

    fn may_call(&self, zone: &str, locality: Option<&Locality>) -> bool {
        let own_zone = &*self.settings.zone;
        zone == own_zone || locality.is_none_or(|it| it.priority(own_zone, zone).is_some())
    }

    /// Returns the servers whose own addresses lead to the service.
    pub(crate) fn intercepted(&self) -> impl Iterator<Item = (&External, &ExternalEndpoint)> {
        let externals = self.facts.externals.iter().filter(|external| external.intercepts);
        externals.flat_map(|external| repeat(&**external).zip(&external.endpoints))
    }
}

impl ServiceFacts {
    /// Returns whether an instance with exactly these `tags` has started, in a service with external servers.
    pub(super) fn has_taken_over(&self, tags: &Tags) -> bool {
        self.tag_sets.contains(tags)
    }

    /// Returns whether only external servers have exactly these `tags`.
    pub(super) fn is_external_set(&self, tags: &Tags) -> bool {
        !self.has_taken_over(tags) && self.externals.iter().any(|it| it.tags == *tags)
    }

    /// Returns whether a subset of a service with external servers also has instances in the mesh.
    /// Only those count whose zone `may_call` accepts.
    fn has_instances(&self, tags: &Tags, may_call: impl Fn(&str) -> bool) -> bool {
        let is_usable = |set: &Tags| set.get(ZONE_TAG).is_none_or(|zone| may_call(zone));
        self.tag_sets.iter().any(|set| includes(set, tags) && is_usable(set))
    }

    /// Returns the servers of a subset. They share one cluster, so those with other inbound policies than
    /// the first are returned as problems.
    pub(crate) fn servers(&self, tags: &Tags) -> (Vec<&Arc<External>>, Vec<Problem>) {
        let all: Vec<_> = self.externals.iter().filter(|it| includes(&it.tags, tags)).collect();
        let (same, other): (Vec<_>, Vec<_>) =
            all.iter().copied().partition(|it| it.selection == all[0].selection);
        let problem = |it: &Arc<External>| {
            let message = format!(
                "gets no traffic together with {}, because other policies select it: route to each by its tags",
                all[0].key
            );
            Problem::new(&it.key, message)
        };
        (same, other.into_iter().map(problem).collect())
    }
}

impl MeshWorld {
    /// Returns the services that have servers outside the mesh.
    pub(super) fn external_services(&self) -> impl Iterator<Item = Arc<str>> {
        let tags = self.externals.values().map(|service| service.service().into());
        tags.chain(self.catalog.external_services().cloned())
    }

    /// Returns the servers that `zone` connects to for a service.
    pub(super) fn externals_of(
        &self,
        (mesh, zone): (&str, &str),
        service: &str,
        cache: &mut ExternalCache,
    ) -> Vec<Arc<External>> {
        let own = self.externals.iter().filter(|(_, spec)| spec.service() == service);
        let select = |tags| cache.steps.run(|| self.select_by_tags(zone, tags));
        let selections = Vec::from_iter(own.clone().map(|(_, spec)| &spec.tags).map(select));

        let mut external =
            |key: Key, tags: Tags, servers: &ExternalServers, selection: Option<Selection>| {
                let is_open =
                    !self.mtls.sends_tls || selection.is_none() && !self.forbids_external();
                let selection = selection.unwrap_or_default();
                let access = if is_open {
                    Arc::new(LazyAccess::allow_all())
                } else {
                    cache.permissions.access(service, &selection).clone()
                };
                let tls = servers
                    .tls
                    .as_ref()
                    .map(|tls| self.load(mesh, tls, cache).map(Arc::new))
                    .transpose();
                let unusable_secrets =
                    tls.as_ref().err().map_or_else(Vec::new, |error| error.secret_problems(mesh));
                let skipped = |error: LoadError| {
                    Problem::skipped(&key, format!("gets no traffic: {}", error.reason))
                };
                External {
                    tls: tls.map_err(skipped),
                    secrets: servers.tls.as_ref().map_or_else(Vec::new, secret_names),
                    unusable_secrets,
                    key,
                    tags,
                    protocol: servers.protocol,
                    endpoints: servers.endpoints.clone(),
                    intercepts: false,
                    selection,
                    access,
                }
            };
        if let Some((Backing::External(servers), port)) =
            self.catalog.backing(service).zip(self.catalog.port(service))
        {
            let key = Key::new(Kind::MeshExternalService, mesh, &port.meta.stored_name);
            let protocol = format!("{:?}", servers.protocol).to_lowercase();
            let tags = [
                (SERVICE_TAG.to_owned(), EGRESS_IDENTITY.to_owned()),
                (PROTOCOL_TAG.to_owned(), protocol),
            ];
            let selection = self.policies.for_external(&port.meta, zone);
            return vec![Arc::new(external(key, tags.into_iter().collect(), servers, selection))];
        }

        let mut externals = Vec::new();
        for ((key, spec), selection) in own.zip(selections) {
            // It belongs to no namespace, whatever its tags say.
            let system = selection
                .as_ref()
                .map(|all| all.without(|policy| policy.role() != PolicyRole::System));
            let mut found = external(
                key.clone(),
                spec.tags.clone(),
                &spec.servers(),
                Some(system.unwrap_or_default()),
            );
            found.intercepts = spec.intercepts_address();
            if selection.is_none() {
                let message = "gets no traffic: the mesh's policies have too many selectors to match them with \
                    all of its ExternalServices";
                found.tls = Err(Problem::skipped(key, message));
            }
            externals.push(found);
        }

        distinguish_servers(&mut externals);
        externals.into_iter().map(Arc::new).collect()
    }

    /// Returns the services of the ExternalServices, and the subsets that have all the tags of one.
    pub(crate) fn external_destinations(&self) -> BTreeSet<Destination> {
        let mut destinations = BTreeSet::new();
        for external in self.externals.values() {
            let subset = Destination::from_tags(&external.tags);
            destinations.insert(Destination { service: subset.service.clone(), tags: Tags::new() });
            destinations.insert(subset);
        }

        // These include the subsets that only tell servers apart.
        let services = Vec::from_iter(destinations.iter().filter(|it| it.tags.is_empty()).cloned());
        for facts in services.iter().filter_map(|whole| self.facts(&whole.service)) {
            destinations.extend(facts.externals.iter().map(|it| Destination::from_tags(&it.tags)));
        }
        destinations
    }

    /// Returns the problems of the namespaces' permissions for an ExternalService, which is in no namespace.
    pub(super) fn skipped_permissions(&self, mesh: &str, zone: &str) -> Vec<Problem> {
        let mut problems = Vec::new();
        if self.externals.is_empty() {
            return problems;
        }

        for policy in self.policies.values() {
            let Some(name) = policy.namespaced_permission_target() else { continue };
            let Some(namespace) = policy.namespace().filter(|_| policy.reaches_zone(zone)) else {
                continue;
            };
            let Some(external) = self.facts(name).and_then(|facts| facts.externals.first()) else {
                continue;
            };

            // The name also stands for the namespace's own Service.
            let prefix = Arc::<str>::from(format!("{name}_{namespace}_svc_"));
            let is_own = self
                .services
                .get_next(&prefix)
                .is_some_and(|(found, _)| found.starts_with(&*prefix))
                || self.runs_in(name, namespace, None);
            if !is_own {
                let message = format!(
                    "ignored: {} belongs to no namespace, so only a policy for the whole mesh can select it",
                    external.key
                );
                problems.push(Problem::skipped(&policy_key(mesh, policy.name()), message));
            }
        }
        problems
    }

    fn forbids_external(&self) -> bool {
        let routing = self.spec.as_ref().and_then(|mesh| mesh.routing.as_ref());
        routing.is_some_and(|routing| routing.default_forbid_mesh_external_service_access)
    }

    fn ca_secrets(&self) -> CaSecrets {
        let mtls = self.spec.iter().flat_map(|mesh| &mesh.mtls);
        let backends = mtls.flat_map(|mtls| &mtls.backends).filter_map(|it| it.provided());
        let identities = self.stored_identities.values().filter_map(|(_, it)| it.provided_ca());
        CaSecrets::new(backends.chain(identities))
    }

    /// Reads the certificates and keys, and checks them as Envoy would. It would reject the whole update.
    fn load(
        &self,
        mesh: &str,
        sources: &Origination<Source>,
        cache: &mut ExternalCache,
    ) -> Result<Origination<Pem>, LoadError> {
        let cas = &*cache.ca_secrets.get_or_insert_with(|| self.ca_secrets());
        let is_ca_key = |name: &str| {
            let content = self.secrets.get(name).map_or(&[][..], |Pem(pem)| pem);
            cas.holds_key(name, content)
        };
        let loaded = sources.load(|source| match source {
            Source::Inline(pem) => Ok(pem.clone()),
            Source::Secret(name) if is_internal_secret(&Key::new(Kind::Secret, mesh, name)) => {
                Err(format!("the Secret {name} belongs to the control plane"))
            }
            Source::Secret(name) if is_ca_key(name) => {
                Err(format!("the Secret {name} has the key of a CA, which no proxy receives"))
            }
            Source::Secret(name) => self
                .secrets
                .get(&**name)
                .cloned()
                .ok_or_else(|| format!("the Secret {name} does not exist")),
        });
        let mut tls = loaded.map_err(|reason| LoadError { reason, secrets: Vec::new() })?;

        if let Some((ca, source)) = tls.ca.as_mut().zip(sources.ca.as_ref()) {
            let bundle = cache.bundles.entry(ca.clone()).or_insert_with_key(ca_bundle);
            *ca = bundle.clone().ok_or_else(|| {
                LoadError::unusable("caCert is not a list of certificates in PEM", &[source])
            })?;
        }
        if let Some([chain, key]) = &mut tls.client
            && let Some([chain_source, key_source]) = &sources.client
        {
            let certificates = certificates(chain).ok_or_else(|| {
                LoadError::unusable("clientCert is not a certificate in PEM", &[chain_source])
            })?;
            if !may_sign(&certificates[0]) {
                let reason = "the key usage of clientCert does not include digitalSignature";
                return Err(LoadError::unusable(reason, &[chain_source]));
            }
            *chain = encode_certificates(&certificates);

            let key = PrivateKeyDer::from_pem_slice(&key.0).map_err(|_| {
                LoadError::unusable("clientKey is not a private key in PEM", &[key_source])
            })?;
            #[expect(deprecated, reason = "ring is the only TLS provider")]
            let provider = rustls::crypto::ring::default_provider();
            if CertifiedKey::from_der(certificates, key, &provider).is_err() {
                let reason = "clientKey does not belong to clientCert, or is too weak";
                return Err(LoadError::unusable(reason, &[chain_source, key_source]));
            }
        }
        Ok(tls)
    }
}

/// The reason that a proxy cannot use the certificates and keys of a service.
struct LoadError {
    reason: String,
    /// The names of the Secrets whose content is the cause.
    secrets: Vec<String>,
}

impl LoadError {
    fn unusable(reason: &str, sources: &[&Source]) -> Self {
        let secrets = sources.iter().filter_map(|source| source.secret()).map(str::to_owned);
        Self { reason: reason.to_owned(), secrets: secrets.collect() }
    }

    fn secret_problems(&self, mesh: &str) -> Vec<Problem> {
        let message = format!("an external service cannot use it: {}", self.reason);
        let keys = self.secrets.iter().map(|name| Key::new(Kind::Secret, mesh, name));
        keys.map(|key| Problem::skipped(&key, &message)).collect()
    }
}

fn secret_names(tls: &Origination<Source>) -> Vec<String> {
    let sources = tls.ca.iter().chain(tls.client.iter().flatten());
    sources.filter_map(Source::secret).map(str::to_owned).collect()
}

/// Returns false for an elliptic curve certificate whose key must not sign a handshake. Envoy does not check others.
fn may_sign(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return true };
    if !matches!(parsed.public_key().parsed(), Ok(PublicKey::EC(_))) {
        return true;
    }
    parsed.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.digital_signature()))
}

/// Returns the certificates of a bundle, unless it has sections of another type.
fn ca_bundle(bundle: &Pem) -> Option<Pem> {
    let certificates = certificates(bundle)?;
    let sections = String::from_utf8_lossy(&bundle.0).matches("-----BEGIN").count();
    (certificates.len() == sections).then(|| encode_certificates(&certificates))
}

/// Encodes certificates without the rest of their source, such as a key. Envoy does not redact them in a config dump,
/// which users without access to Secrets can read.
fn encode_certificates(certificates: &[CertificateDer<'_>]) -> Pem {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    let mut text = String::new();
    for certificate in certificates {
        let section = pem::Pem::new("CERTIFICATE", certificate.to_vec());
        text += &pem::encode_config(&section, config);
    }
    Pem(text.into_bytes().into())
}

fn certificates(Pem(pem): &Pem) -> Option<Vec<CertificateDer<'static>>> {
    let all: Vec<_> = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().ok()?;
    let (parsed, _) = RootCertStore::empty().add_parsable_certificates(all.iter().cloned());
    (parsed == all.len() && parsed > 0).then_some(all)
}

/// Adds each egress as an instance of each server that is not bound to another zone. One that is bound to
/// this zone has its tag, so the ingresses offer it.
pub(super) fn add_egresses(
    members: &mut Members,
    externals: &[Arc<External>],
    egresses: &[Egress],
    zone: &str,
) {
    for external in externals.iter().filter(|external| !external.is_elsewhere(zone)) {
        for (index, egress) in egresses.iter().enumerate() {
            let (address, port) = egress.address;
            let instance = Instance {
                dataplane: egress.key.clone(),
                address,
                port,
                service_port: 0,
                tags: Arc::new(external.tags.clone()),
                ready: true,
                silent: egress.presence.is_last_resort(),
                terminating: false,
                starting: false,
            };
            members.insert((external.key.clone(), index), instance);
        }
    }
}

#[cfg(test)]
mod tests {
    use rcgen::KeyUsagePurpose::{DigitalSignature, KeyAgreement};

    use super::*;

    #[test]
    fn client_certificate_must_be_allowed_to_sign() {
        let with_usages = |usages: &[rcgen::KeyUsagePurpose]| {
            let mut parameters = rcgen::CertificateParams::default();
            parameters.key_usages = usages.to_vec();
            may_sign(parameters.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der())
        };
        assert!(with_usages(&[]));
        assert!(with_usages(&[DigitalSignature, KeyAgreement]));
        assert!(!with_usages(&[KeyAgreement]));
    }
}
