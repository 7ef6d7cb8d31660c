//! The only replica of a zone's control plane in a simulation: without files of certificates, listeners, REST, bootstrap
//! and DNS.

use std::collections::BTreeMap;

use anyhow::Context as _;
use clap::Parser;
use futures::future::BoxFuture;
use higuma_serve::axum::Router;
use higuma_serve::{Readiness, Tasks};
use higuma_store::{SecretsKeys, Store};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::data_folder;
use crate::flags::RunArgs;
use crate::leader::Leader;
use crate::leader::global::Global;
use crate::replica::{ads, registrar};
use crate::run::{assemble, keep, open, options};

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    run: RunArgs,
}

/// Serves routes at the host that runs it until the token is cancelled.
pub type Serve = fn(Router, CancellationToken) -> BoxFuture<'static, anyhow::Result<()>>;

/// Starts the control plane that these flags of `remote run` describe.
///
/// # Errors
/// As those of `remote run`.
pub async fn start(
    flags: impl IntoIterator<Item = String> + Send,
    mutant: Option<higuma_kds::Mutant>,
    serve: Serve,
    tasks: &mut Tasks,
) -> anyhow::Result<Store> {
    let flags = ["remote run".to_owned()].into_iter().chain(flags);
    let Flags { run: args } = Flags::try_parse_from(flags).context("flags")?;
    let ready = watch::Sender::new(Readiness::default());
    let options = options(&args, BTreeMap::new(), None, SecretsKeys::default(), None);
    let store = open(options, &ready).await?;
    data_folder::check(&args.role(), &store.snapshot(), &args.data_dir)?;
    let (leads_in, leads) = watch::channel(None);
    let zone = assemble(&args, &store, (args.offline_keys()?, leads), None, tasks);
    tasks.spawn("registrar", registrar::run(zone.clone()));
    tasks.spawn("ADS", serve(ads::router(zone.clone()), tasks.token()));
    let global = Global {
        nodes: args.global,
        transport: None,
        mutant,
        following: watch::Sender::new(None),
        ready,
    };
    tasks.spawn("leader", Leader { zone, leads: leads_in, global: Some(global) }.run());
    tasks.spawn("store", keep(store.clone(), tasks.token()));
    Ok(store)
}
