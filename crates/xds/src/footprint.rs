//! The memory that a replica holds for the sidecars of each owner (ADR 0113).
//!
//! A resource counts once for each owner, however many of its proxies share it. Large ones come from
//! policies, and count in full. Every destination needs some small ones, so those have a discount.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use higuma_model::{Account, Metric, QuotaScope, quota_remedy};

use crate::config::{Config, Encoded, ResourceType, ResourceUpdate};
use crate::world::World;
use crate::{ProxyConfig, Reduction, envoy};

/// Without policies, no resource is this large.
const MIN_CHARGED_BYTES: usize = 8 << 10;

/// Small resources count as one in this many bytes of their memory.
const SMALL_DISCOUNT: usize = 8;

/// A proxy's small resources are not tracked while they count as less, which is about ten destinations.
const UNTRACKED_BYTES: usize = 16 << 10;

/// What a namespace or service can always have, even if the others have filled its mesh.
const GUARANTEED_BYTES: u64 = 1 << 20;

/// The percentage of the quota that a plan can take. A reduced one has more, so that a full account still
/// receives denials, and one without logs more again, for the first copy of the listeners that it then shares.
const FULL_PERCENT: u64 = 100;
const REDUCED_PERCENT: u64 = 200;
const WITHOUT_LOGS_PERCENT: u64 = 220;

/// A reduced plan skips the policies of the accounts that cause at least one in this many charged bytes.
const SKIPPED_SHARE_DIVISOR: usize = 4;

type LargeResources = BTreeMap<(ResourceType, Arc<str>), Arc<Encoded>>;

/// Returns the accounts whose policies add the most to a configuration.
pub(crate) fn largest_accounts(full: &ProxyConfig) -> Vec<Account> {
    let mut by_account = BTreeMap::<&Account, Holdings>::new();
    for bound in &full.dependencies.state.outbounds {
        let config = envoy::outbound(bound);
        let mut blocks = large_blocks(&large_resources(&config));
        blocks.extend(small_blocks(&small_resources(&config)));
        for account in bound.outbound.costs.accounts() {
            by_account.entry(account).or_default().add(&blocks);
        }
    }

    let mut total = Holdings::default();
    total.add(&large_blocks(&large_resources(&full.config)));
    total.add(&small_blocks(&small_resources(&full.config)));
    by_account.retain(|_, own| own.bytes * SKIPPED_SHARE_DIVISOR >= total.bytes);
    by_account.into_keys().cloned().collect()
}

/// A configuration that an account has no room for.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the proxies of {account} would have more than {limit} bytes of configuration: give them fewer \
     destinations or simpler policies, or else {}",
    quota_remedy(account.scope, &account.name, Metric::Configuration)
)]
pub struct FootprintExceeded {
    account: Account,
    limit: u64,
}

/// An allocation that proxies can share. A [`Footprint`] keeps it alive.
struct Block {
    address: usize,
    charged_bytes: usize,
}

/// Distinct blocks with their total charge.
#[derive(Debug, Default)]
struct Holdings {
    /// Reference counts by address.
    references: HashMap<usize, usize>,
    bytes: usize,
}

impl Holdings {
    fn add(&mut self, blocks: &[Block]) {
        for block in blocks {
            let references = self.references.entry(block.address).or_default();
            *references += 1;
            if *references == 1 {
                self.bytes += block.charged_bytes;
            }
        }
    }

    fn remove(&mut self, blocks: &[Block]) {
        for block in blocks {
            let Some(references) = self.references.get_mut(&block.address) else { continue };
            *references -= 1;
            if *references == 0 {
                self.references.remove(&block.address);
                self.bytes -= block.charged_bytes;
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

/// The resources of one proxy. Dropping it refunds them.
#[derive(Debug)]
pub struct Footprint {
    large: LargeResources,
    /// The others, as of the last full configuration and sorted by address.
    small: Vec<Arc<Encoded>>,
    /// See [`Config::private_endpoint_bytes`]. The box gives the charge an address.
    private_bytes: Box<usize>,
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
        Self { large: LargeResources::new(), small: Vec::new(), private_bytes: Box::new(0), totals }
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
        if self.totals.is_empty() {
            return Ok(());
        }

        let large = large_resources(config);
        let mut small = small_resources(config);
        if small_blocks(&small).iter().map(|block| block.charged_bytes).sum::<usize>()
            < UNTRACKED_BYTES
        {
            small = Vec::new();
        }

        let mut added = large_blocks(&large);
        added.extend(small_blocks(difference(&small, &self.small)));
        let mut removed = large_blocks(&self.large);
        removed.extend(small_blocks(difference(&self.small, &small)));

        let private_bytes = Box::new(config.private_endpoint_bytes);
        added.extend(private_block(&private_bytes));
        removed.extend(private_block(&self.private_bytes));
        self.replace(&added, &removed, reduction)?;

        self.private_bytes = private_bytes;
        self.large = large;
        self.small = small;
        Ok(())
    }

    /// Charges new versions of some resources.
    ///
    /// # Errors
    /// Fails, and changes nothing, if that raises a total above its quota.
    pub fn charge_updates(
        &mut self,
        updates: &[ResourceUpdate],
        reduction: Option<&Reduction>,
    ) -> Result<(), FootprintExceeded> {
        if updates.iter().all(|(kind, _)| *kind == ResourceType::Endpoints) {
            return Ok(());
        }

        let mut resources = self.large.clone();
        for (kind, (name, resource)) in updates {
            let key = (*kind, name.clone());
            if is_charged(*kind, resource) {
                resources.insert(key, resource.clone());
            } else {
                resources.remove(&key);
            }
        }

        self.replace(&large_blocks(&resources), &large_blocks(&self.large), reduction)?;
        self.large = resources;
        Ok(())
    }

    fn replace(
        &self,
        added: &[Block],
        removed: &[Block],
        reduction: Option<&Reduction>,
    ) -> Result<(), FootprintExceeded> {
        if added.is_empty() && removed.is_empty() {
            return Ok(());
        }

        let percent = match reduction {
            None => FULL_PERCENT,
            Some(reduction) if reduction.skips_outbound_logs() => WITHOUT_LOGS_PERCENT,
            Some(_) => REDUCED_PERCENT,
        };
        let mut changed = Vec::new();
        let mut is_guaranteed = false;
        for total in &self.totals {
            let mut holdings = total.lock();
            let before = holdings.bytes as u64;
            holdings.add(added);
            holdings.remove(removed);
            let after = holdings.bytes as u64;
            changed.push(holdings);

            if !is_guaranteed && after > before.max(total.limit.saturating_mul(percent) / 100) {
                for mut holdings in changed {
                    holdings.add(removed);
                    holdings.remove(added);
                }
                return Err(FootprintExceeded {
                    account: total.account.clone(),
                    limit: total.limit,
                });
            }
            is_guaranteed = total.account.scope != QuotaScope::Mesh && after <= GUARANTEED_BYTES;
        }
        Ok(())
    }
}

impl Drop for Footprint {
    fn drop(&mut self) {
        let mut blocks = large_blocks(&self.large);
        blocks.extend(small_blocks(&self.small));
        blocks.extend(private_block(&self.private_bytes));
        for total in &self.totals {
            total.lock().remove(&blocks);
        }
    }
}

fn private_block(bytes: &usize) -> Option<Block> {
    let block =
        Block { address: std::ptr::from_ref(bytes).addr(), charged_bytes: *bytes / SMALL_DISCOUNT };
    (*bytes >= MIN_CHARGED_BYTES).then_some(block)
}

fn large_blocks(resources: &LargeResources) -> Vec<Block> {
    let bodies = resources.values().map(|resource| resource.body());
    bodies.map(|body| Block { address: body.as_ptr().addr(), charged_bytes: body.len() }).collect()
}

fn small_blocks<'a>(resources: impl IntoIterator<Item = &'a Arc<Encoded>>) -> Vec<Block> {
    let mut blocks = Vec::new();
    for resource in resources {
        let charged_bytes = resource.unshared_bytes() / SMALL_DISCOUNT;
        blocks.push(Block { address: Arc::as_ptr(resource).addr(), charged_bytes });

        if let Some(body) = resource.shared_body().filter(|body| body.len() < MIN_CHARGED_BYTES) {
            blocks.push(Block {
                address: body.as_ptr().addr(),
                charged_bytes: body.len() / SMALL_DISCOUNT,
            });
        }
    }
    blocks
}

/// Includes all listeners, because each has its own plan even if it shares a large encoding.
fn small_resources(config: &Config) -> Vec<Arc<Encoded>> {
    let others =
        config.clusters.values().chain(config.routes.values()).chain(config.filters.values());
    let others = others.filter(|resource| resource.body().len() < MIN_CHARGED_BYTES);
    let mut small = Vec::from_iter(config.listeners.values().chain(others).cloned());

    small.sort_unstable_by_key(Arc::as_ptr);
    small.shrink_to_fit();
    small
}

/// Returns the `resources` that are not in `others`, which is sorted by address.
fn difference<'a>(
    resources: &'a [Arc<Encoded>],
    others: &[Arc<Encoded>],
) -> impl Iterator<Item = &'a Arc<Encoded>> {
    resources.iter().filter(|resource| {
        others.binary_search_by_key(&Arc::as_ptr(resource), Arc::as_ptr).is_err()
    })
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
