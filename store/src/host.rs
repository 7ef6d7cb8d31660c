//! Host facilities used by the store: threads, a directory and the network.
//!
//! A simulated process replaces all three, so execution depends only on its seed
//! (`docs/adr/0086-test-with-deterministic-simulation.md`). Release binaries exclude simulation.

#[cfg(feature = "simulation")]
pub mod simulated;

use std::io;
use std::time::{SystemTime, UNIX_EPOCH};

use higuma_model::Timestamp;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint};

#[cfg(not(feature = "simulation"))]
pub(crate) use crate::log::disk::Directory;
#[cfg(feature = "simulation")]
pub(crate) use simulated::Directory;

/// Returns whether this process is running a simulation.
pub(crate) fn is_simulated() -> bool {
    #[cfg(feature = "simulation")]
    return simulated::machine().is_some();
    #[cfg(not(feature = "simulation"))]
    false
}

/// Returns the time on the host's wall clock. No decision of Raft depends on it.
pub(crate) fn wall_time() -> Timestamp {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX))
}

/// Runs blocking file I/O on the blocking pool. A simulation runs it as an ordinary task, because
/// thread scheduling is not deterministic.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    if is_simulated() {
        return tokio::runtime::Handle::current().spawn(async { work() });
    }
    tokio::task::spawn_blocking(work)
}

/// Runs blocking `work` on each received item until the channel closes or `work` fails.
pub(crate) fn spawn_blocking_consumer<S: Send + 'static, T: Send + 'static>(
    mut state: S,
    mut receiver: mpsc::Receiver<T>,
    work: fn(&mut S, T) -> io::Result<()>,
) -> JoinHandle<io::Result<S>> {
    if is_simulated() {
        return tokio::runtime::Handle::current().spawn(async move {
            while let Some(item) = receiver.recv().await {
                work(&mut state, item)?;
            }
            Ok(state)
        });
    }
    tokio::task::spawn_blocking(move || {
        while let Some(item) = receiver.blocking_recv() {
            work(&mut state, item)?;
        }
        Ok(state)
    })
}

/// Serves peer RPCs on the simulated network. Does nothing outside a simulation.
pub(crate) async fn serve(routes: Routes, stop: CancellationToken) {
    #[cfg(feature = "simulation")]
    if let Some(machine) = simulated::machine() {
        return (machine.serve)(routes, stop).await;
    }
    drop((routes, stop));
}

/// Returns a channel that connects on first use and reconnects after each failure.
pub(crate) fn connect_lazily(endpoint: &Endpoint) -> Channel {
    #[cfg(feature = "simulation")]
    if let Some(machine) = simulated::machine() {
        return endpoint.connect_with_connector_lazy(tower::service_fn(machine.connect));
    }
    endpoint.connect_lazy()
}
