//! Invariant: a change that the global reports as delivered is in effect at every registered proxy.
//!
//! The report is compared with the simulated Envoys' actual configuration, not with their ACKs.

use std::collections::BTreeMap;
use std::time::Duration;

use higuma_model::{Kind, Loopback, Owner, Snapshot};
use higuma_rest::Progress;
use higuma_store::Store;
use higuma_testkit::XdsType;
use higuma_xds::{Identity, Proxy, World, configure};

use crate::operator::MESH;
use crate::record::{Shared, SimState, ZONES};

/// The polling interval of `higuma wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A deliberate defect that the invariant must detect.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum Mutant {
    /// Only connected proxies have to confirm a change.
    IgnoreSilentProxies,
}

/// Checks each version that one global node reports as delivered. Never returns.
pub(crate) async fn watch(
    store: &Store,
    progress: &dyn Progress,
    shared: &Shared,
    mutant: Option<Mutant>,
) {
    let (mut history, mut checked) = (BTreeMap::new(), BTreeMap::new());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let snapshot = store.snapshot();
        history.insert(snapshot.version(), snapshot);
        for zone in ZONES {
            let Some(reported) = progress.zone(zone) else { continue };
            let delivered = match mutant {
                None => reported.version,
                Some(Mutant::IgnoreSilentProxies) => reported.connected_version,
            };
            let Some((version, state)) = history.range(..=delivered).next_back() else { continue };
            if checked.insert(zone, *version) == Some(*version) {
                continue;
            }
            let mut record = shared.borrow_mut();
            let claim = format!("version {version} is reported as delivered in {zone}");
            record.log(&claim);
            if let Some(stale) = stale_route(zone, state, &record) {
                record.violation.get_or_insert_with(|| format!("{claim}, but {stale}"));
            }
        }
    }
}

/// Describes a route of a registered proxy that predates the policies in the global's `state`.
fn stale_route(zone: &str, state: &Snapshot, record: &SimState) -> Option<String> {
    let changed_at = state.of_kind(Kind::MeshTimeout).map(|policy| policy.version).max()?;
    let world = World::new(zone, Loopback::Denied, state);
    let owner = Owner::zone(zone);
    for dataplane in state.in_mesh(Kind::Dataplane, MESH).filter(|resource| resource.owner == owner)
    {
        let name = dataplane.display_name();
        let applied = record.proxies.get(&(zone.to_owned(), name.to_owned()));
        let routes = applied.map(|applied| applied.client.resources(XdsType::Route));
        let key = dataplane.key.clone();
        let proxy = Proxy::new(key, zone.into());
        for (route, expected) in configure(&world, &proxy, &Identity::default()).config.routes {
            // A proxy that is still starting has no route, and so no outdated one.
            let Some(applied) = routes.and_then(|routes| routes.get(&*route)) else { continue };
            let version = &applied.system_version;
            let global = version.split_once('/').and_then(|(global, _)| global.parse().ok());
            if applied.version != expected.version() && global < Some(changed_at) {
                return Some(format!("{name} has route {route} of version {version}"));
            }
        }
    }
    None
}
