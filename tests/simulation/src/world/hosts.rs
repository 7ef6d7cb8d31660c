//! What runs on the hosts: nodes of the global, control planes of zones, and their proxies.

use std::collections::BTreeMap;

use futures::future::{join, join_all};
use higuma_serve::Tasks;
use higuma_store::{Options, Retention, SecretsKeys, Store, Timers};

use crate::network::{ADS_PORT, KDS_PORT, RAFT_PORT, serve, serve_ads};
use crate::record::{GLOBALS, Shared};
use crate::{Mutants, delivery, envoy, identity, operator};

/// So little that each run crosses snapshots, purges and files of the log.
const RETENTION: Retention = Retention { entries: 60, keep: 10, ..Retention::LITTLE };

/// Names of the proxies in each zone; the first calls the second.
const PROXIES: [&str; 2] = ["web", "api"];

/// Runs what is on a host. It ends with that, unless its power fails: then nobody hears of it.
pub(crate) async fn run(
    host: &'static str,
    shared: Shared,
    program: impl Future<Output = turmoil::Result>,
) -> turmoil::Result {
    let ended = program.await;
    if shared.borrow().failing.contains(host) {
        std::future::pending::<()>().await;
    }
    ended
}

/// One node of the global, with the operator who writes at it.
pub(crate) async fn global(node: u64, shared: Shared, mutants: Mutants) -> turmoil::Result {
    let host = GLOBALS[node as usize - 1];
    let members: BTreeMap<u64, String> =
        (1..).zip(GLOBALS).map(|(id, name)| (id, format!("{name}:{RAFT_PORT}"))).collect();
    let options = Options {
        folder: shared.borrow().folder_of(host),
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
    let writes = {
        let mut record = shared.borrow_mut();
        record.tell(&format!("{host} runs"));
        record.stores.insert(host.to_owned(), store.watch());
        !record.are_strangers
    };
    let hand_over = shared.borrow().hand_over[&node].clone();
    let orders = async {
        loop {
            hand_over.notified().await;
            store.hand_over().await;
        }
    };
    let operator = async {
        if writes {
            identity::create_mesh(&store).await;
            operator::run(node, &store, &shared).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        reason = store.failed() => Err(format!("{host} can't go on: {reason}").into()),
        reason = tasks.failed() => Err(format!("{host}: {reason:#}").into()),
        () = delivery::watch(&store, &*progress, &shared, mutants.delivery) => Ok(()),
        () = orders => Ok(()),
        () = operator => Ok(()),
    }
}

/// A zone's control plane.
pub(crate) async fn zone(zone: &'static str, shared: Shared, mutants: Mutants) -> turmoil::Result {
    let globals = GLOBALS.map(|name| format!("{name}:{KDS_PORT}")).join(",");
    let folder = shared.borrow().folder_of(zone).display().to_string();
    let flags = ["--zone", zone, "--data-dir", &folder, "--global", &globals];
    let key = identity::token_key(&shared.borrow().folder)?;
    let flags = flags.into_iter().chain(["--token-key", &key]).map(str::to_owned);
    let mut tasks = Tasks::default();
    let store = higuma_remote::simulated::start(flags, mutants.kds, serve_ads, &mut tasks).await?;
    {
        let mut record = shared.borrow_mut();
        record.tell(&format!("{zone} runs"));
        record.stores.insert(zone.to_owned(), store.watch());
    }
    drop(store);
    Err(format!("{zone}: {:#}", tasks.failed().await).into())
}

/// The proxies of a zone.
pub(crate) async fn proxies(zone: &'static str, shared: Shared) -> turmoil::Result {
    let control_plane = format!("http://{zone}:{ADS_PORT}");
    let run = |name| envoy::run(zone, name, &control_plane, &shared);
    join(join_all(PROXIES.map(run)), identity::run(zone, &control_plane, &shared)).await;
    Ok(())
}
