//! A fleet of transparent proxies whose destinations follow from permissions.

use anyhow::Result;
use higuma_lab::{Lab, MTLS_MESH, Settings, Topology};
use serde_json::{Value, json};

use super::fleet::Fleet;
use super::{Case, MESH, ZONE, raise_file_limit, service};
use crate::process::{cpu_time, memory};
use crate::report::{Row, millis, progress};
use crate::support::{Api, apply, metric};

impl Case {
    pub(crate) fn transparent(self) -> Self {
        Self { is_transparent: true, ..self }
    }

    /// Returns a mesh with only as many services as one proxy calls.
    pub(crate) fn only_permitted(self) -> Self {
        let proxies = self.proxies / self.services * self.upstreams;
        Self { proxies, services: self.upstreams, ..self }
    }

    pub(crate) fn upstreams_of(self, id: usize) -> impl Iterator<Item = String> {
        (1..=self.upstreams).map(move |offset| service((id + offset) % self.services))
    }

    pub(crate) fn dataplanes(self) -> impl Iterator<Item = Value> {
        (0..self.proxies).map(move |id| self.dataplane(id, 0))
    }

    /// Returns one permission per service.
    pub(crate) fn permissions(self) -> impl Iterator<Item = Value> {
        (0..self.services).map(move |id| self.permission(&service(id), id))
    }

    /// Lets the callers of service `id` call `name`.
    fn permission(self, name: &str, id: usize) -> Value {
        let target = |name: &str| json!({"kind": "MeshService", "name": name});
        let from = (1..=self.upstreams).map(|offset| {
            let caller = service((id + self.services - offset) % self.services);
            json!({"targetRef": target(&caller), "default": {"action": "Allow"}})
        });
        let spec = json!({"targetRef": target(name), "from": from.collect::<Value>()});
        json!({"type": "MeshTrafficPermission", "mesh": MESH, "name": name, "spec": spec})
    }
}

pub(crate) async fn run(case: Case) -> Result<Vec<Row>> {
    raise_file_limit(case.proxies)?;
    let settings = Settings::new().flag("--dataplane-auth", "required");
    let topology = Topology::new().zone(ZONE, 1).configure(ZONE, settings).manifests(&[MTLS_MESH]);
    let lab = Lab::loopback(topology).await?;
    let (api, pid, fleet) = (Api::new(&lab, ZONE)?, lab.pid(ZONE)?, Fleet::new(&lab, case).await?);
    let permissions: Vec<_> = case.permissions().chain([case.permission("new", 0)]).collect();
    apply(&lab, ZONE, &permissions).await?;
    let empty = memory(pid, "VmRSS")?;

    progress(format!("connecting {case:?}"));
    let (started, _envoys) = (std::time::Instant::now(), fleet.start());
    fleet.wait("all proxies have listeners", |now| now.configured == case.proxies).await?;
    let synced = fleet.wait_quiet().await?;
    let per_proxy = |bytes: f64| bytes / case.proxies as f64 / 1e3;
    let memory = per_proxy(memory(pid, "VmRSS")? - empty);

    fleet.start_round().await?;
    let before = cpu_time(pid)?;
    let planned = async || metric(&lab, ZONE, "higuma_xds_configurations_planned_total").await;
    let (plans, mut new) = (planned().await?, case.dataplane(case.proxies, 0));
    new["networking"]["inbound"][0]["tags"]["kuma.io/service"] = "new".into();
    api.put(&new).await?;
    let callers = case.callers_per_service();
    fleet.wait("the callers are updated", |now| now.updated >= callers).await?;
    let after = (fleet.wait_quiet().await?, cpu_time(pid)?);
    let rows = vec![
        ("initial sync, s", (synced.last_ack - started).as_secs_f64(), None),
        ("initial sync: sent per proxy, kB", per_proxy(synced.bytes as f64), Some(100.0)),
        ("control plane memory per proxy, kB", memory, Some(100.0)),
        ("new service: proxies updated", after.0.updated as f64, Some(callers as f64)),
        // A caller is planned for the service, and again for its VIP.
        ("new service: plans", planned().await? - plans, Some(2.0 * callers as f64)),
        ("new service: CPU, ms", millis(after.1.saturating_sub(before)), None),
    ];
    lab.finish()?;
    Ok(rows)
}
