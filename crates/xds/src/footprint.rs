//! The memory that a replica holds for the sidecars of each owner (ADR 0113).
//!
//! Only large resources count, so ordinary proxies cost nothing here. A resource counts once for each owner,
//! however many of its proxies share it.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use higuma_model::{Account, Metric, QuotaScope, quota_remedy};

use crate::config::{Config, Encoded, ResourceType, ResourceUpdate};
use crate::world::World;
use crate::{ProxyConfig, Reduction, envoy};

/// Without policies, no resource is this large.
const MIN_CHARGED_BYTES: usize = 8 << 10;

/// What a namespace or service can always have, even if the others have filled its mesh.
const GUARANTEED_BYTES: u64 = 1 << 20;

/// Reduced plans can take this many times the quota, so that a full account still receives denials.
const REDUCED_HEADROOM: u64 = 2;

/// A reduced plan skips the policies of the accounts that cause at least one in this many charged bytes.
const SKIPPED_SHARE_DIVISOR: usize = 4;

type LargeResources = BTreeMap<(ResourceType, Arc<str>), Arc<Encoded>>;

/// Returns the accounts whose policies add the most to a configuration.
pub(crate) fn largest_accounts(full: &ProxyConfig) -> Vec<Account> {
    let mut by_account = BTreeMap::<&Account, Holdings>::new();
    for bound in &full.dependencies.state.outbounds {
        let resources = large_resources(&envoy::outbound(bound));
        for account in bound.outbound.costs.accounts() {
            by_account.entry(account).or_default().add(&resources);
        }
    }

    let mut total = Holdings::default();
    total.add(&large_resources(&full.config));
    by_account.retain(|_, own| own.bytes * SKIPPED_SHARE_DIVISOR >= total.bytes);
    by_account.into_keys().cloned().collect()
}

/// A configuration that an account has no room for.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the proxies of {account} would have more than {limit} bytes of configuration: simplify their \
     policies, or else {}",
    quota_remedy(account.scope, &account.name, Metric::Configuration)
)]
pub struct FootprintExceeded {
    account: Account,
    limit: u64,
}

/// Distinct buffers with their total size.
#[derive(Debug, Default)]
struct Holdings {
    /// Reference counts by address. The caller keeps each buffer alive.
    references: HashMap<usize, usize>,
    bytes: usize,
}

impl Holdings {
    fn add(&mut self, resources: &LargeResources) {
        for buffer in resources.values().map(|resource| resource.body()) {
            let references = self.references.entry(buffer.as_ptr().addr()).or_default();
            *references += 1;
            if *references == 1 {
                self.bytes += buffer.len();
            }
        }
    }

    fn remove(&mut self, resources: &LargeResources) {
        for buffer in resources.values().map(|resource| resource.body()) {
            let address = buffer.as_ptr().addr();
            let Some(references) = self.references.get_mut(&address) else { continue };
            *references -= 1;
            if *references == 0 {
                self.references.remove(&address);
                self.bytes -= buffer.len();
            }
        }
    }
}

/// What all proxies of an account hold.
#[derive(Debug)]
pub(crate) struct AccountTotal {
    account: Account,
    limit: u64,
    holdings: Mutex<Holdings>,
}

impl AccountTotal {
    fn lock(&self) -> MutexGuard<'_, Holdings> {
        self.holdings.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The large resources of one proxy. Dropping it refunds them.
#[derive(Debug)]
pub struct Footprint {
    resources: LargeResources,
    totals: Vec<Arc<AccountTotal>>,
}

impl Footprint {
    /// Creates the footprint of a proxy whose resources count toward each of `accounts`. A mesh must come last.
    pub fn new(world: &World, accounts: &[Account]) -> Self {
        let mut totals = Vec::with_capacity(accounts.len());
        for account in accounts {
            let limit = world.quotas().limit(account.scope, &account.name, Metric::Configuration);
            let limit = limit.unwrap_or(u64::MAX);
            totals.push(world.cache().footprints.get_or_insert_with(
                account,
                |known| known.account == *account,
                || AccountTotal { account: account.clone(), limit, holdings: Mutex::default() },
            ));
        }
        Self { resources: LargeResources::new(), totals }
    }

    /// Charges a configuration in place of the previous one.
    ///
    /// # Errors
    /// Fails, and changes nothing, if that raises a total above its quota.
    pub fn charge_config(
        &mut self,
        config: &Config,
        reduction: Option<&Reduction>,
    ) -> Result<(), FootprintExceeded> {
        let headroom = if reduction.is_some() { REDUCED_HEADROOM } else { 1 };
        self.replace(large_resources(config), headroom)
    }

    /// Charges new versions of some resources.
    ///
    /// # Errors
    /// Fails, and changes nothing, if that raises a total above its quota.
    pub fn charge_updates(&mut self, updates: &[ResourceUpdate]) -> Result<(), FootprintExceeded> {
        if updates.iter().all(|(kind, _)| *kind == ResourceType::Endpoints) {
            return Ok(());
        }

        let mut resources = self.resources.clone();
        for (kind, (name, resource)) in updates {
            let key = (*kind, name.clone());
            if is_charged(*kind, resource) {
                resources.insert(key, resource.clone());
            } else {
                resources.remove(&key);
            }
        }
        self.replace(resources, 1)
    }

    fn replace(
        &mut self,
        resources: LargeResources,
        headroom: u64,
    ) -> Result<(), FootprintExceeded> {
        if resources.is_empty() && self.resources.is_empty() {
            return Ok(());
        }

        let mut changed = Vec::new();
        let mut is_guaranteed = false;
        for total in &self.totals {
            let mut holdings = total.lock();
            let before = holdings.bytes as u64;
            holdings.add(&resources);
            holdings.remove(&self.resources);
            let after = holdings.bytes as u64;
            changed.push(holdings);

            if !is_guaranteed && after > before.max(total.limit.saturating_mul(headroom)) {
                for mut holdings in changed {
                    holdings.add(&self.resources);
                    holdings.remove(&resources);
                }
                return Err(FootprintExceeded {
                    account: total.account.clone(),
                    limit: total.limit,
                });
            }
            is_guaranteed = total.account.scope != QuotaScope::Mesh && after <= GUARANTEED_BYTES;
        }

        self.resources = resources;
        Ok(())
    }
}

impl Drop for Footprint {
    fn drop(&mut self) {
        for total in &self.totals {
            total.lock().remove(&self.resources);
        }
    }
}

fn large_resources(config: &Config) -> LargeResources {
    let mut large = LargeResources::new();
    for kind in ResourceType::ALL {
        for (name, resource) in config.resources(kind) {
            if is_charged(kind, resource) {
                large.insert((kind, name.clone()), resource.clone());
            }
        }
    }
    large
}

/// Returns whether policies have made a resource large.
fn is_charged(kind: ResourceType, resource: &Encoded) -> bool {
    !matches!(kind, ResourceType::Secret | ResourceType::Endpoints)
        && resource.body().len() >= MIN_CHARGED_BYTES
}
