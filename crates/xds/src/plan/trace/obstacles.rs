//! What keeps a proxy's calls from reaching a service, other than permissions, for `higuma plan`.

use std::collections::BTreeSet;

use higuma_api::diagnose::Hop;
use higuma_model::Key;
use higuma_policy::plan::Action;
use higuma_policy::{Destination, Protocol, Tags};

use crate::plan::{Sidecar, find};
use crate::proxy::Proxy;
use crate::world::World;

impl World {
    /// Describes why some calls of the Dataplane under `key` to `service` would fail, over all routes.
    pub(crate) fn obstacles(&self, key: &Key, service: &str) -> BTreeSet<String> {
        let proxy =
            Proxy { system_roots: Some("".into()), ..Proxy::new(key.clone(), self.zone().into()) };
        let Ok((mesh, dataplane)) = find(self, &proxy) else { return BTreeSet::new() };
        let target = mesh.proxy(self.zone(), key, dataplane);
        let policies = mesh.policies.outbound_selector(&target);
        let sidecar = Sidecar::new(self, &proxy, (mesh, dataplane), (&target, policies));
        let outbound =
            sidecar.outbound(&Destination { service: service.into(), tags: Tags::new() });
        let routed = outbound.route.routes.iter().flat_map(|route| match &route.action {
            Action::Forward(forward) => &forward.backends[..],
            Action::Redirect(_) | Action::Respond(..) => &[],
        });
        let backends: Vec<_> = match outbound.plan.protocol == Some(Protocol::Tcp)
            || outbound.route.routes.is_empty()
        {
            true => outbound.plan.backends.iter().collect(),
            false => routed.collect(),
        };
        let (mut found, mut steps) = (BTreeSet::new(), Vec::new());
        for backend in backends {
            let Some(to) = &backend.destination else {
                found.insert("a route has no backend".to_owned());
                continue;
            };
            let reached = sidecar.backend(&outbound, to, None, &mut steps);
            let is_empty =
                !reached.is_local && reached.zones.is_empty() && reached.servers.is_empty();
            found.extend(is_empty.then(|| format!("{to} has no reachable instance")));
        }
        let failures =
            steps.into_iter().filter(|step| step.is_failure() && step.hop != Hop::Permission);
        found.extend(failures.map(|step| step.message));
        found
    }
}
