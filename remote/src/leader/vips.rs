//! VIP allocation for service host names. Performs no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::spec::{Dataplane, Vip};
use higuma_model::vip::{self, Changes, Claims, Templates, Unclaimed, changes};
use higuma_model::{Check, Draft, Kind, Operation, Spec};
use higuma_xds::{HostClaim, World};
use imbl::{OrdMap, OrdSet};
use tokio::time::Instant;

use crate::replica::registrar::plan::Planner;

/// Time a VIP or generated MeshService is retained after its instances disappear, so that a
/// redeployed service keeps its host names.
pub(super) const RETENTION: Duration = Duration::from_secs(3600);

/// Maximum number of unclaimed names that a mesh retains. Its transparent proxies hold a listener for
/// each, and no quota covers them.
const MAX_RETAINED: usize = 1024;
const MAX_RETAINED_PER_NAMESPACE: usize = 64;

/// How many VIPs of one mesh a plan writes, and how many it deletes. One VirtualOutbound can change thousands, and no
/// proxy joins or leaves until the plan is stored. The write causes another plan, which continues.
const VIPS_PER_TURN: usize = 256;

/// The VIPs and the generated host names that an allocation ran on.
pub(crate) type AllocationInputs = (OrdMap<Arc<str>, Arc<Vip>>, OrdSet<HostClaim>, Templates);

/// The time at which each name became unclaimed, by name and mesh.
#[derive(Debug, Default)]
pub(crate) struct UnclaimedNames(BTreeMap<(String, String), Instant>);

impl UnclaimedNames {
    /// Returns the changes to write and the time of the next check.
    fn changes(
        &mut self,
        world: &World,
        claims: &Claims,
        now: Instant,
    ) -> (Changes, Option<Instant>) {
        let previous = std::mem::take(&mut self.0);
        let mut retained = BTreeMap::<String, usize>::new();
        for (_, mesh) in previous.keys() {
            *retained.entry(mesh.clone()).or_default() += 1;
        }

        let mut by_namespace = BTreeMap::<String, usize>::new();
        let changes = changes(world.vips(), claims, |Unclaimed { name, mesh, namespace }| {
            if let Some(namespace) = namespace {
                let count = by_namespace.entry(format!("{mesh}/{namespace}")).or_default();
                *count += 1;
                if *count > MAX_RETAINED_PER_NAMESPACE {
                    return false;
                }
            }

            let name = (name.to_owned(), mesh.to_owned());
            if !previous.contains_key(&name) {
                let count = retained.entry(mesh.to_owned()).or_default();
                if *count >= MAX_RETAINED {
                    return false;
                }
                *count += 1;
            }

            let since = previous.get(&name).copied().unwrap_or(now);
            self.0.insert(name, since);
            now < since + RETENTION
        });
        let expiry = self.0.values().map(|since| *since + RETENTION);
        (changes, expiry.filter(|expiry| *expiry > now).min())
    }
}

/// The VIPs that each mesh changes in one plan.
#[derive(Default)]
struct VipTurns(BTreeMap<String, usize>);

impl VipTurns {
    /// Charges a change to one of the meshes that cause it, or returns false if it must wait for the next plan.
    fn try_add(&mut self, before: Option<&Vip>, after: Option<&Vip>) -> bool {
        let holder = |vip: Option<&Vip>, mesh: &str| vip?.services.get(mesh).cloned();
        let meshes = before.into_iter().chain(after).flat_map(|vip| vip.services.keys());
        let changed = meshes.filter(|mesh| holder(before, mesh) != holder(after, mesh));
        let payer = changed.min_by_key(|mesh| self.0.get(*mesh).copied());

        let used = self.0.entry(payer.cloned().unwrap_or_default()).or_default();
        *used += 1;
        *used <= VIPS_PER_TURN
    }
}

/// Keeps one turn of each mesh. Any part of `changes` is valid, because no put takes the address of a stored record.
fn limit_to_one_turn(changes: &mut Changes, stored: &OrdMap<Arc<str>, Arc<Vip>>) {
    let before = |name: &str| stored.get(name).map(Arc::as_ref);

    let mut puts = VipTurns::default();
    changes.puts.retain(|(name, vip)| puts.try_add(before(name), Some(vip)));

    let mut deletes = VipTurns::default();
    changes.deletes.retain(|name| deletes.try_add(before(name), None));
}

impl Planner<'_> {
    /// Allocates VIPs for all services, including those in this plan. Reruns when the services or
    /// the VIPs change, or a name has been unclaimed for long enough.
    pub(crate) fn allocate_vips(&mut self, world: &World) {
        let Some(services) = self.state.services() else { return };
        let mut planned = Vec::new();
        for operation in &self.plan.operations {
            if let Operation::Put(Draft { key, spec: Spec::Json(spec), .. }) = operation
                && key.kind() == Kind::Dataplane
                && let Ok(dataplane) = serde_json::from_str::<Dataplane>(spec)
            {
                let new = dataplane.services().filter(|name| !services.has_proxy(key.mesh(), name));
                planned.extend(new.map(|service| (key.mesh().to_owned(), service.to_owned())));
            }
        }
        let is_due = self.state.vip_deadline.is_some_and(|at| at <= self.context.now);
        let vips = world.vip_table();
        let (generated, templates) = (world.host_claims(), world.templates());
        let is_settled = self.state.settled_vips.as_ref().is_some_and(|(last, claims, known)| {
            (last.ptr_eq(vips) || last == vips)
                && (claims.ptr_eq(generated) || claims == generated)
                && known
                    .iter()
                    .map(|(_, it)| Arc::as_ptr(it))
                    .eq(templates.iter().map(|(_, it)| Arc::as_ptr(it)))
        });
        if is_settled && planned.is_empty() && !is_due {
            return;
        }
        let mut claims = Claims::from_services(services);
        claims.templates.clone_from(&templates);
        planned.iter().for_each(|(mesh, service)| claims.add(mesh, service, true));
        for claim in generated {
            claims.add_generated(
                &claim.hostname,
                &claim.mesh,
                claim.holder(),
                claim.zone.as_deref(),
            );
        }
        let (mut changes, deadline) =
            self.state.unclaimed_names.changes(world, &claims, self.context.now);
        self.state.vip_deadline = deadline;
        self.state.settled_vips = Some((vips.clone(), generated.clone(), templates));

        limit_to_one_turn(&mut changes, vips);
        self.write_vips(changes);
    }

    fn write_vips(&mut self, changes: Changes) {
        if changes.unallocated > 0 {
            let (unallocated, max) = (changes.unallocated, vip::MAX_VIPS);
            tracing::error!(unallocated, max, "VIP range exhausted");
        }
        if let Some(check) = self.snapshot.same_epoch().filter(|_| self.context.replicas.is_some())
            && !(changes.puts.is_empty() && changes.deletes.is_empty())
        {
            // Two replicas that both act as leader could allocate the same address.
            self.plan.checks.push(check);
        }
        for (hostname, vip) in changes.puts {
            let key = vip::key(&hostname);
            if self.snapshot.get(&key).is_none() {
                self.plan.checks.push(Check::Absent(key));
            }
            self.put("", &hostname, &vip);
        }
        let deletes = changes.deletes.iter().map(|hostname| Operation::Delete(vip::key(hostname)));
        self.plan.operations.extend(deletes);
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::{Loopback, Resource, canonical_spec, testing};

    use super::*;

    #[test]
    fn namespace_retains_a_limited_number_of_names() {
        let mut claims = Claims::default();
        claims.add("default", "web_shop_svc_80", true);
        for port in 1..=100 {
            claims.add("default", &format!("api_evil_svc_{port}"), true);
        }

        let mut records = Vec::new();
        for (name, record) in changes(std::iter::empty(), &claims, |_| true).puts {
            let spec = canonical_spec(&record).unwrap();
            records.push(Resource { spec, ..testing::vip(&name, record.address, "east", 1) });
        }
        let world = World::new("east", Loopback::Denied, &testing::snapshot(records));

        let (changes, _) =
            UnclaimedNames::default().changes(&world, &Claims::default(), Instant::now());
        // Each service has two names.
        assert_eq!(changes.deletes.len(), 200 - MAX_RETAINED_PER_NAMESPACE);
        assert!(changes.deletes.iter().all(|name| name.contains("evil")));
    }
}
