//! The software on the simulated hosts: global nodes, zone control planes and proxies.

use std::collections::BTreeMap;

use futures::future::{join, join_all};
use higuma_serve::Tasks;
use higuma_store::{Options, Retention, SecretsKeys, Store, Timers};

use crate::network::{ADS_PORT, KDS_PORT, RAFT_PORT, serve, serve_ads};
use crate::record::{GLOBALS, Shared};
use crate::{Mutants, delivery, envoy, identity, operator};

/// Small enough that every run exercises snapshots, log purges and segment rollover.
const RETENTION: Retention = Retention { entries: 60, keep: 10, ..Retention::SMALL };

/// Names of the proxies in each zone; the first calls the second.
const PROXIES: [&str; 2] = ["web", "api"];

/// Runs a host's task. The result is suppressed if the host is losing power.
pub(crate) async fn run(
    host: &'static str,
    shared: Shared,
    task: impl Future<Output = turmoil::Result>,
) -> turmoil::Result {
    let result = task.await;
    if shared.borrow().failing.contains(host) {
        std::future::pending::<()>().await;
    }
    result
}

/// Runs a global node and the operator that writes to it.
pub(crate) async fn global(node: u64, shared: Shared, mutants: Mutants) -> turmoil::Result {
    let host = GLOBALS[node as usize - 1];
    let members: BTreeMap<u64, String> =
        (1..).zip(GLOBALS).map(|(id, name)| (id, format!("{name}:{RAFT_PORT}"))).collect();
    let options = Options {
        data_dir: shared.borrow().data_dir(host),
        node,
        members,
        listener: None,
        tls: None,
        timers: Timers::default(),
        secrets_keys: SecretsKeys::default(),
        mutant: mutants.store,
    };
    let store = Store::open_with(options, RETENTION).await?;
    let mut tasks = Tasks::default();
    let (routes, progress) = higuma_global::simulated::zones(&store, &mut tasks);
    tasks.spawn("KDS", serve(KDS_PORT, routes, tasks.token()));
    let runs_operator = {
        let mut record = shared.borrow_mut();
        record.log(&format!("{host} started"));
        record.stores.insert(host.to_owned(), store.watch());
        !record.globals_swapped
    };
    let transfer = shared.borrow().transfer_leadership[&node].clone();
    let transfers = async {
        loop {
            transfer.notified().await;
            store.step_down().await;
        }
    };
    let operator = async {
        if runs_operator {
            identity::create_mesh(&store).await;
            operator::run(node, &store, &shared).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        reason = store.failed() => Err(format!("{host} store failed: {reason}").into()),
        reason = tasks.failed() => Err(format!("{host}: {reason:#}").into()),
        () = delivery::watch(&store, &*progress, &shared, mutants.delivery) => Ok(()),
        () = transfers => Ok(()),
        () = operator => Ok(()),
    }
}

/// Runs a zone control plane.
pub(crate) async fn zone(zone: &'static str, shared: Shared, mutants: Mutants) -> turmoil::Result {
    let globals = GLOBALS.map(|name| format!("{name}:{KDS_PORT}")).join(",");
    let dir = shared.borrow().data_dir(zone).display().to_string();
    let flags = ["--zone", zone, "--data-dir", &dir, "--global", &globals];
    let key = identity::token_key(&shared.borrow().dir)?;
    let flags = flags.into_iter().chain(["--token-key", &key]).map(str::to_owned);
    let mut tasks = Tasks::default();
    let store = higuma_remote::simulated::start(flags, mutants.kds, serve_ads, &mut tasks).await?;
    {
        let mut record = shared.borrow_mut();
        record.log(&format!("{zone} started"));
        record.stores.insert(zone.to_owned(), store.watch());
    }
    drop(store);
    Err(format!("{zone}: {:#}", tasks.failed().await).into())
}

/// Runs a zone's proxies.
pub(crate) async fn proxies(zone: &'static str, shared: Shared) -> turmoil::Result {
    let control_plane = format!("http://{zone}:{ADS_PORT}");
    let run = |name| envoy::run(zone, name, &control_plane, &shared);
    join(join_all(PROXIES.map(run)), identity::run(zone, &control_plane, &shared)).await;
    Ok(())
}
