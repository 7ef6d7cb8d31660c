//! The zone's DNS server. Its name table is built from local state, so it works without the global.

use std::net::SocketAddr;
use std::sync::Arc;

use higuma_dns::{Forwarder, NameTable, QueryCounts, Sockets};
use higuma_model::{Delta, Kind};
use higuma_serve::{Metrics, Tasks};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::view::View;
use crate::zone::Zone;

/// Starts the DNS server with the stored state.
pub(crate) fn serve(
    zone: &Zone,
    sockets: Sockets,
    trusted_meshes: Vec<String>,
    metrics: &Metrics,
    tasks: &mut Tasks,
) -> anyhow::Result<()> {
    let views = zone.views.clone();
    let is_serving = zone.start.is_open();
    let table = if is_serving {
        NameTable::from_snapshot(&views.borrow().snapshot, &trusted_meshes)
    } else {
        NameTable::unloaded()
    };
    tracing::info!(names = table.len(), "serving DNS");
    let (tables_tx, tables) = watch::channel(Arc::new(table));
    let (start, stop) = (zone.start.clone(), tasks.token());
    tasks.spawn("names", async move {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = start.wait() => {}
        }
        update_table(views, &trusted_meshes, tables_tx, stop).await
    });
    let counts = QueryCounts::default();
    metrics.register(|registry| counts.register(registry));
    let forwarder = forwarder(sockets.udp.local_addr()?);
    let server = higuma_dns::serve(sockets, tables, forwarder, counts, tasks.token());
    tasks.spawn("DNS", async move { Ok(server.await?) });
    Ok(())
}

fn forwarder(local_addr: SocketAddr) -> Option<Forwarder> {
    let forwarder = Forwarder::system(local_addr);
    let warn = |error| {
        tracing::warn!(%error, "DNS forwarding disabled; queries outside .mesh are \
        refused")
    };
    forwarder.map_err(warn).ok()
}

/// Keeps the name table in sync with the state.
async fn update_table(
    mut views: watch::Receiver<Arc<View>>,
    trusted_meshes: &[String],
    tables: watch::Sender<Arc<NameTable>>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    // The initial table may come from an older view, so always rebuild it once.
    let mut previous: Option<Arc<View>> = None;
    loop {
        let view = views.borrow_and_update().clone();
        let delta = previous.as_ref().map(|previous| view.snapshot.since(&previous.snapshot));
        if delta.as_ref().is_none_or(|delta| affects_names(delta, trusted_meshes)) {
            let table = NameTable::from_snapshot(&view.snapshot, trusted_meshes);
            tables.send_if_modified(|current| {
                let changed = **current != table;
                if changed {
                    *current = Arc::new(table);
                }
                changed
            });
        }
        previous = Some(view);
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = views.changed() => if changed.is_err() {
                stop.cancelled().await;
                return Ok(());
            }
        }
    }
}

/// Returns whether a change affects the name table. Proxies change far more often than names.
fn affects_names(delta: &Delta, trusted_meshes: &[String]) -> bool {
    let is_trusted = |mesh: &str| trusted_meshes.iter().any(|trusted| trusted == mesh);
    delta.keys().any(|key| match key.kind() {
        Kind::Vip => true,
        Kind::Mesh => is_trusted(key.name()),
        Kind::ExternalService => is_trusted(key.mesh()),
        _ => false,
    })
}
