//! Quotas: what each mesh, zone, namespace and user may cost (ADR 0113).
//!
//! ```text
//! Resource ──charges──► Ledger (in each Snapshot) ──compared with──► Quotas (from flags)
//! ```
//!
//! Admission rejects a change that raises a total above its limit. A total that is already above it,
//! for example after an upgrade, blocks nothing else.

mod charge;
mod ledger;
#[cfg(test)]
mod tests;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::Owner;
pub(crate) use charge::{is_copy, tenant_namespace};
pub use ledger::{Ledger, QuotaExceeded, Usage};

/// The default limit on the total size of resources. They are held in memory, where they take about
/// three times this size.
pub const DEFAULT_QUOTA_BYTES: u64 = 512 << 20;

/// The part of a shared limit that only administrators can use is one in this many.
const RESERVE_DIVISOR: u64 = 8;

/// The size of a change that counts as one more [change](Metric::Changes).
pub const BYTES_PER_CHANGE: u64 = 32 << 10;

const MIB: u64 = 1 << 20;

/// The kind of tenant that a limit applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum QuotaScope {
    /// What users with a role write in one mesh.
    Mesh,
    /// Everything that a zone owns.
    Zone,
    /// The objects and pods of a Kubernetes namespace.
    Namespace,
    /// The proxies of one `kuma.io/service` that are not in a namespace. Its name is `MESH/SERVICE`.
    Service,
    /// The proxies of one mesh that are not pods, and the MeshServices that are generated from them.
    Vms,
    /// The requests of a user who is not an administrator.
    User,
}

impl QuotaScope {
    const ALL: [Self; 6] =
        [Self::Mesh, Self::Zone, Self::Namespace, Self::Service, Self::Vms, Self::User];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Mesh => "mesh",
            Self::Zone => "zone",
            Self::Namespace => "namespace",
            Self::Service => "service",
            Self::Vms => "vms",
            Self::User => "user",
        }
    }
}

/// A quantity that is limited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Metric {
    /// Bytes of all resources.
    Storage,
    /// Bytes of policies, which the control plane evaluates for each proxy.
    Policies,
    /// Bytes of the resources that other zones store and index.
    Shared,
    /// Distinct `kuma.io/service` tags. Each is a listener and a cluster in its clients.
    Services,
    /// Ports of MeshServices, MeshMultiZoneServices and external services, which cost the same.
    MeshServices,
    /// TCP ports of Kubernetes Services, whether or not they have pods in the mesh.
    ServicePorts,
    /// Distinct tags and tag sets of services. Each is a cluster in the zone's ingresses.
    Subsets,
    /// Distinct tag sets that retries avoid. All matching endpoints of the mesh are labeled with each.
    OmittedHosts,
    /// The weighted selectors of VirtualOutbounds. Each is tried on every tag set of the mesh.
    VirtualOutbounds,
    /// ZoneIngresses. Each is an endpoint of every service that it offers.
    Ingresses,
    /// ZoneEgresses. Each is an endpoint of every service outside the zone.
    Egresses,
    /// Bytes that producer policies add to any one sidecar, or a mesh's external services to an egress. It
    /// is enforced when that proxy is planned.
    ProxyMemory,
    /// Bytes that patches add to, or process in, any one sidecar. It is enforced when they are applied.
    Patches,
    /// Bytes of the Envoy resources that a replica holds for all sidecars of an owner. It is enforced when
    /// they are configured.
    Configuration,
    /// Bytes that a replica allocates while it generates the configuration of one sidecar.
    Planning,
    /// Changes per minute, counting one more for each 32 KiB. Further changes are delayed.
    Changes,
}

impl Metric {
    pub const ALL: [Self; 16] = [
        Self::Storage,
        Self::Policies,
        Self::Shared,
        Self::Services,
        Self::MeshServices,
        Self::ServicePorts,
        Self::Subsets,
        Self::OmittedHosts,
        Self::VirtualOutbounds,
        Self::Ingresses,
        Self::Egresses,
        Self::ProxyMemory,
        Self::Patches,
        Self::Configuration,
        Self::Planning,
        Self::Changes,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Storage => "storage",
            Self::Policies => "policies",
            Self::Shared => "shared",
            Self::Services => "services",
            Self::MeshServices => "mesh-services",
            Self::ServicePorts => "service-ports",
            Self::Subsets => "subsets",
            Self::OmittedHosts => "omitted-hosts",
            Self::VirtualOutbounds => "virtual-outbounds",
            Self::Ingresses => "ingresses",
            Self::Egresses => "egresses",
            Self::ProxyMemory => "proxy-memory",
            Self::Patches => "patches",
            Self::Configuration => "configuration",
            Self::Planning => "planning",
            Self::Changes => "changes",
        }
    }

    pub const fn is_in_bytes(self) -> bool {
        matches!(
            self,
            Self::Storage
                | Self::Policies
                | Self::Shared
                | Self::ProxyMemory
                | Self::Patches
                | Self::Configuration
                | Self::Planning
        )
    }

    /// Formats an amount with its unit.
    pub fn format(self, amount: u64) -> String {
        if self.is_in_bytes() { format!("{amount} bytes") } else { amount.to_string() }
    }
}

/// Returns the number of [changes](Metric::Changes) that one write of `bytes` counts as.
pub fn change_cost(bytes: usize) -> u64 {
    1 + bytes as u64 / BYTES_PER_CHANGE
}

/// Returns the default limit, or `None` if the scope has no such metric. `total` is the state quota.
const fn default_limit(scope: QuotaScope, metric: Metric, total: u64) -> Option<u64> {
    Some(match (scope, metric) {
        // Every zone stores a mesh's resources, so several full meshes must fit in a zone.
        (QuotaScope::Mesh, Metric::Storage) => 32 * MIB,
        // About 5,000 typical policies.
        (QuotaScope::Mesh, Metric::Policies | Metric::Shared) => 4 * MIB,
        // Each can select every proxy of the mesh.
        (QuotaScope::Mesh, Metric::MeshServices) => 1_000,
        (QuotaScope::Mesh, Metric::Subsets) => 4_000,
        (QuotaScope::Mesh, Metric::VirtualOutbounds) => 256,
        (QuotaScope::Mesh, Metric::ProxyMemory) => 512 * MIB,
        // About ten patches that each change a thousand clusters or listeners.
        (QuotaScope::Mesh, Metric::Patches) => 32 * MIB,
        (QuotaScope::Mesh, Metric::Configuration | Metric::Planning) => 512 * MIB,

        (QuotaScope::Zone, Metric::Storage) => total / 2,
        (QuotaScope::Zone, Metric::Policies | Metric::Shared | Metric::ProxyMemory) => 16 * MIB,
        // A zone publishes half as many, which is about what fits in the list of one ingress.
        (QuotaScope::Zone, Metric::Services | Metric::MeshServices) => 8_000,
        (QuotaScope::Zone, Metric::Subsets) => 20_000,
        (QuotaScope::Zone, Metric::Ingresses) => 24,
        (QuotaScope::Zone, Metric::Egresses) => 64,
        (QuotaScope::Zone, Metric::Changes) => 1_200,

        (QuotaScope::Namespace | QuotaScope::Service, Metric::Storage) => 32 * MIB,
        (QuotaScope::Namespace, Metric::ServicePorts) => 2_000,
        (QuotaScope::Namespace, Metric::Policies) => MIB / 2,
        (QuotaScope::Namespace, Metric::Shared) => MIB,
        // Each takes about 150 kB in every proxy that may call it.
        (QuotaScope::Namespace, Metric::Services | Metric::MeshServices) => 100,
        (QuotaScope::Namespace | QuotaScope::Service, Metric::Configuration) => 64 * MIB,
        (QuotaScope::Namespace | QuotaScope::Service, Metric::Subsets) => 4_000,
        // With the services, a full namespace then takes just under 25 MB in a client (`make bench-isolation`).
        (QuotaScope::Namespace, Metric::ProxyMemory) => 4 * MIB,
        (QuotaScope::Namespace, Metric::OmittedHosts) => 16,

        // Each is a cluster in the ingresses, which all meshes share.
        (QuotaScope::Vms, Metric::Subsets) => 50_000,
        (QuotaScope::Vms, Metric::Storage) => 128 * MIB,
        (QuotaScope::Vms, Metric::Shared) => 4 * MIB,
        (QuotaScope::Vms, Metric::Services | Metric::MeshServices) => 4_000,

        (QuotaScope::Mesh, Metric::OmittedHosts) => 64,
        (QuotaScope::Zone, Metric::OmittedHosts) => 256,
        (QuotaScope::Service, Metric::ProxyMemory) => 16 * MIB,
        (QuotaScope::Namespace | QuotaScope::Service | QuotaScope::User, Metric::Changes) => 600,
        _ => return None,
    })
}

/// A mesh, zone or namespace whose resources are added up.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Account {
    /// The control plane that writes the resources. Two zones never share an account.
    pub owner: Owner,
    pub scope: QuotaScope,
    pub name: Arc<str>,
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.scope.name(), self.name)
    }
}

/// One value of the flag `--quota`: `SCOPE[/NAME].METRIC=LIMIT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuotaSetting {
    scope: QuotaScope,
    /// `None` for every tenant of the scope.
    name: Option<String>,
    metric: Metric,
    limit: u64,
}

/// The reason a text is not a [`QuotaSetting`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidQuota {
    #[error("expected SCOPE[/NAME].METRIC=LIMIT, such as namespace/shop.services=500")]
    Syntax,
    #[error("unknown scope {0:?}; expected mesh, zone, namespace, service, vms or user")]
    Scope(String),
    #[error("a {scope} has no quota {metric:?}; expected one of {expected}")]
    Metric { scope: &'static str, metric: String, expected: String },
    #[error("the limit must be a number greater than zero; a size can end in KiB, MiB or GiB")]
    Limit,
}

impl FromStr for QuotaSetting {
    type Err = InvalidQuota;

    fn from_str(text: &str) -> Result<Self, InvalidQuota> {
        let (quota, limit) = text.trim().rsplit_once('=').ok_or(InvalidQuota::Syntax)?;
        let (tenant, metric) = quota.rsplit_once('.').ok_or(InvalidQuota::Syntax)?;
        let (scope, name) = match tenant.split_once('/') {
            Some((_, "")) => return Err(InvalidQuota::Syntax),
            Some((scope, name)) => (scope, Some(name.to_owned())),
            None => (tenant, None),
        };

        let known_scope = QuotaScope::ALL.into_iter().find(|known| known.name() == scope);
        let scope = known_scope.ok_or_else(|| InvalidQuota::Scope(scope.to_owned()))?;

        let metrics = Metric::ALL.into_iter();
        let metrics = metrics.filter(|metric| default_limit(scope, *metric, 0).is_some());
        let Some(metric) = metrics.clone().find(|known| known.name() == metric) else {
            let expected = Vec::from_iter(metrics.map(Metric::name)).join(", ");
            let metric = metric.to_owned();
            return Err(InvalidQuota::Metric { scope: scope.name(), metric, expected });
        };

        let limit = parse_limit(limit, metric).ok_or(InvalidQuota::Limit)?;
        Ok(Self { scope, name, metric, limit })
    }
}

fn parse_limit(text: &str, metric: Metric) -> Option<u64> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let unit = match &text[digits.len()..] {
        "" => 1,
        _ if !metric.is_in_bytes() => return None,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(unit).filter(|limit| *limit > 0)
}

/// The limits of one control plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quotas {
    total: u64,
    settings: Vec<QuotaSetting>,
}

impl Default for Quotas {
    fn default() -> Self {
        Self::DEFAULT.clone()
    }
}

impl Quotas {
    pub const DEFAULT: &Self = &Self::new(DEFAULT_QUOTA_BYTES, Vec::new());

    /// Creates the limits from the values of `--state-quota` and `--quota`.
    pub const fn new(total: u64, settings: Vec<QuotaSetting>) -> Self {
        Self { total, settings }
    }

    /// Returns the limit on the size of all resources, in bytes.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Returns the part of [`total`](Self::total) that is not reserved for administrators.
    pub fn unreserved_total(&self) -> u64 {
        without_reserve(self.total)
    }

    /// Returns a tenant's limit: the last setting that names it, or else the last for its scope, or
    /// else the default. Returns `None` if the scope has no such metric.
    pub fn limit(&self, scope: QuotaScope, name: &str, metric: Metric) -> Option<u64> {
        let find = |name: Option<&str>| {
            self.settings.iter().rfind(|setting| {
                setting.scope == scope
                    && setting.metric == metric
                    && setting.name.as_deref() == name
            })
        };
        match find(Some(name)).or_else(|| find(None)) {
            Some(setting) => Some(setting.limit),
            None => default_limit(scope, metric, self.total),
        }
    }

    /// Returns the number of changes per minute that a tenant may make.
    pub fn changes_per_minute(&self, scope: QuotaScope, name: &str) -> u64 {
        self.limit(scope, name, Metric::Changes).unwrap_or(u64::MAX)
    }
}

/// Describes who can raise a limit, and how.
pub fn quota_remedy(scope: QuotaScope, name: &str, metric: Metric) -> String {
    format!(
        "an administrator can raise it with the control plane's flag --quota {}/{name}.{}=LIMIT",
        scope.name(),
        metric.name()
    )
}

fn without_reserve(limit: u64) -> u64 {
    limit - limit / RESERVE_DIVISOR
}
