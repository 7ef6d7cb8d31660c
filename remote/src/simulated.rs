//! A single-replica zone control plane for simulations, without certificate files, listeners, REST,
//! bootstrap or DNS.

use std::collections::BTreeMap;

use anyhow::Context as _;
use clap::Parser;
use futures::future::BoxFuture;
use higuma_serve::axum::Router;
use higuma_serve::{Readiness, Tasks};
use higuma_store::{SecretsKeys, Store};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::data_dir;
use crate::flags::RunArgs;
use crate::global_access::AccessCache;
use crate::leader::Leader;
use crate::leader::global::GlobalSync;
use crate::replica::{ads, registrar};
use crate::run::{assemble, open, options, supervise_store};

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    run: RunArgs,
}

/// A function that serves routes on the simulated host until the token is canceled.
pub type Serve = fn(Router, CancellationToken) -> BoxFuture<'static, anyhow::Result<()>>;

/// Starts a control plane with the given `remote run` flags.
///
/// # Errors
/// Fails in the same cases as `remote run`.
pub async fn start(
    flags: impl IntoIterator<Item = String> + Send,
    mutant: Option<higuma_kds::Mutant>,
    serve: Serve,
    tasks: &mut Tasks,
) -> anyhow::Result<Store> {
    let flags = ["remote run".to_owned()].into_iter().chain(flags);
    let Flags { run: args } = Flags::try_parse_from(flags).context("flags")?;
    let ready = watch::Sender::new(Readiness::default());
    let options =
        options(&args, (BTreeMap::new(), args.timers()?), None, SecretsKeys::default(), None);
    let store = open(options, &args, &ready).await?;
    data_dir::check(&args.role(), &store.snapshot(), &args.data_dir)?;
    let (leader_since_tx, leader_since) = watch::channel(None);
    let zone = assemble(&args, &store, (args.offline_keys()?, leader_since, None), None, tasks);
    tasks.spawn("registrar", registrar::run(zone.clone()));
    tasks.spawn("ADS", serve(ads::router(zone.clone()), tasks.token()));
    let global = GlobalSync {
        nodes: args.global,
        transport: None,
        mutant,
        sync_state: watch::Sender::new(None),
        ready,
        access: AccessCache::default(),
    };
    zone.global.get_or_init(|| global);
    tasks.spawn("leader", Leader { zone, leader_since: leader_since_tx }.run());
    tasks.spawn("store", supervise_store(store.clone(), tasks.token()));
    Ok(store)
}
