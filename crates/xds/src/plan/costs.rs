//! The memory that producer policies take in other owners' proxies, and large policies in any (ADR 0113).
//!
//! Only a proxy's plan shows what a policy expands to, because that depends on the ports and subsets of
//! its services. The constants are estimates for Envoy, which `make bench-isolation` checks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use higuma_model::{Account, Metric, Owner, QuotaScope, Quotas, quota_remedy};
use higuma_policy::kinds::{MESH_LOAD_BALANCING_STRATEGY, MESH_TIMEOUT};
use higuma_policy::plan::{ClusterSettings, HealthCheck, HealthProbe, RoutePlan};
use higuma_policy::{ChargedItems, Destination, Policy, PolicyRole, Selection};

use super::{Address, ClusterPlan};
use crate::Reduction;
use crate::world::Service;

/// Envoy keeps several copies of a setting, and compiles patterns and log formats.
const EXPANSION: u64 = 32;
/// Each route and cluster has the settings as a message and as an object.
const COPY_EXPANSION: u64 = 2;
const ROUTE_BYTES: u64 = 4 << 10;
pub(super) const ENDPOINT_BYTES: u64 = 2 << 10;
/// The idle mTLS connection that the checks of an endpoint share.
const REUSED_CHECK_BYTES: u64 = 32 << 10;
/// A check with its own connection. A slow server makes the handshakes of all its endpoints overlap.
const SEPARATE_CHECK_BYTES: u64 = 128 << 10;
/// A header that a route sets or removes, a backend or a mirror. Each match of a rule repeats them.
const ROUTE_PART_BYTES: u64 = 512;
/// The requests that a mirror's server can keep open.
const MIRROR_BYTES: u64 = 2 << 20;
/// The filter chains that a listener retains or drains after its timeouts change.
const OLD_CHAINS_BYTES: u64 = 96 << 10;
pub(super) const LISTENER_BYTES: u64 = 10 << 10;
/// A gateway calls the pods of every Service, so it gets eight times as many listeners.
pub(super) const GATEWAY_LISTENER_BYTES: u64 = LISTENER_BYTES / 8;
pub(super) const CLUSTER_BYTES: u64 = 64 << 10;

/// How many outbounds of an account may exceed its quota before the rest are no longer tried.
const MAX_FAILURES: usize = 4;

/// Evaluating a destination compares its producer policies with each other. The nth of an account counts as n
/// times this, so about 200 fit for one destination.
const PRODUCER_BYTES: u64 = 128;

/// How often the skipped producer policies of a namespace are reported by one plan. A zone has four times as many.
const MAX_REPORTS: usize = 4096;

/// What the charged policies of one outbound cost, in bytes by account.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct OutboundCosts {
    /// The routes and clusters, which the listeners of the outbound share.
    shared: BTreeMap<Account, u64>,
    per_listener: BTreeMap<Account, u64>,
    /// The accounts that pay for each mirror. Outbounds with the same mirror share it.
    mirrors: BTreeMap<Destination, BTreeSet<Account>>,
}

/// The part of an outbound's plan that its policies can enlarge.
pub(super) struct OutboundSize<'a> {
    pub(super) routes: &'a [RoutePlan],
    pub(super) clusters: Vec<&'a ClusterPlan>,
    /// The cost of the endpoints that overlapping subsets repeat.
    pub(super) repeated_endpoint_bytes: u64,
    pub(super) has_producer_timeouts: bool,
}

impl OutboundCosts {
    /// Returns a lower bound that needs no evaluation.
    pub(super) fn minimum(site: Site<'_>, selection: &Selection) -> Self {
        Self { shared: producer_overhead(site, selection.policies()), ..Self::default() }
    }

    /// Charges the policies of the outbound's own service.
    pub(super) fn add_outbound(
        &mut self,
        site: Site<'_>,
        charged: &[ChargedItems<'_>],
        size: &OutboundSize<'_>,
    ) {
        for (account, bytes) in producer_overhead(site, charged.iter().map(|items| items.policy)) {
            add(&mut self.shared, [account], bytes);
        }

        if charged.is_empty() {
            return;
        }

        let routes: u64 = size.routes.iter().map(copies).sum();
        for items in charged {
            let bytes = items.bytes * EXPANSION + items.regex_bytes;
            if items.policy.name().kind == "MeshAccessLog" {
                add(&mut self.per_listener, accounts(items.policy, site), bytes);
            } else if items.is_route {
                add(&mut self.shared, accounts(items.policy, site), bytes);
            } else {
                let copies = (items.bytes * COPY_EXPANSION + items.regex_bytes) * routes;
                add(&mut self.shared, accounts(items.policy, site), bytes + copies);
            }
        }

        if size.has_producer_timeouts {
            add(&mut self.per_listener, payers(site, charged, MESH_TIMEOUT.name), OLD_CHAINS_BYTES);
        }

        // The first cluster exists without any route.
        let added = size.clusters.iter().skip(1);
        let clusters: u64 = added.map(|plan| CLUSTER_BYTES + plan.balancer.min_table_bytes()).sum();
        let route_bytes: u64 = size.routes.iter().map(route_bytes).sum();
        let routers = charged.iter().filter(|items| items.is_route);
        let routers = BTreeSet::from_iter(routers.flat_map(|items| accounts(items.policy, site)));
        for mirror in size.routes.iter().flat_map(RoutePlan::mirrors) {
            self.mirrors.entry(mirror.clone()).or_insert_with(|| routers.clone());
        }
        add(&mut self.shared, routers, route_bytes + clusters + size.repeated_endpoint_bytes);
    }

    /// Charges the policies, other than routes, of the service that a cluster leads to.
    pub(super) fn add_cluster(
        &mut self,
        site: Site<'_>,
        charged: &[ChargedItems<'_>],
        cluster: &ClusterPlan,
    ) {
        for items in charged {
            add(&mut self.shared, accounts(items.policy, site), items.bytes * COPY_EXPANSION);
        }

        let balancers = payers(site, charged, MESH_LOAD_BALANCING_STRATEGY.name);
        add(&mut self.shared, balancers, cluster.balancer.table_bytes());
    }

    /// Returns what producers pay for the outbound, with one listener.
    pub(crate) fn producer_bytes(&self) -> u64 {
        let costs = self.shared.iter().chain(&self.per_listener);
        costs
            .filter(|(account, _)| account.scope == QuotaScope::Namespace)
            .map(|(_, bytes)| bytes)
            .sum()
    }

    /// Returns the accounts that pay, possibly more than once.
    pub(crate) fn accounts(&self) -> impl Iterator<Item = &Account> {
        self.shared.keys().chain(self.per_listener.keys())
    }

    fn is_empty(&self) -> bool {
        self.shared.is_empty() && self.per_listener.is_empty()
    }
}

/// Returns how often Envoy has a route: once for each of its retry rules.
fn copies(route: &RoutePlan) -> u64 {
    route.retries.len().max(1) as u64
}

fn route_bytes(route: &RoutePlan) -> u64 {
    let mut parts = route.destinations().count().saturating_sub(1);
    for headers in [&route.request_headers, &route.response_headers] {
        parts += headers.update.len() + headers.remove.len();
    }

    let text_bytes = route.expanded_size(&route.retries) as u64 * COPY_EXPANSION;
    copies(route) * (ROUTE_BYTES + parts as u64 * ROUTE_PART_BYTES) + text_bytes
}

/// Returns how many endpoints of `service` each account provides. In the proxy's zone, that is the service's only
/// namespace or else the service itself.
fn endpoints_by_account(site: Site<'_>, service: &Service) -> BTreeMap<Account, u64> {
    let homes = service.facts.namespaces.iter().filter(|(_, zone)| **zone == *site.zone);
    let owner = Owner::zone(site.zone);
    let local = match Vec::from_iter(homes)[..] {
        [(namespace, _)] if !namespace.is_empty() => {
            Account { owner, scope: QuotaScope::Namespace, name: namespace.as_str().into() }
        }
        _ => Account {
            owner,
            scope: QuotaScope::Service,
            name: format!("{}/{}", site.mesh, service.name).into(),
        },
    };

    let local_count = service.members.instances.len() + service.unmeshed.len();
    let mut counts = BTreeMap::from([(local, local_count as u64)]);
    for remote in service.remotes() {
        let zone = Account {
            owner: Owner::Zone(remote.zone.clone()),
            scope: QuotaScope::Zone,
            name: remote.zone.clone(),
        };
        add(&mut counts, [zone], remote.addresses.len() as u64);
    }
    counts
}

/// Returns what each endpoint of a cluster costs.
pub(super) fn endpoint_bytes(settings: &ClusterSettings) -> u64 {
    settings.health_check.as_deref().map_or(ENDPOINT_BYTES, checked_endpoint_bytes)
}

fn checked_endpoint_bytes(check: &HealthCheck) -> u64 {
    let connection_bytes =
        if check.reuses_connection { REUSED_CHECK_BYTES } else { SEPARATE_CHECK_BYTES };
    connection_bytes + (check.probe.weight() - 1) * HealthProbe::BYTES_PER_CHECK as u64
}

/// Returns the accounts of the charged policies of one kind.
fn payers(site: Site<'_>, charged: &[ChargedItems<'_>], kind: &str) -> BTreeSet<Account> {
    let of_kind = charged.iter().filter(|items| items.policy.name().kind == kind);
    of_kind.flat_map(|items| accounts(items.policy, site)).collect()
}

/// Returns what the producer policies of one destination cost even if they say nothing.
fn producer_overhead<'a>(
    site: Site<'_>,
    policies: impl Iterator<Item = &'a Policy>,
) -> BTreeMap<Account, u64> {
    let mut counts = BTreeMap::new();
    for policy in policies.filter(|policy| policy.role() == PolicyRole::Producer) {
        add(&mut counts, accounts(policy, site), 1);
    }
    counts
        .into_iter()
        .map(|(account, count)| (account, PRODUCER_BYTES * count * (count + 1) / 2))
        .collect()
}

fn add(totals: &mut BTreeMap<Account, u64>, to: impl IntoIterator<Item = Account>, bytes: u64) {
    for account in to {
        *totals.entry(account).or_default() += bytes;
    }
}

/// The zone and the mesh of the proxy that is planned.
#[derive(Clone, Copy)]
pub(super) struct Site<'a> {
    pub(super) zone: &'a str,
    pub(super) mesh: &'a str,
}

/// Returns the accounts that pay for a policy: for a producer its namespace and, if it comes from another
/// zone, that zone. Other policies have the limit of a mesh, which each namespace has for itself.
pub(super) fn accounts(policy: &Policy, site: Site<'_>) -> Vec<Account> {
    if !policy.is_charged() {
        return Vec::new();
    }

    let origin = policy.name().origin.zone();
    let owner = origin.map_or(Owner::Global, |origin| Owner::Zone(origin.clone()));
    let account = |scope, name: Arc<str>| Account { owner: owner.clone(), scope, name };

    let Site { zone, mesh } = site;
    let Some(namespace) = policy.namespace().filter(|_| policy.role() != PolicyRole::System) else {
        return vec![account(QuotaScope::Mesh, mesh.into())];
    };
    if policy.role() != PolicyRole::Producer {
        return vec![account(QuotaScope::Mesh, format!("{mesh}/{namespace}").into())];
    }

    let mut accounts = vec![account(QuotaScope::Namespace, namespace.into())];
    if let Some(origin) = origin.filter(|origin| ***origin != *zone) {
        accounts.push(account(QuotaScope::Zone, origin.clone()));
    }
    accounts
}

/// The reason that a proxy does not check the health of a service.
#[derive(Debug, thiserror::Error)]
#[error(
    "one proxy checks at most {limit} endpoints of {account} with a check like this one; {}",
    quota_remedy(account.scope, &account.name, Metric::ProxyMemory)
)]
pub(super) struct TooManyChecks {
    account: Account,
    limit: u64,
}

/// What the charged policies of each account take in one proxy so far.
#[derive(Debug)]
pub(super) struct MemoryUsage<'a> {
    quotas: &'a Quotas,
    reduction: Option<&'a Reduction>,
    bytes: BTreeMap<Account, u64>,
    /// The destinations whose shared costs are included.
    charged: BTreeSet<Destination>,
    /// The accounts that have paid for each mirror.
    mirrors: BTreeMap<Destination, BTreeSet<Account>>,
    /// The addresses of the pods whose listeners are included.
    listeners: BTreeSet<Address>,
    /// The services whose health the proxy checks, and what their endpoints cost each account.
    checked_services: BTreeSet<Arc<str>>,
    check_bytes: BTreeMap<Account, u64>,
    /// The outbounds that did not fit.
    failures: BTreeMap<Account, Vec<Destination>>,
    /// The number of times that a skipped policy was reported.
    reports: BTreeMap<Account, usize>,
}

impl<'a> MemoryUsage<'a> {
    pub(super) fn new(quotas: &'a Quotas, reduction: Option<&'a Reduction>) -> Self {
        Self {
            quotas,
            reduction,
            bytes: BTreeMap::new(),
            charged: BTreeSet::new(),
            mirrors: BTreeMap::new(),
            listeners: BTreeSet::new(),
            checked_services: BTreeSet::new(),
            check_bytes: BTreeMap::new(),
            failures: BTreeMap::new(),
            reports: BTreeMap::new(),
        }
    }

    pub(super) fn reduction_of(&self, account: &Account) -> Option<&Reduction> {
        self.reduction.filter(|reduction| reduction.skips(account))
    }

    fn limit(&self, account: &Account) -> u64 {
        if self.reduction_of(account).is_some() {
            return 0;
        }
        self.quota(account)
    }

    fn quota(&self, account: &Account) -> u64 {
        self.quotas.limit(account.scope, &account.name, Metric::ProxyMemory).unwrap_or(u64::MAX)
    }

    /// Returns whether an outbound with these `costs` fits in no proxy, whatever else it has.
    pub(super) fn never_fits(&self, costs: &OutboundCosts) -> bool {
        costs.shared.iter().any(|(account, bytes)| *bytes > self.quota(account))
    }

    /// Explains why something of `account` is omitted from the proxy's configuration.
    pub(super) fn over_quota(&self, account: &Account) -> String {
        if let Some(reduction) = self.reduction_of(account) {
            return reduction.reason.to_string();
        }

        let charged = match account.scope {
            QuotaScope::Mesh => "large policies",
            _ => "producer policies and headless Services",
        };
        format!(
            "the {charged} of {account} would take more than {} bytes in one proxy: \
             simplify them, or else {}",
            self.limit(account),
            quota_remedy(account.scope, &account.name, Metric::ProxyMemory)
        )
    }

    /// Returns the accounts whose policies are no longer tried.
    pub(super) fn exhausted(&self) -> BTreeSet<Account> {
        let exhausted = self.failures.iter().filter(|(account, failed)| match account.scope {
            QuotaScope::Zone => failed.len() >= MAX_FAILURES * MAX_FAILURES,
            _ => failed.len() >= MAX_FAILURES,
        });
        exhausted.map(|(account, _)| account.clone()).collect()
    }

    /// Adds the listeners for the pods of a headless Service. Returns false, and adds nothing, if they
    /// do not fit.
    pub(super) fn charge_listeners(
        &mut self,
        account: &Account,
        mut addresses: BTreeSet<Address>,
        bytes_each: u64,
    ) -> bool {
        // A service tag and a MeshService can lead to the same pods.
        addresses.retain(|address| !self.listeners.contains(address));

        let limit = self.quota(account);
        let used = self.bytes.entry(account.clone()).or_default();
        let total = *used + addresses.len() as u64 * bytes_each;
        if total > limit {
            return false;
        }

        *used = total;
        self.listeners.extend(addresses);
        true
    }

    /// Charges the health checks of `service` to the owners of its endpoints. They have their own total, so that
    /// they displace no route.
    ///
    /// # Errors
    /// Adds nothing if an owner has too many.
    pub(super) fn charge_health_checks(
        &mut self,
        site: Site<'_>,
        service: &Service,
        check: &HealthCheck,
    ) -> Result<(), TooManyChecks> {
        if self.checked_services.contains(&service.name) {
            return Ok(());
        }

        let counts = endpoints_by_account(site, service);
        let bytes = checked_endpoint_bytes(check);
        for (account, count) in &counts {
            let quota = self.quota(account);
            if self.check_bytes.get(account).unwrap_or(&0) + count * bytes > quota {
                return Err(TooManyChecks { account: account.clone(), limit: quota / bytes });
            }
        }

        for (account, count) in counts {
            add(&mut self.check_bytes, [account], count * bytes);
        }
        self.checked_services.insert(service.name.clone());
        Ok(())
    }

    /// Adds the costs of one listener for `destination`.
    ///
    /// # Errors
    /// Returns an account that would exceed its quota, and adds nothing.
    pub(super) fn charge(
        &mut self,
        destination: &Destination,
        costs: &OutboundCosts,
    ) -> Result<(), Account> {
        if costs.is_empty() {
            return Ok(());
        }

        for (account, bytes) in self.check(destination, costs)? {
            add(&mut self.bytes, [account], bytes);
        }
        self.charged.insert(destination.clone());
        for (mirror, accounts) in &costs.mirrors {
            self.mirrors.entry(mirror.clone()).or_default().extend(accounts.iter().cloned());
        }
        Ok(())
    }

    /// Like [`charge`](Self::charge), but only returns what it would add.
    pub(super) fn check(
        &mut self,
        destination: &Destination,
        costs: &OutboundCosts,
    ) -> Result<BTreeMap<Account, u64>, Account> {
        // The destination's first listener has paid the rest, unless it skipped the account.
        let is_first = !self.charged.contains(destination);
        let mut added = costs.per_listener.clone();
        for (account, bytes) in &costs.shared {
            if is_first
                || self.failures.get(account).is_some_and(|failed| failed.contains(destination))
            {
                add(&mut added, [account.clone()], *bytes);
            }
        }

        for (mirror, accounts) in &costs.mirrors {
            let paid = self.mirrors.get(mirror);
            let unpaid =
                accounts.iter().filter(|account| paid.is_none_or(|paid| !paid.contains(account)));
            add(&mut added, unpaid.cloned(), MIRROR_BYTES);
        }

        for (account, bytes) in &added {
            if self.bytes.get(account).unwrap_or(&0) + bytes > self.limit(account) {
                // A zone can invent namespaces, so the failure also counts for the zone.
                let payers = added.keys().filter(|payer| {
                    *payer == account
                        || payer.scope == QuotaScope::Zone && payer.owner == account.owner
                });
                for payer in payers {
                    self.failures.entry(payer.clone()).or_default().push(destination.clone());
                }
                return Err(account.clone());
            }
        }
        Ok(added)
    }

    pub(super) fn count_report(&mut self, accounts: &[Account]) {
        for account in accounts {
            *self.reports.entry(account.clone()).or_default() += 1;
        }
    }

    /// Returns whether further skipped producer policies of any of `accounts` are not worth finding.
    pub(super) fn is_fully_reported(&self, accounts: &[Account]) -> bool {
        accounts.iter().any(|account| {
            let limit =
                if account.scope == QuotaScope::Zone { 4 * MAX_REPORTS } else { MAX_REPORTS };
            self.reports.get(account).is_some_and(|count| *count >= limit)
        })
    }
}
