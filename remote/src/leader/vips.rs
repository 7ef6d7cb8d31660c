//! Gives host names of services their addresses, each once, and takes them back long after the service went. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use higuma_model::spec::Dataplane;
use higuma_model::vip::{self, Changes, Claims, changes};
use higuma_model::{Check, Draft, Kind, Operation, Spec};
use higuma_xds::World;
use tokio::time::Instant;

use crate::replica::registrar::plan::Planner;

/// How long a name waits for a service that is gone: a deployment that comes back has its address.
const KEPT: Duration = Duration::from_secs(3600);

/// Since when nobody claims a name, by name and mesh.
#[derive(Debug, Default)]
pub(crate) struct Waiting(BTreeMap<(String, String), Instant>);

impl Waiting {
    /// What to write, and when to look again.
    fn changes(
        &mut self,
        world: &World,
        claims: &Claims,
        now: Instant,
    ) -> (Changes, Option<Instant>) {
        let before = std::mem::take(&mut self.0);
        let changes = changes(world.vips(), claims, |name, mesh| {
            let name = (name.to_owned(), mesh.to_owned());
            let since = before.get(&name).copied().unwrap_or(now);
            self.0.insert(name, since);
            now < since + KEPT
        });
        let over = self.0.values().map(|since| *since + KEPT);
        (changes, over.filter(|over| *over > now).min())
    }
}

impl Planner<'_> {
    /// Host names of services, those of this plan included. Reruns when the services or the VIPs change,
    /// or a name has been unclaimed for long enough.
    pub(crate) fn give_names(&mut self, world: &World) {
        let Some(services) = self.memory.services() else { return };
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
        let is_due = self.memory.names_again.is_some_and(|at| at <= self.moment.now);
        let vips = world.vip_table();
        let is_settled =
            self.memory.settled_vips.as_ref().is_some_and(|last| last.ptr_eq(vips) || last == vips);
        if is_settled && planned.is_empty() && !is_due {
            return;
        }
        let mut claims = Claims::of(services);
        planned.iter().for_each(|(mesh, service)| claims.add(mesh, service, true));
        let (changes, again) = self.memory.names.changes(world, &claims, self.moment.now);
        self.memory.names_again = again;
        self.memory.settled_vips = Some(vips.clone());
        self.write_names(changes);
    }

    fn write_names(&mut self, changes: Changes) {
        if changes.without > 0 {
            let (without, most) = (changes.without, vip::MAX_VIPS);
            tracing::error!(without, most, "the zone has no addresses left for host names");
        }
        if let Some(check) = self.snapshot.same_epoch().filter(|_| self.moment.replicas.is_some())
            && !(changes.puts.is_empty() && changes.deletes.is_empty())
        {
            // Two that think they lead would give one address twice.
            self.plan.checks.push(check);
        }
        for (hostname, vip) in changes.puts {
            let key = vip::key(&hostname);
            if self.snapshot.get(&key).is_none() {
                self.plan.checks.push(Check::Absent(key));
            }
            self.put("", &hostname, &vip);
        }
        let gone = changes.deletes.iter().map(|hostname| Operation::Delete(vip::key(hostname)));
        self.plan.operations.extend(gone);
    }
}
