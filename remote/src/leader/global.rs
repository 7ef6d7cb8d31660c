//! Sync from the global control plane, and reporting of the sync state.

use std::sync::Arc;
use std::time::Duration;

use higuma_api::query::GlobalAccess;
use higuma_kds::inbox::ZoneReport;
use higuma_kds::{AddressError, Adoption, Client, ClientState, Prober};
use higuma_serve::{Readiness, Transport};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::inbox::ZoneInbox;
use crate::global_access::AccessCache;
use crate::progress;
use crate::start::NOT_SYNCED;
use crate::zone::Zone;

/// Handle to the running KDS client; `None` unless this replica is the leader.
pub(crate) type SyncState = watch::Receiver<Option<Arc<Adoption>>>;

/// How long a health check waits for earlier changes to be exchanged with the global.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// Configuration and outputs of the KDS client.
pub(crate) struct GlobalSync {
    /// KDS addresses of the global nodes.
    pub(crate) nodes: Vec<String>,
    pub(crate) transport: Option<Transport>,
    pub(crate) mutant: Option<higuma_kds::Mutant>,
    pub(crate) sync_state: watch::Sender<Option<Arc<Adoption>>>,
    pub(crate) ready: watch::Sender<Readiness>,
    pub(crate) access: AccessCache,
}

impl GlobalSync {
    /// Returns the state of the connection, or `None` if this replica is not the leader.
    pub(crate) fn state(&self) -> Option<ClientState> {
        self.sync_state.borrow().as_ref().map(|adoption| adoption.state())
    }

    /// Waits briefly for earlier changes to be exchanged with the global in both directions.
    ///
    /// # Errors
    /// Describes what is missing.
    pub(crate) async fn confirm_sync(&self, zone: &Zone) -> Result<(), String> {
        let version = zone.store.snapshot().version();
        let deadline = Instant::now() + SYNC_TIMEOUT;

        // A replica that has just been elected has no client yet.
        let mut clients = self.sync_state.subscribe();
        drop(timeout_at(deadline, clients.wait_for(Option::is_some)).await);
        let client = clients.borrow().clone().ok_or("no replica is syncing with the global")?;

        let (download, upload) = tokio::join!(
            self.confirm_download(zone, &client, deadline),
            confirm_upload(&client, version, deadline),
        );
        download.and(upload)
    }

    /// Waits briefly for the global to store the zone's earlier changes. Only the leader can confirm that.
    pub(crate) async fn has_uploaded(&self, zone: &Zone) -> bool {
        let version = zone.store.snapshot().version();
        let Some(client) = self.sync_state.borrow().clone() else { return false };
        confirm_upload(&client, version, Instant::now() + SYNC_TIMEOUT).await.is_ok()
    }

    /// Waits for `zone` to receive the global's latest version.
    async fn confirm_download(
        &self,
        zone: &Zone,
        client: &Adoption,
        deadline: Instant,
    ) -> Result<(), String> {
        let prober = self.prober(&zone.name).map_err(|error| error.to_string())?;
        let upstream = zone.store.snapshot().upstream();
        let upstream = upstream.ok_or("it has not completed its first sync")?;
        let cluster = match client.state() {
            ClientState::Synced { cluster, .. } => cluster,
            _ => upstream.cluster,
        };

        let latest = timeout_at(deadline, prober.latest_version(cluster)).await;
        let latest = latest.ok().flatten().ok_or("no global node reported its latest version")?;

        let mut states = client.states();
        let received = states.wait_for(
            |state| matches!(state, ClientState::Synced { version, .. } if *version >= latest),
        );
        if let Ok(Ok(_)) = timeout_at(deadline, received).await {
            return Ok(());
        }
        Err(format!("it has not received the global's changes up to version {latest}"))
    }

    /// Returns whether this replica could sync `zone` from any global node.
    pub(crate) async fn can_sync(&self, zone: &Arc<str>) -> bool {
        let Ok(prober) = self.prober(zone) else { return false };
        prober.can_sync().await
    }

    /// Returns the global nodes that this replica can connect to.
    pub(crate) async fn access(&self, zone: &Zone) -> Result<GlobalAccess, AddressError> {
        let prober = self.prober(&zone.name)?;
        let upstream = zone.store.snapshot().upstream().map(|upstream| upstream.cluster);
        Ok(self.access.get(&prober, upstream).await)
    }

    fn prober(&self, zone: &Arc<str>) -> Result<Prober, AddressError> {
        let tls = self.transport.as_ref().map(Transport::grpc_client);
        Prober::new(zone.clone(), &self.urls(), tls)
    }

    fn urls(&self) -> Vec<String> {
        let scheme = if self.transport.is_some() { "grpcs" } else { "grpc" };
        self.nodes.iter().map(|address| format!("{scheme}://{address}")).collect()
    }

    /// Syncs until shutdown. The next leader resumes from the stored position.
    pub(super) async fn run(&self, zone: &Arc<Zone>) -> anyhow::Result<()> {
        let (reports_tx, reports) = watch::channel(ZoneReport::default());
        let (adoption, client) = higuma_kds::client(Client {
            zone: zone.name.clone(),
            globals: self.urls(),
            tls: self.transport.as_ref().map(Transport::grpc_client),
            pinned: None,
            snapshots: zone.store.watch(),
            inbox: Arc::new(ZoneInbox(zone.clone())),
            reports,
            mutant: self.mutant,
            stop: zone.stop.clone(),
        })?;
        let states = adoption.states();
        self.sync_state.send_replace(Some(Arc::new(adoption)));
        let _guard = SyncGuard(self);
        let client = async {
            client.await;
            anyhow::Ok(())
        };
        let reports = progress::publish_reports(zone, reports_tx);
        tokio::try_join!(client, reports, self.report_state(zone, states)).map(drop)
    }

    /// Reports the sync state in the log and in `/ready`. Starts serving after the first sync.
    async fn report_state(
        &self,
        zone: &Zone,
        mut states: watch::Receiver<ClientState>,
    ) -> anyhow::Result<()> {
        loop {
            let state = states.borrow_and_update().clone();
            if !zone.start.is_open() && matches!(state, ClientState::Synced { .. }) {
                zone.start.open();
                tracing::info!("initial sync complete; serving proxies");
            }
            let is_serving = zone.start.is_open();
            self.ready.send_modify(|ready| update_readiness(ready, &state, is_serving));
            match &state {
                ClientState::Connecting { last_error: None } => {}
                ClientState::Connecting { last_error: Some(error) } if is_serving => {
                    tracing::warn!(
                        error,
                        "cannot reach the global control plane; still serving proxies from \
                         local data"
                    );
                }
                ClientState::Connecting { last_error: Some(error) } => {
                    tracing::warn!(
                        error,
                        "cannot reach the global control plane; not serving proxies until \
                         the first sync"
                    );
                }
                ClientState::Syncing => tracing::info!("connected to the global"),
                ClientState::Synced { version, .. } => {
                    tracing::debug!(version, "in sync with the global");
                }
                ClientState::Fenced { reason } => {
                    tracing::error!(reason, "zone is fenced; not syncing from the global");
                }
            }
            tokio::select! {
                () = zone.stop.cancelled() => return Ok(()),
                changed = states.changed() => if changed.is_err() {
                    zone.stop.cancelled().await;
                    return Ok(());
                }
            }
        }
    }
}

/// Waits for the global to store the zone's changes up to `version`.
async fn confirm_upload(client: &Adoption, version: u64, deadline: Instant) -> Result<(), String> {
    let mut acknowledged = client.acknowledged_versions();
    let caught_up = acknowledged.wait_for(|acknowledged| *acknowledged >= Some(version));
    if let Ok(Ok(_)) = timeout_at(deadline, caught_up).await {
        return Ok(());
    }

    let acknowledged = *acknowledged.borrow();
    Err(match acknowledged {
        Some(stored) => format!("the global has its changes up to version {stored} of {version}"),
        None => format!("the global has not acknowledged its changes up to version {version}"),
    })
}

/// Guard that clears the sync state when this replica loses leadership.
struct SyncGuard<'a>(&'a GlobalSync);

impl Drop for SyncGuard<'_> {
    fn drop(&mut self) {
        self.0.sync_state.send_replace(None);
        self.0.ready.send_modify(|ready| ready.done("global"));
    }
}

fn update_readiness(ready: &mut Readiness, state: &ClientState, is_serving: bool) {
    let problem = match state {
        ClientState::Connecting { last_error } => {
            last_error.as_ref().map(|error| format!("unreachable: {error}"))
        }
        ClientState::Fenced { reason } => Some(format!("fenced: {reason}")),
        ClientState::Syncing | ClientState::Synced { .. } => None,
    };
    match problem {
        Some(error) if is_serving => ready.note("global", error),
        None if is_serving => ready.done("global"),
        Some(error) => ready.wait("global", format!("{NOT_SYNCED}; {error}")),
        None => ready.wait("global", NOT_SYNCED),
    }
}
