//! The departure of a proxy that has a mirror in Kuma.

use higuma_model::spec::Presence;
use higuma_model::{Check, Key, Operation};
use tokio::time::Instant;

use crate::replica::peers::Holder;
use crate::replica::process;
use crate::replica::registrar::plan::insight_key;
use crate::zone::Zone;

impl Zone {
    /// Waits until Kuma no longer sends calls to the process `instance` of a proxy that is leaving.
    /// The caller applies a timeout.
    pub(super) async fn wait_unmirrored(&self, key: &Key, instance: &str) {
        let snapshot = self.store.snapshot();
        let presence =
            snapshot.get(&Presence::key(key)).and_then(|it| it.decode::<Presence>().ok());
        let is_running = |presence: &Presence| {
            let replicas = self.replicas.as_ref().map(|replicas| replicas.view());
            replicas.is_some_and(|view| view.holder(presence, Instant::now()) == Holder::Running)
        };
        let local = self.connected.watch().borrow().get(key).map(|it| *it.instance == *instance);
        let is_owner = presence.as_ref().map(|presence| process::owns(instance, presence));
        match local.or_else(|| is_owner.filter(|_| presence.as_ref().is_some_and(is_running))) {
            // A successor has the name, and therefore the mirror.
            Some(false) => return,
            Some(true) => {}
            // Its replica failed before it could leave, so it would stay registered for minutes.
            None if is_owner == Some(true) && self.mirroring.is_active() => {
                let records = [key.clone(), insight_key(key), Presence::key(key)];
                let unchanged = |key: &Key| match snapshot.get(key) {
                    Some(it) => Check::Unchanged { key: key.clone(), modified_at: it.modified_at },
                    None => Check::Absent(key.clone()),
                };
                let stored = records.iter().filter(|key| snapshot.get(key).is_some());
                let deletions = stored.cloned().map(Operation::Delete).collect();
                if let Err(error) =
                    self.write(records.iter().map(unchanged).collect(), deletions).await
                {
                    tracing::warn!(proxy = %key, %error, "failed to deregister a proxy without a stream");
                }
            }
            None => {}
        }
        self.mirroring.wait_unmirrored(key).await;
    }
}
