//! MeshIdentity and MeshTrust: SPIFFE IDs for workloads, and the CAs behind them.

mod certificate;
mod trust;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Deserialize;

pub use certificate::loadable_certificate;
pub use trust::MeshTrust;

use crate::kind::{Conf, SpecSource, Usage};
use crate::schema::{Unsupported, formats};
use crate::services::template::{Variable, render};
use crate::services::{DataSource, LabelSelector, Source, SpecType};
use crate::violation::{Field, excerpt};
use crate::{GoDuration, Proxy, SERVICE_TAG};

pub const MESH_IDENTITY: SpecType = SpecType::new::<MeshIdentity>("MeshIdentity");
pub const MESH_TRUST: SpecType = SpecType::new::<MeshTrust>("MeshTrust");

/// Labels that only a zone sets, from the proxy's credential: its workload and a pod's service account.
pub const VERIFIED_WORKLOAD_LABEL: &str = "higuma.io/workload";
pub const VERIFIED_ACCOUNT_LABEL: &str = "higuma.io/service-account";

/// The reason a template gives a proxy no ID.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NoSpiffeId(String);

/// Stands for every zone, including future ones.
pub const ANY_ZONE: &str = "*";

const DEFAULT_TRUST_DOMAIN: &str = "{{ .Mesh }}.{{ .Zone }}.mesh.local";
const POD_PATH: &str = "/ns/{{ .Namespace }}/sa/{{ .ServiceAccount }}";
const WORKLOAD_PATH: &str = "/workload/{{ .Workload }}";
/// As for a Mesh's `dpCert`.
const MIN_LIFETIME: Duration = Duration::from_mins(10);
const MAX_LIFETIME: Duration = Duration::from_hours(10 * 365 * 24);

/// A SPIFFE ID for some proxies, and optionally the CA that issues their certificates.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[schemars(extend("x-names" = "identity"))]
pub struct MeshIdentity {
    /// The proxies. Of several matching identities, the one with the most labels applies, then the first
    /// by name.
    #[serde(default)]
    selector: Selector,
    /// Templates for the ID. They can use `{{ .Mesh }}`, `{{ .Zone }}`, `{{ .Workload }}`,
    /// `{{ .Namespace }}`, `{{ .ServiceAccount }}` and `{{ label "key" }}`.
    #[serde(default, rename = "spiffeID")]
    spiffe_id: SpiffeId,
    /// The CA. Without one, the Mesh's CA issues the certificates.
    provider: Option<Provider>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
struct Selector {
    /// Selects Dataplanes by their labels. If it is empty, it selects all, and if it is absent, none.
    dataplane: Option<LabelSelector>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct SpiffeId {
    /// Defaults to `{{ .Mesh }}.{{ .Zone }}.mesh.local`.
    #[schemars(length(min = 1, max = 1024))]
    trust_domain: Option<String>,
    /// Defaults to `/ns/{{ .Namespace }}/sa/{{ .ServiceAccount }}` for pods, and otherwise to
    /// `/workload/{{ .Workload }}`.
    #[schemars(length(min = 1, max = 1024))]
    path: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
struct Provider {
    /// The source of certificates.
    #[serde(rename = "type")]
    _source: ProviderType,
    /// A CA that the control plane holds.
    bundled: Bundled,
    /// Use the provider Bundled, and a MeshTrust to accept callers with SPIRE's certificates.
    #[serde(rename = "spire")]
    _spire: Option<Unsupported>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[schemars(extend("x-unsupported-values" = {
    "Spire": "Use Bundled, and a MeshTrust to accept callers with SPIRE's certificates."
}))]
enum ProviderType {
    Bundled,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
struct Bundled {
    /// Generates a root CA, instead of ca.
    autogenerate: Autogenerate,
    /// Your own root CA. It cannot be changed later.
    ca: Option<Ca>,
    /// Confirms that a generated CA is self-signed.
    insecure_allow_self_signed: bool,
    /// Proxies always trust the CA, and no MeshTrust is created for it.
    mesh_trust_creation: Option<TrustCreation>,
    /// The settings of workload certificates.
    certificate_parameters: Parameters,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
struct Autogenerate {
    /// Whether to generate the CA.
    #[serde(default)]
    enabled: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Ca {
    /// The certificate in PEM.
    certificate: DataSource,
    /// The private key in PEM. It must be in a Secret.
    private_key: DataSource,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
enum TrustCreation {
    Enabled,
    Disabled,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
struct Parameters {
    /// Their lifetime, at least 10m. Defaults to 24h.
    expiry: Option<GoDuration>,
}

impl Conf for MeshIdentity {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        let sample = |variable: Variable<'_>| match variable {
            Variable::Field("Mesh" | "Zone" | "Workload" | "Namespace" | "ServiceAccount")
            | Variable::Label(_) => Some("example"),
            Variable::Field(_) => None,
        };
        if let Err(reason) = self.render(true, sample) {
            at.field("spiffeID").reject(reason);
        }
        let Some(bundled) = self.bundled() else { return };
        let at = at.field("provider.bundled");
        let is_generated = bundled.autogenerate.enabled;
        let reason = "must have exactly one of autogenerate.enabled and ca";
        at.ensure(is_generated != bundled.ca.is_some(), "", reason);
        let is_confirmed = !is_generated || bundled.insecure_allow_self_signed;
        at.ensure(is_confirmed, "insecureAllowSelfSigned", "must be true to generate a CA");
        let is_valid = self.lifetime().is_none_or(|it| (MIN_LIFETIME..=MAX_LIFETIME).contains(&it));
        at.ensure(is_valid, "certificateParameters.expiry", "must be from 10m to 87600h");
        if let Some(Ca { certificate, private_key }) = &bundled.ca {
            certificate.validate(&at.field("ca").field("certificate"));
            private_key.validate(&at.field("ca").field("privateKey"));
            let reason = "must be in a Secret, because this resource is sent to all zones";
            at.ensure(private_key.to_source().secret().is_some(), "ca.privateKey", reason);
        }
    }
}

impl MeshIdentity {
    fn bundled(&self) -> Option<&Bundled> {
        self.provider.as_ref().map(|provider| &provider.bundled)
    }

    pub fn has_ca(&self) -> bool {
        self.provider.is_some()
    }

    /// Returns the certificate and private key of a CA that is not generated.
    pub fn provided_ca(&self) -> Option<[Source; 2]> {
        let Ca { certificate, private_key } = self.bundled()?.ca.as_ref()?;
        Some([certificate, private_key].map(DataSource::to_source))
    }

    /// Returns the lifetime of workload certificates, if it is set.
    pub fn lifetime(&self) -> Option<Duration> {
        self.bundled()?.certificate_parameters.expiry.map(|GoDuration(lifetime)| lifetime)
    }

    /// Returns the SPIFFE ID of a proxy in `mesh`.
    ///
    /// # Errors
    /// Fails if the proxy lacks a value, or has one that an ID cannot contain.
    pub fn spiffe_id(&self, mesh: &str, proxy: &Proxy<'_>) -> Result<String, NoSpiffeId> {
        let label = |key: &str| proxy.labels.get(key).map(String::as_str);
        let service = || proxy.inbounds.first()?.tags.get(SERVICE_TAG).map(String::as_str);
        let account = label(VERIFIED_ACCOUNT_LABEL);
        self.render(account.is_some(), |variable| match variable {
            Variable::Field("Mesh") => Some(mesh),
            Variable::Field("Zone") => Some(proxy.zone),
            Variable::Field("Workload") => {
                account.or_else(|| label(VERIFIED_WORKLOAD_LABEL)).or_else(service)
            }
            Variable::Field("Namespace") => proxy.named().namespace(),
            Variable::Field("ServiceAccount") => account,
            Variable::Field(_) => None,
            Variable::Label(key) => label(key),
        })
        .map_err(NoSpiffeId)
    }

    /// Returns whether the identity can give a proxy in `mesh` and `zone` an ID in `domain`.
    fn may_use_trust_domain(&self, mesh: &str, zone: &str, domain: &str) -> bool {
        const ANY: &str = ANY_ZONE;
        let template = self.spiffe_id.trust_domain.as_deref().unwrap_or(DEFAULT_TRUST_DOMAIN);
        let pattern = render(template, |variable| match variable {
            Variable::Field("Mesh") => Some(mesh),
            Variable::Field("Zone") | Variable::Label("kuma.io/zone") => Some(zone),
            Variable::Field(_) | Variable::Label(_) => Some(ANY),
        });
        let Ok(pattern) = pattern else { return false };

        let Some((prefix, rest)) = pattern.split_once(ANY) else { return pattern == domain };
        let suffix = rest.rsplit(ANY).next().unwrap_or_default();
        domain.strip_prefix(prefix).is_some_and(|rest| rest.ends_with(suffix))
    }

    fn render<'a>(
        &self,
        is_pod: bool,
        value_of: impl Fn(Variable<'_>) -> Option<&'a str>,
    ) -> Result<String, String> {
        let SpiffeId { trust_domain, path } = &self.spiffe_id;
        let domain = render(trust_domain.as_deref().unwrap_or(DEFAULT_TRUST_DOMAIN), &value_of)?;
        let path = path.as_deref().unwrap_or(if is_pod { POD_PATH } else { WORKLOAD_PATH });
        let path = render(path, &value_of)?;
        let id = format!("spiffe://{domain}{path}");
        let is_valid = !domain.contains('/')
            && path.starts_with('/')
            && formats::spiffe_id(&id, SpecSource::User).is_ok();
        if is_valid {
            Ok(id)
        } else {
            Err(format!("yields {:?}, which is not a SPIFFE ID", excerpt(&id)))
        }
    }
}

/// The MeshIdentities of a mesh, by the name at their owner.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Identities(pub BTreeMap<String, MeshIdentity>);

impl Identities {
    /// Returns the name under which an identity's CA is stored, next to the Mesh's backends.
    pub fn backend(name: &str) -> String {
        format!("identity.{name}")
    }

    /// Returns whether the proxies of `mesh` in `zone` can have IDs in `domain`. A MeshTrust for such a domain
    /// would let its CAs impersonate them.
    pub fn is_own_trust_domain(&self, mesh: &str, zone: &str, domain: &str) -> bool {
        domain == mesh
            || self.0.values().any(|identity| identity.may_use_trust_domain(mesh, zone, domain))
    }

    /// Returns the backends of all identities with a CA.
    pub fn backends(&self) -> impl Iterator<Item = String> {
        self.0.iter().filter(|(_, it)| it.has_ca()).map(|(name, _)| Self::backend(name))
    }

    /// Returns the backend for proxies that have no other. If there is one, the mesh has mTLS.
    pub fn default_backend(&self) -> Option<String> {
        let mut all = self.0.iter();
        let found = all.find(|(_, it)| it.has_ca() && it.selector.dataplane.is_some());
        found.map(|(name, _)| Self::backend(name))
    }

    /// Returns the identity of a proxy, among those for which `is_active` holds.
    pub fn select(
        &self,
        proxy: &Proxy<'_>,
        is_active: impl Fn(&String) -> bool,
    ) -> Option<(&String, &MeshIdentity)> {
        let matches = self.0.iter().filter_map(|(name, identity)| {
            let labels = &identity.selector.dataplane.as_ref()?.match_labels;
            (is_active(name) && proxy.has_labels(labels))
                .then_some((labels.len(), (name, identity)))
        });
        matches.min_by_key(|(labels, _)| Reverse(*labels)).map(|(_, found)| found)
    }
}
