//! The proxies that are expected to confirm changes, indexed incrementally from the store.

use higuma_model::{Key, Kind, Owner, Resource, Snapshot, Spec, digest};
use imbl::{OrdMap, Vector};

use crate::replica::registrar::plan::insight_key;

/// Maximum removed proxies listed in a report.
const MAX_REMOVED: usize = 16;

/// Index of the registered proxies. Clones share their data.
#[derive(Debug, Clone, Default)]
pub(crate) struct ProxyIndex {
    /// The zone's proxies, each with its [`fingerprint`]. Excludes Dataplanes that never connected.
    pub(crate) registered: OrdMap<Key, u64>,
    /// The proxies most recently removed while silent, oldest first.
    pub(crate) removed: Vector<Key>,
    /// A hash of the resources received from the global, which replicas compare.
    pub(crate) received_digest: u64,
}

/// Identifies a key between replicas in 8 bytes. Must stay the same across releases.
pub(crate) fn fingerprint(key: &Key) -> u64 {
    digest(&Spec::Json(format!("{}/{}/{}", key.kind().name(), key.mesh(), key.name()).into()))
}

impl ProxyIndex {
    /// Applies the keys that changed between two snapshots of `zone`.
    pub(crate) fn update<'a>(
        &mut self,
        zone: &str,
        (before, after): (&Snapshot, &Snapshot),
        changed: impl Iterator<Item = &'a Key>,
    ) {
        let own = Owner::zone(zone);
        let hash = |resource: &Resource| {
            fingerprint(&resource.key) ^ digest(&resource.spec) ^ resource.version
        };
        for key in changed {
            let [old, new] = [before, after].map(|snapshot| {
                snapshot
                    .get(key)
                    .filter(|resource| resource.owner != own)
                    .map_or(0, |resource| hash(resource))
            });
            self.received_digest = self.received_digest.wrapping_sub(old).wrapping_add(new);
            let proxy = match key.kind() {
                kind if kind.is_proxy() => key.clone(),
                Kind::DataplaneInsight => Key::new(Kind::Dataplane, key.mesh(), key.name()),
                _ => continue,
            };
            let has_connected =
                proxy.kind().is_zone_proxy() || after.get(&insight_key(&proxy)).is_some();
            if has_connected && after.get(&proxy).is_some_and(|resource| resource.owner == own) {
                self.removed.retain(|removed| *removed != proxy);
                self.registered.insert(proxy.clone(), fingerprint(&proxy));
            } else if self.registered.remove(&proxy).is_some()
                && before.get(&proxy).is_some_and(|resource| resource.is_silent())
            {
                self.removed.push_back(proxy);
                if self.removed.len() > MAX_REMOVED {
                    self.removed.pop_front();
                }
            }
        }
    }
}
